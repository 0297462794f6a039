"""A fault that repeats itself takes a few lines of the log, in every process that hands over messages."""

from __future__ import annotations

import json
from datetime import timedelta
from typing import Any

import pytest
from django.db import transaction
from django.db.models.functions import Now

from django_outbox import enqueue
from django_outbox.databases import Database
from django_outbox.models import Delivery, OutboxMessage
from tests.support.called import called
from tests.support.messages import received
from tests.support.plants import Plant, plant
from tests.support.rabbitmq import Broker
from tests.support.receiving import foreign
from tests.support.relay_children import rabbitmq_outbox
from tests.support.threads import wait_until
from tests.support.workers import Process, Workers, workers

__all__ = ["called", "plant", "workers"]

COUNT = 40


def broken(topic: str = "invoice.issued") -> Any:
    return received(topic=topic, body=json.dumps({"do": "raise", "name": "Ada"}))


def lines(process: Process, text: str) -> list[str]:
    """Without those that Celery writes about each of its tasks."""
    found = [line for line in process.text.splitlines() if text in line]
    return [line for line in found if "Task ledger." not in line]


@pytest.mark.full
def test_a_broken_handler_of_outbox_consume_is_told_once_and_counted(
    database: Database, plant: Plant, workers: Workers
) -> None:
    consumer = workers.outbox_consume(plant.outbox, "--queue", plant.queue)
    for _ in range(COUNT):
        plant.publish(broken())
    plant.wait_for_dead(COUNT)
    plant.publish(received(topic="invoice.paid", body='{"do": "reject"}'))
    plant.wait_for_dead(COUNT + 1)
    consumer.stop()
    assert len(lines(consumer, "builtins.ValueError")) < 15
    assert len(lines(consumer, "Traceback")) == len(lines(consumer, "in misbehave")) == 1
    assert lines(consumer, "its account is closed"), "the second fault shows behind the first"


@pytest.mark.full
def test_a_topic_without_a_queue_is_told_once_and_goes_out_once_it_has_one(
    database: Database, rabbitmq: Broker, workers: Workers
) -> None:
    exchange = rabbitmq.exchange()
    relay = workers.outbox_relay(
        rabbitmq_outbox(rabbitmq.url, exchange, MAX_ATTEMPTS=2, BACKOFF_BASE=0.1, BREAKER_CAP=1)
    )
    for _ in range(COUNT):
        with transaction.atomic():
            enqueue("invoice.issued", {})
    waiting = OutboxMessage.objects.filter(unroutable_since__isnull=False)
    wait_until(lambda: waiting.count() == COUNT, "all were tried")
    with transaction.atomic():
        enqueue("invoice.paid", {})
    relay.wait_for_line("(invoice.paid ")
    # As after a night: the next attempt of most is far away.
    others = waiting.filter(topic="invoice.issued").exclude(pk=waiting.earliest("id").pk)
    others.update(available_at=Now() + timedelta(hours=1))
    queue = rabbitmq.queue(exchange)
    wait_until(lambda: rabbitmq.count(queue) == COUNT + 1, "all are out")
    relay.stop()
    assert len(lines(relay, "no queue")) < 10


@pytest.mark.full
def test_a_broken_task_is_told_once_by_each_process_and_counted(called: Any) -> None:
    worker = called.worker()
    called.call(*(foreign({"do": "raise", "name": "Ada"}) for _ in range(COUNT)))
    called.wait(lambda: Delivery.objects.dead().count() == COUNT, "all are dead letters")
    worker.stop()
    # Two processes, and two handlers for each record.
    assert len(lines(worker, "in misbehave")) <= 4
    assert len(lines(worker, "ledger.book: ")) < 40


@pytest.mark.full
def test_a_broken_handler_in_a_relay_is_told_once_and_counted(
    database: Database, workers: Workers
) -> None:
    with transaction.atomic():
        for _ in range(COUNT):
            enqueue("invoice.issued", {"do": "raise", "name": "Ada"})
    relay = workers.outbox_relay({"CONSUMERS": {"BACKOFF_CAP": 0.1, "BACKOFF_BASE": 0.1}})
    wait_until(lambda: Delivery.objects.dead().count() == COUNT, "all are given up")
    relay.stop()
    assert len(lines(relay, "in misbehave")) == 1
    assert len(lines(relay, "builtins.ValueError")) < 15
