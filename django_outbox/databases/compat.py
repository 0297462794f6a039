"""Wrappers for every private API of Django's database layer and of psycopg that the outbox and inbox use.

Each use has a test in tests/integration/databases/test_compat.py, which fails when a new release
changes what this module relies on. Django's interface for database backends
(``connection.features``, ``connection.ops`` and the methods of ``BaseDatabaseWrapper``) is used
directly.
"""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

from django.core.exceptions import FullResultSet
from django.db import Error as DatabaseError
from django.db import InterfaceError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.ddl_references import Statement
from django.db.backends.utils import CursorWrapper
from django.db.models import Expression, QuerySet
from django.db.models.base import ModelState
from django.db.models.sql import Query

from django_outbox.databases.event_loops import uses_greenlets
from django_outbox.foundation.libraries.guards import needs, skip
from django_outbox.foundation.libraries.names import (
    KEPT_CONNECTIONS,
    WATCHED_CONNECTIONS,
    WATCHED_ERRORS,
    WATCHED_STATEMENTS,
)

# The state of a connection. None of these functions connects, as the public get_autocommit() would.


def in_atomic_block(connection: BaseDatabaseWrapper) -> bool:
    """Return whether an ``atomic()`` block is open."""
    return connection.in_atomic_block


def in_nested_block(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the innermost open ``atomic()`` block is inside another transaction.

    The result is False if no block is open.
    """
    return bool(connection.savepoint_ids)


def savepoints(connection: BaseDatabaseWrapper) -> tuple[str, ...]:
    """Return the names of the savepoints that the open ``atomic()`` blocks have made."""
    return tuple(filter(None, connection.savepoint_ids))


def autocommits(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection is in autocommit mode, or will be when it is opened."""
    if connection.connection is None:
        return bool(connection.settings_dict["AUTOCOMMIT"])
    return connection.autocommit


def was_closed_in_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection was closed inside the open ``atomic()`` block."""
    return connection.closed_in_transaction


def will_roll_back(connection: BaseDatabaseWrapper) -> bool:
    """Return whether Django knows that the open transaction cannot be committed."""
    return connection.needs_rollback or was_closed_in_transaction(connection)


def rollback_cause(connection: Any) -> BaseException | None:
    """Return the exception because of which Django last marked a transaction for rollback."""
    cause: BaseException | None = connection.rollback_exc
    return cause


def forget_rollback_cause(connection: Any) -> None:
    """Clear that exception, which Django would also give as the cause in later transactions."""
    if not connection.needs_rollback:
        connection.rollback_exc = None


@contextmanager
def beside_broken_transaction(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Roll back a transaction that Django has marked as broken, and commit the block's statements instead."""
    with connection.wrap_database_errors:
        if connection.connection is None:
            raise InterfaceError("The connection is closed.")
        connection.connection.rollback()
        connection.needs_rollback = False
        try:
            yield
            connection.connection.commit()
        finally:
            connection.needs_rollback = True


def commits_at_block_end(connection: BaseDatabaseWrapper) -> bool:
    """Return whether ``atomic()`` has begun the open transaction, and not ``set_autocommit(False)``."""
    return connection.in_atomic_block and connection.commit_on_exit


def commit_callbacks(connection: BaseDatabaseWrapper) -> int:
    """Return how many ``on_commit`` callbacks the open transaction has."""
    return len(connection.run_on_commit)


def functions_on_commit(connection: BaseDatabaseWrapper) -> list[Callable[[], object]]:
    """Return the ``on_commit`` callbacks of the open transaction."""
    return [entry[1] for entry in connection.run_on_commit]


def first_commit_callback(connection: BaseDatabaseWrapper) -> object:
    """Return the first ``on_commit`` callback, or None unless it has the savepoints that are open now."""
    if not connection.run_on_commit:
        return None
    savepoints, callback = connection.run_on_commit[0][:2]
    return callback if savepoints == set(connection.savepoint_ids) else None


def latest_commit_callbacks(connection: BaseDatabaseWrapper) -> Iterator[tuple[int, object]]:
    """Yield the ``on_commit`` callbacks with their positions, from the last to the first."""
    callbacks = connection.run_on_commit
    for position in reversed(range(len(callbacks))):
        yield position, callbacks[position][1]


def call_commit_callbacks(
    connection: BaseDatabaseWrapper, first: int, is_wanted: Callable[[object], bool]
) -> None:
    """Call the wanted ``on_commit`` callbacks from position ``first`` on now, instead of after the commit.

    The callbacks that one of them registers take its place.
    """
    __traceback_hide__ = True
    entries = connection.run_on_commit[first:]
    del connection.run_on_commit[first:]
    for entry in entries:
        if is_wanted(entry[1]):
            entry[1]()
        else:
            connection.run_on_commit.append(entry)


def wrap_commit_callbacks(
    connection: BaseDatabaseWrapper, first: int, wrap: Callable[[Any], Any]
) -> None:
    """Replace the ``on_commit`` callbacks from position ``first`` on with ``wrap(callback)``."""
    callbacks: list[Any] = connection.run_on_commit
    callbacks[first:] = [(ids, wrap(each), robust) for ids, each, robust in callbacks[first:]]


def transaction_depth(connection: BaseDatabaseWrapper) -> int | None:
    """Return the number of open ``atomic()`` blocks, or None if autocommit is off without one."""
    if connection.in_atomic_block:
        return len(connection.atomic_blocks)
    return 0 if autocommits(connection) else None


def leave_atomic_blocks(connection: BaseDatabaseWrapper, depth: int) -> bool:
    """Roll back the open ``atomic()`` blocks beyond the first ``depth``. Return whether there were any."""
    blocks = connection.atomic_blocks[depth:] if connection.in_atomic_block else []
    for block in reversed(blocks):
        with suppress(DatabaseError):
            block.__exit__(RuntimeError, RuntimeError(), None)
    return bool(blocks)


@contextmanager
def outside_atomic_blocks(connection: BaseDatabaseWrapper, depth: int) -> Iterator[None]:
    """End the open ``atomic()`` blocks beyond the first ``depth``, and begin them again afterwards."""
    blocks = connection.atomic_blocks[depth:]
    for block in reversed(blocks):
        block.__exit__(None, None, None)
    yield
    for block in blocks:
        block.__enter__()


def skip_release(connection: BaseDatabaseWrapper) -> None:
    """Let the innermost ``atomic()`` block succeed without releasing its savepoint.

    On MySQL, a deadlock that the block has caught removes the savepoint, and releasing it would fail.
    """
    if not connection.needs_rollback:
        connection.savepoint_ids[-1] = None  # type: ignore[call-overload]  # as with savepoint=False


def take_closed_in_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection was closed inside ``atomic()``, and forget it if that block has ended."""
    was_closed = connection.closed_in_transaction
    connection.closed_in_transaction &= connection.in_atomic_block
    return was_closed


def disown(connection: BaseDatabaseWrapper) -> object:
    """Make Django forget the driver's connection and its transaction, and return that connection."""
    driver = connection.connection
    connection.connection = None
    connection.in_atomic_block = connection.needs_rollback = False
    return driver


def socket_of(driver: Any) -> int:
    """Return the file descriptor of a connection of psycopg, mysqlclient or PyMySQL, or else -1."""
    owner = getattr(driver, "_sock", driver)  # PyMySQL has no fileno().
    return int(owner.fileno()) if hasattr(owner, "fileno") else -1


@needs(KEPT_CONNECTIONS, otherwise=lambda _: True)
def had_errors(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection has raised an error that may mean that it is broken."""
    return connection.errors_occurred


def close_if_unusable(connection: BaseDatabaseWrapper) -> None:
    """Call ``close_if_unusable_or_obsolete()``, but ignore ``CONN_MAX_AGE`` this once."""
    close_at = getattr(connection, "close_at", None)
    connection.close_at = None
    try:
        connection.close_if_unusable_or_obsolete()
    finally:
        connection.close_at = close_at  # Celery 5.5 needs it to close the connection after a task.


def _uses_pymysql(connection: Any) -> bool:
    return bool(connection.Database.__name__ == "pymysql")


def is_dead(connection: BaseDatabaseWrapper, error: BaseException) -> bool:
    """Return whether the open connection has ended with this error of its driver.

    Django's ``is_usable()`` would fail in a broken transaction of PostgreSQL, and would make
    PyMySQL 1.1 reconnect in the middle of a transaction.
    """
    driver = connection.connection
    if connection.vendor == "postgresql":
        # FATAL announces the end of the session. A pooler may close the socket only later.
        severity = getattr(getattr(error, "diag", None), "severity", None)
        return bool(driver.closed) or severity in ("FATAL", "PANIC")
    if connection.vendor == "mysql":
        # mysqlclient does not reconnect by default, and warns of the option.
        options = {"reconnect": False} if _uses_pymysql(connection) else {}
        try:
            driver.ping(**options)
        except connection.Database.Error:  # type: ignore[attr-defined]
            return True
    return False


# Watching a connection.


@cache
@needs(WATCHED_ERRORS, otherwise=skip)
def watch_errors(note: Callable[[BaseDatabaseWrapper, BaseException], None]) -> None:
    """Call ``note(connection, error)`` for every error, before Django converts it to one of its own.

    The class is patched because Django has no hook for a connection that has never been open.
    """
    from django.db.utils import DatabaseErrorWrapper

    convert = DatabaseErrorWrapper.__exit__

    def note_and_convert(self: Any, kind: Any, error: Any, traceback: Any) -> None:
        __traceback_hide__ = True
        if error is not None:
            note(self.wrapper, error)
            convert(self, kind, error, traceback)

    DatabaseErrorWrapper.__exit__ = note_and_convert  # type: ignore[method-assign]


@needs(WATCHED_CONNECTIONS, otherwise=skip)
def wrap_method(connection: BaseDatabaseWrapper, name: str, wrapper: Callable[..., Any]) -> None:
    """Make a method of this one connection call ``wrapper(method, *arguments)`` instead."""
    method = getattr(connection, name)
    setattr(connection, name, lambda *arguments: wrapper(method, *arguments))


def before_each_use(connection: BaseDatabaseWrapper, check: Callable[[], object]) -> None:
    """Call ``check`` before each cursor and transaction of this connection. It may close the connection."""
    wrap_method(connection, "close_if_health_check_failed", lambda own: (check(), own()))


@needs(WATCHED_STATEMENTS, otherwise=lambda connection: [])
def execute_wrappers(connection: BaseDatabaseWrapper) -> list[Any]:
    """Return the list of wrappers that Django's ``execute_wrapper()`` adds to."""
    return connection.execute_wrappers


def wrap_round_trips(connection: BaseDatabaseWrapper, wrapper: Callable[..., Any]) -> None:
    """Make each call that waits for the server go through ``wrapper(call, *arguments)``.

    Django's hook covers only statements, so the other methods are wrapped one by one.
    """
    # ``execute_wrapper()`` removes the last item when its block ends, so this one goes first.
    execute_wrappers(connection).insert(0, wrapper)
    for name in ("_commit", "_rollback", "_set_autocommit", "is_usable"):
        wrap_method(connection, name, wrapper)


#: By module, the functions in which MySQL's drivers block on their socket. Django calls some of
#: mysqlclient's compiled methods directly.
#: If a driver renames one of these functions, the watchdog waits instead of cutting the connection,
#: and its tests fail.
_MYSQL_IO = {
    "pymysql.connections": {"_read_bytes", "_write_bytes"},
    "MySQLdb.connections": {"query", "autocommit"},
    "MySQLdb.cursors": {"_get_result", "_discard", "_execute_multi_statement_batch"},
    "django.db.backends.base.base": {"_commit", "_rollback"},
    "django.db.backends.mysql.base": {"is_usable"},
    __name__: {"is_dead"},
}


#: The packages in which a driver waits for its socket.
_SOCKET_IO = {"socket", "ssl", "selectors", "gevent"}


def current_thread() -> Any:
    """Return what ``awaits_answer()`` needs to find this thread's stack: its id, or under gevent its greenlet."""
    return sys.modules["greenlet"].getcurrent() if uses_greenlets() else threading.get_ident()


def awaits_answer(driver: Any, thread: Any) -> bool:
    """Return whether the thread waits for the server, instead of converting parameters or rows.

    ``thread`` is a result of ``current_thread()``, and any thread may call this. MySQL's drivers do not
    tell, so the thread's stack is examined.
    """
    frame = sys._current_frames().get(thread) if isinstance(thread, int) else thread.gr_frame
    while frame and str(frame.f_globals.get("__name__")).partition(".")[0] in _SOCKET_IO:
        frame = frame.f_back
    if frame is None:
        return False
    module = str(frame.f_globals.get("__name__"))
    if hasattr(driver, "thread_id"):
        return frame.f_code.co_name in _MYSQL_IO.get(module, ())
    # During executemany(), psycopg's pipeline is active even while it asks for the next parameters.
    is_pipelined = hasattr(driver, "pgconn") and driver.pgconn.pipeline_status
    is_active: bool = driver.info.transaction_status == 1  # libpq's PQTRANS_ACTIVE
    return is_active and (not is_pipelined or module.startswith("psycopg"))


def connect_in_time(
    connection: BaseDatabaseWrapper, connect: Callable[[Any], Any], params: dict[str, Any]
) -> Any:
    """Return ``connect(params)``, and apply ``connect_timeout`` to the server's greeting too.

    Only PyMySQL needs help with that.
    """
    __traceback_hide__ = True
    if not _uses_pymysql(connection) or params.get("read_timeout"):
        return connect(params)
    driver = connect({**params, "read_timeout": params["connect_timeout"]})
    driver._read_timeout = None
    return driver


# Queries, instances and migrations.


def sql_of(rows: QuerySet[Any, Any]) -> tuple[str, tuple[Any, ...]]:
    """Return the queryset's SQL and parameters, for use in a larger statement."""
    sql, params = rows.query.get_compiler(rows.db).as_sql()
    return sql, tuple(params)


def condition_of(rows: QuerySet[Any, Any]) -> tuple[str, tuple[Any, ...]]:
    """Return the SQL and parameters of the queryset's WHERE clause."""
    try:
        sql, params = rows.query.get_compiler(rows.db).compile(rows.query.where)
    except FullResultSet:
        return "1 = 1", ()
    return sql, tuple(params)


def expression_of(expression: Expression, connection: BaseDatabaseWrapper) -> tuple[str, Any]:
    """Return the SQL and parameters of an expression that refers to no column."""
    query = Query(None)
    sql, params = query.get_compiler(connection=connection).compile(
        expression.resolve_expression(query)
    )
    return sql, params


def loaded_state(alias: str) -> ModelState:
    """Return a new ``Model._state`` that marks an instance as loaded from the database ``alias``."""
    state = ModelState()
    state.adding = False
    state.db = alias
    return state


def ddl_statement(sql: str) -> Statement:
    """Wrap the SQL in a ``Statement``, which Django expects ``Index.create_sql()`` to return."""
    return Statement(sql)


def collects_sql(schema_editor: Any) -> bool:
    """Return whether the schema editor only prints its statements, as in ``sqlmigrate``."""
    return bool(schema_editor.collect_sql)


def collect_comment(schema_editor: Any, text: str) -> None:
    """Add a comment to the output of ``sqlmigrate``."""
    schema_editor.collected_sql.append(f"-- {text}")


# PostgreSQL. The imports are local because projects on other databases have no psycopg.


@cache
def uses_psycopg3() -> bool:
    """Return whether Django has chosen psycopg 3 rather than psycopg2."""
    from django.db.backends.postgresql.psycopg_any import is_psycopg3

    return is_psycopg3


def is_repeatable_read(connection: Any) -> bool:
    """Return whether the database's ``OPTIONS`` set the isolation level REPEATABLE READ.

    The function connects if necessary.
    """
    from django.db.backends.postgresql.psycopg_any import IsolationLevel

    if connection.connection is None:
        connection.ensure_connection()
    return bool(connection.isolation_level == IsolationLevel.REPEATABLE_READ)


def sees_later_commits(connection: Any) -> bool:
    """Return whether a transaction on this connection sees what others commit after it began.

    This is true unless the level is REPEATABLE READ or SERIALIZABLE. The function connects if
    necessary. If ``OPTIONS`` set no level, it asks the server for its default, once per connection.
    """
    from django.db.backends.postgresql.psycopg_any import IsolationLevel

    connection.ensure_connection()
    if "isolation_level" in connection.settings_dict["OPTIONS"]:
        snapshots = (IsolationLevel.REPEATABLE_READ, IsolationLevel.SERIALIZABLE)
        return connection.isolation_level not in snapshots
    # Django then reports READ COMMITTED, but does not set it.
    if connection.connection not in _default_levels:
        with connection.cursor() as cursor:
            cursor.execute("SHOW default_transaction_isolation")
            (_default_levels[connection.connection],) = cursor.fetchone()
    return _default_levels[connection.connection] not in ("repeatable read", "serializable")


_default_levels: WeakKeyDictionary[Any, str] = WeakKeyDictionary()


def bind_on_client(cursor: CursorWrapper) -> None:
    """Make a cursor of psycopg 3 merge parameters into the statement, even with ``server_side_binding``."""
    client_cursor = _client_cursor_class()
    if not isinstance(cursor.cursor, client_cursor):
        cursor.cursor.close()
        cursor.cursor = client_cursor(cursor.cursor.connection)


@cache
def _client_cursor_class() -> Any:
    from django.db.backends.postgresql.psycopg_any import ClientCursor

    return ClientCursor


def prepares_statements(driver: Any) -> bool:
    """Return whether this connection of psycopg 3 prepares statements by itself.

    Such a connection drops all prepared statements of its session, including ours, at a rollback.
    """
    return getattr(driver, "prepare_threshold", None) is not None


# MySQL and MariaDB. The ORM has no index hints, so two of the statements that it writes are recognised by their text.

_DELETE_BY_ID = re.compile(r"DELETE FROM (`\w+`) WHERE \1\.`id` IN \([%s, ]+\)")


def is_mariadb(connection: Any) -> bool:
    """Return whether the server is MariaDB rather than MySQL. Connects if necessary."""
    return bool(connection.mysql_is_mariadb)


def is_read_committed(connection: Any) -> bool:
    """Return whether Django has set the open MySQL connection to READ COMMITTED."""
    return bool(connection.isolation_level == "read committed")


def locks_what_it_reads(connection: Any) -> bool:
    """Return whether Django has set the open MySQL connection to SERIALIZABLE."""
    return bool(connection.isolation_level == "serializable")


def table_deleted_by_id(sql: str, params: Sequence[Any]) -> str | None:
    """Return the quoted table name if ``sql`` is an ORM DELETE by integer ids, or else None."""
    found = _DELETE_BY_ID.fullmatch(sql)
    return found[1] if found and all(isinstance(each, int) for each in params) else None


def with_index_hint(sql: str, table: str, hint: str) -> str:
    """Return ``sql`` with the index hint added if it is an ORM UPDATE of ``table``.

    ``table`` is already quoted. Other statements are returned unchanged.
    """
    return sql.replace(f"UPDATE {table} SET ", f"UPDATE {table} {hint} SET ", 1)


# SQLite.


def is_in_memory(connection: Any) -> bool:
    """Return whether the SQLite database has no file."""
    return bool(connection.is_in_memory_db())


def blocks_outside_tests(connection: BaseDatabaseWrapper) -> int:
    """Return the number of open ``atomic()`` blocks, without those that a ``TestCase`` has opened."""
    return sum(not getattr(each, "_from_testcase", False) for each in connection.atomic_blocks)
