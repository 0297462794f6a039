"""Load rows of the outbox as the messages that a claim would return."""

from __future__ import annotations

from django.db import connections
from django.db.models import TextField
from django.db.models.functions import Cast

from django_outbox.conf import outbox_settings
from django_outbox.databases.claims import MESSAGE_COLUMNS
from django_outbox.databases.clock import as_moment
from django_outbox.messages import Message
from django_outbox.messages.received import RECEIVED_COLUMNS, as_stored
from django_outbox.models import OutboxMessageQuerySet

_COLUMNS = tuple(column for column in MESSAGE_COLUMNS if column != "payload")


def messages_of(rows: OutboxMessageQuerySet) -> list[Message]:
    """Return the messages of these rows, as a relay would pass them to a publisher."""
    source = outbox_settings().source
    # Read the payload as text, so that it is sent exactly as it is stored.
    with_body = rows.annotate(body=Cast("payload", TextField()))
    messages = []
    for row in with_body.values(*_COLUMNS, *RECEIVED_COLUMNS, "body"):
        message_id = row.pop("message_id")
        created_at = as_moment(row.pop("created_at"), connections[rows.db])
        received = [row.pop(column) for column in RECEIVED_COLUMNS]
        message = Message(id=message_id, created_at=created_at, source=source, **row)
        messages.append(as_stored(message, *received))
    return messages
