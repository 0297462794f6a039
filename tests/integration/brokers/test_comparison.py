"""``outbox_topology --compare``: what leads nowhere, from event types to consumers."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from io import StringIO
from typing import Any
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.event_types import event_type
from django_outbox.event_types.registry import forget_event_type
from tests.support.rabbitmq import Node

Settings = Callable[..., None]
TOPICS = ("invoice.issued", "invoice.paid", "parcel.sent")
FOREIGN = (
    "The consumer 'search' handles 'product.*', which matches no event type of this project."
    " Either another service sends it, or it is misspelt."
)


def unwanted(queue: str) -> str:
    return (
        f"The queue {queue!r} receives 'invoice.paid', which no consumer handles. These messages"
        f" are moved to the dead-letter queue '{queue}.dead'."
    )


@pytest.fixture(autouse=True)
def project() -> Iterator[None]:
    """Three event types, and two consumers, of which one waits for another service."""
    for topic in TOPICS:
        event_type(topic)(type("Event", (), {"schema": {"type": "object"}}))
    with isolated_registry():
        consumer("invoice.issued", name="ledger")(lambda message: None)
        consumer("product.*", name="search")(lambda message: None)
        yield
    for topic in TOPICS:
        forget_event_type(topic, 1)


def outbox(url: str, exchange: str, **topology: Any) -> dict[str, Any]:
    backend = "django_outbox.publishers.rabbitmq.RabbitMQPublisher"
    publisher = {"BACKEND": backend, "URL": url, "EXCHANGE": exchange}
    return {"PUBLISHERS": {"default": publisher}, "TOPOLOGY": topology}


def compared() -> list[str]:
    """What the command says, without its hints."""
    out = StringIO()
    call_command("outbox_topology", "--compare", stdout=out)
    return [line for line in out.getvalue().splitlines() if not line.startswith("  ")]


def test_topics_and_queues_of_kafka_are_compared_too(outbox_settings: Settings) -> None:
    publisher = {
        "BACKEND": "django_outbox.publishers.kafka.KafkaPublisher",
        "SERVERS": "kafka:9092",
        "TOPICS": {"invoice.*": "invoices", "product.#": "products"},
        "QUEUES": {"ledger": {"CONSUMERS": ["ledger"]}},
    }
    outbox_settings(PUBLISHERS={"default": publisher}, TOPOLOGY={})
    assert compared() == [
        "'parcel.sent' is routed to OUTBOX['PUBLISHERS']['default'], but its TOPICS option has no Kafka topic for it.",
        "The consumer 'search' handles 'product.*', but none of its queues is bound to that topic.",
        FOREIGN,
    ]


def test_without_a_broker_the_settings_are_compared_and_it_says_so(
    outbox_settings: Settings,
) -> None:
    queues = {"ledger": {"BINDINGS": ["invoice.*"]}, "old": {"BINDINGS": ["letter.#"]}}
    outbox_settings(**outbox("amqp://nobody.there", "events", QUEUES=queues))
    *found, note = compared()
    assert found == [
        "'parcel.sent' is published to the exchange 'events', but no queue is bound to that exchange for this topic.",
        unwanted("ledger"),
        "The queue 'old' is bound to letter.#, but no consumer handles any of these topics.",
        "The consumer 'search' handles 'product.*', but none of its queues is bound to that topic.",
        FOREIGN,
    ]
    assert "MANAGEMENT_URL" in note


def test_with_the_management_api_the_bindings_of_every_service_are_compared(
    rabbitmq_node: Node, outbox_settings: Settings
) -> None:
    broker, exchange = rabbitmq_node.broker, f"events.{uuid4().hex[:8]}"
    queues = {
        f"ledger.{exchange}": {"CONSUMERS": ["ledger"], "RETRY_DELAYS": [1]},
        f"search.{exchange}": {"CONSUMERS": ["search"], "PARTITIONS": 2},
    }
    address = f"http://127.0.0.1:{rabbitmq_node.management_port}"
    outbox_settings(**outbox(broker.url, exchange, QUEUES=queues, MANAGEMENT_URL=address))
    call_command("outbox_topology", stdout=StringIO())
    parcels = broker.queue(exchange, "parcel.#")  # another service's
    assert compared() == [
        f"'invoice.paid' is published to the exchange '{exchange}', but no queue is bound to that exchange for this topic.",
        FOREIGN,
    ]
    # What an earlier version of the settings asked for is still there.
    broker.channel.queue_bind(f"ledger.{exchange}", exchange, "invoice.*")
    assert compared() == [
        unwanted(f"ledger.{exchange}"),
        FOREIGN,
    ]
    broker.channel.queue_delete(parcels)
    wrong = address.replace("//", "//guest:wrong@")
    outbox_settings(**outbox(broker.url, exchange, QUEUES=queues, MANAGEMENT_URL=wrong))
    with pytest.raises(CommandError, match="refused the user name or the password") as refused:
        compared()
    assert f"127.0.0.1:{rabbitmq_node.management_port}" in str(refused.value)
    assert "wrong" not in str(refused.value)


def test_an_address_where_nobody_listens_is_named(outbox_settings: Settings) -> None:
    with socket.socket() as silent:  # bound and not listening: it refuses every connection
        silent.bind(("127.0.0.1", 0))
        at = f"127.0.0.1:{silent.getsockname()[1]}"
        outbox_settings(**outbox("amqp://broker", "events", MANAGEMENT_URL=f"http://{at}"))
        with pytest.raises(CommandError, match=f"cannot be read from {at}: connection refused"):
            compared()
