"""The base class for the outbox's database operations. Each database vendor has a subclass."""

from __future__ import annotations

import json
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cached_property
from time import monotonic, sleep
from typing import Any, ClassVar, NamedTuple, TypeVar
from uuid import UUID
from weakref import WeakKeyDictionary

from django.apps import apps
from django.conf import settings
from django.db import Error as DatabaseError
from django.db import InterfaceError, NotSupportedError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.db.models import Model, Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases import bounded, compat, lifecycle
from django_outbox.databases.bounded import Group, ScalarQuery
from django_outbox.databases.claims import (
    DUE_SINCE,
    MESSAGE_COLUMNS,
    Dialect,
    Fragment,
    Lease,
    blocked,
    claimable,
    claimed_rows,
    selected,
)
from django_outbox.databases.clock import as_model_value, as_stored
from django_outbox.databases.connecting import notice_lost_server, refresh
from django_outbox.databases.errors import (
    ReadOnlyServer,
    is_lock_timeout,
    is_retryable,
    refuses_writes,
)
from django_outbox.databases.parking import FIRST_PARKED, PARKED_WORDS
from django_outbox.databases.watchdog import is_watched, patience
from django_outbox.exceptions import EffectUndone, ImproperlyConfiguredOutbox, MessageInProgress
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm import inserting, transactions
from django_outbox.messages.batches import Batch, Limits, Settlement
from django_outbox.messages.routing import Kind, Ordering, TopicSelection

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


#: How often a transaction is attempted before a deadlock or lock timeout is raised to the caller.
TRANSACTION_ATTEMPTS = 5
#: How many seconds a claim waits for another relay's claim, which normally takes milliseconds.
CLAIM_LOCK_TIMEOUT = 10
#: How many seconds the inbox waits for another worker that is handling the same message, or a
#: message of the same aggregate.
INBOX_LOCK_TIMEOUT = 5.0
#: The lock timeout in seconds for a message whose inbox lock has already timed out once. It is
#: short, so that the worker does not wait for the same message again.
_NEXT_LOCK_TIMEOUT = 0.1
#: The maximum number of message ids that are remembered so that they get ``_NEXT_LOCK_TIMEOUT``.
_MAX_LOCKED_IDS = 1000
#: The maximum seconds between two checks of whether the server has become read-only.
_ROLE_INTERVAL = 5.0
#: The maximum number of rows and message bytes in one INSERT. MariaDB closes the connection if a
#: statement exceeds 16 MiB, and escaping the quotes in JSON makes a statement larger.
ROWS_PER_STATEMENT = 1000
BYTES_PER_STATEMENT = 4 * 1024 * 1024

#: The error message for a connection whose autocommit is off. Producers may manage their
#: transactions manually, but all other outbox operations need autocommit.
AUTOCOMMIT_IS_OFF = (
    "DATABASES[{alias!r}]['AUTOCOMMIT'] is off, or set_autocommit(False) was called. The "
    "relay's changes would never be committed, so every message would be published again. "
    "Turn autocommit on."
)

T = TypeVar("T")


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
    available_at: datetime | None = None
    """When the message is due. None means the database's current time plus ``delay``."""
    delay: timedelta = timedelta(0)
    is_fresh: bool = False
    """True if the message id was just generated, so no check for duplicates is needed."""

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
}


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


class Inserted(NamedTuple):
    """The values that the database generated for a newly inserted message."""

    row_id: int
    available_at: datetime
    created_at: datetime


class _RolledBack(Exception):
    """Raised internally to roll back a transaction."""


class Retries:
    """A context manager for a loop that repeats a transaction after a deadlock or a similar conflict.

    If the transaction may be repeated, it waits briefly and suppresses the error.
    """

    def __init__(self, database: Database) -> None:
        self._database, self._conflicts = database, 0

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        longest = None if error is None else self._longest_pause(error)
        if longest is not None:
            sleep(random.uniform(0, longest))  # noqa: S311 - spreads load, hides nothing
        return longest is not None

    def _longest_pause(self, error: BaseException) -> float | None:
        """Return the maximum seconds to wait before the next try, or None if there is no next try."""
        if not isinstance(error, DatabaseError) or not is_retryable(error):
            return None
        self._conflicts += 1
        is_last = self._conflicts == TRANSACTION_ATTEMPTS or self._database.is_in_transaction
        return None if is_last else 0.01 * 2.0**self._conflicts


class Database(ABC):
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
        self.alias = alias
        self._locked_elsewhere: set[tuple[str, object]] = set()
        self._asks_role_at: WeakKeyDictionary[BaseDatabaseWrapper, float] = WeakKeyDictionary()

    @property
    def connection(self) -> BaseDatabaseWrapper:
        """Return this thread's connection to the database."""
        return connections[self.alias]

    #: The name of the function that opens a transaction on this database, for use in error
    #: messages.
    atomic_name: ClassVar[str] = "transaction.atomic()"

    def atomic(self) -> AbstractContextManager[object]:
        """Return a context manager that opens a transaction, or joins the one that is open."""
        return transactions.atomic(self.connection)

    def durable(self) -> AbstractContextManager[object]:
        """Return a context manager for a transaction that is committed when its block ends.

        :raises RuntimeError: If another transaction is already open.
        """
        return transaction.atomic(using=self.alias, durable=True)

    def savepoint(self) -> AbstractContextManager[object]:
        """Return a context manager that undoes ``insert_messages()`` if its block raises an error.

        Use it inside an open transaction.
        """
        return transactions.atomic(self.connection)

    @contextmanager
    def rolled_back(self) -> Iterator[None]:
        """Run the block in a transaction, and roll back its changes even if it succeeds."""
        with suppress(_RolledBack), self.atomic():
            yield
            raise _RolledBack

    @property
    def is_in_transaction(self) -> bool:
        """Return whether a transaction is open or autocommit is off, without connecting."""
        connection = self.connection
        return compat.in_atomic_block(connection) or not compat.autocommits(connection)

    @property
    def must_roll_back(self) -> bool:
        """Return whether a transaction is open that can no longer commit. Only after an error is that a query."""
        if not self.is_in_transaction:
            return False
        connection = self.connection
        if connection.connection is None:
            return compat.in_atomic_block(connection)
        return self._is_undone or (compat.had_errors(connection) and not self._is_connected)

    def try_writing(self, write: Callable[[], object]) -> bool:
        """Call ``write`` in the open transaction. If that is read-only, return False and keep it usable."""
        __traceback_hide__ = True
        try:
            write()
        except DatabaseError as error:
            if not refuses_writes(error):
                raise
            if compat.in_atomic_block(self.connection):
                self.connection.set_rollback(False)  # Only the statement has failed.
            return False
        return True

    @abstractmethod
    def insert_messages(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
        """Insert outbox rows in the caller's transaction, and return their generated values by
        message id.

        A row is skipped, and is missing from the result, if its message id already exists. If
        ``rows`` repeats an id, only the first row is inserted. If another transaction is inserting
        the same message id, a SQL database waits for that transaction, and MongoDB raises an error.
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
        captured, columns = self._table_of("CapturedMessage"), ", ".join(COPIED_COLUMNS)
        placeholders = {"captured": captured, "columns": columns, "values": values}
        self._execute_on(_COPY, self.table, row_ids, **placeholders)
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
                named = {"table": table, "ids": ", ".join(map(str, chunk))}
                placeholders |= {
                    "listed": self.listed.format(**named),
                    "now": self.dialect.now,
                    **named,
                }
                cursor.execute(sql.format(**placeholders), ())

    def is_same_as(self, alias: str) -> bool:
        """Return whether the database alias ``alias`` uses the same outbox table as this object's
        alias.
        """
        ours, theirs = self.connection.settings_dict, connections[alias].settings_dict
        is_same = all(
            str(ours[key]) == str(theirs[key]) for key in ("ENGINE", "HOST", "PORT", "NAME")
        )
        sockets = {each["OPTIONS"].get("unix_socket") for each in (ours, theirs)}
        return is_same and len(sockets) == 1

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
        return Batch(lease.token, claimed_rows(rows), limits.lease, started)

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
        return settlements.keys() - self.retrying(
            lambda: self._write(token, settled, delete_published)
        )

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
        named = {"id_in_list": dialect.id_in_list, "failed": dialect.failed}
        return sql.format(table=self.table, changes=changes, ids=ids, **named)

    def _transaction_for(self, statements: int) -> AbstractContextManager[CursorWrapper]:
        """Return a context manager that yields a cursor and makes its statements one transaction.

        ``statements`` is the number of statements that the caller will run.

        A single statement runs in autocommit mode, which saves two round trips.
        """
        is_alone = statements == 1 and self.connection.get_autocommit()
        return self.connection.cursor() if is_alone else self.transaction()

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

    def is_in_inbox(self, consumer: str, message_id: UUID) -> bool:
        """Return whether the consumer has an inbox row for the message.

        Every durable call asks this, and the ORM would take longer to compile the query than to run it.
        """
        with self.connection.cursor() as cursor:
            cursor.execute(_IS_PROCESSED.format(table=self.inbox_table), (consumer, message_id.hex))
            return cursor.fetchone() is not None

    def prepare_inbox(self, *, is_on: bool) -> None:  # noqa: B027 - only PostgreSQL gains from it
        """Turn the use of a prepared statement for the inbox's INSERT on or off, for this thread.

        A prepared statement is faster on PostgreSQL. On other databases, this method does nothing.

        Only a worker that owns its connection should turn this on.
        """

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

    @contextmanager
    def lock_timeout(self, max_wait: float = INBOX_LOCK_TIMEOUT) -> Iterator[None]:
        """Raise ``MessageInProgress`` if a statement in the block times out waiting for a lock.

        Use it inside an open transaction. ``max_wait`` is the timeout in seconds. MySQL, MariaDB
        and SQLite ignore it and use their own timeouts.
        """
        try:
            yield
        except DatabaseError as error:
            if not is_lock_timeout(error):
                raise
            raise MessageInProgress from error

    def waiting_at_most(self, seconds: int) -> AbstractContextManager[None]:
        """Do the same as ``lock_timeout()``, but on MySQL too. The connection must be this package's own."""
        return self.lock_timeout(seconds)

    @abstractmethod
    def one_at_a_time(self, name: str) -> AbstractContextManager[bool]:
        """Try to take a database-wide lock with this name, and yield whether that succeeded.

        This never waits. The lock is held until the block ends, even across transactions.
        """

    @property
    @abstractmethod
    def dialect(self) -> Dialect:
        """Return the pieces of SQL that are specific to this database."""

    def blocked(self) -> Fragment:
        """Return a SQL condition that matches blocked messages, together with its parameters.

        A message is blocked while it waits for an earlier message of its aggregate.
        """
        routes = outbox_settings().routes
        unordered = routes.topics_by_ordering(Ordering.NONE)
        blocking = routes.topics_blocked_by_dead()
        return blocked(self.dialect, self.table, unordered, blocking, routes.kinds)

    def seconds_until_due(self, limits: Limits) -> float | None:
        """Return the number of seconds until the next message that matches ``limits`` is due.

        0 means that a message can be claimed now. Blocked and leased messages are ignored, and the
        result is None if no other message is pending. This method does not write to the database.
        """
        by_time = replace(limits, by_priority=False)
        seconds = self.dialect.seconds_until_due
        rows = self._read_queue(
            *self._claiming(_NEXT_DUE, by_time, only_due=False, seconds=seconds)
        )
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
        rows = self._read_queue(*self._claiming(_CLAIMABLE_IDS, limits, rows=limits.rows))
        return [row_id for (row_id,) in rows]

    #: The pieces of SQL that differ between databases in ``FIRST_PARKED``, the query that finds an
    #: aggregate's earliest paused messages.
    parked_words: ClassVar[Mapping[str, str]] = PARKED_WORDS

    def first_parked(self, row_ids: Sequence[int], unordered: TopicSelection) -> set[int]:
        """Return the ids of the earliest paused messages in the aggregates of the given rows.

        A paused message is *parked*: its due time is moved far into the future (see parking.py).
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
        return {each for row in self._read_queue(sql, 2 * params) for each in row if each}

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
        free = claimable(dialect, self.table, limits, due)
        (with_busy, busy_params), (condition, free_params) = free.with_busy, free.condition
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
    ) -> list[tuple[Any, ...]]:
        """Return the messages that are in one of ``parts`` and match the filter of ``wanted``.

        ``parts`` are sliced querysets, which limit how many rows the database reads.

        The result has up to ``limit`` tuples (all if ``limit`` is None), ordered by id. Each has the
        id, the status, the topic, the first ``head`` characters of the last error, and whether the
        message is in flight.
        """
        return bounded.search(
            self.connection, parts, wanted, head, newest_first=newest_first, limit=limit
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
            f"database {self.alias!r} in the time zone {zone}. Displayed times and date "
            "filters will be wrong."
        )
        if settings.USE_TZ:
            problem += " max_rate, max_concurrency and PostponeConsumer will wait for hours, or not at all."
        return [(problem, "Remove TIME_ZONE from this entry of DATABASES, and set USE_TZ = True.")]

    def server_problems(self) -> list[tuple[str, str]]:
        """Query the server, and return a (problem, hint) pair for each problem with its setup."""
        return []

    def retrying(self, work: Callable[[], T]) -> T:
        """Call ``work`` and return its result, retrying after a deadlock or a similar conflict.

        ``work`` must open its own transaction. It is called up to ``TRANSACTION_ATTEMPTS`` times,
        and the last error is raised. If the caller has a transaction open, ``work`` runs only once,
        because the caller's earlier statements cannot be repeated here.
        """
        retries = self.retries()
        while True:
            with retries:
                return work()

    def retries(self) -> Retries:
        """Return the context manager behind ``retrying()``, for callers that write the loop."""
        return Retries(self)

    def warn_of_stuck_claim(self) -> None:
        """Log a warning that a claim timed out while it was waiting for a lock."""
        logger.warning(
            "The relay waited %d s without claiming messages, because another relay holds "
            "the claim lock or the table is locked.",
            CLAIM_LOCK_TIMEOUT,
            extra={"event": "claim_waits", "database": self.alias},
        )

    @property
    def is_read_only(self) -> bool:
        """Return whether the server is read-only, as a replica is.

        PostgreSQL, MySQL and MariaDB are queried. For other databases, the result is False.
        """
        return False

    def sharing_write_lock(self) -> AbstractContextManager[object]:
        """Return a context manager to put around a handler's transaction, so that others can write too.

        Only SQLite needs this, because there a transaction locks the whole database.
        """
        return nullcontext()

    def begin_effect(self) -> str | None:
        """Prepare to detect whether the open transaction is rolled back while a handler runs.

        A consumer's handler may catch a database error that has rolled its writes back. Call this
        method before the handler, and pass the result to ``refuse_undone()`` afterwards. The result
        is a savepoint id on MySQL and MariaDB, and None on other databases.
        """
        return None

    def refuse_undone(self, effect: str | None) -> None:
        """Raise ``EffectUndone`` if the writes of a consumer's handler cannot be committed.

        This happens if the handler caught a database error that broke the transaction. Without this
        check, Django would silently roll the writes back, or commit only the later ones. ``effect``
        is the value that ``begin_effect()`` returned before the handler ran.
        """
        if self._is_undone:
            raise EffectUndone(self.alias) from self.loss

    @property
    def loss(self) -> InterfaceError | None:
        """Return an ``InterfaceError`` for the caller to raise if this thread's connection has broken.

        Return None if the connection works, was never opened, or was closed by Django.
        """
        connection = self.connection
        if (
            connection.connection is None
            or compat.was_closed_in_transaction(connection)
            or self._is_connected
        ):
            return None
        return InterfaceError(f"The connection to the database {self.alias!r} was lost.")

    @property
    def _is_connected(self) -> bool:
        return self.connection.is_usable()

    @property
    def _is_undone(self) -> bool:
        return compat.will_roll_back(self.connection)

    @contextmanager
    def transaction(self) -> Iterator[CursorWrapper]:
        """Open a short transaction, and yield a cursor.

        :raises ImproperlyConfiguredOutbox: If autocommit is off, because the transaction would
            never be committed.
        """
        self.require_autocommit()
        with self.atomic(), self.connection.cursor() as cursor:
            yield cursor

    def require_autocommit(self) -> None:
        """Raise ``ImproperlyConfiguredOutbox`` if autocommit is off outside ``atomic()``.

        Django also reports autocommit as off if the connection broke while Django was turning it on,
        after connecting or after a transaction. That is an outage, so ``InterfaceError`` is raised.
        """
        connection = self.connection
        if not compat.in_atomic_block(connection) and not connection.get_autocommit():
            raise self.loss or ImproperlyConfiguredOutbox(
                AUTOCOMMIT_IS_OFF.format(alias=self.alias)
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

    def announce_locked_rows(self) -> None:  # noqa: B027 - only PostgreSQL's claim has to be told
        """Tell relays that the open transaction is about to lock a pending, ordered message.

        Until the transaction ends, a claim that skips a locked message also skips the later
        messages of the same aggregate. Only PostgreSQL needs this. On other databases, this method
        does nothing.
        """

    def has_pk_in(self, keys: Sequence[Any]) -> Q:
        """Return a filter for the rows with these primary keys, of which there may be many."""
        return Q(pk__in=keys)

    def walk_indexes(self, cursor: CursorWrapper) -> None:  # noqa: B027 - most need not be told
        """Make PostgreSQL's planner prefer index scans for the rest of the transaction.

        The planner's statistics are unreliable for a queue table, whose contents change quickly.

        On other databases, this method does nothing.
        """

    def notice_lost_server(self) -> None:
        """Make this thread's connection fail instead of hanging if the server stops answering.

        Use this in long-running loops. It has no effect on SQLite and MongoDB.
        """
        notice_lost_server(self.connection)

    def require_primary(self) -> None:
        """Raise ``ReadOnlyServer`` if this thread is connected to a server that refuses writes.

        A loop calls this while it is idle. It only reads then, so it would not notice that a
        switchover has moved the work to another server. The server is asked every few seconds, and
        only on a connection for which ``notice_lost_server()`` was called.
        """
        connection, now = self.connection, monotonic()
        if not is_watched(connection) or now < self._asks_role_at.get(connection, 0.0):
            return
        if not compat.in_atomic_block(connection) and self.is_read_only:
            raise ReadOnlyServer(f"The database {self.alias!r} is read-only.")
        self._asks_role_at[connection] = now + min(patience(), _ROLE_INTERVAL)

    def notice_lost_client(self) -> None:  # noqa: B027 - a setting of one server
        """Make PostgreSQL end this thread's session soon if this machine stops responding.

        Ending the session releases its locks. The method costs one query per connection. It has no
        effect inside ``atomic()``, behind a connection pooler or on other databases.
        """

    def wake_relays(self) -> None:  # noqa: B027 - only PostgreSQL can
        """Wake sleeping relays after existing messages were made due, if the database can do that."""

    def refresh_connection(self) -> None:
        """Close this thread's connection if it is broken or too old, unless ``atomic()`` is open.

        Long-running processes call this between loop iterations, as Django does between requests.
        """
        refresh(self.connection)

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


def chunks(rows: Sequence[T]) -> Iterator[Sequence[T]]:
    """Split the rows into chunks of at most ``ROWS_PER_STATEMENT`` rows."""
    for start in range(0, len(rows), ROWS_PER_STATEMENT):
        yield rows[start : start + ROWS_PER_STATEMENT]


def message_chunks(rows: Sequence[NewMessage]) -> Iterator[Sequence[NewMessage]]:
    """Split the messages into chunks whose number of rows and bytes fit into one statement.

    A message that exceeds the byte limit gets a chunk of its own.
    """
    for chunk in chunks(rows):
        start = size = 0
        for position, row in enumerate(chunk):
            if position > start and size + row.size > BYTES_PER_STATEMENT:
                yield chunk[start:position]
                start, size = position, 0
            size += row.size
        yield chunk[start:]


class WorkListener(ABC):
    """Let a relay sleep until new messages are enqueued.

    A listener has its own database connection, and only one thread may use the listener at a time.
    Errors of that connection are logged instead of raised, and the relay polls until the connection
    is restored.
    """

    @abstractmethod
    def prepare(self) -> bool:
        """Ask producers to notify this relay of new messages, and return whether that succeeded.

        If the result is True, check for due messages once more and then call ``wait()``. Producers
        keep notifying until ``cancel()``, so a relay that wakes up and finds nothing can wait
        again.

        If the result is False, call ``wait()`` for no longer than the poll interval. Only one relay
        at a time gets True, but the others receive the same notifications.
        """

    @abstractmethod
    def wait(self, seconds: float, wake_fd: int | None = None) -> bool:
        """Sleep until a notification of new messages arrives or ``seconds`` have passed.

        The sleep also ends when the file descriptor ``wake_fd`` becomes readable. Nothing is read
        from it. Return whether a notification arrived.
        """

    @abstractmethod
    def queued_commits(self) -> int:
        """Return how many commits are waiting for their turn to notify, on the whole server.

        The server is asked only if a notification has arrived since the last call. Otherwise the
        result is 0.
        """

    @abstractmethod
    def take_payloads(self) -> list[str]:
        """Return the texts of the notifications since the last call, without waiting.

        An empty text means that there may be any new work, for example because notifications were
        lost.
        """

    @abstractmethod
    def cancel(self) -> None:
        """Tell producers that this relay is awake and needs no notifications."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection. The listener reconnects if it is used again."""
