"""Wake a sleeping relay when messages are enqueued, with PostgreSQL's LISTEN and NOTIFY.

NOTIFY takes a server-wide lock at commit, which would slow down every producer. Producers therefore
notify only while a relay is sleeping. A relay announces that it sleeps by taking an exclusive
advisory lock. A trigger on the outbox table makes each producer try to take the same lock in shared
mode. If the producer gets the lock, no relay is sleeping, and the producer keeps the lock until its
transaction ends. If it does not get the lock, it sends a notification.

No wake-up can be lost. The relay gets its lock only after every transaction that wrote without
notifying has ended, and it then checks for new rows once more. Every later transaction notifies.
"""

from __future__ import annotations

import selectors
import time
from abc import ABC, abstractmethod
from math import inf
from typing import Any

from django.db import DatabaseError, InterfaceError, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases.connecting import describe_database, leads_to_server, own_connection
from django_outbox.databases.errors import ReadOnlyServer, is_transient
from django_outbox.databases.round_trip import run_together
from django_outbox.foundation.logs.safety import get_logger

logger = get_logger("django_outbox.databases.listening")

#: The upper two bytes ("ob" in ASCII) of the keys of the outbox's advisory locks.
_LOCK_SPACE = 0x6F62 << 48
CLAIM_LOCK = 1
SLEEP_LOCK = 2

#: How many milliseconds a relay waits for the lock with which it announces that it sleeps.
#: Producers' open transactions hold that lock.
ANNOUNCE_TIMEOUT = 100
#: How many seconds to wait before reconnecting if the server refused the connection.
REFUSED_INTERVAL = 30.0

# The first statement waits for a transaction-level lock, and the second then takes the same lock
# for the session. The timeout is caught on the server, because the server logs every error that
# reaches the client. That would happen at every poll of every relay except the one that has the
# lock.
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
# A transaction that notifies locks "database 0" until its commit is on disk.
_QUEUED_COMMITS = """
SELECT count(*) FROM pg_locks
WHERE locktype = 'object' AND classid = 'pg_database'::regclass AND objid = 0 AND NOT granted
"""
#: The most texts of notifications that are kept for a reader who has not asked for them.
_MOST_PAYLOADS = 1000


def lock_key(oid: str, number: int) -> str:
    """Return SQL for the key of a PostgreSQL advisory lock that belongs to one table.

    ``oid`` is a SQL expression for the table's OID, and ``number`` says which of the table's locks
    is meant, such as ``CLAIM_LOCK``. A trigger that a migration has created contains the same key,
    so changing the key needs a new migration.
    """
    return f"({_LOCK_SPACE} + ({oid}::bigint << 8) + {number})"


def channel_of(oid: str) -> str:
    """Return SQL for the name of the NOTIFY channel that announces a table's new rows.

    ``oid`` is a SQL expression for the table's OID.
    """
    return f"'django_outbox_' || {oid}"


def is_read_only(connection: BaseDatabaseWrapper) -> bool:
    """Return whether a PostgreSQL connection refuses writes, as it does on a standby."""
    with connection.cursor() as cursor:
        cursor.execute("SHOW transaction_read_only")
        return bool(cursor.fetchone() == ("on",))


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


class PostgreSQLListener(WorkListener):
    """Listen for new messages on a separate PostgreSQL connection in autocommit mode.

    While there is no connection, the relay polls. It polls permanently if the database role may not
    listen, or if there is a connection pooler, which would share the session with other clients.
    """

    def __init__(self, alias: str, table: str, *, announces: bool = True) -> None:
        """Create a listener for new rows in ``table``, without connecting.

        Pass ``announces=False`` if the table's writers always send a notification. The listener
        then does not take the lock that tells writers that it is sleeping.
        """
        self._announces = announces
        self._alias = alias
        self._table = table
        self._connection: BaseDatabaseWrapper | None = None
        self._oid = 0
        self._key = ""
        self._announced = False
        self._heard = False
        self._payloads: set[str] = set()
        self._may_queue = False
        self._next_attempt = 0.0
        """The monotonic time of the next attempt to connect. Infinity means never."""
        self._has_failed = False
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
            # The query also shows whether a firewall has silently dropped the idle connection.
            # A notification proves both just as well.
            if not self._heard and is_read_only(connection):
                raise ReadOnlyServer
            self._heard = False  # The caller is about to look for the announced rows.
            if not self._announces:
                self._announced = True
            elif not self._announced:
                self._announced = self._lock(connection)
        except (DatabaseError, InterfaceError) as error:
            self._lose(error)
        return self._announced

    def queued_commits(self) -> int:
        may_queue = self._may_queue
        self._may_queue = False
        if may_queue and self._connection is not None:
            try:
                with self._connection.cursor() as cursor:
                    cursor.execute(_QUEUED_COMMITS)
                    return int(cursor.fetchone()[0])
            except (DatabaseError, InterfaceError) as error:
                self._lose(error)
        return 0

    def take_payloads(self) -> list[str]:
        try:
            self._read()
        except (DatabaseError, InterfaceError) as error:
            self._lose(error)
        payloads = self._payloads
        self._payloads = set()
        self._heard = False
        return list(payloads)

    def cancel(self) -> None:
        if self._announces and self._announced and self._connection is not None:
            self._announced = False
            try:
                with self._connection.cursor() as cursor:
                    cursor.execute(f"SELECT pg_advisory_unlock({self._key})")
            except (DatabaseError, InterfaceError) as error:
                self._lose(error)

    def close(self) -> None:
        self._announced = False
        self._payloads = {""}
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _find_table(self) -> None:
        # If each tenant has its own schema, only the thread's connection knows the current schema.
        with connections[self._alias].cursor() as cursor:
            cursor.execute("SELECT %s::regclass::oid", [self._table])
            (self._oid,) = cursor.fetchone()
        self._key = lock_key(str(self._oid), SLEEP_LOCK)

    def _connect(self) -> BaseDatabaseWrapper | None:
        """Open a connection that listens for new messages, or return None if there is a pooler."""
        connection = own_connection(self._alias)
        connection.inc_thread_sharing()  # A worker's threads take turns at listening.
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
        self._payloads = {""}
        extra = {"event": "listening", "database": self._alias}
        if self._has_failed:
            logger.info("Listening for new messages again.", extra=extra)
        else:
            logger.debug("Listening for new messages.", extra=extra)
        self._has_failed = False
        return connection

    def _lock(self, connection: BaseDatabaseWrapper) -> bool:
        """Try to take the lock that tells producers to notify, and return whether that succeeded.

        Producers hold this lock in shared mode until their transactions end. That may take a long
        time, so this method waits only briefly and then returns False.
        """
        with connection.cursor() as cursor:
            statements = [sql.format(key=self._key) for sql in _ANNOUNCE]
            [(has_lock,)] = run_together(cursor, statements, ())
        return bool(has_lock)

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
        heard = self._heard
        # Without announcements, a caller need not call prepare() before every wait.
        self._heard = heard and self._announces
        return heard

    def _readable(self, seconds: float, wake_fd: int | None) -> set[int]:
        """Wait up to ``seconds``, and return the file descriptors that have become readable."""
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
                while (notification := libpq.notifies()) is not None:
                    self._hear(notification.extra.decode(errors="replace"))

    def _warn_of_pooler(self) -> None:
        self._next_attempt = inf
        logger.warning(
            "The relay connects to the database %r through a connection pooler, where "
            "LISTEN does not work, so it polls instead. Connect the relay directly to the "
            "server, or set OUTBOX['WAKEUP'] to 'poll'.",
            self._alias,
            extra={"event": "listening_pooled", "database": self._alias},
        )

    def _on_notify(self, notification: Any) -> None:
        # psycopg calls this for notifications that arrive together with the result of a statement.
        self._hear(notification.payload)

    def _hear(self, payload: str) -> None:
        self._heard = True
        self._may_queue = True
        self._payloads.add(payload if len(self._payloads) < _MOST_PAYLOADS else "")

    def _lose(self, error: Exception) -> None:
        reason = type(error.__cause__ or error).__name__
        if self._connection is not None and is_transient(error):
            logger.warning(
                "Lost the connection that listens for new messages in the %s (%s). The relay polls "
                "until it has reconnected.",
                describe_database(self._alias),
                reason,
                extra={"event": "listening_lost", "database": self._alias},
            )
        else:
            self._next_attempt = time.monotonic() + REFUSED_INTERVAL if is_transient(error) else inf
            if not self._is_refused:
                logger.warning(
                    "The relay cannot listen for new messages on the database %r (%s), so "
                    "it polls instead. Listening needs one extra connection per relay. To "
                    "turn it off, set OUTBOX['WAKEUP'] to 'poll'.",
                    self._alias,
                    reason,
                    extra={"event": "listening_refused", "database": self._alias},
                )
            self._is_refused = True
        self._has_failed = True
        self.close()
