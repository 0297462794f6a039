"""Show PostgreSQL's ``COPY`` statements to a check before they run.

Django passes them straight to the driver's cursor, so its execute wrappers do not see them. The
driver's ``cursor_factory`` lets us use a subclass of that cursor.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

#: A function that gets the connection and the statement, and raises to refuse it.
type Check = Callable[[BaseDatabaseWrapper, Any], None]


def check_copies(connection: BaseDatabaseWrapper, check: Check) -> None:
    """Make the cursors of an open connection call ``check`` before each ``COPY``."""
    driver = connection.connection
    if connection.vendor == "postgresql" and driver is not None:
        factory = driver.cursor_factory
        if isinstance(factory, type) and not hasattr(factory, "django_outbox_check"):
            driver.cursor_factory = _checking(factory, check)


@cache
def _checking(base: type, check: Check) -> type:
    def check_statement(cursor: Any, statement: Any) -> None:
        __traceback_hide__ = True
        # A pool passes the driver's connection from thread to thread.
        for connection in connections.all(initialized_only=True):
            if connection.connection is cursor.connection:
                check(connection, statement)

    driver_cursor: Any = base

    class Psycopg3Cursor(driver_cursor):  # type: ignore[misc]
        django_outbox_check = check_statement

        def copy(self, statement: Any, *args: Any, **kwargs: Any) -> Any:
            self.django_outbox_check(statement)
            return super().copy(statement, *args, **kwargs)

    class Psycopg2Cursor(driver_cursor):  # type: ignore[misc]
        django_outbox_check = check_statement

        def copy_expert(self, sql: Any, *args: Any, **kwargs: Any) -> Any:
            self.django_outbox_check(sql)
            return super().copy_expert(sql, *args, **kwargs)

        def copy_from(self, file: Any, table: str, *args: Any, **kwargs: Any) -> Any:
            self.django_outbox_check(f'COPY "{table}" FROM STDIN')
            return super().copy_from(file, table, *args, **kwargs)

    return Psycopg3Cursor if hasattr(base, "copy") else Psycopg2Cursor
