"""The base class of all receivers, which read messages from a broker and run the consumers.

Handlers run in one thread. A message is acknowledged only after its handler has committed. A lane
is a sequence of messages that must be processed in order, such as a partition. If a message in a
lane must be retried, it blocks the rest of that lane, but not the other lanes.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import lru_cache, partial
from math import inf
from time import monotonic
from typing import ClassVar, Final, Generic, Protocol, TypeVar

from django_outbox.conf import outbox_settings
from django_outbox.consumers.delivery import (
    AttemptRecord,
    deliver,
    deliver_batch,
    dispose,
    dispose_unknown,
    retry_policy,
)
from django_outbox.consumers.inbox import database_answers, inbox_alias
from django_outbox.consumers.policy import (
    Ack,
    Disposition,
    GiveUp,
    Postpone,
    Processed,
    RetryLater,
    combined,
)
from django_outbox.consumers.queues import ConsumedQueue
from django_outbox.consumers.registry import Consumer, all_consumers, consumer_named
from django_outbox.databases import database_for
from django_outbox.exceptions import ImproperlyConfiguredOutbox, MalformedMessage
from django_outbox.messages import Message, json_fault, read_json
from django_outbox.policies import retry_delay
from django_outbox.signals import message_unwanted, notify

logger = logging.getLogger("django_outbox.consumers")

#: How many seconds one loop iteration waits for a message. An idle receiver notices a stop request
#: within this time.
_TURN: Final = 0.5

#: The maximum number of unhandled topics for which one receiver logs a warning.
MAX_WARNED_TOPICS = 1_000


class Stop(Protocol):
    """A flag that tells a receiver to stop. In relay/process.py, OS signals set such a flag."""

    @property
    def is_set(self) -> bool:
        """Return whether the receiver should stop."""
        ...

    def wait(self, seconds: float) -> bool:
        """Sleep for this many seconds or until the flag is set. Return whether it is set."""
        ...


class Delivery(Protocol):
    """One raw message, as it was received from the broker."""

    @property
    def is_lost(self) -> bool:
        """Return whether the message can no longer be acknowledged, and so will be redelivered."""
        ...


D = TypeVar("D", bound=Delivery)


@dataclass(slots=True)  # Not frozen, because that would triple the cost of creating one.
class Received(Generic[D]):
    """A parsed message and the consumers that handle its topic, of which there may be none."""

    delivery: D
    queue: ConsumedQueue
    message: Message = field(repr=False)
    consumers: tuple[Consumer, ...]
    may_be_poison: bool = False
    """Whether the message may have crashed a worker, so that its attempts must be recorded."""
    remaining_delay: timedelta = timedelta(0)
    """The part of the retry delay that has not passed yet."""

    @property
    def most_attempts(self) -> int:
        """Return the highest ``max_attempts`` among the message's consumers."""
        return max(retry_policy(consumer).max_attempts for consumer in self.consumers)

    @property
    def is_for_batches(self) -> bool:
        """Return whether the message can be processed in a batch with other messages."""
        if self.queue.is_ordered and len(self.consumers) > 1:
            return False  # All consumers must finish this message before any gets the next.
        is_plain = not (self.may_be_poison or self.remaining_delay)
        return is_plain and _takes_lists(self.consumers)

    @property
    def attempt_record(self) -> AttemptRecord:
        """Return the ``AttemptRecord`` for this message and queue, shared by all its consumers."""
        return AttemptRecord(self.message, self.consumers, f"at work from {self.queue.name}")

    def at_attempt(self, attempt: int) -> Received[D]:
        """Return a copy whose message has the given attempt number."""
        return replace(self, message=replace(self.message, attempt=attempt))


@dataclass(slots=True)
class WaitingLane(Generic[D]):
    """A sequence of ordered messages that is blocked until its first message can be retried."""

    first: D
    until: float
    """When the wait ends, as a value of ``time.monotonic()``."""
    go_on: Callable[[], object]
    """The function that continues with the first message when the wait ends."""
    behind: list[D] = field(default_factory=list)


class Receiver(ABC, Generic[D]):
    """Receives, processes and acknowledges messages until it is stopped. It is not thread-safe."""

    too_long: ClassVar[str]
    """The log text for a handler that exceeds ``CONSUMER_TIMEOUT``.

    It explains what the broker does and how to fix it. ``{:g}`` is replaced by the timeout.
    """
    stop: Stop

    def __init__(
        self, consumers: tuple[Consumer, ...], where: str, on_turn: Callable[[], object]
    ) -> None:
        """Create a receiver for the given consumers.

        ``where`` names the setting that defines the queues, for use in messages. ``on_turn`` is
        called between messages, and periodically while the receiver is idle.
        """
        self.consumers = consumers
        self.batch = max((consumer.batch or 1 for consumer in consumers), default=1)
        """The maximum number of messages that are processed together."""
        self.timeout = outbox_settings().consumers.consumer_timeout.total_seconds()
        self.on_turn = on_turn
        self.waiting: dict[Hashable, WaitingLane[D]] = {}
        """The lanes that are blocked by a message that waits for a retry."""
        self._where = where
        self._warned: set[str] = set()
        """The combinations of queue and unhandled topic for which a warning has been logged."""
        self._slow_consumers: set[str] = set()

    @property
    @abstractmethod
    def source(self) -> str:
        """Return a description of the queues that this receiver reads, for log messages."""

    @abstractmethod
    def run(self, stop: Stop) -> None:
        """Receive messages until ``stop`` is set, then finish and acknowledge the current work.

        Lost connections are reopened. Raise ``ImproperlyConfiguredOutbox`` if the first connection
        shows that something in the settings, such as a queue, does not exist on the broker.
        """

    @abstractmethod
    def read(self, delivery: D) -> Received[D]:
        """Parse the message and find its consumers. Raise ``MalformedMessage`` if parsing fails."""

    @abstractmethod
    def settle(
        self, delivery: D, disposition: Disposition, attempt: int, *, may_be_poison: bool = False
    ) -> None:
        """Acknowledge, retry, postpone or dead-letter the message, as the disposition says.

        If the message is republished, the original is acknowledged only after the broker has
        confirmed the copy.
        """

    @abstractmethod
    def flush(self) -> None:
        """Send all pending acknowledgements now, because the next attempt may crash the process."""

    @abstractmethod
    def lane_of(self, delivery: D) -> Hashable | None:
        """Return a value that identifies the message's lane, or None if the message is unordered.

        A lane is a sequence of messages that must be processed in order, such as a partition.
        """

    @abstractmethod
    def defer(self, received: Received[D]) -> None:
        """Delay the message for the rest of its retry delay."""

    def resume(self, delivery: D) -> None:
        """Resume receiving from the message's queue or partition after a retry has stopped blocking it."""

    def should_continue(self) -> bool:
        """Return whether to start another message. The broker redelivers any unfinished ones."""
        return not self.stop.is_set

    def sleep(self, seconds: float) -> bool:
        """Sleep while no message can be processed. Return True if the receiver should stop."""
        return self.stop.wait(seconds)

    def record_duration(self, seconds: float, messages: int) -> None:
        """Record how long it took to process this number of messages."""

    def notice_lost_databases(self) -> None:
        """Configure the consumers' connections to detect a dead database server within seconds."""
        for consumer in self.consumers:
            database_for(inbox_alias(consumer)).notice_lost_server()

    # In each loop iteration, a subclass calls ``resume_due_lanes``, and then ``handle`` with the
    # new messages.

    def handle(self, deliveries: Sequence[D]) -> None:
        """Process each message, and then acknowledge, retry, postpone or dead-letter it.

        A message that must stay behind one that is waiting for a retry is kept for later.
        """
        left = deque(deliveries)
        together: list[Received[D]] = []
        taken_by: dict[Hashable, tuple[Consumer, ...]] = {}  # The batch's consumers, by lane.
        while left or together:
            self.on_turn()
            if not self.should_continue():
                return
            if not left:
                left.extend(self._handle_batch(together))
                together, taken_by = [], {}
                continue
            delivery = left.popleft()
            if delivery.is_lost or self._queue_if_lane_waits(delivery):
                continue
            received, fault = self._read(delivery)
            lane = self.lane_of(delivery)
            batch: tuple[Consumer, ...] = ()
            if received and received.is_for_batches:
                batch = received.consumers if received.queue.is_ordered else self.consumers
            if lane is not None and taken_by.get(lane, batch) != batch:
                # This message has other consumers, so the earlier messages of its lane must be
                # finished first.
                left.appendleft(delivery)
                left.extendleft(reversed(self._handle_batch(together)))
                together, taken_by = [], {}
            elif received is None:
                self.settle(delivery, GiveUp(fault), 1)
            elif batch:
                together.append(received)
                taken_by[lane] = batch
            elif received.remaining_delay:
                self.defer(received)
            elif received.consumers:
                self._handle_alone(received)
            else:
                self.dispose_unwanted(received)

    @property
    def longest_idle(self) -> float:
        """Return the maximum number of seconds to wait for new messages in this loop iteration."""
        due = min((each.until for each in self.waiting.values()), default=inf)
        return min(max(due - monotonic(), 0.0), _TURN)

    def resume_due_lanes(self) -> None:
        """Continue with each ordered queue or partition whose first message is now due for its retry."""
        now = monotonic()
        for lane in [each for each, waiting in self.waiting.items() if waiting.until <= now]:
            if not self.should_continue():
                return
            waiting = self.waiting.pop(lane, None)
            if waiting is not None and not waiting.first.is_lost:
                waiting.go_on()
                self.handle(waiting.behind)
                if lane not in self.waiting:
                    self.resume(waiting.first)

    def wait(self, delivery: D, delay: timedelta, go_on: Callable[[], object]) -> None:
        """Block the message's ordered queue or partition for the delay, and then call ``go_on``."""
        until = monotonic() + delay.total_seconds()
        self.waiting[self.lane_of(delivery)] = WaitingLane(delivery, until, go_on)

    def _queue_if_lane_waits(self, delivery: D) -> bool:
        """Keep the message for later and return True if its ordered queue or partition is blocked."""
        waiting = self.waiting.get(self.lane_of(delivery)) if self.waiting else None
        if waiting is not None:
            waiting.behind.append(delivery)
        return waiting is not None

    def _read(self, delivery: D) -> tuple[Received[D] | None, str]:
        """Return the parsed message and an empty string, or None and the parsing error."""
        try:
            return self.read(delivery), ""
        except MalformedMessage as error:
            return None, str(error)

    def _handle_alone(self, received: Received[D]) -> None:
        record = received.attempt_record if received.may_be_poison else None
        if record and (unfinished := record.unfinished(received.most_attempts)):
            attempt, result = unfinished
            received = received.at_attempt(attempt)
            self._carry_out(
                received,
                combined([dispose(each, received.message, result) for each in received.consumers]),
            )
            return
        if record:
            self.flush()
        with record.recorded(received.message.attempt) if record else nullcontext():
            dispositions = self._run_consumers([received])
        for disposition in dispositions:
            self._carry_out(received, disposition)

    def _handle_batch(self, received: Sequence[Received[D]]) -> list[D]:
        """Process the messages as a batch. Return those left unprocessed after a failed message."""
        dispositions = self._run_consumers(received)
        for each, disposition in zip(received, dispositions, strict=False):
            if not self._queue_if_lane_waits(each.delivery):
                self._carry_out(each, disposition)
        return [each.delivery for each in received[len(dispositions) :]]

    def _carry_out(self, received: Received[D], disposition: Disposition) -> None:
        delivery, attempt = received.delivery, received.message.attempt
        if delivery.is_lost:
            return
        if received.queue.is_ordered and isinstance(disposition, RetryLater | Postpone):
            again = received.at_attempt(attempt + isinstance(disposition, RetryLater))
            self.wait(delivery, disposition.delay, partial(self._handle_alone, again))
            return
        if isinstance(disposition, GiveUp):
            for consumer in received.consumers:
                if consumer.on_dead_letter:
                    consumer.on_dead_letter(received.message.identified(), disposition.reason)
        self.settle(delivery, disposition, attempt, may_be_poison=received.may_be_poison)

    def _run_consumers(self, received: Sequence[Received[D]]) -> list[Disposition]:
        """Run the consumers, and return the dispositions of the messages in the same order.

        In an ordered queue, the messages after the first failure get no disposition. The result is
        empty if the receiver was stopped, or could no longer acknowledge the messages, while it
        waited for a database.
        """
        in_order = any(each.queue.is_ordered for each in received)
        while True:
            dispositions: list[list[Disposition]] = [[] for _ in received]
            judged, away, began = len(received), "", monotonic()
            for consumer in self.consumers:
                taken = [
                    n for n, each in enumerate(received[:judged]) if consumer in each.consumers
                ]
                if not taken:
                    continue
                reached = self._deliver(consumer, [received[n].message for n in taken], in_order)
                for n, disposition in zip(taken, reached, strict=not in_order):
                    dispositions[n].append(disposition)
                judged = min([judged, *taken[len(reached) :]])
                away = away or _database_away(consumer, reached)
            self.record_duration(monotonic() - began, len(received))
            if not away:
                return [combined(each) for each in dispositions[:judged]]
            # The database is down, so acknowledge nothing and wait. Other messages would fail too.
            if not self._wait_for_database(away) or any(each.delivery.is_lost for each in received):
                return []

    def _deliver(
        self, consumer: Consumer, messages: Sequence[Message], in_order: bool
    ) -> list[Disposition]:
        """Run one consumer, and return a disposition for each message.

        With ``in_order``, stop after the first message that must be redelivered.
        """
        dispositions: list[Disposition] = []
        parts = [messages] if consumer.batch else [[each] for each in messages]
        for part in parts:
            began = monotonic()
            dispositions += (
                deliver_batch(consumer, part, in_order=in_order)
                if consumer.batch
                else [deliver(consumer, part[0])]
            )
            self._warn_if_too_long(consumer, monotonic() - began)
            if in_order and isinstance(dispositions[-1], RetryLater | Postpone):
                break
        return dispositions

    def _wait_for_database(self, alias: str) -> bool:
        """Wait until the database is reachable. Return False if the receiver is stopped first."""
        failures = 0
        while True:
            failures += 1
            delay = retry_delay(failures, outbox_settings().outage).total_seconds()
            logger.warning(
                "The database %r is unreachable. Trying again in %.1f s.",
                alias,
                delay,
                extra={"event": "database_away", "database": alias},
            )
            self.on_turn()
            if self.sleep(delay):
                return False
            if database_answers(alias):
                logger.warning(
                    "The database %r is reachable again.",
                    alias,
                    extra={"event": "database_back", "database": alias},
                )
                return True

    def _warn_if_too_long(self, consumer: Consumer, seconds: float) -> None:
        if seconds > self.timeout and consumer.name not in self._slow_consumers:
            self._slow_consumers.add(consumer.name)
            logger.error(
                "The consumer %s took %.1f s in one call. %s",
                consumer.name,
                seconds,
                self.too_long.format(self.timeout),
                extra={"event": "handler_too_long", "consumer": consumer.name},
            )

    def dispose_unwanted(self, received: Received[D]) -> None:
        """Acknowledge, retry or dead-letter a message that no consumer in this process handles."""
        queue, message = received.queue, received.message
        # The project's other consumers of this queue may run in another process.
        is_wanted = any(each.takes(message.topic) for each in queue.readers(all_consumers()))
        if not is_wanted:
            self._warn_of_unwanted(queue, message.topic)
        if queue.acknowledges_unwanted and not is_wanted:
            # Do not use HANDLED. No handler ran, so Kafka's next record may still be the one that
            # crashed the previous process.
            self.settle(received.delivery, Ack(Processed.DUPLICATE), message.attempt)
            notify(message_unwanted, queue=queue.name, message=message)
        else:
            self._carry_out(received, dispose_unknown(message, is_ordered=queue.is_ordered))

    def _warn_of_unwanted(self, queue: ConsumedQueue, topic: str) -> None:
        warning = f"{queue.name} {topic}"
        # Producers choose the topics, so limit how many are remembered.
        if warning in self._warned or len(self._warned) >= MAX_WARNED_TOPICS:
            return
        self._warned.add(warning)
        option = f"{self._where}['QUEUES'][{queue.name!r}]['WITHOUT_CONSUMER']"
        logger.warning(
            "The queue %r received the topic %r, which no consumer handles. %s",
            queue.name,
            topic,
            f"Such messages are acknowledged and dropped, because of {option}."
            if queue.acknowledges_unwanted
            else "Such messages are dead-lettered, so that you can requeue them after adding a"
            f" consumer. To drop them instead, set {option} to 'acknowledge'.",
            extra={"event": "topic_unwanted", "queue": queue.name, "topic": topic},
        )


def consumers_of(
    queues: Sequence[ConsumedQueue], names: Sequence[str], where: str
) -> tuple[Consumer, ...]:
    """Return the consumers that read any of the queues, limited to ``names`` if it is not empty.

    ``where`` names the setting that defines the queues. Raise ``ImproperlyConfiguredOutbox`` if a
    queue has no consumer, and ``UnknownConsumer`` if a name is not registered.
    """
    consumers = [consumer_named(name) for name in names] if names else all_consumers()
    if not consumers:
        raise ImproperlyConfiguredOutbox(
            "No consumer is declared. Use @consumer in the consumers.py module of an installed app."
        )
    readers: dict[str, Consumer] = {}
    for queue in queues:
        found = queue.readers(consumers)
        if not found:
            raise ImproperlyConfiguredOutbox(
                f"None of the selected consumers reads the queue {queue.name!r}. Select one of those"
                f" that {where} lists for it: {', '.join(queue.consumers)}."
            )
        readers |= {each.name: each for each in found}
    return tuple(readers.values())


def log_given_up(message_id: object, queue: str, reason: str) -> None:
    """Log that a message is being dead-lettered."""
    logger.error(
        "Message %r from the queue %r is dead-lettered: %s",
        message_id,
        queue,
        reason,
        extra={
            "event": "delivery_set_aside",
            "queue": queue,
            "message_id": message_id,
            "reason": reason,
        },
    )


def readable(message: Message) -> Message:
    """Return the message if its body is valid JSON. Otherwise, raise ``MalformedMessage``."""
    try:
        read_json(message.body)  # The result is not kept, because each handler gets its own copy.
    except (ValueError, RecursionError) as error:
        raise MalformedMessage("body", json_fault(error)) from None
    return message


def refuse_too_large(body: bytes) -> None:
    """Raise ``MalformedMessage`` for a body larger than ``OUTBOX["MAX_MESSAGE_BYTES"]``."""
    size, largest = len(body), outbox_settings().max_message_bytes
    if size > largest:
        raise MalformedMessage(
            "body", f"has {size:,} bytes; OUTBOX['MAX_MESSAGE_BYTES'] allows {largest:,}"
        )


@lru_cache(maxsize=4096)
def takers(consumers: tuple[Consumer, ...], topic: str) -> tuple[Consumer, ...]:
    """Return the consumers, out of those given, that handle the topic."""
    return tuple(each for each in consumers if each.takes(topic))


@lru_cache(maxsize=4096)
def _takes_lists(consumers: tuple[Consumer, ...]) -> bool:
    return any(each.batch for each in consumers)


def _database_away(consumer: Consumer, dispositions: Sequence[Disposition]) -> str:
    """Return the alias of the consumer's database if its outage caused a failure, or else ""."""
    if any(isinstance(each, Postpone) and each.is_outage for each in dispositions):
        alias = inbox_alias(consumer)
        return "" if database_answers(alias) else alias
    return ""
