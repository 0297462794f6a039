"""Decide from a webhook request's result when to retry it, and whether its endpoint is healthy.

This module does no I/O.

Failing endpoints are disabled by time, because a number of failures would be reached within seconds
on a busy endpoint, and never on a quiet one. Their events become dead deliveries, because searching
the outbox for a replay would read every payload.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Final


class ErrorClass(StrEnum):
    """Why an attempt failed. The values are stored in the attempt log and used as metric labels."""

    STATUS = "status"
    """The endpoint answered with a status that is neither 2xx nor 3xx."""
    REDIRECT = "redirect"
    TIMEOUT = "timeout"
    DNS = "dns"
    CONNECTION = "connection"
    TLS = "tls"
    PROXY = "proxy"
    PROTOCOL = "protocol"
    """The answer was not valid HTTP."""
    NOT_ALLOWED = "not_allowed"
    """The address policy refused the URL or its address, so no connection was made."""


GONE: Final = 410
#: HTTP statuses that mean that the whole endpoint is overloaded or down, whichever event is sent.
_OVERLOADED: Final = frozenset({429, 502, 503, 504})
#: The maximum number of seconds for which an endpoint gets no request after a failure, unless it
#: sends Retry-After.
_LONGEST_WAIT: Final = 60.0
#: After this many failures in a row, an endpoint gets one request a second whatever its status says.
_MANY_FAILURES: Final = 10


@dataclass(slots=True)
class Result:
    """The result of one HTTP request to a webhook endpoint."""

    started_at: float
    """The Unix time at which the request began."""
    duration: float
    status: int | None = None
    error: ErrorClass | None = None
    """Why the request failed, or None if it succeeded."""
    retry_after: float = 0.0
    """The wait in seconds that the ``Retry-After`` header asked for, limited by
    ``MAX_RETRY_AFTER``, or 0.
    """
    response: bytes = field(default=b"", repr=False)

    @property
    def summary(self) -> str:
        """The HTTP status, such as ``HTTP 503``, or without one the error, such as ``timeout``."""
        return f"HTTP {self.status}" if self.status is not None else str(self.error)


def error_of_status(status: int) -> ErrorClass | None:
    """Return the class of the error that an HTTP status stands for, or None for a success."""
    if 200 <= status < 300:
        return None
    return ErrorClass.REDIRECT if 300 <= status < 400 else ErrorClass.STATUS


def next_delay(
    attempts: int, result: Result, delays: Sequence[timedelta], jitter: float
) -> timedelta | None:
    """Return the delay before a failed webhook is retried, or None if it must not be retried.

    ``attempts`` includes the failed attempt, and selects the delay from ``delays``. There is no
    retry once these are used up, or after HTTP 410. ``jitter`` is a random number from 0 to 1 that
    lengthens the delay by up to a tenth. A longer ``Retry-After`` takes precedence.
    """
    if attempts > len(delays) or result.status == GONE:
        return None
    return max(delays[attempts - 1] * (1 + jitter / 10), timedelta(seconds=result.retry_after))


def endpoint_wait(result: Result, failures: int, delays: Sequence[timedelta]) -> float:
    """Return for how many seconds the whole endpoint gets no request after a failed one.

    ``failures`` is the number of failures in a row, including this one. If the endpoint did not
    answer, is overloaded or is gone, the wait doubles with each failure, from 1 to 60 seconds.
    Another status, such as 400 or 500, may concern only one event, so the wait is 0, or 1 second
    from the tenth failure on.

    The longest of the retry ``delays`` limits the wait. A longer ``Retry-After`` takes precedence.
    """
    if result.status is None or result.status in _OVERLOADED or result.status == GONE:
        wait = min(2.0 ** min(failures - 1, 10), _LONGEST_WAIT)
    else:
        wait = 1.0 if failures >= _MANY_FAILURES else 0.0
    return max(min(wait, max(delays).total_seconds()), result.retry_after)


class Change(StrEnum):
    """A change of an endpoint's health that is announced as an event."""

    FAILING = "failing"
    DISABLED = "disabled"
    RECOVERED = "recovered"


#: The ``last_cause`` of an endpoint whose last request has failed.
REQUEST_FAILED: Final = "request_failed"
#: The ``last_cause`` of an endpoint whose URL or secrets cannot be decrypted.
UNREADABLE: Final = "unreadable"


@dataclass(frozen=True, slots=True)
class Health:
    """A webhook endpoint's record of recent failures. The attributes match the columns of
    ``Endpoint``.
    """

    failures: int = 0
    failing_since: datetime | None = None
    is_failing: bool = False
    last_error: str = ""
    disabled_reason: str = ""
    last_cause: str = ""


def health_after(
    health: Health,
    results: Iterable[Result],
    now: datetime,
    failing_after: timedelta,
    disable_after: timedelta,
) -> tuple[Health, list[tuple[Change, Health]]]:
    """Apply the results of requests, in order, to an endpoint's record of failures.

    An endpoint is failing once its requests have failed without a success for ``failing_after``. It
    is disabled after ``disable_after`` or an HTTP 410, and later results are then ignored.

    Return the new record, and the list of changes to announce: failing, disabled or recovered. Each
    change comes with the record that its event should report.
    """
    changes: list[tuple[Change, Health]] = []
    for result in results:
        if result.error is None:
            if health.is_failing:
                changes.append((Change.RECOVERED, health))
            health = Health()
            continue
        since = health.failing_since or now
        health = replace(
            health,
            failures=health.failures + 1,
            failing_since=since,
            last_error=result.summary,
            last_cause=REQUEST_FAILED,
        )
        if result.status == GONE or now - since >= disable_after:
            reason = "gone" if result.status == GONE else "failing"
            health = replace(health, is_failing=True, disabled_reason=reason)
            changes.append((Change.DISABLED, health))
            break
        if not health.is_failing and now - since >= failing_after:
            health = replace(health, is_failing=True)
            changes.append((Change.FAILING, health))
    return health, changes
