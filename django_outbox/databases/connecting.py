"""Helpers that manage database connections outside Django's request cycle."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases import compat

View = TypeVar("View", bound=Callable[..., Any])


@contextmanager
def temporary_connection(alias: str) -> Iterator[None]:
    """Use this thread's connection in a block, and close it afterwards unless it was already open.

    Otherwise, a thread that serves only one request would leave an open connection behind. Inside
    ``atomic()``, the block runs in a savepoint, so that an error does not break the transaction.
    """
    connection = connections[alias]
    if compat.in_atomic_block(connection):
        with transaction.atomic(using=alias):
            yield
        return
    was_open = connection.connection is not None
    connection.close_if_unusable_or_obsolete()
    try:
        yield
    finally:
        if not was_open:
            connection.close()


def outside_transactions(view: View) -> View:
    """Exempt the view from ``ATOMIC_REQUESTS`` on every database."""
    for alias in connections:
        view = transaction.non_atomic_requests(alias)(view)
    return view


#: With these libpq options, a statement fails after 10 seconds if the server's machine stops
#: responding. Without them, a relay would hang for about 15 minutes.
_NOTICE_LOST_SERVER = {
    "connect_timeout": 10,
    "keepalives_idle": 10,
    "keepalives_interval": 3,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}


def own_connection(alias: str) -> BaseDatabaseWrapper:
    """Return a new connection to this database in autocommit mode. The caller must close it.

    The connection bypasses Django's connection pool, so its settings, LISTEN channels and locks end
    when it is closed.
    """
    connection = connections.create_connection(alias)
    settings = connection.settings_dict
    options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
    connection.settings_dict = {**settings, "AUTOCOMMIT": True, "OPTIONS": options}
    return connection


def notice_lost_server(connection: BaseDatabaseWrapper) -> None:
    """Set timeouts on a PostgreSQL connection, so that it detects an unreachable server.

    Values in ``OPTIONS`` take precedence. Outside a transaction, an open connection is closed,
    because the timeouts apply only to new connections and a long-running loop would keep the old
    one.
    """
    if not compat.in_atomic_block(connection):
        connection.close()
    settings = connection.settings_dict
    options = {**_NOTICE_LOST_SERVER, **settings["OPTIONS"]}
    connection.settings_dict = {**settings, "OPTIONS": options}


def leads_to_server(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection goes directly to PostgreSQL, without a connection pooler.

    Only a direct connection can keep session state. A pooler gives the session to other clients
    between transactions, with all its settings, locks and prepared statements. With a pooler, the
    process id that the driver received differs from the one that the server reports.
    """
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        (pid,) = cursor.fetchone()
    return bool(pid == connection.connection.info.backend_pid)


def refresh(connection: BaseDatabaseWrapper) -> None:
    """Close the connection if it is broken or too old. Call this between iterations of a loop.

    ``CONN_MAX_AGE = 0`` normally closes a connection after each request. It is ignored here, so
    that a loop does not reconnect for every poll. Inside a transaction, this function does nothing.
    """
    if compat.in_atomic_block(connection):
        return
    if connection.settings_dict["CONN_MAX_AGE"] == 0:
        compat.ignore_max_age(connection)
    connection.close_if_unusable_or_obsolete()


def refresh_all() -> None:
    """Close each of this thread's database connections that is broken or too old.

    Connections with an open ``atomic()`` block are left alone, and ``CONN_MAX_AGE = 0`` is ignored.
    """
    for connection in connections.all(initialized_only=True):
        refresh(connection)
