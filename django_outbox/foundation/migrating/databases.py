"""How each database limits the time for which a migration waits for a table's lock."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from django.db import DatabaseError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper


def queues_for_locks(connection: BaseDatabaseWrapper) -> bool:
    """Return whether a statement that waits for a table's lock blocks the statements after it."""
    return connection.vendor in {"postgresql", "mysql"}


def commits_each_change(connection: BaseDatabaseWrapper) -> bool:
    """Return whether even an atomic migration commits each of its statements."""
    return connection.vendor == "mysql"


@contextmanager
def lock_timeout(connection: BaseDatabaseWrapper, seconds: int) -> Iterator[None]:
    """Make the statements in the block fail after they have waited this long for a lock."""
    if connection.vendor == "postgresql":
        with transaction.atomic(connection.alias):
            execute(connection, f"SET LOCAL lock_timeout = '{seconds}s'")
            yield
        return
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@SESSION.lock_wait_timeout")
        (before,) = cursor.fetchone()
    execute(connection, f"SET SESSION lock_wait_timeout = {seconds}")
    try:
        yield
    finally:
        with suppress(DatabaseError):  # A lost connection must not hide the first error.
            execute(connection, f"SET SESSION lock_wait_timeout = {before}")


def execute(connection: BaseDatabaseWrapper, sql: str) -> None:
    """Run one statement without parameters."""
    with connection.cursor() as cursor:
        cursor.execute(sql)
