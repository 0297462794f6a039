"""The configuration of Debezium's connector, made of this project's database, routes and publisher.

Its outbox event router makes a message of each row: the payload is the body as it is stored, and each column a header.
That is a CloudEvent in binary mode, as docs/reference/wire-format.md has it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass

from django_outbox.cloudevents import PACKED_HEADERS, SPECVERSION
from django_outbox.conf import outbox_settings
from django_outbox.databases.capturing import Log
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.kafka import options as kafka
from django_outbox.kafka.publisher import KafkaPublisher
from django_outbox.kafka.records import CONTENT_TYPE, PREFIX
from django_outbox.messages import JSON_CONTENT_TYPE
from django_outbox.policies import PublisherConfig
from django_outbox.publishers.registry import publisher_class
from django_outbox.rabbitmq import publisher as rabbitmq
from django_outbox.routing import Kind, Routes, pattern_regex

#: Column -> CloudEvents attributes.
_ATTRIBUTES = {
    "message_id": ("id",),
    "topic": ("type",),
    "schema_version": ("schemaversion",),
    "created_at": ("time",),
    "aggregate_id": ("subject", "partitionkey"),
    "aggregate_type": ("aggregatetype",),
    "sequence": ("sequence",),
    "correlation_id": ("correlationid",),
    "causation_id": ("causationid",),
    "headers": (PACKED_HEADERS,),
}
_SMT = "org.apache.kafka.connect.transforms"
_STRINGS = "org.apache.kafka.connect.storage.StringConverter"
_PARTS = ("key", "value", "header")
#: The prefix of a topic that no RegexRouter has mapped to a Kafka topic yet.
_UNROUTED = "outbox:"


@dataclass(frozen=True, slots=True)
class ConnectorTarget:
    """Where the routes have Debezium publish to, and what Debezium Server is told of it."""

    prefix: str
    """The prefix of the CloudEvents headers."""
    topics: Mapping[str, str]
    """Topic pattern -> Kafka topic; empty: the topic itself is the routing key."""
    sink: Mapping[str, str]

    @property
    def is_kafka(self) -> bool:
        """Whether Kafka Connect, which writes to nothing else, can run the connector."""
        return bool(self.topics)


def destination() -> ConnectorTarget:
    """The publisher of the routes that Debezium publishes.

    Raises ``ImproperlyConfiguredOutbox`` where there is none, or Debezium cannot do what it does.
    """
    settings = outbox_settings()
    routes = settings.routes.of_kind(Kind.DEBEZIUM)
    if not routes.routes:
        raise ImproperlyConfiguredOutbox(
            "No route of OUTBOX['ROUTES'] says 'published_by': 'debezium': there is nothing for a connector."
        )
    alias = routes.routes[0].publisher
    config = settings.publishers[alias]
    backend = publisher_class(config.backend)
    if issubclass(backend, rabbitmq.RabbitMQPublisher):
        return _to_rabbitmq(alias, config)
    if issubclass(backend, KafkaPublisher):
        return _to_kafka(alias, config, routes)
    raise ImproperlyConfiguredOutbox(
        f"OUTBOX['ROUTES'] has Debezium publish to {alias!r}, a {backend.__name__}: it reaches RabbitMQ and Kafka."
    )


def _to_rabbitmq(alias: str, config: PublisherConfig) -> ConnectorTarget:
    read, problems = rabbitmq.read_options(alias, config.options)
    if problems:
        raise ImproperlyConfiguredOutbox("\n".join(problem for problem, _ in problems))
    address = read.connection.addresses[0]
    sink = {
        "type": "rabbitmq",
        "rabbitmq.connection.host": address.host,
        "rabbitmq.connection.port": str(address.port),
        "rabbitmq.connection.virtual.host": read.connection.virtual_host or address.virtual_host,
        "rabbitmq.connection.username": address.username,
        "rabbitmq.connection.password": "${BROKER_PASSWORD}",
        "rabbitmq.exchange": read.exchange,
        "rabbitmq.routingKey.source": "topic",
    }
    if address.tls:
        checked = ("ssl.enabled", "ssl.validate.server.certificate", "ssl.verify.hostname")
        sink |= {f"rabbitmq.connection.{name}": "true" for name in checked}
    return ConnectorTarget("ce-", {}, sink)


def _to_kafka(alias: str, config: PublisherConfig, routes: Routes) -> ConnectorTarget:
    read, problems = kafka.read_options(alias, config.options)
    if read is None:
        raise ImproperlyConfiguredOutbox("\n".join(problem for problem, _ in problems))
    for route in routes.routes:
        if not {"#", route.pattern} & read.topics.keys():
            raise ImproperlyConfiguredOutbox(
                f"OUTBOX['PUBLISHERS'][{alias!r}]['TOPICS'] may lack a Kafka topic for some of"
                f" {route.pattern!r}, at which the connector would stop. Add this pattern, or '#'."
            )
    sink = {"type": "kafka", "kafka.producer.bootstrap.servers": ",".join(read.servers)}
    strings = "org.apache.kafka.common.serialization.StringSerializer"
    sink |= {f"kafka.producer.{part}.serializer": strings for part in ("key", "value")}
    if protocol := read.config.get("security.protocol"):
        sink["kafka.producer.security.protocol"] = str(protocol).upper()
    if mechanism := read.config.get("sasl.mechanism", read.config.get("sasl.mechanisms")):
        sink["kafka.producer.sasl.mechanism"] = str(mechanism)
        sink["kafka.producer.sasl.jaas.config"] = "${BROKER_JAAS_CONFIG}"
    return ConnectorTarget(PREFIX, read.topics, sink)


def connect_json(log: Log, to: ConnectorTarget) -> str:
    """The connector as Kafka Connect takes it, by POST to ``/connectors``."""
    history: dict[str, str] = {}
    if "publication.name" not in log.connector:
        history = {
            "schema.history.internal.kafka.bootstrap.servers": to.sink[
                "kafka.producer.bootstrap.servers"
            ],
            "schema.history.internal.kafka.topic": f"{log.name}.schema-history",
        }
    config = {
        **log.connector,
        "database.password": "${env:DATABASE_PASSWORD}",
        **history,
        **{f"{part}.converter": _STRINGS for part in _PARTS},
        **_transforms(to),
    }
    return json.dumps({"name": log.name, "config": config}, indent=2, ensure_ascii=False)


def server_properties(log: Log, to: ConnectorTarget) -> str:
    """The ``application.properties`` of Debezium Server."""
    source = {
        **log.connector,
        "database.password": "${DATABASE_PASSWORD}",
        "offset.storage.file.filename": "data/offsets.dat",
        "offset.flush.interval.ms": "1000",
    }
    if "publication.name" not in log.connector:
        source |= {
            "schema.history.internal": "io.debezium.storage.file.history.FileSchemaHistory",
            "schema.history.internal.file.filename": "data/schema-history.dat",
        }
    formats = {f"{part}": "json" for part in _PARTS} | {
        f"{part}.class": _STRINGS for part in _PARTS
    }
    properties = {
        **{f"debezium.sink.{name}": value for name, value in to.sink.items()},
        **{f"debezium.source.{name}": value for name, value in source.items()},
        **{f"debezium.format.{name}": value for name, value in formats.items()},
        **{f"debezium.{name}": value for name, value in _transforms(to).items()},
    }
    return "\n".join(f"{name}={value}".replace("\\", "\\\\") for name, value in properties.items())


def _transforms(to: ConnectorTarget) -> dict[str, str]:
    placement = ",".join(
        f"{column}:header:{to.prefix}{name}"
        for column, names in _ATTRIBUTES.items()
        for name in names
    )
    chain: dict[str, dict[str, str]] = {
        "outbox": {
            "type": "io.debezium.transforms.outbox.EventRouter",
            "table.field.event.id": "message_id",
            "table.field.event.key": "aggregate_id",
            "table.field.event.payload": "payload",
            "table.fields.additional.placement": placement,
            "route.by.field": "topic",
            "route.topic.regex": "(.*)",
            "route.topic.replacement": "$1",
        },
        # Drop the router's "id" header: it would hide a header of that name that the producer set.
        "id": {"type": f"{_SMT}.DropHeaders", "headers": "id"},
    }
    constant = {
        f"{to.prefix}specversion": SPECVERSION,
        f"{to.prefix}source": outbox_settings().source,
    }
    if to.topics:
        constant[CONTENT_TYPE] = JSON_CONTENT_TYPE
        chain["outbox"]["route.topic.replacement"] = f"{_UNROUTED}$1"
    for header, value in constant.items():
        chain[header.removeprefix(to.prefix)] = {
            "type": f"{_SMT}.InsertHeader",
            "header": header,
            "value.literal": value,
        }
    for number, (pattern, topic) in enumerate(to.topics.items()):
        chain[f"topic{number}"] = {
            "type": f"{_SMT}.RegexRouter",
            "regex": f"{_UNROUTED}{pattern_regex(pattern)[1:-1]}",
            "replacement": topic,
        }
    return {
        "transforms": ",".join(chain),
        **{
            f"transforms.{name}.{option}": value
            for name, options in chain.items()
            for option, value in options.items()
        },
    }
