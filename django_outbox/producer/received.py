"""Check that an event from another service may be written to the outbox table."""

from __future__ import annotations

from math import isfinite
from typing import Final

from django_outbox.event_types.plaintext import refuse_plaintext
from django_outbox.event_types.registry import latest_version
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import Message, read_json
from django_outbox.messages.routing import (
    CELERY_TASKS,
    DJANGO_TASKS,
    DURABLE_TASKS,
    INCOMING_WEBHOOKS,
    MAIL,
)
from django_outbox.producer.validation import storage_problem
from django_outbox.transports.wire import require_json

#: The first words of the topics whose rows run the project's tasks, or count as verified webhooks or its mail.
_RESERVED: Final = (DJANGO_TASKS, CELERY_TASKS, DURABLE_TASKS, MAIL, INCOMING_WEBHOOKS)


def refuse_unstorable(message: Message) -> None:
    """Raise ``MalformedMessage`` if the event must not be stored.

    That is so if it has a reserved topic, exceeds the limits of a payload, or has a personal or forbidden
    field in plaintext. The table of dead letters encrypts such a message as a whole.
    """
    __traceback_hide__ = True
    first_word = message.topic.partition(".")[0]
    if first_word in _RESERVED:
        raise MalformedMessage("type", f"begins with {first_word!r}, which is reserved")
    require_json(message)
    if problem := storage_problem(message.body):
        raise MalformedMessage("data", f"cannot be stored: {problem}")
    if any(isinstance(value, float) and not isfinite(value) for value in message.headers.values()):
        raise MalformedMessage("a header", "is NaN or Infinity, which cannot be stored")
    if latest_version(message.topic) is not None:
        refuse_plaintext(message.topic, message.schema_version, read_json(message.body))
