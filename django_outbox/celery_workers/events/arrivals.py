"""Read a message from RabbitMQ as an event that the durable inbox can store."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from django_outbox.brokers.celery.events.format import from_task_message
from django_outbox.brokers.celery.task import ConsumerMixin
from django_outbox.brokers.rabbitmq.retries import first_routing_key
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.consumers.registry import MAX_NAME, REACTION_SUFFIX
from django_outbox.deliveries.receiving import Arrival
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import Message
from django_outbox.messages.amqp import DEBEZIUM_HEARTBEAT_PREFIX, from_amqp, named_task
from django_outbox.messages.cloudevents import is_json
from django_outbox.messages.routing import TASK_CONSUMERS
from django_outbox.producer.received import refuse_unstorable

_NO_CONSUMER: Final = "is not a consumer task. Give it ConsumerMixin, or send it to another queue"


def arrival_of(amqp: AmqpDelivery, tasks: Mapping[str, Any]) -> Arrival | None:
    """Return the event in a CloudEvent or a Celery message, or None for a heartbeat of Debezium.

    :param tasks: The tasks of the worker's app, by name.
    :raises MalformedMessage: If the message cannot be read, or must not be stored.
    """
    __traceback_hide__ = True
    if amqp.routing_key.startswith(DEBEZIUM_HEARTBEAT_PREFIX):
        return None
    if amqp.properties.fault:
        raise MalformedMessage("message:", amqp.properties.fault)
    if _is_from_celery(amqp.headers):
        consumer = _consumer_of(amqp.headers["task"], tasks)
        message = _from_celery(amqp, consumer)
    else:
        consumer = ""
        key = first_routing_key(amqp)
        message = from_amqp(amqp.properties, amqp.body, routing_key=key)
    refuse_unstorable(message)
    return Arrival(message, amqp.queue, consumer)


def _is_from_celery(headers: Mapping[str, Any]) -> bool:
    # A CloudEvent can have a custom header "task". Every message of Celery's protocol 2 has these too.
    return named_task(headers) is not None and {"id", "lang"} <= headers.keys()


def _from_celery(amqp: AmqpDelivery, consumer: str) -> Message:
    __traceback_hide__ = True
    if not is_json(amqp.properties.content_type):
        raise MalformedMessage("content_type", "is not JSON")
    task_id = str(amqp.headers["id"])
    return from_task_message(amqp.headers, amqp.body, consumer, task_id)


def _consumer_of(name: object, tasks: Mapping[str, Any]) -> str:
    """Return the name of the task's consumer. An unknown name may be a former one, or a future one."""
    if not isinstance(name, str):
        raise MalformedMessage("task", "is not a name")
    task = tasks.get(name)
    if task is not None and not isinstance(task, ConsumerMixin):
        raise MalformedMessage("task", f"{name!r} {_NO_CONSUMER}")
    consumer = name
    if task is not None and task.consumer_name:
        consumer = task.consumer_name
    if not consumer or len(consumer) > MAX_NAME or not consumer.isprintable():
        raise MalformedMessage("task", f"does not have 1 to {MAX_NAME} printable characters")
    if consumer in TASK_CONSUMERS or consumer.endswith(REACTION_SUFFIX):
        raise MalformedMessage("task", f"{consumer!r} is a reserved name")
    return consumer
