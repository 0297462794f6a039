"""Compare the arguments of a stored Celery call with those that a test expects."""

from __future__ import annotations

from typing import Any

from kombu.utils import json

from django_outbox.brokers.celery.calls.storing import stored_call
from django_outbox.messages import Message, read_json
from django_outbox.models import OutboxMessage


def arguments_of(row: OutboxMessage) -> dict[str, Any]:
    """Return the ``args`` and ``kwargs`` of the call in this row, as plain JSON values."""
    message = Message(id=row.message_id, topic=row.topic, body=json.dumps(row.payload))
    return stored_call(message).arguments()


def as_stored(value: Any) -> Any:
    """Return the value as ``arguments_of()`` would, for example with Celery's form of a date."""
    return read_json(json.dumps(value))
