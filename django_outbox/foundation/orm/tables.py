"""Find out whether a database is configured, and whether it has a model's table."""

from __future__ import annotations

from typing import Any

from django.db import DatabaseError, connections, transaction
from django.db.models import Model, QuerySet

from django_outbox.foundation.orm.databases import has_pg_catalog, uses_sql
from django_outbox.foundation.orm.reading_once import read_once
from django_outbox.foundation.orm.schema_errors import is_missing_table


def is_configured(alias: str) -> bool:
    """Return whether this ``DATABASES`` entry is a real database, and not an empty placeholder.

    Projects with routers sometimes leave "default" empty.
    """
    return bool(connections[alias].settings_dict["ENGINE"] != "django.db.backends.dummy")


def all_rows(model: type[Model], alias: str) -> QuerySet[Any]:
    """Return every row of the table, bypassing managers because they may filter by tenant."""
    return QuerySet(model, using=alias)


@read_once
def has_table(model: type[Model], alias: str) -> bool:
    """Return whether the model's table exists. Database errors are raised, not treated as False."""
    connection = connections[alias]
    if has_pg_catalog(connection):
        return table_oid(model, alias) is not None
    if model._meta.db_table in connection.introspection.table_names():
        return True
    if not uses_sql(connection):
        return False
    # Introspection omits tables of other schemas, and some systems lower-case the names.
    try:
        with transaction.atomic(using=alias):
            all_rows(model, alias).exists()
    except DatabaseError as error:
        if not is_missing_table(error):
            raise
        return False
    return True


def database_identity(alias: str) -> tuple[str, ...]:
    """Return a value that is equal for two aliases of the same database."""
    settings = connections[alias].settings_dict
    # These options can choose the server in place of HOST and NAME.
    options = ("service", "host", "hostaddr", "port", "unix_socket", "read_default_file")
    return (
        *(str(settings[key]) for key in ("ENGINE", "HOST", "PORT", "NAME")),
        *(str(settings["OPTIONS"].get(key, "")) for key in options),
    )


def table_oid(model: type[Model], alias: str) -> int | None:
    """Return the id of the table that PostgreSQL finds through the current search path."""
    oid: int | None = select_rows(alias, "SELECT to_regclass(%s)::oid", quoted_table(model, alias))[
        0
    ][0]
    return oid


def quoted_table(model: type[Model], alias: str) -> str:
    """Return the name of the model's table as it is written in SQL."""
    return connections[alias].ops.quote_name(model._meta.db_table)


def select_rows(alias: str, sql: str, *parameters: str) -> list[Any]:
    """Run a query on this database, and return all of its rows."""
    with connections[alias].cursor() as cursor:
        cursor.execute(sql, parameters)
        return list(cursor.fetchall())
