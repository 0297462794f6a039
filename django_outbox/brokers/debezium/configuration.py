"""Generate the Debezium connector's configuration from the database, routes and publisher.

Debezium's outbox event router turns each row into a message. The stored payload becomes the body,
and the other columns become headers. The result is a CloudEvent in binary mode, as described in
docs/reference/wire-format.md.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

from django_outbox.brokers.debezium.logs import Log
from django_outbox.conf import outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.cloudevents import PACKED_HEADERS, SPECVERSION
from django_outbox.messages.routing import Kind, Routes, pattern_regex
from django_outbox.publishers.broker import Broker, BrokerUnavailable, ConnectorTarget, Requirement
from django_outbox.publishers.registry import broker_of, publisher_class

#: Maps each outbox column to the CloudEvents attributes that Debezium sends it as.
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


def connector_target() -> ConnectorTarget:
    """Return the broker settings that the Debezium connector needs to publish the routes that use it.

    :raises ImproperlyConfiguredOutbox: If no route uses Debezium, or if Debezium does not support
        the routes' publisher.
    """
    broker, routes = _broker_and_routes()
    return broker.connector_target(routes)


def broker_findings() -> Sequence[Requirement]:
    """Check whether the broker meets the connector's requirements, and return a ``Requirement`` for
    each check. An unreachable broker is returned as a failed check.

    :raises ImproperlyConfiguredOutbox: If Debezium cannot publish the configured routes.
    """
    if not outbox_settings().routes.of_kind(Kind.DEBEZIUM).routes:
        text = "No route has 'published_by': 'debezium', so the broker is not checked."
        return [Requirement(text, is_verified=False)]
    broker, routes = _broker_and_routes()
    broker.connector_target(routes)  # refuses routes that the connector cannot publish
    try:
        return broker.connector_findings(routes)
    except BrokerUnavailable as error:
        return [Requirement(str(error), "Make sure that the broker is running and reachable.")]


def _broker_and_routes() -> tuple[Broker, Routes]:
    settings = outbox_settings()
    routes = settings.routes.of_kind(Kind.DEBEZIUM)
    if not routes.routes:
        raise ImproperlyConfiguredOutbox(
            "No route in OUTBOX['ROUTES'] has 'published_by': 'debezium', so there is no"
            " connector to configure. To set up the connector before you deploy the route,"
            " run this command with the new settings."
        )
    alias = routes.routes[0].publisher
    if broker := broker_of(alias):
        return broker, routes
    backend = publisher_class(settings.publishers[alias].backend)
    raise ImproperlyConfiguredOutbox(
        f"A route in OUTBOX['ROUTES'] uses Debezium with the publisher {alias!r}, which"
        f" is a {backend.__name__}. Debezium can publish only to RabbitMQ and Kafka."
        " Change the route's publisher."
    )


def connect_json(log: Log, to: ConnectorTarget) -> str:
    """Return the Debezium connector's configuration as JSON for Kafka Connect's ``POST /connectors``.

    ``log`` describes the database log that the connector reads, and ``to`` the broker it publishes
    to.
    """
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
        **{f"producer.override.{name}": value for name, value in to.producer.items()},
        **{f"{part}.converter": _STRINGS for part in _PARTS},
        **_transforms(to),
    }
    return json.dumps({"name": log.name, "config": config}, indent=2, ensure_ascii=False)


def server_properties(log: Log, to: ConnectorTarget) -> str:
    """Return the contents of the ``application.properties`` file for Debezium Server.

    ``log`` describes the database log that Debezium reads, and ``to`` the broker it publishes to.
    """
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
    formats = dict.fromkeys(_PARTS, "json") | {f"{part}.class": _STRINGS for part in _PARTS}
    properties = {
        **{f"debezium.sink.{name}": value for name, value in to.sink.items()},
        **{f"debezium.sink.kafka.producer.{name}": value for name, value in to.producer.items()},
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
        **to.headers,
    }
    if to.topics:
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
