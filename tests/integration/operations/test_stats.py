"""What collect_stats says of tables whose state is known."""

from __future__ import annotations

import uuid
from datetime import timedelta

import pytest
from django.utils import timezone

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import MESSAGE_STATUSES
from django_outbox.models import CallState, ExternalCall, OutboxMessage, RelayProcess, Status
from django_outbox.operations.monitoring import stats
from django_outbox.operations.monitoring.stats import Count, OpenCalls, collect_stats
from django_outbox.operations.pauses import pause
from tests.support.databases import on_every_database, on_every_database_and_mongodb
from tests.support.plans import explained
from tests.support.stored import AN_HOUR, backing_off, lapsed, stored

pytestmark = pytest.mark.slow


@on_every_database
def test_an_empty_outbox_has_nothing_to_say(database):
    stats = collect_stats()
    assert {count.number for count in stats.counts.values()} == {0}
    assert stats.oldest_due is None
    assert stats.latency is None
    assert stats.published_per_minute == 0
    assert stats.failures == stats.relays == stats.broker_down == ()
    assert abs(stats.taken_at - timezone.now()) < AN_HOUR


@on_every_database
@pytest.mark.parametrize("use_tz", [True, False])
def test_times_are_the_databases_whatever_django_makes_of_them(database, settings, use_tz):
    settings.USE_TZ = use_tz
    OutboxMessage.objects.filter(pk=stored().pk).update(available_at=DatabaseNow() - AN_HOUR)
    stats = collect_stats()
    assert AN_HOUR <= stats.oldest_due < AN_HOUR + timedelta(minutes=10)
    assert stats.taken_at.utcoffset() == timedelta(0)


@on_every_database
def test_without_use_tz_relays_and_the_rate_go_by_the_databases_clock(database, settings):
    stored(Status.PUBLISHED, published_at=timezone.now() - AN_HOUR)
    RelayProcess.objects.create(name="host:1")
    settings.USE_TZ, settings.TIME_ZONE = False, "America/Chicago"
    found = collect_stats()
    assert abs(found.taken_at - found.relays[0].seen_at) < AN_HOUR
    assert found.published_per_minute == 0


@on_every_database
def test_more_than_are_counted_are_estimated_and_flagged(database, monkeypatch):
    monkeypatch.setattr(stats, "COUNTED", 5)
    monkeypatch.setattr("django_outbox.operations.monitoring.figures.COUNTED", 5)
    for _ in range(12):
        stored(Status.PUBLISHED)
        stored(aggregate=("t", "1"))
    for _ in range(5):
        stored(Status.DEAD)
    found = collect_stats().counts
    assert found["published"].is_estimate
    assert found["ready"].is_estimate
    assert found["published"].number >= 5
    assert found["blocked"].is_estimate, "only the first of the pending were looked at"
    assert (found["dead"].number, found["dead"].is_estimate) == (5, False)


@on_every_database
def test_at_most_ten_statements(database, monkeypatch):
    monkeypatch.setattr(stats, "COUNTED", 1)
    monkeypatch.setattr("django_outbox.operations.monitoring.figures.COUNTED", 1)
    for status in [*MESSAGE_STATUSES, *MESSAGE_STATUSES]:
        stored(status)
    backing_off()
    with explained() as statements:
        collect_stats()
    assert len(statements) <= 10


@on_every_database
def test_failures_are_grouped_by_what_is_wrong(database):
    now = timezone.now()
    for hours in range(1, 4):
        stored(Status.DEAD, last_error="nack", created_at=now - hours * AN_HOUR)
    stored(Status.DEAD, last_error="nack\ndiscarded: no, after all not")
    stored(Status.DEAD, last_error="nack", topic="invoice.paid")
    backing_off(last_error="no confirm within 20 s")
    lapsed()
    found = {
        (each.error, each.topic, str(each.state.status)): each for each in collect_stats().failures
    }
    assert {key: each.count for key, each in found.items()} == {
        ("nack", "invoice.issued", "dead"): 4,
        ("nack", "invoice.paid", "dead"): 1,
        ("no confirm within 20 s", "invoice.issued", "pending"): 1,
        ("", "invoice.issued", "pending"): 1,
    }
    oldest = found["nack", "invoice.issued", "dead"].oldest
    assert abs(oldest - (now - 3 * AN_HOUR)) < timedelta(seconds=1)


def test_the_largest_groups_of_failures_come_first_and_they_are_few(database, monkeypatch):
    monkeypatch.setattr(stats, "GROUPS", 3)
    for kind in range(5):
        for _ in range(kind + 1):
            stored(Status.DEAD, last_error=f"error {kind}")
    assert [(each.error, each.count) for each in collect_stats().failures] == [
        ("error 4", 5),
        ("error 3", 4),
        ("error 2", 3),
    ]


@on_every_database
def test_groups_are_estimates_where_more_fail_than_are_looked_at_listed_or_not(
    database, monkeypatch
):
    monkeypatch.setattr(stats, "GROUPS", 2)
    for kind in range(5):
        stored(Status.DEAD, last_error=f"error {kind}")
    assert [each.is_estimate for each in collect_stats().failures] == [False, False]
    monkeypatch.setattr(stats, "GROUPED", 4)
    assert [each.is_estimate for each in collect_stats().failures] == [True, True]


@on_every_database
def test_the_rate_is_that_of_the_last_minute(database):
    now = timezone.now()
    for seconds in (1, 2, 59, 61):
        stored(Status.PUBLISHED, published_at=now - timedelta(seconds=seconds))
    assert stats.throughput(OutboxMessage.objects.all(), now)[0] == 3


@on_every_database
def test_a_burst_that_is_over_counts_in_full(database, monkeypatch):
    monkeypatch.setattr(stats, "SAMPLE", 10)
    now = timezone.now()
    burst = now - timedelta(seconds=20)
    for _ in range(30):
        stored(Status.PUBLISHED, published_at=burst)
    assert stats.throughput(OutboxMessage.objects.all(), now)[0] == 30


@on_every_database_and_mongodb
def test_a_paused_backlog_does_not_hide_the_wait_of_another_topic(database, monkeypatch):
    monkeypatch.setattr(stats, "SAMPLE", 3)
    pause(topic="bulk.#", by="test", reason="too many")
    for _ in range(4):
        stored(topic="bulk.sent", available_at=timezone.now() - 3 * AN_HOUR)
    assert collect_stats().oldest_due is None
    stored(available_at=timezone.now() - AN_HOUR)
    assert round(collect_stats().oldest_due / AN_HOUR) == 1


def test_a_rate_beyond_what_is_counted_is_taken_over_the_time_that_it_spans(database, monkeypatch):
    monkeypatch.setattr(stats, "SAMPLE", 5)
    monkeypatch.setattr(stats, "MOST_PUBLISHED", 10)
    now = timezone.now()
    for number in range(30):
        stored(Status.PUBLISHED, published_at=now - number * timedelta(seconds=1))
    # What is counted spans nine seconds.
    rate, _latency = stats.throughput(OutboxMessage.objects.all(), now)
    assert rate == pytest.approx(10 * 60 / 9, rel=0.001)


def test_where_published_rows_are_deleted_no_rate_is_known(database, outbox_settings):
    outbox_settings(RETENTION={"published": 0})
    assert collect_stats().published_per_minute is None


@on_every_database
def test_latency_counts_from_when_a_message_was_due(database):
    now = timezone.now()
    second = timedelta(seconds=1)
    for _ in range(98):
        stored(
            Status.PUBLISHED, created_at=now - second, available_at=now - second, published_at=now
        )
    # Scheduled for two seconds ago, enqueued an hour before.
    stored(
        Status.PUBLISHED, created_at=now - AN_HOUR, available_at=now - 2 * second, published_at=now
    )
    # Tried twice: its due time is that of the second try.
    stored(
        Status.PUBLISHED,
        created_at=now - 9 * second,
        available_at=now - second,
        published_at=now,
        attempts=2,
    )
    latency = collect_stats().latency
    assert latency == stats.Latency(median=second, p99=2 * second)


@on_every_database
def test_relays_and_what_they_find_down_are_listed(database):
    since = timezone.now().replace(microsecond=0)
    outage = {"reason": "refused", "since": since.isoformat()}
    RelayProcess.objects.create(name="up:1", breakers={"b": outage})
    RelayProcess.objects.create(name="stopped:1", stopped_at=timezone.now())
    silent = RelayProcess.objects.create(name="silent:1", breakers={"c": {"reason": "?"}})
    RelayProcess.objects.filter(pk=silent.pk).update(seen_at=DatabaseNow() - timedelta(minutes=2))
    stats = collect_stats()
    assert {relay.name: relay.is_alive for relay in stats.relays} == {
        "up:1": True,
        "stopped:1": False,
        "silent:1": False,
    }
    assert stats.broker_down == ("b",)
    [alive] = [relay for relay in stats.relays if relay.is_alive]
    assert alive.open_breakers == {"b": "refused"}
    assert alive.open_since == {"b": since}


def open_call(**columns):
    columns = {"consumer": "payments", "state": CallState.UNKNOWN, **columns}
    updated = columns.pop("updated_at", timezone.now())
    call = ExternalCall.objects.create(message_id=uuid.uuid4(), **columns)
    ExternalCall.objects.filter(pk=call.pk).update(updated_at=updated)


@on_every_database
def test_calls_without_a_known_outcome_are_counted_with_since_when(database):
    now = timezone.now()
    assert collect_stats().calls == OpenCalls(Count(0), None)
    open_call(updated_at=now - AN_HOUR)
    open_call(state=CallState.RESERVED, lease_token=uuid.uuid4(), lease_expires_at=now - AN_HOUR)
    open_call(state=CallState.RESERVED, lease_token=uuid.uuid4(), lease_expires_at=now + AN_HOUR)
    open_call(state=CallState.SUCCEEDED)
    open_call(state=CallState.FAILED)
    calls = collect_stats().calls
    assert calls.count == Count(2)
    assert AN_HOUR <= calls.oldest < 2 * AN_HOUR


def relay(name, started, seen, **columns):
    now = timezone.now()
    row = RelayProcess.objects.create(name=name, started_at=now - started, **columns)
    RelayProcess.objects.filter(pk=row.pk).update(seen_at=now - seen)


def test_a_relay_that_was_killed_is_missed_until_another_takes_its_place(database):
    minute, none = timedelta(minutes=1), timedelta(0)
    relay("works:1", AN_HOUR, none)
    relay("stopped:1", AN_HOUR, 5 * minute, stopped_at=timezone.now())
    relay("long-ago:1", 9 * AN_HOUR, 2 * AN_HOUR)
    assert collect_stats().relays_missing == ()
    relay("killed:1", AN_HOUR, 5 * minute)
    relay("killed:2", AN_HOUR, 4 * minute)
    assert [each.name for each in collect_stats().relays_missing] == ["killed:1", "killed:2"]
    relay("new:1", 3 * minute, none)
    assert [each.name for each in collect_stats().relays_missing] == ["killed:2"]


@on_every_database
@pytest.mark.parametrize("use_tz", [True, False])
def test_beside_a_pause_a_requeued_message_waits_since_its_requeue(database, settings, use_tz):
    settings.USE_TZ = use_tz
    pause(topic="report.#", by="ada", reason="upgrade")
    stored(topic="report.built")
    requeued = OutboxMessage.objects.filter(pk=stored(topic="order.placed").pk)
    OutboxMessage.objects.update(available_at=DatabaseNow() - 5 * AN_HOUR)
    requeued.update(requeued_at=DatabaseNow() - AN_HOUR)
    assert round(collect_stats().oldest_due / AN_HOUR) == 1
