"""A task message that is ready to be sent, its address, and the queues to declare for it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from kombu import Exchange, Queue, binding
from kombu.utils import json

from django_outbox.brokers.celery import compat
from django_outbox.exceptions import UnsendableMessage
from django_outbox.messages import Message

type Entity = Queue | Exchange

#: What Celery adds to a routing key to make RabbitMQ delay the message: a bit for each delay queue.
DELAY_PREFIX: Final = re.compile(r"^(?:[01]\.){28}")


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


def entities_to_text(entities: Iterable[Any]) -> str:
    """Return the queues and exchanges as JSON."""
    return json.dumps(
        [
            {"queue" if isinstance(each, Queue) else "exchange": each.as_dict(recurse=True)}
            for each in entities
        ]
    )


def entities_from_text(text: str) -> tuple[Entity, ...]:
    """Rebuild kombu queues and exchanges from the JSON that ``entities_to_text`` returned."""
    return tuple(
        _queue(each["queue"]) if "queue" in each else Exchange(**each["exchange"])
        for each in json.loads(text)
    )


def _queue(fields: dict[str, Any]) -> Queue:
    bindings = [binding(**_with_exchange(each)) for each in fields["bindings"] or ()]
    return Queue(**{**_with_exchange(fields), "bindings": bindings})


def _with_exchange(fields: dict[str, Any]) -> dict[str, Any]:
    exchange = fields["exchange"]
    return {**fields, "exchange": exchange and Exchange(**exchange)}


def encoded(headers: Mapping[str, Any], properties: Mapping[str, Any]) -> bytes:
    """Return a task message's headers and properties in AMQP's binary format, as Celery sends them.

    Properties that AMQP does not define are left out. If a value cannot be encoded, raise
    ``UnsendableMessage``, which names the property but not the value.
    """
    given = {**properties, "application_headers": dict(headers)}
    flags, pieces = 0, []
    for name, flag, encode in compat.amqp_properties():
        if given.get(name) is None:
            continue
        flags |= flag
        try:
            pieces.append(encode(given[name]))
        except Exception as error:  # The encoder's errors vary, and some quote the value.
            part = "one of its headers" if name == "application_headers" else f"its {name}"
            problem = f"cannot be encoded for AMQP: {type(error).__name__}"
            raise UnsendableMessage(part, problem) from None
    return flags.to_bytes(2, "big") + b"".join(pieces)
