"""Read the event in a dead letter, wherever it is stored.

``read()``, ``outline()`` and ``event_in()`` differ only in what they do with an oversized body.
``message_in()`` and ``has_plaintext()`` never fail, and also read a Celery call without an event on any broker.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace

from django_outbox.brokers.celery.events.format import from_task_message, is_task_message
from django_outbox.causes import Cause
from django_outbox.event_types.plaintext import has_marked_fields, plaintext_fields
from django_outbox.event_types.sealing import hide_arguments, masked_payload
from django_outbox.exceptions import MalformedMessage
from django_outbox.foundation.logs.text import printable
from django_outbox.messages import Message, json_fault
from django_outbox.messages.amqp import named_task
from django_outbox.transports.dead_letters import DeadLetter
from django_outbox.transports.sizes import OversizedMessage, abridged, refuse_oversized


def read(letter: DeadLetter) -> Message:
    """Return the event in a dead letter, including an event that was sent as a Celery task.

    :raises MalformedMessage: If the dead letter does not contain a valid event, or is too large to be parsed.
    """
    if not letter.is_delivery:  # A webhook or a durable call has a size limit of its own.
        refuse_oversized(letter.headers, letter.body)
    return event_in(letter, letter.body)


def outline(letter: DeadLetter) -> Message:
    """Do what ``read()`` does for a caller that needs no payload. This accepts a dead letter of any size."""
    return event_in(letter, abridged(letter.headers, letter.body))


def event_in(letter: DeadLetter, body: bytes) -> Message:
    """Parse this body of the dead letter whatever its size, or raise ``MalformedMessage``."""
    if is_task_message(letter.headers):
        return from_task_message(letter.headers, body, letter.topic)
    return letter.decode(body)


def message_in(letter: DeadLetter) -> Message:
    """Return the message as an inbox identifies it, with the earliest time at which it is known to exist."""
    __traceback_hide__ = True
    body = abridged(letter.headers, letter.body)
    try:
        if letter.task:
            headers = {"ce-id": str(letter.id), **letter.headers}
            message = from_task_message(headers, body, letter.task)
        else:
            message = letter.decode(body)
    except MalformedMessage, ValueError, RecursionError:
        # Its consumer may have its own decoder or serializer.
        message = Message(id=letter.id, event_id=str(letter.id), topic=letter.topic, body="")
    times = filter(None, (message.created_at, letter.given_up_at))
    return replace(message, created_at=min(times, default=None))


def has_plaintext(letter: DeadLetter) -> bool:
    """Return whether the dead letter may have a personal or forbidden field in plaintext."""
    __traceback_hide__ = True
    if letter.cause == Cause.INVALID:  # The reader gives this cause only for such a field.
        return True
    headers = letter.headers
    body = abridged(headers, letter.body)
    try:
        if named_task(headers) and "id" in headers:  # Another program's call has no header ce-id.
            message = from_task_message(headers, body, letter.topic, str(headers["id"]))
        else:
            message = event_in(letter, body)
        if body != letter.body:  # The payload is too large to be searched.
            return has_marked_fields(message.topic, message.schema_version)
        return any(plaintext_fields(message.topic, message.schema_version, message.payload))
    except MalformedMessage, ValueError, RecursionError:
        return False


def _masked(message: Message) -> str:
    """Return the payload as indented JSON, with its personal fields masked."""
    __traceback_hide__ = True
    payload = masked_payload(message.topic, message.payload)
    return json.dumps(payload, indent=2, ensure_ascii=False)


def content(letter: DeadLetter, show: Callable[[Message], str] = _masked) -> str:
    """Return the dead letter's event formatted by ``show``, or the reason it cannot be shown.

    By default, the text is the payload as JSON with its personal fields masked.
    """
    __traceback_hide__ = True
    try:
        message = read(letter)
        hide_arguments(message.topic, message.payload)
        return show(message)
    except OversizedMessage as error:
        return f"Not shown, because the {error}."
    except (MalformedMessage, ValueError, RecursionError) as error:
        why = str(error) if isinstance(error, MalformedMessage) else f"body {json_fault(error)}"
        size = f"{len(letter.body):,} bytes"
        return (
            f"{size}, not shown because the content is not a valid event and its personal"
            f" data cannot be masked ({printable(why)})."
        )
