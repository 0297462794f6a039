"""Sleeping until rows are written, with PostgreSQL's LISTEN and NOTIFY, and waking only who sleeps.

NOTIFY takes a lock of the whole server at each commit, which would slow down every producer. So a
relay announces its sleep by an exclusive advisory lock, and producers, through the trigger on the
table, try for a shared one: they get it while all relays are busy, keep it to the end of their
transaction, and notify only when they do not get it.

No wake-up is lost. The sleeper has its lock only after every transaction that wrote without notifying
has ended; then it looks for their rows once more. Whoever writes later notifies.
"""

from __future__ import annotations

import logging
import selectors
import time
from math import inf
from typing import Any

from django.db import DatabaseError, InterfaceError, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases.base import WorkListener
from django_outbox.databases.connecting import (
    leads_to_server,
    notice_lost_server,
    own_connection,
)
from django_outbox.databases.errors import is_transient
from django_outbox.databases.round_trip import run_together

logger = logging.getLogger("django_outbox.databases.listening")

#: "ob", the upper two bytes of the advisory locks that belong to an outbox's table.
_LOCK_SPACE = 0x6F62 << 48
CLAIM_LOCK, SLEEP_LOCK = 1, 2

#: Milliseconds for which the announcement may wait for open transactions of producers.
ANNOUNCE_TIMEOUT = 100
#: Seconds after which a connection that the server refused is asked for again.
REFUSED_INTERVAL = 30.0

# Waits for the lock until this message's transaction ends, in which the session then gets it for itself.
# The time-out is caught in the server: it would write each error that reaches the client into its log, at
# every poll of every relay but the one that sleeps announced.
_ANNOUNCE = (
    """
DO $$ BEGIN
    PERFORM pg_advisory_xact_lock({key});
EXCEPTION WHEN lock_not_available THEN
    NULL;
END $$
""",
    "SELECT pg_try_advisory_lock({key})",
)


def lock_key(oid: str, number: int) -> str:
    """SQL of an advisory lock's key that belongs to the table with that OID (an SQL expression).

    A trigger made by a migration holds it too: it may only change together with that.
    """
    return f"({_LOCK_SPACE} + ({oid}::bigint << 8) + {number})"


def channel_of(oid: str) -> str:
    """SQL of the name of the channel on which new rows of that table are announced."""
    return f"'django_outbox_' || {oid}"


class PostgreSQLListener(WorkListener):
    """Listens on a connection of its own, in autocommit. Where it has none, the relay polls.

    For good, where the role may not listen, or a pooler stands between relay and server: what is kept in
    the session would be others'.
    """

    def __init__(self, alias: str, table: str) -> None:
        self._alias = alias
        self._table = table
        self._connection: BaseDatabaseWrapper | None = None
        self._oid = 0
        self._key = ""
        self._announced = False
        self._heard = False
        self._next_attempt = 0.0
        """Monotonic seconds before which no connection is asked for; infinite: never again."""
        self._is_refused = False

    def prepare(self) -> bool:
        if time.monotonic() < self._next_attempt:
            return False
        if self._connection is None:
            self._find_table()
        try:
            connection = self._connection or self._connect()
            if connection is None:
                return False
            if self._announced:
                # Or a firewall forgets a connection on which nothing is said, and nobody hears of it.
                with connection.cursor() as cursor:
                    cursor.execute("SELECT 1")
            self._heard = False  # the caller looks for the rows of which it was told
            self._announced = self._announced or self._lock(connection)
        except (DatabaseError, InterfaceError) as error:
            self._lose(error)
        return self._announced

    def cancel(self) -> None:
        if self._announced and self._connection is not None:
            self._announced = False
            try:
                with self._connection.cursor() as cursor:
                    cursor.execute(f"SELECT pg_advisory_unlock({self._key})")
            except (DatabaseError, InterfaceError) as error:
                self._lose(error)

    def close(self) -> None:
        self._announced = False
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _find_table(self) -> None:
        # Where each tenant has a schema, only the connection of the thread knows which one it is about.
        with connections[self._alias].cursor() as cursor:
            cursor.execute("SELECT %s::regclass::oid", [self._table])
            (self._oid,) = cursor.fetchone()
        self._key = lock_key(str(self._oid), SLEEP_LOCK)

    def _connect(self) -> BaseDatabaseWrapper | None:
        """A connection that listens; None where a pooler stands between."""
        connection = own_connection(self._alias)
        notice_lost_server(connection)
        try:
            if not leads_to_server(connection):
                self._warn_of_pooler()
                return None
            with connection.cursor() as cursor:
                cursor.execute(f"SET lock_timeout = '{ANNOUNCE_TIMEOUT}ms'")
                cursor.execute("SET statement_timeout = 0")
                cursor.execute(f'LISTEN "django_outbox_{self._oid}"')
            connection.connection.add_notify_handler(self._on_notify)
            self._connection = connection
        finally:
            if self._connection is None:
                connection.close()
        self._is_refused = False
        logger.info(
            "Listening for new messages.",
            extra={"event": "listening", "database": self._alias},
        )
        return connection

    def _lock(self, connection: BaseDatabaseWrapper) -> bool:
        """Wait for those who write without notifying, but not for long: they may be slow."""
        with connection.cursor() as cursor:
            [(mine,)] = run_together(cursor, [each.format(key=self._key) for each in _ANNOUNCE], ())
        return bool(mine)

    def wait(self, seconds: float, wake_fd: int | None = None) -> bool:
        deadline = time.monotonic() + seconds
        while not self._heard and (left := deadline - time.monotonic()) > 0:
            try:
                readable = self._readable(left, wake_fd)
                if wake_fd in readable:
                    break
                if readable:
                    self._read()
            except (DatabaseError, InterfaceError) as error:
                self._lose(error)
        return self._heard

    def _readable(self, seconds: float, wake_fd: int | None) -> set[int]:
        """Which descriptors have something to read, after at most that long."""
        with selectors.DefaultSelector() as selector:
            if wake_fd is not None:
                selector.register(wake_fd, selectors.EVENT_READ)
            if (connection := self._connection) is not None:
                with connection.wrap_database_errors:
                    selector.register(connection.connection.fileno(), selectors.EVENT_READ)
            return {key.fd for key, _events in selector.select(seconds)}

    def _read(self) -> None:
        if (connection := self._connection) is not None:
            with connection.wrap_database_errors:
                libpq = connection.connection.pgconn
                libpq.consume_input()
                while libpq.notifies() is not None:
                    self._heard = True

    def _warn_of_pooler(self) -> None:
        self._next_attempt = inf
        logger.warning(
            "A pooler stands between the relay and the database %r, behind which nothing can be listened"
            " to: polling. Lead the relay's alias straight to the server, or set OUTBOX['WAKEUP'] to"
            " 'poll'.",
            self._alias,
            extra={"event": "listening_pooled", "database": self._alias},
        )

    def _on_notify(self, _notify: Any) -> None:
        # For those that arrive together with the answer to a statement.
        self._heard = True

    def _lose(self, error: Exception) -> None:
        reason = type(error.__cause__ or error).__name__
        if self._connection is not None and is_transient(error):
            logger.warning(
                "Lost the connection that listens for new messages (%s); polling meanwhile.",
                reason,
                extra={"event": "listening_lost", "database": self._alias},
            )
        else:
            self._next_attempt = time.monotonic() + REFUSED_INTERVAL if is_transient(error) else inf
            if not self._is_refused:
                logger.warning(
                    "The database %r does not let the relay listen for new messages (%s): polling. It"
                    " takes one more connection for each relay. OUTBOX['WAKEUP'] = 'poll' does without.",
                    self._alias,
                    reason,
                    extra={"event": "listening_refused", "database": self._alias},
                )
            self._is_refused = True
        self.close()
