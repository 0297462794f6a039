"""Read a broker's message as an event that the durable inbox can store."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final, Protocol

from django_outbox.brokers.celery.events.format import (
    call_in,
    from_celery,
    from_task_message,
    is_from_celery,
)
from django_outbox.brokers.celery.events.options import refuse_lost_options
from django_outbox.brokers.celery.task import ConsumerMixin
from django_outbox.consumers.registry import MAX_NAME, REACTION_SUFFIX, all_consumers, consumers_for
from django_outbox.deliveries.receiving import Arrival
from django_outbox.event_types.registry import find_event_type, latest_version
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import Message
from django_outbox.messages.amqp import (
    DEBEZIUM_HEARTBEAT_PREFIX,
    from_amqp,
    has_unlabelled_event,
)
from django_outbox.messages.cloudevents import Unusable, is_json, message_from, split_headers
from django_outbox.messages.received import NotStorableYet
from django_outbox.messages.routing import TASK_CONSUMERS
from django_outbox.producer.received import refuse_unstorable
from django_outbox.tenants import TENANT_HEADER, tenant_of
from django_outbox.transports.headers import first_routing_key
from django_outbox.transports.sizes import abridged, refuse_oversized

_NO_CONSUMER: Final = "is not a consumer task. Give it ConsumerMixin, or send it to another queue"


class Received(Protocol):
    """A message from RabbitMQ, or one from Celery's broker in the same form."""

    @property
    def queue(self) -> str: ...

    @property
    def routing_key(self) -> str: ...

    @property
    def headers(self) -> Mapping[str, Any]: ...

    @property
    def properties(self) -> Any:
        """Its ``ReceivedProperties``, whose attribute ``fault`` says why they could not be parsed."""

    @property
    def body(self) -> bytes: ...


def arrival_of(received: Received, tasks: Mapping[str, Any]) -> Arrival | None:
    """Return the event in a CloudEvent or a Celery message, or None for a heartbeat of Debezium.

    :param tasks: The tasks of the worker's app, by name.
    :raises MalformedMessage: If the message cannot be read, or must not be stored.
    """
    __traceback_hide__ = True
    if received.routing_key.startswith(DEBEZIUM_HEARTBEAT_PREFIX):
        return None
    if received.properties.fault:
        raise MalformedMessage("message:", received.properties.fault)
    refuse_oversized(received.headers, received.body)
    unusable: Unusable = {}
    if is_from_celery(received.headers):
        arrival = _from_celery(received, _consumer_of(received.headers["task"], tasks), unusable)
    elif has_unlabelled_event(received.properties, received.body):
        arrival = _from_unlabelled(received, unusable)
    else:
        key = first_routing_key(received)
        message = from_amqp(received.properties, received.body, routing_key=key, unusable=unusable)
        arrival = Arrival(message, received.queue)
    for name, error in unusable.items():
        if user := _user_of(name, arrival):
            raise MalformedMessage(f"{error},", f"and {user} needs it")
    refuse_unstorable(arrival.message)
    return arrival


def outline_of(received: Received, tasks: Mapping[str, Any]) -> Arrival | None:
    """Return a refused message as far as it can be read, or None if that shows no aggregate."""
    __traceback_hide__ = True
    consumer = ""
    if is_from_celery(received.headers):
        try:
            consumer = _consumer_of(received.headers["task"], tasks)
        except MalformedMessage:
            return None
    for read in (_read_body, _read_headers):
        with suppress(Exception):  # The message must not block its queue.
            message = read(received, consumer)
            return Arrival(message, received.queue, consumer) if message.is_ordered else None
    return None


def _read_body(received: Received, consumer: str) -> Message:
    __traceback_hide__ = True
    body = abridged(received.headers, received.body)
    if consumer:
        return from_task_message(received.headers, body, consumer, str(received.headers["id"]))
    return from_amqp(
        received.properties,
        body,
        routing_key=first_routing_key(received),
        is_structured=has_unlabelled_event(received.properties, body),
        unusable={},
    )


def _read_headers(received: Received, consumer: str) -> Message:
    __traceback_hide__ = True
    attributes, _ = split_headers(received.headers)
    fallbacks = {
        "id": received.properties.message_id or received.headers.get("id"),
        "type": received.properties.type or consumer or first_routing_key(received),
        "source": received.properties.app_id,
    }
    tenant = tenant_of(received)
    headers = {} if tenant is None else {TENANT_HEADER: tenant}
    return message_from(fallbacks | attributes, "{}", headers, unusable={})


def _from_unlabelled(received: Received, unusable: Unusable) -> Arrival:
    __traceback_hide__ = True
    message = from_amqp(received.properties, received.body, is_structured=True, unusable=unusable)
    try:
        former = from_amqp(
            received.properties, received.body, routing_key=first_routing_key(received)
        )
    except MalformedMessage:  # No release has handled it, for example because it has no message_id.
        return Arrival(message, received.queue)
    for consumer in consumers_for(former.topic):
        if not consumer.handles(message.topic):
            # It has got these envelopes so far, and would now miss them without any sign.
            raise NotStorableYet(
                "body",
                f"is a whole CloudEvent of the type {message.topic!r}, but the consumer"
                f" {consumer.name!r} handles only its routing key. Add the type to its topics, use"
                " message.payload as the event's data, and requeue the message",
            )
    return Arrival(message, received.queue, former=former)


def _user_of(attribute: str, arrival: Arrival) -> str:
    """Name the event type or consumer that cannot do without an optional attribute, or return ""."""
    message = arrival.message
    if attribute == "schemaversion" and latest_version(message.topic) is not None:
        return "the topic's event type"
    if attribute != "sequence":
        return ""
    event_type = find_event_type(message.topic, message.schema_version)
    if event_type is not None and event_type.sequence:
        return "the topic's event type"
    if arrival.consumer:
        consumers = [each for each in all_consumers() if each.name == arrival.consumer]
    else:
        consumers = consumers_for(message.topic)
    for consumer in consumers:
        if consumer.drop_stale and message.is_ordered:
            return f"drop_stale of the consumer {consumer.name!r}"
    return ""


def _from_celery(received: Received, consumer: str, unusable: Unusable) -> Arrival:
    __traceback_hide__ = True
    if not is_json(received.properties.content_type):
        raise MalformedMessage("content_type", "is not JSON")
    argument, keywords, embedded = call_in(received.headers, received.body)
    if keywords:
        raise MalformedMessage("task", "is called with keyword arguments, but takes only the event")
    refuse_lost_options(received.headers, embedded, datetime.now(UTC))
    task_id = str(received.headers["id"])
    message = from_celery(
        argument, headers=received.headers, task_id=task_id, task=consumer, unusable=unusable
    )
    return Arrival(message, received.queue, consumer)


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
