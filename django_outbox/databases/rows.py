"""The rows that are inserted into the outbox and the inbox, and how many fit into one statement."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from operator import attrgetter
from typing import Any, NamedTuple
from uuid import UUID

from django_outbox.databases.clock import as_model_value
from django_outbox.databases.row_locks import AggregateRow
from django_outbox.messages.routing import Kind

#: The maximum number of rows and message bytes in one INSERT. MariaDB closes the connection if a
#: statement exceeds 16 MiB, and escaping the quotes in JSON makes a statement larger.
ROWS_PER_STATEMENT = 1000
BYTES_PER_STATEMENT = 4 * 1024 * 1024


class NewMessage(NamedTuple):
    """A validated and encoded outbox row that is ready to be inserted.

    ``payload`` and ``headers`` are JSON text. The first fields match ``NEW_COLUMNS`` and are
    written unchanged. This is a named tuple because one is created for every event, and a frozen
    dataclass would be slower.
    """

    message_id: UUID
    topic: str
    schema_version: int
    aggregate_type: str
    aggregate_id: str
    sequence: int | None
    payload: str
    headers: str
    correlation_id: str
    causation_id: str
    size: int
    index_tag: str = ""
    """The blind index tag by which a person's messages can be found, or an empty string."""
    kind: str = Kind.EVENT.value
    niceness: int | None = None
    routed_to: str = ""
    """For an event, ``Route.stored_publishers`` of its route."""
    available_at: datetime | None = None
    """When the message is due. None means the database's current time plus ``delay``."""
    delay: timedelta = timedelta(0)
    is_fresh: bool = False
    """True if the message id was just generated, so no check for duplicates is needed."""
    aggregate_row: AggregateRow | None = None
    """The row to lock before the message gets its place in the order."""

    @property
    def values(self) -> tuple[Any, ...]:
        """Return the values for ``NEW_COLUMNS``, in the same order."""
        return self[: len(NEW_COLUMNS)]


class Column(NamedTuple):
    """The type and default value of a column that is written when a message is inserted."""

    type: str
    """The name of the column's type in PostgreSQL."""
    default: object = ...
    """The column's default value in the database, or ``...`` if it has none."""


NEW_COLUMNS = {
    "message_id": Column("uuid"),
    "topic": Column("text"),
    "schema_version": Column("smallint", 1),
    "aggregate_type": Column("text", ""),
    "aggregate_id": Column("text", ""),
    "sequence": Column("bigint", None),
    "payload": Column("jsonb"),
    "headers": Column("jsonb", "{}"),
    "correlation_id": Column("text", ""),
    "causation_id": Column("text", ""),
    "size": Column("integer"),
    "index_tag": Column("text", ""),
    "kind": Column("text", Kind.EVENT.value),
    "niceness": Column("smallint", None),
    "routed_to": Column("text", ""),
}


class Inserted(NamedTuple):
    """The values that the database generated for a newly inserted message."""

    row_id: int
    available_at: datetime
    created_at: datetime


def inserted(rows: Iterable[tuple[UUID | str, int, Any, Any]]) -> dict[UUID, Inserted]:
    """Convert the rows that an INSERT returned to ``Inserted`` tuples, keyed by message id.

    Each row has the message id, the row id, ``available_at`` and ``created_at``.
    """
    by_id = {}
    for message_id, row_id, due, written in rows:
        if not isinstance(message_id, UUID):
            message_id = UUID(message_id)
        by_id[message_id] = Inserted(row_id, as_model_value(due), as_model_value(written))
    return by_id


def processed_row(row: Mapping[str, Any]) -> tuple[UUID, str, str, str, int | None]:
    """Return an inbox row's message id, topic, aggregate type, aggregate id and sequence.

    A missing sequence becomes None, and a missing text becomes an empty string.
    """
    message_id = row["message_id"]
    if not isinstance(message_id, UUID):
        message_id = UUID(str(message_id))
    return (
        message_id,
        row.get("topic", ""),
        row.get("aggregate_type", ""),
        row.get("aggregate_id", ""),
        row.get("sequence"),
    )


def aggregate_rows(rows: Iterable[NewMessage]) -> list[AggregateRow]:
    """Return the rows that must be locked before these messages are inserted."""
    return [row.aggregate_row for row in rows if row.aggregate_row is not None]


def chunks[T](rows: Sequence[T]) -> Iterator[Sequence[T]]:
    """Split the rows into chunks of at most ``ROWS_PER_STATEMENT`` rows."""
    for start in range(0, len(rows), ROWS_PER_STATEMENT):
        yield rows[start : start + ROWS_PER_STATEMENT]


def sized_chunks[T](
    rows: Sequence[T], size_of: Callable[[T], int], most: int
) -> Iterator[Sequence[T]]:
    """Split the rows as ``chunks()`` does, and so that no chunk has more than ``most`` bytes.

    A row that exceeds the byte limit gets a chunk of its own.
    """
    for chunk in chunks(rows):
        start = 0
        size = 0
        for position, row in enumerate(chunk):
            if position > start and size + size_of(row) > most:
                yield chunk[start:position]
                start = position
                size = 0
            size += size_of(row)
        yield chunk[start:]


def message_chunks(rows: Sequence[NewMessage], share: int = 1) -> Iterator[Sequence[NewMessage]]:
    """Split the messages into chunks that fit into one statement. ``share`` divides its usual size."""
    return sized_chunks(rows, attrgetter("size"), BYTES_PER_STATEMENT // share)
