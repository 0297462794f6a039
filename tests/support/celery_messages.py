"""Events as Celery's task messages, built and sent without a relay."""

from __future__ import annotations

import json
from typing import Any

from kombu import Connection, Producer

from django_outbox import Message
from django_outbox.brokers.celery.events.format import to_celery


def call_of(message: Message, task: str = "ledger.book") -> tuple[dict[str, Any], Any]:
    """The event as a call of the task: headers and body."""
    call = to_celery(message, task)
    return dict(call.headers), json.loads(call.body)


def send(url: str, queue: str, *calls: tuple[dict[str, Any], Any]) -> None:
    """Put task messages into the queue, as Celery would."""
    with Connection(url) as connection:
        producer = Producer(connection.default_channel, auto_declare=False)
        for headers, body in calls:
            producer.publish(
                json.dumps(body),
                routing_key=queue,
                headers=headers,
                content_type="application/json",
                content_encoding="utf-8",
            )


def event(message: Message) -> tuple[Any, dict[str, Any]]:
    """Return the argument and the headers with which the event calls a task."""
    call = to_celery(message, "ledger.book")
    (argument,), _, _ = json.loads(call.body)
    return argument, dict(call.headers)
