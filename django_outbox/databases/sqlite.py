"""The outbox's database operations on SQLite, which is meant for development and tests.

SQLite allows only one writer at a time, so claims need no extra lock to keep messages in order.
"""

from __future__ import annotations

import json
import sqlite3
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from math import inf
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, cast
from uuid import UUID

from django.db import connections

from django_outbox.databases import compat, lifecycle
from django_outbox.databases.base import Database
from django_outbox.databases.claims import Dialect, Lease
from django_outbox.databases.clock import as_stored
from django_outbox.databases.rows import (
    NEW_COLUMNS,
    Inserted,
    NewMessage,
    chunks,
    inserted,
    message_chunks,
    processed_row,
)
from django_outbox.messages.batches import Limits

if TYPE_CHECKING:
    from django.db.backends.sqlite3.base import DatabaseWrapper

# The text format in which Django stores timestamps. A timestamp with fewer decimals sorts before a
# longer one that starts with the same digits.
NOW = "STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f', 'NOW')"
NOW_PLUS = "STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f', 'NOW', {seconds})"
DIALECT = Dialect(
    now=NOW,
    matches="topic REGEXP %s",
    seconds_until_due=(
        "max(0.0, round((julianday(available_at) - julianday('NOW')) * 86400.0, 3))"
    ),
    # SQLite's date functions do not accept numbers with exponents.
    due=NOW_PLUS.format(seconds="printf('%%+.3f seconds', delay)"),
    id_in_list="id IN (SELECT value FROM json_each(%s))",
    indexes_busy_aggregates=True,
    same_aggregate="aggregate_id = {0}.aggregate_id",
    failed="""
        SELECT json_extract(value, '$[0]') AS row_id, json_extract(value, '$[1]') AS delay,
            json_extract(value, '$[2]') AS reason, json_extract(value, '$[3]') AS is_charged,
            json_extract(value, '$[4]') AS refund, json_extract(value, '$[5]') AS cause,
            json_extract(value, '$[6]') AS attempt, %s AS token
        FROM json_each(%s)
    """,
)

# All rows are passed in one JSON parameter, so SQLite's limit on parameters does not apply. WHERE
# TRUE tells SQLite's parser that ON CONFLICT belongs to the INSERT and is not a join condition.
_INSERT = """
INSERT INTO {table} ({columns}, available_at, status, published_at)
SELECT {values}, COALESCE(max(json_extract(value, '$.due'), {now}), {due}), {settled}
FROM json_each(%s) WHERE TRUE ORDER BY key
ON CONFLICT (message_id) DO NOTHING
RETURNING message_id, id, available_at, created_at
"""

# Uses the partial index django_outbox_due. Because this is a single
# statement, it takes SQLite's write lock before it reads, whatever the transaction mode is.
_CLAIM = """
UPDATE {table} SET {changes}
WHERE id IN (
    {with_busy}
    SELECT id FROM (
        SELECT id, size,
            sum(size) OVER (ORDER BY {order} ROWS UNBOUNDED PRECEDING) AS running
        FROM (
            SELECT {order}, size FROM {table} {indexed_by}
            WHERE status = 'pending' AND {free}
            ORDER BY {order}
            LIMIT %s
        )
    )
    WHERE running <= %s OR running = size
)
RETURNING {returning}
"""

_AS = {"unroutable_for": "(julianday('NOW') - julianday(unroutable_at)) * 86400.0"}

_INSERT_PROCESSED = """
INSERT INTO {table} (consumer, message_id, topic, aggregate_type, aggregate_id, sequence)
SELECT %s, json_extract(value, '$[0]'), json_extract(value, '$[1]'), json_extract(value, '$[2]'),
    json_extract(value, '$[3]'), json_extract(value, '$[4]')
FROM json_each(%s) WHERE TRUE ORDER BY key
ON CONFLICT (consumer, message_id) DO NOTHING
RETURNING message_id, id, CAST(processed_at AS TEXT)
"""

#: The first version of SQLite that supports UPDATE … RETURNING and MATERIALIZED.
OLDEST = (3, 35, 0)
#: SQLite has no queue for its write lock. A waiting writer tries again every 0.1 seconds, so it needs
#: a pause of this many seconds between two handlers.
_PAUSE = 0.12
#: The seconds for which handlers may follow each other without such a pause.
_LONGEST_BUSY = 0.5
#: The seconds for which Python's sqlite3 waits for a lock, unless ``OPTIONS`` say otherwise.
_DEFAULT_TIMEOUT = 5.0


class SQLite(Database):
    """The operations for SQLite 3.35 and later."""

    vendor = "sqlite"

    def __init__(self, alias: str) -> None:
        super().__init__(alias)
        self._handler_lock = threading.RLock()
        self._busy_since = -inf
        self._busy_until = -inf
        """The monotonic times between which handlers have been running without a pause."""

    @property
    def connection(self) -> DatabaseWrapper:
        return cast("DatabaseWrapper", connections[self.alias])

    @property
    def dialect(self) -> Dialect:
        return DIALECT

    def insert_messages(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
        sql = _INSERT.format(
            table=self.table,
            columns=", ".join(NEW_COLUMNS),
            values=", ".join(f"json_extract(value, '$.{name}')" for name in NEW_COLUMNS),
            now=NOW,
            due=NOW_PLUS.format(seconds="json_extract(value, '$.delay')"),
            settled=lifecycle.BY_KIND.format(kind="json_extract(value, '$.kind')", now=NOW),
        )
        found: list[tuple[Any, ...]] = []
        with self.connection.cursor() as cursor:
            for chunk in message_chunks(rows):
                cursor.execute(sql, (json.dumps([self._json_row(row) for row in chunk]),))
                found += cursor.fetchall()
        return inserted(found)

    def _json_row(self, row: NewMessage) -> dict[str, object]:
        due = row.available_at
        return {
            **dict(zip(NEW_COLUMNS, row.values, strict=True)),
            "message_id": row.message_id.hex,
            "due": None if due is None else as_stored(due, self.connection).isoformat(" "),
            "delay": _seconds(row.delay.total_seconds()),
        }

    def _claim_rows(self, limits: Limits, lease: Lease) -> Sequence[Sequence[Any]]:
        sql, params = self._claiming(
            _CLAIM,
            limits,
            changes=lifecycle.claiming(NOW_PLUS.format(seconds="%s")),
            # Recent versions of SQLite would read all due rows and sort them by priority.
            indexed_by="INDEXED BY django_outbox_tasks" if limits.by_priority else "",
            returning=self._claimed_columns(_AS),
        )
        taking = (lease.token.hex, _seconds(lease.seconds), lease.leased_by)
        with self.transaction() as cursor:
            cursor.execute(sql, (*taking, *params, limits.rows, limits.bytes))
            rows: list[tuple[Any, ...]] = cursor.fetchall()
        return rows

    def _insert_new(
        self, consumer: str, rows: Sequence[Mapping[str, object]], max_wait: float
    ) -> set[UUID]:
        sql = _INSERT_PROCESSED.format(table=self.inbox_table)
        new: set[UUID] = set()
        with self.connection.cursor() as cursor:
            for chunk in chunks(rows):
                values = [(id_.hex, *others) for id_, *others in map(processed_row, chunk)]
                cursor.execute(sql, (consumer, json.dumps(values)))
                inserted = cursor.fetchall()
                new.update(UUID(message_id) for message_id, *_ in inserted)
                if inserted:
                    # SQLite gives the id of a row that was rolled back to the next row.
                    message_id, row_id, time = inserted[0]
                    self._note_inbox_row(consumer, UUID(message_id), id=row_id, processed_at=time)
        return new

    @contextmanager
    def sharing_write_lock(self) -> Iterator[None]:
        if self.is_in_transaction or compat.is_in_memory(self.connection):
            yield
            return
        # Without this lock, another thread's handler would use up the pause.
        timeout = self.connection.settings_dict["OPTIONS"].get("timeout", _DEFAULT_TIMEOUT)
        is_mine = self._handler_lock.acquire(timeout=timeout)
        try:
            now = monotonic()
            if now > self._busy_until + _PAUSE:
                self._busy_since = now
            elif now > self._busy_since + _LONGEST_BUSY:
                sleep(_PAUSE)
                self._busy_since = monotonic()
            yield
        finally:
            self._busy_until = monotonic()
            if is_mine:
                self._handler_lock.release()

    def problems(self) -> list[tuple[str, str]]:
        found = super().problems()
        if sqlite3.sqlite_version_info < OLDEST:
            problem = (
                f"SQLite is version {sqlite3.sqlite_version}; a claim needs RETURNING, which came with"
                f" {'.'.join(map(str, OLDEST))}."
            )
            found.append((problem, "Use a newer Python or a newer SQLite library."))
        return found

    @contextmanager
    def one_at_a_time(self, name: str) -> Iterator[bool]:
        if compat.is_in_memory(self.connection):
            with _within_this_process(f"{self.connection.settings_dict['NAME']}\n{name}") as mine:
                yield mine
            return
        with self.connection.cursor() as cursor:
            cursor.execute("PRAGMA database_list")  # The NAME in the settings may be a URI.
            (_number, _main, path) = cursor.fetchone()
        file = f"{path}-outbox-{name}.lock"
        with closing(sqlite3.connect(file, timeout=0, isolation_level=None)) as lock:
            try:
                # Use SQLite's own lock on an empty file next to the database. It works between
                # processes on every platform that SQLite supports, and is released when its process
                # ends.
                lock.execute("BEGIN EXCLUSIVE")
                mine = True
            except sqlite3.OperationalError:
                mine = False
            yield mine


_locks_guard = threading.Lock()
_held_locks: set[str] = set()


@contextmanager
def _within_this_process(key: str) -> Iterator[bool]:
    with _locks_guard:
        mine = key not in _held_locks
        _held_locks.add(key)
    try:
        yield mine
    finally:
        if mine:
            with _locks_guard:
                _held_locks.discard(key)


def _seconds(seconds: float) -> str:
    """Format the seconds as a modifier for SQLite's date functions, which accept no exponents."""
    return f"{seconds:+.3f} seconds"
