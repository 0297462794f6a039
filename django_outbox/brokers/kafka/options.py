"""Parse the options of a Kafka publisher, and derive its queues and topics.

A queue on Kafka is a consumer group, with topics of its own::

    TOPICS, for all groups --> group "ledger" --rejected--> ledger.dead
                                  ^ |
                                  | | only with RETRY_DELAYS, which gives up ordering
                  after the delay | v
                              ledger.retry.10s       ledger.retry: dead letters that are requeued

This module does not import the client library.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from django_outbox.conf import (
    Problem,
    SettingsReader,
    WrongValue,
    seconds,
    text,
    topic_pattern,
    valid,
    whole,
)
from django_outbox.consumers.registry import all_consumers
from django_outbox.messages.routing import matches, overlap
from django_outbox.transports.queues import ConsumedQueue, queues_by_name, read_queue

_SERVERS_HINT: Final = "Write 'host:9092', or a list of them."
_TOPICS_HINT: Final = (
    "Name one Kafka topic for all events ('domain.events'), or use a dict that maps topic"
    " patterns to Kafka topics. The first match wins:"
    ' {"invoice.*": "invoices", "#": "others"}.'
)
#: The client properties that CONFIG must not set, each with the reason.
_OWN: Final = {
    "bootstrap.servers": "use the option SERVERS instead",
    "metadata.broker.list": "use the option SERVERS instead",
    "delivery.timeout.ms": "use the option CONFIRM_TIMEOUT instead",
    "message.timeout.ms": "use the option CONFIRM_TIMEOUT instead",
    "enable.idempotence": "without it, the client's retries can reorder or duplicate messages",
    "acks": "a message could count as published before every in-sync replica has it",
    "request.required.acks": "a message could count as published before every in-sync replica has it",
    "transactional.id": "the outbox's leases and the inbox replace Kafka's transactions",
    "dr_cb": "the publisher reads the delivery reports",
    "on_delivery": "the publisher reads the delivery reports",
    "logger": "the client's log goes to the logger django_outbox.publishers.kafka",
}
#: A valid Kafka topic name has at most 249 letters, digits, dots, underscores and hyphens.
_KAFKA_TOPIC: Final = re.compile(r"[A-Za-z0-9._-]{1,249}\Z")
#: The length of the longest suffix that is added to a queue's name to form a topic name.
_LONGEST_SUFFIX: Final = len(".retry.86400s")
#: librdkafka's default time after which the brokers consider a silent consumer dead.
_SESSION_MS: Final = 45_000
#: The seconds that a consumer may need to find its group's coordinator and to be assigned partitions.
_JOIN_MARGIN: Final = 10.0
#: The largest max.poll.interval.ms that librdkafka accepts.
_DAY_MS: Final = 86_400_000
#: Advice for errors that occur when a broker is reachable but the handshake fails. An operator
#: usually has to fix these.
HANDSHAKE_ADVICE: Final = {
    "_AUTHENTICATION": " (the login was refused: see the sasl.* properties of CONFIG)",
    "_SSL": " (TLS failed: see the certificates, and the ssl.* properties of CONFIG)",
}


@dataclass(frozen=True, slots=True)
class KafkaOptions:
    """The parsed options of one Kafka publisher."""

    servers: tuple[str, ...]
    topics: Mapping[str, str]
    """Maps event topic patterns to Kafka topics, in order, for both publishing and consuming."""
    config: Mapping[str, Any] = field(default_factory=dict, repr=False)
    """Additional librdkafka properties, for example for TLS, SASL or compression."""
    confirm_timeout: float = 20.0
    """Seconds to wait for the brokers to confirm a message."""
    partitions: int | None = None
    """The number of partitions for new topics, or None to use the brokers' default."""
    replication_factor: int | None = None
    queues: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """The unparsed options of each queue, which ``read_group`` parses."""

    @property
    def address(self) -> str:
        """The addresses of the servers, joined for use in error messages."""
        return " or ".join(self.servers)

    def topic_for(self, topic: str) -> str | None:
        """Return the Kafka topic for an event's topic, or None if no pattern matches."""
        return next((to for pattern, to in self.topics.items() if matches(pattern, topic)), None)

    def topics_with(self, patterns: Sequence[str]) -> tuple[str, ...]:
        """Return the Kafka topics that may contain events matching these patterns."""
        found: dict[str, None] = {}
        for wanted in patterns:
            for pattern, kafka_topic in self.topics.items():
                if overlap(pattern, wanted):
                    found[kafka_topic] = None
                if pattern == "#" or ("#" not in wanted and matches(pattern, wanted)):
                    break  # this pattern matches every wanted event, so later ones get none
        return tuple(found)

    def consumer_config(self, group: str, timeout: float) -> dict[str, Any]:
        """Return the client properties for a Kafka consumer in the consumer group ``group``.

        ``timeout`` is how many seconds a handler may run before Kafka reassigns the partitions.
        """
        session_ms = self.config.get("session.timeout.ms", _SESSION_MS)
        config = {
            **self._connecting,
            # A new group, or one whose offsets have expired, must also receive the existing events.
            "auto.offset.reset": "earliest",
            "auto.commit.interval.ms": 1000,
            "max.poll.interval.ms": min(max(int(timeout * 1000), int(session_ms)), _DAY_MS),
            # During a rebalance, members keep consuming the partitions that do not move.
            "partition.assignment.strategy": "cooperative-sticky",
            **self.config,
            "group.id": group,
            "enable.auto.commit": True,  # commits only the offsets that we store explicitly
            "enable.auto.offset.store": False,
        }
        if self.uses_consumer_protocol:  # the brokers assign the partitions
            del config["partition.assignment.strategy"]
        return config

    @property
    def join_timeout(self) -> float:
        """The seconds after which a consumer that has not joined its group reports an outage.

        A rebalance waits for one session timeout if a member of the group was killed.
        """
        return 2 * int(self.config.get("session.timeout.ms", _SESSION_MS)) / 1000 + _JOIN_MARGIN

    @property
    def uses_consumer_protocol(self) -> bool:
        """Whether ``CONFIG`` selects Kafka 4's group protocol, ``"group.protocol": "consumer"``.

        With that protocol, the brokers assign the partitions.
        """
        return str(self.config.get("group.protocol")).lower() == "consumer"

    def producer_config(self) -> dict[str, Any]:
        """Return the client properties for a producer."""
        confirm_ms = int(self.confirm_timeout * 1000)
        return {
            # Use the partitioner of the Java clients, so that all producers put a key in the same
            # partition.
            "partitioner": "murmur2_random",
            "linger.ms": 5,
            # Report a missing topic well before the message itself times out.
            "topic.metadata.propagation.max.ms": confirm_ms // 4,
            # After an outage, reconnect well before the next messages time out.
            "reconnect.backoff.max.ms": max(confirm_ms // 10, 100),
            **self._connecting,
            **self.config,
            "enable.idempotence": True,
            "acks": "all",
            "delivery.timeout.ms": confirm_ms,
        }

    def admin_config(self) -> dict[str, Any]:
        """Return the client properties for an admin client."""
        return {**self._connecting, **self.config}

    @property
    def _connecting(self) -> dict[str, Any]:
        return {
            "bootstrap.servers": ",".join(self.servers),
            # We log an outage once, so suppress the client's log line for each connection attempt.
            "log_level": 2,
            # By default, a producer lets the brokers create any topic that it names, even a misspelt one.
            "allow.auto.create.topics": False,
        }


def properties(config: Mapping[str, Any]) -> Iterator[tuple[str, str, Any]]:
    """Yield ``(name as written, name without "topic.", value)`` for each client property.

    The client also accepts topic properties with the prefix ``topic.`` and inside ``default.topic.config``.
    """
    for written, value in config.items():
        if written == "default.topic.config" and isinstance(value, Mapping):
            yield from properties(value)
        else:
            yield written, str(written).removeprefix("topic."), value


def where(alias: str) -> str:
    """Return the name of the publisher's setting, for use in error messages."""
    return f"OUTBOX['PUBLISHERS'][{alias!r}]"


def read_options(
    alias: str, options: Mapping[str, Any]
) -> tuple[KafkaOptions | None, list[Problem]]:
    """Return the parsed options, or None if any is invalid, and a list of (problem, hint) pairs."""
    reader = SettingsReader(options, where(alias))
    nothing: Mapping[str, Any] = {}
    read = KafkaOptions(
        servers=reader.read("SERVERS", _servers, (), required=_SERVERS_HINT),
        topics=reader.read("TOPICS", _topics, nothing, required=_TOPICS_HINT),
        **reader.given(CONFIG=_config, CONFIRM_TIMEOUT=seconds, PARTITIONS=whole(1)),
        **reader.given(REPLICATION_FACTOR=whole(1), QUEUES=queues_by_name(_queue_name)),
    )
    reader.find_unknown()
    return (None if reader.problems else read), reader.problems


def valid_options(alias: str, options: Mapping[str, Any]) -> KafkaOptions:
    """Return the parsed options.

    Raise ``ImproperlyConfiguredOutbox``, naming every invalid option, if there are errors.
    """
    return valid(*read_options(alias, options))


def _servers(value: Any) -> tuple[str, ...]:
    servers = [value] if isinstance(value, str) else value
    if not isinstance(servers, Sequence) or isinstance(servers, bytes) or not servers:
        raise WrongValue("must be a server or a list of servers.", _SERVERS_HINT)
    for server in servers:
        if not isinstance(server, str) or not server or "/" in server or "," in server:
            raise WrongValue("must name servers as host:port, without a scheme.", _SERVERS_HINT)
    return tuple(servers)


def _topics(value: Any) -> Mapping[str, str]:
    topics = {"#": value} if isinstance(value, str) else value
    if not isinstance(topics, Mapping) or not topics:
        raise WrongValue("must be a Kafka topic, or a dict of them.", _TOPICS_HINT)
    for pattern, kafka_topic in topics.items():
        topic_pattern(pattern, _TOPICS_HINT)
        if not isinstance(kafka_topic, str) or not _KAFKA_TOPIC.match(kafka_topic):
            raise WrongValue(
                f"has no usable Kafka topic for {pattern!r}.",
                "Use at most 249 letters, digits, '.', '_' and '-'.",
            )
    return dict(topics)


def _config(value: Any) -> Mapping[str, Any]:
    if not isinstance(value, Mapping):
        raise WrongValue('must be a dict of properties: {"security.protocol": "SASL_SSL", …}.')
    for name in value:
        if name in _OWN:
            raise WrongValue(f"must not contain {name!r}: {_OWN[name]}.")
    return dict(value)


def _queue_name(value: Any) -> str:
    name = text(value)
    if not _KAFKA_TOPIC.match(name) or len(name) > 249 - _LONGEST_SUFFIX:
        raise WrongValue(
            "has a name that is not valid for a Kafka topic.",
            f"Use at most {249 - _LONGEST_SUFFIX} letters, digits, '.', '_' and '-'.",
        )
    return name


# Queues and their topics.

#: The topic configuration that keeps records forever. Dead letters must be kept until someone
#: handles them, but Kafka's default retention is seven days.
_FOR_EVER: Final = {"retention.ms": "-1", "retention.bytes": "-1", "cleanup.policy": "delete"}


@dataclass(frozen=True, slots=True)
class KafkaTopic:
    """A Kafka topic that ``outbox_topology`` should create."""

    name: str
    partitions: int | None = None
    """The number of partitions, or None to use the brokers' default."""
    config: Mapping[str, str] = field(default_factory=dict)
    max_message_bytes: int | None = None
    """The record size limit for a newly created topic, or None for the brokers' default. An
    existing topic with another limit is not reported as a conflict.
    """

    def __str__(self) -> str:
        return f"topic     {self.name}"


@dataclass(frozen=True, slots=True)
class GroupQueue(ConsumedQueue):
    """A queue on Kafka: a consumer group with its own retry and dead-letter topics."""

    events: tuple[str, ...] = ()
    """The Kafka topics from which this group reads new events. Other groups read them too."""

    @property
    def is_ordered(self) -> bool:
        """Whether a failed message blocks its partition until it is retried, which keeps the order.

        This is the case unless the queue has ``RETRY_DELAYS``.
        """
        return not self.retry_delays

    @property
    def entrance(self) -> str:
        """The Kafka topic that only this group reads, to which dead letters are requeued."""
        return f"{self.name}.retry"

    @property
    def topics(self) -> tuple[str, ...]:
        """The names of all Kafka topics that the group reads."""
        return (*self.events, self.entrance, *(name for _, name in self.wait_queues))


def queue_of(alias: str, options: KafkaOptions, name: str) -> GroupQueue:
    """Return the consumer group with this name, as configured in the publisher's ``QUEUES``.

    If the name is not configured, return a group that reads the topics of all declared consumers.

    :raises ImproperlyConfiguredOutbox: If the queue's options are invalid.
    """
    return valid(*read_group(alias, options, name))


def read_group(alias: str, options: KafkaOptions, name: str) -> tuple[GroupQueue, list[Problem]]:
    """Parse a queue's options, and return the queue and a list of (problem, hint) pairs."""
    reader = SettingsReader(options.queues.get(name, {}), f"{where(alias)}['QUEUES'][{name!r}]")
    read = read_queue(name, reader, ())
    reader.find_unknown()
    if not read["patterns"]:
        read["patterns"] = tuple(
            dict.fromkeys(each for consumer in all_consumers() for each in consumer.patterns)
        )
    events = options.topics_with(read["patterns"])
    if read["patterns"] and not events:
        reader.add(
            f"The queue {name!r} handles {', '.join(read['patterns'])}, but"
            f" {where(alias)}['TOPICS'] has no Kafka topic for these events.",
            "TOPICS must also list the Kafka topics of events that other services publish.",
        )
    return GroupQueue(**read, events=events), reader.problems


def topics_of(alias: str, options: KafkaOptions) -> Iterator[KafkaTopic]:
    """Yield every Kafka topic that the publisher and its queues need.

    :raises ImproperlyConfiguredOutbox: If a queue's options are invalid.
    """
    for name in dict.fromkeys(options.topics.values()):
        yield KafkaTopic(name, options.partitions)
    for each in options.queues:
        queue = queue_of(alias, options, each)
        for name in (queue.entrance, *(name for _, name in queue.wait_queues)):
            yield KafkaTopic(name, options.partitions)
        yield KafkaTopic(queue.dead_letter_queue, 1, _FOR_EVER)
