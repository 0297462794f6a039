"""Schedules that a test declares, and relays whose time it controls."""

from datetime import UTC, datetime
from unittest import mock

import pytest

from django_outbox import Event
from django_outbox.models import OutboxMessage
from django_outbox.schedules import registry, schedule
from django_outbox.schedules.scheduler import Scheduler


def at(text):
    """A time in UTC. A time of day is on a day that has passed."""
    full = text if "-" in text else f"2024-06-03 {text}"
    return datetime.fromisoformat(full).replace(tzinfo=UTC)


def enqueued():
    """The times of the occurrences in the outbox."""
    headers = OutboxMessage.objects.order_by("id").values_list("headers", flat=True)
    return [datetime.fromisoformat(each["outbox-scheduled-for"]) for each in headers]


def times(*texts):
    return [at(each) for each in texts]


def tick(**options):
    """Declare the schedule "tick", in place of an earlier one. The default is every hour."""
    registry._declared.pop("tick", None)
    work = {} if {"task", "event"} & set(options) else {"event": Event("clock.ticked", {})}
    timing = {} if "cron" in options else {"every": 3600}
    schedule("tick", **(work | timing | options))
    assert not registry.mistakes()


class Process:
    """The scheduler of a relay, with the schedules that were declared when it was created."""

    def __init__(self, alias="default"):
        self.scheduler, self.declared = Scheduler(alias), dict(registry._declared)

    def check(self, *texts):
        for moment in times(*texts):
            with (
                mock.patch.object(registry, "_declared", self.declared),
                mock.patch("django_outbox.schedules.store.read_clock", return_value=moment),
                mock.patch("django_outbox.schedules.scheduler.monotonic", moment.timestamp),
            ):
                self.scheduler.run_due()
        return self


@pytest.fixture(autouse=True)
def no_schedules(monkeypatch):
    monkeypatch.setattr(registry, "_declared", {})
    monkeypatch.setattr(registry, "_mistakes", [])
