"""Write a row to the ``Attempt`` table for each webhook request.

This uses raw SQL, because creating a model instance for every request would be slow.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final
from uuid import UUID

from django.db.backends.utils import CursorWrapper

from django_outbox.databases import Database
from django_outbox.databases.clock import as_stored
from django_outbox.databases.features import has_jsonb
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.messages import Message
from django_outbox.webhooks.outgoing.models import Attempt
from django_outbox.webhooks.outgoing.policy import Result

_INSERT: Final = """
INSERT INTO {} (endpoint_id, message_id, topic, number, duration, status_code, error, response, started_at)
"""
# psycopg needs longer for thousands of parameters than for one JSON text.
_FROM_JSON: Final = """
SELECT (value->>0)::bigint, (value->>1)::uuid, value->>2, (value->>3)::smallint, (value->>4)::float8,
    (value->>5)::smallint, value->>6, value->>7, to_timestamp((value->>8)::float8)
FROM jsonb_array_elements(%s::jsonb)
"""
_VALUES: Final = "VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s)"


@dataclass(slots=True)
class AttemptRecord:
    """The result of one request to a webhook endpoint, as the signal ``webhooks_attempted`` reports
    it.
    """

    endpoint_id: int
    message_id: UUID
    topic: str
    number: int
    """The number of the attempt, starting at 1."""
    started_at: float
    """The Unix time at which the request began."""
    duration: float
    status_code: int | None
    error: str
    """The kind of failure, such as ``timeout`` (see ``ErrorClass``), or an empty string for a
    success.
    """
    response: bytes = field(repr=False)
    """The first ``RESPONSE_BYTES`` bytes of the answer."""

    @classmethod
    def of(cls, endpoint_id: int, message: Message, number: int, result: Result) -> AttemptRecord:
        """Build the record of one request from its endpoint, message, attempt number and result."""
        return cls(
            endpoint_id,
            message.id,
            message.topic,
            number,
            result.started_at,
            result.duration,
            result.status,
            str(result.error or ""),
            result.response,
        )


def log_attempts(
    database: Database, cursor: CursorWrapper, attempts: Sequence[AttemptRecord]
) -> None:
    """Insert an ``Attempt`` row for each of these webhook requests, using the given cursor."""
    connection = database.connection
    insert = _INSERT.format(database.quote(Attempt._meta.db_table))
    rows: list[list[Any]] = [
        [
            *(each.endpoint_id, each.message_id.hex, each.topic, each.number, each.duration),
            *(each.status_code, each.error),
            _encrypted(each.response, database) if each.response else None,
            each.started_at,
        ]
        for each in attempts
    ]
    if has_jsonb(connection):
        cursor.execute(insert + _FROM_JSON, [json.dumps(rows)])
        return
    for row in rows:
        moment = as_stored(datetime.fromtimestamp(row[-1], UTC), connection)
        row[-1] = moment.isoformat(" ")
    cursor.executemany(insert + _VALUES, rows)


def _encrypted(response: bytes, database: Database) -> Any:
    """Return the response body encrypted for the ``Attempt`` table, or None if no key is available.

    A missing key must not keep the attempt itself from being recorded.
    """
    __traceback_hide__ = True
    column = Attempt._meta.get_field("response")
    text = response.decode(errors="replace").replace("\x00", "\ufffd")
    try:
        return column.get_db_prep_value(text, database.connection)
    except EncryptionError:
        return None
