from __future__ import annotations

from datetime import timedelta

import pytest
from django.utils import timezone

from django_outbox.models import Status
from django_outbox.operations.messages.search import rows_of_time
from django_outbox.operations.messages.selection import Selection
from tests.support.databases import on_every_database
from tests.support.stored import AN_HOUR, stored


def chosen(**by):
    return set(Selection(**by).messages())


@on_every_database
def test_each_filter_narrows_the_choice(database):
    now = timezone.now()
    old = stored(Status.DEAD, last_error="REJECTED: No Queue", created_at=now - 2 * AN_HOUR)
    audit = stored(topic="audit.seen.twice", aggregate=("user", "7"), correlation_id="c-1")
    tagged = stored(topic="invoice.paid", aggregate=("user", "8"), index_tag="i1:abc")
    assert chosen() == {old, audit, tagged}
    assert chosen(statuses=frozenset({Status.DEAD})) == {old}
    assert chosen(topics=("invoice.*",)) == {old, tagged}
    assert chosen(topics=("invoice.paid", "audit.#")) == {audit, tagged}
    assert chosen(aggregate_type="user") == {audit, tagged}
    assert chosen(aggregate_type="user", aggregate_id="7") == {audit}
    assert chosen(error="no queue") == {old}
    assert chosen(until=now - AN_HOUR) == {old}
    assert chosen(since=now - AN_HOUR, topics=("#",)) == {audit, tagged}
    assert chosen(message_ids=(old.message_id, audit.message_id)) == {old, audit}
    assert chosen(correlation_id="c-1") == {audit}
    assert chosen(index_tags=("i1:abc", "i2:def")) == {tagged}


@on_every_database
def test_topics_are_told_apart_by_case(database):
    stored(topic="invoice.Issued")
    assert chosen(topics=("invoice.issued",)) == set()


def test_a_description_names_what_was_given_and_no_persons_value():
    since = timezone.now().replace(microsecond=0) - timedelta(days=1)
    selection = Selection(
        statuses=frozenset({Status.DEAD, Status.PENDING}),
        topics=("invoice.*",),
        aggregate_type="user",
        error="nack",
        since=since,
        index_tags=("i1:abc",),
    )
    described = selection.describe()
    for given in (
        "dead",
        "pending",
        "invoice.*",
        "user",
        "'nack'",
        f"{since:%Y-%m-%d %H:%M:%S} UTC",
    ):
        assert given in described
    assert "person" in described
    assert "abc" not in described
    assert Selection().describe() == "all messages"


@on_every_database
@pytest.mark.parametrize("use_tz", [True, False])
def test_ids_of_a_time_are_found_whatever_use_tz_says(database, settings, monkeypatch, use_tz):
    monkeypatch.setattr("django_outbox.operations.messages.search.NEAR", 1)
    first, *_, last = [stored().pk for _ in range(8)]
    settings.USE_TZ = use_tz
    now = timezone.now()
    after, before = rows_of_time("default", now - timedelta(days=1), now + timedelta(days=1))
    assert after < first
    assert before > last
    after, _ = rows_of_time("default", now + timedelta(days=1), None)
    assert after >= first


@on_every_database
def test_messages_are_changed_range_by_range_and_none_that_came_since(database, monkeypatch):
    """Ten million of them fit into no memory, and a replay that takes minutes catches up with no relay."""
    monkeypatch.setattr("django_outbox.operations.messages.search.ROWS_PER_QUERY", 2)
    ids = [stored(Status.PUBLISHED).pk for _ in range(5)]
    chunks = Selection(topics=("invoice.*",)).search().id_chunks(size=1_000)
    assert next(chunks) == ids[:2]
    stored(Status.PUBLISHED)
    assert list(chunks) == [ids[2:4], ids[4:]]
