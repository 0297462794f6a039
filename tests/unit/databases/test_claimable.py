from __future__ import annotations

import re
from datetime import timedelta

from hypothesis import given
from hypothesis import strategies as st

from django_outbox.databases.claims import EVERYTHING, NOTHING, Dialect, claimable, selected
from django_outbox.messages.batches import Limits
from django_outbox.messages.routing import EVERY_TOPIC, NO_TOPIC, TopicSelection

DIALECT = Dialect(now="NOW()", matches="topic ~ %s", seconds_until_due="0", due="NOW()")


def limits(**selections: TopicSelection) -> Limits:
    return Limits(rows=1, bytes=1, lease=timedelta(seconds=1), **selections)


def test_the_claim_has_no_ordering_or_topic_condition_if_nothing_restricts_it() -> None:
    free = claimable(DIALECT, "t", limits(unordered=EVERY_TOPIC))
    assert free.with_busy == ("", ())
    lease = "(lease_expires_at IS NULL OR lease_expires_at <= NOW())"
    assert free.condition == (f"is_paused = FALSE AND {lease} AND kind IN ('event')", ())


def test_the_claim_reads_dead_rows_only_if_some_topic_blocks_on_dead_messages() -> None:
    assert "'dead'" not in claimable(DIALECT, "t", limits()).with_busy[0]
    blocking = claimable(DIALECT, "t", limits(blocking=TopicSelection.only(["a.*"])))
    assert "'dead'" in blocking.with_busy[0]


def test_parameters_are_in_the_order_of_their_placeholders() -> None:
    free = claimable(
        DIALECT,
        "t",
        limits(
            topics=TopicSelection.only(["a.one"]),
            unordered=TopicSelection.only(["b.one"]),
            blocking=TopicSelection.only(["c.one"]),
        ),
    )
    for sql, params in (free.with_busy, free.condition):
        assert sql.count("%s") == len(params)
    assert free.with_busy[1] == (r"^b\.one$", r"^c\.one$", r"^a\.one$")
    assert free.condition[1] == (r"^a\.one$", r"^b\.one$", r"^b\.one$", r"^c\.one$")


def test_selecting_every_topic_or_no_topic_gives_a_constant_condition() -> None:
    assert selected(EVERY_TOPIC, DIALECT) == EVERYTHING
    assert selected(NO_TOPIC, DIALECT) == NOTHING


_words = st.sampled_from(["a", "b", "*", "#"])
_patterns = st.lists(_words, min_size=1, max_size=3).map(".".join)
_topics = st.lists(st.sampled_from(["a", "b", "c"]), min_size=1, max_size=4).map(".".join)


@given(st.lists(st.tuples(_patterns, st.booleans()), max_size=4), st.booleans(), _topics)
def test_the_sql_condition_matches_the_same_topics_as_the_selection(
    rules: list[tuple[str, bool]], default: bool, topic: str
) -> None:
    selection = TopicSelection(tuple(rules), default)
    assert evaluate(*selected(selection, DIALECT), topic) == (topic in selection)


def evaluate(sql: str, params: tuple[str, ...], topic: str) -> bool:
    """Run the CASE as a database would: the first branch whose pattern matches."""
    results = re.findall(r"(?:THEN|ELSE) (TRUE|FALSE)", sql) or [sql]
    for pattern, result in zip(params, results, strict=False):
        if re.search(pattern, topic):
            return result == "TRUE"
    return results[-1] == "TRUE"
