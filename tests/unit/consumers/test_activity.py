"""What a worker counts for its heartbeat."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from django_outbox.causes import Cause
from django_outbox.consumers.activity import Activity
from django_outbox.consumers.heartbeat import _Heartbeat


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


def test_a_success_ends_the_streak_and_a_postponement_is_no_failure(clock):
    activity = Activity("memory")
    report = handle(activity, clock, 0, 0, 0, cause=Cause.RAISED)
    assert (report.streak, report.failing_for) == (3, 2)
    assert handle(activity, clock, 0, cause=Cause.HANDLER_POSTPONED).failed == 3
    assert handle(activity, clock, 0).streak == 0


def test_a_success_in_another_thread_of_the_process_ends_the_streak(clock, monkeypatch):
    monkeypatch.setattr(_Heartbeat, "_run", lambda self: None)
    failing, other = Activity("memory"), Activity("memory")
    _Heartbeat("default", None, failing).add(other)
    assert handle(failing, clock, 0, 0, 0, cause=Cause.RAISED).streak == 3
    handle(other, clock, 0)
    assert handle(failing, clock, 0, 0, cause=Cause.RAISED).streak == 2
    handle(other, clock, 0)
    assert handle(failing, clock).streak == 0


def test_old_messages_count_as_waiting_only_if_all_are_old_and_the_worker_has_been_busy(clock):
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
