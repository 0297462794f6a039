"""An event of another service, as the durable inbox stores it in the outbox table."""

from __future__ import annotations

import json
from dataclasses import dataclass, fields
from datetime import datetime
from typing import Any, Final
from uuid import UUID, uuid5

from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import Message, event_identity

#: The columns that are NULL unless a row has a received event, in the order that ``as_stored()`` takes.
RECEIVED_COLUMNS: Final = ("event_id", "source", "event_time")


class NotStorableYet(MalformedMessage):
    """The reader has refused a valid message. A requeue stores it once the reason no longer applies."""


@dataclass(frozen=True, kw_only=True)
class ReceivedMessage(Message):
    """A received event that was loaded from its row.

    Its ``id`` is the row's ``message_id``, by which deliveries refer to it. A handler gets the result of
    ``identified()`` instead.
    """

    def identified(self) -> Message:
        """Return the message as it has arrived from the broker."""
        values = {field.name: getattr(self, field.name) for field in fields(Message)}
        values["id"] = event_identity(self.source, self.event_id)
        return Message(**values)


def as_stored(
    message: Message, event_id: str | None, source: str | None, event_time: str | None
) -> Message:
    """Complete a message that was loaded from the outbox with the row's ``RECEIVED_COLUMNS``.

    A message that this project has enqueued is returned unchanged.
    """
    if event_id is None:
        return message
    values: dict[str, Any] = {field.name: getattr(message, field.name) for field in fields(Message)}
    values["is_received"] = True
    values["event_id"] = event_id
    values["source"] = source
    values["created_at"] = datetime.fromisoformat(event_time) if event_time else None
    return ReceivedMessage(**values)


def spare_id(message_id: UUID, topic: str, tenant: str | None) -> UUID:
    """Return the ``message_id`` for a received event whose own id belongs to another row.

    The result is stored, so the derivation must never change.
    """
    return uuid5(message_id, json.dumps(["received", topic, tenant]))
