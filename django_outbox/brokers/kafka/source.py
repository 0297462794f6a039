"""Receive records for a worker from a Kafka consumer group, and retry or dead-letter them.

The worker's thread polls and runs the handlers, while the client's own threads fetch records and
send heartbeats. An offset is stored after the handler's transaction commits. The client commits
stored offsets every second and before it releases a partition. A message is therefore never
skipped. It may be redelivered, and the inbox detects that.

Kafka commits an offset for a whole partition, so skipping a failed record would lose it. A retry
topic is safe, but breaks the order, so only a queue with ``RETRY_DELAYS`` uses one.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Hashable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from enum import Enum, auto
from functools import partial
from time import monotonic
from typing import Final

from confluent_kafka import Consumer as KafkaClient
from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka import Message as Polled
from django.db import Error as DatabaseError
from django.db import close_old_connections

from django_outbox.brokers.kafka.client import Client, error_name, new_client
from django_outbox.brokers.kafka.options import HANDSHAKE_ADVICE, GroupQueue, KafkaOptions
from django_outbox.brokers.kafka.publisher import (
    BROKER_DOWN,
    ENDS_PRODUCER,
    TOO_LARGE,
    UNROUTABLE,
    describe_error,
)
from django_outbox.brokers.kafka.received import AssignedPartition, ReceivedRecord, Wait, copy_of
from django_outbox.brokers.kafka.records import PREFIX, from_kafka, has_attributes, headers_of
from django_outbox.brokers.kafka.retention import report_deleted
from django_outbox.conf import outbox_settings
from django_outbox.foundation.background.agenda import agenda
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message, event_identity
from django_outbox.messages.routing import matches
from django_outbox.transports import Incoming, Source, SourceMisconfigured, SourceUnavailable
from django_outbox.transports.handling import log_dead_letter
from django_outbox.transports.headers import (
    ATTEMPTS,
    POISON,
    STILL_TO_WAIT,
    dead_letter_headers,
    failed_attempts,
    has_poison_mark,
    still_to_wait,
)
from django_outbox.transports.sizes import refuse_oversized
from django_outbox.transports.wire import require_json

logger = get_logger("django_outbox.consumers.kafka")

#: Seconds to wait for more messages when a batch is not full.
_LINGER: Final = 0.02
#: During a batch, the client is polled at this interval in seconds, so that rebalances can proceed.
_POLL_INTERVAL: Final = 5.0
#: Seconds to wait for the brokers to list their topics.
_ANSWER_TIMEOUT: Final = 10.0
#: Seconds to wait for a connectivity probe. This is short because messages may be waiting.
_PROBE_TIMEOUT: Final = 2.0
#: The longest wait, in seconds, for a client to leave its group. Kafka removes it later otherwise.
_CLOSE_TIMEOUT: Final = 20.0
#: Errors that an operator must fix: a missing topic, or no permission to read it or join the group.
_SETUP_ERRORS: Final = UNROUTABLE | {"GROUP_AUTHORIZATION_FAILED"}


class _Brokers(Enum):
    """What is known about the connection to the brokers. The client reconnects by itself."""

    UP = auto()
    DOUBTFUL = auto()
    """A connection was lost, which does not prove an outage."""
    DOWN = auto()


class KafkaSource(Source):
    """The source from which a worker receives the records of one Kafka consumer group.

    The ``handle`` attribute of each ``Incoming`` item is a ``kafka.received.ReceivedRecord``, which
    identifies the record. Items are ordered per partition, not per aggregate, because committing an
    offset marks all earlier records as done.
    """

    logger = logger
    transport = "kafka"
    timeout_advice = (
        "If a handler runs for more than {:g} s, Kafka reassigns the partitions of this process"
        " and redelivers the message. Make the handler faster, or increase"
        " OUTBOX['CONSUMERS']['CONSUMER_TIMEOUT']."
    )

    def __init__(
        self, options: KafkaOptions, queue: GroupQueue, settings_path: str, prefetch: int = 100
    ) -> None:
        self.name = f"{queue.name} ({', '.join(queue.topics)})"
        self.queues = {queue.name: queue}
        self.settings_path = settings_path
        self._options, self._queue = options, queue
        timeout = outbox_settings().consumers.consumer_timeout.total_seconds()
        self._config = {
            "queued.min.messages": prefetch,
            **options.consumer_config(queue.name, timeout),
            "enable.partition.eof": True,
        }
        self._longest_waits = {name: timedelta(seconds=each) for each, name in queue.wait_queues}
        self._client: KafkaClient | None = None
        self._producer: Client | None = None
        self._partitions: dict[tuple[str, int], AssignedPartition] = {}
        self._paused: set[Hashable] = set()
        """The partitions that the worker has paused."""
        self._is_all_paused = False
        self._polled: deque[ReceivedRecord] = deque()
        """The records that were polled but not yet returned by ``fetch()``."""
        self._polled_at = 0.0
        self._joining_since: float | None = None
        """When this process began to wait for the group to assign partitions, or None if it has."""
        self._has_received = False
        self._is_pass = False
        self._brokers = _Brokers.UP
        self._last_error = ""
        self._unreported: SourceUnavailable | None = None
        """An error from ``keep_alive()``, which the next ``fetch()`` raises."""

    # Fetching.

    def fetch(self, limit: int, timeout: float) -> Sequence[Incoming]:
        """Return up to ``limit`` records, waiting up to ``timeout`` seconds for the first.

        If the source has not joined its consumer group, it joins first. Raise ``SourceUnavailable``
        if Kafka is down or joining takes too long, or ``SourceMisconfigured`` if a topic or a
        permission is missing at the start.
        """
        if error := self._unreported:
            self._unreported = None
            raise error
        try:
            client = self._connect() if self._client is None else self._client
            if self._brokers is not _Brokers.UP and (problem := self._probe(client)):
                raise self._outage(problem)
            if self._is_all_paused:
                self._is_all_paused = False
                self._resume(
                    [each for each in self._partitions.values() if each not in self._paused]
                )
            if not self._polled:
                self._wait_for_records(client, limit, timeout)
            if self._is_pass:
                self._read_waits(client)
            self._report_deleted(client)
        except KafkaException as failure:
            self._disconnect()
            raise self._outage(error_name(failure)) from None
        self._require_membership(client)
        self._has_received |= bool(self._polled)
        return [self._incoming(each) for each in self._take(limit)]

    def _require_membership(self, client: KafkaClient) -> None:
        """Raise ``SourceUnavailable`` if joining the group is overdue. The client keeps trying."""
        since, timeout = self._joining_since, self._options.join_timeout
        if since is None or monotonic() - since <= timeout:
            return
        if self._options.uses_consumer_protocol:
            # This protocol does not announce an empty assignment, and no member can delay a join.
            # If the coordinator answers, the group therefore has more members than partitions.
            with suppress(KafkaException):
                client.committed([TopicPartition(self._queue.entrance, 0)], _PROBE_TIMEOUT)
                self._joining_since = None
                return
        raise SourceUnavailable(
            f"Kafka at {self._options.address}: could not join the consumer group"
            f" {self._queue.name!r} within {timeout:g} s. Check that the group's coordinator is"
            " available, and that no other member is stuck in a handler."
        )

    def _connect(self) -> KafkaClient:
        config = {**self._config, "error_cb": self._on_error}
        client = self._client = new_client(KafkaClient, self._options, config, logger=logger)
        try:
            existing = client.list_topics(timeout=_ANSWER_TIMEOUT).topics
        except KafkaException:
            # Polling reveals the cause. No record can be lost, because nothing is subscribed yet.
            client.poll(0)
            raise
        needed = (*self._queue.topics, self._queue.dead_letter_queue)
        missing = [name for name in needed if name not in existing]
        if missing and not self._has_received:
            raise self._misconfigured(f"no topic {', '.join(missing)}")
        self._brokers, self._last_error = _Brokers.UP, ""
        self._joining_since = monotonic()
        client.subscribe(
            list(self._queue.topics),
            on_assign=self._on_assign,
            on_revoke=self._on_revoke,
            on_lost=self._on_lost,
        )
        return client

    def _wait_for_records(self, client: KafkaClient, limit: int, timeout: float) -> None:
        until = monotonic() + timeout
        self._poll(client, timeout)
        # A poll also returns when a partition has been read to its end.
        while not self._polled and (seconds_left := until - monotonic()) > 0:
            self._poll(client, seconds_left)
        if self._polled and limit > 1:
            self._buffer(client.consume(limit - 1, _LINGER))

    def _poll(self, client: KafkaClient, timeout: float) -> None:
        self._polled_at = monotonic()
        if (polled := client.poll(timeout)) is not None:
            self._buffer([polled])

    def _buffer(self, polled: Iterable[Polled]) -> None:
        for each in polled:
            partition = self._partitions.get((str(each.topic()), each.partition() or 0))
            error = each.error()
            if error and error.name() != "_PARTITION_EOF":
                self._handle_error(error)
            elif partition:
                partition.reach(each.offset() or 0, is_end=bool(error))
                if not error:
                    self._polled.append(ReceivedRecord.of(partition, each))

    def _read_waits(self, client: KafkaClient) -> None:
        """Read the ``Wait`` of each partition that has delivered its first record."""
        for partition in {each.partition for each in self._polled}:
            if not partition.is_wait_known:
                [committed] = client.committed([partition.at(0)], _ANSWER_TIMEOUT)
                partition.wait, partition.is_wait_known = Wait.read(committed.metadata), True

    def _report_deleted(self, client: KafkaClient) -> None:
        try:
            for partition in self._partitions.values():
                report_deleted(client, self._queue.name, partition)
        except DatabaseError as error:
            close_old_connections()
            problem = f"Could not record that Kafka has deleted unread events ({class_name(error)})"
            raise SourceUnavailable(problem) from None

    def _take(self, limit: int) -> list[ReceivedRecord]:
        """Remove and return at most ``limit`` of the records that were already polled.

        Each partition has a limit too: the number of its records that this process has handled
        successfully so far, but at least one. Batches therefore start with one record and grow, in
        case a record crashed the partition's previous owner.
        """
        polled, self._polled = self._polled, deque()
        taken: list[ReceivedRecord] = []
        number: Counter[AssignedPartition] = Counter()
        for each in polled:
            number[each.partition] += 1
            if len(taken) < limit and number[each.partition] <= max(each.partition.proven, 1):
                taken.append(each)
            else:
                self._polled.append(each)
        return taken

    def _incoming(self, received: ReceivedRecord) -> Incoming:
        headers = headers_of(received.record)
        item = Incoming(
            handle=received,
            body=received.record.value or b"",
            headers=headers,
            queue=self._queue.name,
            failures=failed_attempts(headers),
            # Kafka does not mark redeliveries, so the first record may have killed the last owner.
            redelivered=not received.partition.proven or has_poison_mark(headers),
            ordering_key=received.partition,
            retries_may_reorder=not self._queue.is_ordered,
        )
        if (wait := received.partition.wait) and wait.offset == received.offset:
            item.failures, item.hold_until = wait.failures, wait.due_at
        longest = self._longest_waits.get(received.partition.topic)
        if longest and received.timestamp is not None:
            # A retry waits in its partition for at most its topic's delay, and is then copied again.
            with suppress(OverflowError, ValueError, OSError):  # The timestamp is out of range.
                sent_at = datetime.fromtimestamp(received.timestamp / 1000, UTC)
                item.due_at = sent_at + still_to_wait(headers)
                item.hold_until = min(item.due_at, sent_at + longest)
        return item

    def decode(self, item: Incoming) -> Message | None:
        """Convert a received record to a ``Message``, or return None if it should be skipped.

        Tombstones (records with neither a value nor CloudEvents headers) and events whose topic
        this queue does not handle are skipped. An invalid record raises ``MalformedMessage``.
        """
        received: ReceivedRecord = item.handle
        refuse_oversized(item.headers, item.body)
        if received.record.value is None and not has_attributes(item.headers):
            return None
        message = from_kafka(
            item.headers, item.body, timestamp=received.timestamp, attempt=item.failures + 1
        )
        is_bound = any(matches(pattern, message.topic) for pattern in self._queue.patterns)
        return require_json(message) if message.topic and is_bound else None

    def id_of(self, item: Incoming) -> str:
        """Return the id by which consumers know the event, or else the record's topic, partition and offset."""
        source = str(item.headers.get(f"{PREFIX}source", ""))
        event_id = item.headers.get(f"{PREFIX}id")
        return str(event_identity(source, str(event_id)) if event_id else item.handle)

    def is_lost(self, item: Incoming) -> bool:
        """Return whether the record's partition was taken from this process after it was fetched.

        The record must then not be handled, because the partition's next owner receives it again.
        """
        return not item.handle.partition.is_ours

    def is_connected(self) -> bool:
        """Return whether this process is in its group, with no unresolved connection error."""
        return self._has_joined and self._brokers is _Brokers.UP

    @property
    def _has_joined(self) -> bool:
        return self._client is not None and self._joining_since is None

    def begin_pass(self) -> None:
        """Continue the retry schedules that ``note_wait()`` has recorded in earlier passes."""
        self._is_pass = True

    def note_wait(self, item: Incoming, due_at: datetime, *, failures: int) -> None:
        """Commit the record's own offset with its retry state, so the record stays unacknowledged.

        A run with ``--once`` keeps no memory, so without this state a failing record would block
        its partition forever.
        """
        received: ReceivedRecord = item.handle
        partition, wait = received.partition, Wait(received.offset, failures, due_at)
        if self._client is not None and self._brokers is _Brokers.UP:
            position = TopicPartition(partition.topic, partition.number, wait.offset, wait.metadata)
            with suppress(KafkaException):  # The next pass then repeats this attempt.
                # Otherwise an automatic commit of the same offset would erase the metadata.
                self._client.store_offsets(offsets=[position])
                self._client.commit(offsets=[position], asynchronous=False)

    def is_drained(self) -> bool:
        """Return whether there is nothing left to fetch.

        This is true once the consumer group is joined, no polled record is waiting, and every
        assigned partition is paused or has been read to its end.
        """
        partitions = self._partitions.values()
        is_read = all(each.is_at_end or each in self._paused for each in partitions)
        return self._has_joined and is_read and not self._polled

    # Settling.

    def ack(self, item: Incoming) -> None:
        """Mark the record as done. By default, the client commits the new offset within a second."""
        received: ReceivedRecord = item.handle
        # Count only records that were really handled, because duplicates and failures may lie
        # before the record that crashed an earlier process.
        received.partition.proven += item.was_handled
        if self._client is not None:
            with suppress(KafkaException):  # The partition was revoked in the meantime.
                self._client.store_offsets(offsets=[received.partition.at(received.offset + 1)])

    def retry(self, item: Incoming, delay: timedelta, *, failures: int) -> None:
        """Copy the record to a retry topic, so that it is handled again after ``delay``.

        ``failures`` is the number of failed attempts to record in the copy. The original is marked
        as done once Kafka confirms the copy. A record that is too large to copy is dead-lettered
        instead.
        """
        wait = self._queue.wait_for(delay)
        headers = {ATTEMPTS: str(failures), STILL_TO_WAIT: str(wait.time + wait.left)}
        if item.redelivered:
            headers[POISON] = "1"
        if not self._copy(item, wait.queue, headers):
            reason = self._dead_letter_without_value(item, item.reason)
            log_dead_letter(self.id_of(item), item.queue, reason)
        self.ack(item)

    def dead_letter(self, item: Incoming, reason: str) -> None:
        """Copy the record to the dead-letter topic, and mark it as done once Kafka confirms the copy.

        If the record is too large to copy, the dead letter only points to it.
        """
        headers = dead_letter_headers(reason, item.queue, item.cause)
        if not self._copy(item, self._queue.dead_letter_queue, headers):
            self._dead_letter_without_value(item, reason)
        self.ack(item)

    def _dead_letter_without_value(self, item: Incoming, reason: str) -> str:
        """Dead-letter a record that is too large to copy, and return the reason that was stored.

        The dead letter has no value, and only points to the original record.
        """
        reason = f"{reason}; too large to be copied: {item.handle}"
        headers = dead_letter_headers(reason, item.queue, item.cause)
        self._copy(item, self._queue.dead_letter_queue, headers, with_value=False)
        return reason

    def _copy(
        self, item: Incoming, topic: str, headers: dict[str, str], *, with_value: bool = True
    ) -> bool:
        """Publish a copy of the record to the Kafka topic, and return True once it is confirmed.

        Return False if the record's value is too large. Any other failure raises
        ``SourceUnavailable``.
        """
        copy = copy_of(item.handle, headers, with_value=with_value)
        if self._producer is None:
            self._producer = Client(self._options)
        [error] = self._producer.send_records([(topic, copy)])
        if self._producer.is_broken or error in ENDS_PRODUCER:
            self._close_producer()
        if error and not (with_value and error in TOO_LARGE):
            raise SourceUnavailable(
                f"the record {item.handle} could not be copied to {topic}, so its partition is"
                f" paused: {describe_error(error)}"
            )
        return not error

    def flush(self) -> None:
        """Commit the offsets of the records that are marked as done, unless Kafka is down.

        This keeps a crash from redelivering those records. A record that was copied to a retry
        topic would otherwise arrive twice, as the original and as the copy.
        """
        if self._client is None:
            return
        if self._brokers is _Brokers.DOUBTFUL:
            self._probe(self._client)
        if self._brokers is _Brokers.UP:  # In an outage, a commit blocks for session.timeout.ms.
            # The commit fails if no offset is stored, or if this process was removed from the group.
            with suppress(KafkaException):
                self._client.commit(asynchronous=False)

    def close(self) -> None:
        """Commit the stored offsets and leave the consumer group."""
        self._disconnect()
        self._close_producer()

    def _disconnect(self) -> None:
        client, self._client = self._client, None
        self._forget(self._partitions.values())
        self._polled.clear()
        if client is not None:
            # Leaving waits for the brokers, and has no timeout of its own.
            agenda.run("kafka close", partial(self._leave, client), _CLOSE_TIMEOUT)

    def _leave(self, client: KafkaClient) -> None:
        """Finish any rebalance that is waiting for a poll, and then close the client.

        If ``close()`` meets an assignment, it can wait forever while it holds the interpreter's
        lock, which stops every thread of the process.
        """
        with suppress(KafkaException):
            # This prevents new assignments. A static member must keep its place in the group.
            if "group.instance.id" not in self._config:
                client.unsubscribe()
            while (polled := client.poll(0)) is not None and polled.error():
                pass
        client.close()

    def _close_producer(self) -> None:
        if self._producer is not None:
            self._producer.close()
        self._producer = None

    # Waiting. The consumer must keep polling, or Kafka would remove it from its group.

    def pause(self, key: Hashable) -> None:
        """Stop fetching records from the partition ``key``, until ``resume()`` is called for it."""
        if isinstance(key, AssignedPartition) and key.is_ours:
            self._paused.add(key)
            self._pause([key])

    def resume(self, key: Hashable) -> None:
        """Fetch records again from the partition ``key``, which ``pause()`` has stopped."""
        if isinstance(key, AssignedPartition) and key in self._paused:
            self._paused.remove(key)
            self._resume([key])

    def skip_queues(self, names: frozenset[str]) -> None:
        """Leave the consumer group, because an operator has paused or resumed its queue.

        ``names`` is ignored, because the source has only one queue. The next ``fetch()`` joins the
        group again.
        """
        self._disconnect()

    def keep_alive(self, *, idle: bool) -> None:
        """Stay in the consumer group while the worker is busy or waiting, without fetching.

        This polls with all partitions paused, so that rebalances can proceed, and the next
        ``fetch()`` resumes them. Unless the worker is ``idle``, it polls only every few seconds.
        """
        if self._client is None or not (idle or monotonic() - self._polled_at > _POLL_INTERVAL):
            return
        self._is_all_paused = True
        self._pause(self._partitions.values())
        try:
            self._poll(self._client, 0)
        except KafkaException as failure:
            self._disconnect()
            self._unreported = self._outage(error_name(failure))

    def _pause(self, partitions: Iterable[AssignedPartition]) -> None:
        if self._client is not None:
            with suppress(KafkaException):
                self._client.pause([each.at(0) for each in partitions])

    def _resume(self, partitions: Sequence[AssignedPartition]) -> None:
        for each in partitions:
            each.is_at_end = False  # Records may have arrived during the pause.
        if self._client is not None:
            with suppress(KafkaException):
                self._client.resume([each.at(0) for each in partitions])

    # Callbacks that the client calls during a poll.

    def _on_assign(self, client: KafkaClient, partitions: Sequence[TopicPartition]) -> None:
        if client is not self._client:  # It is being closed.
            return
        for each in partitions:
            partition = AssignedPartition(each.topic, each.partition)
            self._partitions[each.topic, each.partition] = partition
        # A reassigned partition stays paused if it was paused when this client last owned it.
        with suppress(KafkaException):
            client.resume(list(partitions))
        self._joining_since = None
        self._log_assignment()

    def _on_revoke(self, client: KafkaClient, partitions: Sequence[TopicPartition]) -> None:
        if client is not self._client:
            return
        keys = [(each.topic, each.partition) for each in partitions]
        self._forget([self._partitions[key] for key in keys if key in self._partitions])
        # Only the classic protocol follows every revocation with an assignment, even an empty one.
        if not self._partitions and not self._options.uses_consumer_protocol:
            self._joining_since = monotonic()
        self._log_assignment()

    def _on_lost(self, client: KafkaClient, partitions: Sequence[TopicPartition]) -> None:
        if client is not self._client:
            return
        self._on_revoke(client, partitions)
        self._joining_since = monotonic()

    def _forget(self, partitions: Iterable[AssignedPartition]) -> None:
        """Forget revoked partitions. Their unsettled records are redelivered to the next owner."""
        for each in list(partitions):
            each.is_ours = False
            self._paused.discard(each)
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
        if error.name() in BROKER_DOWN and self._brokers is _Brokers.UP:
            self._brokers = _Brokers.DOUBTFUL

    # Handling errors and outages.

    def _handle_error(self, error: KafkaError) -> None:
        """Log the error, or raise if the client is unusable or an operator must fix the setup."""
        if error.name() in _SETUP_ERRORS and not self._has_received:
            raise self._misconfigured(describe_error(error.name()))
        if error.fatal() or error.name() in _SETUP_ERRORS:
            raise KafkaException(error)
        logger.warning(
            "Kafka: %s.",
            describe_error(error.name()),
            extra={"event": "receiving_error", "reason": error.name()},
        )

    def _misconfigured(self, problem: str) -> SourceMisconfigured:
        queue = self._queue
        return SourceMisconfigured(
            f"Kafka at {self._options.address}: {problem}. Run manage.py outbox_topology to create"
            f" the topics of the queue {queue.name!r}. outbox_consume needs permission to read"
            f" {', '.join(queue.topics)}, to read the group {queue.name!r}, and to write to"
            f" {queue.dead_letter_queue!r}."
        )

    def _probe(self, client: KafkaClient) -> str:
        """Ask the brokers for their topics. Return "" if they answer, or else the error's name."""
        try:
            client.list_topics(timeout=_PROBE_TIMEOUT)
        except KafkaException as error:
            self._brokers = _Brokers.DOWN
            return error_name(error)
        self._brokers, self._last_error = _Brokers.UP, ""
        return ""

    def _outage(self, error: str) -> SourceUnavailable:
        errors = dict.fromkeys(describe_error(each) for each in (error, self._last_error) if each)
        return SourceUnavailable(f"Kafka at {self._options.address}: {', '.join(errors)}")
