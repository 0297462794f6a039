"""Conversion between events and Celery task messages (protocol 2), without importing Celery.

The task's only argument is the CloudEvent in structured JSON form. The headers contain the fields
that Celery needs, and the same CloudEvents attributes as an AMQP message. See
https://docs.celeryq.dev/en/stable/internals/protocol.html
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeGuard

from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import JSON_CONTENT_TYPE, Message
from django_outbox.messages.amqp import MOVED_PREFIX, named_task, received_headers, to_amqp
from django_outbox.messages.cloudevents import (
    Unusable,
    message_from,
    message_from_structured,
    payload_text,
    split_headers,
    structured_text,
)
from django_outbox.messages.compression import decompressed

#: The placeholders that Celery logs, stores and displays instead of the real arguments.
ARGS_REPR: Final = "(<CloudEvent>,)"
KWARGS_REPR: Final = "{}"
CONTENT_ENCODING: Final = "utf-8"

_EMBED: Final = '{"callbacks":null,"errbacks":null,"chain":null,"chord":null}'

#: The headers of Celery's protocol that are the same in every message.
_FIXED_HEADERS: Final = {
    "lang": "py",
    "parent_id": None,
    "group": None,
    "retries": 0,
    "argsrepr": ARGS_REPR,
    "kwargsrepr": KWARGS_REPR,
    "origin": "django_outbox",
}
#: The header names that Celery reserves. Celery copies every header to an attribute of
#: ``task.request``, so these include the attributes and methods of that object.
_CELERYS_NAMES: Final = frozenset(
    {
        *_FIXED_HEADERS,
        "args",
        "as_execution_options",
        "called_directly",
        "callbacks",
        "chain",
        "children",
        "chord",
        "clear",
        "compression",
        "correlation_id",
        "delivery_info",
        "errbacks",
        "eta",
        "expires",
        "get",
        "group_index",
        "headers",
        "hostname",
        "id",
        "ignore_result",
        "is_eager",
        "kwargs",
        "logfile",
        "loglevel",
        "meth",
        "properties",
        "redelivered",
        "replaced_task_nesting",
        "reply_to",
        "root_id",
        "shadow",
        "soft_time_limit",
        "stamped_headers",
        "stamps",
        "task",
        "taskset",
        "time_limit",
        "timelimit",
        "update",
        "utc",
    }
)


@dataclass(frozen=True, slots=True)
class TaskMessage:
    """A Celery task message that is ready to send, with its body as JSON text."""

    headers: Mapping[str, Any] = field(repr=False)
    body: str = field(repr=False)
    correlation_id: str
    content_type: str = JSON_CONTENT_TYPE
    content_encoding: str = CONTENT_ENCODING


def to_celery(message: Message, task: str) -> TaskMessage:
    """Convert the message to a task message for the named task. The task id is the message id."""
    task_id = str(message.id)
    headers: dict[str, Any] = {
        _moved(name): value for name, value in to_amqp(message).headers.items()
    }
    headers |= {**_FIXED_HEADERS, "task": task, "id": task_id, "root_id": task_id}
    return TaskMessage(
        headers=headers, body=f"[[{event_text(message)}],{{}},{_EMBED}]", correlation_id=task_id
    )


def event_text(message: Message) -> str:
    """Return the event as JSON text, for use as the task's argument.

    kombu treats a JSON object with exactly the keys ``__type__`` and ``__value__`` as an encoded
    Python value, and a worker discards the message if it does not know the type. A payload that may
    contain such an object is therefore sent as ``data_base64``.
    """
    if '"__type__"' not in message.body:
        return structured_text(message)
    event = json.loads(structured_text(message))
    del event["data"]
    event["data_base64"] = base64.b64encode(message.body.encode()).decode()
    return json.dumps(event, ensure_ascii=False, separators=(",", ":"))


def from_celery(
    argument: object,
    *,
    headers: Mapping[str, Any] | None,
    task_id: str,
    task: str,
    attempt: int = 1,
    unusable: Unusable | None = None,
    encoder: type[json.JSONEncoder] | None = None,
) -> Message:
    """Convert a task's argument and headers to a ``Message``, or raise ``MalformedMessage``.

    The event id comes from the headers, or else from the event, or else from the task id. An
    argument that is not a CloudEvent is used as the payload, and the topic then comes from the
    headers or the task name. This lets the inbox work for tasks called with ``delay(payload)``.
    """
    attributes, others = split_headers(headers or {})
    own = received_headers(
        {
            name.removeprefix(MOVED_PREFIX): value
            for name, value in others.items()
            if name not in _CELERYS_NAMES
        }
    )
    if isinstance(argument, list) and argument and all(map(_is_event, argument)):
        raise MalformedMessage("argument", "is a batch of CloudEvents; send each by itself")
    if _is_event(argument):
        named = {
            "id": attributes.get("id") or argument.get("id") or task_id,
            "source": attributes.get("source") or argument.get("source"),
        }
        return message_from_structured(
            {**argument, **named}, own, attempt=attempt, unusable=unusable
        )
    return message_from(
        {"id": task_id, "type": task, **attributes},
        payload_text("argument", argument, encoder),
        own,
        attempt=attempt,
        unusable=unusable,
    )


def is_from_celery(headers: Mapping[str, Any]) -> bool:
    """Return whether these are the headers of Celery's protocol 2. A CloudEvent can have a header ``task`` too."""
    return named_task(headers) is not None and {"id", "lang"} <= headers.keys()


def is_task_message(headers: Mapping[str, Any]) -> bool:
    """Return whether the headers belong to a Celery task message that contains an event."""
    return "ce-id" in headers and named_task(headers) is not None


def from_task_message(
    headers: Mapping[str, Any], body: bytes, task: str, task_id: str = ""
) -> Message:
    """Convert a raw Celery task message, such as a dead letter, to a ``Message``.

    ``task`` is the task's name, which is the topic if the message names none. Raise
    ``MalformedMessage`` if the task does not have exactly one positional argument, or if the event
    is invalid.
    """
    argument, _, _ = call_in(headers, body)
    return from_celery(argument, headers=headers, task_id=task_id, task=task)


def call_in(headers: Mapping[str, Any], body: bytes) -> tuple[object, object, object]:
    """Return a raw task message's only positional argument, its keyword arguments and its embedded options."""
    try:
        (argument,), keywords, embedded = json.loads(
            decompressed(body) if headers.get("compression") else body
        )
    except ValueError, TypeError:
        raise MalformedMessage("task", "is not called with one argument, the event") from None
    return argument, keywords, embedded


def _is_event(argument: object) -> TypeGuard[Mapping[str, Any]]:
    return isinstance(argument, Mapping) and "specversion" in argument and "type" in argument


def _moved(name: str) -> str:
    # Celery turns headers into attributes, and Python reserves names that start with two
    # underscores. A name that already has the prefix would lose it in from_celery().
    is_taken = name in _CELERYS_NAMES or name.startswith(("__", MOVED_PREFIX))
    return f"{MOVED_PREFIX}{name}" if is_taken else name
