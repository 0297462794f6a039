"""What the outbox asks of a database. One subclass a vendor."""

from __future__ import annotations

import json
import logging
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cached_property
from time import monotonic, sleep
from typing import Any, ClassVar, NamedTuple, TypeVar
from uuid import UUID

from django.apps import apps
from django.conf import settings
from django.db import Error as DatabaseError
from django.db import InterfaceError, NotSupportedError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.db.models import Model, QuerySet

from django_outbox.batches import (
    Batch,
    Limits,
    Settlement,
)
from django_outbox.conf import outbox_settings
from django_outbox.databases import bounded, compat
from django_outbox.databases.bounded import Group, ScalarQuery
from django_outbox.databases.claims import (
    DUE_SINCE,
    EXPIRED,
    FAILED,
    MESSAGE_COLUMNS,
    PUBLISHED,
    RELEASED,
    SETTLE,
    SETTLE_BY_DELETE,
    SETTLE_FAILED,
    Dialect,
    Fragment,
    Lease,
    Settled,
    blocked,
    claimable,
    claimed_rows,
)
from django_outbox.databases.clock import as_model_value
from django_outbox.databases.connecting import refresh
from django_outbox.databases.errors import is_lock_timeout, is_retryable
from django_outbox.exceptions import (
    EffectUndone,
    ImproperlyConfiguredOutbox,
    MessageInProgress,
)
from django_outbox.routing import Kind, Ordering

logger = logging.getLogger("django_outbox.databases.base")


# When the next claimable row is due. Reads as far as the first one.
_NEXT_DUE = """
{with_busy}
SELECT {seconds} FROM {table} {due_index}
WHERE status = 'pending' AND {free}
ORDER BY available_at, id
LIMIT 1
"""


#: How often a transaction of ours is run before its deadlock or lock time-out is the caller's.
TRANSACTION_ATTEMPTS = 5
#: Seconds a claim waits for another relay's claim, which takes milliseconds.
CLAIM_LOCK_TIMEOUT = 10
#: Seconds the inbox waits for another worker that has the same message, or one of its aggregate.
INBOX_LOCK_TIMEOUT = 5.0
#: The same for a message that was waited for in vain before.
_NEXT_LOCK_TIMEOUT = 0.1
#: Messages in vain waited for that are remembered.
_MOST_HELD = 1000
#: Rows in one INSERT, and bytes of their messages: MariaDB ends a connection over a statement of 16 MiB, and
#: quotes in JSON are escaped.
ROWS_PER_STATEMENT = 1000
BYTES_PER_STATEMENT = 4 * 1024 * 1024

#: Producers may manage their transactions by hand; whatever else works on the outbox commits by itself.
AUTOCOMMIT_IS_OFF = (
    "DATABASES[{alias!r}]['AUTOCOMMIT'] is off, or set_autocommit(False) was called: what a relay claims"
    " and settles would not be committed, and every message would be published again."
)

T = TypeVar("T")


class NewMessage(NamedTuple):
    """A row to be written, checked and encoded. ``payload`` and ``headers`` are JSON text.

    A named tuple: one is made for every event, and it costs a third of a frozen dataclass. First come the
    columns that are written as they are: ``NEW_COLUMNS``.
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
    """Keyed tag of the member by which support finds a person's messages; empty: none."""
    kind: str = Kind.EVENT.value
    niceness: int | None = None
    available_at: datetime | None = None
    """Due then; None: now, by the database's clock, plus ``delay``."""
    delay: timedelta = timedelta(0)
    is_fresh: bool = False
    """The message id was made for this row just now: nobody can have used it, so none need be looked for."""

    @property
    def values(self) -> tuple[Any, ...]:
        """Those of ``NEW_COLUMNS``, in their order."""
        return self[: len(NEW_COLUMNS)]


class Column(NamedTuple):
    """A column that a new row brings along."""

    type: str
    """As PostgreSQL calls it."""
    default: object = ...
    """What the table fills in by itself."""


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


#: Status and time of publishing of a new row: there is nothing left to do here about one for Debezium.
SETTLED = """
CASE {kind} WHEN 'debezium' THEN 'published' ELSE 'pending' END, CASE {kind} WHEN 'debezium' THEN {now} END
"""

# Change data capture. Debezium's event router sends every INSERT that it sees. Where no publication can choose
# among rows, those for Debezium are copied into a table of their own, which is what it watches, and deleted there
# in the same transaction: the table is always empty, and only the log has them.

#: Columns of the copy, by the same names in both tables. Some are text there: ``Database.copied_as``.
COPIED_COLUMNS = ("id", *MESSAGE_COLUMNS)
_COPY = """
INSERT INTO {captured} ({columns}) SELECT {values} FROM {listed} ORDER BY id
"""
_CAPTURE_AGAIN = """
UPDATE {table} SET kind = 'debezium', status = 'published', published_at = {now} WHERE id IN ({ids})
"""


class Inserted(NamedTuple):
    """What the database filled in for a new row."""

    row_id: int
    available_at: datetime
    created_at: datetime


class _RolledBack(Exception):
    """Ends a transaction of ours without a commit."""


class Database(ABC):
    """One alias of ``DATABASES``, through the eyes of the outbox.

    Every method uses the calling thread's connection of Django. ``claim`` and ``settle`` open and
    commit a transaction of their own and retry what the vendor says may be retried
    (databases/errors.py); neither may be called inside ``atomic()``, except in tests that wrap
    everything in one (``TestCase``), where they run as savepoints.
    """

    vendor: ClassVar[str]
    supports_notify: ClassVar[bool] = False
    supports_due_since: ClassVar[bool] = False

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self._held_elsewhere: set[tuple[str, object]] = set()

    @property
    def connection(self) -> BaseDatabaseWrapper:
        """This thread's connection."""
        return connections[self.alias]

    #: What projects open their transactions with, as errors name it.
    atomic_name: ClassVar[str] = "transaction.atomic()"

    def atomic(self) -> AbstractContextManager[object]:
        """A transaction such as projects open, with their own changes in it; within one, a part of it."""
        return transaction.atomic(using=self.alias)

    def durable(self) -> AbstractContextManager[object]:
        """``atomic`` that is committed when the block ends. Raises ``RuntimeError`` inside of another."""
        return transaction.atomic(using=self.alias, durable=True)

    def savepoint(self) -> AbstractContextManager[object]:
        """In an open transaction: take back what ``insert_messages`` has written in a block that raises."""
        return transaction.atomic(using=self.alias)

    @contextmanager
    def rolled_back(self) -> Iterator[None]:
        """``atomic`` for what is only tried: all of it is taken back at the end."""
        with suppress(_RolledBack), self.atomic():
            yield
            raise _RolledBack

    @property
    def is_in_transaction(self) -> bool:
        """Whether a statement would not be committed by itself. Connects to nothing."""
        connection = self.connection
        return compat.in_atomic_block(connection) or not compat.autocommits(connection)

    @abstractmethod
    def insert_messages(self, rows: Sequence[NewMessage]) -> dict[UUID, Inserted]:
        """Write outbox rows in the caller's transaction, one statement per thousand.

        Rows whose message id exists already (or stands twice in ``rows``: the first wins) are left
        out, without an error of the database; the result holds those that were written. A concurrent
        insert of the same message id is waited for.
        """

    #: The rows with these ids, as they stand after FROM, and what deletes them. Neither waits for other rows.
    listed: ClassVar[str] = "{table} WHERE id IN ({ids})"
    delete_listed: ClassVar[str] = "DELETE FROM {table} WHERE id IN ({ids})"
    #: The SQL that makes text of a column for Debezium, where it has to be given copies.
    copied_as: ClassVar[Mapping[str, str]] = {}

    @property
    def copies_captured(self) -> bool:
        """Whether the log cannot be filtered by row, so that Debezium has a table of its own."""
        return False

    def capture(self, row_ids: Sequence[int]) -> None:
        """Have Debezium see these messages, which the caller's transaction has written for it.

        With ``"published": 0`` their rows are gone at the commit: the log is all that Debezium needs.
        """
        if self.copies_captured:
            self._copy(row_ids)
        if outbox_settings().retention.published == timedelta(0):
            self._execute_on(self.delete_listed, self.table, row_ids)

    def capture_again(self, row_ids: Sequence[int]) -> None:
        """Have Debezium publish these messages, which were published before, by whomever."""
        self._execute_on(_CAPTURE_AGAIN, self.table, row_ids)
        if self.copies_captured:
            self._copy(row_ids)

    def _copy(self, row_ids: Sequence[int]) -> None:
        values = ", ".join(self.copied_as.get(column, column) for column in COPIED_COLUMNS)
        captured, columns = self._table_of("CapturedMessage"), ", ".join(COPIED_COLUMNS)
        words = {"captured": captured, "columns": columns, "values": values}
        self._execute_on(_COPY, self.table, row_ids, **words)
        self._execute_on(self.delete_listed, captured, row_ids)

    def _execute_on(self, sql: str, table: str, row_ids: Sequence[int], **words: str) -> None:
        """Run the statement for the rows, at most a thousand at a time."""
        with self.connection.cursor() as cursor:
            for chunk in chunks(row_ids):
                named = {"table": table, "ids": ", ".join(map(str, chunk))}
                words |= {"listed": self.listed.format(**named), "now": self.dialect.now, **named}
                cursor.execute(sql.format(**words), ())

    def claim(self, limits: Limits, leased_by: str) -> Batch | None:
        """Take due rows under a new lease, or None where nothing is due.

        Counts the attempt, passes over what others hold, keeps order within aggregates whatever the
        number of relays, and returns rows sorted by id.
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
        """Write what became of the rows (by row id) in one transaction, fenced by the lease's token.

        Returns the rows whose lease has another token by now: they are lost, and left as they are.
        """
        if not settlements:
            return set()
        settled = Settled.of(settlements)
        return settlements.keys() - self.retrying(
            lambda: self._write(token, settled, delete_published)
        )

    @abstractmethod
    def _claim_rows(self, limits: Limits, lease: Lease) -> Sequence[Sequence[Any]]:
        """Claim in a transaction of its own; returns rows of ``CLAIMED_COLUMNS``."""

    def _write(self, token: UUID, settled: Settled, delete_published: bool) -> set[int]:
        """Settle in a transaction of its own; returns the ids of the rows whose lease still held."""
        statements = []
        if settled.published:
            sql = SETTLE_BY_DELETE if delete_published else SETTLE
            statements.append((sql, PUBLISHED, (json.dumps(settled.published), token.hex)))
        if settled.released:
            statements.append((SETTLE, RELEASED, (json.dumps(settled.released), token.hex)))
        if settled.expired:
            statements.append((SETTLE, EXPIRED, (json.dumps(settled.expired), token.hex)))
        if settled.failed:
            statements.append((SETTLE_FAILED, FAILED, (token.hex, json.dumps(settled.failed))))
        written: set[int] = set()
        with self._transaction_for(len(statements)) as cursor:
            for sql, changes, params in statements:
                cursor.execute(self._settling(sql, changes), params)
                written.update(row_id for (row_id,) in cursor.fetchall())
        return written

    def _settling(self, sql: str, changes: str) -> str:
        """A settle statement in this database's SQL dialect."""
        words = self.dialect
        changes = changes.format(now=words.now, due=words.due)
        return sql.format(
            table=self.table, changes=changes, id_in_list=words.id_in_list, failed=words.failed
        )

    def _transaction_for(self, statements: int) -> AbstractContextManager[CursorWrapper]:
        """A transaction for several statements; a single one autocommits, which saves two round trips."""
        is_alone = statements == 1 and self.connection.get_autocommit()
        return self.connection.cursor() if is_alone else self.transaction()

    def insert_new(
        self,
        consumer: str,
        rows: Sequence[Mapping[str, object]],
        max_wait: float = INBOX_LOCK_TIMEOUT,
    ) -> set[UUID]:
        """Insert ProcessedMessage rows in the caller's transaction; returns the ids that were new.

        ``rows`` map the column names (without consumer, id and processed_at) to values. A concurrent
        insert of the same id is waited for: not new if it commits, new if it rolls back. A conflict
        raises nothing and breaks no transaction, with one exception: on MySQL and MariaDB, when the
        first rolls back while several wait for it, InnoDB calls it a deadlock of those who waited;
        one goes on, the others' transactions are rolled back with an error that ``is_retryable``.

        ``max_wait``: seconds to wait at most; then ``MessageInProgress`` is raised. What follows in the
        transaction waits as it would have before. On MySQL the server's own time-out counts.
        """
        ids = {(consumer, row["message_id"]) for row in rows}
        was_held = not self._held_elsewhere.isdisjoint(ids)
        if was_held:
            max_wait = min(max_wait, _NEXT_LOCK_TIMEOUT)
        try:
            new = self._insert_new(consumer, rows, max_wait)
        except DatabaseError as error:
            if not is_lock_timeout(error):
                raise
            if len(rows) == 1 and len(self._held_elsewhere) < _MOST_HELD:
                self._held_elsewhere |= ids
            raise MessageInProgress from error
        if was_held:
            self._held_elsewhere -= ids
        return new

    def insert_missing(self, rows: Sequence[Model]) -> None:
        """Insert instances of one model in the caller's transaction, but for those whose key is there."""
        type(rows[0])._base_manager.using(self.alias).bulk_create(rows, ignore_conflicts=True)

    @abstractmethod
    def _insert_new(
        self, consumer: str, rows: Sequence[Mapping[str, object]], max_wait: float
    ) -> set[UUID]:
        """``insert_new``, but a lock timeout raises the database's own error."""

    @contextmanager
    def lock_timeout(self, max_wait: float = INBOX_LOCK_TIMEOUT) -> Iterator[None]:
        """In the open transaction, wait for the locks of others no longer than ``insert_new`` does."""
        try:
            yield
        except DatabaseError as error:
            if not is_lock_timeout(error):
                raise
            raise MessageInProgress from error

    @abstractmethod
    def one_at_a_time(self, name: str) -> AbstractContextManager[bool]:
        """Try to be the only one, in this database, that does the named work; yields whether it is.

        Held until the block ends, across transactions; never waits.
        """

    @property
    @abstractmethod
    def dialect(self) -> Dialect:
        """The words in which this database differs from the others."""

    def blocked(self) -> Fragment:
        """The condition of the pending rows that order holds back now, as the routes want it."""
        routes = outbox_settings().routes
        unordered = routes.topics_by_ordering(Ordering.NONE)
        blocking = routes.topics_blocked_by_dead()
        return blocked(self.dialect, self.table, unordered, blocking, routes.kinds)

    def seconds_until_due(self, limits: Limits) -> float | None:
        """Seconds until a claim would find something: 0 now, None while nothing waits for its time.

        Rows held back by order, and rows under a live lease, do not count. Reads only.
        """
        by_time = replace(limits, by_priority=False)
        seconds = self.dialect.seconds_until_due
        rows = self._read_queue(
            *self._claiming(_NEXT_DUE, by_time, only_due=False, seconds=seconds)
        )
        return float(rows[0][0]) if rows else None

    def _read_queue(self, sql: str, params: Sequence[Any]) -> Sequence[Sequence[Any]]:
        """Run a query that contains the claim's rule, and return its rows."""
        with self.connection.cursor() as cursor:
            cursor.execute(sql, params)
            rows: Sequence[Sequence[Any]] = cursor.fetchall()
        return rows

    def _claiming(
        self, sql: str, limits: Limits, *, only_due: bool = True, **words: object
    ) -> Fragment:
        """Fill the claim's rule into a statement. Return the SQL and the rule's parameters."""
        dialect = self.dialect
        due = f"available_at <= {dialect.now} AND " if only_due else ""
        if self.supports_due_since and limits.due_since is not None:
            due += "available_at >= %s AND "
        free = claimable(dialect, self.table, limits, due)
        (with_busy, busy_params), (condition, free_params) = free.with_busy, free.condition
        index = "django_outbox_tasks" if limits.by_priority else "django_outbox_due"
        text = sql.format(
            table=self.table,
            now=dialect.now,
            due_index=dialect.force_index.format(index),
            order=", ".join(limits.order),
            with_busy=with_busy,
            free=condition,
            **words,
        )
        params = busy_params + free_params
        return text, tuple(limits.due_since if each is DUE_SINCE else each for each in params)

    def scalars(self, queries: Sequence[ScalarQuery]) -> tuple[Any, ...]:
        """The database's time, and the result of each query."""
        return bounded.scalars(self.connection, queries)

    def grouped(
        self, rows: QuerySet[Any, Any], by: Sequence[str], oldest: str, most: int
    ) -> list[Group]:
        """The largest groups of these rows, and the least value of the column ``oldest`` in each."""
        return bounded.grouped(self.connection, rows, by, oldest, most)

    def search(
        self,
        parts: Sequence[QuerySet[Any, Any]],
        wanted: QuerySet[Any, Any],
        head: int,
        *,
        newest_first: bool,
        most: int | None,
    ) -> list[tuple[Any, ...]]:
        """The wanted messages among the rows of these parts: id, status, topic, the beginning of the last
        error, and whether it is in flight."""
        return bounded.search(
            self.connection, parts, wanted, head, newest_first=newest_first, most=most
        )

    def listener(self) -> WorkListener:
        """A listener that is woken by new rows. Raises ``NotSupportedError`` where there is none."""
        raise NotSupportedError(f"{self.vendor} has no LISTEN and NOTIFY")

    def problems(self) -> list[tuple[str, str]]:
        """What the configuration of this alias makes wrong, as (problem, hint). Connects to nothing."""
        if self.connection.features.supports_timezones:
            return []
        zone = self.connection.settings_dict["TIME_ZONE"] if settings.USE_TZ else settings.TIME_ZONE
        if zone in (None, "UTC"):
            return []
        problem = (
            f"The outbox keeps its times in UTC, but Django reads those of the database"
            f" {self.alias!r} as times in {zone}: what is shown and filtered is hours off."
        )
        return [(problem, "Leave TIME_ZONE out of the alias's settings, and USE_TZ on.")]

    def server_problems(self) -> list[tuple[str, str]]:
        """What the server lacks or is set up wrong for, as (problem, hint). Asks the server."""
        return []

    def retrying(self, work: Callable[[], T]) -> T:
        """Run one transaction, and again where the database took it back (databases/errors.py).

        Inside a transaction of the caller it runs once: what is lost there is not ours to repeat.
        """
        attempts = 1 if self.is_in_transaction else TRANSACTION_ATTEMPTS
        for attempt in range(1, attempts):
            try:
                return work()
            except DatabaseError as error:
                if not is_retryable(error):
                    raise
                sleep(random.uniform(0, 0.01 * 2**attempt))  # noqa: S311 - spreads load, hides nothing
        return work()

    def warn_of_stuck_claim(self) -> None:
        """Say that a claim has waited in vain."""
        logger.warning(
            "Nothing was claimed for %d s: another relay is at its claim, or the table is locked.",
            CLAIM_LOCK_TIMEOUT,
            extra={"event": "claim_waits", "database": self.alias},
        )

    @property
    def is_read_only(self) -> bool:
        """Whether the server takes no writes, as a replica does not. Asks the server."""
        return False

    def begin_effect(self) -> str | None:
        """Call in the open transaction, before code that may catch errors.

        Returns what ``refuse_undone`` wants to know afterwards.
        """
        return None

    def refuse_undone(self, effect: str | None) -> None:
        """Raise ``EffectUndone`` where what was written since can only be rolled back, or was already.

        At the end of its block Django would roll it back, or commit the rest, and say nothing.
        """
        if self._is_undone:
            raise EffectUndone(self.alias) from self.loss

    @property
    def loss(self) -> InterfaceError | None:
        """An error to raise if this thread's connection broke in the open transaction, even unnoticed."""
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
        """A short transaction of its own, and a cursor in it.

        Raises ``ImproperlyConfiguredOutbox`` where autocommit is off: nothing would ever be committed.
        """
        connection = self.connection
        if not compat.in_atomic_block(connection) and not connection.get_autocommit():
            raise ImproperlyConfiguredOutbox(AUTOCOMMIT_IS_OFF.format(alias=self.alias))
        with self.atomic(), self.connection.cursor() as cursor:
            yield cursor

    @contextmanager
    def transaction_between_claims(self) -> Iterator[CursorWrapper]:
        """``transaction``, for whoever locks pending messages. Keep it short.

        Where a claim would pass over them, and take what comes after them in their aggregate, no relay
        claims ordered messages meanwhile.
        """
        with self.transaction() as cursor:
            yield cursor

    def announce_held_rows(self) -> None:  # noqa: B027 - only PostgreSQL's claim has to be told
        """Tell relays that the open transaction is about to lock a pending, ordered message.

        Until the transaction ends, a claim that skips a locked message also skips the later
        messages of its aggregate. Other aggregates are not affected.
        """

    def walk_indexes(self, cursor: CursorWrapper) -> None:  # noqa: B027 - most need not be told
        """Have the rest of the transaction read tables in the order of their indexes, whatever the
        statistics say, which are of a time when the table looked different: a queue's always are."""

    def notice_lost_server(self) -> None:  # noqa: B027 - a setting of one driver
        """Have this thread's connection notice within seconds that the server's machine is gone.

        For loops that nobody waits for: without it they may stand still for a quarter of an hour.
        """

    def notice_lost_client(self) -> None:  # noqa: B027 - a setting of one server
        """Have the server end this thread's session soon after this machine is gone, and with it the locks
        for which others wait. Call it before the transaction; it costs something once a connection.
        """

    def refresh_connection(self) -> None:
        """Close this thread's connection if it broke or is too old: for loops, between two turns."""
        refresh(self.connection)

    @cached_property
    def table(self) -> str:
        """The outbox's table, quoted."""
        return self._table_of("OutboxMessage")

    @cached_property
    def inbox_table(self) -> str:
        """The inbox's table, quoted."""
        return self._table_of("ProcessedMessage")

    def _table_of(self, model: str) -> str:
        # By name: the models' modules import this package for their indexes.
        return self.quote(apps.get_model("django_outbox", model)._meta.db_table)

    def quote(self, name: str) -> str:
        """A table or column name quoted for this database."""
        return self.connection.ops.quote_name(name)


def inserted(found: Iterable[tuple[UUID | str, int, Any, Any]]) -> dict[UUID, Inserted]:
    """What an INSERT returned (message id, row id, due, written) as the contract wants it."""
    return {
        message_id if isinstance(message_id, UUID) else UUID(message_id): Inserted(
            row_id, as_model_value(due), as_model_value(written)
        )
        for message_id, row_id, due, written in found
    }


def processed_row(row: Mapping[str, Any]) -> tuple[UUID, str, str, str, int | None]:
    """An inbox row as ``insert_new`` takes it, with what may be left out filled in."""
    message_id = row["message_id"]
    return (
        message_id if isinstance(message_id, UUID) else UUID(str(message_id)),
        row.get("topic", ""),
        row.get("aggregate_type", ""),
        row.get("aggregate_id", ""),
        row.get("sequence"),
    )


def chunks(rows: Sequence[T]) -> Iterator[Sequence[T]]:
    """The rows in pieces of what one statement writes."""
    for start in range(0, len(rows), ROWS_PER_STATEMENT):
        yield rows[start : start + ROWS_PER_STATEMENT]


def message_chunks(rows: Sequence[NewMessage]) -> Iterator[Sequence[NewMessage]]:
    """``chunks`` of messages, which may be large; one is written whatever its size."""
    for chunk in chunks(rows):
        start = size = 0
        for position, row in enumerate(chunk):
            if position > start and size + row.size > BYTES_PER_STATEMENT:
                yield chunk[start:position]
                start, size = position, 0
            size += row.size
        yield chunk[start:]


class WorkListener(ABC):
    """Sleeps until rows are written. Owns a connection of its own; not shared between threads.

    A connection that is lost, or cannot be had, is logged and never raised: the relay polls meanwhile.
    """

    @abstractmethod
    def prepare(self) -> bool:
        """Announce that this relay is about to sleep. False: it cannot be announced now, poll instead.

        After True the caller looks for due rows once more, then calls ``wait``. The announcement lasts
        until ``cancel``: whoever is woken and finds nothing sleeps on under it. After False the caller
        may ``wait`` as well, for no longer than it would poll: one relay at a time is announced, and
        the others hear what wakes it.
        """

    @abstractmethod
    def wait(self, seconds: float, wake_fd: int | None = None) -> bool:
        """Sleep until woken, until ``wake_fd`` is readable, or for that long. True: woken by new rows.

        Nothing is read from ``wake_fd``.
        """

    @abstractmethod
    def cancel(self) -> None:
        """Take the announcement back: this relay is at work and need not be woken."""

    @abstractmethod
    def close(self) -> None:
        """Let go of the connection. The listener can be used again."""
