"""What every broker's receiver does: take deliveries, have them handled, and settle them.

One thread handles. A delivery is settled after the commit of its effect. Where order is kept, one that has to
come again waits in its place: those behind it in its lane wait with it, and the other lanes go on.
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

#: Seconds that a turn waits for a delivery: also how soon a stop is noticed while idle.
_TURN: Final = 0.5

#: How many topics without a consumer one receiver warns of.
MAX_WARNED_TOPICS = 1_000


class Stop(Protocol):
    """Says when to stop; relay/process.py has one that signals set."""

    @property
    def is_set(self) -> bool:
        """Whether to stop."""
        ...

    def wait(self, seconds: float) -> bool:
        """Sleep that many seconds, less when told to stop meanwhile. Whether to stop."""
        ...


class Delivery(Protocol):
    """One message as its broker handed it over."""

    @property
    def is_lost(self) -> bool:
        """Whether it can no longer be settled: the broker delivers it again, here or elsewhere."""
        ...


D = TypeVar("D", bound=Delivery)


@dataclass(slots=True)  # not frozen, which triples what it costs to make one
class Received(Generic[D]):
    """A delivery that could be read, and who takes it: nobody, where no consumer has its topic."""

    delivery: D
    queue: ConsumedQueue
    message: Message = field(repr=False)
    consumers: tuple[Consumer, ...]
    may_be_poison: bool = False
    """Whether attempts on this delivery are to be recorded: see ``AttemptRecord``."""
    remaining_delay: timedelta = timedelta(0)
    """What is left of the delay that an earlier attempt asked for."""

    @property
    def most_attempts(self) -> int:
        """The highest ``max_attempts`` among its consumers."""
        return max(retry_policy(consumer).max_attempts for consumer in self.consumers)

    @property
    def is_for_batches(self) -> bool:
        """Whether it may be handled together with others."""
        if self.queue.is_ordered and len(self.consumers) > 1:
            return False  # all of them are done with it before one gets the next
        is_plain = not (self.may_be_poison or self.remaining_delay)
        return is_plain and _takes_lists(self.consumers)

    @property
    def attempt_record(self) -> AttemptRecord:
        """The record of the attempt on what this queue delivered, whoever takes it."""
        return AttemptRecord(self.message, self.consumers, f"at work from {self.queue.name}")

    def at_attempt(self, attempt: int) -> Received[D]:
        """The same, with another number of the attempt."""
        return replace(self, message=replace(self.message, attempt=attempt))


@dataclass(slots=True)
class WaitingLane(Generic[D]):
    """A lane whose first delivery waits in its place."""

    first: D
    until: float
    """Monotonic seconds."""
    go_on: Callable[[], object]
    """What is then done with the first."""
    behind: list[D] = field(default_factory=list)


class Receiver(ABC, Generic[D]):
    """Receives, handles and settles until it is told to stop. Belongs to one thread."""

    too_long: ClassVar[str]
    """What the broker does after CONSUMER_TIMEOUT, ``{:g}`` seconds, in one call of a handler; and the remedy."""
    stop: Stop

    def __init__(
        self, consumers: tuple[Consumer, ...], where: str, on_turn: Callable[[], object]
    ) -> None:
        """``where`` the queues stand in the settings.

        ``on_turn`` is called between two messages, and now and then while there is none to handle.
        """
        self.consumers = consumers
        self.batch = max((consumer.batch or 1 for consumer in consumers), default=1)
        """How many deliveries are handled together."""
        self.timeout = outbox_settings().consumers.consumer_timeout.total_seconds()
        self.on_turn = on_turn
        self.waiting: dict[Hashable, WaitingLane[D]] = {}
        """By lane."""
        self._where = where
        self._warned: set[str] = set()
        """The queues and topics without a consumer that the log has named already."""
        self._slow_consumers: set[str] = set()

    @property
    @abstractmethod
    def source(self) -> str:
        """What it receives from, for the log."""

    @abstractmethod
    def run(self, stop: Stop) -> None:
        """Receive until ``stop`` is set, then finish what is at work and settle it.

        Connections that are lost are made again. Raises ``ImproperlyConfiguredOutbox`` where the first one
        shows that something does not exist.
        """

    @abstractmethod
    def read(self, delivery: D) -> Received[D]:
        """The message, and who takes it. Raises ``MalformedMessage``."""

    @abstractmethod
    def settle(
        self, delivery: D, disposition: Disposition, attempt: int, *, may_be_poison: bool = False
    ) -> None:
        """Carry out the disposition. A copy is confirmed before the original delivery is acknowledged."""

    @abstractmethod
    def flush(self) -> None:
        """Tell the broker now of all that is settled: the next attempt may end the process."""

    @abstractmethod
    def lane_of(self, delivery: D) -> Hashable | None:
        """The delivery's lane: deliveries of one lane are settled in order. None: it is unordered."""

    @abstractmethod
    def defer(self, received: Received[D]) -> None:
        """Have a delivery wait for the rest of its retry delay."""

    def resume(self, delivery: D) -> None:
        """Resume the delivery's lane, which waits no longer."""

    def should_continue(self) -> bool:
        """Whether to begin with another delivery. Those that are not settled come again, here or elsewhere."""
        return not self.stop.is_set

    def sleep(self, seconds: float) -> bool:
        """Wait while nothing can be handled. True: stop."""
        return self.stop.wait(seconds)

    def record_duration(self, seconds: float, messages: int) -> None:
        """Take note of how long it took to handle so many messages."""

    def notice_lost_databases(self) -> None:
        """Have a database whose machine is gone noticed within seconds."""
        for consumer in self.consumers:
            database_for(inbox_alias(consumer)).notice_lost_server()

    # What the subclasses call: a turn is ``resume_due_lanes``, then ``handle`` with what was delivered.

    def handle(self, deliveries: Sequence[D]) -> None:
        """Have each of them handled and settled, or line up behind the one that its lane waits for."""
        left = deque(deliveries)
        together: list[Received[D]] = []
        taken_by: dict[Hashable, tuple[Consumer, ...]] = {}  # of what is in ``together``, by lane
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
                # Another consumer's turn: what came before it in its lane is settled before it.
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
        """For how many seconds to wait for deliveries, at most."""
        due = min((each.until for each in self.waiting.values()), default=inf)
        return min(max(due - monotonic(), 0.0), _TURN)

    def resume_due_lanes(self) -> None:
        """Go on with each lane whose time has come."""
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
        """Have a delivery wait in its place, and its lane with it; then ``go_on``."""
        until = monotonic() + delay.total_seconds()
        self.waiting[self.lane_of(delivery)] = WaitingLane(delivery, until, go_on)

    def _queue_if_lane_waits(self, delivery: D) -> bool:
        """Whether its lane waits: then it does too, behind the others."""
        waiting = self.waiting.get(self.lane_of(delivery)) if self.waiting else None
        if waiting is not None:
            waiting.behind.append(delivery)
        return waiting is not None

    def _read(self, delivery: D) -> tuple[Received[D] | None, str]:
        """The message, or why it cannot be read."""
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
        """Handle them in one go. Returns those that are still to be handled, behind one that failed."""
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
        """The dispositions of these messages, in their order.

        Where order is kept, those behind the first that fails have none yet. Nor has any where deliveries
        were lost in an outage of a database.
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
            # Nothing is acknowledged, and nothing else would succeed now.
            if not self._wait_for_database(away) or any(each.delivery.is_lost for each in received):
                return []

    def _deliver(
        self, consumer: Consumer, messages: Sequence[Message], in_order: bool
    ) -> list[Disposition]:
        """A disposition for each message; with ``in_order`` for none behind the first that comes again."""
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
        """Wait until the database answers. False: told to stop before it did."""
        failures = 0
        while True:
            failures += 1
            delay = retry_delay(failures, outbox_settings().outage).total_seconds()
            logger.warning(
                "The database %r does not answer; asking again in %.1f s.",
                alias,
                delay,
                extra={"event": "database_away", "database": alias},
            )
            self.on_turn()
            if self.sleep(delay):
                return False
            if database_answers(alias):
                logger.warning(
                    "The database %r answers again.",
                    alias,
                    extra={"event": "database_back", "database": alias},
                )
                return True

    def _warn_if_too_long(self, consumer: Consumer, seconds: float) -> None:
        if seconds > self.timeout and consumer.name not in self._slow_consumers:
            self._slow_consumers.add(consumer.name)
            logger.error(
                "%s took %.1f s in one call. %s",
                consumer.name,
                seconds,
                self.too_long.format(self.timeout),
                extra={"event": "handler_too_long", "consumer": consumer.name},
            )

    def dispose_unwanted(self, received: Received[D]) -> None:
        """Dispose of a message that no consumer of this process takes."""
        queue, message = received.queue, received.message
        # The project's other consumers of this queue may run in another process.
        is_wanted = any(each.takes(message.topic) for each in queue.readers(all_consumers()))
        if not is_wanted:
            self._warn_of_unwanted(queue, message.topic)
        if queue.acknowledges_unwanted and not is_wanted:
            # Not HANDLED: no handler ran, so Kafka's next record may still be what ended the last process.
            self.settle(received.delivery, Ack(Processed.DUPLICATE), message.attempt)
            notify(message_unwanted, queue=queue.name, message=message)
        else:
            self._carry_out(received, dispose_unknown(message, is_ordered=queue.is_ordered))

    def _warn_of_unwanted(self, queue: ConsumedQueue, topic: str) -> None:
        warning = f"{queue.name} {topic}"
        # Senders choose the topics, so there may be any number of them.
        if warning in self._warned or len(self._warned) >= MAX_WARNED_TOPICS:
            return
        self._warned.add(warning)
        option = f"{self._where}['QUEUES'][{queue.name!r}]['WITHOUT_CONSUMER']"
        logger.warning(
            "The queue %r brings %r, which no consumer takes. %s",
            queue.name,
            topic,
            f"Such messages are acknowledged, as {option} says."
            if queue.acknowledges_unwanted
            else "Such messages become dead letters, since the next version may take them. Where none"
            f" will, set {option} to 'acknowledge'.",
            extra={"event": "topic_unwanted", "queue": queue.name, "topic": topic},
        )


def consumers_of(
    queues: Sequence[ConsumedQueue], names: Sequence[str], where: str
) -> tuple[Consumer, ...]:
    """The named consumers, or all, that get what is in one of the queues, which stand there in the settings.

    Raises ``ImproperlyConfiguredOutbox`` where a queue has none, ``UnknownConsumer`` for a name without one.
    """
    consumers = [consumer_named(name) for name in names] if names else all_consumers()
    if not consumers:
        raise ImproperlyConfiguredOutbox(
            "No consumer is declared. Declare one by @consumer in a consumers.py."
        )
    readers: dict[str, Consumer] = {}
    for queue in queues:
        found = queue.readers(consumers)
        if not found:
            raise ImproperlyConfiguredOutbox(
                f"The queue {queue.name!r} is not for these consumers: {where} names"
                f" {', '.join(queue.consumers)}."
            )
        readers |= {each.name: each for each in found}
    return tuple(readers.values())


def log_given_up(message_id: object, queue: str, reason: str) -> None:
    """Say that a message becomes a dead letter."""
    logger.error(
        "Message %r from %r is set aside: %s",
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
    """The message, whose body is JSON of a size that may travel. Raises ``MalformedMessage``."""
    try:
        read_json(message.body)  # not kept: every handler has a payload of its own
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
    """Those of the consumers that take the topic."""
    return tuple(each for each in consumers if each.takes(topic))


@lru_cache(maxsize=4096)
def _takes_lists(consumers: tuple[Consumer, ...]) -> bool:
    return any(each.batch for each in consumers)


def _database_away(consumer: Consumer, dispositions: Sequence[Disposition]) -> str:
    """The alias of the consumer's database where that is why messages were not processed."""
    if any(isinstance(each, Postpone) and each.is_outage for each in dispositions):
        alias = inbox_alias(consumer)
        return "" if database_answers(alias) else alias
    return ""
