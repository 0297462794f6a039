"""What a worker counts for its heartbeat."""

from __future__ import annotations

import json
from dataclasses import asdict
from datetime import timedelta
from types import SimpleNamespace

import pytest

from django_outbox.causes import Cause
from django_outbox.consumers.activity import Activity, ActivityReport, attempted
from django_outbox.consumers.heartbeat import _Heartbeat
from django_outbox.consumers.policy import Postpone


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr("django_outbox.consumers.activity.monotonic", lambda: clock.now)
    return clock


def handle(activity, clock, *ages, cause=None):
    """Handle one message per second."""
    for age in ages:
        activity.begin("queue", "ledger", age)
        clock.now += 1
        activity.end()
        activity.count("queue", "ledger", cause)
    (report,) = activity.reports()
    return report


def test_recent_counts_cover_the_last_minute(clock):
    activity = Activity("memory")
    handle(activity, clock, *[0] * 10, cause=Cause.RAISED)
    for _ in range(6):
        report = handle(activity, clock, *[0] * 10)
    assert (report.handled, report.failed) == (60, 10)
    assert (report.recently_handled, report.recently_failed, report.window) == (60, 0, 60)


def test_a_success_resets_the_consecutive_failures_and_a_postponement_is_not_a_failure(clock):
    activity = Activity("memory")
    report = handle(activity, clock, 0, 0, 0, cause=Cause.RAISED)
    assert (report.streak, report.failing_for) == (3, 2)
    assert handle(activity, clock, 0, cause=Cause.HANDLER_POSTPONED).failed == 3
    assert handle(activity, clock, 0).streak == 0


def test_a_success_in_another_thread_of_the_process_resets_the_consecutive_failures(clock):
    failing, other = Activity("memory"), Activity("memory")
    _Heartbeat("default", None, failing).add(other)
    assert handle(failing, clock, 0, 0, 0, cause=Cause.RAISED).streak == 3
    handle(other, clock, 0)
    assert handle(failing, clock, 0, 0, cause=Cause.RAISED).streak == 2
    handle(other, clock, 0)
    assert handle(failing, clock).streak == 0


def test_the_reported_wait_is_the_youngest_messages_age_and_only_while_the_worker_is_busy(clock):
    activity = Activity("memory")
    assert handle(activity, clock, 86_400).wait == 0
    handle(activity, clock, *[0] * 99)
    assert handle(activity, clock, 86_400, 0.5, 86_400).wait == 0.5
    assert handle(activity, clock, 40, 41).wait == 40
    clock.now += 10
    assert handle(activity, clock).wait == 0


def test_a_handler_that_hangs_is_reported_while_it_runs(clock):
    activity = Activity("memory")
    activity.begin("queue", "ledger", 0)
    clock.now += 90
    assert handle(activity, clock).running_for == 90


def test_the_wait_of_prefetched_messages_counts_from_the_first_heartbeat_that_sees_them(clock):
    subscriber = SimpleNamespace(unacknowledged=1, bindings={})
    activity = Activity("memory", subscriber=subscriber)
    activity.begin("queue", "ledger", 0, [SimpleNamespace(id=1, topic="a\x00", attempt=1)])
    clock.now += 90
    assert handle(activity, clock).prefetched == 0
    subscriber.unacknowledged = 3
    assert handle(activity, clock).prefetched_for == 0
    clock.now += 10
    report = handle(activity, clock)
    assert (report.prefetched, report.prefetched_for) == (2, 10)
    assert "\x00" not in report.running_message.topic
    assert ActivityReport.from_json(json.loads(json.dumps(asdict(report)))) == report


def test_the_oldest_unfinished_messages_are_reported_until_they_are_finished_or_forgotten(clock):
    activity, key = Activity("memory"), ("queue", "ledger")
    again = Postpone(timedelta(seconds=5), "too early", cause=Cause.HANDLER_POSTPONED)
    for number in [*range(20), 0]:
        activity.expect_again(key, attempted(number, "a.b", 1), again)
        clock.now += 1
    activity.finish(key, 1)
    report = handle(activity, clock)
    assert [int(each.id) for each in report.unfinished] == [0, *range(2, 11)]
    assert (report.unfinished[0].first_at, report.unfinished[0].due_at) == (-21, 4)
    assert ActivityReport.from_json(json.loads(json.dumps(asdict(report)))) == report
    clock.now += 7200
    assert handle(activity, clock).unfinished == ()
