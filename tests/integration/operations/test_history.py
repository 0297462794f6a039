"""Published minute by minute: whole minutes only, from no more rows than are counted."""

from __future__ import annotations

import uuid
from datetime import timedelta

import pytest

from django_outbox.databases import Database
from django_outbox.databases.clock import read_clock
from django_outbox.models import OutboxMessage, Status
from django_outbox.operations.monitoring import stats
from django_outbox.operations.monitoring.stats import MINUTES, published_by_minute
from tests.conftest import EVERY_DATABASE

everywhere = pytest.mark.parametrize("database", EVERY_DATABASE, indirect=True)


def published(now, *minutes_ago: int) -> list[int]:
    begin = now.replace(second=0, microsecond=0)
    for minutes in minutes_ago:
        OutboxMessage.objects.create(
            message_id=uuid.uuid4(),
            topic="a.b",
            payload={},
            status=Status.PUBLISHED,
            published_at=begin - timedelta(minutes=minutes),
        )
    found = published_by_minute(OutboxMessage.objects.all(), now)
    assert [m.begins for m in found] == [
        begin - timedelta(minutes=ago) for ago in reversed(range(len(found)))
    ]
    return [minute.published for minute in found]


@everywhere
@pytest.mark.parametrize("since_the_clock_was_read", [timedelta(0), timedelta(minutes=2)], ids=str)
def test_each_minute_has_its_number_and_what_is_older_is_left_out(
    database: Database, since_the_clock_was_read: timedelta
):
    numbers = published(read_clock("default") - since_the_clock_was_read, 0, 3, 3, 29, 30, 31)
    assert len(numbers) == MINUTES
    assert {ago: n for ago, n in enumerate(reversed(numbers)) if n} == {0: 1, 3: 2, 29: 1}


@everywhere
def test_a_minute_that_was_not_counted_to_its_end_is_left_out(
    database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(stats, "MOST_PUBLISHED", 4)
    assert published(read_clock("default"), 1, 1, 2, 5, 5) == [0, 0, 1, 2, 0]


@everywhere
def test_without_published_messages_every_minute_is_empty(database: Database):
    assert published(read_clock("default")) == [0] * MINUTES


@everywhere
def test_the_rate_is_that_of_the_minute_before_the_statistics_were_taken(
    database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(stats, "SAMPLE", 2)
    taken_at = read_clock("default") - timedelta(minutes=2)
    published(taken_at, 0, 0, 0, 2)
    assert stats.throughput(OutboxMessage.objects.all(), taken_at)[0] == 3


@everywhere
def test_what_is_published_after_the_statistics_were_taken_is_not_counted(
    database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(stats, "MOST_PUBLISHED", 3)
    taken_at = read_clock("default") - timedelta(minutes=2)
    assert published(taken_at, -1, -1, 0, 1)[-3:] == [0, 1, 1]
    assert stats.throughput(OutboxMessage.objects.all(), taken_at)[0] == 1
    monkeypatch.setattr(stats, "SAMPLE", 2)
    assert stats.throughput(OutboxMessage.objects.all(), taken_at)[0] == 1
