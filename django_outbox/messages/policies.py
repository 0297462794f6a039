"""Value objects for parsed settings, and the calculation of retry delays. This module does no I/O."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Literal


@dataclass(frozen=True, slots=True)
class PublisherConfig:
    """One entry of ``OUTBOX["PUBLISHERS"]``: the import path of the class, and its options."""

    backend: str
    options: Mapping[str, Any] = field(default_factory=dict, repr=False)


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """How long a failed message waits before a retry, and how many attempts it gets."""

    base: timedelta = timedelta(seconds=1)
    cap: timedelta = timedelta(hours=1)
    max_attempts: int = 10
    delays: tuple[timedelta, ...] = ()
    """The delay after each failed attempt. The last one repeats. If empty, ``base`` and ``cap`` apply."""
    retry_on: tuple[type[BaseException], ...] = ()
    """The exceptions of a handler that are retried. If empty, all are."""
    fail_on: tuple[type[BaseException], ...] = ()
    """The exceptions of a handler that are not retried."""


@dataclass(frozen=True, slots=True)
class UnroutablePolicy:
    """How long the relay keeps retrying an unroutable message, and how often it tries such a topic."""

    timeout: timedelta = timedelta(days=1)
    probe_interval: timedelta = timedelta(seconds=30)
    """The longest time between two attempts to publish some message of an unroutable topic."""


@dataclass(frozen=True, slots=True)
class Retention:
    """How long finished rows are kept.

    None keeps them forever. If ``published`` is zero, a message is deleted as soon as it is
    published, unless it has deliveries. ``outbox_prune`` deletes such a message after its
    deliveries are done.
    """

    published: timedelta | None = timedelta(days=7)
    discarded: timedelta | None = timedelta(days=30)
    dead: timedelta | None = None
    processed: timedelta | None = timedelta(days=7)
    audit: timedelta | None = timedelta(days=365)
    failures: timedelta | None = timedelta(days=30)
    dead_tasks: Mapping[str, timedelta] = field(default_factory=dict, hash=False)
    """How long the dead letters of some tasks are kept at most, by a pattern for the tasks' names."""


@dataclass(frozen=True, slots=True)
class ArchiveConfig:
    """The ``OUTBOX["ARCHIVE"]`` setting: the import path of a callable or class, and its options."""

    backend: str
    options: Mapping[str, Any] = field(default_factory=dict, repr=False)


@dataclass(frozen=True, slots=True)
class ConsumerSettings:
    """The ``OUTBOX["CONSUMERS"]`` setting: retries, timeouts, and where processed ids are stored."""

    retry: RetryPolicy = field(default_factory=lambda: RetryPolicy(cap=timedelta(minutes=5)))
    seen_in: Literal["table", "cache"] = "table"
    cache: str = "default"
    """The alias in ``CACHES`` to use if ``seen_in`` is ``"cache"``."""
    dead_letters_in: Literal["broker", "table"] = "broker"
    """Where dead letters are kept.

    With ``"broker"``, they stay in the broker's dead-letter queues. With ``"table"``, consumer
    processes move them to the database.
    """
    consumer_timeout: timedelta = timedelta(minutes=30)
    """How long RabbitMQ waits for an acknowledgement. It mirrors RabbitMQ's setting of this name.
    """
    timeout: timedelta | None = None
    """The time limit for each call of a handler that has no ``timeout`` of its own."""


@dataclass(frozen=True, slots=True)
class CelerySettings:
    """The ``OUTBOX["CELERY"]`` setting: whose workers are woken, and which task calls use the outbox."""

    outside_transaction: Literal["send", "enqueue", "error"] = "enqueue"
    """What to do when a Celery task is called outside a transaction.

    ``"send"`` sends it directly to the broker, ``"enqueue"`` writes it to the outbox anyway, and
    ``"error"`` raises an exception.
    """
    exclude: tuple[str, ...] = ()
    """Name patterns of the tasks that Celery sends directly, without the outbox."""
    durable: tuple[str, ...] | None = None
    """Name patterns of the tasks whose calls stay in the database until they have run, if it is set."""
    seal: bool | None = None
    """Whether task arguments are encrypted in the outbox table. With None, a keyring decides."""
    app: str = ""
    """The import path of the Celery app whose workers run the relay and the consumers, if any."""
    tick: timedelta = timedelta(seconds=5)
    """The time between beat's calls of the relay task, which finds work for which nobody was woken."""
    keep_connections: bool = True
    """Whether a worker's process keeps its database connection from one wake-up to the next."""
    send_to: Mapping[str, Mapping[str, str] | tuple[str, ...]] = field(
        default_factory=dict, hash=False
    )
    """For each queue of the app's broker that gets events, its topic patterns, with or without task names."""
    receive_from: tuple[str, ...] = ()
    """The queues of the app's broker from which its workers take events."""
    durable_inbox: bool = False
    """Whether a broker is refused if it cannot keep the order of those queues."""

    @property
    def receives_from_others(self) -> bool:
        """Whether ``RECEIVE_FROM`` has a queue that the project does not fill itself."""
        return any(queue not in self.send_to for queue in self.receive_from)

    @property
    def plain_queues(self) -> list[str]:
        """The queues that ``SEND_TO`` gives a list, and that therefore get plain CloudEvents."""
        return [queue for queue, entry in self.send_to.items() if isinstance(entry, tuple)]


@dataclass(frozen=True, slots=True)
class MailSettings:
    """The ``OUTBOX["MAIL"]`` setting: how e-mail is stored and sent."""

    backend: str = "django.core.mail.backends.smtp.EmailBackend"
    """The backend that sends the mail, in a project without Django's ``MAILERS`` setting."""
    max_bytes: int = 25 * 1024 * 1024
    retry: RetryPolicy = field(default_factory=lambda: RetryPolicy(base=timedelta(minutes=1)))


_random = random.SystemRandom()
#: The largest random extension of a delay from a ``retry`` list, as a fraction of that delay. It
#: keeps messages that failed together from being retried together.
SCHEDULE_JITTER = 0.1


def retry_delay(attempts: int, policy: RetryPolicy, rng: random.Random = _random) -> timedelta:
    """Return how long to wait before a retry, given the number of failed attempts.

    If the policy lists its delays, the result is the listed delay plus up to 10%. Otherwise it is a
    uniformly random value between zero and a limit ("full jitter", Brooker 2015). The limit starts
    at ``policy.base`` and doubles with each attempt, up to ``policy.cap``.
    """
    if policy.delays:
        position = min(max(attempts, 1), len(policy.delays)) - 1
        listed = policy.delays[position]
        return listed * rng.uniform(1, 1 + SCHEDULE_JITTER)
    base = policy.base.total_seconds()
    cap = policy.cap.total_seconds()
    exponent = min(max(attempts, 1) - 1, 30)
    return timedelta(seconds=rng.uniform(0, min(cap, base * 2**exponent)))


def listening_interval(longest: float, idle: float) -> float:
    """Return the seconds between two polls of a process that is notified of new messages.

    It polls only for rows that become due without a notification, such as those whose lease has expired.
    ``longest`` is the longer
    value of ``POLL_INTERVAL``. The result grows to four times that, the longer the process is idle.
    """
    return min(max(longest, idle), 4 * longest)
