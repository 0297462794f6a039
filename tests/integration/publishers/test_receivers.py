"""Which broker consumers receive from. Nothing is connected to."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

pytest.importorskip("confluent_kafka", reason="the Kafka client is not installed")

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.exceptions import ImproperlyConfiguredOutbox, NoQueueOfConsumer
from django_outbox.operations.dead_letters.brokers import dead_letters
from django_outbox.operations.messages.replay_to_consumer import destination_of
from django_outbox.publishers.console import ConsolePublisher
from django_outbox.publishers.registry import receiver_for
from django_outbox.transports.dead_letters import SeveralStores

KAFKA = {
    "BACKEND": "django_outbox.publishers.kafka.KafkaPublisher",
    "SERVERS": "kafka:9092",
    "TOPICS": {"invoice.*": "invoices", "#": "others"},
    "QUEUES": {"ledger": {"CONSUMERS": ["ledger"]}},
}
RABBITMQ = {
    "BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher",
    "URL": "amqp://rabbitmq",
    "EXCHANGE": "events",
}
PRINTS = {"BACKEND": "django_outbox.publishers.console.ConsolePublisher"}


@pytest.fixture(autouse=True)
def consumers() -> Iterator[None]:
    with isolated_registry():
        consumer("invoice.issued", name="ledger")(lambda message: None)
        consumer("product.*", name="search")(lambda message: None)
        yield


def test_by_default_it_is_the_broker_of_the_default_publisher(
    outbox_settings: Callable[..., None],
) -> None:
    outbox_settings(PUBLISHERS={"default": KAFKA, "other": RABBITMQ, "console": PRINTS})
    receiver = receiver_for(["ledger"])
    assert receiver.source.name == "ledger (invoices, ledger.retry)"
    assert [each.name for each in receiver.consumers] == ["ledger"]
    assert receiver_for(["ledger", "tasks"], publisher="other").source.name == "ledger, tasks"
    assert receiver_for(["new"]).source.name == "new (invoices, others, new.retry)"


def test_a_topology_that_connects_by_itself_is_rabbitmqs(
    outbox_settings: Callable[..., None],
) -> None:
    outbox_settings(PUBLISHERS={"default": KAFKA}, TOPOLOGY={"URL": "amqp://rabbitmq"})
    assert receiver_for(["ledger"]).source.name == "ledger"
    assert receiver_for(["ledger"], publisher="default").source.name.startswith("ledger (")


@pytest.mark.parametrize(
    ("queues", "publisher", "said"),
    [
        (["ledger"], "nobody", "has no 'nobody'. Known: console, default"),
        (["ledger"], "console", "publisher 'console'"),
        (["ledger", "search"], "", "for each --queue"),
    ],
)
def test_what_cannot_be_received_from_is_said(
    outbox_settings: Callable[..., None], queues: list[str], publisher: str, said: str
) -> None:
    outbox_settings(PUBLISHERS={"default": KAFKA, "console": PRINTS})
    with pytest.raises(ImproperlyConfiguredOutbox, match=said):
        receiver_for(queues, publisher=publisher)


def test_a_replay_to_a_new_consumer_says_what_kafka_does_by_itself(
    outbox_settings: Callable[..., None],
) -> None:
    outbox_settings(PUBLISHERS={"default": KAFKA})
    with pytest.raises(NoQueueOfConsumer, match=r"Kafka.*'search'"), destination_of("search"):
        pass


def test_dead_letters_of_both_brokers_are_found_by_their_queues(
    outbox_settings: Callable[..., None],
) -> None:
    topology: dict[str, Any] = {"QUEUES": {"search": {"CONSUMERS": ["search"]}, "audit": {}}}
    outbox_settings(PUBLISHERS={"default": RABBITMQ, "events": KAFKA}, TOPOLOGY=topology)
    store = dead_letters()
    assert isinstance(store, SeveralStores)
    assert store.queues() == ("search.dead", "audit.dead", "ledger.dead")
    assert store.queues(["ledger", "search", "celery.dead"]) == (
        "ledger.dead",
        "search.dead",
        "celery.dead",
    )


class ProjectPublisher(ConsolePublisher):
    broker_class = object


def test_a_projects_publisher_may_have_a_broker_class_of_its_own(
    outbox_settings: Callable[..., None],
) -> None:
    own = {"BACKEND": f"{__name__}.ProjectPublisher"}
    outbox_settings(PUBLISHERS={"default": KAFKA, "own": own})
    assert dead_letters().queues() == ("ledger.dead",)
