"""An event's whole way in one process: enqueued, relayed to a real RabbitMQ, received and handled."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import Any

from django.db import transaction

from django_outbox import enqueue
from django_outbox.brokers.rabbitmq.source import ConsumerOptions, create_worker
from django_outbox.consumers import Consumer
from django_outbox.models import OutboxMessage
from django_outbox.relay.loop import Relay
from django_outbox.relay.outcomes import Totals
from django_outbox.runtime.stop import StopFlag
from tests.support.plants import Plant


def produce(topic: str = "invoice.issued", payload: Any = None, **options: Any) -> OutboxMessage:
    """Enqueue one event and commit."""
    with transaction.atomic():
        return enqueue(topic, {"n": 1} if payload is None else payload, **options)


def relay_all() -> Totals:
    """Publish what is due."""
    return Relay().drain()


def consume(plant: Plant, *consumers: Consumer, calls: int = 1) -> None:
    """Receive and handle in this thread, until the handlers have been called that often."""
    stop = StopFlag()
    left = count(calls - 1, -1)

    def counting(handler: Any) -> Any:
        def handle(*args: Any) -> Any:
            try:
                return handler(*args)
            finally:
                if next(left) <= 0:
                    stop.set()

        return handle

    def with_count(each: Consumer) -> Consumer:
        base: Any = each.attempt_class
        if base is None:
            return replace(each, handler=counting(each.handler))
        return replace(
            each, attempt_class=type("Counted", (base,), {"apply": counting(base.apply)})
        )

    counted = tuple(map(with_count, consumers))
    try:
        options = ConsumerOptions((plant.queue,), counted, plant.topology, plant.connection)
        create_worker(options).run(stop)
    finally:
        stop.close()
