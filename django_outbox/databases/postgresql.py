"""PostgreSQL: one statement claims, an advisory lock keeps order, and what is written travels as arrays."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import cached_property, lru_cache, partial
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar, cast
from uuid import UUID
from weakref import WeakSet

from django.db import DataError, NotSupportedError, OperationalError, connections
from django.db import Error as DatabaseError
from django.db.backends.utils import CursorWrapper
from django.db.transaction import atomic

from django_outbox.batches import Limits
from django_outbox.conf import outbox_settings
from django_outbox.databases import compat
from django_outbox.databases.base import (
    CLAIM_LOCK_TIMEOUT,
    INBOX_LOCK_TIMEOUT,
    NEW_COLUMNS,
    SETTLED,
    Database,
    Inserted,
    NewMessage,
    WorkListener,
    chunks,
    inserted,
    message_chunks,
    processed_row,
)
from django_outbox.databases.claims import CLAIMED_COLUMNS, COUNT_ATTEMPT, Dialect, Lease
from django_outbox.databases.clock import as_model_value, as_stored
from django_outbox.databases.connecting import (
    leads_to_server,
    notice_lost_server,
    own_connection,
)
from django_outbox.databases.errors import is_lock_timeout, is_serialization_failure, is_void_plan
from django_outbox.databases.listening import CLAIM_LOCK, PostgreSQLListener, lock_key
from django_outbox.databases.round_trip import PreparedStatements, run_together
from django_outbox.routing import Kind

if TYPE_CHECKING:
    from django.db.backends.postgresql.base import DatabaseWrapper

logger = logging.getLogger("django_outbox.databases.postgresql")

# Lists as PostgreSQL's array literals, a whole column of a thousand rows in a few C calls. Pure.
#
# The drivers' own adaptation of a list calls Python for each element, which is half the time of a large
# INSERT. The literal goes to the server as an ordinary text parameter with a cast.

_NUL = "\x00"


def text_array(values: Sequence[str]) -> str:
    """Texts as a literal for ``%s::text[]``, ``jsonb[]`` and other types that are written as text.

    Raises ``ValueError`` for NUL, which no text of PostgreSQL can hold.
    """
    # NUL separates until everything else is escaped: it can stand in no value.
    joined = _NUL.join(values)
    if joined.count(_NUL) != max(len(values) - 1, 0):
        raise ValueError("PostgreSQL text cannot contain NUL (0x00).")
    if not values:
        return "{}"
    escaped = joined.replace("\\", "\\\\").replace('"', '\\"').replace(_NUL, '","')
    return f'{{"{escaped}"}}'


def plain_array(values: Iterable[object]) -> str:
    """Numbers, UUIDs and None as a literal: what needs no quotes."""
    return f"{{{','.join(['NULL' if value is None else str(value) for value in values])}}}"


# PostgreSQL: what producers and the inbox write, in the caller's transaction.

Row = TypeVar("Row")
Written = TypeVar("Written")

#: A transaction's status after an error (libpq's PQTRANS_INERROR), as both drivers tell it.
_IN_ERROR = 3

#: The clock at the beginning of the statement: after any wait for a lock in an earlier one.
NOW = "STATEMENT_TIMESTAMP()"

_WRITTEN_AS_TEXT = {"text", "jsonb"}

# Times come back as text, which Python reads faster than the drivers do. A message that is due now has
# the same time twice: statement_timestamp() stands still within a statement.
_INSERT = """
INSERT INTO {table} ({columns}, available_at{more_columns})
VALUES ({values}, {due})
{on_conflict}
RETURNING id, created_at::text{available_at}
"""
# Whichever unique index it is: in a partitioned table, that of message ids is each partition's own.
_ON_CONFLICT = "ON CONFLICT DO NOTHING"

# Most events leave half of the columns at their defaults, and every value that travels costs the caller's transaction.
_DEFAULTS = tuple(column.default for column in NEW_COLUMNS.values())
_TYPES = tuple(column.type for column in NEW_COLUMNS.values())


@lru_cache(maxsize=256)
def _insert_sql(table: str, columns: tuple[str, ...], due: str, is_fresh: bool) -> str:
    return _INSERT.format(
        table=table,
        columns=", ".join(columns),
        values=", ".join(["%s"] * len(columns)),
        due=due,
        more_columns=", status, published_at" if due == _CAPTURED else "",
        on_conflict="" if is_fresh else _ON_CONFLICT,
        available_at="" if due in (NOW, _CAPTURED) else ", available_at::text",
    )


# The rows keep their order: unnest() hands them out one after the other, and so come their ids.
_INSERT_MANY = """
INSERT INTO {table} ({columns}, available_at, status, published_at)
SELECT {columns}, GREATEST(due, {now} + delay * INTERVAL '1 second'), {settled}
FROM unnest({arrays}, %s::timestamptz[], %s::float8[]) AS new ({columns}, due, delay)
ON CONFLICT DO NOTHING
RETURNING message_id, id, available_at::text, created_at::text
"""

_INSERT_PROCESSED = """
INSERT INTO {table} (consumer, message_id, topic, aggregate_type, aggregate_id, sequence)
SELECT %s, new.*
FROM unnest(%s::uuid[], %s::text[], %s::text[], %s::text[], %s::bigint[]) AS new
ON CONFLICT (consumer, message_id) DO NOTHING
RETURNING message_id
"""
# One message at a time is the inbox's hot path: arrays would double what the statement costs, and so would
# two more statements around it. The values are computed before the index is asked, where it may have to
# wait, and what is returned after that.
_INSERT_ONE_PROCESSED = """
INSERT INTO {table} (consumer, message_id, topic, aggregate_type, aggregate_id, sequence)
VALUES (%s, %s, CASE WHEN {wait_briefly} <> '' THEN %s END, %s, %s, %s)
ON CONFLICT (consumer, message_id) DO NOTHING
RETURNING {wait_as_before}
"""
_SET_LOCK_TIMEOUT = (
    "set_config('django_outbox.lock_timeout', current_setting('lock_timeout'), TRUE)"
    " || set_config('lock_timeout', '{max_wait}ms', TRUE)"
)
_RESET_LOCK_TIMEOUT = (
    "set_config('lock_timeout', current_setting('django_outbox.lock_timeout'), TRUE)"
)


@lru_cache(maxsize=16)
def _insert_one_processed_sql(table: str, max_wait: float) -> str:
    return _INSERT_ONE_PROCESSED.format(
        table=table,
        wait_briefly=_SET_LOCK_TIMEOUT.format(max_wait=round(max_wait * 1000)),
        wait_as_before=_RESET_LOCK_TIMEOUT,
    )


_DELAYED = f"{NOW} + %s * INTERVAL '1 second'"
#: Of a message for Debezium: due, and done with.
_CAPTURED = f"{NOW}, 'published', {NOW}"
# A time in the past is now: an older one would overtake what its aggregate has written before.
_SCHEDULED = f"GREATEST(%s, {NOW})"


#: A time as an integer: the drivers would parse each timestamp in Python.
MICROSECONDS = "(extract(epoch FROM {}) * 1000000)::bigint"
#: What time it is for a claim: it may have waited for another one since its own turn began. In a subquery,
#: so that it is asked once and an index can be searched for it.
_CLAIM_NOW = "(SELECT clock_timestamp())"
DIALECT = Dialect(
    now=_CLAIM_NOW,
    matches="topic ~ %s",
    seconds_until_due=f"greatest(0, date_part('epoch', available_at - {_CLAIM_NOW}))",
    due=f"{_CLAIM_NOW} + delay * INTERVAL '1 second'",
    id_in_list="id = ANY(translate(%s, '[]', '{}')::bigint[])",
    indexes_busy_aggregates=True,
    failed="""
        SELECT (value->>0)::bigint AS row_id, (value->>1)::float8 AS delay, value->>2 AS reason,
            (value->>3)::integer AS is_charged, (value->>4)::integer AS refund, %s::uuid AS token
        FROM json_array_elements(%s)
    """,
)

# Served by the partial index (available_at, id) WHERE status = 'pending'. SKIP LOCKED: what somebody
# else works on is passed over, never waited for. The payload is read of the taken rows only. As an array
# they are taken once, whatever the plan; joined, a plan made for an empty table takes them for each row.
_DUE = """
due AS MATERIALIZED (
    {with_busy}
    SELECT {order}, size, attempts, aggregate_type, aggregate_id FROM {table}
    WHERE status = 'pending' AND {free}
    ORDER BY {order}
    LIMIT {rows}
    FOR UPDATE SKIP LOCKED
)"""
#: The number of the advisory lock that ``announce_held_rows`` takes (see ``lock_key``).
HELD_ROWS_LOCK = 16
# A transaction that cancels a message or uses its key locks the row, and may leave it pending. The
# later rows of its aggregate must wait as well. ``skipped`` finds such rows: earlier ones that are
# not in ``due`` and that somebody has locked (xmax). It is computed only while a transaction has
# called ``announce_held_rows``. The range on the aggregate id makes it use the index of fresh rows.
_TAKEN = """
skipped AS MATERIALIZED (
    SELECT earlier.* FROM (
        SELECT aggregate_type, aggregate_id, max(available_at) AS latest FROM due
        WHERE current_setting('django_outbox.rows_are_held', TRUE) = 'true' AND aggregate_id <> ''
        GROUP BY aggregate_type, aggregate_id
    ) AS wanted, LATERAL (
        SELECT aggregate_type, aggregate_id, available_at, id FROM {table}
        WHERE status = 'pending' AND attempts = 0 AND aggregate_id <> ''
            AND aggregate_id BETWEEN wanted.aggregate_id AND wanted.aggregate_id
            AND aggregate_type = wanted.aggregate_type AND available_at <= wanted.latest
            AND xmax <> '0' AND id <> ALL(ARRAY(SELECT id FROM due))
        ORDER BY aggregate_id, available_at
        OFFSET 0
    ) AS earlier
),
taken AS (
    SELECT id FROM (
        SELECT id, size,
            sum(size) OVER (ORDER BY {order} ROWS UNBOUNDED PRECEDING) AS running
        FROM due
        WHERE attempts > 0 OR NOT EXISTS (
            SELECT FROM skipped
            WHERE (skipped.aggregate_type, skipped.aggregate_id) = (due.aggregate_type, due.aggregate_id)
                AND (skipped.available_at, skipped.id) < (due.available_at, due.id)
        )
    ) AS summed
    WHERE running <= %s OR running = size
)"""
_LEASE = f"""
UPDATE {{table}} AS message
SET {COUNT_ATTEMPT},
    lease_token = %s, lease_expires_at = {{now}} + %s * INTERVAL '1 second', leased_by = %s
WHERE message.id = ANY(ARRAY(SELECT id FROM taken))
"""
_CLAIM = f"WITH {_DUE}, {_TAKEN} {_LEASE} RETURNING {{returning}}"
# Whether one of the aggregates has a row from before ``Limits.due_since``: one that was blocked, committed
# late or requeued. Each is looked up once. By ">=", so that no index but that of fresh rows has the order.
_OVERTAKEN = """
overtaken AS MATERIALIZED (
    SELECT FROM (
        SELECT DISTINCT aggregate_type, aggregate_id FROM due WHERE attempts = 0 AND aggregate_id <> ''
    ) AS wanted, LATERAL (
        SELECT available_at FROM {table}
        WHERE status = 'pending' AND attempts = 0 AND aggregate_id <> ''
            AND (aggregate_id, aggregate_type) >= (wanted.aggregate_id, wanted.aggregate_type)
        ORDER BY aggregate_id, aggregate_type, available_at
        LIMIT 1
    ) AS earliest
    WHERE earliest.available_at < %s
    LIMIT 1
)"""
# Where one has, nothing is taken, and a row of NULLs says so.
_CLAIM_SINCE = f"""
WITH {_DUE}, {_OVERTAKEN}, {_TAKEN},
leased AS ({_LEASE} AND NOT EXISTS (SELECT FROM overtaken) RETURNING {{returning}})
SELECT leased.* FROM leased FULL JOIN overtaken ON FALSE
"""
# The row anew, under its id: a publication that takes INSERTs alone would not see an UPDATE.
_CAPTURE_AGAIN = """
WITH gone AS (DELETE FROM {table} WHERE id IN ({ids}) RETURNING *)
INSERT INTO {table} (id, {columns}, created_at, status, published_at)
SELECT id, {values}, created_at, 'published', {now} FROM gone ORDER BY id
"""
_AS = {
    "payload": "message.payload::text",
    "headers": "message.headers::text",
    "created_at": MICROSECONDS.format("message.created_at"),
    "unroutable_for": "date_part('epoch', clock_timestamp() - message.unroutable_since)",
}
_RETURNING = ", ".join(_AS.get(column, f"message.{column}") for column in CLAIMED_COLUMNS)

# For the claim's transaction only. No relay waits for ever, nor keeps others waiting when its machine is
# gone before it has read the answer. Walk the indexes in their order and look sets up by hash, even where
# the statistics are of a time when the table looked different, as a queue's always are; room for a million
# aggregates in those sets; no compiling of a statement that runs for milliseconds. No wait for the disk: a
# lease that a crash of the server takes along means that its messages are sent once more, which a lease
# that ends in the crash means as well.
_PLANNER_SETTINGS = """
set_config('enable_seqscan', 'off', TRUE), set_config('enable_bitmapscan', 'off', TRUE),
set_config('enable_sort', 'off', TRUE), set_config('jit', 'off', TRUE),
set_config('work_mem',
    greatest(pg_size_bytes(current_setting('work_mem')) / 1024, 65536)::text, TRUE)
"""
_CLAIM_SETTINGS = f"""
set_config('lock_timeout', '{{max_wait}}s', TRUE), set_config('tcp_user_timeout', '{{max_wait}}s', TRUE),
set_config('synchronous_commit', 'off', TRUE), {_PLANNER_SETTINGS}
"""
_UNKNOWN_ISOLATION = (
    "The server begins transactions at {level}, of which Django is not told: a message id that another"
    " transaction has just written breaks the transaction instead of being known."
)
# An answer that is not taken, or two questions without an answer, and the server gives the client up: after
# less than a minute, not after two hours. Behind a pooler the client is the pooler, and the session others'.
_NOTICE_LOST_CLIENT = """
SELECT CASE WHEN pg_backend_pid() = %s THEN
    set_config('tcp_keepalives_idle', '15', FALSE) || set_config('tcp_keepalives_interval', '10', FALSE)
    || set_config('tcp_keepalives_count', '3', FALSE) || set_config('tcp_user_timeout', '40s', FALSE)
END
"""
_POOLED = (
    "A pooler stands between this project and the server, behind which nothing can be listened to:"
    " with OUTBOX['WAKEUP'] = 'notify' relays poll all the same."
)
_UNPOOL = "Lead the relay's alias straight to the server, or set OUTBOX['WAKEUP'] to 'poll'."
_WALK_INDEXES = """
SELECT set_config('enable_seqscan', 'off', TRUE), set_config('enable_bitmapscan', 'off', TRUE),
    set_config('enable_sort', 'off', TRUE)
"""


class PostgreSQL(Database):
    """PostgreSQL 14 and later, as Django 5.2 asks for."""

    vendor = "postgresql"
    supports_notify = compat.uses_psycopg3()
    supports_due_since = True
    copied_as: ClassVar[Mapping[str, str]] = {
        "message_id": "message_id::text",
        "payload": "payload::text",
        "headers": "headers::text",
        "created_at": """to_char(created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"')""",
    }

    def __init__(self, alias: str) -> None:
        super().__init__(alias)
        self._prepared = PreparedStatements()
        self._watched: WeakSet[Any] = WeakSet()

    @property
    def connection(self) -> DatabaseWrapper:
        return cast("DatabaseWrapper", connections[self.alias])

    def insert_messages(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
        if all(row.is_fresh for row in rows) or not self._has_snapshot_isolation:
            return self._insert(rows)
        written: dict[UUID, Inserted] = {}
        for part in self._unseen(self._insert, rows):
            written.update(part)
        return written

    def _insert(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
        if len(rows) == 1:
            return self._insert_one(rows[0])
        found: list[tuple[Any, ...]] = []
        with self.connection.cursor() as cursor:
            for chunk in message_chunks(rows):
                cursor.execute(self._insert_many_sql, self._arrays(chunk))
                found += cursor.fetchall()
        return inserted(found)

    def _insert_one(self, row: NewMessage) -> dict[UUID, Inserted]:
        given = [
            (column, value)
            for column, value, default in zip(NEW_COLUMNS, row.values, _DEFAULTS, strict=True)
            if value != default
        ]
        columns, params = zip(*given, strict=True)
        due = NOW
        if row.available_at is not None:
            due, params = _SCHEDULED, (*params, as_stored(row.available_at, self.connection))
        elif row.delay:
            due, params = _DELAYED, (*params, row.delay.total_seconds())
        elif row.kind == Kind.DEBEZIUM:
            due = _CAPTURED
        with self.connection.cursor() as cursor:
            cursor.execute(_insert_sql(self.table, columns, due, row.is_fresh), params)
            found = cursor.fetchone()
        if found is None:
            return {}
        row_id, written, *scheduled = found
        created_at = as_model_value(written)
        available_at = as_model_value(scheduled[0]) if scheduled else created_at
        return {row.message_id: Inserted(row_id, available_at, created_at)}

    def _arrays(self, rows: Sequence[NewMessage]) -> list[Any]:
        columns = zip(*(row.values for row in rows), strict=True)
        try:
            arrays: list[Any] = [
                text_array(values) if type_ in _WRITTEN_AS_TEXT else plain_array(values)
                for values, type_ in zip(columns, _TYPES, strict=True)
            ]
        except ValueError as error:
            raise DataError(str(error)) from error
        connection = self.connection
        due = [
            None if row.available_at is None else as_stored(row.available_at, connection)
            for row in rows
        ]
        delays = plain_array(row.delay.total_seconds() for row in rows)
        return [*arrays, due if any(due) else plain_array(due), delays]

    @cached_property
    def _insert_many_sql(self) -> str:
        arrays = ", ".join(f"%s::{type_}[]" for type_ in _TYPES)
        columns = ", ".join(NEW_COLUMNS)
        return _INSERT_MANY.format(
            table=self.table,
            columns=columns,
            arrays=arrays,
            now=NOW,
            settled=SETTLED.format(kind="kind", now=NOW),
        )

    @property
    def copies_captured(self) -> bool:
        # Publications have had row filters since version 15.
        return self.connection.pg_version < 150_000

    def capture_again(self, row_ids: Sequence[int]) -> None:
        if self.copies_captured:
            super().capture_again(row_ids)
            return
        columns = [name for name in NEW_COLUMNS if name != "kind"]
        self._execute_on(
            _CAPTURE_AGAIN,
            self.table,
            row_ids,
            columns=", ".join([*columns, "kind"]),
            values=", ".join([*columns, "'debezium'"]),
        )

    def _insert_new(
        self, consumer: str, rows: Sequence[Mapping[str, object]], max_wait: float
    ) -> set[UUID]:
        unseen = self._has_snapshot_isolation
        if len(rows) == 1 and not unseen:
            return self._insert_one_processed(consumer, max_wait, processed_row(rows[0]))
        insert = partial(self._insert_processed, consumer, max_wait)
        parts: list[set[UUID]] = []
        for chunk in chunks(rows):
            parts += self._unseen(insert, chunk) if unseen else [insert(chunk)]
        return set().union(*parts)

    def _insert_processed(
        self, consumer: str, max_wait: float, rows: Sequence[Mapping[str, object]]
    ) -> set[UUID]:
        values = [processed_row(row) for row in rows]
        if len(values) == 1:
            return self._insert_one_processed(consumer, max_wait, values[0])
        sql = _INSERT_PROCESSED.format(table=self.inbox_table)
        ids, *texts, sequences = zip(*values, strict=True)
        arrays = (plain_array(ids), *map(text_array, texts), plain_array(sequences))
        with self.lock_timeout(max_wait), self.connection.cursor() as cursor:
            cursor.execute(sql, (consumer, *arrays))
            return {message_id for (message_id,) in cursor.fetchall()}

    def _insert_one_processed(
        self, consumer: str, max_wait: float, values: tuple[UUID, str, str, str, int | None]
    ) -> set[UUID]:
        sql = _insert_one_processed_sql(self.inbox_table, max_wait)
        with self.connection.cursor() as cursor:
            cursor.execute(sql, (consumer, str(values[0]), *values[1:]))
            if cursor.rowcount == 1:
                return {values[0]}
            if compat.in_nested_block(
                self.connection
            ):  # the transaction goes on, and is the caller's
                cursor.execute(f"SELECT {_RESET_LOCK_TIMEOUT}")
            return set()

    @contextmanager
    def lock_timeout(self, max_wait: float = INBOX_LOCK_TIMEOUT) -> Iterator[None]:
        set_timeout = "set_config('lock_timeout', %s, TRUE)"
        with super().lock_timeout(), self.connection.cursor() as cursor:
            cursor.execute(
                f"SELECT current_setting('lock_timeout'), {set_timeout}",
                [f"{round(max_wait * 1000)}ms"],
            )
            (before, _) = cursor.fetchone()
            yield
            cursor.execute(f"SELECT {set_timeout}", [before])

    @property
    def _is_connected(self) -> bool:
        # Nothing can be asked in a transaction that has failed; the driver knows.
        return not self.connection.connection.closed

    @property
    def _is_undone(self) -> bool:
        # After an error that a cursor raised Django goes on, and the server makes a rollback of the commit.
        connection = self.connection
        return bool(
            compat.will_roll_back(connection)
            or connection.connection.info.transaction_status == _IN_ERROR
        )

    @property
    def _has_snapshot_isolation(self) -> bool:
        """Whether the transaction sees the database as it was at its beginning."""
        return compat.is_repeatable_read(self.connection)

    def _unseen(
        self, insert: Callable[[Sequence[Row]], Written], rows: Sequence[Row]
    ) -> list[Written]:
        """What ``insert`` returns for all rows at once, or for one after the other.

        At REPEATABLE READ a row that others committed after the snapshot is an error, for which nothing
        is written: one of ours was there. In a savepoint it costs no transaction.
        """
        try:
            with atomic(using=self.alias):
                return [insert(rows)]
        except OperationalError as error:
            if not is_serialization_failure(error):
                raise
        if len(rows) == 1:
            return []
        return [part for row in rows for part in self._unseen(insert, [row])]

    @property
    def dialect(self) -> Dialect:
        return DIALECT

    def _claim_rows(self, limits: Limits, lease: Lease) -> Sequence[Sequence[Any]]:
        since = (limits.due_since,) if limits.due_since else ()
        # The number of rows is not a parameter: a plan that is kept has to know how few they are.
        sql, params = self._claiming(
            _CLAIM_SINCE if since else _CLAIM, limits, returning=_RETURNING, rows=limits.rows
        )
        params += (*since, limits.bytes, lease.token, lease.seconds, lease.leased_by)
        try:
            rows = self._run_prepared([*self._calls_before_claim(limits), sql], params)
        except DatabaseError as error:
            if not is_lock_timeout(error):
                raise
            self.warn_of_stuck_claim()
            return []
        would_overtake = bool(rows) and rows[0][0] is None
        return self._claim_rows(replace(limits, due_since=None), lease) if would_overtake else rows

    def _read_queue(self, sql: str, params: Sequence[Any]) -> Sequence[Sequence[Any]]:
        # The rule relies on the same planner settings here as in a claim.
        if self.is_in_transaction:
            return super()._read_queue(sql, params)
        return self._run_prepared([f"SELECT {_PLANNER_SETTINGS}", sql], params)

    def _run_prepared(
        self, statements: Sequence[str], params: Sequence[Any]
    ) -> Sequence[Sequence[Any]]:
        """Run the statements in one transaction and one round trip. Return the last one's rows."""
        try:
            with self._transaction_for(1) as cursor:
                rows = run_together(
                    cursor, [*self._isolation(), *self._as_prepared(statements)], params
                )
        except DatabaseError as error:
            if is_void_plan(error) and self._disable_prepared():
                return self._run_prepared(statements, params)
            raise
        if self._uses_prepared:
            self._prepared.mark_prepared(self.connection.connection)
        return rows

    def _isolation(self) -> list[str]:
        """The claim has to see the leases of the claim that it waited for."""
        is_first = not compat.in_atomic_block(self.connection)
        return ["SET TRANSACTION ISOLATION LEVEL READ COMMITTED"] if is_first else []

    def _calls_before_claim(self, limits: Limits) -> list[str]:
        """A statement that lets one relay after the other claim ordered messages.

        A relay cannot see a lease that another has not committed yet. The lock is taken before the
        claim's statement, so that the claim's snapshot is newer than the lock.
        """
        calls = []
        if not compat.in_atomic_block(self.connection):
            calls.append(_CLAIM_SETTINGS.format(max_wait=CLAIM_LOCK_TIMEOUT))
        if not limits.unordered.is_everything:
            calls.append(self._claim_lock)
            # If the claim gets this lock, no transaction holds a row or can start to hold one.
            is_held = f"NOT pg_try_advisory_xact_lock({lock_key(self._oid(), HELD_ROWS_LOCK)})"
            calls.append(f"set_config('django_outbox.rows_are_held', ({is_held})::text, TRUE)")
        return [f"SELECT {', '.join(calls)}"] if calls else []

    @property
    def _claim_lock(self) -> str:
        return f"pg_advisory_xact_lock({lock_key(self._oid(), CLAIM_LOCK)})"

    @contextmanager
    def transaction_between_claims(self) -> Iterator[CursorWrapper]:
        # In a transaction of the caller's the lock would last until that ends, and no relay would work.
        is_ours = not compat.in_atomic_block(self.connection)
        with self.transaction() as cursor:
            if is_ours:
                # As a claim: what the claims before it have committed has to be seen.
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
                # Who holds one of the rows for long must not hold up the relays with it.
                max_wait = f"set_config('lock_timeout', '{CLAIM_LOCK_TIMEOUT // 2}s', TRUE)"
                cursor.execute(f"SELECT {max_wait}, {self._claim_lock}")
            yield cursor

    def _as_prepared(self, statements: Sequence[str]) -> Sequence[str]:
        """The statements as prepared statements, where the session lasts (the same condition as for LISTEN)."""
        if not self._uses_prepared:
            return statements
        driver = self.connection.connection
        if self._prepared.is_new(driver) and not leads_to_server(self.connection):
            self._prepared.give_up(driver)
        return self._prepared.commands(driver, statements)

    @property
    def _uses_prepared(self) -> bool:
        return self.supports_notify and outbox_settings().wakeup != "poll"

    def _disable_prepared(self) -> bool:
        """Stop using prepared statements until the next connection. False: they were off already."""
        if not self._prepared.give_up(self.connection.connection):
            return False
        logger.warning(
            "What the database %r had planned for claims is void: the table was changed. Claims are"
            " planned anew each time until the next connection.",
            self.alias,
            extra={"event": "plans_void", "database": self.alias},
        )
        return True

    def listener(self) -> WorkListener:
        if not self.supports_notify:
            raise NotSupportedError("psycopg2 cannot wait for NOTIFY, psycopg 3 can")
        return PostgreSQLListener(self.alias, self.table)

    @property
    def is_read_only(self) -> bool:
        with self.connection.cursor() as cursor:
            cursor.execute("SHOW transaction_read_only")
            return bool(cursor.fetchone() == ("on",))

    def server_problems(self) -> list[tuple[str, str]]:
        with self.connection.cursor() as cursor:
            cursor.execute("SHOW default_transaction_isolation")
            (level,) = cursor.fetchone()
        found = []
        is_told = "isolation_level" in self.connection.settings_dict["OPTIONS"]
        if not is_told and level != "read committed":
            problem = _UNKNOWN_ISOLATION.format(level=level)
            found.append((problem, "Set OPTIONS['isolation_level'] to the same."))
        if outbox_settings().wakeup == "notify" and not leads_to_server(self.connection):
            found.append((_POOLED, _UNPOOL))
        return found

    def notice_lost_server(self) -> None:
        notice_lost_server(self.connection)

    def notice_lost_client(self) -> None:
        connection = self.connection
        if compat.in_atomic_block(connection) or connection.connection in self._watched:
            return
        with connection.cursor() as cursor:
            cursor.execute(_NOTICE_LOST_CLIENT, [connection.connection.info.backend_pid])
        self._watched.add(connection.connection)

    def announce_held_rows(self) -> None:
        key = lock_key(self._oid(), HELD_ROWS_LOCK)
        with self.connection.cursor() as cursor:
            cursor.execute(f"SELECT pg_advisory_xact_lock_shared({key})")

    def walk_indexes(self, cursor: CursorWrapper) -> None:
        cursor.execute(_WALK_INDEXES)

    @contextmanager
    def one_at_a_time(self, name: str) -> Iterator[bool]:
        # Its namesakes in other schemas, of other tenants for example, are other outboxes.
        with self.connection.cursor() as cursor:
            cursor.execute("SELECT coalesce(to_regclass(%s)::oid::bigint, 0)", [self.table])
            (oid,) = cursor.fetchone()
        # The lock of a transaction, on a connection of its own: the lock of a session would outlive its
        # owner where a pool or a pooler hands the session on. It holds neither rows nor a snapshot.
        with closing(own_connection(self.alias)) as connection:
            connection.set_autocommit(False)
            with connection.cursor() as cursor:
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
                cursor.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
                lock = "SELECT pg_try_advisory_xact_lock(hashtextextended(%s, %s))"
                cursor.execute(lock, [f"django_outbox:{name}", oid])
                (mine,) = cursor.fetchone()
            yield mine

    def _oid(self) -> str:
        """SQL of the table's OID, which tells it from its namesakes in other schemas."""
        return f"'{self.table}'::regclass::oid"
