"""Load rows of the outbox as the messages that a relay would publish."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django_outbox.conf import outbox_settings
from django_outbox.deliveries.loading import messages_of
from django_outbox.messages import Message
from django_outbox.messages.batches import parts_by_size
from django_outbox.models import OutboxMessageQuerySet


def in_parts(rows: OutboxMessageQuerySet) -> Iterator[list[Message]]:
    """Yield the messages in order, and load no more bytes at a time than a relay does in one claim."""
    rows = rows.order_by("id")
    found: list[Any] = list(rows.values_list("id", "size", "message_id"))
    # The caller has not checked any rows that only start to match later.
    known = {message_id for _, _, message_id in found}
    for part in parts_by_size(found, outbox_settings().batch_bytes):
        # ``rows`` already has a list of ids. With a second one, PostgreSQL 15 may try each pair.
        messages = messages_of(rows.filter(id__range=(part[0], part[-1])))
        yield [each for each in messages if each.id in known]
