"""Receive events from Kafka: what ``manage.py outbox_consume`` runs where the publisher is Kafka's.

A queue is a consumer group. One thread polls and handles; the client's own threads fetch and say that this process
lives. An offset is stored after the commit of the effect, and the client commits what is stored every second, and
before it gives a partition away. So a message may come again, which the inbox notices, and none is passed over.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from math import inf
from time import monotonic, time
from typing import Any, Final, NamedTuple
from uuid import UUID, uuid4

from confluent_kafka import Consumer as KafkaClient
from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka import Message as Polled

from django_outbox.amqp import OWN_PREFIX
from django_outbox.conf import outbox_settings
from django_outbox.consumers.headers import (
    ATTEMPTS,
    EXCHANGE,
    POISON,
    ROUTING_KEY,
    STILL_TO_WAIT,
    dead_letter_headers,
    failed_attempts,
    has_poison_mark,
    still_to_wait,
)
from django_outbox.consumers.policy import (
    Ack,
    Disposition,
    GiveUp,
    Postpone,
    Processed,
)
from django_outbox.consumers.receiver import (
    Received,
    Receiver,
    Stop,
    log_given_up,
    readable,
    refuse_too_large,
    takers,
)
from django_outbox.consumers.registry import Consumer
from django_outbox.databases.connecting import refresh_all
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.kafka.client import Client, Sending, error_name, new_consumer
from django_outbox.kafka.options import HANDSHAKE_ADVICE, GroupQueue, KafkaOptions
from django_outbox.kafka.publisher import (
    BROKER_DOWN,
    ENDS_PRODUCER,
    TOO_LARGE,
    UNROUTABLE,
    in_words,
)
from django_outbox.kafka.records import PREFIX, KafkaRecord, from_kafka, properties_of
from django_outbox.log_repeats import counting_repeats
from django_outbox.messages import Message
from django_outbox.policies import retry_delay
from django_outbox.routing import matches

logger = logging.getLogger("django_outbox.consumers.kafka")

#: Seconds that one poll waits: also how soon a stop is noticed while idle.
_POLL: Final = 0.5
#: Seconds that an incomplete batch waits for more.
_LINGER: Final = 0.02
#: Seconds after which the client is polled between two messages of a batch, so that the group can go on.
_POLL_INTERVAL: Final = 5.0
#: Seconds for the brokers to say which topics there are.
_ANSWER_TIMEOUT: Final = 10.0
#: Seconds for them to say whether they are there, while messages may be at hand.
_PROBE_TIMEOUT: Final = 2.0
#: What only a person can mend: a topic that is not there, or the permission to read it or to join the group.
_SETUP_ERRORS: Final = UNROUTABLE | {"GROUP_AUTHORIZATION_FAILED"}
#: On dead letters without a value, which was too large to be copied: the record that has it.
LEFT_AT: Final = f"{OWN_PREFIX}left-at"
#: In place of a record that is no event, but says to log compaction that a key is gone.
_NO_EVENT: Final = Message(id=UUID(int=0), topic="", body="null")


@dataclass(eq=False, slots=True)
class AssignedPartition:
    """A partition while it is this process's to read."""

    topic: str
    number: int
    proven: int = 0
    """Messages handled here. The first may have ended the process that had the partition before, and so may
    those of a batch that it had at work: batches begin small, and at most double."""
    is_ours: bool = True

    def at(self, offset: int) -> TopicPartition:
        """A place in it, as the client has it."""
        return TopicPartition(self.topic, self.number, offset)


class Delivery(NamedTuple):
    """One record of a partition."""

    partition: AssignedPartition
    offset: int
    record: KafkaRecord
    timestamp: int | None
    """Milliseconds since 1970."""

    @classmethod
    def of(cls, partition: AssignedPartition, polled: Polled) -> Delivery:
        """The record, as the client hands it over."""
        headers: Any = polled.headers()
        record = KafkaRecord(polled.key(), polled.value(), tuple(headers or ()))
        kind, timestamp = polled.timestamp()
        return cls(partition, polled.offset() or 0, record, timestamp if kind else None)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self}>"

    def __str__(self) -> str:
        return f"{self.partition.topic}-{self.partition.number}@{self.offset}"

    @property
    def is_lost(self) -> bool:
        """Whether the partition was taken away: who has it now gets the record as well."""
        return not self.partition.is_ours


class GroupReceiver(Receiver[Delivery]):
    """Receives as a member of a consumer group."""

    too_long = (
        "After {:g} s in one call Kafka gives the partitions of this process to others, who get the message"
        " again. Have the handler do less at a time, or raise OUTBOX['CONSUMERS']['CONSUMER_TIMEOUT']."
    )

    def __init__(
        self,
        options: KafkaOptions,
        queue: GroupQueue,
        consumers: tuple[Consumer, ...],
        where: str,
        prefetch: int = 100,
        on_turn: Callable[[], object] = lambda: None,
    ) -> None:
        super().__init__(consumers, where, partial(self._between_messages, on_turn))
        self._options, self._queue = options, queue
        self._config = {
            "queued.min.messages": prefetch,
            **options.consumer_config(queue.name, self.timeout),
        }
        self._longest = {name: timedelta(seconds=delay) for delay, name in queue.wait_queues}
        self._client: KafkaClient
        self._producer: Client | None = None
        self._partitions: dict[tuple[str, int], AssignedPartition] = {}
        self._polled: deque[Delivery] = deque()
        """Deliveries that are polled and not yet handled."""
        self._polled_at = 0.0
        self._has_received = False
        self._failures = 0
        """Consecutive failures to publish a copy."""
        self._outages = 0
        self._probe_at = inf
        self._last_error = ""

    @property
    def source(self) -> str:
        """The group and its topics."""
        return f"{self._queue.name} ({', '.join(self._queue.topics)})"

    @counting_repeats()
    def run(self, stop: Stop) -> None:
        """Receive until ``stop`` is set."""
        self.stop = stop
        self.notice_lost_databases()
        while not stop.is_set:
            config = {**self._config, "error_cb": self._on_error}
            self._client = new_consumer(self._options, config, logger=logger)
            pause = 0.0
            try:
                self._find_topics()
                self._record_connected()
                self._serve()
            except KafkaException as error:
                pause = self._record_outage(error_name(error))
            finally:
                self._forget(self._partitions.values())
                self._polled.clear()
                self._client.close()
            self.on_turn()
            stop.wait(pause)
        if self._producer is not None:
            self._producer.close()

    def _find_topics(self) -> None:
        """Raise ``ImproperlyConfiguredOutbox`` where one does not exist, ``KafkaException`` in an outage."""
        try:
            existing = self._client.list_topics(timeout=_ANSWER_TIMEOUT).topics
        except KafkaException:
            self._client.poll(0)  # Only now it tells why. It has subscribed to nothing yet.
            raise
        needed = (*self._queue.topics, self._queue.dead_letter_queue)
        missing = [name for name in needed if name not in existing]
        if missing and not self._has_received:
            raise ImproperlyConfiguredOutbox(self._advice(f"no topic {', '.join(missing)}"))

    def _serve(self) -> None:
        self._client.subscribe(
            list(self._queue.topics),
            on_assign=self._on_assign,
            on_revoke=self._on_revoke,
            on_lost=self._on_revoke,
        )
        while self.should_continue():
            self.on_turn()
            self.resume_due_lanes()
            deliveries = self._take(self.batch, self.longest_idle)
            if deliveries:
                self._has_received = True
                self.handle(deliveries)
            else:
                refresh_all()
            if monotonic() >= self._probe_at:
                self._probe()

    def _take(self, limit: int, timeout: float) -> list[Delivery]:
        """The next deliveries, at most ``limit``, and of each partition no more than it has proven good for."""
        if not self._polled:
            self._poll(timeout)
            if self._polled and limit > 1:
                self._buffer(self._client.consume(limit - 1, _LINGER))
        polled, self._polled = self._polled, deque()
        taken: list[Delivery] = []
        number: Counter[AssignedPartition] = Counter()
        for each in polled:
            number[each.partition] += 1
            is_early = number[each.partition] > max(each.partition.proven, 1)
            (self._polled if is_early else taken).append(each)
        return taken

    def _poll(self, timeout: float) -> bool:
        """Serve the group, and take a delivery where there is one."""
        self._polled_at = monotonic()
        polled = self._client.poll(timeout)
        return polled is not None and self._buffer([polled])

    def _buffer(self, polled: Iterable[Polled]) -> bool:
        found = [delivery for each in polled if (delivery := self._delivery(each))]
        self._polled.extend(found)
        return bool(found)

    def _delivery(self, polled: Polled) -> Delivery | None:
        """The record. Raises ``KafkaException`` for an error after which the client is of no use."""
        if error := polled.error():
            self._handle_error(error)
            return None
        partition = self._partitions.get((str(polled.topic()), polled.partition() or 0))
        if partition is None:
            return None
        return Delivery.of(partition, polled)

    # What becomes of a delivery.

    def lane_of(self, delivery: Delivery) -> AssignedPartition:
        """Its partition: the offset says that all before it is done."""
        return delivery.partition

    def read(self, delivery: Delivery) -> Received[Delivery]:
        """The message, and who takes it."""
        record, queue = delivery.record, self._queue
        refuse_too_large(record.value or b"")
        properties = properties_of(record, delivery.timestamp)
        if record.value is None and not properties.is_event:
            return Received(delivery, queue, _NO_EVENT, ())
        headers = properties.headers
        message = from_kafka(record, properties, attempt=failed_attempts(headers) + 1)
        if not self._is_bound_to(message.topic):
            return Received(delivery, queue, message, ())
        return Received(
            delivery,
            queue,
            readable(message),
            takers(queue.readers(self.consumers), message.topic),
            may_be_poison=not delivery.partition.proven or has_poison_mark(headers),
            remaining_delay=self._too_early(delivery, still_to_wait(headers)),
        )

    def _is_bound_to(self, topic: str) -> bool:
        """Whether the queue is for this topic: its Kafka topics may hold others as well."""
        return topic != "" and any(matches(pattern, topic) for pattern in self._queue.patterns)

    def dispose_unwanted(self, received: Received[Delivery]) -> None:
        """Pass over what is for other groups."""
        if self._is_bound_to(received.message.topic):
            super().dispose_unwanted(received)
        else:
            self.settle(received.delivery, Ack(Processed.DUPLICATE), 1)

    def _too_early(self, delivery: Delivery, delay: timedelta) -> timedelta:
        if delivery.partition.topic not in self._longest or delivery.timestamp is None:
            return timedelta(0)
        passed = timedelta(seconds=time() - delivery.timestamp / 1000)
        return max(delay - passed, timedelta(0))

    def defer(self, received: Received[Delivery]) -> None:
        """Wait in this topic as long as others do, and for the rest of the delay behind them."""
        delivery = received.delivery
        delay = still_to_wait(properties_of(delivery.record, None).headers)
        here = min(delay, self._longest[delivery.partition.topic]) - (
            delay - received.remaining_delay
        )
        if here > timedelta(0):
            self.wait(delivery, here, partial(self.handle, [delivery]))
        else:
            self.settle(
                delivery,
                Postpone(received.remaining_delay, ""),
                received.message.attempt,
                may_be_poison=received.may_be_poison,
            )

    def settle(
        self,
        delivery: Delivery,
        disposition: Disposition,
        attempt: int,
        *,
        may_be_poison: bool = False,
    ) -> None:
        """Store its offset, at once or when the brokers have a copy where it goes next."""
        if not isinstance(disposition, Ack):
            reason = ""
            if isinstance(disposition, GiveUp):
                reason = disposition.reason
                sending = self._dead_letter(delivery, reason)
            else:
                attempts = attempt - isinstance(disposition, Postpone)
                sending = self._retry(delivery, disposition.delay, attempts, may_be_poison)
            error = self._send(sending)
            if error in TOO_LARGE:  # it stays where it is, and the letter says where
                reason = f"{disposition.reason}; too large to be copied: {delivery}"
                sending = self._dead_letter(delivery, reason, with_value=False)
                error = self._send(sending)
            if error:
                again = partial(
                    self.settle, delivery, disposition, attempt, may_be_poison=may_be_poison
                )
                self._hold(delivery, sending.topic, error, again)
                return
            if reason:
                log_given_up(_event_id(delivery), self._queue.name, reason)
        self._failures = 0
        # Only a new inbox row shows that no process got further: a record that fails does so after every restart.
        if isinstance(disposition, Ack) and disposition.processed is not Processed.DUPLICATE:
            delivery.partition.proven += 1
        with suppress(KafkaException):  # the partition was taken away in between
            self._client.store_offsets(offsets=[delivery.partition.at(delivery.offset + 1)])

    def flush(self) -> None:
        """Commit the stored offsets. If that of a retried record were lost, it would come back beside its copy."""
        if monotonic() >= self._probe_at:
            self._probe()  # one lost connection is no outage yet
        if self._probe_at != inf:
            return  # in an outage each commit would block for session.timeout.ms
        # It fails where none is stored, or the group has gone on without this process.
        with suppress(KafkaException):
            self._client.commit(asynchronous=False)

    def _dead_letter(self, delivery: Delivery, reason: str, *, with_value: bool = True) -> Sending:
        headers = dead_letter_headers(reason, self._queue.name)
        record = copy_of(delivery, headers, with_value=with_value)
        return Sending(uuid4(), self._queue.dead_letter_queue, record)

    def _retry(
        self, delivery: Delivery, delay: timedelta, attempts: int, may_be_poison: bool
    ) -> Sending:
        wait = self._queue.wait_for(delay)
        headers = {ATTEMPTS: str(attempts), STILL_TO_WAIT: str(wait.time + wait.left)}
        if may_be_poison:
            headers[POISON] = "1"
        return Sending(uuid4(), wait.queue, copy_of(delivery, headers))

    def _send(self, sending: Sending) -> str:
        """Publish one copy. The error's name; empty: the brokers have it."""
        if self._producer is None:
            self._producer = Client(self._options)
        deadline = monotonic() + self._options.confirm_timeout
        error = self._producer.send([sending], deadline)[sending.message_id]
        if self._producer.is_broken or error in ENDS_PRODUCER:
            self._producer.close()
            self._producer = None
        return error

    def _hold(
        self, delivery: Delivery, topic: str, error: str, again: Callable[[], object]
    ) -> None:
        """Pause the partition of a delivery whose copy could not be published, and try again later."""
        self._failures += 1
        delay = retry_delay(self._failures, outbox_settings().outage)
        logger.error(
            "%s cannot be put into %s and waits in its place: %s. Trying again in %.1f s.",
            delivery,
            topic,
            in_words(error),
            delay.total_seconds(),
            extra={"event": "deliveries_held", "count": 1, "reason": error},
        )
        self.wait(delivery, delay, again)

    # Waiting. The member keeps polling, or the group would evict it.

    def wait(self, delivery: Delivery, delay: timedelta, go_on: Callable[[], object]) -> None:
        """Have it wait in its place. Its partition is paused, and polling goes on."""
        super().wait(delivery, delay, go_on)
        with suppress(KafkaException):
            self._client.pause([delivery.partition.at(0)])

    def resume(self, delivery: Delivery) -> None:
        """Have its partition delivered again."""
        with suppress(KafkaException):
            self._client.resume([delivery.partition.at(0)])

    def sleep(self, seconds: float) -> bool:
        """Poll while nothing can be handled. True: stop."""
        until = monotonic() + seconds
        self._pause(self._partitions.values())
        while True:
            left = until - monotonic()
            if self._poll(min(max(left, 0.0), _POLL)):  # from a partition that is new here
                self._pause(self._partitions.values())
            if self.stop.is_set or left <= 0:
                break
        free = [each.at(0) for each in self._partitions.values() if each not in self.waiting]
        with suppress(KafkaException):
            self._client.resume(free)
        return self.stop.is_set

    def _pause(self, partitions: Iterable[AssignedPartition]) -> None:
        with suppress(KafkaException):
            self._client.pause([each.at(0) for each in partitions])

    def _between_messages(self, on_turn: Callable[[], object]) -> None:
        on_turn()
        if self._partitions and monotonic() - self._polled_at > _POLL_INTERVAL:
            self.sleep(0)

    # Called by the client while it is polled.

    def _on_assign(self, client: KafkaClient, partitions: Sequence[TopicPartition]) -> None:
        for each in partitions:
            found = AssignedPartition(each.topic, each.partition)
            self._partitions[each.topic, each.partition] = found
        # The client keeps those paused that it had before and that were paused then.
        with suppress(KafkaException):
            client.resume(list(partitions))
        self._log_assignment()

    def _on_revoke(self, client: KafkaClient, partitions: Sequence[TopicPartition]) -> None:
        keys = [(each.topic, each.partition) for each in partitions]
        self._forget([self._partitions[key] for key in keys if key in self._partitions])
        self._log_assignment()

    def _forget(self, partitions: Iterable[AssignedPartition]) -> None:
        """What is not settled comes again, here or elsewhere."""
        for each in list(partitions):
            each.is_ours = False
            self.waiting.pop(each, None)
            del self._partitions[each.topic, each.number]

    def _log_assignment(self) -> None:
        logger.info(
            "The group %r: %d partitions are read here.",
            self._queue.name,
            len(self._partitions),
            extra={
                "event": "partitions_assigned",
                "queue": self._queue.name,
                "count": len(self._partitions),
            },
        )

    def _on_error(self, error: KafkaError) -> None:
        # That all brokers are down follows from a handshake that failed, and says less.
        if error.name() != "_ALL_BROKERS_DOWN" or self._last_error not in HANDSHAKE_ADVICE:
            self._last_error = error.name()
        if error.name() in BROKER_DOWN and self._probe_at == inf:
            self._probe_at = monotonic()

    # Errors, and outages.

    def _handle_error(self, error: KafkaError) -> None:
        """Raise where the client is of no use any more, or where only a person can help."""
        if error.name() in _SETUP_ERRORS and not self._has_received:
            raise ImproperlyConfiguredOutbox(self._advice(in_words(error.name())))
        if error.fatal() or error.name() in _SETUP_ERRORS:
            raise KafkaException(error)
        logger.warning(
            "Kafka: %s.",
            in_words(error.name()),
            extra={"event": "receiving_error", "reason": error.name()},
        )

    def _advice(self, problem: str) -> str:
        queue = self._queue
        return (
            f"Kafka at {self._options.address}: {problem}. The topics of the queue {queue.name!r} are made by"
            f" manage.py outbox_topology. outbox_consume has to be allowed to read {', '.join(queue.topics)}, to"
            f" read the group {queue.name!r}, and to write to {queue.dead_letter_queue!r}."
        )

    def _probe(self) -> None:
        """Ask the brokers whether they are there. The client connects to them again by itself."""
        try:
            self._client.list_topics(timeout=_PROBE_TIMEOUT)
        except KafkaException as error:
            self._probe_at = monotonic() + self._record_outage(error_name(error))
        else:
            self._record_connected()

    def _record_outage(self, error: str) -> float:
        """Count and log a failure to connect. Returns the seconds until the next attempt."""
        self._outages += 1
        delay = retry_delay(self._outages, outbox_settings().outage).total_seconds()
        errors = dict.fromkeys(in_words(each) for each in (error, self._last_error) if each)
        reason = f"Kafka at {self._options.address}: {', '.join(errors)}"
        logger.warning(
            "Receiving ended: %s. Connecting again in %.1f s.",
            reason,
            delay,
            extra={"event": "receiving_ended", "reason": reason},
        )
        return delay

    def _record_connected(self) -> None:
        if self._outages:
            logger.warning("Receiving again.", extra={"event": "receiving_again"})
        self._outages, self._probe_at, self._last_error = 0, inf, ""


def copy_of(
    delivery: Delivery, added: Mapping[str, str], *, with_value: bool = True
) -> KafkaRecord:
    """A copy of a received record, with these headers in place of those that consumers had added."""
    record = delivery.record
    first = {name: value for name, value in record.headers if name in (EXCHANGE, ROUTING_KEY)}
    first.setdefault(EXCHANGE, delivery.partition.topic.encode())
    if topic := dict(record.headers).get(f"{PREFIX}type"):
        first.setdefault(ROUTING_KEY, topic)
    headers = [each for each in record.headers if not each[0].startswith(OWN_PREFIX)]
    headers += [*first.items(), *((name, text.encode()) for name, text in added.items())]
    if not with_value:
        headers.append((LEFT_AT, str(delivery).encode()))
    return KafkaRecord(record.key, record.value if with_value else None, tuple(headers))


def _event_id(delivery: Delivery) -> str:
    """The event's id, where a header has it; else where it is."""
    found = dict(delivery.record.headers).get(f"{PREFIX}id")
    return found.decode(errors="replace") if found else str(delivery)
