"""The outbox's database operations on MySQL and MariaDB.

These databases have no UPDATE … RETURNING, so a claim needs several statements. It reads the
claimable rows without locking them, and then locks and updates them by primary key. GET_LOCK lets
only one relay claim at a time. The lock is taken before the transaction begins, so that the
transaction sees what the previous claim committed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import cached_property
from hashlib import blake2b
from math import ceil
from typing import TYPE_CHECKING, Any, ClassVar, cast
from uuid import UUID, uuid4

from django.apps import apps
from django.db import DatabaseError, Error, IntegrityError, connections
from django.db.backends.utils import CursorWrapper

from django_outbox.databases import compat, lifecycle
from django_outbox.databases.base import CLAIM_LOCK_TIMEOUT, Database
from django_outbox.databases.claims import Dialect, Fragment, Lease
from django_outbox.databases.clock import MYSQL_NOW as NOW
from django_outbox.databases.clock import as_stored
from django_outbox.databases.columns import exact_collation
from django_outbox.databases.errors import (
    is_duplicate_key,
    is_inaccessible_table,
    is_unknown_savepoint,
)
from django_outbox.databases.mysql_json import json_value
from django_outbox.databases.row_locks import AggregateRow, Table, keys_by_table
from django_outbox.databases.rows import (
    NEW_COLUMNS,
    Inserted,
    NewMessage,
    aggregate_rows,
    chunks,
    inserted,
    message_chunks,
    processed_row,
)
from django_outbox.databases.shared_locks import may_hold_shared_locks
from django_outbox.exceptions import EffectUndone
from django_outbox.foundation.orm.inserting import on_conflict
from django_outbox.messages.batches import Limits
from django_outbox.messages.routing import EVERY_TOPIC, Kind

if TYPE_CHECKING:
    from django.db.backends.mysql.base import DatabaseWrapper

# The statements that producers and the inbox run in the caller's transaction.

# A scan of another index would wait for other rows, and lock these in another order.
_AGGREGATES = """
SELECT {column} FROM {table} FORCE INDEX ({index}) WHERE {column} IN {keys} ORDER BY {column} {lock}
"""
_INDEXES = "SHOW INDEX FROM {table} WHERE Column_name = %s AND Seq_in_index = 1"
#: MariaDB turns a list of 1,000 keys into a subquery, and may then lock the rows in another order.
_KEYS_PER_LOCK = 999

_INSERT = """
INSERT INTO {table} ({columns}, available_at, created_at, status, published_at) VALUES {rows}
"""
_PLACES = ", ".join("{payload}" if name == "payload" else "%s" for name in NEW_COLUMNS)
_VALUES = f"({_PLACES}, {{due}}, {NOW}, {{settled}})"
_PAYLOAD = list(NEW_COLUMNS).index("payload")
#: The SQL values of ``status`` and ``published_at`` for a message for Debezium, which is stored as published.
_FOR_DEBEZIUM = lifecycle.FOR_DEBEZIUM.format(now=NOW)
#: Adds hyphens to the 32 hexadecimal digits of a UUID.
_HYPHENATED = "INSERT(INSERT(INSERT(INSERT({}, 21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-')"
_RETURNING = " RETURNING message_id, id, available_at, created_at"
_INSERTED = """
SELECT message_id, id, available_at, created_at FROM {table} WHERE message_id IN {ids}
"""
# A locking read sees what others have committed since this transaction's snapshot.
_EXISTING = "SELECT message_id FROM {table} WHERE message_id IN {ids} LOCK IN SHARE MODE"

# On a conflict, the existing row's timestamp is increased by a microsecond. A changed row counts
# twice in the row count, which reveals the conflict. An unchanged row would count once, like a new
# row, because Django connects with the FOUND_ROWS flag.
_INSERT_PROCESSED = """
INSERT INTO {table}
    (consumer, message_id, topic, aggregate_type, aggregate_id, sequence, processed_at)
VALUES {rows}
{on_conflict}, processed_at = processed_at + INTERVAL 1 MICROSECOND
"""
_WAITING = "SET STATEMENT innodb_lock_wait_timeout = {} FOR"
_PROCESSED_VALUES = f"(%s, %s, %s, %s, %s, %s, {NOW})"

#: How often an insert is tried after a duplicate key error. The conflicting row may be gone when it
#: is looked up, if its transaction has rolled back.
INSERT_ATTEMPTS = 10


def places(values: Sequence[object]) -> str:
    return f"({', '.join(['%s'] * len(values))})"


def _uuid(value: UUID | str) -> UUID:
    """Convert a UUID column's value, which is a UUID object or a string, to a UUID object."""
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

# Reads the index in order without locking rows. GET_LOCK keeps other relays out, and rows that
# producers insert in the meantime are left for the next claim.
_CANDIDATES = """
{with_busy}
SELECT id, size, topic, aggregate_type, aggregate_id FROM {table} {due_index}
WHERE status = 'pending' AND {free}
ORDER BY {order}
LIMIT %s
"""
# The index of busy rows is not sorted by aggregate, and beside an old snapshot it has an entry for every
# message since. So a claim from a due time reads the rows of each candidate's aggregate instead. This query
# returns a row if one of them may have to go first, or if there are too many to tell.
_MAY_BE_BLOCKED = """(
SELECT count(*) FROM (
    SELECT aggregate_type = %s AND ({blocks} OR (
        status = 'pending' AND (attempts > 0 OR (id NOT IN ({ids}) AND available_at <= {now}))
    )) AS blocks
    FROM {table} FORCE INDEX (django_outbox_aggregate) WHERE aggregate_id = %s LIMIT {rows}
) AS history
HAVING count(*) >= {rows} OR max(blocks)
)"""
#: The most rows of one aggregate, and the most aggregates, that such a claim reads.
#: No index has only an aggregate's pending or dead messages, because it would slow down every write.
_ROWS_PER_AGGREGATE = 250
_MOST_AGGREGATES = 10
_FREE = "(lease_expires_at IS NULL OR lease_expires_at <= {now})"

# Always use the primary key, even if the optimizer prefers to scan a small table. A scan would wait
# for other transactions' locks on unrelated rows.
_LOCK = """
SELECT id FROM {table} FORCE INDEX (PRIMARY)
WHERE id IN {ids} AND status = 'pending' AND is_paused = FALSE AND available_at <= {now} AND {free}
FOR UPDATE SKIP LOCKED
"""
_LEASE = f"""
UPDATE {{table}} FORCE INDEX (PRIMARY)
SET {lifecycle.claiming("{now} + INTERVAL %s MICROSECOND")}
WHERE id IN {{ids}}
"""
_READ = "SELECT {columns} FROM {table} WHERE id IN {ids}"
_AS = {"unroutable_for": f"TIMESTAMPDIFF(MICROSECOND, unroutable_at, {NOW}) / 1000000"}

_LIMIT_IDLING = "SET @django_outbox_idling = @@SESSION.wait_timeout, SESSION wait_timeout = %s"
_RESTORE_IDLING = "SET SESSION wait_timeout = @django_outbox_idling"
_TIMEOUTS = ("wait_timeout", "innodb_lock_wait_timeout", "lock_wait_timeout")
_SET_TIMEOUTS = "SET " + ", ".join(
    f"@django_outbox_{name} = @@SESSION.{name}, SESSION {name} = %s" for name in _TIMEOUTS
)
_RESTORE_TIMEOUTS = "SET " + ", ".join(
    f"SESSION {name} = @django_outbox_{name}" for name in _TIMEOUTS
)

_HELD = """
SELECT id FROM {table} FORCE INDEX (PRIMARY) WHERE id IN {ids} AND lease_token = %s FOR UPDATE
"""
# STRAIGHT_JOIN makes the database start from the ids and touch only their rows. With a plain list
# of ids, a DELETE scans a small table despite any index hint, and waits for other writers.
_LISTED = """
JSON_TABLE('[{ids}]', '$[*]' COLUMNS (row_id BIGINT PATH '$')) AS listed
STRAIGHT_JOIN {table} AS message FORCE INDEX (PRIMARY) ON id = row_id
"""
_DELETE = f"DELETE message FROM {_LISTED}"
_SET = "UPDATE {table} FORCE INDEX (PRIMARY) SET {changes} WHERE id IN ({ids})"
_SET_FAILED = """
UPDATE JSON_TABLE(%s, '$[*]' COLUMNS (
    row_id BIGINT PATH '$[0]', delay DOUBLE PATH '$[1]', reason TEXT PATH '$[2]',
    is_charged INT PATH '$[3]', refund INT PATH '$[4]', cause TEXT PATH '$[5]',
    attempt TEXT PATH '$[6]'
)) AS failed
STRAIGHT_JOIN {table} AS message FORCE INDEX (PRIMARY) ON id = row_id
SET {changes}
"""

#: Django's default character set. MySQL's "utf8" cannot store characters above U+FFFF.
_EVERY_CHARACTER = "utf8mb4"
_STATEMENT_LOG = (
    "The server has binlog_format = STATEMENT, so it refuses writes at READ COMMITTED, the "
    "isolation level that relays use."
)
_GALERA = (
    "The server is a node of a Galera cluster, which does not support GET_LOCK. Relays "
    "could claim at the same time and publish an aggregate's messages out of order."
)
_VARIABLES = """
SHOW SESSION VARIABLES WHERE Variable_name IN ('log_bin', 'binlog_format', 'wsrep_on')
"""
_CHARACTER_SETS = """
SELECT table_name, character_set_name FROM information_schema.columns
WHERE table_schema = DATABASE() AND table_name LIKE %s AND character_set_name <> %s
GROUP BY table_name, character_set_name ORDER BY table_name
"""
_DEFAULT_CHARACTER_SET = """
SELECT schema_name, default_character_set_name FROM information_schema.schemata
WHERE schema_name = DATABASE()
"""


#: The rows that a claim may take. Each row id maps to the row's aggregate, or to None if the
#: message is unordered.
type _Candidates = dict[int, tuple[str, ...] | None]
#: The SQL expression and the parameters of each new message's payload, by message id.
type _Payloads = Mapping[UUID, tuple[str, list[Any]]]


class MySQL(Database):
    """The operations for MariaDB 10.6 and later, and for MySQL 8.0.13 and later."""

    vendor = "mysql"
    supports_due_since = True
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

    @contextmanager
    def waiting_at_most(self, seconds: int) -> Iterator[None]:
        restore = "SET SESSION innodb_lock_wait_timeout = DEFAULT"
        with self.lock_timeout(), self.connection.cursor() as cursor:
            cursor.execute("SET SESSION innodb_lock_wait_timeout = %s", [seconds])
            try:
                yield
            except BaseException:
                self._undo(restore)  # Django may refuse further statements in this transaction.
                raise
            # _undo() would hide a lost connection here, and the write would seem to commit.
            cursor.execute(restore)

    def insert_messages(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
        unique = {row.message_id: row for row in reversed(rows)}
        wanted = [row for row in rows if unique[row.message_id] is row]
        found: list[tuple[Any, ...]] = []
        connection = self.connection
        # This may refuse a payload, which must happen before the first row is written.
        payloads = {
            row.message_id: json_value(connection, row.payload, row.topic) for row in wanted
        }
        self.lock_rows(aggregate_rows(wanted))
        with connection.cursor() as cursor:
            # Escaping may double the size, and max_allowed_packet is often 4 MB.
            for chunk in message_chunks(wanted, share=4):
                found += self._insert(cursor, chunk, payloads)
        return inserted(found)

    def lock_rows(self, rows: Sequence[AggregateRow]) -> None:
        unsaved = {row.table for row in rows if not row.is_saved}
        for table, keys in keys_by_table(rows, self.connection):
            try:
                self._lock_in(table, keys, may_be_new=table in unsaved)
            except DatabaseError as error:
                # Only the statement has failed, so the transaction can continue.
                if not is_inaccessible_table(error):
                    raise

    def _lock_in(self, table: Table, keys: list[Any], *, may_be_new: bool) -> None:
        if not self._index_of(table):
            return
        may_share = may_hold_shared_locks(self.connection, table)
        for start in range(0, len(keys), _KEYS_PER_LOCK):
            some = keys[start : start + _KEYS_PER_LOCK]
            if may_be_new:
                # At REPEATABLE READ, the lock of a missing row would block inserts next to it.
                some = self._select_keys(table, some, "")
            if may_share:
                for key in some:
                    self._lock_or_share(table, key)
            elif some:
                self._select_keys(table, some, "FOR UPDATE")

    def _lock_or_share(self, table: Table, key: Any) -> None:
        """Lock one row exclusively, unless other transactions only share it.

        InnoDB has no exclusive lock that admits foreign keys. Two transactions that have each inserted
        a row that refers to this one hold shared locks, and would deadlock if they waited for each
        other. A shared lock is enough then, because it lets nobody else change the row either. No
        other transaction may settle for one, because two that went on to update the row would deadlock.
        """
        shared = "LOCK IN SHARE MODE" if compat.is_mariadb(self.connection) else "FOR SHARE"
        # One statement tries both, which leaves a writer almost no time to commit in between.
        if not self._select_keys(table, [key], "FOR UPDATE SKIP LOCKED", f"{shared} SKIP LOCKED"):
            self._select_keys(table, [key], "FOR UPDATE")

    def _select_keys(self, table: Table, keys: list[Any], *locks: str) -> list[Any]:
        """Select the rows once with each of the locking clauses, and return the keys that were found."""
        names = {
            "table": self.quote(table.name),
            "column": self.quote(table.column),
            "index": self.quote(self._index_of(table)),
            "keys": places(keys),
        }
        sql = " UNION ALL ".join(f"({_AGGREGATES.format(lock=lock, **names)})" for lock in locks)
        with self.connection.cursor() as cursor:
            cursor.execute(sql, keys * len(locks))
            return [key for (key,) in cursor.fetchall()]

    @cached_property
    def _indexes(self) -> dict[Table, str]:
        return {}

    def _index_of(self, table: Table) -> str:
        """Return the best index of the key's column, or "" if locking a row would need a scan of all."""
        if table not in self._indexes:
            connection = self.connection
            # The driver's cursor is not logged, so assertNumQueries() counts the same in every test.
            with connection.cursor() as cursor, connection.wrap_database_errors:
                cursor.cursor.execute(_INDEXES.format(table=self.quote(table.name)), [table.column])
                # The primary key is listed first, and then the unique indexes.
                self._indexes[table] = next((row[2] for row in cursor.cursor.fetchall()), "")
        return self._indexes[table]

    def _insert(
        self, cursor: CursorWrapper, rows: Sequence[NewMessage], payloads: _Payloads
    ) -> list[tuple[Any, ...]]:
        for attempt in range(INSERT_ATTEMPTS):
            if not rows:
                break
            try:
                return self._insert_or_fail(cursor, rows, payloads)
            except IntegrityError as error:
                # InnoDB has rolled back only the statement, so the transaction can continue.
                if not is_duplicate_key(error) or attempt + 1 == INSERT_ATTEMPTS:
                    raise
            known = self._existing(cursor, rows)
            rows = [row for row in rows if row.message_id not in known]
        return []

    def _insert_or_fail(
        self, cursor: CursorWrapper, rows: Sequence[NewMessage], payloads: _Payloads
    ) -> list[tuple[Any, ...]]:
        values = []
        params = []
        for row in rows:
            due, due_params = self._due(row)
            payload, payload_params = payloads[row.message_id]
            settled = _FOR_DEBEZIUM if row.kind == Kind.DEBEZIUM else lifecycle.FOR_RELAY
            given = row.values
            values.append(_VALUES.format(payload=payload, due=due, settled=settled))
            params += [row.message_id.hex, *given[1:_PAYLOAD], *payload_params]
            params += given[_PAYLOAD + 1 :]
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
            # A past due time is replaced with the current time. Otherwise the message would
            # overtake earlier messages of its aggregate.
            due = as_stored(row.available_at, self.connection)
            return f"GREATEST(CAST(%s AS DATETIME(6)), {NOW})", (due,)
        if row.delay:
            return f"{NOW} + INTERVAL %s MICROSECOND", (microseconds(row.delay.total_seconds()),)
        return NOW, ()

    def _existing(self, cursor: CursorWrapper, rows: Sequence[NewMessage]) -> set[UUID]:
        ids = [row.message_id.hex for row in rows]
        cursor.execute(_EXISTING.format(table=self.table, ids=places(ids)), ids)
        return {_uuid(message_id) for (message_id,) in cursor.fetchall()}

    def accepts_uuid(self, value: UUID) -> bool:
        # MariaDB's UUID type reorders the bytes of old versions, and reserves some values of the versions
        # above 7 for that. Its releases differ in which ones, so the server is asked.
        version = value.bytes[6] >> 4
        if version <= 7 or not self.connection.features.has_native_uuid_field:
            return True
        with self.connection.cursor() as cursor:
            cursor.execute("SELECT CAST(%s AS UUID) IS NOT NULL", [value.hex])
            return bool(cursor.fetchone()[0])

    def begin_effect(self) -> str | None:
        # A deadlock rolls back the whole transaction. If the handler catches the error, Django does
        # not notice, and the next statement starts a new transaction. A savepoint reveals this,
        # because it disappears with its transaction.
        return self.connection.savepoint()

    def refuse_undone(self, effect: str | None) -> None:
        super().refuse_undone(effect)
        if effect is None:  # The tables do not support transactions.
            return
        try:
            self.connection.savepoint_commit(effect)
        except DatabaseError as error:
            if not is_unknown_savepoint(error):
                raise
            raise EffectUndone(self.alias) from None

    def _unlock_tables(self) -> None:
        with self.connection.cursor() as cursor:
            cursor.execute("UNLOCK TABLES")

    def _insert_new(
        self, consumer: str, rows: Sequence[Mapping[str, object]], max_wait: float
    ) -> set[UUID]:
        new: set[UUID] = set()
        # MySQL can set this timeout only for the whole session, which would also affect the
        # handler.
        waiting = _WAITING.format(ceil(max_wait)) if compat.is_mariadb(self.connection) else ""
        with self.connection.cursor() as cursor:
            for chunk in chunks(rows):
                new |= self._insert_chunk(cursor, waiting, consumer, chunk)
        return new

    @cached_property
    def _unless_processed(self) -> str:
        return on_conflict(self.connection, apps.get_model("django_outbox", "ProcessedMessage"))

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
            table=self.inbox_table,
            rows=", ".join([_PROCESSED_VALUES] * len(rows)),
            on_conflict=self._unless_processed,
        )
        params: list[Any] = []
        for message_id, *details in values:
            params += (consumer, message_id.hex, *details)
        cursor.execute(waiting + sql, params)
        known = cursor.rowcount - len(rows)
        if known and savepoint:
            # The row count does not say which rows already existed, so insert them again one by
            # one.
            self.connection.savepoint_rollback(savepoint)
            new: set[UUID] = set()
            for row in rows:
                new |= self._insert_chunk(cursor, waiting, consumer, [row])
            return new
        if not known:
            first_id, *_ = values[0]
            self._note_inbox_row(consumer, first_id, id=cursor.lastrowid)
        if savepoint:
            self.connection.savepoint_commit(savepoint)
        if known:
            return set()
        return {message_id for message_id, *_ in values}

    @property
    def dialect(self) -> Dialect:
        return MARIADB if compat.is_mariadb(self.connection) else MYSQL

    def _claim_rows(self, limits: Limits, lease: Lease) -> Sequence[Sequence[Any]]:
        with self._one_relay_claims(lease.seconds) as has_lock, self.transaction() as cursor:
            if not has_lock:
                return []
            ids = self._lock(cursor, self._candidates(cursor, limits))
            if not ids:
                return []
            cursor.execute(
                _LEASE.format(table=self.table, now=NOW, ids=places(ids)),
                [lease.token.hex, microseconds(lease.seconds), lease.leased_by, *ids],
            )
            columns = self._claimed_columns(_AS)
            cursor.execute(_READ.format(table=self.table, columns=columns, ids=places(ids)), ids)
            rows: list[tuple[Any, ...]] = cursor.fetchall()
        return rows

    def _candidates(self, cursor: CursorWrapper, limits: Limits) -> _Candidates:
        """Find the messages that can be claimed, in order, up to the limits on rows and bytes.

        Return a dict that maps each row id to the message's aggregate, or to None if the message is
        unordered. The rows are not locked.
        """
        if limits.due_since:
            recent = self._select(cursor, limits, replace(limits, unordered=EVERY_TOPIC))
            if self._are_first(cursor, recent, limits):
                return recent
        limits = replace(limits, due_since=None)
        return self._select(cursor, limits, limits)

    def _are_first(self, cursor: CursorWrapper, candidates: _Candidates, limits: Limits) -> bool:
        """Return True if it is cheap to find out that no other message blocks these candidates."""
        aggregates = {aggregate for aggregate in candidates.values() if aggregate}
        if not aggregates:
            return True
        if len(aggregates) > _MOST_AGGREGATES:
            return False
        sql = _MAY_BE_BLOCKED.format(
            table=self.table,
            blocks="FALSE" if limits.blocking.is_nothing else "status = 'dead'",
            ids=", ".join(map(str, candidates)),
            now=NOW,
            rows=_ROWS_PER_AGGREGATE,
        )
        params = [part for aggregate in aggregates for part in aggregate]
        cursor.execute(" UNION ALL ".join([sql] * len(aggregates)), params)
        return not cursor.fetchall()

    def _select(self, cursor: CursorWrapper, limits: Limits, applied: Limits) -> _Candidates:
        """Return the rows that match ``applied``, with the aggregates that they have under ``limits``."""
        sql, params = self._claiming(_CANDIDATES, applied)
        cursor.execute(sql, (*params, limits.rows))
        found: _Candidates = {}
        running = 0
        for row_id, size, topic, aggregate_type, aggregate_id in cursor.fetchall():
            running += size
            if found and running > limits.bytes:
                break
            is_ordered = aggregate_id and topic not in limits.unordered
            found[row_id] = (aggregate_type, aggregate_id) if is_ordered else None
        return found

    def _lock(self, cursor: CursorWrapper, candidates: _Candidates) -> list[int]:
        """Lock the rows that ``_candidates()`` found, and return the ids of those that can be claimed.

        Skip the rows that another transaction has locked, and the later rows of their aggregates.
        Such locks are common, because InnoDB briefly locks every row that a writing statement
        inspects, even if the row does not match.
        """
        if not candidates:
            return []
        ids = list(candidates)
        free = _FREE.format(now=NOW)
        cursor.execute(_LOCK.format(table=self.table, now=NOW, ids=places(ids), free=free), ids)
        locked = {row_id for (row_id,) in cursor.fetchall()}
        taken: list[int] = []
        skipped: set[tuple[str, ...]] = set()
        for row_id, aggregate in candidates.items():
            if row_id in locked and aggregate not in skipped:
                taken.append(row_id)
            elif aggregate is not None:
                skipped.add(aggregate)
        return taken

    def _write(self, token: UUID, settled: lifecycle.Settled, delete_published: bool) -> set[int]:
        ids = settled.ids
        with self.transaction() as cursor:
            cursor.execute(_HELD.format(table=self.table, ids=places(ids)), [*ids, token.hex])
            held = {row_id for (row_id,) in cursor.fetchall()}
            for outcome, wanted in settled.without_failure():
                sql = _DELETE if delete_published and outcome == lifecycle.PUBLISHED else _SET
                listed = ", ".join(str(row_id) for row_id in wanted if row_id in held)
                if listed:
                    cursor.execute(self._settling(sql, outcome, listed))
            rows = [attempt for attempt in settled.failed if attempt.row_id in held]
            if rows:
                cursor.execute(self._settling(_SET_FAILED, lifecycle.FAILED), [json.dumps(rows)])
        return held

    @property
    def is_read_only(self) -> bool:
        with self.connection.cursor() as cursor:
            cursor.execute("SELECT @@GLOBAL.read_only")
            # The value is a number. From MariaDB 12 it is a word, and several words mean "on".
            return cursor.fetchone()[0] not in (0, "OFF")

    def is_same_as(self, alias: str) -> bool:
        # The settings cannot tell, because a proxy or a second host name has another address. Only
        # sessions of the same server see each other's named locks.
        other = connections[alias]
        if other.vendor != self.vendor:
            return False
        key = f"django_outbox.{uuid4().hex}"
        try:
            with self.connection.cursor() as ours, other.cursor() as theirs:
                ours.execute("SELECT DATABASE(), GET_LOCK(%s, 0)", [key])
                try:
                    theirs.execute("SELECT DATABASE(), IS_USED_LOCK(%s) IS NOT NULL", [key])
                    return tuple(ours.fetchone()) == tuple(theirs.fetchone())
                finally:
                    self._release(key)
        except Error:
            # A relay has to start while a database is down. Proxies usually keep the name.
            return bool(self.connection.settings_dict["NAME"] == other.settings_dict["NAME"])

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
                (_GALERA, "Put the outbox on a server that is not part of a Galera cluster.")
            )
        return [*found, *self._character_set_problems()]

    def _character_set_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a problem and its fix if our tables, or those of later migrations, are not utf8mb4."""
        with self.connection.cursor() as cursor:
            cursor.execute(_DEFAULT_CHARACTER_SET)
            name, default = cursor.fetchone()
            cursor.execute(_CHARACTER_SETS, [r"django\_outbox\_%", _EVERY_CHARACTER])
            tables = dict(cursor.fetchall())
        others = {default, *tables.values()} - {_EVERY_CHARACTER}
        if not others:
            return
        # CONVERT also sets the collation of each ExactCharField, which must stay exact.
        collation = exact_collation(self.connection)
        to = f"CHARACTER SET {_EVERY_CHARACTER}"
        fixes = [f"ALTER DATABASE {self.quote(name)} {to};"] if default in others else []
        fixes += [f"ALTER TABLE {table} CONVERT TO {to} COLLATE {collation};" for table in tables]
        caveat = " Each ALTER TABLE rewrites its table and blocks writes to it." if tables else ""
        problem = (
            f"The database {self.alias!r} or its outbox tables use the character set"
            f" {', '.join(sorted(others))}. A topic, a webhook's id or an error text with a character"
            " that it lacks, such as a Japanese one or an emoji, cannot be stored."
        )
        yield problem, f"Run this SQL: {' '.join(fixes)}{caveat}"

    def try_lock(self, name: str) -> AbstractContextManager[bool]:
        return self._named_lock(name, 0)

    @contextmanager
    def one_at_a_time(self, name: str) -> Iterator[bool]:
        with self._named_lock(name, 0) as mine:
            yield mine

    @contextmanager
    def transaction(self) -> Iterator[CursorWrapper]:
        """Open a transaction at READ COMMITTED, and yield a cursor.

        At stricter levels, InnoDB locks the gaps between rows, which would block producers. Inside
        an open ``atomic()`` block, the level stays as it is.
        """
        outermost = not compat.in_atomic_block(self.connection)
        by_primary_key = self.connection.execute_wrapper(self._by_primary_key)
        with super().transaction() as cursor, by_primary_key:
            if outermost and not compat.is_read_committed(self.connection):
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            yield cursor

    def _by_primary_key(
        self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any
    ) -> Any:
        """Execute a statement, forcing the primary key for an UPDATE of messages or a DELETE by id.

        This is a wrapper for ``connection.execute_wrapper()``. The optimizer may prefer another
        index. The statement would then also lock rows that other transactions are working on, which
        can cause deadlocks.
        """
        if table := compat.table_deleted_by_id(sql, params):
            ids = ", ".join(map(str, params))
            return execute(_DELETE.format(table=table, ids=ids), None, many, context)
        hinted = compat.with_index_hint(sql, self.table, "FORCE INDEX (PRIMARY)")
        return execute(hinted, params, many, context)

    @contextmanager
    def _one_relay_claims(self, lease: float) -> Iterator[bool]:
        # A relay that is cut off while it claims would otherwise keep all others out for hours.
        with (
            self._ended_if_idle(max(ceil(lease), CLAIM_LOCK_TIMEOUT)),
            self._named_lock("claim", CLAIM_LOCK_TIMEOUT) as mine,
        ):
            if not mine:
                self.warn_of_stuck_claim()
            yield mine

    def _ended_if_idle(self, seconds: int) -> AbstractContextManager[None]:
        """Make the server end the session if it gets no statement for this long during the block."""
        return self._with_session(_LIMIT_IDLING, [seconds], _RESTORE_IDLING)

    def with_timeouts(self, seconds: int) -> AbstractContextManager[None]:
        if self.is_in_transaction:
            return nullcontext()
        return self._with_session(_SET_TIMEOUTS, [seconds] * len(_TIMEOUTS), _RESTORE_TIMEOUTS)

    @contextmanager
    def _with_session(self, change: str, params: list[int], restore: str) -> Iterator[None]:
        with self.connection.cursor() as cursor:
            cursor.execute(change, params)
        try:
            yield
        finally:
            if self.connection.connection is not None:
                self._undo(restore)

    @contextmanager
    def _named_lock(self, name: str, timeout: int) -> Iterator[bool]:
        """Try to take a named lock within ``timeout`` seconds, and yield whether that succeeded.

        The lock's key includes the database name, because GET_LOCK's names are server-wide.
        """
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
        self._undo("DO RELEASE_LOCK(%s)", key)

    def _undo(self, sql: str, *params: str) -> None:
        try:
            with self.connection.cursor() as cursor:
                cursor.execute(sql, params)
        except Error:
            # The connection is unusable. Closing it ends the session, with its locks and settings.
            self.connection.close()
