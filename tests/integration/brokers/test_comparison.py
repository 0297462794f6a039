"""``outbox_topology --compare``: what leads nowhere, from event types to consumers."""

from __future__ import annotations

import re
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
from tests.support.rabbitmq import Node
from tests.support.registries import forget_event_type

Settings = Callable[..., None]
TOPICS = ("invoice.issued", "invoice.paid", "parcel.sent")
FOREIGN = ["search", "product.*"]


def unwanted(queue: str) -> list[str]:
    return [queue, "invoice.paid", f"{queue}.dead"]


def names_in(lines: list[str]) -> list[list[str]]:
    """The quoted names of each line: topics, queues, exchanges and consumers."""
    return [re.findall(r"'([^']+)'", line) for line in lines]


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
    found = compared()
    assert names_in(found) == [["parcel.sent", "PUBLISHERS", "default"], FOREIGN, FOREIGN]
    assert "TOPICS" in found[0]
    assert "bound" in found[1]
    assert "event type" in found[2]


def test_without_a_broker_the_settings_are_compared_and_it_says_so(
    outbox_settings: Settings,
) -> None:
    queues = {"ledger": {"BINDINGS": ["invoice.*"]}, "old": {"BINDINGS": ["letter.#"]}}
    outbox_settings(**outbox("amqp://nobody.there", "events", QUEUES=queues))
    *found, note = compared()
    assert names_in(found) == [
        ["parcel.sent", "events"],
        unwanted("ledger"),
        ["old"],
        FOREIGN,
        FOREIGN,
    ]
    assert "letter.#" in found[2]
    assert "bound" in found[3]
    assert "event type" in found[4]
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
    assert names_in(compared()) == [["invoice.paid", exchange], FOREIGN]
    # What an earlier version of the settings asked for is still there.
    broker.channel.queue_bind(f"ledger.{exchange}", exchange, "invoice.*")
    assert names_in(compared()) == [unwanted(f"ledger.{exchange}"), FOREIGN]
    broker.channel.queue_delete(parcels)
    wrong = address.replace("//", "//guest:wrong@")
    outbox_settings(**outbox(broker.url, exchange, QUEUES=queues, MANAGEMENT_URL=wrong))
    with pytest.raises(CommandError, match="password") as refused:
        compared()
    assert f"127.0.0.1:{rabbitmq_node.management_port}" in str(refused.value)
    assert "wrong" not in str(refused.value)


def test_an_address_where_nobody_listens_is_named(outbox_settings: Settings) -> None:
    with socket.socket() as silent:  # bound and not listening: it refuses every connection
        silent.bind(("127.0.0.1", 0))
        at = f"127.0.0.1:{silent.getsockname()[1]}"
        outbox_settings(**outbox("amqp://broker", "events", MANAGEMENT_URL=f"http://{at}"))
        with pytest.raises(CommandError, match=f"{at}: .*refused"):
            compared()
