"""The ``Broker`` implementation through which commands, checks and the admin use Kafka.

Modules that need confluent-kafka are imported lazily, so that the system checks run without it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NoReturn

from django_outbox.brokers.debezium.logs import heartbeat_topic
from django_outbox.brokers.kafka.options import (
    GroupQueue,
    KafkaTopic,
    queue_of,
    read_group,
    topics_of,
    valid_options,
    where,
)
from django_outbox.brokers.kafka.records import CONTENT_TYPE, PREFIX
from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.exceptions import ImproperlyConfiguredOutbox, NoQueueOfConsumer
from django_outbox.messages import JSON_CONTENT_TYPE
from django_outbox.messages.routing import Kind, Routes
from django_outbox.publishers.broker import (
    Bindings,
    Broker,
    ConnectorTarget,
    Finding,
    QueueMonitor,
    Requirement,
)
from django_outbox.transports import Worker
from django_outbox.transports.dead_letters import MovableStore
from django_outbox.transports.queues import consumers_of

#: Bytes that a record needs in addition to payload and headers: its key, CloudEvents attributes and framing.
_RECORD_OVERHEAD: Final = 16 * 1024
#: The default ``buffer.memory`` of Kafka's Java producer, which also limits the size of one record.
_JAVA_BUFFER: Final = 32 * 1024 * 1024


class KafkaBroker(Broker):
    """The Kafka cluster that one publisher is configured for."""

    transport = "kafka"
    conflict_hint = (
        "Change existing topics with Kafka's own tools. Adding partitions moves aggregates"
        " between partitions, so let the consumers read everything first."
    )
    is_configured = True

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self._options = valid_options(alias, outbox_settings().publishers[alias].options)

    @property
    def address(self) -> str:
        """The addresses of the bootstrap servers, to show in error messages and reports."""
        return self._options.address

    def queues(self) -> list[GroupQueue]:
        """Return the configured queues. On Kafka, each queue is a consumer group."""
        return [queue_of(self.alias, self._options, name) for name in self._options.queues]

    def declare(self, *, dry_run: bool) -> Iterator[Finding[object]]:
        """Create the missing Kafka topics, unless ``dry_run``, and yield each topic's state."""
        from django_outbox.brokers.kafka.topology import declare

        return declare(self._topics(), self._options, dry_run=dry_run)

    def _topics(self) -> Iterator[KafkaTopic]:
        """Yield the Kafka topics that the publisher and its queues need.

        If Debezium publishes to this cluster, its heartbeat topic is included, and the topics that
        it writes to get a size limit that fits the largest message.
        """
        routes = outbox_settings().routes.of_kind(Kind.DEBEZIUM)
        from_debezium = self._connector_topics(routes)
        for topic in topics_of(self.alias, self._options):
            is_affected = topic.name in from_debezium
            yield replace(topic, max_message_bytes=_largest_record()) if is_affected else topic
        if from_debezium:
            yield KafkaTopic(heartbeat_topic(outbox_alias()))

    def _connector_topics(self, routes: Routes) -> tuple[str, ...]:
        """Return the Kafka topics of this publisher to which Debezium sends these routes' events."""
        patterns = [route.pattern for route in routes.routes if route.publisher == self.alias]
        return self._options.topics_with(patterns)

    def bindings(self, published: Mapping[str, str], *, ask_broker: bool) -> Bindings:
        """Return the configured consumer groups, and the event topics that are unroutable.

        An event topic is unroutable if the ``TOPICS`` option does not map it to a Kafka topic.
        ``published`` maps each event topic to the alias of its publisher, and only this publisher's
        topics are checked. ``ask_broker`` is ignored, because Kafka has no bindings to ask for.
        """
        unroutable = {
            topic: (
                f"{topic!r} is routed to {where(alias)}, but its TOPICS option has no Kafka topic"
                " for it."
            )
            for topic, alias in published.items()
            if alias == self.alias and self._options.topic_for(topic) is None
        }
        return Bindings(where(self.alias), unroutable, self.queues())

    def receiver(
        self,
        queues: Sequence[str],
        consumers: Sequence[str],
        prefetch: int,
        on_turn: Callable[[], object],
    ) -> Worker:
        """Return a worker that reads one queue, which on Kafka is a consumer group.

        It runs the named ``consumers``, or all consumers of the queue if none is named. Raise
        ``ImproperlyConfiguredOutbox`` if ``queues`` has several names or ``prefetch`` is out of
        range.
        """
        from django_outbox.brokers.kafka.source import KafkaSource

        if len(queues) > 1:
            raise ImproperlyConfiguredOutbox(
                "On Kafka, a queue is a consumer group, and a process can join only one. Start a"
                " separate process for each --queue."
            )
        if not 1 <= prefetch <= 10_000_000:
            raise ImproperlyConfiguredOutbox("The prefetch must be between 1 and 10,000,000.")
        groups = [queue_of(self.alias, self._options, name) for name in queues]
        readers = consumers_of(groups, consumers, where(self.alias))
        source = KafkaSource(self._options, groups[0], where(self.alias), prefetch)
        return Worker(source, readers, on_turn=on_turn)

    def monitor(self, unlisted: Sequence[str]) -> QueueMonitor:
        """Return an object that reads the lag of the consumer groups.

        ``unlisted`` names groups to include although they are not in the settings.
        """
        from django_outbox.brokers.kafka.monitor import KafkaMonitor

        others = [read_group(self.alias, self._options, name)[0] for name in unlisted]
        return KafkaMonitor([*self.queues(), *others], self._options)

    def dead_letters(self) -> MovableStore:
        """Return the object that lists, requeues and discards dead letters."""
        from django_outbox.brokers.kafka.dead_letters import KafkaDeadLetters

        return KafkaDeadLetters(self.queues(), self._options)

    def destination(self, consumer: str, queue: str) -> NoReturn:
        """Raise ``NoQueueOfConsumer``, because Kafka does not support a replay to one consumer.

        A new consumer group does not need a replay: it starts at the oldest stored event.
        """
        raise NoQueueOfConsumer(
            f"On Kafka, a new consumer needs no replay. Give {consumer!r} a queue of its own,"
            " which starts at the oldest event that Kafka still has."
        )

    def connector_target(self, routes: Routes) -> ConnectorTarget:
        """Return the Debezium settings for publishing to this publisher's Kafka topics.

        :raises ImproperlyConfiguredOutbox: If the ``TOPICS`` option has neither ``"#"`` nor the
            exact pattern of each route.
        """
        options = self._options
        for route in routes.routes:
            if not {"#", route.pattern} & options.topics.keys():
                raise ImproperlyConfiguredOutbox(
                    f"{where(self.alias)}['TOPICS'] may lack a Kafka topic for some events that"
                    f" match {route.pattern!r}, and such an event would stop the connector. Add"
                    " this pattern, or '#'."
                )
        sink = {"type": "kafka", "kafka.producer.bootstrap.servers": ",".join(options.servers)}
        strings = "org.apache.kafka.common.serialization.StringSerializer"
        sink |= {f"kafka.producer.{part}.serializer": strings for part in ("key", "value")}
        if protocol := options.config.get("security.protocol"):
            sink["kafka.producer.security.protocol"] = str(protocol).upper()
        if mechanism := options.config.get("sasl.mechanism", options.config.get("sasl.mechanisms")):
            sink["kafka.producer.sasl.mechanism"] = str(mechanism)
            sink["kafka.producer.sasl.jaas.config"] = "${BROKER_JAAS_CONFIG}"
        producer = {"max.request.size": str(_largest_record())}
        if _largest_record() > _JAVA_BUFFER:
            producer["buffer.memory"] = str(2 * _largest_record())
        headers = {CONTENT_TYPE: JSON_CONTENT_TYPE}
        return ConnectorTarget(PREFIX, options.topics, sink, headers, producer)

    def connector_findings(self, routes: Routes) -> list[Requirement]:
        """Check that the Kafka topics to which Debezium writes exist, and return a result for each.

        The topics for events must also accept the largest message that can be enqueued.

        If Kafka uses ACLs, this needs Describe and DescribeConfigs on those topics and on the heartbeat
        topic.
        """
        from django_outbox.brokers.kafka.topology import size_limits

        events, heartbeats = self._connector_topics(routes), heartbeat_topic(outbox_alias())
        limits = size_limits([*events, heartbeats], self._options)
        found = []
        for name in (*events, heartbeats):
            if name not in limits:
                text = f"The Kafka topic {name} does not exist, or this user may not describe it."
                remedy = "Run manage.py outbox_topology. A missing topic blocks the connector."
                found.append(Requirement(text, remedy))
            elif name == heartbeats:
                found.append(Requirement(f"The Kafka topic {name} exists."))
            else:
                found.append(_size_requirement(name, limits[name]))
        return found


def _largest_record() -> int:
    return outbox_settings().max_message_bytes + _RECORD_OVERHEAD


def _size_requirement(topic: str, limit: int | None) -> Requirement:
    needed = _largest_record()
    if limit is None:
        return Requirement(
            f"Could not read max.message.bytes of the Kafka topic {topic}. It must be at least {needed}.",
            is_verified=False,
        )
    text = f"The Kafka topic {topic} accepts records of up to {limit} bytes."
    if limit >= needed:
        return Requirement(text)
    return Requirement(
        f"{text} A larger message can be enqueued, and would stop the connector.",
        f"Set the topic's max.message.bytes to {needed}, or lower OUTBOX['MAX_MESSAGE_BYTES'] by"
        f" {needed - limit}.",
    )
