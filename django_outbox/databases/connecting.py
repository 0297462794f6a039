"""Helpers that manage database connections outside Django's request cycle."""

from __future__ import annotations

import select
import selectors
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.db import Error as DatabaseError
from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.conf import outbox_settings
from django_outbox.databases import compat
from django_outbox.databases.event_loops import uses_greenlets
from django_outbox.databases.sessions import SESSIONS
from django_outbox.databases.watchdog import is_watched, session_of, watch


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
    refresh(connection)
    try:
        yield
    finally:
        if not was_open:
            connection.close()


#: With these libpq options, a statement fails after 10 seconds if the server's machine stops
#: responding. Without them, a relay would hang for about 15 minutes.
_NOTICE_LOST_SERVER = {
    "keepalives_idle": 10,
    "keepalives_interval": 3,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}


def own_connection(alias: str) -> BaseDatabaseWrapper:
    """Return a new connection to this database in autocommit mode. The caller must close it.

    The connection bypasses Django's connection pool, so its settings, LISTEN channels and locks end
    when it is closed. It notices a lost server.
    """
    return copy_of(connections.create_connection(alias))


def copy_of(original: BaseDatabaseWrapper) -> BaseDatabaseWrapper:
    """Do the same as ``own_connection()`` with the settings of another connection."""
    connection = type(original)({**original.settings_dict, "AUTOCOMMIT": True}, original.alias)
    notice_lost_server(connection)
    return connection


@contextmanager
def without_pools() -> Iterator[None]:
    """Make this thread's connections bypass Django's connection pool while the block runs.

    Use this in a thread that keeps its connections. A pool is sized for requests, which give theirs
    back. It would run dry, and it would hand out connections to the old server after a failover.
    """
    pooled = [
        connections[alias]
        for alias, settings in connections.settings.items()
        if settings.get("OPTIONS", {}).get("pool")
    ]
    before = {each: each.settings_dict for each in pooled if not compat.in_atomic_block(each)}
    for connection in before:
        _leave_pool(connection)
    try:
        yield
    finally:
        for connection, settings in before.items():
            connection.close()
            connection.settings_dict = settings


def _leave_pool(connection: BaseDatabaseWrapper) -> None:
    settings = connection.settings_dict
    if settings["OPTIONS"].get("pool"):
        connection.close()
        options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
        connection.settings_dict = {**settings, "OPTIONS": options}


def notice_lost_server(connection: BaseDatabaseWrapper) -> None:
    """Make a connection fail instead of hanging if its server is unreachable or goes silent.

    Timeouts in ``OPTIONS`` take precedence. An open connection is closed, because this applies only
    to new connections, and those bypass Django's pool. Inside ``atomic()``, nothing is changed.
    """
    if connection.vendor not in SESSIONS or compat.in_atomic_block(connection):
        return
    if is_watched(connection):
        return
    _leave_pool(connection)
    connection.close()
    if connection.vendor == "postgresql":
        settings = connection.settings_dict
        options = {**_NOTICE_LOST_SERVER, **settings["OPTIONS"]}
        connection.settings_dict = {**settings, "OPTIONS": options}
    watch(connection)


def leads_to_server(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection goes directly to PostgreSQL, without a connection pooler.

    Only a direct connection can keep session state. A pooler gives the session to other clients
    between transactions, with all its settings, locks and prepared statements. With a pooler, the
    process id that the driver received differs from the one that the server reports.
    """
    with connection.cursor() as cursor:
        if session_of(connection):  # The watchdog has already made this comparison.
            return True
        cursor.execute("SELECT pg_backend_pid()")
        (pid,) = cursor.fetchone()
    return bool(pid == connection.connection.info.backend_pid)


def is_refused_login(alias: str, failure: BaseException) -> bool:
    """Return whether a driver's failure to connect is the server's answer, so the server was reached."""
    sessions = SESSIONS.get(connections[alias].vendor)
    return sessions is not None and sessions.is_refusal(failure)


def may_have_ended(driver: Any) -> bool:
    """Return whether the server or a pooler seems to have closed this idle connection, without a round trip."""
    try:
        return _is_readable(compat.socket_of(driver))
    except Exception:  # It may have no socket.
        return True


def _is_readable(descriptor: int) -> bool:
    if hasattr(select, "poll") and not uses_greenlets():  # A selector needs four system calls.
        poll = select.poll()
        poll.register(descriptor, select.POLLIN)
        return bool(poll.poll(0))
    with selectors.DefaultSelector() as selector:
        selector.register(descriptor, selectors.EVENT_READ)
        return bool(selector.select(0))


def end_session(connection: BaseDatabaseWrapper) -> None:
    """Close the open connection, even if Django would only give it back to its pool."""
    with suppress(DatabaseError):
        if connection.settings_dict["OPTIONS"].get("pool"):
            connection.connection.close()  # The pool replaces a closed connection.
        connection.close()


def refresh(connection: BaseDatabaseWrapper) -> None:
    """Close the connection if it is broken or too old. Call this between iterations of a loop.

    ``CONN_MAX_AGE = 0`` normally closes a connection after each request. It is ignored here, so
    that a loop does not reconnect for every poll. Inside a transaction, this function does nothing.
    """
    if compat.in_atomic_block(connection):
        return
    if connection.settings_dict["CONN_MAX_AGE"] == 0:
        compat.close_if_unusable(connection)
    else:
        connection.close_if_unusable_or_obsolete()


def refresh_all() -> None:
    """Close each of this thread's database connections that is broken or too old.

    Connections with an open ``atomic()`` block are left alone, and ``CONN_MAX_AGE = 0`` is ignored.
    """
    for connection in connections.all(initialized_only=True):
        refresh(connection)


def describe_database(alias: str) -> str:
    """Return "database" for a log line, followed by the alias if several outboxes are listed."""
    return f"database {alias!r}" if len(outbox_settings().databases) > 1 else "database"
