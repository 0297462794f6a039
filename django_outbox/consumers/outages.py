"""The rules for an outage of the service that a consumer calls, which its ``outage_on`` describes.

Failures are numbered, and a success *clears* those that had happened before it began. If a message fails
again after its last failure was cleared, the service works for other messages, so that attempt counts.
If requests of ``once_outside()`` have failed, a handler that returns without making one clears nothing.

Any other ending of the handler, such as a refusal, is an *answer*. It ends the outage as a success does, but clears
nothing. The handler may have failed before its request, and that must not use up the attempts of other messages.

The database transport stores these numbers (deliveries/outages.py). On other transports, each process
keeps its own.
"""

from __future__ import annotations

import threading
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final

from django_outbox.causes import Cause
from django_outbox.consumers.policy import ErrorReport, Failed, Failure
from django_outbox.messages import Message

#: A service counts as down once this many different messages have failed in a row.
IN_A_ROW: Final = 3
SHORTEST_PAUSE: Final = timedelta(seconds=1)
LONGEST_PAUSE: Final = timedelta(minutes=1)
#: The number of failed messages that a process remembers for each consumer.
_REMEMBERED: Final = 1_000
#: The causes of a handler that has run and has ended by itself, unlike one that has hung or crashed.
_ANSWERS: Final = (Cause.RAISED, Cause.HANDLER_REJECTED, Cause.HANDLER_POSTPONED)


def is_answer(failed: Failed) -> bool:
    """Return whether a failure that ``outage_on`` does not name shows that the service is up."""
    return failed.cause in _ANSWERS


def pause_after(waited: timedelta) -> timedelta:
    """Return the pause before the next try, if an outage has lasted this long. The pauses double."""
    return min(max(waited, SHORTEST_PAUSE), LONGEST_PAUSE)


def pause_by_age(message: Message) -> timedelta:
    """Return a pause that grows with the message's age, because a broker counts no postponements."""
    if message.created_at is None:
        return LONGEST_PAUSE
    return pause_after(datetime.now(UTC) - message.created_at)


def waiting(error: str, pause: timedelta, report: ErrorReport | None = None) -> Failed:
    """Return the result of a message that waits for the service. ``error`` names the exception's class."""
    return Failed(Failure.POSTPONED, error, pause, specific_cause=Cause.SERVICE_DOWN, report=report)


@dataclass(slots=True)
class Requests:
    """The requests of ``once_outside()`` during one attempt."""

    message: Message | None = None
    has_failed: bool = False
    has_succeeded: bool = False
    used_keys: set[str] = field(default_factory=set)
    """The idempotency keys of the calls that are running or have returned."""
    unknown: dict[str, list[object]] = field(default_factory=dict)
    """By idempotency key, the inputs of each function that has raised and may have made its request."""


#: The record of the running attempt. Each attempt has a context of its own.
current_requests: ContextVar[Requests] = ContextVar("django_outbox_requests")


@dataclass(slots=True)
class LocalOutage:
    """The failures and successes of one consumer's service in this process."""

    failures: int = 0
    """The number of the latest failure."""
    cleared: int = 0
    """The number of the latest failure that a success has cleared."""
    needs_request: bool = False
    """Whether only a successful request of ``once_outside()`` can clear the failures."""
    _last: dict[object, int] = field(default_factory=dict)
    """The number of each message's last failure, oldest first."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def note_success(self, seen: int, requests: Requests) -> None:
        """Note the success of an attempt that began after ``seen`` failures."""
        if requests.has_succeeded or not self.needs_request:
            self.cleared = max(self.cleared, seen)
            self.needs_request = False

    def note_failure(self, message: Message, requests: Requests) -> timedelta | None:
        """Return for how long to postpone the message, or None if its attempt counts."""
        with self._lock:
            self.needs_request |= requests.has_failed
            previous = self._last.pop(message.id, None)
            self.failures += 1
            self._last[message.id] = self.failures
            if len(self._last) > _REMEMBERED:
                oldest = next(iter(self._last))
                del self._last[oldest]
        if previous and previous <= self.cleared:
            return None
        return pause_by_age(message)


#: The services that have failed in this process, by consumer name and topic. The topic is empty unless
#: the consumer has outages by topic.
local_outages: dict[tuple[str, str], LocalOutage] = {}
