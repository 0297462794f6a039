"""What a database can do, for the code outside this package that depends on it.

Use Django's ``connection.features`` if it has the answer. Unlike ``database_for()``, these
functions accept every connection of a project, whatever its vendor is.
"""

from __future__ import annotations

from typing import Final

from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases import compat
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.orm.databases import uses_sql

__all__ = ["has_jsonb", "is_in_this_process", "size_limit", "uses_sql"]

_MONGODB_DOCUMENT: Final = 16 * 1024 * 1024


def has_jsonb(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the database has PostgreSQL's type ``jsonb`` and its functions."""
    return connection.vendor == "postgresql"


def can_partition(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the outbox table can be partitioned in this database."""
    return connection.vendor == "postgresql"


def no_change_log(alias: str, vendor: str) -> ImproperlyConfiguredOutbox:
    """Return the error for a database that has no change log which Debezium can read."""
    return ImproperlyConfiguredOutbox(
        f"Debezium cannot publish from the database {alias!r} ({vendor}), only from "
        "PostgreSQL, MySQL and MariaDB. Remove 'published_by': 'debezium' from "
        "OUTBOX['ROUTES'], or the events will not be delivered."
    )


def has_one_writer(connection: BaseDatabaseWrapper) -> bool:
    """Return whether an open transaction may keep every other connection from committing."""
    return connection.vendor == "sqlite"


def is_in_this_process(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the database exists only in this process's memory."""
    return connection.vendor == "sqlite" and compat.is_in_memory(connection)


def size_limit(connection: BaseDatabaseWrapper, text: str) -> tuple[int, int, str] | None:
    """Measure a text against the largest statement that the server accepts. This may query it.

    Return the text's size as it is sent, the limit, and what to raise for a larger limit. Return
    None if the database has no such limit.
    """
    if connection.vendor == "mongodb":
        return len(text), _MONGODB_DOCUMENT, "the limit by storing the outbox in an SQL database"
    if connection.vendor != "mysql":
        return None
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@max_allowed_packet")
        (limit,) = cursor.fetchone()
    escaped = sum(map(text.count, "\\\"'\n\r"))  # The driver escapes these characters.
    return len(text.encode()) + escaped, limit, "max_allowed_packet on the database server"
