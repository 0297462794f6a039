"""Empty the tables between tests, as fast as each database can."""

from __future__ import annotations

from typing import Any

import psycopg
from django.apps import apps
from django.db import connections

_APPS = {
    "django_outbox",
    "django_outbox_encryption",
    "django_outbox_webhooks",
    "testapp",
    "encryptionapp",
    "admin",
    "auth",
}


def empty_tables(alias: str = "default") -> None:
    """Delete what a test has written on this database."""
    connection = connections[alias]
    if connection.vendor == "mongodb":
        for name in connection.introspection.table_names():
            connection.get_collection(name).delete_many({})
        return
    with connection.constraint_checks_disabled(), connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            _empty_postgresql(cursor)
        else:
            for (table,) in _tables_with_rows(cursor, "'{0}'"):
                cursor.execute(f"DELETE FROM {table}")


class Cleaner:
    """Empties PostgreSQL's tables over a connection that stays open between tests.

    Each test gets a new connection, on which reading all tables takes 25 ms instead of 1 ms.
    """

    def __init__(self) -> None:
        self._connection: psycopg.Connection[Any] | None = None

    def empty_tables(self) -> None:
        if connections["default"].vendor != "postgresql":
            empty_tables()
            return
        try:
            self._empty()
        except psycopg.OperationalError:  # Some tests end every session of the database.
            self.close()
            self._empty()

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _empty(self) -> None:
        if self._connection is None:
            params = connections["postgresql"].get_connection_params()
            params |= {"cursor_factory": psycopg.Cursor, "prepare_threshold": 5}
            self._connection = psycopg.connect(
                **params, autocommit=True, application_name="cleaner"
            )
        with self._connection.cursor() as cursor:
            _empty_postgresql(cursor)


def _empty_postgresql(cursor: Any) -> None:
    """Truncate only large tables, because TRUNCATE creates a new file for every index."""
    commands = [
        f"TRUNCATE {table} CASCADE" if size > 2**20 else f"DELETE FROM {table}"
        for table, size in _tables_with_rows(cursor, "'{0}', pg_relation_size('{0}')")
    ]
    if commands:  # They run in one transaction, because foreign keys are checked at its commit.
        cursor.execute("; ".join(commands))


def _tables_with_rows(cursor: Any, columns: str) -> list[Any]:
    """Return these columns for each table that is not empty. ``{0}`` is the table's quoted name."""
    query = f"SELECT {columns} FROM (SELECT 1 FROM {{0}} LIMIT 1) AS first_row"
    quote = getattr(cursor, "db", connections["default"]).ops.quote_name
    cursor.execute(
        " UNION ALL ".join(
            query.format(quote(model._meta.db_table))
            for model in apps.get_models(include_auto_created=True)
            if model._meta.app_label in _APPS
            and model._meta.managed
            and model._meta.label_lower != "auth.permission"
        )
    )
    return cursor.fetchall()
