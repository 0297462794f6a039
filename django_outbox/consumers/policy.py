"""What a receiver decides: the disposition of a delivery, and how many to prefetch. Pure: no Django, no broker.

A receiver of messages (RabbitMQ, Kafka, a Celery task) takes deliveries and carries out their
dispositions. What becomes of a delivery is decided here alone. Reasons are short and fit a header: a class
name or a sentence of ours, never a value.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from enum import Enum, auto
from typing import Final, TypeAlias, assert_never

from django_outbox.policies import RetryPolicy, retry_delay
from django_outbox.text import shortened

_random = random.SystemRandom()

#: Characters of a reason that travels in a header.
MAX_REASON = 800
#: An outage waits like this many failed attempts: with the default base up to 8 s.
_OUTAGE_ATTEMPTS = 4


class Processed(Enum):
    """What became of one message at one consumer. In every case it is done with."""

    HANDLED = auto()
    """The handler ran and its effect is committed (or will be, with the caller's transaction)."""
    DUPLICATE = auto()
    """It was processed before: nothing was done."""
    STALE = auto()
    """Its aggregate has seen a higher sequence: recorded, and the handler passed over."""


class Failure(Enum):
    """Why a message was not processed."""

    RAISED = auto()
    """The handler raised: the next attempt may succeed."""
    POSTPONED = auto()
    """The handler asked for a later time."""
    UNAVAILABLE = auto()
    """A database or a key provider is down, which is not the message's fault."""
    REJECTED = auto()
    """The handler said that no retry will help."""
    MALFORMED = auto()
    """It cannot be read, or has no usable identity."""
    UNKNOWN_TOPIC = auto()
    """No consumer takes its topic: the service's next version, which may be on its way, may have one."""
    UNKNOWN_VERSION = auto()
    """Its schema version is not known, and no upcaster leads on from it: the same."""
    INVALID = auto()
    """Its payload breaks its schema."""


@dataclass(frozen=True, slots=True)
class Failed:
    """A message that was not processed, and why."""

    failure: Failure
    reason: str
    delay: timedelta | None = None
    """Only with POSTPONED: how long the handler wants to wait."""
    details: str = field(default="", compare=False, repr=False)
    """The exception's message, if the settings show it. It is kept out of ``reason``, which goes into headers."""

    @property
    def full_reason(self) -> str:
        """Return the reason with the details, for logs and ``last_error``. Never send it to a broker."""
        return f"{self.reason}: {self.details}" if self.details else self.reason


Result: TypeAlias = Processed | Failed
"""What became of one attempt."""


@dataclass(frozen=True, slots=True)
class Ack:
    """Acknowledge it: the message is processed, now or before."""

    processed: Processed


@dataclass(frozen=True, slots=True)
class RetryLater:
    """Deliver it again after the delay, for its next attempt."""

    delay: timedelta
    reason: str


@dataclass(frozen=True, slots=True)
class Postpone:
    """Deliver it again after the delay, for the same attempt: this one is not counted."""

    delay: timedelta
    reason: str
    is_outage: bool = False
    """Whether a database or a key provider was down. While it is, other messages would fail as well."""


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Move it to the dead-letter queue with the reason, for a person to look at."""

    reason: str


Disposition: TypeAlias = Ack | RetryLater | Postpone | GiveUp
"""What the receiver does with a delivery."""


def disposition_of(
    result: Result,
    attempt: int,
    policy: RetryPolicy,
    rng: random.Random = _random,
) -> Disposition:
    """Decide about one delivery. ``attempt`` counts from 1, this delivery included."""
    if isinstance(result, Processed):
        return Ack(result)
    reason = shortened(result.reason, MAX_REASON)
    match result.failure:
        case Failure.POSTPONED:
            return Postpone(result.delay or policy.base, reason)
        case Failure.UNAVAILABLE:
            # The attempt stays the same however long the outage, so the wait cannot grow with it.
            delay = retry_delay(max(attempt, _OUTAGE_ATTEMPTS), policy, rng)
            return Postpone(delay, reason, is_outage=True)
        case Failure.RAISED | Failure.UNKNOWN_TOPIC | Failure.UNKNOWN_VERSION:
            if attempt >= policy.max_attempts:
                return GiveUp(f"{reason}, attempt {attempt} of {policy.max_attempts}")
            return RetryLater(retry_delay(attempt, policy, rng), reason)
        case Failure.REJECTED | Failure.MALFORMED | Failure.INVALID:
            return GiveUp(reason)
        case _ as never:
            assert_never(never)


def combined(dispositions: Sequence[Disposition]) -> Disposition:
    """The disposition of one delivery that several consumers took.

    It comes again until none of them wants it again: those that have processed it see a duplicate then. At
    the end it is a dead letter where one of them gave it up.
    """
    if len(dispositions) == 1:
        return dispositions[0]
    for kind in (RetryLater, Postpone):
        again = [each for each in dispositions if isinstance(each, kind)]
        if again:
            return max(again, key=lambda each: each.delay)
    given_up = (each for each in dispositions if isinstance(each, GiveUp))
    handled = (each for each in dispositions if each == Ack(Processed.HANDLED))
    return next(given_up, next(handled, dispositions[0]))


# How many messages to take in advance, so that the last of them is done in time. Pure.
#
# RabbitMQ closes the channel over a delivery that is not acknowledged within its ``consumer_timeout``, and
# everything that was handed over comes back with one more delivery counted. Messages that nobody came to
# would reach the queue's delivery limit that way, and its dead-letter queue.

#: Shares of the time-out that prefetched messages may take: when the prefetch is chosen, and before it is reduced.
_TARGET_SHARE: Final = 0.5
_MAX_SHARE: Final = 0.75
#: Subscribing anew requeues the prefetched messages, so the prefetch grows by this factor or not at all.
_MIN_GROWTH: Final = 4
#: The mean follows about so many of the newest messages.
_WINDOW: Final = 20


class Prefetch:
    """The prefetch of each queue of one consumer, by the time that its handlers take."""

    def __init__(self, wanted: int, queues: int, timeout: float) -> None:
        """``queues`` share one thread; ``timeout`` is in seconds."""
        self.size = wanted
        """The current prefetch."""
        self.seconds = 0.0
        """What a message takes, on average."""
        self._wanted, self._queues, self._timeout = wanted, queues, timeout
        self._measured = 0

    @property
    def fitting(self) -> int:
        """The prefetch that fits the measured time: at least one."""
        if not self.seconds:
            return self._wanted
        fits = int(_TARGET_SHARE * self._timeout / self.seconds / self._queues)
        return max(1, min(self._wanted, fits))

    def record_duration(self, seconds: float, messages: int) -> None:
        """Take note of how long it took to handle so many messages."""
        for _ in range(messages):
            self._measured = min(self._measured + 1, _WINDOW)
            self.seconds += (seconds / messages - self.seconds) / self._measured

    def needs_resize(self, unacked: int) -> bool:
        """Whether to subscribe anew: what is in hand takes too long, or far more would fit."""
        if unacked * self.seconds > _MAX_SHARE * self._timeout:
            return self.fitting < self.size
        return self.size < self._wanted and self.fitting >= _MIN_GROWTH * self.size
