"""The outbox's database operations on PostgreSQL.

A claim is a single statement, and an advisory lock keeps messages in order between relays. Bulk
inserts send their values as arrays.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from datetime import datetime
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, ClassVar
from uuid import UUID
from weakref import WeakSet

from django.db import DataError, IntegrityError, NotSupportedError, OperationalError, connections
from django.db import Error as DatabaseError
from django.db.backends.utils import CursorWrapper
from django.db.models import BooleanField, F, Func, Q, QuerySet, Value
from django.db.transaction import atomic

from django_outbox.conf import outbox_settings
from django_outbox.databases import compat, lifecycle
from django_outbox.databases.base import CLAIM_LOCK_TIMEOUT, Database
from django_outbox.databases.bounded import ScalarQuery, id_lists, scalars_sql
from django_outbox.databases.claims import Dialect, Fragment, Lease
from django_outbox.databases.clock import MICROSECONDS, as_aware, as_model_value, as_stored
from django_outbox.databases.connecting import leads_to_server, own_connection
from django_outbox.databases.errors import is_lock_timeout, is_serialization_failure, is_void_plan
from django_outbox.databases.listening import (
    CLAIM_LOCK,
    PostgreSQLListener,
    WorkListener,
    channel_of,
    is_read_only,
    lock_key,
)
from django_outbox.databases.parking import POSTGRESQL_PARKED_WORDS
from django_outbox.databases.round_trip import PreparedStatements, run_together, sending_first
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
from django_outbox.databases.sessions import TRANSACTION
from django_outbox.databases.transactions import INBOX_LOCK_TIMEOUT
from django_outbox.databases.watchdog import note_transaction
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.batches import Limits
from django_outbox.messages.routing import EVERY_TOPIC, Kind

if TYPE_CHECKING:
    from django.db.backends.postgresql.base import DatabaseWrapper
from django_outbox.exceptions import MessageInProgress

logger = get_logger("django_outbox.databases.postgresql")

# These functions convert lists to PostgreSQL array literals, which are sent as text parameters with
# a cast. The drivers' own conversion runs Python code for each element, which takes about half the
# time of a large INSERT.

_NUL = "\x00"


def text_array(values: Sequence[str]) -> str:
    """Return the strings as an array literal for ``%s::text[]``, ``%s::jsonb[]`` and the like.

    :raises ValueError: If a string contains NUL, which PostgreSQL cannot store in text.
    """
    # NUL is a safe temporary separator during escaping, because no value may contain it.
    joined = _NUL.join(values)
    if joined.count(_NUL) != max(len(values) - 1, 0):
        raise ValueError("PostgreSQL text cannot contain NUL (0x00).")
    if not values:
        return "{}"
    escaped = joined.replace("\\", "\\\\").replace('"', '\\"').replace(_NUL, '","')
    return f'{{"{escaped}"}}'


def plain_array(values: Iterable[object]) -> str:
    """Return an array literal of values that need no quotes: numbers, UUIDs and None."""
    texts = ["NULL" if value is None else str(value) for value in values]
    return "{" + ",".join(texts) + "}"


# The statements that producers and the inbox run in the caller's transaction.


#: The status of a failed transaction in both drivers (libpq's PQTRANS_INERROR).
_IN_ERROR = 3

#: The time at which the statement began, which is after any lock wait of an earlier statement.
NOW = "STATEMENT_TIMESTAMP()"

_WRITTEN_AS_TEXT = {"text", "jsonb"}

# The mode of an ordinary UPDATE, which does not block the checks of foreign keys to the row.
_LOCK = "ARRAY(SELECT 1 FROM {table} WHERE {column} {keys} FOR NO KEY UPDATE) IS NOT NULL"
_ONE_KEY = "= {key}"
_SEVERAL_KEYS = "= ANY({keys}) ORDER BY {column}"
# An INSERT selects from this, so it takes its ids and its time only when it has the locks. Relays
# claim in the order of the due times, and the statement's own time is from before the wait.
_AFTER_LOCKS = "(SELECT clock_timestamp() AS locked_at WHERE {locks}) AS locked"
_LOCKED_AT = "locked_at"
# Locking fails for most views and without the privilege to update, which would abort the transaction.
_CAN_LOCK = """
SELECT relkind IN ('r', 'p') AND has_any_column_privilege(attrelid, 'UPDATE')
    AND has_column_privilege(attrelid, attnum, 'SELECT'),
    CASE WHEN typcategory = 'S' THEN format_type(atttypid, -1) END
FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid JOIN pg_type ON atttypid = pg_type.oid
WHERE pg_class.oid = to_regclass(%s) AND attname = %s
"""

# Timestamps are returned as text, which Python parses faster than the drivers do. If the message is
# due now, available_at equals created_at.
_INSERT = """
INSERT INTO {table} ({columns}, created_at, available_at{more_columns})
{source}
{on_conflict}
RETURNING id, created_at::text{available_at}
"""
# No index is named, because each partition of a partitioned table has its own unique index. The clause
# therefore also skips a row whose generated id is taken, so every skipped message is looked up.
_ON_CONFLICT = "ON CONFLICT DO NOTHING"
_STORED = "SELECT message_id FROM {table} WHERE message_id = ANY(%s::uuid[])"
_OTHER_CONFLICT = (
    "The message {id} was not stored, because it violates another unique key of {table} than that of"
    " its message id. If the rows were copied from another server, reset the sequences with the SQL"
    " that `manage.py sqlsequencereset django_outbox` prints."
)

# These fail in a read-only transaction, but inside a savepoint, whereas a failed INSERT would abort the
# transaction. The INSERT itself stays outside, because many savepoints that write slow the server down.
_REQUIRE_WRITABLE = (
    "SAVEPOINT outbox_writable",
    "SET LOCAL transaction_read_only = off",
    "RELEASE outbox_writable",
)
_RESUME_READING = ("ROLLBACK TO outbox_writable", "RELEASE outbox_writable")

# Columns that have their default value are left out of the INSERT, because every parameter makes
# the caller's transaction slower.
_DEFAULTS = tuple(column.default for column in NEW_COLUMNS.values())
_TYPES = tuple(column.type for column in NEW_COLUMNS.values())


@lru_cache(maxsize=1024)
def _insert_sql(table: str, columns: tuple[str, ...], due: str, is_fresh: bool, locks: str) -> str:
    more_columns = ""
    on_conflict = ""
    available_at = ""
    if due == _CAPTURED:
        more_columns = ", status, published_at"
    elif due != _AT_ONCE:
        available_at = ", available_at::text"
    if not is_fresh:
        on_conflict = _ON_CONFLICT
    now = _LOCKED_AT if locks else NOW
    values = ", ".join([*["%s"] * len(columns), now, due.format(now=now)])
    source = f"VALUES ({values})"
    if locks:
        source = f"SELECT {values} FROM {_AFTER_LOCKS.format(locks=locks)}"
    return _INSERT.format(
        table=table,
        columns=", ".join(columns),
        source=source,
        more_columns=more_columns,
        on_conflict=on_conflict,
        available_at=available_at,
    )


# unnest() returns the rows in order, so their ids are assigned in the same order.
_INSERT_MANY = """
INSERT INTO {table} ({columns}, created_at, available_at, status, published_at)
SELECT {columns}, {now}, GREATEST(due, {now} + delay * INTERVAL '1 second'), {settled}
FROM unnest({arrays}, %s::timestamptz[], %s::float8[]) AS new ({columns}, due, delay){after_locks}
{on_conflict}
RETURNING message_id, id, available_at::text, created_at::text
"""


@lru_cache(maxsize=256)
def _insert_many_sql(table: str, is_fresh: bool, locks: str) -> str:
    now = _LOCKED_AT if locks else NOW
    return _INSERT_MANY.format(
        table=table,
        columns=", ".join(NEW_COLUMNS),
        arrays=", ".join(f"%s::{type_}[]" for type_ in _TYPES),
        now=now,
        settled=lifecycle.BY_KIND.format(kind="kind", now=now),
        after_locks=f", {_AFTER_LOCKS.format(locks=locks)}" if locks else "",
        on_conflict="" if is_fresh else _ON_CONFLICT,
    )


# Runs after _SET_LOCK_TIMEOUT, and resets the timeout when the last row has been inserted.
_INSERT_PROCESSED = """
WITH inserted AS (
    INSERT INTO {table} (consumer, message_id, topic, aggregate_type, aggregate_id, sequence)
    SELECT %s, new.*
    FROM unnest(%s::uuid[], %s::text[], %s::text[], %s::text[], %s::bigint[]) AS new
    ON CONFLICT (consumer, message_id) DO NOTHING
    RETURNING message_id, id
)
SELECT ids, first_row, {wait_as_before}, {transaction}
FROM (
    SELECT coalesce(string_agg(message_id::text, ' ' ORDER BY id), '') AS ids, min(id) AS first_row
    FROM inserted
) AS finished
"""
# Inserting a single row is the inbox's most common operation. Arrays would double its cost, and so
# would separate statements that set and reset the lock timeout. The timeout is therefore set in
# VALUES, which is evaluated before any wait for the index, and reset in RETURNING, which is
# evaluated afterwards.
_INSERT_ONE_PROCESSED = """
INSERT INTO {table} (consumer, message_id, topic, aggregate_type, aggregate_id, sequence)
VALUES (%s, %s, CASE WHEN {wait_briefly} <> '' THEN %s END, %s, %s, %s)
ON CONFLICT (consumer, message_id) DO NOTHING
RETURNING id, {wait_as_before}, {transaction}
"""
_SET_LOCK_TIMEOUT = (
    "set_config('django_outbox.lock_timeout', current_setting('lock_timeout'), TRUE)"
    " || set_config('lock_timeout', '{max_wait}ms', TRUE)"
)
_RESET_LOCK_TIMEOUT = (
    "set_config('lock_timeout', current_setting('django_outbox.lock_timeout'), TRUE)"
)


@lru_cache(maxsize=32)
def _inbox_sql(template: str, table: str, max_wait: float) -> str:
    return template.format(
        table=table,
        wait_briefly=_SET_LOCK_TIMEOUT.format(max_wait=round(max_wait * 1000)),
        wait_as_before=_RESET_LOCK_TIMEOUT,
        transaction=TRANSACTION,
    )


_AT_ONCE = "{now}"
_DELAYED = "{now} + %s * INTERVAL '1 second'"
#: The SQL values of ``available_at``, ``status`` and ``published_at`` for a message for Debezium.
_CAPTURED = "{now}, " + lifecycle.FOR_DEBEZIUM
# A past due time is replaced with the current time. Otherwise the message would overtake earlier
# messages of its aggregate.
_SCHEDULED = "GREATEST(%s, {now})"


#: The current time for a claim, which may have waited for another claim since it was sent. The
#: subquery makes PostgreSQL evaluate it once, so that it can be used to search an index.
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
            (value->>3)::integer AS is_charged, (value->>4)::integer AS refund, value->>5 AS cause,
            value->>6 AS attempt, %s::uuid AS token
        FROM json_array_elements(%s)
    """,
)

# Uses the partial index django_outbox_due. SKIP LOCKED skips rows that
# other transactions have locked. Only the payloads of the claimed rows are read. The ids are passed
# to the UPDATE as an array, so that they are selected once. With a join, a plan that was made for
# an empty table would select them again for each row.
_DUE = """
due AS MATERIALIZED (
    {with_busy}
    SELECT {order}, size, attempts, aggregate_type, aggregate_id FROM {table}
    WHERE status = 'pending' AND {free}
    ORDER BY {order}
    LIMIT {rows}
    FOR UPDATE SKIP LOCKED
)"""
#: The number of the advisory lock that ``announce_locked_rows`` takes (see ``lock_key``).
LOCKED_ROWS_LOCK = 16
# A transaction that cancels a message or uses its key locks the row, and may leave it pending. The
# later rows of its aggregate must wait as well. ``skipped`` finds such rows: earlier ones that are
# not in ``due`` and that somebody has locked (xmax). It is computed only while a transaction has
# called ``announce_locked_rows``. The range on the aggregate id makes it use the index of fresh rows.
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
            AND aggregate_type = wanted.aggregate_type AND is_paused = FALSE
            AND available_at <= wanted.latest AND xmax <> '0' AND id <> ALL(ARRAY(SELECT id FROM due))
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
SET {lifecycle.claiming("{now} + %s * INTERVAL '1 second'")}
WHERE message.id = ANY(ARRAY(SELECT id FROM taken))
"""
_CLAIM = f"WITH {_DUE}, {_TAKEN} {_LEASE} RETURNING {{returning}}"
# Finds out whether a selected aggregate has a row that was due before ``Limits.due_since``, because
# the row was blocked, committed late or requeued. Each aggregate is looked up once. The comparison
# uses ">=" so that only the index of unattempted rows has the requested order.
_OVERTAKEN = """
overtaken AS MATERIALIZED (
    SELECT FROM (
        SELECT DISTINCT aggregate_type, aggregate_id FROM due WHERE attempts = 0 AND aggregate_id <> ''
    ) AS wanted, LATERAL (
        SELECT available_at FROM {table}
        WHERE status = 'pending' AND attempts = 0 AND aggregate_id <> ''
            AND (aggregate_id, aggregate_type) >= (wanted.aggregate_id, wanted.aggregate_type)
        ORDER BY aggregate_id, aggregate_type, is_paused, available_at
        LIMIT 1
    ) AS earliest
    WHERE earliest.available_at < %s
    LIMIT 1
)"""
# If there is such an earlier row, nothing is claimed and the result is one row of NULLs.
_CLAIM_SINCE = f"""
WITH {_DUE}, {_OVERTAKEN}, {_TAKEN},
leased AS ({_LEASE} AND NOT EXISTS (SELECT FROM overtaken) RETURNING {{returning}})
SELECT leased.* FROM leased FULL JOIN overtaken ON FALSE
"""
# Deletes the row and inserts it again with the same id, because the publication contains only
# INSERTs.
_CAPTURE_AGAIN = """
WITH gone AS (DELETE FROM {table} WHERE id IN ({ids}) RETURNING *)
INSERT INTO {table} (id, {columns}, created_at, status, published_at)
SELECT id, {values}, created_at, 'published', {now} FROM gone ORDER BY id
"""
_AS = {
    "payload": "message.payload::text",
    "headers": "message.headers::text",
    "created_at": MICROSECONDS.format("message.created_at"),
    "unroutable_for": "date_part('epoch', clock_timestamp() - message.unroutable_at)",
}

# These settings apply only to the claim's transaction. The timeouts keep a relay from waiting
# forever, and from blocking other relays if its machine fails before it has read the result. The
# planner settings enforce index scans and hash lookups, because the statistics of a queue table are
# always out of date. work_mem leaves room for a million aggregates in the hashed sets. JIT is off
# because the statement runs for only milliseconds. The commit does not wait for the disk: if a
# crash loses a lease, its messages are published again, as they are after an expired lease.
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
# PostgreSQL would plan a prepared claim six times before it reuses a plan, and the connection of a Celery
# worker often ends sooner.
_PLAN_ONCE = "set_config('plan_cache_mode', 'force_generic_plan', TRUE)"
_UNKNOWN_ISOLATION = (
    "The server's default isolation level is {level}, but Django's settings do not say so. "
    "If two transactions write the same message id at once, one fails instead of detecting "
    "the duplicate."
)
# With these TCP settings, the server ends the session of an unresponsive client within a minute
# instead of two hours. They are not set behind a pooler, where other clients share the session.
# Without the last one, a killed worker's query runs to its end and keeps the message locked. Servers
# on Windows refuse that setting.
_NOTICE_LOST_CLIENT = """
SELECT CASE WHEN pg_backend_pid() = %s THEN
    set_config('tcp_keepalives_idle', '15', FALSE) || set_config('tcp_keepalives_interval', '10', FALSE)
    || set_config('tcp_keepalives_count', '3', FALSE) || set_config('tcp_user_timeout', '40s', FALSE)
    || CASE WHEN strpos(version(), 'linux') > 0
        AND current_setting('client_connection_check_interval', TRUE) = '0'
    THEN set_config('client_connection_check_interval', '2s', FALSE) END
END
"""
_POOLED = (
    "The project connects through a connection pooler, where LISTEN does not work. Relays "
    "poll although OUTBOX['WAKEUP'] is 'notify'."
)
_UNPOOL = "Connect the relay directly to the server, or set OUTBOX['WAKEUP'] to 'poll'."
#: Identifies a table among all servers. Its parameter is the table's name.
_IDENTITY = """
SELECT extract(epoch FROM pg_postmaster_start_time()), current_database(), to_regclass(%s)::oid
"""
# An index scan fetches a page for each entry, including those of old row versions that an open
# snapshot keeps. A bitmap scan fetches each page once.
_BY_PAGE = (
    "SELECT set_config('jit', 'off', TRUE), set_config('enable_seqscan', 'off', TRUE),"
    " set_config('enable_indexscan', 'off', TRUE), set_config('enable_bitmapscan', 'on', TRUE),"
    " set_config('max_parallel_workers_per_gather', '0', TRUE)"
)
#: If this many pending rows are due before a relay's ``ClaimCursor``, claims are slow because of these
#: rows and not because of old row versions. The next claim then scans from the first row.
MANY_SKIPPED = 1000
_SKIPPED = f"""
SELECT count(*), {MICROSECONDS.format("min(available_at)")}, date_part('epoch', clock_timestamp() - {NOW})
FROM (
    SELECT available_at FROM {{table}} WHERE status = 'pending' AND {{free}} AND available_at < %s
    LIMIT {MANY_SKIPPED}
) AS skipped
"""
_WALK_INDEXES = f"SELECT {_PLANNER_SETTINGS}"
_READ_IN_ORDER = (
    "SELECT set_config('jit', 'off', TRUE), set_config('enable_seqscan', 'off', TRUE),"
    " set_config('enable_bitmapscan', 'off', TRUE), set_config('enable_sort', 'off', TRUE),"
    " set_config('work_mem', '64MB', TRUE), set_config('max_parallel_workers_per_gather', '0', TRUE)"
)


class _IsAny(Func):
    """Whether the first expression is in the second, which is the text of an array of integers."""

    template = "(%(expressions)s::bigint[]))"
    arg_joiner = " = ANY("
    output_field = BooleanField()


class PostgreSQL(Database):
    """The operations for PostgreSQL 14 and later, the versions that Django 5.2 supports."""

    vendor = "postgresql"
    supports_notify = compat.uses_psycopg3()
    supports_due_since = True
    supports_cursor = True
    reads_by_page = True
    parked_words = POSTGRESQL_PARKED_WORDS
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
        self._preparing_inbox: WeakSet[Any] = WeakSet()
        self._lock_conditions: dict[tuple[str, str, str], str] = {}

    @property
    def connection(self) -> DatabaseWrapper:
        return connections[self.alias]  # type: ignore[return-value]

    def scalars(self, queries: Sequence[ScalarQuery]) -> tuple[Any, ...]:
        """Return the database's current time, followed by the result of each query.

        The queries run with settings that make the planner read each index in order, keep
        subqueries hashed, and skip JIT compilation. Most rows are published and have ``attempts >
        0``, so the planner misjudges how many pending rows meet that condition. Without the
        settings, it would read and sort all pending rows instead of stopping at a query's LIMIT.
        """
        return self._read_with(_READ_IN_ORDER, *scalars_sql(self.connection, queries))[0]

    def scalars_by_page(self, queries: Sequence[ScalarQuery]) -> tuple[Any, ...]:
        return self._read_with(_BY_PAGE, *scalars_sql(self.connection, queries))[0]

    def some_ids(self, rows: QuerySet[Any], limit: int) -> list[Any]:
        query = rows.order_by().values("pk")[:limit].query
        sql, params = query.get_compiler(self.alias).as_sql()
        return [pk for (pk,) in self._read_with(_BY_PAGE, sql, params)]

    def id_lists_by_page(self, queries: Sequence[QuerySet[Any]], limit: int) -> list[list[Any]]:
        unordered = [rows.order_by() for rows in queries]
        return id_lists(unordered, limit, partial(self._read_with, _BY_PAGE))

    @contextmanager
    def reading_by_index(self) -> Iterator[None]:
        with self.rolled_back(), self.connection.cursor() as cursor:
            cursor.execute(
                "SELECT set_config('enable_seqscan', 'off', TRUE), set_config('jit', 'off', TRUE),"
                " set_config('max_parallel_workers_per_gather', '0', TRUE)"
            )
            yield

    @contextmanager
    def reading_many(self) -> Iterator[None]:
        # JIT would spend seconds on compiling a query that runs for a fraction of one.
        with self.rolled_back(), self.connection.cursor() as cursor:
            cursor.execute(
                "SELECT set_config('jit', 'off', TRUE), set_config('work_mem', '64MB', TRUE)"
            )
            yield

    def _read_with(self, settings: str, sql: str, params: Sequence[Any]) -> list[tuple[Any, ...]]:
        """Run a query with the planner settings that the statement ``settings`` makes."""
        # In autocommit mode, statements that are sent together form a transaction, which ends the settings.
        is_alone = self.connection.get_autocommit()
        transaction = nullcontext() if is_alone else self.rolled_back()
        with transaction, self.connection.cursor() as cursor:
            return run_together(cursor, [settings, sql], params)

    def earliest_skipped(self, limits: Limits) -> tuple[datetime | None, float]:
        blocked_or_not = replace(limits, due_since=None, unordered=EVERY_TOPIC)
        sql, params = self._claiming(_SKIPPED, blocked_or_not, only_due=False)
        [(rows, earliest, seconds)] = self._read_with(_BY_PAGE, sql, (*params, limits.due_since))
        if rows == MANY_SKIPPED:
            return None, seconds
        if not rows:
            return limits.due_since, seconds
        return as_aware(earliest), seconds

    def has_any(self, rows: QuerySet[Any]) -> bool:
        return bool(self.some_ids(rows, 1))

    def try_writing(self, write: Callable[[], object]) -> bool:
        __traceback_hide__ = True
        with sending_first(self.connection, _REQUIRE_WRITABLE):
            if super().try_writing(write):
                return True
        with self.connection.cursor() as cursor:
            for sql in _RESUME_READING:
                cursor.execute(sql)
        return False

    def insert_messages(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
        if all(row.is_fresh for row in rows) or not self._has_snapshot_isolation:
            return self._insert(rows)
        # Below, the serialization failure of a lock would be taken for a duplicate.
        self.lock_rows(aggregate_rows(rows))
        written: dict[UUID, Inserted] = {}
        for part in self._insert_skipping_invisible(self._insert, rows):
            written.update(part)
        return written

    def _insert(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
        if len(rows) == 1:
            return self._insert_one(rows[0])
        returned: list[tuple[Any, ...]] = []
        is_fresh = all(row.is_fresh for row in rows)
        with self.connection.cursor() as cursor:
            for chunk in message_chunks(rows):
                locks, keys = self._locks(aggregate_rows(chunk))
                sql = _insert_many_sql(self.table, is_fresh, locks)
                cursor.execute(sql, [*self._arrays(chunk), *keys])
                returned += cursor.fetchall()
        written = inserted(returned)
        skipped = {row.message_id for row in rows} - written.keys()
        lost = self._not_stored(skipped)
        if lost:
            raise IntegrityError(_OTHER_CONFLICT.format(id=min(lost), table=self.table))
        return written

    def _not_stored(self, skipped: set[UUID]) -> set[UUID]:
        """Return the ids of those skipped messages that are not duplicates of a stored one."""
        if not skipped:
            return skipped
        with self.connection.cursor() as cursor:
            cursor.execute(_STORED.format(table=self.table), [plain_array(skipped)])
            stored = {UUID(str(message_id)) for (message_id,) in cursor.fetchall()}
        return skipped - stored

    def _insert_one(self, row: NewMessage) -> dict[UUID, Inserted]:
        given = {
            column: value
            for column, value, default in zip(NEW_COLUMNS, row.values, _DEFAULTS, strict=True)
            if value != default
        }
        columns = tuple(given)
        params = tuple(given.values())
        connection = self.connection
        due = _AT_ONCE
        if row.available_at is not None:
            due = _SCHEDULED
            params += (as_stored(row.available_at, connection),)
        elif row.delay:
            due = _DELAYED
            params += (row.delay.total_seconds(),)
        elif row.kind == Kind.DEBEZIUM:
            due = _CAPTURED
        locks = ""
        if row.aggregate_row is not None:
            table, pk, _is_saved = row.aggregate_row
            locks = self._lock_condition(table, _ONE_KEY)
            if locks:
                params += (table.field.get_db_prep_value(pk, connection),)
        with connection.cursor() as cursor:
            cursor.execute(_insert_sql(self.table, columns, due, row.is_fresh, locks), params)
            returned = cursor.fetchone()
        if returned is None:
            # Without ON CONFLICT, the database reports the real conflict. There is none any more if
            # the duplicate has just been deleted.
            if self._not_stored({row.message_id}):
                return self._insert_one(row._replace(is_fresh=True))
            return {}
        row_id, created_text, *scheduled = returned
        created_at = as_model_value(created_text)
        available_at = as_model_value(scheduled[0]) if scheduled else created_at
        return {row.message_id: Inserted(row_id, available_at, created_at)}

    def _arrays(self, rows: Sequence[NewMessage]) -> list[Any]:
        columns = zip(*(row.values for row in rows), strict=True)
        arrays: list[Any] = []
        try:
            for values, type_ in zip(columns, _TYPES, strict=True):
                if type_ in _WRITTEN_AS_TEXT:
                    arrays.append(text_array(values))
                else:
                    arrays.append(plain_array(values))
        except ValueError as error:
            raise DataError(str(error)) from error
        connection = self.connection
        due = [row.available_at and as_stored(row.available_at, connection) for row in rows]
        if any(due):
            arrays.append(due)
        else:
            arrays.append(plain_array(due))
        return [*arrays, plain_array(row.delay.total_seconds() for row in rows)]

    def lock_rows(self, rows: Sequence[AggregateRow]) -> None:
        locks, keys = self._locks(rows)
        if locks:
            with self.connection.cursor() as cursor:
                cursor.execute(f"SELECT {locks}", keys)

    def _locks(self, rows: Sequence[AggregateRow]) -> Fragment:
        """Return a SQL condition that locks the rows and is true. It is empty if there is nothing to lock."""
        conditions = []
        params = []
        for table, keys in keys_by_table(rows, self.connection):
            condition = self._lock_condition(table, _SEVERAL_KEYS)
            if condition:
                conditions.append(condition)
                params.append(keys)
        return " AND ".join(conditions), tuple(params)

    def _lock_condition(self, table: Table, keys: str) -> str:
        """Return the condition that locks rows of this table, or "" if they cannot be locked."""
        known = self._lock_conditions.get((table.name, table.column, keys))
        if known is not None:
            return known
        connection = self.connection
        name = connection.ops.quote_name(table.name)
        column = connection.ops.quote_name(table.column)
        # The driver's cursor is not logged, so assertNumQueries() counts the same in every test.
        with connection.cursor() as cursor, connection.wrap_database_errors:
            cursor.cursor.execute(_CAN_LOCK, [name, table.column])
            found = cursor.cursor.fetchone()
        if found is None:
            return ""  # The table may exist later, or in another tenant's schema.
        condition = ""
        can_lock, text_type = found
        if can_lock:
            # A legacy table may keep a UUID or a number as text, which only an INSERT converts itself.
            key, array = (
                f"CAST(%s AS {text_type}{end})" if text_type else "%s" for end in ("", "[]")
            )
            matches = keys.format(column=column, key=key, keys=array)
            condition = _LOCK.format(table=name, column=column, keys=matches)
        self._lock_conditions[table.name, table.column, keys] = condition
        return condition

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
        connection = self.connection
        is_repeatable_read = compat.is_repeatable_read(connection)
        if len(rows) == 1 and not is_repeatable_read:
            return self._insert_one_processed(connection, consumer, max_wait, rows[0])
        insert = partial(self._insert_processed, consumer, max_wait)
        parts: list[set[UUID]] = []
        for chunk in chunks(rows):
            if is_repeatable_read:
                parts += self._insert_skipping_invisible(insert, chunk)
            else:
                parts.append(insert(chunk))
        return set().union(*parts)

    def _insert_processed(
        self, consumer: str, max_wait: float, rows: Sequence[Mapping[str, object]]
    ) -> set[UUID]:
        connection = self.connection
        if len(rows) == 1:
            return self._insert_one_processed(connection, consumer, max_wait, rows[0])
        templates = ("SELECT {wait_briefly}", _INSERT_PROCESSED)
        statements = [_inbox_sql(template, self.inbox_table, max_wait) for template in templates]
        ids, *texts, sequences = zip(*map(processed_row, rows), strict=True)
        digits = [message_id.hex for message_id in ids]
        by_digits = dict(zip(digits, ids, strict=True))
        arrays = (plain_array(digits), *map(text_array, texts), plain_array(sequences))
        params = (consumer, *arrays)
        [(new_ids, first_row, _, identity)] = self._run_for_inbox(connection, statements, params)
        note_transaction(connection, identity)
        new_digits = new_ids.replace("-", "").split()
        if new_digits:
            self._note_inbox_row(consumer, by_digits[new_digits[0]], id=first_row)
        return {by_digits[key] for key in new_digits}

    def _insert_one_processed(
        self, connection: DatabaseWrapper, consumer: str, max_wait: float, row: Mapping[str, object]
    ) -> set[UUID]:
        message_id, *details = processed_row(row)
        sql = _inbox_sql(_INSERT_ONE_PROCESSED, self.inbox_table, max_wait)
        rows = self._run_for_inbox(connection, [sql], (consumer, message_id.hex, *details))
        if rows:
            row_id, _, identity = rows[0]
            note_transaction(connection, identity)
            self._note_inbox_row(consumer, message_id, id=row_id)
            return {message_id}
        # The caller's transaction continues, so restore its timeout.
        if compat.in_nested_block(connection):
            self._run_for_inbox(connection, [f"SELECT {_RESET_LOCK_TIMEOUT}"], ())
        return set()

    def prepare_inbox(self, *, is_on: bool) -> None:
        if is_on and compat.uses_psycopg3():
            self._preparing_inbox.add(self.connection)
        else:
            self._preparing_inbox.discard(self.connection)

    def _run_for_inbox(
        self, connection: DatabaseWrapper, statements: Sequence[str], params: Sequence[Any]
    ) -> list[tuple[Any, ...]]:
        """Run the statements in the handler's transaction, and return the rows of the last one."""
        with connection.cursor() as cursor:
            if (
                connection not in self._preparing_inbox
                or compat.in_nested_block(connection)
                or compat.prepares_statements(connection.connection)
            ):
                return run_together(cursor, statements, params)
            try:
                return self._prepared.run(cursor, statements, params)
            except DatabaseError as error:
                if is_void_plan(error) and self._disable_prepared():
                    # The message is postponed, without an attempt.
                    raise MessageInProgress from error
                raise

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
        # A failed transaction accepts no queries, so ask the driver instead of the server.
        return not self.connection.connection.closed

    @property
    def _is_undone(self) -> bool:
        # After an error from a raw cursor, Django continues, but the server turns the commit into a
        # rollback.
        connection = self.connection
        return bool(
            compat.will_roll_back(connection)
            or connection.connection.info.transaction_status == _IN_ERROR
        )

    @property
    def _has_snapshot_isolation(self) -> bool:
        """Return whether the connection is configured for REPEATABLE READ."""
        return compat.is_repeatable_read(self.connection)

    def _insert_skipping_invisible[Row, Written](
        self, insert: Callable[[Sequence[Row]], Written], rows: Sequence[Row]
    ) -> list[Written]:
        """Call ``insert(rows)`` at REPEATABLE READ, skipping duplicates that the snapshot cannot see.

        At this level, a duplicate that was committed after the transaction's snapshot causes a
        serialization failure. The insert therefore runs in a savepoint. If it fails, the rows are
        inserted one by one. Return the results of the calls to ``insert`` that succeeded.
        """
        try:
            with atomic(using=self.alias):
                return [insert(rows)]
        except OperationalError as error:
            if not is_serialization_failure(error):
                raise
        if len(rows) == 1:
            return []
        results: list[Written] = []
        for row in rows:
            results += self._insert_skipping_invisible(insert, [row])
        return results

    @property
    def dialect(self) -> Dialect:
        return DIALECT

    def _claim_rows(self, limits: Limits, lease: Lease) -> Sequence[Sequence[Any]]:
        template = _CLAIM
        since: tuple[datetime, ...] = ()
        if limits.due_since:
            template = _CLAIM_SINCE
            since = (limits.due_since,)
        returning = self._claimed_columns(_AS, "message.")
        # The row limit is a literal, because a reused plan has to know that the limit is small.
        sql, params = self._claiming(template, limits, returning=returning, rows=limits.rows)
        params += (*since, limits.bytes, lease.token, lease.seconds, lease.leased_by)
        try:
            statements = [*self._calls_before_claim(limits), sql]
            rows = self._run_prepared(statements, params, is_reused=not limits.only)
        except DatabaseError as error:
            if not is_lock_timeout(error):
                raise
            self.warn_of_stuck_claim()
            return []
        would_overtake = bool(rows) and rows[0][0] is None
        if would_overtake:
            return self._claim_rows(replace(limits, due_since=None), lease)
        return rows

    def _read_queue(self, sql: str, params: Sequence[Any]) -> Sequence[Sequence[Any]]:
        # The query needs the same planner settings as a claim to be fast.
        if self.is_in_transaction:
            return super()._read_queue(sql, params)
        return self._run_prepared([f"SELECT {_PLANNER_SETTINGS}", sql], params)

    def _run_prepared(
        self, statements: Sequence[str], params: Sequence[Any], *, is_reused: bool = True
    ) -> Sequence[Sequence[Any]]:
        """Run the statements in one transaction and one round trip. Return the last one's rows.

        The statements run as prepared statements if possible, unless ``is_reused`` is false.
        """
        try:
            with self._transaction_for(1) as cursor:
                if is_reused and compat.uses_psycopg3():
                    return self._prepared.run(cursor, statements, params, self._isolation())
                return run_together(cursor, [*self._isolation(), *statements], params)
        except DatabaseError as error:
            if is_void_plan(error) and self._disable_prepared():
                return self._run_prepared(statements, params)
            raise

    def _isolation(self) -> list[str]:
        """Return a list with the statement that sets READ COMMITTED, or [] inside ``atomic()``.

        A claim needs this level to see the leases of the claim that it waited for.
        """
        if compat.in_atomic_block(self.connection):
            return []
        return ["SET TRANSACTION ISOLATION LEVEL READ COMMITTED"]

    def _calls_before_claim(self, limits: Limits) -> list[str]:
        """Return the SQL to run before a claim, as a list of at most one statement.

        Outside ``atomic()``, the statement sets timeouts and planner options. Unless all topics are
        unordered, it also takes the lock that lets one relay claim at a time, because a relay
        cannot see another relay's uncommitted leases. The statement is separate from the claim, so
        that the claim's snapshot is newer than the lock.
        """
        calls = []
        if not compat.in_atomic_block(self.connection):
            calls.append(_CLAIM_SETTINGS.format(max_wait=CLAIM_LOCK_TIMEOUT))
            calls.append(_PLAN_ONCE)
        if not limits.unordered.is_everything:
            calls.append(self._claim_lock)
            # If the claim gets this lock, no transaction has announced that it locks a pending row,
            # and none can do so until the claim ends.
            are_rows_locked = (
                f"NOT pg_try_advisory_xact_lock({lock_key(self._oid(), LOCKED_ROWS_LOCK)})"
            )
            calls.append(
                f"set_config('django_outbox.rows_are_held', ({are_rows_locked})::text, TRUE)"
            )
        return [f"SELECT {', '.join(calls)}"] if calls else []

    @property
    def _claim_lock(self) -> str:
        return f"pg_advisory_xact_lock({lock_key(self._oid(), CLAIM_LOCK)})"

    @contextmanager
    def transaction_between_claims(self) -> Iterator[CursorWrapper]:
        # In the caller's transaction, the lock would block all relays until that transaction ends.
        is_ours = not compat.in_atomic_block(self.connection)
        with self.transaction() as cursor:
            if is_ours:
                # Like a claim, this transaction has to see what earlier claims have committed.
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
                # Limit the wait for row locks, because relays are blocked during that wait.
                max_wait = f"set_config('lock_timeout', '{CLAIM_LOCK_TIMEOUT // 2}s', TRUE)"
                cursor.execute(f"SELECT {max_wait}, {self._claim_lock}")
            yield cursor

    def _disable_prepared(self) -> bool:
        """Stop using prepared statements on this connection, and log a warning.

        Return True, or return False without logging if they were already off.
        """
        if not self._prepared.give_up(self.connection):
            return False
        logger.warning(
            "The relay's prepared statements on the database %r are no longer valid, "
            "probably because the table was altered. The relay uses unprepared statements "
            "until it reconnects.",
            self.alias,
            extra={"event": "plans_void", "database": self.alias},
        )
        return True

    def wake_relays(self) -> None:
        if outbox_settings().wakeup != "poll":
            with self.connection.cursor() as cursor:
                cursor.execute(f"SELECT pg_notify({channel_of(self._oid())}, '')")

    def listener(self) -> WorkListener:
        if not self.supports_notify:
            raise NotSupportedError("Waiting for NOTIFY requires psycopg 3, but psycopg2 is in use")
        return PostgreSQLListener(self.alias, self.table)

    @property
    def is_read_only(self) -> bool:
        return is_read_only(self.connection)

    def server_problems(self) -> list[tuple[str, str]]:
        with self.connection.cursor() as cursor:
            cursor.execute("SHOW default_transaction_isolation")
            (level,) = cursor.fetchone()
        problems = []
        is_configured = "isolation_level" in self.connection.settings_dict["OPTIONS"]
        if not is_configured and level != "read committed":
            problem = _UNKNOWN_ISOLATION.format(level=level)
            problems.append((problem, "Set OPTIONS['isolation_level'] to the server's level."))
        if outbox_settings().wakeup == "notify" and not leads_to_server(self.connection):
            problems.append((_POOLED, _UNPOOL))
        return problems

    def is_same_as(self, alias: str) -> bool:
        # The settings cannot tell: a pooler has its own address, and search paths may differ.
        if connections[alias].vendor != self.vendor:
            return False
        identities = set()
        try:
            for name in (self.alias, alias):
                with connections[name].cursor() as cursor:
                    cursor.execute(_IDENTITY, [self.table])
                    identities.add(cursor.fetchone())
        except DatabaseError:
            # A relay has to start while a database is down. Poolers usually keep the name.
            ours = self.connection.settings_dict
            theirs = connections[alias].settings_dict
            has_same_options = ours["OPTIONS"].get("options") == theirs["OPTIONS"].get("options")
            return bool(ours["NAME"] == theirs["NAME"] and has_same_options)
        return len(identities) == 1

    def notice_lost_client(self) -> None:
        connection = self.connection
        if compat.in_atomic_block(connection) or connection.connection in self._watched:
            return
        with connection.cursor() as cursor:
            cursor.execute(_NOTICE_LOST_CLIENT, [connection.connection.info.backend_pid])
        self._watched.add(connection.connection)

    def announce_locked_rows(self) -> None:
        # Taking the relays' own lock instead would stop them until the transaction ends.
        key = lock_key(self._oid(), LOCKED_ROWS_LOCK)
        with self.connection.cursor() as cursor:
            cursor.execute(f"SELECT pg_advisory_xact_lock_shared({key})")

    def has_pk_in(self, keys: Sequence[Any]) -> Q:
        # Django and the server take longer to prepare each value of an IN list than to delete its row.
        if not all(type(key) is int for key in keys):
            return super().has_pk_in(keys)
        return Q(_IsAny(F("pk"), Value(plain_array(keys))))

    def walk_indexes(self, cursor: CursorWrapper) -> None:
        cursor.execute(_WALK_INDEXES)

    @contextmanager
    def try_lock(self, name: str) -> Iterator[bool]:
        with self.connection.cursor() as cursor:
            lock = "SELECT pg_try_advisory_xact_lock(hashtextextended(%s, 0))"
            cursor.execute(lock, [f"django_outbox:{name}"])
            (has_lock,) = cursor.fetchone()
        yield has_lock

    @contextmanager
    def one_at_a_time(self, name: str) -> Iterator[bool]:
        # The lock includes the table's OID, because a table of the same name in another schema,
        # such as another tenant's, is a different outbox.
        with self.connection.cursor() as cursor:
            cursor.execute("SELECT coalesce(to_regclass(%s)::oid::bigint, 0)", [self.table])
            (oid,) = cursor.fetchone()
        # Use a transaction-level lock on a separate connection. A session-level lock could outlive
        # its owner if a pool passes the session on. The transaction holds no row locks and no
        # snapshot.
        with closing(own_connection(self.alias)) as connection:
            connection.set_autocommit(False)
            with connection.cursor() as cursor:
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
                cursor.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
                lock = "SELECT pg_try_advisory_xact_lock(hashtextextended(%s, %s))"
                cursor.execute(lock, [f"django_outbox:{name}", oid])
                (has_lock,) = cursor.fetchone()
            yield has_lock

    def _oid(self) -> str:
        """Return a SQL expression for the outbox table's OID, which is unique across schemas."""
        return f"'{self.table}'::regclass::oid"
