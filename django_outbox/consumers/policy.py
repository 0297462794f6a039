"""The rules that decide whether to retry a message, and how many messages to prefetch.

The worker and Celery tasks both use these rules. This module depends on neither
Django nor a broker. Failure reasons are short enough for a message header. This package puts no
payload values into them, but a reason that a handler gives to ``RejectMessage`` or
``PostponeMessage`` is passed on, after reasons.py has masked the personal fields in it.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from enum import Enum, auto
from typing import Final, assert_never

from django_outbox.causes import Cause
from django_outbox.foundation.logs.text import shortened
from django_outbox.messages.policies import RetryPolicy, retry_delay

_random = random.SystemRandom()

#: The maximum length of a failure reason that is sent in a header.
MAX_REASON = 800
#: During an outage, a message waits at least as long as it would after this many failed attempts.
#: By default, that is up to 8 s.
_OUTAGE_ATTEMPTS = 4
_LONGEST_WAIT_FOR_CODE = timedelta(minutes=1)
#: The causes of failures that may not occur in a worker with newer code.
UNKNOWN_CAUSES: Final = (Cause.UNHANDLED, Cause.UNKNOWN_VERSION)


class Processed(Enum):
    """The result of processing a message successfully. The message can be acknowledged."""

    HANDLED = auto()
    """The handler ran. Its changes are committed, or will commit with the caller's transaction."""
    DUPLICATE = auto()
    """The consumer had already processed the message, so the handler was not called."""
    STALE = auto()
    """The handler was not called, because the consumer has already seen the same or a higher
    sequence number for this aggregate. The message is recorded as processed.
    """
    EXPIRED = auto()
    """A Django task was not run, because it had not started by its deadline."""


class Failure(Enum):
    """The kinds of failure that can prevent a message from being processed."""

    RAISED = auto()
    """The handler raised an exception, or its process crashed. A retry may succeed."""
    POSTPONED = auto()
    """The message must be redelivered later, without counting an attempt. For example, the handler
    asked for that, or another worker is processing the message.
    """
    UNAVAILABLE = auto()
    """A database or a key provider is down, which is not the message's fault."""
    REJECTED = auto()
    """The handler rejected the message, so it must not be retried."""
    MALFORMED = auto()
    """The message cannot be parsed, or it has no usable id."""
    UNKNOWN_TOPIC = auto()
    """No consumer handles the topic. The message is retried, because a deployment may add one."""
    UNKNOWN_VERSION = auto()
    """The schema version is unknown and cannot be converted to a known one. The message is retried,
    because a deployment may add that version.
    """
    INVALID = auto()
    """The payload does not match its schema."""


_CAUSES: Final = {
    Failure.RAISED: Cause.RAISED,
    Failure.POSTPONED: Cause.HANDLER_POSTPONED,
    Failure.UNAVAILABLE: Cause.OUTAGE,
    Failure.REJECTED: Cause.HANDLER_REJECTED,
    Failure.MALFORMED: Cause.MALFORMED,
    Failure.UNKNOWN_TOPIC: Cause.UNHANDLED,
    Failure.UNKNOWN_VERSION: Cause.UNKNOWN_VERSION,
    Failure.INVALID: Cause.INVALID,
}


@dataclass(frozen=True, slots=True)
class ErrorReport:
    """The details of a handler's exception that are stored for the admin.

    Unlike the exception itself, this object keeps no local variables alive.
    """

    exception: str
    """The name of the exception's class."""
    location: str
    """The file and line at which the exception was raised."""
    traceback: str = field(repr=False)
    """The traceback with the exception's text, which can contain personal data."""


@dataclass(frozen=True, slots=True)
class Failed:
    """The result of a failed attempt to process a message."""

    failure: Failure
    reason: str
    delay: timedelta | None = None
    """How long to wait before the message is redelivered. It is only set if the handler chose it, or
    for ``Failure.POSTPONED``.
    """
    details: str = field(default="", compare=False, repr=False)
    """The exception's message, if ``SHOW_ERROR_DETAILS`` allows it.

    It is separate from ``reason``, because ``reason`` is stored in plaintext, shown to everybody
    who may view messages, and sent to brokers in headers.
    """
    specific_cause: Cause | None = field(default=None, compare=False, repr=False)
    report: ErrorReport | None = field(default=None, compare=False, repr=False)
    """The exception, for the admin. It is None if the attempt failed without one."""
    is_permanent: bool = field(default=False, compare=False, repr=False)
    """Whether even a relay, which retries the messages that a handler rejects, must not retry."""
    exception: type[BaseException] | None = field(default=None, compare=False, repr=False)
    """The class of the exception, if ``retry_on`` and ``fail_on`` apply to it."""
    refused_because: type[BaseException] | None = field(default=None, compare=False, repr=False)
    """The class of the exception from which the handler has raised ``CallRefused``."""
    holds_consumer: bool = field(default=False, compare=False, repr=False)
    """Whether the consumer's other messages must also wait for ``delay``."""

    @property
    def cause(self) -> Cause:
        """Return the ``Cause`` code of this failure, which is stored with the message."""
        return self.specific_cause or _CAUSES[self.failure]

    @property
    def full_reason(self) -> str:
        """Return the reason, followed by the exception's message if ``SHOW_ERROR_DETAILS`` is on.

        This text is for logs. Never store it, or send it to a broker.
        """
        return f"{self.reason}: {self.details}" if self.details else self.reason


type Result = Processed | Failed
"""The outcome of one attempt to process a message."""


@dataclass(frozen=True, slots=True)
class Ack:
    """The decision to acknowledge a message, because it has been processed."""

    processed: Processed


@dataclass(frozen=True, slots=True)
class RetryLater:
    """The decision to count a failed attempt and redeliver the message after a delay."""

    delay: timedelta
    reason: str
    cause: str = field(default="", compare=False)
    """The ``Cause`` of the failure."""


@dataclass(frozen=True, slots=True)
class Postpone:
    """The decision to redeliver a message after a delay, without counting an attempt."""

    delay: timedelta
    reason: str
    is_outage: bool = False
    """Whether a database or a key provider was down. While it is, other messages would fail as well."""
    cause: str = field(default="", compare=False)
    """The ``Cause`` of the failure."""


@dataclass(frozen=True, slots=True)
class GiveUp:
    """The decision to move a message to the dead-letter queue, together with the reason."""

    reason: str
    cause: str = field(default="", compare=False)
    """The ``Cause`` of the failure."""


type Disposition = Ack | RetryLater | Postpone | GiveUp
"""What a worker must do with a message: acknowledge, retry, postpone or dead-letter it."""


def disposition_of(
    result: Result,
    attempt: int,
    policy: RetryPolicy,
    rng: random.Random = _random,
) -> Disposition:
    """Decide whether to acknowledge, retry, postpone or dead-letter a message.

    ``attempt`` is the number of the current attempt, starting at 1.
    """
    if isinstance(result, Processed):
        return Ack(result)
    reason = shortened(result.reason, MAX_REASON)
    cause = result.cause.value
    match result.failure:
        case Failure.POSTPONED:
            return Postpone(result.delay or policy.base, reason, cause=cause)
        case Failure.UNAVAILABLE:
            # The attempt number does not increase during an outage, so the delay needs a minimum.
            # The consumer's schedule is meant for its own failures, and may be hours long.
            delay = retry_delay(max(attempt, _OUTAGE_ATTEMPTS), replace(policy, delays=()), rng)
            return Postpone(delay, reason, is_outage=True, cause=cause)
        case Failure.RAISED | Failure.UNKNOWN_TOPIC | Failure.UNKNOWN_VERSION:
            if not may_be_retried(result, policy):
                return GiveUp(f"{reason}, which is not retried", cause)
            if attempt >= policy.max_attempts:
                reason = f"{reason}, attempt {attempt} of {policy.max_attempts}"
                return GiveUp(reason, cause)
            if result.delay is not None:
                return RetryLater(result.delay, reason, cause)
            return RetryLater(retry_delay(attempt, policy, rng), reason, cause)
        case Failure.REJECTED | Failure.MALFORMED | Failure.INVALID:
            return GiveUp(reason, cause)
        case _ as never:
            assert_never(never)


def may_be_retried(failed: Failed, policy: RetryPolicy) -> bool:
    """Return whether the failure may be retried while attempts are left.

    If both ``retry_on`` and ``fail_on`` name a base class of the exception, the nearer one decides.
    A time limit is not the handler's own exception, so ``retry_on`` need not name it.
    """
    if failed.exception is None:
        return not failed.is_permanent
    for kind in failed.exception.__mro__:
        if kind in policy.fail_on:
            return False
        if kind in policy.retry_on:
            return True
    return not policy.retry_on or failed.cause is Cause.TIMED_OUT


def wait_for_new_code(
    failed: Failed, waited: timedelta, timeout: timedelta, policy: RetryPolicy
) -> Postpone | GiveUp:
    """Decide about a message whose topic, task or schema version this process does not know.

    A worker with newer code may know it, so it is postponed without using an attempt until it has
    ``waited`` for ``timeout``. The delay grows with the wait, up to a minute.
    """
    reason = shortened(failed.reason, MAX_REASON)
    cause = failed.cause.value
    if waited >= timeout:
        return GiveUp(f"{reason}, and no worker knew it within UNROUTABLE_TIMEOUT", cause)
    delay = min(max(waited / 2, policy.base), _LONGEST_WAIT_FOR_CODE, timeout - waited)
    return Postpone(delay, reason, cause=cause)


def has_run(disposition: Disposition) -> bool:
    """Return whether the attempt has a running time, which a skipped or postponed message lacks."""
    if isinstance(disposition, Ack):
        return disposition.processed is Processed.HANDLED
    return not isinstance(disposition, Postpone)


def combined(dispositions: Sequence[Disposition]) -> Disposition:
    """Combine the dispositions of several consumers for the same message into one.

    If any consumer needs a retry, return the ``RetryLater`` with the longest delay, or else the
    ``Postpone`` with the longest delay. Consumers that have already processed the message then skip
    it as a duplicate. If there is neither, return the first ``GiveUp``, or else an ``Ack``.
    """
    if len(dispositions) == 1:
        return dispositions[0]
    for kind in (RetryLater, Postpone):
        delayed = [disposition for disposition in dispositions if isinstance(disposition, kind)]
        if delayed:
            return max(delayed, key=lambda disposition: disposition.delay)
    for disposition in dispositions:
        if isinstance(disposition, GiveUp):
            return disposition
    handled = Ack(Processed.HANDLED)
    return handled if handled in dispositions else dispositions[0]


# Choosing how many messages to prefetch, so that all of them are processed in time.
#
# RabbitMQ closes the channel if a message is not acknowledged within ``consumer_timeout``. All
# prefetched messages are then redelivered, and their delivery counts increase. Messages could thus
# reach the delivery limit and be dead-lettered without ever being tried.

#: The fraction of the timeout that the prefetched messages should need, and the fraction above
#: which the prefetch count is reduced.
_TARGET_SHARE: Final = 0.5
_MAX_SHARE: Final = 0.75
#: Resubscribing requeues all prefetched messages, so the prefetch count is only increased if it can
#: grow by at least this factor.
_MIN_GROWTH: Final = 4
#: The approximate number of recent messages in the moving average.
_WINDOW: Final = 20


class Prefetch:
    """Chooses a prefetch count at which all prefetched messages are handled before they time out.

    The prefetch count is the number of unacknowledged messages that the broker may deliver from
    each queue. It is computed from the measured run time of the handlers.
    """

    def __init__(self, wanted: int, queues: int, timeout: float) -> None:
        """Start with the prefetch count ``wanted``.

        ``queues`` is the number of queues that share one thread. ``timeout`` is the broker's
        consumer timeout in seconds.
        """
        self.size = wanted
        """The current prefetch count."""
        self.seconds = 0.0
        """The average time to process one message, in seconds."""
        self._wanted = wanted
        self._queues = queues
        self._timeout = timeout
        self._measured = 0

    @property
    def fitting(self) -> int:
        """Return the largest prefetch count whose messages can be handled in half the broker's
        timeout.

        The result is at least 1, and at most the configured count.
        """
        if not self.seconds:
            return self._wanted
        fits = int(_TARGET_SHARE * self._timeout / self.seconds / self._queues)
        return max(1, min(self._wanted, fits))

    def record_duration(self, seconds: float, messages: int) -> None:
        """Update the average handling time per message: ``messages`` took ``seconds`` in total."""
        for _ in range(messages):
            self._measured = min(self._measured + 1, _WINDOW)
            self.seconds += (seconds / messages - self.seconds) / self._measured

    def needs_resize(self, unacked: int) -> bool:
        """Return whether the worker should resubscribe with ``fitting`` as its prefetch count.

        This is the case if handling the ``unacked`` messages that it holds would take most of the
        broker's timeout and ``fitting`` is lower than the current count, or if ``fitting`` is at
        least four times the current count.
        """
        if unacked * self.seconds > _MAX_SHARE * self._timeout:
            return self.fitting < self.size
        return self.size < self._wanted and self.fitting >= _MIN_GROWTH * self.size
