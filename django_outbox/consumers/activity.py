"""Count what a worker's consumers do, for the heartbeat of its process.

The worker's thread only adds to counters in memory. The heartbeat's thread reads them.

No broker reports the age of its oldest message. So a consumer reports the shortest wait of each
interval, as CoDel (RFC 8289) does, which ignores single requeued messages.
"""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from heapq import nsmallest
from math import inf
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol, runtime_checkable

from django_outbox.causes import Cause
from django_outbox.consumers.policy import Postpone, RetryLater
from django_outbox.foundation.logs.text import SHOWN_ERROR_LENGTH, printable, shortened
from django_outbox.messages import Message

#: The number of seconds that the recent counts of handled and failed messages cover.
WINDOW: Final = 60.0
#: If more than this many seconds pass between two handler calls, the worker is assumed to have been
#: idle.
_IDLE_GAP: Final = 0.25
#: The maximum number of characters of an id, a topic or a connection problem that a heartbeat stores.
_TEXT_LENGTH: Final = 200
#: The transport of a webhook sender. Its report names neither a queue nor a consumer.
SENDER: Final = "outgoing-webhooks"
#: The transport of the report with which a Celery worker says that it reads the relay task's queue.
RELAY_READER: Final = "relay-task"
#: The transport of the report about a Celery worker's reader of one queue of the durable inbox.
QUEUE_READER: Final = "durable-inbox"
#: A message counts as waiting for this many seconds after its next attempt was due. If it has not
#: come back by then, another worker has probably handled it.
REDELIVERY_GRACE: Final = 30.0
#: For this many seconds after that, the worker still remembers when it first tried the message.
_MEMORY: Final = 3600.0
#: How many unfinished messages of one consumer a worker remembers, and how many of them it reports
#: for each cause.
_REMEMBERED: Final = 1000
REPORTED: Final = 10


class ReaderState(StrEnum):
    """What a reader of the durable inbox is doing. The values are stored."""

    STARTING = "starting"
    STANDING_BY = "standing_by"
    """The queue has another consumer, which may be a reader or a worker without the durable inbox."""
    TAKING_OVER = "taking_over"
    """RabbitMQ still counts the consumer of a reader that was lost, and may still keep its messages."""
    READING = "reading"
    FAILING = "failing"
    """It cannot use the broker or the database, and tries again."""
    STOPPED = "stopped"


class Attempted(NamedTuple):
    """The message that an attempt is about."""

    id: str
    topic: str
    attempt: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Unfinished:
    """A message that has failed or was postponed, and will be tried again.

    A broker cannot list such messages, so the worker that made the attempt reports them. The times
    are in seconds. In an ``ActivityReport`` they count from the heartbeat, so past times are negative.
    """

    id: str
    topic: str
    attempt: int
    cause: str
    error: str
    first_at: float
    """When this worker's first attempt ended."""
    last_at: float
    due_at: float
    is_blocking: bool
    """Whether later messages of its partition cannot pass it."""


@runtime_checkable
class Subscriber(Protocol):
    """What a ``Source`` can tell the heartbeat's thread about its subscription to a broker."""

    @property
    def unacknowledged(self) -> int:
        """Return how many messages the broker has delivered to this worker that are not settled."""

    @property
    def bindings(self) -> Mapping[tuple[str, str], bool]:
        """Return for each (queue, topic pattern) that the worker has tried to bind whether it could."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ActivityReport:
    """The statistics that one worker reports for one consumer on one queue.

    They are stored as JSON in ``ConsumerProcess.reports``. All durations are in seconds.
    """

    transport: str = ""
    queue: str = ""
    """The broker's queue. It is empty if the consumer's messages are stored in the database."""
    consumer: str = ""
    """The consumer's name. It is empty in the report on messages that no consumer handles."""
    handled: int = 0
    failed: int = 0
    recently_handled: int = 0
    recently_failed: int = 0
    window: float = WINDOW
    """The number of seconds that ``recently_handled`` and ``recently_failed`` cover."""
    streak: int = 0
    """The number of attempts that have failed since the last success."""
    failing_for: float = 0.0
    """The seconds since the current series of failed attempts began."""
    failed_message: str = ""
    """The id of the message of the last failure, if it is known."""
    repeats: int = 0
    """How many of the latest failures belong to that message. Successes in between do not matter."""
    cause: str = ""
    """The ``Cause`` of the last failure."""
    error: str = ""
    running_for: float = 0.0
    """The seconds for which the current call of the handler has been running, or 0."""
    last_result_ago: float | None = None
    """The seconds since the last attempt ended, or None if no attempt has ended yet."""
    busy_for: float = 0.0
    """The seconds for which the worker has been handling messages without becoming idle."""
    busy_with: Mapping[str, float] = field(default_factory=dict)
    """The name and the running time of a busy Celery worker's oldest task, other than a wake-up or a tick."""
    wait: float | None = None
    """The seconds that recent messages waited before their first attempt, or None if unknown."""
    celery_queue: str = ""
    """The queue from which a Celery worker gets the wake-ups. It is busy if all its processes are."""
    celery_queues: Sequence[str] = ()
    """All queues that a Celery worker reads, which are those whose durable calls it runs."""
    celery_tasks: Sequence[int] | None = None
    """In the first report with ``celery_queues``, a checksum of each task's topic. The others have None."""
    celery_name: str = ""
    """The name by which Celery knows the worker, such as ``celery@host``."""
    reader: str = ""
    """The ``ReaderState`` in a report of the transport ``durable-inbox``. Its ``error`` has the problem."""
    reader_for: float = 0.0
    """The seconds for which the reader has been in that state. ``running_for`` has those of its step."""
    has_series: bool = False
    """Whether the senders' numbers are recorded, which only a reader does."""
    running: int = 0
    """The number of messages in the current call of the handler."""
    running_message: Attempted | None = None
    """The first of those messages."""
    time_limit: float | None = None
    """The time limit of the current call, if it is that of a Celery task."""
    prefetched: int = 0
    """The number of further messages that the worker holds, and that no other worker can get."""
    prefetched_for: float = 0.0
    """The seconds for which such messages have waited for the current call, at least."""
    unfinished: tuple[Unfinished, ...] = ()
    """The oldest messages that wait for another attempt. The database transport reports none."""
    bindings: Mapping[str, bool] = field(default_factory=dict)
    """For each topic pattern that the worker has tried to bind to the queue, whether it could."""
    is_cancelled: bool = False
    """Whether a Celery worker has stopped reading the queue, as after ``cancel_consumer``."""
    fault: str = ""
    """What a Celery worker has found to be missing for the queue, or to differ from the settings."""
    refusal: str = ""
    """Why a Celery worker could not declare the queue, or something that it needs."""
    held: int = 0
    """The number of messages that a Celery worker holds, because RabbitMQ refuses their copies."""

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> ActivityReport:
        """Build a report from its stored JSON, ignoring any keys that a newer release has added."""
        known = _fields_of(cls, stored)
        known["unfinished"] = tuple(
            Unfinished(**_fields_of(Unfinished, entry)) for entry in known.get("unfinished", ())
        )
        known["celery_queues"] = tuple(known.get("celery_queues", ()))
        if running := known.get("running_message"):
            known["running_message"] = Attempted(*running[:3])
        return cls(**known)


def _fields_of(cls: Any, stored: Mapping[str, Any]) -> dict[str, Any]:
    names = [declared.name for declared in fields(cls)]
    return {name: stored[name] for name in names if name in stored}


def attempted(message_id: object, topic: str, attempt: int) -> Attempted:
    """Return a description of a message that can be stored as JSON, whatever its sender wrote."""
    return Attempted(_storable(str(message_id)), _storable(topic), attempt)


def _storable(text: str) -> str:
    return shortened(printable(text), _TEXT_LENGTH)


@dataclass(slots=True)
class _Call:
    key: tuple[str, str]
    began: float
    messages: Sequence[Message]
    waited_for_since: float | None = None
    """When a heartbeat first found that other messages wait for this call."""


@dataclass(slots=True)
class _Counters:
    handled: int = 0
    failed: int = 0
    streak: int = 0
    failing_since: float = 0.0
    failed_message: str = ""
    repeats: int = 0
    last_result_at: float | None = None
    cause: str = ""
    error: str = ""
    shortest_wait: float = inf
    last_wait: float | None = None
    history: deque[tuple[float, int, int]] = field(default_factory=deque)
    """The (time, handled, failed) totals at each recent heartbeat, from which rates are computed.
    """
    unfinished: dict[str, Unfinished] = field(default_factory=dict)
    """The messages that will be tried again, by id. Their times are those of ``monotonic()``."""


class Activity:
    """One worker's connection state and message counts, which its process's heartbeat reports."""

    def __init__(
        self,
        transport: str,
        subscriptions: Iterable[tuple[str, str]] = (),
        subscriber: Subscriber | None = None,
    ) -> None:
        """Start counting for a worker on the named transport.

        ``subscriptions`` lists the (queue, consumer) pairs that the worker serves.
        """
        self.transport = transport
        self._subscriber = subscriber
        self.is_connected = False
        self.problem = ""
        """Why the worker is not connected, or which exception ended it."""
        self.has_changed = threading.Event()
        """An event that is set when the connection state changes, to trigger a heartbeat at once.

        The heartbeat thread replaces it with the event that it waits for.
        """
        self.succeeded_at: dict[tuple[str, str], float] = {}
        """When each queue's consumer last handled a message.

        The heartbeat shares it among the workers of a process, so a success ends the streak of all.
        """
        self._lock = threading.Lock()
        self._counters: dict[tuple[str, str], _Counters] = {}
        self._running: _Call | None = None
        self._busy_since = -inf
        self._ended_at = -inf
        self._reported_at = monotonic()
        for key in subscriptions:
            self.subscribe(*key)

    def subscribe(self, queue: str, consumer: str) -> None:
        """Report this queue and consumer from now on, even before they have received a message."""
        with self._lock:
            self._of((queue, consumer))

    def set_connected(self, is_connected: bool, problem: str = "") -> None:
        """Record whether the worker can receive messages, and in ``problem`` why it cannot.

        A heartbeat is triggered at once if the connection state changes, or a problem begins or
        ends.
        """
        is_new = is_connected != self.is_connected or bool(problem) != bool(self.problem)
        self.is_connected = is_connected
        self.problem = shortened(problem, _TEXT_LENGTH)
        if is_new:
            self.has_changed.set()

    def begin(
        self, queue: str, consumer: str, age: float | None, messages: Sequence[Message] = ()
    ) -> None:
        """Record that a handler starts. ``age`` is the message's age in seconds, or None for a retry."""
        now = monotonic()
        key = (queue, consumer)
        with self._lock:
            counters = self._of(key)
            if now - self._ended_at > _IDLE_GAP:
                self._busy_since = now
            self._running = _Call(key, now, messages)
            if age is not None:
                # A scheduled or replayed message is old although it has not waited. No message has waited for
                # longer than the worker has been busy, and one prompt message shows that there is no backlog.
                counters.shortest_wait = min(counters.shortest_wait, age, now - self._busy_since)

    @property
    def is_running(self) -> bool:
        """Return whether a handler is running."""
        return self._running is not None

    def end(self) -> None:
        """Record that the handler has returned or raised."""
        self._ended_at = monotonic()
        self._running = None

    def count(
        self,
        queue: str,
        consumer: str,
        cause: str | None = None,
        error: str = "",
        message_id: str = "",
    ) -> None:
        """Count one handled message or, if ``cause`` is given, one failed attempt.

        ``cause`` is the failure's ``Cause`` value, and ``error`` describes the failure. A postponed
        message is not counted.
        """
        if cause == Cause.HANDLER_POSTPONED:
            return
        with self._lock:
            counters = self._of((queue, consumer))
            self._end_streak_after_success((queue, consumer), counters)
            now = monotonic()
            counters.last_result_at = now
            if cause is None:
                counters.handled += 1
                counters.streak = 0
                self.succeeded_at[queue, consumer] = now
            else:
                counters.failed += 1
                counters.streak += 1
                if counters.streak == 1:
                    counters.failing_since = now
                if message_id != counters.failed_message:
                    counters.failed_message = message_id
                    counters.repeats = 0
                counters.repeats += bool(message_id)
                counters.cause = cause
                counters.error = error

    def expect_again(
        self,
        key: tuple[str, str],
        message: Attempted,
        again: RetryLater | Postpone,
        *,
        is_blocking: bool = False,
    ) -> None:
        """Record that the (queue, consumer) pair ``key`` will get the message again."""
        now = monotonic()
        with self._lock:
            unfinished = self._of(key).unfinished
            known = unfinished.get(message.id)
            if known or len(unfinished) < _REMEMBERED:
                unfinished[message.id] = Unfinished(
                    **message._asdict(),
                    cause=again.cause,
                    error=_storable(again.reason),
                    first_at=known.first_at if known else now,
                    last_at=now,
                    due_at=now + again.delay.total_seconds(),
                    is_blocking=is_blocking,
                )
        if again.cause == Cause.CRASHED:  # The next attempt may end this process too.
            self.has_changed.set()

    def finish(self, key: tuple[str, str], message_id: object) -> None:
        """Record that the (queue, consumer) pair ``key`` has handled or dead-lettered the message."""
        counters = self._counters.get(key)
        if counters and counters.unfinished:
            with self._lock:
                counters.unfinished.pop(str(message_id), None)

    def reports(self) -> list[ActivityReport]:
        """Return the current statistics, as one ``ActivityReport`` for each pair of queue and consumer.

        Each call resets the measurement of how long messages waited (``ActivityReport.wait``).
        """
        now = monotonic()
        with self._lock:
            self._reported_at = now
            return [self._report(key, counters, now) for key, counters in self._counters.items()]

    def reports_on(self, consumers: Iterable[str]) -> list[ActivityReport]:
        """Return the statistics of only these consumers, whose messages are stored in the database."""
        keys = [("", name) for name in consumers]
        with self._lock:
            return [self._report(key, self._of(key), monotonic()) for key in keys]

    def _of(self, key: tuple[str, str]) -> _Counters:
        counters = self._counters.get(key)
        if counters is None:
            counters = _Counters(history=deque([(self._reported_at, 0, 0)]))
            self._counters[key] = counters
        return counters

    def _end_streak_after_success(self, key: tuple[str, str], counters: _Counters) -> None:
        if self.succeeded_at.get(key, -inf) > (counters.last_result_at or -inf):
            counters.streak = 0

    def _report(self, key: tuple[str, str], counters: _Counters, now: float) -> ActivityReport:
        self._end_streak_after_success(key, counters)
        queue, consumer = key
        history = counters.history
        running = self._running  # The worker's thread may clear the attribute meanwhile.
        while len(history) > 1 and history[1][0] <= now - WINDOW:
            history.popleft()
        since, handled, failed = history[0]
        history.append((now, counters.handled, counters.failed))
        call = running if running and running.key == key else None
        is_busy = running is not None or now - self._ended_at <= _IDLE_GAP
        if not is_busy:
            counters.last_wait = 0.0
        elif counters.shortest_wait < inf:
            counters.last_wait = round(max(counters.shortest_wait, 0.0), 3)
        elif not call:
            counters.last_wait = None
        counters.shortest_wait = inf
        prefetched = self._prefetched(running)
        last_result_ago = None
        if counters.last_result_at is not None:
            last_result_ago = round(now - counters.last_result_at, 3)
        report = ActivityReport(
            transport=self.transport,
            queue=queue,
            consumer=consumer,
            handled=counters.handled,
            failed=counters.failed,
            recently_handled=counters.handled - handled,
            recently_failed=counters.failed - failed,
            window=round(now - since, 3),
            streak=counters.streak,
            failing_for=round(now - counters.failing_since, 3) if counters.streak else 0.0,
            failed_message=counters.failed_message,
            repeats=counters.repeats,
            cause=counters.cause,
            error=shortened(counters.error, SHOWN_ERROR_LENGTH),
            last_result_ago=last_result_ago,
            busy_for=round(now - self._busy_since, 3) if is_busy else 0.0,
            wait=counters.last_wait,
            prefetched=prefetched,
            unfinished=_oldest_unfinished(counters.unfinished, now),
            bindings=self._bindings(queue, consumer),
        )
        if call:
            return _with_running_call(report, call, now)
        return report

    def _prefetched(self, running: _Call | None) -> int:
        """Return how many messages the worker holds in addition to those of the running call."""
        if not self._subscriber:
            return 0
        held = self._subscriber.unacknowledged
        if running:
            held -= len(running.messages)
        return max(held, 0)

    def _bindings(self, queue: str, consumer: str) -> dict[str, bool]:
        """Return whether each pattern is bound to the queue. Only the report without a consumer has them."""
        if consumer or not self._subscriber:
            return {}
        return {
            pattern: is_bound
            for (name, pattern), is_bound in self._subscriber.bindings.items()
            if name == queue
        }


def _with_running_call(report: ActivityReport, call: _Call, now: float) -> ActivityReport:
    """Add the running call to the report, and note in ``call`` since when other messages wait for it."""
    prefetched_for = 0.0
    if report.prefetched:
        call.waited_for_since = call.waited_for_since or now
        prefetched_for = round(now - call.waited_for_since, 3)
    else:
        call.waited_for_since = None
    running_message = None
    if call.messages:
        first = call.messages[0]
        running_message = attempted(first.id, first.topic, first.attempt)
    return replace(
        report,
        running_for=round(now - call.began, 3),
        running=len(call.messages),
        running_message=running_message,
        prefetched_for=prefetched_for,
    )


def _oldest_unfinished(unfinished: dict[str, Unfinished], now: float) -> tuple[Unfinished, ...]:
    """Forget the messages that have not come back for long, and return the others to report."""
    # Most of them were handled by other workers, so they must not fill the memory.
    kept_for = _MEMORY if len(unfinished) < _REMEMBERED // 2 else REDELIVERY_GRACE
    by_cause = defaultdict[str, list[Unfinished]](list)
    for message in list(unfinished.values()):
        if now > message.due_at + kept_for:
            del unfinished[message.id]
        else:
            by_cause[message.cause].append(message)

    def rank(message: Unfinished) -> tuple[bool, float]:
        is_overdue = now > message.due_at + REDELIVERY_GRACE
        return is_overdue, message.first_at

    oldest: list[Unfinished] = []
    for messages in by_cause.values():
        oldest += nsmallest(REPORTED, messages, key=rank)
    return tuple(
        replace(
            message,
            first_at=round(message.first_at - now, 3),
            last_at=round(message.last_at - now, 3),
            due_at=round(message.due_at - now, 3),
        )
        for message in oldest
    )
