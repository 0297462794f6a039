"""A task message that is ready to be sent, and its address."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from django_outbox.brokers.celery.declarations import Entity
from django_outbox.messages import Message


@dataclass(frozen=True, slots=True)
class TaskRoute:
    """The exchange and routing key to which a task message is sent."""

    exchange: str
    routing_key: str
    declare: tuple[Entity, ...] = ()
    """The queues and exchanges to declare before a message is sent through kombu, as Celery does."""
    priority: int | None = None


@dataclass(frozen=True, slots=True)
class TaskCall:
    """A task message with its exchange and routing key, ready to be sent."""

    message: Message
    """The outbox message from which the task message was built."""
    address: TaskRoute
    headers: Mapping[str, Any] = field(repr=False)
    properties: Mapping[str, Any] = field(repr=False)
    """The message properties, under their AMQP names."""
    body: bytes = field(repr=False)
    is_mandatory: bool = True
    """Whether publishing fails if no queue receives the message."""
