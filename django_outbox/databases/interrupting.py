"""Stop what another thread does on its database connection, and clean up after a project's code.

These functions use the driver directly, because Django lets only one thread use a connection.
"""

from __future__ import annotations

import socket
import sqlite3
from contextlib import closing, suppress
from typing import Any, Final

from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases import compat
from django_outbox.databases.connecting import own_connection

#: libpq's PQTRANS_ACTIVE, PQTRANS_INTRANS and PQTRANS_INERROR.
_POSTGRESQL_OPEN: Final = (1, 2, 3)
#: MySQL's error "Transaction characteristics can't be changed while a transaction is in progress".
_MYSQL_IN_PROGRESS: Final = 1568
#: The two lowest bits of MySQL's status if autocommit is on and no transaction is open.
_MYSQL_AUTOCOMMITS: Final = 0b10


def cancel_statement(connection: BaseDatabaseWrapper) -> None:
    """Ask the server to cancel the statement that the connection is running, if there is one.

    This may block while the server is unreachable. Errors are ignored.
    """
    driver = connection.connection
    with suppress(Exception):
        if connection.vendor == "postgresql":
            # psycopg's cancel() keeps all other threads from running while it waits.
            getattr(driver, "cancel_safe", driver.cancel)()
        elif connection.vendor == "sqlite":
            driver.interrupt()
        elif connection.vendor == "mysql":
            statement = f"KILL QUERY {driver.thread_id():d}"
            with closing(own_connection(connection.alias)) as other, other.cursor() as cursor:
                cursor.execute(statement)


def sever(connection: BaseDatabaseWrapper) -> None:
    """Roll back the transaction of a thread that does not respond, and make its connection unusable."""
    driver = connection.connection
    with suppress(Exception):  # It is already closed.
        if connection.vendor == "sqlite":
            driver.set_authorizer(_only_rollback)
            driver.rollback()
        else:
            with socket.socket(fileno=socket.dup(compat.socket_of(driver))) as borrowed:
                borrowed.shutdown(socket.SHUT_RDWR)


def _only_rollback(action: int, operation: str | None, *_: object) -> int:
    is_rollback = action == sqlite3.SQLITE_TRANSACTION and operation == "ROLLBACK"
    return sqlite3.SQLITE_OK if is_rollback else sqlite3.SQLITE_DENY


def has_open_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the session is in a transaction, even in one that Django does not know about."""
    driver: Any = connection.connection
    try:
        if connection.vendor == "postgresql":
            return driver.info.transaction_status in _POSTGRESQL_OPEN
        if connection.vendor == "sqlite":
            return bool(driver.in_transaction)
        if connection.vendor == "mysql":
            # PyMySQL knows without asking, but overlooks a transaction that a query has begun.
            if getattr(driver, "server_status", 0) & 0b11 == _MYSQL_AUTOCOMMITS:
                return False
            with closing(driver.cursor()) as cursor:
                cursor.execute("SET TRANSACTION READ WRITE")
    except Exception as error:
        return error.args[:1] == (_MYSQL_IN_PROGRESS,)
    return False


def is_autocommit_off(connection: BaseDatabaseWrapper) -> bool:
    """Return whether autocommit has been turned off, through Django or with MySQL's own statement."""
    is_off_on_server = connection.vendor == "mysql" and not connection.connection.get_autocommit()
    return is_off_on_server or not compat.autocommits(connection)


def idle_transaction_timeout(connection: BaseDatabaseWrapper) -> float | None:
    """Return the seconds after which the server ends a session that is idle in a transaction."""
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute(
                "SELECT name, setting::float / 1000 FROM pg_settings"
                " WHERE name = 'idle_in_transaction_session_timeout'"
            )
        elif connection.vendor == "mysql":
            cursor.execute(
                "SHOW VARIABLES WHERE variable_name IN"
                " ('wait_timeout', 'idle_transaction_timeout', 'idle_write_transaction_timeout')"
            )
        else:
            return None
        return min(filter(None, (float(value) for _, value in cursor.fetchall())), default=None)
