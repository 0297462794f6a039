"""Connections of processes and threads that serve no request: kept usable, used briefly, or made anew."""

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
    """Use this thread's connection briefly and leave it as it was, open or closed.

    A thread that answers one request only would leave an open one behind. In a transaction of the caller an
    error ends a savepoint and not the transaction.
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
    """Have Django open no transaction around the view, whatever database has ``ATOMIC_REQUESTS``."""
    for alias in connections:
        view = transaction.non_atomic_requests(alias)(view)
    return view


#: Options of libpq: a statement to a server whose machine is gone fails after 10 s, not after a quarter of an
#: hour, in which a relay would stand still.
_NOTICE_LOST_SERVER = {
    "connect_timeout": 10,
    "keepalives_idle": 10,
    "keepalives_interval": 3,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}


def own_connection(alias: str) -> BaseDatabaseWrapper:
    """A new connection to this database, in autocommit, that its owner closes.

    It comes from no pool (Django's option ``pool``) and goes back to none: what was set on it, what it
    listens to and the locks it holds end with it.
    """
    connection = connections.create_connection(alias)
    settings = connection.settings_dict
    options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
    connection.settings_dict = {**settings, "AUTOCOMMIT": True, "OPTIONS": options}
    return connection


def notice_lost_server(connection: BaseDatabaseWrapper) -> None:
    """Have a connection to PostgreSQL notice that the server's machine is gone.

    What ``OPTIONS`` say goes before. One that is open is made anew: a loop keeps what it begins with.
    """
    if not compat.in_atomic_block(connection):
        connection.close()
    settings = connection.settings_dict
    options = {**_NOTICE_LOST_SERVER, **settings["OPTIONS"]}
    connection.settings_dict = {**settings, "OPTIONS": options}


def leads_to_server(connection: BaseDatabaseWrapper) -> bool:
    """Whether a session of PostgreSQL belongs to this connection, so that state may be kept in it.

    A pooler hands the session to others between two transactions, with all that was set, locked or
    prepared in it. It tells the driver a number of its own in place of the server process's.
    """
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        (pid,) = cursor.fetchone()
    return bool(pid == connection.connection.info.backend_pid)


def refresh(connection: BaseDatabaseWrapper) -> None:
    """Close the connection if it broke or is too old: for loops, between two turns.

    ``CONN_MAX_AGE = 0`` closes a connection at the end of a request. A loop has none: it keeps its
    connection, rather than making a new one at every poll. Nothing happens inside a transaction.
    """
    if compat.in_atomic_block(connection):
        return
    if connection.settings_dict["CONN_MAX_AGE"] == 0:
        compat.ignore_max_age(connection)
    connection.close_if_unusable_or_obsolete()


def refresh_all() -> None:
    """``refresh`` every connection that this thread has."""
    for connection in connections.all(initialized_only=True):
        refresh(connection)
