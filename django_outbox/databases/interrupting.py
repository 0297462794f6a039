"""Stop what another thread does on its database connection, and clean up after a project's code.

These functions use the driver directly, because Django lets only one thread use a connection.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from secrets import token_hex
from time import monotonic
from typing import Any, Final

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases import compat
from django_outbox.databases.connecting import own_connection
from django_outbox.databases.sessions import SESSIONS
from django_outbox.databases.watchdog import cut, session_of

#: libpq's PQTRANS_ACTIVE, PQTRANS_INTRANS and PQTRANS_INERROR.
_POSTGRESQL_ACTIVE: Final = 1
_POSTGRESQL_OPEN: Final = (1, 2, 3)
#: MySQL's error "Transaction characteristics can't be changed while a transaction is in progress".
_MYSQL_IN_PROGRESS: Final = 1568
#: The two lowest bits of MySQL's status if autocommit is on and no transaction is open.
_MYSQL_AUTOCOMMITS: Final = 0b10


@contextmanager
def labelled_statements() -> Iterator[None]:
    """In the block, add a comment to this thread's statements if their session is unknown.

    ``cancel_statement()`` finds a statement by that comment. Behind a proxy such as RDS Proxy, the
    driver does not know the server's session, and its own request to cancel is not passed on.

    Matching the statement's text instead could cancel another worker's query.
    """
    with ExitStack() as stack:
        for connection in connections.all():
            if connection.vendor in SESSIONS:
                # execute_wrapper() would remove the last one, which a handler may have added.
                wrappers = compat.execute_wrappers(connection)
                wrappers.append(_add_label)
                stack.callback(wrappers.remove, _add_label)
        yield


def _add_label(
    execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]
) -> Any:
    __traceback_hide__ = True
    connection = context["connection"]
    # Planner hints must come first, and MySQL's drivers parse the statement of executemany().
    is_plain = isinstance(sql, str) and not sql.lstrip().startswith("/*+")
    if is_plain and not (many and connection.vendor == "mysql") and not session_of(connection):
        sql = f"/* {_label(connection)} */ {sql}"
    return execute(sql, params, many, context)


def _label(connection: BaseDatabaseWrapper) -> str:
    label: str = vars(connection).setdefault("_outbox_label", f"django_outbox {token_hex(8)}")
    return label


def cancel_statement(connection: BaseDatabaseWrapper) -> None:
    """Ask the server to cancel the statement that the connection is running, if there is one.

    This may block while the server is unreachable. Errors are ignored.
    """
    driver = connection.connection
    asked = monotonic()
    with suppress(Exception):
        if connection.vendor == "sqlite":
            driver.interrupt()
        elif connection.vendor == "postgresql":
            if driver.info.transaction_status != _POSTGRESQL_ACTIVE:
                return
            # psycopg's cancel() keeps all other threads from running while it waits.
            driver.cancel_safe(timeout=1) if hasattr(driver, "cancel_safe") else driver.cancel()
    if driver is None or connection.vendor not in SESSIONS:
        return
    with suppress(Exception), closing(own_connection(connection.alias)) as other:
        other.set_autocommit(False)
        session = session_of(connection)
        label = _label(connection)
        SESSIONS[connection.vendor].cancel(other.connection, session, label, asked)


def sever(connection: BaseDatabaseWrapper) -> None:
    """Roll back the transaction of a thread that does not respond, and make its connection unusable."""
    driver = connection.connection
    with suppress(Exception):  # It is already closed.
        if connection.vendor == "sqlite":
            driver.set_authorizer(_only_rollback)
            driver.rollback()
        else:
            cut(connection)


def _only_rollback(action: int, operation: str | None, *_: object) -> int:
    is_rollback = action == sqlite3.SQLITE_TRANSACTION and operation == "ROLLBACK"
    return sqlite3.SQLITE_OK if is_rollback else sqlite3.SQLITE_DENY


def is_ended_by_interruptions(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the driver drops its connection if an exception interrupts a statement."""
    return connection.vendor == "mysql"


def is_in_mid_statement(connection: BaseDatabaseWrapper) -> bool:
    """Return whether an exception has left PostgreSQL's driver waiting for a result. It then runs nothing."""
    driver: Any = connection.connection if connection.vendor == "postgresql" else None
    if driver is None or driver.closed:
        return False
    return bool(driver.info.transaction_status == _POSTGRESQL_ACTIVE)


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
