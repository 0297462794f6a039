"""MySQL and MariaDB: read without locks, take by primary key, settle by primary key.

Without UPDATE … RETURNING a claim is several statements; GET_LOCK lets one relay after the other do
them, before its transaction begins, so that its snapshot holds what the one before has committed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from hashlib import blake2b
from math import ceil
from typing import TYPE_CHECKING, Any, ClassVar, TypeAlias, cast
from uuid import UUID

from django.db import DatabaseError, Error, IntegrityError, connections
from django.db.backends.utils import CursorWrapper

from django_outbox.batches import Limits
from django_outbox.databases import compat
from django_outbox.databases.base import (
    CLAIM_LOCK_TIMEOUT,
    NEW_COLUMNS,
    Database,
    Inserted,
    NewMessage,
    chunks,
    inserted,
    message_chunks,
    processed_row,
)
from django_outbox.databases.claims import (
    CLAIMED_COLUMNS,
    COUNT_ATTEMPT,
    EXPIRED,
    FAILED,
    PUBLISHED,
    RELEASED,
    Dialect,
    Fragment,
    Lease,
    Settled,
)
from django_outbox.databases.clock import as_stored
from django_outbox.databases.errors import is_duplicate_key, is_unknown_savepoint
from django_outbox.exceptions import EffectUndone
from django_outbox.routing import Kind

if TYPE_CHECKING:
    from django.db.backends.mysql.base import DatabaseWrapper

# MySQL and MariaDB: what producers and the inbox write, in the caller's transaction.

#: What Django stores; NOW() would be the session's wall clock.
NOW = "UTC_TIMESTAMP(6)"

_INSERT = """
INSERT INTO {table} ({columns}, available_at, created_at, status, published_at) VALUES {rows}
"""
_VALUES = f"({', '.join(['%s'] * len(NEW_COLUMNS))}, {{due}}, {NOW}, {{settled}})"
#: Status and time of publishing: there is nothing left to do here about a message for Debezium.
_SETTLED = {True: f"'published', {NOW}", False: "'pending', NULL"}
#: The 32 digits of a UUID, with hyphens.
_HYPHENATED = "INSERT(INSERT(INSERT(INSERT({}, 21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-')"
_RETURNING = " RETURNING message_id, id, available_at, created_at"
_INSERTED = """
SELECT message_id, id, available_at, created_at FROM {table} WHERE message_id IN {ids}
"""
# A locking read sees what others have committed since this transaction's snapshot.
_EXISTING = "SELECT message_id FROM {table} WHERE message_id IN {ids} LOCK IN SHARE MODE"

# On a conflict the row that was there is moved by a microsecond: a changed row is counted twice, while
# an unchanged one would be counted like a new one, because Django asks for the number of rows found.
_INSERT_PROCESSED = """
INSERT INTO {table}
    (consumer, message_id, topic, aggregate_type, aggregate_id, sequence, processed_at)
VALUES {rows}
ON DUPLICATE KEY UPDATE processed_at = processed_at + INTERVAL 1 MICROSECOND
"""
_WAITING = "SET STATEMENT innodb_lock_wait_timeout = {} FOR"
_PROCESSED_VALUES = f"(%s, %s, %s, %s, %s, %s, {NOW})"

#: A row that was in the way may be gone when it is looked for: its transaction rolled back.
INSERT_ATTEMPTS = 10


def places(values: Sequence[object]) -> str:
    return f"({', '.join(['%s'] * len(values))})"


def _uuid(value: UUID | str) -> UUID:
    """Native on newer versions of MariaDB, 32 digits elsewhere; both read either form."""
    return value if isinstance(value, UUID) else UUID(value)


def microseconds(seconds: float) -> int:
    return round(seconds * 1_000_000)


MARIADB = Dialect(
    now=NOW,
    matches="topic REGEXP BINARY %s",
    seconds_until_due=f"GREATEST(0, TIMESTAMPDIFF(MICROSECOND, {NOW}, available_at) / 1000000)",
    due=f"{NOW} + INTERVAL ROUND(delay * 1000000) MICROSECOND",
    materialized="AS",
    force_index="FORCE INDEX ({})",
)
MYSQL = replace(
    MARIADB, matches="REGEXP_LIKE(topic, %s, 'c')", hint="/*+ SUBQUERY(MATERIALIZATION) */"
)

# Walks the index in its own order, without a lock: other relays are kept away by GET_LOCK, and what
# producers insert meanwhile is simply not seen.
_CANDIDATES = """
{with_busy}
SELECT id, size, topic, aggregate_type, aggregate_id FROM {table} {due_index}
WHERE status = 'pending' AND {free}
ORDER BY {order}
LIMIT %s
"""
_FREE = "(lease_expires_at IS NULL OR lease_expires_at <= {now})"

# Always by primary key, whatever the optimizer thinks of a small table: a scan would wait for the
# locks of others on rows that do not matter here.
_LOCK = """
SELECT id FROM {table} FORCE INDEX (PRIMARY)
WHERE id IN {ids} AND status = 'pending' AND available_at <= {now} AND {free}
FOR UPDATE SKIP LOCKED
"""
_LEASE = f"""
UPDATE {{table}} FORCE INDEX (PRIMARY)
SET {COUNT_ATTEMPT},
    lease_token = %s, lease_expires_at = {{now}} + INTERVAL %s MICROSECOND, leased_by = %s
WHERE id IN {{ids}}
"""
_READ = "SELECT {columns} FROM {table} WHERE id IN {ids}"
_AS = {"unroutable_for": f"TIMESTAMPDIFF(MICROSECOND, unroutable_since, {NOW}) / 1000000"}

_HELD = """
SELECT id FROM {table} FORCE INDEX (PRIMARY) WHERE id IN {ids} AND lease_token = %s FOR UPDATE
"""
# STRAIGHT_JOIN: from the ids to their rows, and to no others. Given a list of ids, a DELETE scans a small table
# whatever index it is told to use, and waits for whoever has written into it.
_LISTED = """
JSON_TABLE('[{ids}]', '$[*]' COLUMNS (row_id BIGINT PATH '$')) AS listed
STRAIGHT_JOIN {table} AS message FORCE INDEX (PRIMARY) ON id = row_id
"""
_DELETE = f"DELETE message FROM {_LISTED}"
_SET = """
UPDATE {table} FORCE INDEX (PRIMARY)
SET {changes}, lease_token = NULL, lease_expires_at = NULL
WHERE id IN ({ids})
"""
_SET_FAILED = """
UPDATE JSON_TABLE(%s, '$[*]' COLUMNS (
    row_id BIGINT PATH '$[0]', delay DOUBLE PATH '$[1]', reason TEXT PATH '$[2]',
    is_charged INT PATH '$[3]', refund INT PATH '$[4]'
)) AS failed
STRAIGHT_JOIN {table} AS message FORCE INDEX (PRIMARY) ON id = row_id
SET {changes}, lease_token = NULL, lease_expires_at = NULL
"""

#: Django's default. What MySQL calls utf8 ends at U+FFFF.
_EVERY_CHARACTER = "utf8mb4"
_STATEMENT_LOG = (
    "The server writes its binary log as statements, and refuses to do so for transactions at READ"
    " COMMITTED, at which relays claim and settle."
)
_GALERA = (
    "The server is a node of a Galera cluster, which supports no GET_LOCK: relays cannot take turns,"
    " and would not keep the order of aggregates."
)
_VARIABLES = """
SHOW SESSION VARIABLES WHERE Variable_name IN ('log_bin', 'binlog_format', 'wsrep_on')
"""


#: Row ids, and the aggregate in whose order each stands; None: in no order.
_Candidates: TypeAlias = dict[int, tuple[str, ...] | None]


class MySQL(Database):
    """MariaDB 10.6 and later, MySQL 8.0.13 and later."""

    vendor = "mysql"
    copies_captured = True
    listed = _LISTED
    delete_listed = _DELETE
    copied_as: ClassVar[Mapping[str, str]] = {
        "message_id": _HYPHENATED.format("REPLACE(message_id, '-', '')"),
        "created_at": "DATE_FORMAT(created_at, '%%Y-%%m-%%dT%%H:%%i:%%s.%%fZ')",
    }

    @property
    def connection(self) -> DatabaseWrapper:
        return cast("DatabaseWrapper", connections[self.alias])

    def insert_messages(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
        unique = {row.message_id: row for row in reversed(rows)}
        wanted = [row for row in rows if unique[row.message_id] is row]
        found: list[tuple[Any, ...]] = []
        with self.connection.cursor() as cursor:
            for chunk in message_chunks(wanted):
                found += self._insert(cursor, chunk)
        return inserted(found)

    def _insert(self, cursor: CursorWrapper, rows: Sequence[NewMessage]) -> list[tuple[Any, ...]]:
        for attempt in range(INSERT_ATTEMPTS):
            if not rows:
                break
            try:
                return self._insert_or_fail(cursor, rows)
            except IntegrityError as error:
                # InnoDB has taken back the statement, not the transaction.
                if not is_duplicate_key(error) or attempt + 1 == INSERT_ATTEMPTS:
                    raise
            known = self._existing(cursor, rows)
            rows = [row for row in rows if row.message_id not in known]
        return []

    def _insert_or_fail(
        self, cursor: CursorWrapper, rows: Sequence[NewMessage]
    ) -> list[tuple[Any, ...]]:
        values, params = [], []
        for row in rows:
            due, due_params = self._due(row)
            values.append(_VALUES.format(due=due, settled=_SETTLED[row.kind == Kind.DEBEZIUM]))
            params += [row.message_id.hex, *row.values[1:]]
            params += due_params
        sql = _INSERT.format(
            table=self.table, columns=", ".join(NEW_COLUMNS), rows=", ".join(values)
        )
        if self.connection.features.can_return_columns_from_insert:
            cursor.execute(sql + _RETURNING, params)
        else:
            cursor.execute(sql, params)
            ids = [row.message_id.hex for row in rows]
            cursor.execute(_INSERTED.format(table=self.table, ids=places(ids)), ids)
        inserted: list[tuple[Any, ...]] = cursor.fetchall()
        return list(inserted)

    def _due(self, row: NewMessage) -> Fragment:
        if row.available_at is not None:
            # A time in the past is now: an older one would overtake its aggregate's earlier rows.
            due = as_stored(row.available_at, self.connection)
            return f"GREATEST(CAST(%s AS DATETIME(6)), {NOW})", (due,)
        if row.delay:
            return f"{NOW} + INTERVAL %s MICROSECOND", (microseconds(row.delay.total_seconds()),)
        return NOW, ()

    def _existing(self, cursor: CursorWrapper, rows: Sequence[NewMessage]) -> set[UUID]:
        ids = [row.message_id.hex for row in rows]
        cursor.execute(_EXISTING.format(table=self.table, ids=places(ids)), ids)
        return {_uuid(message_id) for (message_id,) in cursor.fetchall()}

    def begin_effect(self) -> str | None:
        # A deadlock takes the whole transaction back. Django does not see it where the error was caught,
        # and what follows begins another one. A savepoint does not outlive its transaction.
        return self.connection.savepoint()

    def refuse_undone(self, effect: str | None) -> None:
        super().refuse_undone(effect)
        if effect is None:  # tables without transactions
            return
        try:
            self.connection.savepoint_commit(effect)
        except DatabaseError as error:
            if not is_unknown_savepoint(error):
                raise
            raise EffectUndone(self.alias) from None

    def _insert_new(
        self, consumer: str, rows: Sequence[Mapping[str, object]], max_wait: float
    ) -> set[UUID]:
        new: set[UUID] = set()
        # MySQL sets this time-out for a whole session only, which would be the handler's as well.
        waiting = _WAITING.format(ceil(max_wait)) if compat.is_mariadb(self.connection) else ""
        with self.connection.cursor() as cursor:
            for chunk in chunks(rows):
                new |= self._insert_chunk(cursor, waiting, consumer, chunk)
        return new

    def _insert_chunk(
        self,
        cursor: CursorWrapper,
        waiting: str,
        consumer: str,
        rows: Sequence[Mapping[str, object]],
    ) -> set[UUID]:
        values = [processed_row(row) for row in rows]
        savepoint = self.connection.savepoint() if len(rows) > 1 else None
        sql = _INSERT_PROCESSED.format(
            table=self.inbox_table, rows=", ".join([_PROCESSED_VALUES] * len(rows))
        )
        cursor.execute(
            waiting + sql,
            [
                part
                for message_id, *others in values
                for part in (consumer, message_id.hex, *others)
            ],
        )
        known = cursor.rowcount - len(rows)
        if known and savepoint:
            # Which of them were there cannot be said: once more, one by one.
            self.connection.savepoint_rollback(savepoint)
            return set().union(
                *(self._insert_chunk(cursor, waiting, consumer, [row]) for row in rows)
            )
        if savepoint:
            self.connection.savepoint_commit(savepoint)
        return set() if known else {message_id for message_id, *_ in values}

    @property
    def dialect(self) -> Dialect:
        return MARIADB if compat.is_mariadb(self.connection) else MYSQL

    def _claim_rows(self, limits: Limits, lease: Lease) -> Sequence[Sequence[Any]]:
        with self._one_relay_claims() as mine, self.transaction() as cursor:
            ids = self._lock(cursor, self._candidates(cursor, limits)) if mine else []
            if not ids:
                return []
            cursor.execute(
                _LEASE.format(table=self.table, now=NOW, ids=places(ids)),
                [lease.token.hex, microseconds(lease.seconds), lease.leased_by, *ids],
            )
            columns = ", ".join(_AS.get(column, column) for column in CLAIMED_COLUMNS)
            cursor.execute(_READ.format(table=self.table, columns=columns, ids=places(ids)), ids)
            rows: list[tuple[Any, ...]] = cursor.fetchall()
        return rows

    def _candidates(self, cursor: CursorWrapper, limits: Limits) -> _Candidates:
        """What a claim would take, in the claim's order, cut off at the limit of bytes."""
        sql, params = self._claiming(_CANDIDATES, limits)
        cursor.execute(sql, (*params, limits.rows))
        found: _Candidates = {}
        running = 0
        for row_id, size, topic, *aggregate in cursor.fetchall():
            running += size
            if found and running > limits.bytes:
                break
            is_ordered = aggregate[1] and topic not in limits.unordered
            found[row_id] = tuple(aggregate) if is_ordered else None
        return found

    def _lock(self, cursor: CursorWrapper, candidates: _Candidates) -> list[int]:
        """Lock them, but for those that somebody holds and what comes after these in their aggregates.

        InnoDB locks each row that a statement looks at, if only for as long as it takes to see that
        it is none of those that are meant: whoever works on the table holds some for a moment.
        """
        if not candidates:
            return []
        ids = list(candidates)
        free = _FREE.format(now=NOW)
        cursor.execute(_LOCK.format(table=self.table, now=NOW, ids=places(ids), free=free), ids)
        locked = {row_id for (row_id,) in cursor.fetchall()}
        taken, passed_over = list[int](), set[tuple[str, ...]]()
        for row_id, aggregate in candidates.items():
            if row_id in locked and aggregate not in passed_over:
                taken.append(row_id)
            elif aggregate is not None:
                passed_over.add(aggregate)
        return taken

    def _write(self, token: UUID, settled: Settled, delete_published: bool) -> set[int]:
        failed = {each.row_id: each for each in settled.failed}
        ids = [*settled.published, *settled.released, *settled.expired, *failed]
        with self.transaction() as cursor:
            cursor.execute(_HELD.format(table=self.table, ids=places(ids)), [*ids, token.hex])
            held = {row_id for (row_id,) in cursor.fetchall()}
            for sql, changes, wanted in (
                (_DELETE if delete_published else _SET, PUBLISHED, settled.published),
                (_SET, RELEASED, settled.released),
                (_SET, EXPIRED, settled.expired),
            ):
                if found := [row_id for row_id in wanted if row_id in held]:
                    listed, changes = ", ".join(map(str, found)), changes.format(now=NOW)
                    cursor.execute(sql.format(table=self.table, changes=changes, ids=listed))
            if rows := [each for row_id, each in failed.items() if row_id in held]:
                cursor.execute(self._settling(_SET_FAILED, FAILED), [json.dumps(rows)])
        return held

    @property
    def is_read_only(self) -> bool:
        with self.connection.cursor() as cursor:
            cursor.execute("SELECT @@GLOBAL.read_only")
            # A number; from MariaDB 12 on a word, of which there are several for yes.
            return cursor.fetchone()[0] not in (0, "OFF")

    def problems(self) -> list[tuple[str, str]]:
        found = super().problems()
        charset = self.connection.settings_dict["OPTIONS"].get("charset", _EVERY_CHARACTER)
        if charset.lower() != _EVERY_CHARACTER:
            problem = (
                f"The character set of connections to the database {self.alias!r} is {charset}: an event"
                " with a character that it lacks, such as an emoji, fails with a DataError."
            )
            found.append((problem, f"Set OPTIONS['charset'] to '{_EVERY_CHARACTER}'."))
        return found

    def server_problems(self) -> list[tuple[str, str]]:
        with self.connection.cursor() as cursor:
            cursor.execute(_VARIABLES)
            variables = {name.lower(): value for name, value in cursor.fetchall()}
        found = []
        if variables.get("log_bin") == "ON" and variables.get("binlog_format") == "STATEMENT":
            found.append((_STATEMENT_LOG, "Set binlog_format to ROW or MIXED."))
        if variables.get("wsrep_on") == "ON":
            found.append(
                (_GALERA, "Keep the outbox on a server that is no node of such a cluster.")
            )
        return found

    @contextmanager
    def one_at_a_time(self, name: str) -> Iterator[bool]:
        with self._named_lock(name, 0) as mine:
            yield mine

    @contextmanager
    def transaction(self) -> Iterator[CursorWrapper]:
        """At READ COMMITTED: above it InnoDB locks gaps between rows, and producers would wait."""
        outermost = not compat.in_atomic_block(self.connection)
        by_primary_key = self.connection.execute_wrapper(self._by_primary_key)
        with super().transaction() as cursor, by_primary_key:
            if outermost and not compat.is_read_committed(self.connection):
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            yield cursor

    def _by_primary_key(
        self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any
    ) -> Any:
        """Have Django's UPDATEs of messages, and its DELETEs by id, lock rows as a settle does.

        By another index, which the optimizer prefers for a few busy rows among many ids, they would
        lock those of others too, and each be a deadlock for the other.
        """
        if table := compat.table_deleted_by_id(sql, params):
            ids = ", ".join(map(str, params))
            return execute(_DELETE.format(table=table, ids=ids), None, many, context)
        hinted = compat.with_index_hint(sql, self.table, "FORCE INDEX (PRIMARY)")
        return execute(hinted, params, many, context)

    @contextmanager
    def _one_relay_claims(self) -> Iterator[bool]:
        with self._named_lock("claim", CLAIM_LOCK_TIMEOUT) as mine:
            if not mine:
                self.warn_of_stuck_claim()
            yield mine

    @contextmanager
    def _named_lock(self, name: str, timeout: int) -> Iterator[bool]:
        """A lock of this database's own: GET_LOCK's names belong to the whole server."""
        place = f"{self.connection.settings_dict['NAME']}\n{self.table}\n{name}"
        key = "django_outbox." + blake2b(place.encode(), digest_size=16).hexdigest()
        with self.connection.cursor() as cursor:
            cursor.execute("SELECT GET_LOCK(%s, %s)", [key, timeout])
            mine = cursor.fetchone()[0] == 1
        try:
            yield mine
        finally:
            if mine:
                self._release(key)

    def _release(self, key: str) -> None:
        try:
            with self.connection.cursor() as cursor:
                cursor.execute("DO RELEASE_LOCK(%s)", [key])
        except Error:
            # The connection is broken: the lock ends with the session.
            self.connection.close()
