"""Take the locks of a migration with a short timeout, and try again until they are free.

While ``ALTER TABLE`` waits for a lock, for example behind a backup, every later statement on that
table waits behind it.

On PostgreSQL, an atomic migration is repeated as a whole, because repeating one statement would
keep the locks of the earlier ones. ``migrate`` never stops trying, because on MySQL a migration
that stops between two statements cannot be run again. For the same reason, our migrations use
Django's own schema editor under a backend such as django-pg-zero-downtime-migrations.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from time import sleep
from typing import Any, Final, Literal, TextIO

from django.db import DatabaseError, connections, router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration

from django_outbox.foundation.migrating import APPS, compat, databases

#: How many seconds a statement waits for a lock. PostgreSQL cancels an autovacuum only for a
#: statement that has waited for ``deadlock_timeout``, which is one second by default.
LOCK_TIMEOUT = 2
#: The seconds between attempts. The last value is repeated.
PAUSES = (1.0, 2.0, 4.0, 8.0, 15.0)

#: A lock timeout and a deadlock, as PostgreSQL's SQLSTATEs and as MySQL's error numbers.
_LOCKED: Final = ("55P03", "40P01", 1205, 1213)


def limit_waits(plan: compat.Plan, alias: str, stdout: TextIO | None) -> None:
    """Make this package's migrations in the plan wait for locks without blocking other sessions.

    SQLite and MongoDB have no such queue for table locks. Inside a transaction of the caller,
    nothing is changed either, because a pause would keep the locks of all earlier migrations.
    """
    connection = connections[alias]
    if not databases.queues_for_locks(connection) or not connection.get_autocommit():
        return
    for migration, backwards in plan:
        if _is_ours(migration):
            patience = _Patience(migration, connection, stdout)
            is_atomic = migration.atomic and not databases.commits_each_change(connection)
            around = patience.as_a_whole if is_atomic else patience.by_statement
            name: Literal["apply", "unapply"] = "unapply" if backwards else "apply"
            compat.wrap(migration, name, around)
            if compat.declines_transactions(connection):
                compat.wrap(migration, name, patience.with_djangos_editor)


def _is_ours(migration: Migration) -> bool:
    """Return whether it is our migration, or a project's that only partitions the outbox."""
    modules = {type(operation).__module__ for operation in migration.operations}
    return migration.app_label in APPS or modules == {"django_outbox.databases.partitioning"}


@dataclass(frozen=True, slots=True)
class _Patience:
    """Runs one migration, and repeats the part of it that did not get a lock."""

    migration: Migration
    connection: BaseDatabaseWrapper
    stdout: TextIO | None

    def with_djangos_editor(self, step: compat.Step, state: Any, editor: Any) -> Any:
        """Run the migration as Django's own PostgreSQL backend would, so that it is never half applied.

        The editor of django-pg-zero-downtime-migrations commits each statement, and builds every
        index concurrently, which a transaction or a partitioned table does not allow.
        """
        with compat.postgresql_editor(self.connection, self.migration.atomic) as djangos:
            return step(state, djangos)

    def as_a_whole(self, step: compat.Step, state: Any, editor: Any) -> Any:
        """Repeat the whole migration. Rolling back to a savepoint releases the locks it already has."""

        def attempt() -> Any:
            compat.forget_deferred_sql(editor)
            result = step(state.clone(), editor)
            compat.run_deferred_sql(editor)
            return result

        # Django's transaction stays open during the pauses.
        databases.execute(self.connection, "SET LOCAL idle_in_transaction_session_timeout = 0")
        return self._repeat(attempt)

    def by_statement(self, step: compat.Step, state: Any, editor: Any) -> Any:
        """Repeat single statements, because the earlier ones are already committed."""
        execute = editor.execute

        def patiently(sql: Any, params: Any = ()) -> None:
            if " INDEX CONCURRENTLY " in str(sql):
                # It blocks no writer while it waits, and a timeout would leave an invalid index.
                execute(sql, params)
            else:
                self._repeat(partial(execute, sql, params))

        editor.execute = patiently
        if databases.commits_each_change(self.connection):
            self._wait_for_tables()
        return step(state, editor)

    def _wait_for_tables(self) -> None:
        """Wait before the first statement, so that stopping a waiting ``migrate`` leaves nothing half done."""
        names = {
            getattr(operation, "model_name", getattr(operation, "name", "")).lower()
            for operation in self.migration.operations
        }
        label = self.migration.app_label
        if not router.allow_migrate(self.connection.alias, label):
            return
        for table in self.connection.introspection.table_names():
            if table.removeprefix(f"{label}_") in names - {table}:
                # The user may lack the privilege, and some servers do not have the statement.
                with suppress(DatabaseError):
                    lock = f"LOCK TABLES {self.connection.ops.quote_name(table)} WRITE"
                    self._repeat(partial(databases.execute, self.connection, lock))
                    databases.execute(self.connection, "UNLOCK TABLES")

    def _repeat[T](self, attempt: Callable[[], T]) -> T:
        pauses = iter(PAUSES)
        while True:
            try:
                with databases.lock_timeout(self.connection, LOCK_TIMEOUT):
                    return attempt()
            except DatabaseError as error:
                if not _is_locked(error):
                    raise
            pause = next(pauses, PAUSES[-1])
            if self.stdout:
                self.stdout.write(
                    f"\n    {self.migration} needs a table that another transaction is using,"
                    f" such as a backup. Trying again in {pause:g} s.\n"
                )
                self.stdout.flush()
            sleep(pause)


def _is_locked(error: DatabaseError) -> bool:
    cause = error.__cause__ or error
    codes = (getattr(cause, "sqlstate", None), getattr(cause, "pgcode", None), *cause.args[:1])
    return any(code in _LOCKED for code in codes)
