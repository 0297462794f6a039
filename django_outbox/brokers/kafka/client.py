"""A wrapper around confluent-kafka's producer that sends records and waits for delivery reports."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID, uuid4

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer

from django_outbox.brokers.kafka.options import HANDSHAKE_ADVICE, KafkaOptions, properties
from django_outbox.brokers.kafka.records import KafkaRecord
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs.safety import get_logger

logger = get_logger("django_outbox.publishers.kafka")


#: Seconds that one poll for delivery reports waits.
_POLL: Final = 0.1
#: Extra seconds that the client is given to report a message that has timed out.
_GRACE: Final = 1.0
#: With these properties a client validates its configuration without connecting or logging.
_OFFLINE: Final[dict[str, Any]] = {"bootstrap.servers": "", "log_level": 0}
_SET_BY_BROKERS: Final = ("session.timeout.ms", "heartbeat.interval.ms")


@dataclass(frozen=True, slots=True)
class Sending:
    """A record to be sent, with its destination topic and partition."""

    message_id: UUID
    topic: str
    record: KafkaRecord = field(repr=False)
    partition: int = -1
    """The partition number, or -1 to let the client's partitioner choose."""


class Handshakes:
    """Records the TLS and SASL errors of a Kafka client.

    The client's own methods report these errors only as timeouts or transport errors.
    """

    def __init__(self) -> None:
        self.failure = ""
        """The name of the last TLS or SASL error.

        Its text is not kept, because it could contain secrets.
        """

    def note(self, error: KafkaError) -> None:
        """Record a TLS or SASL error. Pass this method to the client as its ``error_cb``."""
        if error.name() in HANDSHAKE_ADVICE:
            self.failure = error.name()

    def cause_of(self, error: KafkaException, client: Any) -> str:
        """Return the name of the client's last TLS or SASL error, or else the name of ``error``.

        This polls the client and discards the result, so the client must have no records waiting.
        """
        client.poll(0)
        return self.failure or error_name(error)


class Client:
    """A thread-safe Kafka producer that sends records and waits for the brokers to confirm them."""

    def __init__(self, options: KafkaOptions) -> None:
        """Create the producer.

        Raise ``ImproperlyConfiguredOutbox`` if its configuration is refused.
        """
        self.handshakes, self._confirm_timeout = Handshakes(), options.confirm_timeout
        config = {**options.producer_config(), "error_cb": self._on_error}
        self._producer = new_client(Producer, options, config, logger=logger)
        self.is_broken = False
        """Whether a fatal error has made this producer unusable."""
        self._down_at = -math.inf
        self._failed_partitions: dict[tuple[str, int], str] = {}
        self.partition_counts: dict[str, int] = {}
        """The number of partitions of each topic, as of the last successful ``probe()``."""

    def send(self, sendings: Sequence[Sending], deadline: float) -> dict[UUID, str]:
        """Send the records, wait for Kafka's answers, and return a result for each message id.

        A result is "" for success, or else the name of the Kafka error. ``deadline`` is a
        ``time.monotonic()`` value. If an answer has not arrived ``_GRACE`` seconds after it, the
        message is reported as timed out, although it may still be delivered.
        """
        reports: dict[UUID, str] = {}  # written in whichever thread polls
        for sending in sendings:
            self._produce(sending, reports, deadline)
        while len(reports) < len(sendings) and time.monotonic() < deadline + _GRACE:
            self._producer.poll(_POLL)
        if "" in reports.values():
            self.handshakes.failure = ""
        return {each.message_id: reports.get(each.message_id, "_TIMED_OUT") for each in sendings}

    def send_records(self, records: Iterable[tuple[str, KafkaRecord]]) -> list[str]:
        """Send (topic, record) pairs that are not outbox messages, and return the results in order."""
        sendings = [Sending(uuid4(), topic, record) for topic, record in records]
        return list(self.send(sendings, time.monotonic() + self._confirm_timeout).values())

    def probe(self, seconds: float) -> str:
        """Check that the brokers answer within ``seconds``, by requesting the cluster's metadata.

        Return an empty string on success, or the error's name. This also updates
        ``partition_counts``.
        """
        try:
            topics = self._producer.list_topics(timeout=seconds).topics
        except KafkaException as error:
            return self.handshakes.cause_of(error, self._producer)
        self.partition_counts = {
            name: len(topic.partitions) for name, topic in topics.items() if topic.partitions
        }
        # Discard earlier errors, which must not be blamed for a later outage.
        self._producer.poll(0)
        self.handshakes.failure = ""
        return "_FATAL" if self.is_broken else ""

    def was_down_since(self, began: float) -> bool:
        """Return whether all brokers were unreachable at any point since this monotonic time."""
        return self._down_at >= began

    def take_failed_partitions(self) -> dict[tuple[str, int], str]:
        """Return the last error of each (topic, partition) that is failing, and forget them."""
        failed, self._failed_partitions = self._failed_partitions, {}
        return dict(failed)  # another thread may still be adding to it

    def close(self) -> None:
        """Discard all records that have not been delivered yet, so the producer can be released."""
        self._producer.purge()
        self._producer.poll(0)

    def _produce(self, sending: Sending, reports: dict[UUID, str], deadline: float) -> None:
        """Queue a record for sending, and arrange for its result to be stored in ``reports``.

        The result is "" for success, or else the error's name. If the producer's queue is full,
        wait for space until the monotonic time ``deadline``.
        """

        def report(error: KafkaError | None, record: Any) -> None:
            if error and (number := record.partition()) is not None:
                self._failed_partitions[sending.topic, number] = error.name()
            elif self._failed_partitions:
                self._failed_partitions.pop((sending.topic, record.partition()), None)
            reports[sending.message_id] = error.name() if error else ""

        while True:
            try:
                self._producer.produce(
                    sending.topic,
                    value=sending.record.value,
                    key=sending.record.key,
                    partition=sending.partition,
                    headers=list(sending.record.headers),
                    on_delivery=report,
                )
            except BufferError:  # the local queue is full, and polling frees space
                if time.monotonic() > deadline:
                    reports[sending.message_id] = "_TIMED_OUT_QUEUE"
                    return
                self._producer.poll(_POLL)
            except KafkaException as error:
                reports[sending.message_id] = error_name(error)
                return
            else:
                return

    def _on_error(self, error: KafkaError) -> None:
        self.handshakes.note(error)
        if error.fatal():
            self.is_broken = True
        if error.name() == "_ALL_BROKERS_DOWN":
            self._down_at = time.monotonic()


def error_name(error: KafkaException) -> str:
    """Return the name of the exception's Kafka error, or its class name if it contains none.

    The error's text is avoided because it may quote the configuration.
    """
    carried = error.args[0] if error.args else None
    return carried.name() if isinstance(carried, KafkaError) else type(error).__name__


def config_problem(options: KafkaOptions) -> str | None:
    """Return why Kafka's producer refuses its configuration, or None. No connection is opened."""
    try:
        Producer(options.producer_config() | _OFFLINE)
    except (KafkaException, TypeError, ValueError) as error:
        return _refusal(error, options)
    return None


def new_client[T](kind: Callable[..., T], options: KafkaOptions, config: Any, **kwargs: Any) -> T:
    """Create a Kafka client, or raise ``ImproperlyConfiguredOutbox`` if ``config`` is invalid."""
    try:
        return kind(config, **kwargs)
    except (KafkaException, TypeError, ValueError) as error:
        raise ImproperlyConfiguredOutbox(
            f"The client for Kafka at {options.address} refuses the publisher's CONFIG:"
            f" {_refusal(error, options)}. Remove or correct the property."
        ) from None


def new_reader(options: KafkaOptions, group: str, timeout: float, errors: Handshakes) -> Consumer:
    """Create a consumer that inspects topics. It commits no offset unless it is told to."""
    own = {"enable.auto.commit": False, "enable.partition.eof": True, "error_cb": errors.note}
    return new_client(Consumer, options, options.consumer_config(group, timeout) | own)


def _refusal(error: Exception, options: KafkaOptions) -> str:
    """Return text that names the ``CONFIG`` property which the Kafka client has rejected.

    The error's own text is not used, because it may contain a secret. If it mentions no property,
    the error's name is returned.
    """
    if not isinstance(error, KafkaException):
        return type(error).__name__
    text = str(error)
    named = [
        (text.index(name), -len(name), written)
        for written, name, _ in properties(options.config)
        if name in text
    ]
    if not named:
        return error_name(error)
    name = min(named)[2]
    if options.uses_consumer_protocol and name in _SET_BY_BROKERS:
        return f"the property {name!r}, which the brokers set when 'group.protocol' is 'consumer'"
    return f"the property {name!r}"
