"""The base class for the outbox's database operations. Each database vendor has a subclass.

``transactions`` has the methods for transactions and the connection, which ``Database`` inherits.
``rows`` has the values that it inserts.
"""

from __future__ import annotations

import json
from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cached_property
from time import monotonic
from typing import TYPE_CHECKING, Any, ClassVar
from uuid import UUID
from weakref import WeakKeyDictionary

from django.apps import apps
from django.conf import settings
from django.db import Error as DatabaseError
from django.db import NotSupportedError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.db.models import Model, Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases import bounded, lifecycle
from django_outbox.databases.bounded import Group, ScalarQuery
from django_outbox.databases.claims import (
    CLAIMED_COLUMNS,
    DUE_SINCE,
    FOUND,
    HAS_CONSUMERS,
    HAS_FORWARDED,
    HAS_UNSENT,
    MESSAGE_COLUMNS,
    Dialect,
    Fragment,
    Lease,
    blocked,
    claimable,
    claimed_rows,
    selected,
)
from django_outbox.databases.clock import as_stored
from django_outbox.databases.errors import is_lock_timeout
from django_outbox.databases.parking import FIRST_PARKED, PARKED_WORDS
from django_outbox.databases.row_locks import AggregateRow
from django_outbox.databases.rows import Inserted, NewMessage, chunks
from django_outbox.databases.transactions import INBOX_LOCK_TIMEOUT, Transactions
from django_outbox.exceptions import MessageInProgress
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm import inserting
from django_outbox.messages.batches import Batch, Limits, Settlement
from django_outbox.messages.routing import Ordering, TopicSelection

if TYPE_CHECKING:
    from django_outbox.databases.listening import WorkListener

logger = get_logger("django_outbox.databases.base")


# Finds when the next claimable row is due. The query stops at the first such row.
_NEXT_DUE = """
{with_busy}
SELECT {seconds} FROM {table} {due_index}
WHERE status = 'pending' AND {free}
ORDER BY available_at, id
LIMIT 1
"""
_CLAIMABLE_IDS = """
{with_busy}
SELECT id FROM {table} {due_index} WHERE status = 'pending' AND {free} ORDER BY {order} LIMIT {rows}
"""
_IS_PROCESSED = "SELECT 1 FROM {table} WHERE consumer = %s AND message_id = %s"
# The conditions that implement ``Limits.known_pauses`` (claim nothing if a pause of topics exists
# that the relay does not know yet) and ``Limits.only`` (claim only the listed rows). The bound on
# the due time ends the scan early.
_NO_OTHER_PAUSE = (
    "NOT EXISTS (SELECT 1 FROM {pauses} AS pause WHERE pause.topics <> '' {others}) AND "
)
_ONLY = "id IN ({ids}) AND available_at <= (SELECT max(available_at) FROM {table} WHERE id IN ({ids})) AND "


#: How many seconds a claim waits for another relay's claim, which normally takes milliseconds.
CLAIM_LOCK_TIMEOUT = 10
#: The lock timeout in seconds for a message whose inbox lock has already timed out once. It is
#: short, so that the worker does not wait for the same message again.
_NEXT_LOCK_TIMEOUT = 0.1
#: The maximum number of message ids that are remembered so that they get ``_NEXT_LOCK_TIMEOUT``.
_MAX_LOCKED_IDS = 1000

# Change data capture. Debezium's event router sends every INSERT that it sees. If the database
# cannot filter its log by row, the messages for Debezium are copied into a separate table that
# Debezium watches. The copies are deleted in the same transaction, so that table is always empty
# and they exist only in the log.

#: The copied columns, which have the same names in both tables. ``Database.copied_as`` converts
#: some of them to text.
COPIED_COLUMNS = ("id", *MESSAGE_COLUMNS)
_COPY = """
INSERT INTO {captured} ({columns}) SELECT {values} FROM {listed} ORDER BY id
"""


class Database(Transactions):
    """The operations of the outbox and the inbox on one alias of ``DATABASES``.

    Every method uses the calling thread's Django connection. ``claim()`` and ``settle()`` open and
    commit their own transaction, and retry it after a retryable error (see databases/errors.py). Do
    not call them inside ``atomic()``, except in a ``TestCase``, where they run in savepoints.
    """

    vendor: ClassVar[str]
    supports_notify: ClassVar[bool] = False
    supports_due_since: ClassVar[bool] = False
    #: Whether a relay that keeps running may move ``Limits.due_since`` forward by itself.
    supports_cursor: ClassVar[bool] = False
    #: Whether ``scalars_by_page()`` and ``some_ids()`` need querysets without an order. Other
    #: databases need the order of an index, or they may scan the table.
    reads_by_page: ClassVar[bool] = False

    def __init__(self, alias: str) -> None:
        super().__init__(alias)
        self._locked_elsewhere: set[tuple[str, object]] = set()
        self._last_inbox_rows: WeakKeyDictionary[BaseDatabaseWrapper, Mapping[str, object]] = (
            WeakKeyDictionary()
        )

    @abstractmethod
    def insert_messages(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
        """Insert outbox rows in the caller's transaction, and return their generated values by
        message id.

        A row is skipped, and is missing from the result, if its message id already exists. If
        ``rows`` repeats an id, only the first row is inserted. If another transaction is inserting
        the same message id, a SQL database waits for that transaction, and MongoDB raises an error.

        The rows of the messages' aggregates are locked first, as by ``lock_rows()``.
        """

    def lock_rows(self, rows: Sequence[AggregateRow]) -> None:
        """Keep other transactions from changing these rows until the caller's transaction ends.

        The rows are locked in the order of their tables and keys. A row that is missing or cannot be
        locked is skipped. SQLite does nothing, because its first write locks the whole database.
        """

    #: The SQL templates that address rows by id: ``listed`` is a FROM clause, and ``delete_listed``
    #: is a DELETE statement. Neither waits for locks on other rows.
    listed: ClassVar[str] = "{table} WHERE id IN ({ids})"
    delete_listed: ClassVar[str] = "DELETE FROM {table} WHERE id IN ({ids})"
    #: SQL expressions that convert columns to text when rows are copied for Debezium.
    copied_as: ClassVar[Mapping[str, str]] = {}

    @property
    def copies_captured(self) -> bool:
        """Return whether messages for Debezium must be copied into a separate table.

        This is necessary if the database cannot limit its change log to certain rows of the outbox
        table. Debezium would otherwise also send the messages that are meant for a relay.
        """
        return False

    def capture(self, row_ids: Sequence[int]) -> None:
        """Finish enqueuing messages that Debezium publishes, in the transaction that inserted them.

        If the database needs it (see ``copies_captured``), the rows are copied to the table that
        Debezium watches. If the retention period of published messages is 0, the rows are then
        deleted, because Debezium reads only the database's change log.
        """
        if self.copies_captured:
            self._copy(row_ids)
        if outbox_settings().retention.published == timedelta(0):
            self._execute_on(self.delete_listed, self.table, row_ids)

    def capture_again(self, row_ids: Sequence[int]) -> None:
        """Make Debezium publish the messages with these row ids again, for a replay.

        This also works for messages that were originally published by a relay.
        """
        self._execute_on(lifecycle.CAPTURE_AGAIN, self.table, row_ids)
        if self.copies_captured:
            self._copy(row_ids)

    def _copy(self, row_ids: Sequence[int]) -> None:
        values = ", ".join(self.copied_as.get(column, column) for column in COPIED_COLUMNS)
        captured = self._table_of("CapturedMessage")
        columns = ", ".join(COPIED_COLUMNS)
        self._execute_on(
            _COPY, self.table, row_ids, captured=captured, columns=columns, values=values
        )
        self._execute_on(self.delete_listed, captured, row_ids)

    def _execute_on(
        self, sql: str, table: str, row_ids: Sequence[int], **placeholders: str
    ) -> None:
        """Run the SQL template ``sql`` on the rows of ``table`` with these ids, 1,000 at a time.

        The template can use ``{table}``, ``{ids}``, ``{now}`` and ``{listed}``, which is a FROM
        clause that selects those rows. ``placeholders`` fills any other placeholders.
        """
        with self.connection.cursor() as cursor:
            for chunk in chunks(row_ids):
                ids = ", ".join(map(str, chunk))
                listed = self.listed.format(table=table, ids=ids)
                statement = sql.format(
                    table=table, ids=ids, listed=listed, now=self.dialect.now, **placeholders
                )
                cursor.execute(statement, ())

    def is_same_as(self, alias: str) -> bool:
        """Return whether the database alias ``alias`` uses the same outbox table as this object's
        alias.
        """
        ours = self.connection.settings_dict
        theirs = connections[alias].settings_dict
        is_same = all(
            str(ours[key]) == str(theirs[key]) for key in ("ENGINE", "HOST", "PORT", "NAME")
        )
        return is_same and ours["OPTIONS"].get("unix_socket") == theirs["OPTIONS"].get(
            "unix_socket"
        )

    def claim(self, limits: Limits, leased_by: str) -> Batch | None:
        """Lease a batch of due messages and return it, or return None if none can be claimed now.

        ``limits`` says which messages to take and how many, and ``leased_by`` is the relay's name.

        The claim counts an attempt for each message and skips messages that other relays have
        leased. It keeps the order within each aggregate, however many relays are running. The batch
        is sorted by row id.
        """
        started = monotonic()
        lease = Lease.new(limits.lease, leased_by)
        rows = self.retrying(lambda: self._claim_rows(limits, lease))
        if not rows:
            return None
        found = int(rows[0][CLAIMED_COLUMNS.index("found")])
        return Batch(
            lease.token,
            claimed_rows(rows),
            limits.lease,
            started,
            has_unsent=bool(found & HAS_UNSENT),
            has_consumers=bool(found & HAS_CONSUMERS),
            has_forwarded=bool(found & HAS_FORWARDED),
        )

    def _claimed_columns(self, computed: Mapping[str, str], prefix: str = "") -> str:
        """Return the SQL for ``CLAIMED_COLUMNS``. ``computed`` has the expressions of this database."""
        tables = {
            "unsent": self._table_of("UnsentEvent"),
            "destinations": self._table_of("Destination"),
        }
        computed = {**computed, "found": FOUND.format(**tables)}
        return ", ".join(computed.get(column, prefix + column) for column in CLAIMED_COLUMNS)

    def settle(
        self, token: UUID, settlements: Mapping[int, Settlement], *, delete_published: bool = False
    ) -> set[int]:
        """Record the outcome of each claimed message in one transaction.

        ``settlements`` maps row ids to outcomes. A row is changed only if its lease still has this
        ``token``. With ``delete_published``, published messages are deleted instead of being marked
        as published.

        Return the ids of the rows that were left unchanged because their lease was lost.
        """
        if not settlements:
            return set()
        settled = lifecycle.Settled.of(settlements)
        written = self.retrying(lambda: self._write(token, settled, delete_published))
        return settlements.keys() - written

    @abstractmethod
    def _claim_rows(self, limits: Limits, lease: Lease) -> Sequence[Sequence[Any]]:
        """Lease the due messages in a new transaction, and return one row for each of them.

        Each row has the columns that ``CLAIMED_COLUMNS`` names.
        """

    def _write(self, token: UUID, settled: lifecycle.Settled, delete_published: bool) -> set[int]:
        """Store the outcome of each claimed message in a new transaction.

        Return the ids of the rows that were written, which are those whose lease still has this
        ``token``.
        """
        statements = []
        for outcome, ids in settled.without_failure():
            deletes = delete_published and outcome == lifecycle.PUBLISHED
            sql = lifecycle.SETTLE_BY_DELETE if deletes else lifecycle.SETTLE
            statements.append((self._settling(sql, outcome), (json.dumps(ids), token.hex)))
        if settled.failed:
            sql = self._settling(lifecycle.SETTLE_FAILED, lifecycle.FAILED)
            statements.append((sql, (token.hex, json.dumps(settled.failed))))
        written: set[int] = set()
        with self._transaction_for(len(statements)) as cursor:
            for sql, params in statements:
                cursor.execute(sql, params)
                written.update(row_id for (row_id,) in cursor.fetchall())
        return written

    def _settling(self, sql: str, outcome: str, ids: str = "") -> str:
        """Fill in the SQL template ``sql``, which stores one of the outcomes in lifecycle.py."""
        dialect = self.dialect
        changes = lifecycle.settling(outcome, now=dialect.now, due=dialect.due)
        return sql.format(
            table=self.table,
            changes=changes,
            ids=ids,
            id_in_list=dialect.id_in_list,
            failed=dialect.failed,
        )

    def insert_new(
        self,
        consumer: str,
        rows: Sequence[Mapping[str, object]],
        max_wait: float = INBOX_LOCK_TIMEOUT,
    ) -> set[UUID]:
        """Insert inbox rows in the caller's transaction, and return the message ids that were new.

        Each item of ``rows`` maps column names to values, without consumer, id and processed_at. If
        another transaction is inserting the same message id for this consumer, wait for it. The id
        is new only if that transaction rolls back.

        A duplicate raises no error, except for two retryable ones. On MySQL and MariaDB, InnoDB
        reports a deadlock if several transactions wait for one that rolls back. On PostgreSQL at
        SERIALIZABLE, a duplicate that was committed during this transaction causes a serialization
        failure.

        ``max_wait`` is the number of seconds to wait before ``MessageInProgress`` is raised. It
        does not affect later statements of the transaction. MySQL and SQLite use their own lock
        timeouts instead. On MongoDB, the waiting is done by ``retrying()``.
        """
        ids = {(consumer, row["message_id"]) for row in rows}
        was_locked = not self._locked_elsewhere.isdisjoint(ids)
        if was_locked:
            max_wait = min(max_wait, _NEXT_LOCK_TIMEOUT)
        try:
            new = self._insert_new(consumer, rows, max_wait)
        except DatabaseError as error:
            if not is_lock_timeout(error):
                raise
            if len(rows) == 1 and len(self._locked_elsewhere) < _MAX_LOCKED_IDS:
                self._locked_elsewhere |= ids
            raise MessageInProgress from error
        if was_locked:
            self._locked_elsewhere -= ids
        return new

    @property
    def last_inbox_row(self) -> Mapping[str, object] | None:
        """Return the columns that identify one of the rows that this thread has last inserted into the inbox.

        They tell it from a row that another worker inserts for the same message after a rollback. The
        result is None on MongoDB.
        """
        return self._last_inbox_rows.get(self.connection)

    def _note_inbox_row(self, consumer: str, message_id: UUID, **generated: object) -> None:
        row = {"consumer": consumer, "message_id": message_id.hex, **generated}
        self._last_inbox_rows[self.connection] = row

    def has_inbox_row(self, row: Mapping[str, object]) -> bool:
        """Return whether the inbox has this row, which is a value of ``last_inbox_row``."""
        condition = " AND ".join(f"{column} = %s" for column in row)
        with self.connection.cursor() as cursor:
            values: list[Any] = list(row.values())
            cursor.execute(f"SELECT 1 FROM {self.inbox_table} WHERE {condition}", values)
            return cursor.fetchone() is not None

    def is_in_inbox(self, consumer: str, message_id: UUID) -> bool:
        """Return whether the consumer has an inbox row for the message.

        Every durable call asks this, and the ORM would take longer to compile the query than to run it.
        """
        with self.connection.cursor() as cursor:
            cursor.execute(_IS_PROCESSED.format(table=self.inbox_table), (consumer, message_id.hex))
            return cursor.fetchone() is not None

    def prepare_inbox(self, *, is_on: bool) -> None:
        """Turn the use of a prepared statement for the inbox's INSERT on or off, for this thread.

        A prepared statement is faster on PostgreSQL. On other databases, this method does nothing.

        Only a worker that owns its connection should turn this on.
        """

    def accepts_uuid(self, value: UUID) -> bool:
        """Return whether a column for UUIDs can hold these 128 bits. Only MariaDB refuses some."""
        return True

    def insert_missing(self, rows: Sequence[Model], *, in_order: bool = False) -> None:
        """Insert instances of one model in the caller's transaction. ``rows`` must not be empty.

        An instance is skipped if a row with its unique key exists. Any other conflict, such as one of
        generated ids, raises ``IntegrityError``. ``in_order`` matters only on MongoDB, where it gives
        the new rows increasing ids instead of random ones.
        """
        inserting.insert_missing(rows, self.alias)

    @abstractmethod
    def _insert_new(
        self, consumer: str, rows: Sequence[Mapping[str, object]], max_wait: float
    ) -> set[UUID]:
        """Do the work of ``insert_new()``, but raise the database's own error on a lock timeout."""

    @property
    @abstractmethod
    def dialect(self) -> Dialect:
        """Return the pieces of SQL that are specific to this database."""

    def blocked(self, row: str | None) -> Fragment:
        """Return a SQL condition that matches blocked messages, together with its parameters.

        A message is blocked while it waits for an earlier message of its aggregate. ``row`` is the
        name or alias that the outbox table has in the query, or None to make no lookups for single rows.
        """
        routes = outbox_settings().routes
        unordered = routes.topics_by_ordering(Ordering.NONE)
        blocking = routes.topics_blocked_by_dead()
        return blocked(self.dialect, self.table, row, unordered, blocking, routes.kinds)

    def seconds_until_due(self, limits: Limits) -> float | None:
        """Return the number of seconds until the next message that matches ``limits`` is due.

        0 means that a message can be claimed now. Blocked and leased messages are ignored, and the
        result is None if no other message is pending. This method does not write to the database.
        """
        by_time = replace(limits, by_priority=False)
        seconds = self.dialect.seconds_until_due
        sql, params = self._claiming(_NEXT_DUE, by_time, only_due=False, seconds=seconds)
        rows = self._read_queue(sql, params)
        return float(rows[0][0]) if rows else None

    def earliest_skipped(self, limits: Limits) -> tuple[datetime | None, float]:
        """Find the due time from which a claim must scan in order to miss no message.

        That is ``limits.due_since``, unless an unleased message of its topics is due earlier. It is
        None if a claim should scan from the first row. Return it together with the seconds that the
        server needed to find it.
        """
        return None, 0.0

    def has_any(self, rows: QuerySet[Any]) -> bool:
        """Return whether the queryset has a row. Use this if an index has many rows to rule out."""
        return rows.values_list("pk", flat=True).first() is not None

    def claimable_ids(self, limits: Limits) -> list[int]:
        """Return the row ids of the messages that a claim would take now, without leasing them.

        The limit on the total size, ``limits.bytes``, is ignored.
        """
        sql, params = self._claiming(_CLAIMABLE_IDS, limits, rows=limits.rows)
        rows = self._read_queue(sql, params)
        return [row_id for (row_id,) in rows]

    #: The pieces of SQL that differ between databases in ``FIRST_PARKED``, the query that finds an
    #: aggregate's earliest paused messages.
    parked_words: ClassVar[Mapping[str, str]] = PARKED_WORDS

    def first_parked(self, row_ids: Sequence[int], unordered: TopicSelection) -> set[int]:
        """Return the ids of the earliest paused messages in the aggregates of the given rows.

        A paused message is *parked*, which hides it from claims (see parking.py).
        The result has up to two ids per aggregate: the earliest parked message that has been
        attempted, and the earliest that has not. Messages whose topic is in ``unordered`` are
        ignored.
        """
        is_unordered, params = selected(unordered, self.dialect)
        sql = FIRST_PARKED.format(
            table=self.table,
            by_aggregate=self.dialect.force_index.format("django_outbox_aggregate"),
            by_due_time=self.dialect.force_index.format("django_outbox_due"),
            unordered=is_unordered,
            ids=", ".join(map(str, row_ids)),
            **self.parked_words,
        )
        rows = self._read_queue(sql, 2 * params)  # The query has the condition twice.
        return {row_id for row in rows for row_id in row if row_id}

    def _read_queue(self, sql: str, params: Sequence[Any]) -> Sequence[Sequence[Any]]:
        """Run a query that searches for claimable messages, and return its rows."""
        with self.connection.cursor() as cursor:
            cursor.execute(sql, params)
            rows: Sequence[Sequence[Any]] = cursor.fetchall()
        return rows

    def _claiming(
        self, sql: str, limits: Limits, *, only_due: bool = True, **placeholders: object
    ) -> Fragment:
        """Insert the conditions for claimable messages into the template ``sql``.

        If ``only_due`` is false, the conditions also match messages that are not due yet. ``placeholders``
        fills the template's other placeholders. Return the SQL and the parameters of the
        conditions.
        """
        dialect = self.dialect
        due = f"available_at <= {dialect.now} AND " if only_due else ""
        if self.supports_due_since and limits.due_since is not None:
            due += "available_at >= %s AND "
        rule = claimable(dialect, self.table, limits, due)
        with_busy, busy_params = rule.with_busy
        condition, free_params = rule.condition
        condition = self._obeying_pauses(limits) + condition
        index = "django_outbox_tasks" if limits.by_priority else "django_outbox_due"
        text = sql.format(
            table=self.table,
            now=dialect.now,
            due_index=dialect.force_index.format(index),
            order=", ".join(limits.order),
            with_busy=with_busy,
            free=condition,
            **placeholders,
        )
        params = list(busy_params + free_params)
        for position, param in enumerate(params):
            if param is DUE_SINCE:
                params[position] = limits.due_since and as_stored(limits.due_since, self.connection)
        return text, tuple(params)

    def _obeying_pauses(self, limits: Limits) -> str:
        """Return the SQL conditions that make a claim respect pauses, each followed by AND.

        If ``limits.known_pauses`` is not None, nothing is claimed while a topic pause exists whose
        id is not in it. If ``limits.only`` has row ids, only those rows are claimed.
        """
        sql = ""
        if limits.known_pauses is not None:
            known = ", ".join(map(str, limits.known_pauses))
            others = f"AND pause.id NOT IN ({known})" if known else ""
            sql = _NO_OTHER_PAUSE.format(pauses=self._table_of("Pause"), others=others)
        if limits.only:
            sql += _ONLY.format(table=self.table, ids=", ".join(map(str, limits.only)))
        return sql

    def scalars(self, queries: Sequence[ScalarQuery]) -> tuple[Any, ...]:
        """Return the database's current time, followed by the result of each query."""
        return bounded.scalars(self.connection, queries)

    def scalars_by_page(self, queries: Sequence[ScalarQuery]) -> tuple[Any, ...]:
        """Return what ``scalars()`` does. Use this if an index has many rows to rule out."""
        return self.scalars(queries)

    def some_ids(self, rows: QuerySet[Any], limit: int) -> list[Any]:
        """Return the ids of up to ``limit`` rows. Use this if an index has many rows to rule out."""
        return list(rows.values_list("pk", flat=True)[:limit])

    def id_lists(self, queries: Sequence[QuerySet[Any]], limit: int) -> list[list[Any]]:
        """Return the first ``limit`` ids of each flat ``values_list()``, with one statement."""

        def read(sql: str, params: list[Any]) -> list[tuple[Any, ...]]:
            with self.connection.cursor() as cursor:
                cursor.execute(sql, params)
                return list(cursor.fetchall())

        return bounded.id_lists(queries, limit, read)

    def id_lists_by_page(self, queries: Sequence[QuerySet[Any]], limit: int) -> list[list[Any]]:
        """Return what ``id_lists()`` does. Use this if an index has many rows to rule out."""
        return self.id_lists(queries, limit)

    def grouped(
        self, rows: QuerySet[Any, Any], by: Sequence[str], oldest: str, limit: int
    ) -> list[Group]:
        """Group the rows by the columns in ``by``, and return the largest groups, up to ``limit``.

        ``oldest`` names a timestamp column. Each ``Group`` has the values of ``by``, its number of
        rows, and its earliest value in that column.
        """
        return bounded.grouped(self.connection, rows, by, oldest, limit)

    def search(
        self,
        parts: Sequence[QuerySet[Any, Any]],
        wanted: QuerySet[Any, Any],
        head: int,
        *,
        newest_first: bool,
        limit: int | None,
        sorts_first: bool = False,
    ) -> list[tuple[Any, ...]]:
        """Return the messages that are in one of ``parts`` and match the filter of ``wanted``.

        ``parts`` are sliced querysets, which limit how many rows the database reads.

        The result has up to ``limit`` tuples (all if ``limit`` is None), ordered by id. Each has the
        id, the status, the topic, the first ``head`` characters of the last error, and whether the
        message is in flight.

        Set ``sorts_first`` if the filter costs more than sorting, so that it is applied only until
        ``limit`` rows have matched.
        """
        return bounded.search(
            self.connection,
            parts,
            wanted,
            head,
            newest_first=newest_first,
            limit=limit,
            sorts_first=sorts_first,
        )

    def reading_by_index(self) -> AbstractContextManager[None]:
        """Return a block for read-only queries that must use an index, whatever the planner estimates."""
        return nullcontext()

    def reading_many(self) -> AbstractContextManager[None]:
        """Return a block for read-only queries that evaluate a large expression for many rows."""
        return nullcontext()

    def listener(self) -> WorkListener:
        """Return a listener that wakes the relay when messages are enqueued.

        :raises NotSupportedError: If the database or its driver has no notifications.
        """
        raise NotSupportedError(f"{self.vendor} does not support LISTEN and NOTIFY")

    def problems(self) -> list[tuple[str, str]]:
        """Check this database's Django settings, and return a (problem, hint) pair for each
        mistake.

        The system checks call this method. It does not connect to the database.
        """
        if self.connection.features.supports_timezones:
            return []
        zone = self.connection.settings_dict["TIME_ZONE"] if settings.USE_TZ else settings.TIME_ZONE
        if zone in (None, "UTC"):
            return []
        problem = (
            "The outbox stores timestamps in UTC, but Django reads timestamps from the "
            f"database {self.alias!r} in the time zone {zone}. The admin and your own "
            "queries of the outbox's models will show wrong times."
        )
        return [(problem, "Remove TIME_ZONE from this entry of DATABASES, and set USE_TZ = True.")]

    def server_problems(self) -> list[tuple[str, str]]:
        """Query the server, and return a (problem, hint) pair for each problem with its setup."""
        return []

    def warn_of_stuck_claim(self) -> None:
        """Log a warning that a claim timed out while it was waiting for a lock."""
        logger.warning(
            "The relay waited %d s without claiming messages, because another relay holds "
            "the claim lock or the table is locked.",
            CLAIM_LOCK_TIMEOUT,
            extra={"event": "claim_waits", "database": self.alias},
        )

    @contextmanager
    def transaction_between_claims(self) -> Iterator[CursorWrapper]:
        """Open a transaction for changing pending messages without disturbing their order.

        Yield a cursor, or None on MongoDB. On PostgreSQL and MongoDB, the transaction takes the
        lock that claims use, so keep it short. Otherwise a claim could skip the messages that are
        being changed and take later messages of their aggregate. On PostgreSQL, the lock is not
        taken if the caller already has an ``atomic()`` block open.
        """
        with self.transaction() as cursor:
            yield cursor

    def announce_locked_rows(self) -> None:
        """Tell relays that the open transaction is about to lock a pending, ordered message.

        Until the transaction ends, a claim that skips a locked message also skips the later
        messages of the same aggregate. Only PostgreSQL needs this. On other databases, this method
        does nothing.
        """

    def has_pk_in(self, keys: Sequence[Any]) -> Q:
        """Return a filter for the rows with these primary keys, of which there may be many."""
        return Q(pk__in=keys)

    def walk_indexes(self, cursor: CursorWrapper) -> None:
        """Make PostgreSQL's planner prefer index scans for the rest of the transaction.

        The planner's statistics are unreliable for a queue table, whose contents change quickly.

        On other databases, this method does nothing.
        """

    def wake_relays(self) -> None:
        """Wake sleeping relays after existing messages were made due, if the database can do that."""

    @cached_property
    def table(self) -> str:
        """Return the quoted name of the outbox table."""
        return self._table_of("OutboxMessage")

    @cached_property
    def inbox_table(self) -> str:
        """Return the quoted name of the inbox table."""
        return self._table_of("ProcessedMessage")

    def _table_of(self, model: str) -> str:
        # The model is looked up by name, because importing it here would be a circular import.
        return self.quote(apps.get_model("django_outbox", model)._meta.db_table)

    def quote(self, name: str) -> str:
        """Return the table or column name, quoted for this database."""
        return self.connection.ops.quote_name(name)
