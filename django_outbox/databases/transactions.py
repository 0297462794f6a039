"""Open, repeat and inspect transactions on one database, and look after the thread's connection."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from time import monotonic, sleep
from typing import ClassVar
from weakref import WeakKeyDictionary

from django.db import Error as DatabaseError
from django.db import InterfaceError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from django_outbox.databases import compat
from django_outbox.databases.connecting import notice_lost_server, refresh
from django_outbox.databases.errors import (
    ReadOnlyServer,
    is_lock_timeout,
    is_retryable,
    refuses_writes,
)
from django_outbox.databases.watchdog import is_watched, patience
from django_outbox.encryption.exceptions import SubjectErased
from django_outbox.exceptions import EffectUndone, ImproperlyConfiguredOutbox, MessageInProgress
from django_outbox.foundation.orm import transactions

#: How often a transaction is attempted before a deadlock or lock timeout is raised to the caller.
TRANSACTION_ATTEMPTS = 5
#: How many seconds the inbox waits for another worker that is handling the same message, or a
#: message of the same aggregate.
INBOX_LOCK_TIMEOUT = 5.0
#: The maximum seconds between two checks of whether the server has become read-only.
_ROLE_INTERVAL = 5.0

#: The error message for a connection whose autocommit is off. Producers may manage their
#: transactions manually, but all other outbox operations need autocommit.
AUTOCOMMIT_IS_OFF = (
    "DATABASES[{alias!r}]['AUTOCOMMIT'] is off, or set_autocommit(False) was called. The "
    "relay's changes would never be committed, so every message would be published again. "
    "Turn autocommit on."
)


class _RolledBack(Exception):
    """Raised internally to roll back a transaction."""


class Retries:
    """A context manager for a loop that repeats a transaction after a deadlock or a similar conflict.

    If the transaction may be repeated, it waits briefly and suppresses the error.
    """

    def __init__(self, database: Transactions) -> None:
        self._database = database
        self._conflicts = 0

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if error is None:
            return False
        longest = self._longest_pause(error)
        if longest is None:
            return False
        sleep(random.uniform(0, longest))  # noqa: S311 - spreads load, hides nothing
        return True

    def _longest_pause(self, error: BaseException) -> float | None:
        """Return the maximum seconds to wait before the next try, or None if there is no next try."""
        if not isinstance(error, DatabaseError) or not is_retryable(error):
            return None
        self._conflicts += 1
        if self._conflicts == TRANSACTION_ATTEMPTS or self._database.is_in_transaction:
            return None
        return 0.01 * 2.0**self._conflicts


class Transactions(ABC):
    """The part of ``Database`` that does not depend on the outbox's tables.

    Every method uses the calling thread's Django connection for one alias of ``DATABASES``.
    """

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self._asks_role_at: WeakKeyDictionary[BaseDatabaseWrapper, float] = WeakKeyDictionary()

    @property
    def connection(self) -> BaseDatabaseWrapper:
        """Return this thread's connection to the database."""
        return connections[self.alias]

    # Opening and repeating transactions.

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

    def _transaction_for(self, statements: int) -> AbstractContextManager[CursorWrapper]:
        """Return a context manager that yields a cursor and makes its statements one transaction.

        ``statements`` is the number of statements that the caller will run.

        A single statement runs in autocommit mode, which saves two round trips.
        """
        is_alone = statements == 1 and self.connection.get_autocommit()
        return self.connection.cursor() if is_alone else self.transaction()

    def retrying[T](self, work: Callable[[], T]) -> T:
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

    # The state of the open transaction.

    @property
    def is_in_transaction(self) -> bool:
        """Return whether a transaction is open or autocommit is off, without connecting."""
        connection = self.connection
        return compat.in_atomic_block(connection) or not compat.autocommits(connection)

    @property
    def must_roll_back(self) -> bool:
        """Return whether a transaction is open that can no longer commit.

        This queries the database only if a statement has failed on the connection.
        """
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
            caught = compat.rollback_cause(self.connection)
            is_erased = isinstance(caught, SubjectErased)  # A retry would end in the same way.
            raise EffectUndone(self.alias) from self.loss or (caught if is_erased else None)

    @contextmanager
    def after_failure(self) -> Iterator[None]:
        """Let the block read and change what is committed, after a handler's ``atomic()`` has raised.

        If the caller has a transaction open, it must be one that Django will roll back. That is done
        now, and the caller still cannot continue it.
        """
        if not self.is_in_transaction:
            self._unlock_tables()
            yield
            return
        with compat.beside_broken_transaction(self.connection):
            self._unlock_tables()
            yield

    def _unlock_tables(self) -> None:  # noqa: B027 - only MySQL needs this
        """Release the locks of ``LOCK TABLES``, if they outlast a rollback."""

    @property
    def _is_undone(self) -> bool:
        return compat.will_roll_back(self.connection)

    # Locks.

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

    def with_timeouts(self, seconds: int) -> AbstractContextManager[None]:
        """Return a block in which MySQL and MariaDB end an idle session, and a wait for a lock, after this time.

        Other databases are left as they are. PostgreSQL has such settings for a single transaction.
        """
        return nullcontext()

    @abstractmethod
    def one_at_a_time(self, name: str) -> AbstractContextManager[bool]:
        """Try to take a database-wide lock with this name, and yield whether that succeeded.

        This never waits. The lock is held until the block ends, even across transactions.
        """

    def try_lock(self, name: str) -> AbstractContextManager[bool]:
        """Try to take a lock with this name for the open transaction, and yield whether that succeeded.

        This never waits. End the block after the transaction. SQLite needs only its write lock.
        """
        return nullcontext(True)

    def sharing_write_lock(self) -> AbstractContextManager[object]:
        """Return a context manager to put around a handler's transaction, so that others can write too.

        Only SQLite needs this, because there a transaction locks the whole database.
        """
        return nullcontext()

    # The connection and its server.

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
    def is_read_only(self) -> bool:
        """Return whether the server is read-only, as a replica is.

        PostgreSQL, MySQL and MariaDB are queried. For other databases, the result is False.
        """
        return False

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
        connection = self.connection
        now = monotonic()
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

    def refresh_connection(self) -> None:
        """Close this thread's connection if it is broken or too old, unless ``atomic()`` is open.

        Long-running processes call this between loop iterations, as Django does between requests.
        """
        refresh(self.connection)
