"""What a queue of ``OUTBOX["TOPOLOGY"]`` says of its consumers, on a real RabbitMQ."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from django_outbox import Message
from django_outbox.brokers.rabbitmq.source import read_consumer_options
from django_outbox.consumers import Consumer, consumer
from django_outbox.contrib import prometheus
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from tests.support.journeys import consume
from tests.support.messages import received
from tests.support.plants import Plant, reason_of
from tests.support.rabbitmq import Broker
from tests.support.threads import wait_until


@pytest.fixture
def three_consumers() -> None:
    for name, topic in (("ledger", "invoice.issued"), ("reports", "#"), ("search", "product.#")):
        consumer(topic, name=name)(lambda message: None)


def names(*queues: str, chosen: tuple[str, ...] = ()) -> list[str]:
    return [each.name for each in read_consumer_options(queues, chosen).consumers]


def test_a_queue_that_lists_its_consumers_runs_only_those_consumers(
    three_consumers: None, outbox_settings: Callable[..., None]
) -> None:
    queues = {"ledger": {"CONSUMERS": ["ledger"]}, "search": {"CONSUMERS": ["search"]}, "all": {}}
    outbox_settings(TOPOLOGY={"URL": "amqp://broker", "QUEUES": queues})
    assert names("ledger") == ["ledger"]
    assert names("ledger", "search") == ["ledger", "search"]
    assert names("all") == ["ledger", "reports", "search"]
    assert names("ledger", "all", chosen=("ledger",)) == ["ledger"]
    with pytest.raises(ImproperlyConfiguredOutbox, match=r"'search'.*OUTBOX"):
        names("ledger", "search", chosen=("ledger",))


@pytest.fixture
def counted() -> Any:
    """The metrics of this test alone."""
    metrics = CollectorRegistry()
    prometheus.install(metrics, database=False)
    yield metrics
    prometheus.uninstall(metrics)


@pytest.mark.parametrize("option", ["acknowledge", "dead-letter"])
def test_an_unhandled_topic_is_acknowledged_or_dead_lettered_according_to_without_consumer(
    option: str,
    database: Any,
    rabbitmq: Broker,
    outbox_settings: Callable[..., None],
    counted: CollectorRegistry,
    caplog: pytest.LogCaptureFixture,
) -> None:
    plant = Plant(rabbitmq, WITHOUT_CONSUMER=option)
    outbox_settings(**{**plant.outbox, "CONSUMERS": {"MAX_ATTEMPTS": 1}})
    handled: list[Message] = []
    ledger = Consumer(name="ledger", patterns=("invoice.issued",), handler=handled.append)
    unwanted = [received(topic="invoice.archived") for _ in range(3)]
    for message in (*unwanted, received()):
        plant.publish(message)
    with caplog.at_level(logging.WARNING, "django_outbox"):
        consume(plant, ledger)
    wait_until(plant.is_empty, "everything is acknowledged")
    assert [message.topic for message in handled] == ["invoice.issued"]
    (line,) = [each for each in caplog.records if getattr(each, "event", "") == "topic_unwanted"]
    assert f"['{plant.queue}']['WITHOUT_CONSUMER']" in line.getMessage()
    assert "'invoice.archived'" in line.getMessage()
    passed = counted.get_sample_value(
        "django_outbox_consumed_total", {"consumer": "", "outcome": "unwanted"}
    )
    if option == "acknowledge":
        assert passed == 3
        assert plant.dead_letters() == []
    else:
        assert passed is None
        dead = plant.dead_letters(at_least=3)
        [reason] = {reason_of(properties) for properties, _ in dead}
        assert re.search(r"'invoice\.archived'.*no consumer.* 1 of 1$", reason)
    plant.remove()


def test_only_a_bounded_number_of_unhandled_topics_is_remembered(
    database, rabbitmq, outbox_settings, caplog, monkeypatch
):
    monkeypatch.setattr("django_outbox.transports.handling.MAX_WARNED_TOPICS", 2)
    plant = Plant(rabbitmq, WITHOUT_CONSUMER="acknowledge")
    outbox_settings(**plant.outbox)
    for number in range(4):
        plant.publish(received(topic=f"invoice.kind{number}"))
    plant.publish(received())
    with caplog.at_level(logging.WARNING, "django_outbox"):
        consume(plant, Consumer(name="ledger", patterns=("invoice.issued",), handler=print))
    plant.remove()
    assert [getattr(each, "event", "") for each in caplog.records].count("topic_unwanted") == 2


@pytest.mark.slow
def test_a_message_for_a_consumer_of_another_process_is_dead_lettered_and_not_dropped(
    database: Any,
    rabbitmq: Broker,
    outbox_settings: Callable[..., None],
) -> None:
    """The consumers of one queue may run in several processes, each with ``--consumers``."""
    plant = Plant(rabbitmq, WITHOUT_CONSUMER="acknowledge")
    outbox_settings(**{**plant.outbox, "CONSUMERS": {"MAX_ATTEMPTS": 1}})
    consumer("invoice.archived", name="archive")(lambda message: None)
    plant.publish(received(topic="invoice.archived"))
    plant.publish(received())
    consume(plant, Consumer(name="ledger", patterns=("invoice.issued",), handler=print))
    assert len(plant.dead_letters(at_least=1)) == 1
    plant.remove()
