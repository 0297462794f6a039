"""Refuse, before it runs, what a rollback of a handler's transaction could not undo.

That is a statement that commits, a write on the connection of another thread that works for the handler,
and a write to another database that has an inbox. The guard is a context variable, so it follows the
handler into ``asyncio.run()`` and ``sync_to_async()``, but not into an independent thread.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import ContextVar, Token
from functools import cache
from typing import Any, NamedTuple, NoReturn
from weakref import WeakSet

from django.apps import apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, router
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.conf import outbox_settings
from django_outbox.databases import Database, database_for, opened, set_to
from django_outbox.databases.copying import check_copies
from django_outbox.databases.statements import (
    MySQLServer,
    changes_session,
    committing_keyword,
    written_tables,
)
from django_outbox.exceptions import UnsafeWrite


class Remedies(NamedTuple):
    """The options that a kind of handler has, so that a refusal advises only what works for it."""

    without_transaction: str = ""
    """How to run the handler without a transaction, if that is possible."""
    has_database_option: bool = False


class TransactionGuard:
    """The block around a handler that has a transaction in ``database``.

    If the handler catches a refusal, the block raises it again, because the handler's work is incomplete.
    """

    def __init__(
        self, database: Database, remedies: Remedies, *, allows_other_databases: bool = False
    ) -> None:
        self._remedies = remedies
        self._connection = database.connection
        self._allows_other_databases = allows_other_databases
        self._refusal: UnsafeWrite | None = None
        self._is_open = False
        """Whether the handler is running. A copy of its context can outlive it."""

    def __enter__(self) -> None:
        opened.prepare_all(_watch)
        _watch(self._connection)  # It may have been opened before the apps were ready.
        self._token = _guards.set((*_guards.get(), self))
        self._is_open = True

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        __traceback_hide__ = True
        self._is_open = False
        _guards.reset(self._token)
        refusal, self._refusal = self._refusal, None
        if refusal and refusal is not error and isinstance(error, Exception | None):
            raise refusal

    def check_commit(self, connection: BaseDatabaseWrapper, sql: str) -> None:
        """Refuse a statement that would commit the handler's transaction."""
        __traceback_hide__ = True
        mysql = _mysql_server(connection) if connection is self._connection else None
        if self._is_open and mysql and (keyword := committing_keyword(sql, mysql)):
            self._refuse(
                f"{keyword} was refused, because it would commit a part of the handler's transaction."
                f" Replace it, for example TRUNCATE with DELETE. {self._way_out()}"
            )

    def note_session_change(self, connection: BaseDatabaseWrapper, sql: str) -> None:
        """Spoil the session if the handler gives it a role or a setting that later handlers would inherit."""
        if connection is not self._connection or connection.vendor != "postgresql":
            return
        # A backend for tenants sets the search path for each cursor.
        is_stock = type(connection).__module__.startswith("django.")
        if changes_session(sql) and (is_stock or "search_path" not in sql):
            spoiled_sessions.add(connection)

    def check_write(self, connection: BaseDatabaseWrapper, sql: str) -> None:
        """Refuse a write to the project's tables that the handler's transaction does not cover."""
        __traceback_hide__ = True
        if connection is self._connection or not self._is_open:
            return
        alias = connection.alias
        if alias != self._connection.alias and (
            self._allows_other_databases or _is_repeatable.get()
        ):
            return
        written = written_tables(sql, _mysql_server(connection))
        tables = [table for table in written if not _is_exempt(table.lower())]
        if not tables:
            return
        if alias not in connections or connection is not connections[alias]:
            return  # Its code has created a second connection in order to commit by itself.
        own = self._connection.alias
        if alias != own and not _has_own_inbox(alias, own):
            return
        if all(_is_temporary(connection, table) for table in tables):
            return
        self.check_thread(connection)
        advice = ""
        if self._remedies.has_database_option:
            advice = (
                f" Give the consumer database={alias!r}, or database={own!r} if the write is safe to"
                " repeat."
            )
        elif alias in outbox_settings().databases:
            advice = f" Enqueue the task inside using_outbox({alias!r})."
        self._refuse(
            f"a write to the database {alias!r} was refused, because the handler's transaction is in"
            f" {own!r}, so each retry would repeat it.{advice} {self._way_out()}"
        )

    def check_thread(self, connection: BaseDatabaseWrapper) -> None:
        """Refuse a write if this is another thread's connection to the handler's database."""
        __traceback_hide__ = True
        own = self._connection
        if self._is_open and connection.alias == own.alias and connection is not own:
            self._refuse(
                "a write in another thread was refused, because it is outside the handler's transaction,"
                " so each retry would repeat it. Call async code with async_to_sync() instead of"
                " asyncio.run(), and write through the async ORM or a thread-sensitive sync_to_async()."
                f" {self._way_out()}"
            )

    def _way_out(self) -> str:
        """Return the advice on how to make the statement outside the transaction."""
        alias = self._connection.alias
        using = "" if alias == DEFAULT_DB_ALIAS else f"using={alias!r}"
        advice = f"To run it after the commit, without retries, use transaction.on_commit({using})"
        if self._remedies.without_transaction:
            advice += f". If the handler is safe to repeat, {self._remedies.without_transaction}"
        return advice

    def _refuse(self, reason: str) -> NoReturn:
        __traceback_hide__ = True
        self._refusal = UnsafeWrite(reason)
        raise self._refusal


_TEMPORARY_TABLES = {
    "postgresql": "SELECT relname FROM pg_class WHERE relnamespace = pg_my_temp_schema()",
    "sqlite": "SELECT name FROM sqlite_temp_master",
}
#: The guards of the running handlers, the outermost first. A handler may process messages itself.
_guards: ContextVar[tuple[TransactionGuard, ...]] = ContextVar("django_outbox_guards", default=())
#: The connections whose sessions a worker must end before its next handler. See consumers/sessions.py.
spoiled_sessions: WeakSet[BaseDatabaseWrapper] = WeakSet()
_is_repeatable = ContextVar("django_outbox_is_repeatable", default=False)
_suspended: ContextVar[TransactionGuard | None] = ContextVar(
    "django_outbox_suspended", default=None
)


def suspend() -> Token[TransactionGuard | None]:
    """Allow all writes beside the running handler's transaction, until the token is reset."""
    return _suspended.set(_guard_of_writes() or _suspended.get())


def _guard_of_writes() -> TransactionGuard | None:
    """Return the innermost guard, whose inbox skips a repetition, unless it is suspended."""
    guards = _guards.get()
    return guards[-1] if guards and guards[-1] is not _suspended.get() else None


def repeatable() -> AbstractContextManager[object]:
    """Return a block whose writes to other databases are allowed, because a retry may repeat them."""
    return set_to(_is_repeatable, True)


def refuse_other_thread(database: Database) -> None:
    """Raise ``UnsafeWrite`` if a running handler has started this thread, and has its transaction there."""
    if guard := _guard_of_writes():
        guard.check_thread(database.connection)


def refusing_commits(
    connection: BaseDatabaseWrapper, error_for: Callable[[str], Exception]
) -> AbstractContextManager[object]:
    """Return a block outside a handler in which a statement that would commit raises ``error_for(keyword)``."""
    mysql = _mysql_server(connection)
    if mysql is None:
        return nullcontext()

    def refuse(execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        __traceback_hide__ = True
        if keyword := committing_keyword(_text_of(sql, connection), mysql):
            raise error_for(keyword)
        return execute(sql, *arguments)

    return connection.execute_wrapper(refuse)


def _watch(connection: BaseDatabaseWrapper) -> None:
    """Make the connection's statements pass the guards, unless they already do."""
    opened.wrap(connection, _guarded)
    check_copies(connection, _check)


def _guarded(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
    """Run the statement, unless a guard refuses it. This is an execute wrapper."""
    __traceback_hide__ = True
    _check(context["connection"], sql)
    return execute(sql, params, many, context)


def _check(connection: BaseDatabaseWrapper, sql: Any) -> None:
    __traceback_hide__ = True
    if guards := _guards.get():
        text = _text_of(sql, connection)
        for guard in guards:
            guard.check_commit(connection, text)
            guard.note_session_change(connection, text)
        if innermost := _guard_of_writes():
            innermost.check_write(connection, text)


def _text_of(sql: Any, connection: BaseDatabaseWrapper) -> str:
    """Return the text of a statement, which may be given as bytes, or composed with ``psycopg.sql``."""
    if isinstance(sql, str):
        return sql
    if isinstance(sql, bytes):
        return sql.decode(errors="replace")
    return str(sql.as_string(connection.connection)) if hasattr(sql, "as_string") else ""


def _mysql_server(connection: Any) -> MySQLServer | None:
    if connection.vendor != "mysql":
        return None
    major, minor, patch = connection.mysql_version
    return MySQLServer(major * 10_000 + minor * 100 + patch, connection.mysql_is_mariadb)


def _is_exempt(table: str) -> bool:
    """Return whether the table is a cache, or this package's, whose code chooses its own transactions."""
    caches = (str(each.get("LOCATION", "")).lower() for each in settings.CACHES.values())
    return table.startswith("django_outbox_") or table in caches


def _is_temporary(connection: BaseDatabaseWrapper, table: str) -> bool:
    """Ask the connection's session whether this is one of its temporary tables."""
    with connection.cursor() as cursor:
        if connection.vendor == "mysql":  # Its catalogue does not list them.
            with suppress(DatabaseError):  # The name may be an alias.
                cursor.execute(f"SHOW CREATE TABLE {connection.ops.quote_name(table)}")
                return bool(cursor.fetchone()[1].startswith("CREATE TEMPORARY"))
            return False
        if connection.vendor not in _TEMPORARY_TABLES:
            return False
        cursor.execute(_TEMPORARY_TABLES[connection.vendor])
        return table.lower() in {name.lower() for (name,) in cursor.fetchall()}


def _has_own_inbox(alias: str, handlers_alias: str) -> bool:
    """Return whether a consumer could have its transaction in ``alias`` instead of ``handlers_alias``."""
    if alias in outbox_settings().databases:
        return True
    model = apps.get_model("django_outbox", "ProcessedMessage")
    is_allowed = router.db_for_write(model) == alias or router.allow_migrate_model(alias, model)
    return is_allowed and _has_own_table(alias, handlers_alias, model._meta.db_table)


@cache
def _has_own_table(alias: str, handlers_alias: str, table: str) -> bool:
    if table not in connections[alias].introspection.table_names():
        return False
    # Projects use a second alias of one database for writes that must survive a rollback.
    return not database_for(handlers_alias).is_same_as(alias)
