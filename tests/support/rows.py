"""Outbox rows for tests of the databases, written past the producer."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

from django.db import connections

from django_outbox import enqueue
from django_outbox.databases import Database
from django_outbox.databases.rows import Inserted, NewMessage
from django_outbox.messages.batches import Limits

#: A claim that takes whatever is due.
LIMITS = Limits(rows=500, bytes=1 << 30, lease=timedelta(seconds=60))


def new_message(
    topic: str = "invoice.issued",
    payload: str = '{"id": 1}',
    *,
    headers: Mapping[str, object] | None = None,
    aggregate: tuple[str, str] = ("", ""),
    sequence: int | None = None,
    correlation_id: str = "",
    causation_id: str = "",
    schema_version: int = 1,
    message_id: UUID | None = None,
    available_at: datetime | None = None,
    delay: timedelta = timedelta(0),
    size: int | None = None,
) -> NewMessage:
    header_text = json.dumps(headers or {})
    return NewMessage(
        message_id=message_id or uuid4(),
        topic=topic,
        schema_version=schema_version,
        aggregate_type=aggregate[0],
        aggregate_id=aggregate[1],
        sequence=sequence,
        payload=payload,
        headers=header_text,
        correlation_id=correlation_id,
        causation_id=causation_id,
        size=len(payload.encode()) + len(header_text.encode()) if size is None else size,
        available_at=available_at,
        delay=delay,
    )


def write(database: Database, *rows: NewMessage) -> dict[UUID, Inserted]:
    """Write rows in a transaction of their own."""
    with database.atomic():
        return database.insert_messages(rows)


def statements(inserts: int = 1) -> int:
    """How many statements that many INSERTs of messages take: what MySQL has filled in is read back.

    MongoDB's driver makes batches of its own.
    """
    if connections["default"].vendor == "mongodb":
        return 1
    returns = connections["default"].features.can_return_columns_from_insert
    return inserts if returns else 2 * inserts


def enqueue_numbered(database: Database, count: int, start: int = 0, **options: Any) -> None:
    """Commit events whose payloads are ``{"n": start}``, ``{"n": start + 1}`` and so on."""
    topic = options.pop("topic", "invoice.issued")
    with database.atomic():
        for number in range(start, start + count):
            enqueue(topic, {"n": number}, **options)


def rewind(model, rows=1):
    """Make a PostgreSQL table's sequence repeat its latest ids."""
    with connections["default"].cursor() as cursor:
        cursor.execute(
            "SELECT setval(pg_get_serial_sequence(%s, 'id'), %s, FALSE)",
            [model._meta.db_table, model.objects.latest("id").id - rows + 1],
        )
