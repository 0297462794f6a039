"""The options of a Kafka cluster, and the queues and topics that they describe.

A queue on Kafka is a consumer group, with topics of its own::

    TOPICS, for all groups --> group "ledger" --given up--> ledger.dead
                                  ^ |
                                  | | only with RETRY_DELAYS, where order need not be kept
                  after the delay | v
                              ledger.retry.10s       ledger.retry: dead letters that are requeued

No client is loaded.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final

from django_outbox.conf import (
    Problem,
    SettingsReader,
    WrongValue,
    seconds,
    settings_error,
    text,
    whole,
)
from django_outbox.consumers.queues import ConsumedQueue, queues_by_name, read_queue
from django_outbox.consumers.registry import all_consumers
from django_outbox.routing import matches, overlap, pattern_regex

DEFAULT_CONFIRM_TIMEOUT: Final = timedelta(seconds=20)
_SERVERS_HINT: Final = "Write 'host:9092', or a list of them."
_TOPICS_HINT: Final = (
    "Name one Kafka topic for all ('domain.events'), or a dict, topic pattern -> Kafka topic, of which"
    ' the first match counts: {"invoice.*": "invoices", "#": "others"}.'
)
#: What the publisher sets itself, and what would be lost if somebody else did.
_OWN: Final = {
    "bootstrap.servers": "it is the option SERVERS",
    "metadata.broker.list": "it is the option SERVERS",
    "delivery.timeout.ms": "it is the option CONFIRM_TIMEOUT",
    "message.timeout.ms": "it is the option CONFIRM_TIMEOUT",
    "enable.idempotence": "without it a retry of the client reorders or doubles messages",
    "acks": "a message would count as published that not every in-sync replica has",
    "request.required.acks": "a message would count as published that not every in-sync replica has",
    "transactional.id": "the outbox's lease and the inbox do what Kafka's transactions would",
    "dr_cb": "the publisher reads the delivery reports",
    "on_delivery": "the publisher reads the delivery reports",
    "logger": "the client's log goes to the logger django_outbox.publishers.kafka",
}
#: https://kafka.apache.org: letters, digits, dot, underscore and hyphen, at most 249.
_KAFKA_TOPIC: Final = re.compile(r"[A-Za-z0-9._-]{1,249}\Z")
#: What the topics around a queue have behind its name.
_LONGEST_SUFFIX: Final = len(".retry.86400s")
#: Milliseconds after which the brokers take a silent consumer for dead: librdkafka's default.
_SESSION_MS: Final = 45_000
#: The largest max.poll.interval.ms that librdkafka accepts.
_DAY_MS: Final = 86_400_000
#: A broker is there, and no connection came about: an outage that mostly a person has to end.
HANDSHAKE_ADVICE: Final = {
    "_AUTHENTICATION": " (the login was refused: see the sasl.* properties of CONFIG)",
    "_SSL": " (TLS failed: see the certificates, and the ssl.* properties of CONFIG)",
}


@dataclass(frozen=True, slots=True)
class KafkaOptions:
    """The options of one publisher, read."""

    servers: tuple[str, ...]
    topics: Mapping[str, str]
    """Topic pattern -> Kafka topic, in order. Where events are, for both directions."""
    config: Mapping[str, Any] = field(repr=False)
    """Properties of librdkafka: TLS, SASL, compression, …"""
    confirm_timeout: float
    """Seconds."""
    partitions: int | None = None
    """Of topics that are made; None: as many as the brokers give them."""
    replication_factor: int | None = None
    queues: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """As they were written: ``read_group`` reads them."""

    @property
    def address(self) -> str:
        """The servers, for error messages."""
        return " or ".join(self.servers)

    def topic_for(self, topic: str) -> str | None:
        """The Kafka topic for an event's topic."""
        for pattern, kafka_topic in self.topics.items():
            if matches(pattern, topic):
                return kafka_topic
        return None

    def topics_with(self, patterns: Sequence[str]) -> tuple[str, ...]:
        """The Kafka topics that may hold events of topics under these patterns."""
        found: dict[str, None] = {}
        for wanted in patterns:
            for pattern, kafka_topic in self.topics.items():
                if overlap(pattern, wanted):
                    found[kafka_topic] = None
                if pattern == "#" or ("#" not in wanted and matches(pattern, wanted)):
                    break  # no event is left for those behind it
        return tuple(found)

    def consumer_config(self, group: str, timeout: float) -> dict[str, Any]:
        """The properties of a consumer. A call of a handler may take ``timeout`` seconds."""
        session_ms = self.config.get("session.timeout.ms", _SESSION_MS)
        config = {
            **self._connecting,
            # What a new group finds there is for it, and so is what came while all of its offsets expired.
            "auto.offset.reset": "earliest",
            "auto.commit.interval.ms": 1000,
            "max.poll.interval.ms": min(max(int(timeout * 1000), int(session_ms)), _DAY_MS),
            # Those who keep a partition go on with it while others are shared out.
            "partition.assignment.strategy": "cooperative-sticky",
            **self.config,
            "group.id": group,
            "enable.auto.commit": True,  # of what was stored:
            "enable.auto.offset.store": False,
        }
        if self.uses_consumer_protocol:  # the brokers assign the partitions
            del config["partition.assignment.strategy"]
        return config

    @property
    def uses_consumer_protocol(self) -> bool:
        """Whether ``group.protocol`` selects the protocol of Kafka 4, in which the brokers manage the group."""
        return str(self.config.get("group.protocol")).lower() == "consumer"

    def producer_config(self) -> dict[str, Any]:
        """The properties of a producer."""
        confirm_ms = int(self.confirm_timeout * 1000)
        return {
            # As Java clients do it, so that a key has one partition whoever writes it.
            "partitioner": "murmur2_random",
            "linger.ms": 5,
            # Not to wait for a topic that nobody makes until the message's own time is up.
            "topic.metadata.propagation.max.ms": confirm_ms // 4,
            # Back after an outage well within the time of the next messages.
            "reconnect.backoff.max.ms": max(confirm_ms // 10, 100),
            **self._connecting,
            **self.config,
            "enable.idempotence": True,
            "acks": "all",
            "delivery.timeout.ms": confirm_ms,
        }

    def admin_config(self) -> dict[str, Any]:
        """The properties of an admin client."""
        return {**self._connecting, **self.config}

    @property
    def _connecting(self) -> dict[str, Any]:
        # An outage is one line of ours, not one for each attempt to connect.
        return {"bootstrap.servers": ",".join(self.servers), "log_level": 2}


def properties(config: Mapping[str, Any]) -> Iterator[tuple[str, str, Any]]:
    """Yield each property as (the name as written, its plain name, its value).

    The client also accepts topic properties with the prefix ``topic.`` and inside ``default.topic.config``.
    """
    for written, value in config.items():
        if written == "default.topic.config" and isinstance(value, Mapping):
            yield from properties(value)
        else:
            yield written, str(written).removeprefix("topic."), value


def where(alias: str) -> str:
    """The place of a publisher in the settings."""
    return f"OUTBOX['PUBLISHERS'][{alias!r}]"


def read_options(
    alias: str, options: Mapping[str, Any]
) -> tuple[KafkaOptions | None, list[Problem]]:
    """The options in force, or None and all that is wrong with them as (problem, hint)."""
    reader = SettingsReader(options, where(alias))
    nothing: Mapping[str, Any] = {}
    read = KafkaOptions(
        servers=reader.read("SERVERS", _servers, (), required=_SERVERS_HINT),
        topics=reader.read("TOPICS", _topics, nothing, required=_TOPICS_HINT),
        config=reader.read("CONFIG", _config, nothing),
        confirm_timeout=reader.read(
            "CONFIRM_TIMEOUT", seconds, DEFAULT_CONFIRM_TIMEOUT.total_seconds()
        ),
        partitions=reader.read("PARTITIONS", whole(1), None),
        replication_factor=reader.read("REPLICATION_FACTOR", whole(1), None),
        queues=reader.read("QUEUES", queues_by_name(_queue_name), nothing),
    )
    reader.find_unknown()
    return (None if reader.problems else read), reader.problems


def valid_options(alias: str, options: Mapping[str, Any]) -> KafkaOptions:
    """The options in force. Raises ``ImproperlyConfiguredOutbox`` naming every one that is wrong."""
    read, problems = read_options(alias, options)
    if read is None:
        raise settings_error(problems)
    return read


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
        try:
            pattern_regex(pattern if isinstance(pattern, str) else "")
        except ValueError as error:
            raise WrongValue(f"is wrong: {error}", _TOPICS_HINT) from None
        if not isinstance(kafka_topic, str) or not _KAFKA_TOPIC.match(kafka_topic):
            raise WrongValue(
                f"has no usable Kafka topic for {pattern!r}.",
                "Letters, digits, '.', '_' and '-', at most 249 of them.",
            )
    return dict(topics)


def _config(value: Any) -> Mapping[str, Any]:
    if not isinstance(value, Mapping):
        raise WrongValue('must be a dict of properties: {"security.protocol": "SASL_SSL", …}.')
    for name in value:
        if name in _OWN:
            raise WrongValue(f"must not hold {name!r}: {_OWN[name]}.")
    return dict(value)


def _queue_name(value: Any) -> str:
    name = text(value)
    if not _KAFKA_TOPIC.match(name) or len(name) > 249 - _LONGEST_SUFFIX:
        raise WrongValue(
            "has a name that no Kafka topic can have.",
            f"Letters, digits, '.', '_' and '-', at most {249 - _LONGEST_SUFFIX} of them.",
        )
    return name


# Queues, and their topics.

#: Letters wait for a person. Kafka deletes after seven days unless it is told otherwise.
_FOR_EVER: Final = {"retention.ms": "-1", "retention.bytes": "-1", "cleanup.policy": "delete"}


@dataclass(frozen=True, slots=True)
class KafkaTopic:
    """A topic that should exist."""

    name: str
    partitions: int | None = None
    """None: as many as the brokers give it."""
    config: Mapping[str, str] = field(default_factory=dict)
    max_message_bytes: int | None = None
    """The size limit to create it with. An existing topic with another limit is not a conflict."""

    def __str__(self) -> str:
        return f"topic     {self.name}"


@dataclass(frozen=True, slots=True)
class GroupQueue(ConsumedQueue):
    """A consumer group, and the topics that belong to it alone."""

    events: tuple[str, ...] = ()
    """The Kafka topics that it shares with other groups."""

    @property
    def is_ordered(self) -> bool:
        """Unless there are topics to wait in, a message that fails waits in its place."""
        return not self.retry_delays

    @property
    def entrance(self) -> str:
        """The topic by which a message gets to this group and no other."""
        return f"{self.name}.retry"

    @property
    def topics(self) -> tuple[str, ...]:
        """All that the group reads."""
        return (*self.events, self.entrance, *(name for _, name in self.wait_queues))


def queue_of(alias: str, options: KafkaOptions, name: str) -> GroupQueue:
    """The queue of this name; one that is not configured is for all consumers.

    Raises ``ImproperlyConfiguredOutbox`` where its options are wrong.
    """
    queue, problems = read_group(alias, options, name)
    if problems:
        raise settings_error(problems)
    return queue


def read_group(alias: str, options: KafkaOptions, name: str) -> tuple[GroupQueue, list[Problem]]:
    """The queue, and all that is wrong with its options as (problem, hint)."""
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
            f"The queue {name!r} is for {', '.join(read['patterns'])}, and {where(alias)}['TOPICS'] has no"
            " Kafka topic for any of it.",
            "TOPICS says where events are, also those of other services.",
        )
    return GroupQueue(**read, events=events), reader.problems


def topics_of(alias: str, options: KafkaOptions) -> Iterator[KafkaTopic]:
    """Every topic that publishing and receiving need. Raises ``ImproperlyConfiguredOutbox``."""
    for name in dict.fromkeys(options.topics.values()):
        yield KafkaTopic(name, options.partitions)
    for each in options.queues:
        queue = queue_of(alias, options, each)
        for name in (queue.entrance, *(name for _, name in queue.wait_queues)):
            yield KafkaTopic(name, options.partitions)
        yield KafkaTopic(queue.dead_letter_queue, 1, _FOR_EVER)
