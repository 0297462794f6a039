import re
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.messages.routing import TopicSelection, covers, matches, overlap, pattern_regex

WORDS = st.text("abz09_-", min_size=1, max_size=3)
TOPICS = st.lists(WORDS, min_size=1, max_size=5).map(".".join)
PATTERNS = st.lists(WORDS | st.sampled_from(["*", "#"]), min_size=1, max_size=5).map(".".join)


def amqp_matches(pattern: list[str], topic: list[str]) -> bool:
    """The specification's rule, word by word: an independent reading to compare with."""
    if not pattern:
        return not topic
    if pattern[0] == "#":
        return any(amqp_matches(pattern[1:], topic[skip:]) for skip in range(len(topic) + 1))
    return bool(topic) and pattern[0] in ("*", topic[0]) and amqp_matches(pattern[1:], topic[1:])


@pytest.mark.parametrize(
    ("pattern", "topic", "expected"),
    [
        ("invoice.*", "invoice.issued", True),
        ("invoice.*", "invoice", False),
        ("invoice.*", "invoice.line.added", False),
        ("invoice.#", "invoice", True),
        ("invoice.#", "invoice.line.added", True),
        ("#", "anything.at.all", True),
        ("#.added", "added", True),
        ("#.added", "invoice.line.added", True),
        ("*.line.#", "invoice.line", True),
        ("a.#.b", "a.b", True),
        ("a+b.*", "a+b.c", True),
        ("a.*", "axb", False),
    ],
)
def test_patterns_mean_what_amqp_says(pattern, topic, expected):
    assert matches(pattern, topic) is expected


@given(PATTERNS, TOPICS)
def test_every_pattern_agrees_with_the_specification(pattern, topic):
    assert matches(pattern, topic) is amqp_matches(pattern.split("."), topic.split("."))


@given(PATTERNS, PATTERNS, TOPICS)
def test_patterns_overlap_where_a_topic_falls_under_both(pattern, other, topic):
    assert overlap(pattern, topic) is matches(pattern, topic)
    assert overlap(pattern, other) is overlap(other, pattern)
    if matches(pattern, topic) and matches(other, topic):
        assert overlap(pattern, other)


@pytest.mark.parametrize(
    ("pattern", "other", "expected"),
    [
        ("invoice.#", "*.issued", True),
        ("invoice.*", "invoice.*.added", False),
        ("#.paid", "invoice.#", True),
        ("invoice.*", "payment.#", False),
    ],
)
def test_patterns_overlap_or_not(pattern, other, expected):
    assert overlap(pattern, other) is expected


@pytest.mark.parametrize(
    ("patterns", "other", "expected"),
    [
        (["#"], "#", True),
        (["invoice.issued"], "invoice.issued", True),
        (["invoice.issued", "invoice.paid"], "invoice.*", False),
        (["invoice.*"], "invoice.#", False),
        (["invoice", "invoice.*.#"], "invoice.#", True),
        (["*", "*.*"], "#", False),
        (["*.paid"], "invoice.*", False),
        ([], "#", False),
        (["a", "*.#.a.*.#"], "#.a.#", False),
        (["a.#", "*.#.a.#"], "#.a.#", True),
        (["*.#"], "#", True),
        ([".".join("*" * length) for length in range(1, 9)], "#", False),
    ],
)
def test_patterns_cover_another_where_no_topic_under_it_is_left_out(patterns, other, expected):
    assert covers(patterns, other) is expected


SHORT_PATTERNS = st.lists(st.sampled_from("ab*#"), min_size=1, max_size=3).map(".".join)
SHORT_TOPICS = [".".join(words) for size in range(1, 6) for words in product("abc", repeat=size)]


@given(st.lists(SHORT_PATTERNS, max_size=4), SHORT_PATTERNS)
def test_covering_agrees_with_trying_every_topic(patterns, other):
    wanted = [topic for topic in SHORT_TOPICS if matches(other, topic)]
    is_covered = all(any(matches(each, topic) for each in patterns) for topic in wanted)
    assert covers(patterns, other) is is_covered


@pytest.mark.parametrize("pattern", ["", "a..b", ".a", "a.", "a*", "in#voice.x"])
def test_a_faulty_pattern_is_refused(pattern):
    with pytest.raises(ValueError, match=re.escape(repr(pattern))):
        pattern_regex(pattern)


def test_the_first_rule_that_matches_decides():
    selection = TopicSelection((("invoice.paid", False), ("invoice.*", True)), default=False)
    assert "invoice.issued" in selection
    assert "invoice.paid" not in selection
    assert "order.placed" not in selection
