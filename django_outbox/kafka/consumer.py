"""The Kafka consumer that ``manage.py outbox_consume`` runs.

Each queue is a consumer group. One thread polls and runs the handlers, while the client's own
threads fetch records and send heartbeats. An offset is stored after the handler's transaction
commits. The client commits stored offsets every second and before it releases a partition. A
message is therefore never skipped. It may be redelivered, and the inbox detects that.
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

#: The timeout of one poll, in seconds. An idle consumer notices a stop request within this time.
_POLL: Final = 0.5
#: Seconds to wait for more messages when a batch is not full.
_LINGER: Final = 0.02
#: During a batch, the client is polled at this interval in seconds, so that rebalances can proceed.
_POLL_INTERVAL: Final = 5.0
#: Seconds to wait for the brokers to list their topics.
_ANSWER_TIMEOUT: Final = 10.0
#: Seconds to wait for a connectivity probe. This is short because messages may be waiting.
_PROBE_TIMEOUT: Final = 2.0
#: Errors that an operator must fix: a missing topic, or no permission to read it or join the group.
_SETUP_ERRORS: Final = UNROUTABLE | {"GROUP_AUTHORIZATION_FAILED"}
#: The header that points to the original record, if its value was too large for the dead letter.
LEFT_AT: Final = f"{OWN_PREFIX}left-at"
#: A placeholder for a tombstone record, which marks a key as deleted and is not an event.
_NO_EVENT: Final = Message(id=UUID(int=0), topic="", body="null")


@dataclass(eq=False, slots=True)
class AssignedPartition:
    """A partition that is currently assigned to this process."""

    topic: str
    number: int
    proven: int = 0
    """The number of messages from this partition that this process has handled.

    The first messages may have crashed the previous owner, so batches start small and at most
    double.
    """
    is_ours: bool = True

    def at(self, offset: int) -> TopicPartition:
        """Return the client's ``TopicPartition`` for an offset in this partition."""
        return TopicPartition(self.topic, self.number, offset)


class Delivery(NamedTuple):
    """A received record, with its partition and offset."""

    partition: AssignedPartition
    offset: int
    record: KafkaRecord
    timestamp: int | None
    """Milliseconds since 1970."""

    @classmethod
    def of(cls, partition: AssignedPartition, polled: Polled) -> Delivery:
        """Create a delivery from a message that the client's poll returned."""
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
        """Whether the partition was revoked, so that its new owner will receive the record too."""
        return not self.partition.is_ours


class GroupReceiver(Receiver[Delivery]):
    """Receives and handles messages as a member of a Kafka consumer group."""

    too_long = (
        "If a handler runs for more than {:g} s, Kafka reassigns the partitions of this process"
        " and redelivers the message. Make the handler faster, or increase"
        " OUTBOX['CONSUMERS']['CONSUMER_TIMEOUT']."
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
        """Deliveries that have been polled but not handled yet."""
        self._polled_at = 0.0
        self._has_received = False
        self._failures = 0
        """Consecutive failures to publish a copy."""
        self._outages = 0
        self._probe_at = inf
        self._last_error = ""

    @property
    def source(self) -> str:
        """The name of the consumer group, followed by its topics."""
        return f"{self._queue.name} ({', '.join(self._queue.topics)})"

    @counting_repeats()
    def run(self, stop: Stop) -> None:
        """Receive and handle messages until ``stop`` is set."""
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
        """Check that the queue's topics exist.

        :raises ImproperlyConfiguredOutbox: If a topic is missing at startup.
        :raises KafkaException: If the brokers are unreachable.
        """
        try:
            existing = self._client.list_topics(timeout=_ANSWER_TIMEOUT).topics
        except KafkaException:
            # Polling reveals the cause. No record can be lost, because nothing is subscribed yet.
            self._client.poll(0)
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
        """Return the next deliveries, up to about ``limit``.

        The first batch contains only one record from each partition. After that, the limit for a
        partition is the number of its records that this process has handled successfully, not
        counting duplicates.
        """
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
        """Poll the client, buffer the record it returns, and return whether there was one."""
        self._polled_at = monotonic()
        polled = self._client.poll(timeout)
        return polled is not None and self._buffer([polled])

    def _buffer(self, polled: Iterable[Polled]) -> bool:
        found = [delivery for each in polled if (delivery := self._delivery(each))]
        self._polled.extend(found)
        return bool(found)

    def _delivery(self, polled: Polled) -> Delivery | None:
        """Convert a polled message to a delivery, or return None if it should be ignored.

        :raises KafkaException: If the message is an error that makes the client unusable.
        """
        if error := polled.error():
            self._handle_error(error)
            return None
        partition = self._partitions.get((str(polled.topic()), polled.partition() or 0))
        if partition is None:
            return None
        return Delivery.of(partition, polled)

    # Parsing and settling deliveries.

    def lane_of(self, delivery: Delivery) -> AssignedPartition:
        """Return the delivery's partition.

        Its records are handled in order, because committing an offset marks all earlier records as
        done.
        """
        return delivery.partition

    def read(self, delivery: Delivery) -> Received[Delivery]:
        """Parse a delivery, and return its message together with the matching consumers."""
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
        """Return whether this queue handles the event topic.

        A Kafka topic can also contain events for other queues.
        """
        return topic != "" and any(matches(pattern, topic) for pattern in self._queue.patterns)

    def dispose_unwanted(self, received: Received[Delivery]) -> None:
        """Dispose of an event that has no matching consumer.

        If this queue is not configured to receive the event's topic, the event is skipped.
        Otherwise it is treated as an unhandled message.
        """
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
        """Delay a retry that is not due yet.

        The record first waits in its partition, up to the delay of its retry topic. If more time
        remains, it is published to a retry topic again.
        """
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
        """Store the delivery's offset, which marks the record as done.

        To retry or dead-letter the record, first copy it to the retry topic or the dead-letter
        topic. The offset is then stored only after the brokers have confirmed the copy.
        """
        if not isinstance(disposition, Ack):
            reason = ""
            if isinstance(disposition, GiveUp):
                reason = disposition.reason
                sending = self._dead_letter(delivery, reason)
            else:
                attempts = attempt - isinstance(disposition, Postpone)
                sending = self._retry(delivery, disposition.delay, attempts, may_be_poison)
            error = self._send(sending)
            if error in TOO_LARGE:  # write a dead letter that points to the original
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
        # Only a new inbox row proves that no earlier process got past this record. A failing record
        # fails again after every restart.
        if isinstance(disposition, Ack) and disposition.processed is not Processed.DUPLICATE:
            delivery.partition.proven += 1
        with suppress(KafkaException):  # the partition was revoked in the meantime
            self._client.store_offsets(offsets=[delivery.partition.at(delivery.offset + 1)])

    def flush(self) -> None:
        """Commit the stored offsets now.

        If the offset of a retried record were lost, both the original and its copy would be
        delivered.
        """
        if monotonic() >= self._probe_at:
            self._probe()  # a single lost connection does not prove an outage
        if self._probe_at != inf:
            return  # in an outage each commit would block for session.timeout.ms
        # The commit fails if no offset is stored, or if this process was removed from the group.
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
        """Publish a record to a retry topic or a dead-letter topic.

        Return an empty string on success, or the error's name.
        """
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
        """Pause the delivery's partition, and call ``again`` after a delay.

        This is used when the record could not be copied to a retry topic or a dead-letter topic.
        """
        self._failures += 1
        delay = retry_delay(self._failures, outbox_settings().outage)
        logger.error(
            "Could not copy the record %s to %s, so its partition is paused: %s. Trying again in"
            " %.1f s.",
            delivery,
            topic,
            in_words(error),
            delay.total_seconds(),
            extra={"event": "deliveries_held", "count": 1, "reason": error},
        )
        self.wait(delivery, delay, again)

    # Waiting. The member keeps polling, or the group would evict it.

    def wait(self, delivery: Delivery, delay: timedelta, go_on: Callable[[], object]) -> None:
        """Pause the delivery's partition until the delay has passed.

        Polling continues meanwhile.
        """
        super().wait(delivery, delay, go_on)
        with suppress(KafkaException):
            self._client.pause([delivery.partition.at(0)])

    def resume(self, delivery: Delivery) -> None:
        """Resume fetching records from the delivery's partition."""
        with suppress(KafkaException):
            self._client.resume([delivery.partition.at(0)])

    def sleep(self, seconds: float) -> bool:
        """Wait with all partitions paused, and return whether the receiver should stop.

        Polling continues meanwhile, so that this process stays in the consumer group.
        """
        until = monotonic() + seconds
        self._pause(self._partitions.values())
        while True:
            left = until - monotonic()
            if self._poll(min(max(left, 0.0), _POLL)):  # a record from a newly assigned partition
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

    # Callbacks that the client calls during a poll.

    def _on_assign(self, client: KafkaClient, partitions: Sequence[TopicPartition]) -> None:
        for each in partitions:
            found = AssignedPartition(each.topic, each.partition)
            self._partitions[each.topic, each.partition] = found
        # A reassigned partition stays paused if it was paused when this client last owned it.
        with suppress(KafkaException):
            client.resume(list(partitions))
        self._log_assignment()

    def _on_revoke(self, client: KafkaClient, partitions: Sequence[TopicPartition]) -> None:
        keys = [(each.topic, each.partition) for each in partitions]
        self._forget([self._partitions[key] for key in keys if key in self._partitions])
        self._log_assignment()

    def _forget(self, partitions: Iterable[AssignedPartition]) -> None:
        """Forget revoked partitions. Their unsettled records are redelivered to the next owner."""
        for each in list(partitions):
            each.is_ours = False
            self.waiting.pop(each, None)
            del self._partitions[each.topic, each.number]

    def _log_assignment(self) -> None:
        logger.info(
            "In the consumer group %r, this process now reads %d partitions.",
            self._queue.name,
            len(self._partitions),
            extra={
                "event": "partitions_assigned",
                "queue": self._queue.name,
                "count": len(self._partitions),
            },
        )

    def _on_error(self, error: KafkaError) -> None:
        # Keep a handshake error, which is more informative than the "all brokers down" that follows
        # it.
        if error.name() != "_ALL_BROKERS_DOWN" or self._last_error not in HANDSHAKE_ADVICE:
            self._last_error = error.name()
        if error.name() in BROKER_DOWN and self._probe_at == inf:
            self._probe_at = monotonic()

    # Handling errors and outages.

    def _handle_error(self, error: KafkaError) -> None:
        """Log the error, or raise if the client is unusable or an operator must fix the setup."""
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
            f"Kafka at {self._options.address}: {problem}. Run manage.py outbox_topology to create"
            f" the topics of the queue {queue.name!r}. outbox_consume needs permission to read"
            f" {', '.join(queue.topics)}, to read the group {queue.name!r}, and to write to"
            f" {queue.dead_letter_queue!r}."
        )

    def _probe(self) -> None:
        """Check whether the brokers are reachable, and record the result.

        The client reconnects automatically.
        """
        try:
            self._client.list_topics(timeout=_PROBE_TIMEOUT)
        except KafkaException as error:
            self._probe_at = monotonic() + self._record_outage(error_name(error))
        else:
            self._record_connected()

    def _record_outage(self, error: str) -> float:
        """Count and log a connection failure, and return the seconds until the next attempt."""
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
    """Return a copy of a received record, replacing earlier retry headers with ``added``."""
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
    """Return the event's id from its headers, or else the record's topic, partition and offset."""
    found = dict(delivery.record.headers).get(f"{PREFIX}id")
    return found.decode(errors="replace") if found else str(delivery)
