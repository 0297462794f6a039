"""Helpers that the outbox's and the consumers' statistics share: capped counts and missing
processes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from django_outbox.conf import outbox_settings
from django_outbox.messages.routing import DURABLE_CONSUMER, TASK_CONSUMER, TASK_CONSUMERS

#: The maximum number of rows that are counted per state. Counting one takes about a microsecond.
COUNTED = 10_000

#: How long a process that vanished is reported as missing.
MISSED = timedelta(hours=1)
#: For how long a rolling deployment may run a new process beside the old one, before it asks that to stop.
_OVERLAP = timedelta(minutes=2)


@dataclass(frozen=True, slots=True)
class Count:
    """A number of rows that may be inexact. If counting stopped at a limit, it is displayed like ``10,000+``."""

    number: int
    is_estimate: bool = False
    """Whether counting stopped at the limit, so that ``number`` is an estimate or a lower bound."""

    @property
    def counted(self) -> int:
        """Return the number to display: ``number``, capped at 10,000 if it is an estimate."""
        return min(self.number, COUNTED) if self.is_estimate else self.number

    def __str__(self) -> str:
        return f"{self.counted:,}{'+' if self.is_estimate else ''}"

    def as_json(self) -> dict[str, Any]:
        """Return the count as a JSON-serialisable dictionary."""
        return {"number": self.number, "is_estimate": self.is_estimate}


class Subject:
    """What a set of figures describes. Its properties tell tasks and their two consumers from the rest."""

    __slots__ = ()
    kind: str
    name: str

    @property
    def consumer(self) -> str:
        """The name of the consumer or publisher that gets the messages."""
        return self.name

    @property
    def runs_tasks(self) -> bool:
        """Whether it is the consumer that runs all Django tasks, or the one for all durable tasks."""
        return self.kind == "consumer" and self.name in TASK_CONSUMERS

    @property
    def is_durable(self) -> bool:
        """Whether it is a durable task, or their consumer."""
        return self.consumer == DURABLE_CONSUMER

    @property
    def is_django_task(self) -> bool:
        """Whether it is a Django task, or their consumer."""
        return self.consumer == TASK_CONSUMER


def in_seconds(duration: timedelta | None) -> float | None:
    """Return the duration in seconds, or None if it is None."""
    return None if duration is None else duration.total_seconds()


@dataclass(frozen=True, slots=True)
class ProcessSeen:
    """The part of their status that relays and consumer processes both report."""

    name: str
    """The process's ``host:pid``, with which the ``leased_by`` column begins, or ``Celery beat``."""
    started_at: datetime
    seen_at: datetime
    is_alive: bool
    """Whether the process has sent a heartbeat recently and has not stopped."""
    has_stopped: bool
    """Whether the process shut down. If it is neither alive nor stopped, it was killed or its host is down."""


def missing_processes[P: ProcessSeen](processes: Sequence[P], now: datetime) -> tuple[P, ...]:
    """Return the processes that disappeared within the last hour and have not been replaced.

    A process has disappeared if its heartbeats ended without a clean shutdown. Each younger process
    replaces one that has disappeared, if it started afterwards or shortly before, as in a rolling
    deployment.
    """
    overlap = _OVERLAP + outbox_settings().shutdown_timeout
    started = sorted(each.started_at for each in processes)
    missing = []
    for each in sorted(processes, key=lambda each: each.seen_at):
        if each.is_alive or each.has_stopped or each.seen_at < now - MISSED:
            continue
        earliest = max(each.started_at, each.seen_at - overlap)
        successor = next((moment for moment in started if moment > earliest), None)
        if successor is None:
            missing.append(each)
        else:
            started.remove(successor)
    return tuple(missing)
