"""Run a worker's own PostgreSQL statements in a handler's transaction without creating a cursor.

A worker sends two short statements for every message. Creating a cursor, adapting its parameters
and sending ``BEGIN`` separately add noticeably to the time for each message. See "A worker's own
statements need no cursor" in docs/decisions/database-turns.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, partial
from typing import Any, Final, TypeAlias

from django.db import DataError
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases import compat
from django_outbox.databases.round_trip import run_together

#: The types of parameter that ``first_column()`` accepts.
Param: TypeAlias = str | int | None

#: libpq's status of a connection that has no open transaction (PQTRANS_IDLE).
_IDLE: Final = 0
#: libpq's status of a connection that is open (CONNECTION_OK).
_OPEN: Final = 0


def first_column(
    connection: BaseDatabaseWrapper, commands: Sequence[str], params: Sequence[Param]
) -> list[str]:
    """Run the commands in one round trip, and return the first column of the last one's rows.

    That column must be text and not NULL. If the open ``atomic()`` block has not sent a statement
    yet, ``BEGIN`` is part of the same round trip.

    An ordinary cursor is used if other code may depend on one: with a database backend that creates
    its own cursors, with an ``execute_wrapper()`` of another package, and while Django records
    queries. It is also used with psycopg2 and outside ``atomic()``.
    """
    __traceback_hide__ = True
    if not _can_skip_cursor(connection):
        with connection.cursor() as cursor:
            return [row[0] for row in run_together(cursor, commands, params)]
    wrappers = compat.execute_wrappers(connection)
    if not wrappers:
        return _send(connection, "; ".join(commands), params)
    found: list[str] = []

    def send(sql: str, params: Sequence[Param], *_: object) -> None:
        __traceback_hide__ = True
        found[:] = _send(connection, sql, params)

    execute: Any = send
    for wrapper in reversed(wrappers):
        execute = partial(wrapper, execute)
    execute("; ".join(commands), params, False, {"connection": connection})
    return found


def _can_skip_cursor(connection: BaseDatabaseWrapper) -> bool:
    if not (compat.psycopg_executor() and compat.has_plain_transaction(connection)):
        return False
    if not compat.has_djangos_cursors(connection):
        return False
    for wrapper in compat.execute_wrappers(connection):
        if not str(getattr(wrapper, "__module__", "")).startswith("django_outbox."):
            return False
    driver = connection.connection
    pgconn = driver.pgconn
    if pgconn.transaction_status == _IDLE and (driver.read_only, driver.deferrable) != (None, None):
        return False  # _begin() does not know these options.
    return bool(pgconn.status == _OPEN and pgconn.parameter_status(b"client_encoding") == b"UTF8")


def _send(connection: BaseDatabaseWrapper, sql: str, params: Sequence[Param]) -> list[str]:
    __traceback_hide__ = True
    driver = connection.connection
    execute: Any = compat.psycopg_executor()
    if driver.pgconn.transaction_status == _IDLE:
        sql = f"{_begin(driver.isolation_level)}; {sql}"
    with connection.wrap_database_errors:
        escape = _escaping()(driver.pgconn).escape_literal
        literals = []
        for value in params:
            if value is None:
                literals.append(b"NULL")
            elif not isinstance(value, str):
                literals.append(b" %d" % value)  # Without the space, a minus could start a comment.
            elif "\x00" in value:  # libpq would silently cut the text off there.
                raise DataError("PostgreSQL text cannot contain NUL (0x00).")
            else:
                literals.append(escape(value.encode()))
        result = execute(driver, sql.encode() % tuple(literals))
    return [result.get_value(row, 0).decode() for row in range(result.ntuples)]


@cache
def _begin(isolation_level: Any) -> str:
    if isolation_level is None:
        return "BEGIN"
    return f"BEGIN ISOLATION LEVEL {isolation_level.name.replace('_', ' ')}"


@cache
def _escaping() -> Any:
    from psycopg.pq import Escaping  # Projects that use psycopg2 do not have this package.

    return Escaping
