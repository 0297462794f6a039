"""Publish to Kafka with an idempotent producer, using the aggregate id as the record key."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, ClassVar, Final
from uuid import UUID

from django_outbox.brokers.kafka.options import (
    HANDSHAKE_ADVICE,
    read_group,
    read_options,
    valid_options,
    where,
)
from django_outbox.brokers.kafka.partitions import DownPartitions, Split
from django_outbox.brokers.kafka.records import to_kafka
from django_outbox.causes import Cause
from django_outbox.conf import Problem
from django_outbox.foundation.background import reset_after_fork
from django_outbox.messages import Message
from django_outbox.publishers.base import Outcome, Receipt, unexpected_error

if TYPE_CHECKING:
    from django_outbox.brokers.kafka.client import Client, Sending

# The sets below classify delivery errors by name. Any error that is not listed counts as a failed
# attempt. Names that begin with an underscore come from the client, and the others from the broker.
# See https://docs.confluent.io/platform/current/clients/librdkafka/html/rdkafka_8h.html

#: Errors which mean that the topic does not exist, or that the user may not write to it.
UNROUTABLE: Final = frozenset(
    {
        "TOPIC_AUTHORIZATION_FAILED",
        "UNKNOWN_TOPIC_OR_PART",
        "_UNKNOWN_PARTITION",
        "_UNKNOWN_TOPIC",
    }
)
#: Errors which mean that the message, or the batch into which the client put it, is too large.
TOO_LARGE: Final = frozenset({"INVALID_MSG_SIZE", "MSG_SIZE_TOO_LARGE", "RECORD_LIST_TOO_LARGE"})
#: Errors which mean that the message cannot be delivered with the current configuration.
REJECTED: Final = (
    UNROUTABLE
    | TOO_LARGE
    | {
        "INVALID_CONFIG",
        "INVALID_RECORD",
        "POLICY_VIOLATION",
        "TOPIC_EXCEPTION",
        "UNSUPPORTED_FOR_MESSAGE_FORMAT",
    }
)
BROKER_DOWN: Final = frozenset(
    {
        "BROKER_NOT_AVAILABLE",
        "CLUSTER_AUTHORIZATION_FAILED",
        "SASL_AUTHENTICATION_FAILED",
        "UNSUPPORTED_SASL_MECHANISM",
        "_ALL_BROKERS_DOWN",
        "_AUTHENTICATION",
        "_DESTROY",
        "_FATAL",
        "_RESOLVE",
        "_SSL",
        "_TRANSPORT",
        "_UNSUPPORTED_FEATURE",
    }
)
#: Errors which mean that the message timed out. They do not show whether the brokers are down.
TIMED_OUT: Final = frozenset(
    {"_MSG_TIMED_OUT", "_PURGE_INFLIGHT", "_PURGE_QUEUE", "_TIMED_OUT", "_TIMED_OUT_QUEUE"}
)
#: Errors which mean that the message's partition accepts no records. The rest of the cluster may be
#: healthy.
PARTITION_DOWN: Final = TIMED_OUT | {
    "BROKER_NOT_AVAILABLE",
    "FENCED_LEADER_EPOCH",
    "KAFKA_STORAGE_ERROR",
    "LEADER_NOT_AVAILABLE",
    "NETWORK_EXCEPTION",
    "NOT_ENOUGH_REPLICAS",
    "NOT_ENOUGH_REPLICAS_AFTER_APPEND",
    "NOT_LEADER_FOR_PARTITION",
    "REPLICA_NOT_AVAILABLE",
    "REQUEST_TIMED_OUT",
    "THROTTLING_QUOTA_EXCEEDED",
    "UNKNOWN_LEADER_EPOCH",
    "_TRANSPORT",
}
#: Errors which mean that the broker no longer accepts this producer, for example after a failover.
#: The message is not at fault.
_STALE_PRODUCER: Final = frozenset(
    {
        "INVALID_PRODUCER_EPOCH",
        "OUT_OF_ORDER_SEQUENCE_NUMBER",
        "PRODUCER_FENCED",
        "UNKNOWN_PRODUCER_ID",
        "_FENCED",
    }
)
#: After these errors, the producer's sequence numbers may differ from the broker's, so the producer
#: is replaced.
ENDS_PRODUCER: Final = TIMED_OUT | _STALE_PRODUCER | {"_FATAL"}


def receipt_of(message_id: UUID, error: str, *, is_down: bool) -> Receipt:
    """Convert Kafka's delivery report for a message to a ``Receipt`` for the relay.

    ``error`` is the error's name, or an empty string for success. ``is_down`` says whether the
    whole cluster is down, and not only the message's partition.
    """
    if not error:
        return Receipt(message_id, Outcome.CONFIRMED)
    outcome = Outcome.FAILED
    if error in REJECTED:
        outcome = Outcome.REJECTED
    elif error in PARTITION_DOWN and not is_down:
        reason = f"its Kafka partition is unavailable: {describe_error(error)}"
        return Receipt(message_id, Outcome.POSTPONED, reason, Cause.PARTITION_DOWN)
    elif error in BROKER_DOWN or error in PARTITION_DOWN:
        outcome = Outcome.BROKER_DOWN
    elif error in _STALE_PRODUCER:
        outcome = Outcome.POSTPONED
    return Receipt(message_id, outcome, describe_error(error), _cause(error), error in UNROUTABLE)


def _cause(error: str) -> str:
    if error == "TOPIC_AUTHORIZATION_FAILED":
        return Cause.ACCESS_REFUSED
    if error in UNROUTABLE:
        return Cause.NO_DESTINATION
    return Cause.TOO_LARGE if error in TOO_LARGE else ""


def describe_error(error: str) -> str:
    """Return a readable description of a Kafka error name."""
    side = "client" if error.startswith("_") else "broker"
    return f"the {side} says {error.removeprefix('_')}{HANDSHAKE_ADVICE.get(error, '')}"


#: The maximum number of seconds to wait for the answer to a probe.
_PROBE_TIMEOUT: Final = 5.0
_NO_TOPIC: Final = "no pattern of the publisher's TOPICS matches the topic"
_NO_TIME: Final = (
    "it was in a batch too large for the broker, and no time was left to send it alone"
)
_RECOVERED: Final = "its Kafka partition has only just recovered"
#: Turns off the producer's batching delay, under both of its names. It is used for a record that
#: tests a partition, whose timeout may be shorter than the configured delay.
_NO_LINGER: Final = {"linger.ms": 0, "queue.buffering.max.ms": 0}
_MISSING: Final = "confluent-kafka is not installed"
_INSTALL: Final = "pip install confluent-kafka"


class KafkaPublisher:
    """Publishes outbox messages to Kafka. Its options are described in docs/howto/kafka.md."""

    supports_concurrent_publish: ClassVar[bool] = True
    outbox_broker: ClassVar[str] = "django_outbox.brokers.kafka.broker.KafkaBroker"

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        """Create the publisher without connecting to the brokers.

        :param alias: The publisher's key in ``OUTBOX["PUBLISHERS"]``.
        :param options: The publisher's options.
        :raises ImproperlyConfiguredOutbox: If options are invalid. The error names all of them.
        """
        self._alias = alias
        self._options = valid_options(alias, options)
        self._lock = threading.Lock()
        self._client: Client | None = None
        self._down = DownPartitions(self._options, self._probe_timeout)
        reset_after_fork(self._reset_after_fork)

    @property
    def longest_publish(self) -> timedelta:
        """The maximum duration of ``publish``: ``CONFIRM_TIMEOUT`` + 6 s, or 26 s by default."""
        return timedelta(seconds=self._options.confirm_timeout + _PROBE_TIMEOUT + 1)

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send a batch of messages, wait for the delivery reports, and return a receipt for each.

        Failures are reported in the receipts and never raised.
        """
        try:
            client = self._open_client()
        except Exception as error:  # the library is missing, or refuses its configuration
            reason = f"the Kafka client could not be created: {type(error).__name__}"
            return [Receipt(message.id, Outcome.BROKER_DOWN, reason) for message in messages]
        try:
            sendings, receipts = self._encode(messages)
            split = self._down.split(sendings)
            sent, has_outage = self._send(client, split.sendable)
            # Test the down partitions only if no time was spent on checking an outage, because
            # longest_publish does not allow for both.
            return receipts + sent + self._hold(split, may_try=not has_outage)
        except Exception as error:
            return unexpected_error(self._alias, error, messages)

    def probe(self) -> str:
        """Return an empty string if the brokers are reachable, and otherwise the reason."""
        try:
            client = self._open_client()
        except Exception as error:
            return f"the Kafka client could not be created: {type(error).__name__}"
        answer = client.probe(self._probe_timeout)
        if client.is_broken:
            self._forget(client)
        return answer and describe_error(answer)

    def close(self) -> None:
        """Close the connections. The publisher reconnects if it is used again."""
        with self._lock:
            client, self._client = self._client, None
        if client is not None:
            client.close()

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[Problem]:
        """Validate the options, and return a (problem, hint) pair for each error."""
        read, problems = read_options(alias, options)
        if read is not None:
            problems += [each for name in read.queues for each in read_group(alias, read, name)[1]]
        try:
            from django_outbox.brokers.kafka.client import config_problem
        except ImportError:
            return [*problems, (f"{where(alias)} publishes to Kafka, but {_MISSING}.", _INSTALL)]
        refused = config_problem(read) if read is not None else None
        if refused is not None:
            hint = "Use librdkafka's property names, with strings, numbers or booleans as values."
            problems.append(
                (f"{where(alias)}['CONFIG'] is refused by the client: {refused}.", hint)
            )
        return problems

    @property
    def _probe_timeout(self) -> float:
        return min(_PROBE_TIMEOUT, self._options.confirm_timeout)

    def destination_of(self, topic: str) -> str | None:
        """Return the Kafka topic to which the messages of this topic go, if there is one."""
        return self._options.topic_for(topic)

    def _encode(self, messages: Sequence[Message]) -> tuple[list[Sending], list[Receipt]]:
        from django_outbox.brokers.kafka.client import Sending

        sendings: list[Sending] = []
        refused: list[Receipt] = []
        for message in messages:
            topic = self._options.topic_for(message.topic)
            if topic is None:
                refused.append(
                    Receipt(
                        message.id,
                        Outcome.REJECTED,
                        _NO_TOPIC,
                        Cause.NO_DESTINATION,
                        is_unroutable=True,
                    )
                )
                continue
            try:
                record = to_kafka(message)
            except UnicodeEncodeError:
                reason = "the message contains a lone surrogate, which is not valid Unicode"
                refused.append(Receipt(message.id, Outcome.REJECTED, reason))
            else:
                sendings.append(Sending(message.id, topic, record))
        return sendings, refused

    def _send(self, client: Client, sendings: Sequence[Sending]) -> tuple[list[Receipt], bool]:
        """Send the records. Return their receipts, and whether a partition or the cluster is down."""
        began = time.monotonic()
        deadline = began + self._options.confirm_timeout
        errors = client.send(sendings, deadline)
        receipts: list[Receipt] = []
        if len(sendings) > 1:
            # The size limit applies to the client's whole batch, so resend each message alone to
            # find the oversized ones.
            for sending in sendings:
                if errors[sending.message_id] not in TOO_LARGE:
                    continue
                if time.monotonic() > deadline:
                    del errors[sending.message_id]
                    receipts.append(Receipt(sending.message_id, Outcome.NOT_SENT, _NO_TIME))
                else:
                    errors |= client.send([sending], deadline)
        has_outage = not PARTITION_DOWN.isdisjoint(errors.values())
        is_down = has_outage and self._is_cluster_down(client, began, "" in errors.values())
        if client.is_broken or not ENDS_PRODUCER.isdisjoint(errors.values()):
            self._forget(client)
        if is_down and (cause := client.handshakes.failure):
            errors |= {sent: cause for sent, error in errors.items() if error in TIMED_OUT}
        receipts += [receipt_of(sent, error, is_down=is_down) for sent, error in errors.items()]
        return receipts, has_outage

    def _is_cluster_down(self, client: Client, began: float, has_delivered: bool) -> bool:
        """After a failed send, return whether the whole cluster is down and not only some partitions.

        If only some partitions are down, record which. ``began`` is the monotonic time at which the
        send started, and ``has_delivered`` says whether Kafka accepted any of its records.
        """
        failed = client.take_failed_partitions()
        if client.was_down_since(began) and not has_delivered:
            return True
        if client.probe(self._probe_timeout) and not has_delivered:
            return True
        down = {partition: error for partition, error in failed.items() if error in PARTITION_DOWN}
        self._down.record(down, client.partition_counts)
        return False

    def _hold(self, split: Split, *, may_try: bool) -> list[Receipt]:
        """Return receipts for the records in ``split.held``, whose partitions are known to be down.

        Normally these records are postponed without being sent. From time to time, if ``may_try``
        is true, the first record for each partition is sent as a test, and its receipt has the real
        outcome. If the partition has recovered, its other records are reported as not sent.
        """
        tried: dict[UUID, str] = {}
        is_down = False
        if split.held and may_try:
            with self._down.trial(delays_others=bool(split.sendable)) as is_allowed:
                if is_allowed:
                    tried, is_down = self._try([held[0] for held in split.held.values()])
        receipts = []
        for partition, (first, *rest) in split.held.items():
            error = tried.get(first.message_id, split.errors[partition])
            receipts.append(receipt_of(first.message_id, error, is_down=is_down))
            if error not in PARTITION_DOWN:
                self._down.recover(partition)
                receipts += [
                    Receipt(each.message_id, Outcome.NOT_SENT, _RECOVERED) for each in rest
                ]
                continue
            if tried:
                self._down.record({partition: error}, {})
            receipts += [receipt_of(each.message_id, error, is_down=is_down) for each in rest]
        return receipts

    def _try(self, sendings: Sequence[Sending]) -> tuple[dict[UUID, str], bool]:
        """Send records with a short timeout, to test whether their partitions have recovered.

        Return the error name for each message id (empty on success), and whether the whole cluster
        is down.
        """
        from django_outbox.brokers.kafka.client import Client

        config = {**self._options.config, **_NO_LINGER}
        options = replace(self._options, confirm_timeout=self._probe_timeout, config=config)
        began = time.monotonic()
        with closing(Client(options)) as client:
            errors = client.send(sendings, began + self._probe_timeout)
            return errors, client.was_down_since(began) and "" not in errors.values()

    def _open_client(self) -> Client:
        from django_outbox.brokers.kafka.client import Client

        with self._lock:
            if self._client is None:
                self._client = Client(self._options)
            return self._client

    def _forget(self, client: Client) -> None:
        """Drop this client, so that the next publish creates a new one."""
        with self._lock:
            if self._client is client:
                self._client = None

    def _reset_after_fork(self) -> None:
        # The client's threads, and any thread that held the lock, exist only in the parent process.
        # Keep a reference to the client, because destroying it would wait for those threads.
        self._lock = threading.Lock()
        self._down = DownPartitions(self._options, self._probe_timeout)
        _inherited_clients.append(self._client)
        self._client = None


_inherited_clients: list[Client | None] = []
