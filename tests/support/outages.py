"""A database that cannot be reached, or has no tables, for a while, without touching the server."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from django.db import connections

UNKNOWN_USER = "nobody_here"
WRONG_PASSWORD = "tell-nobody"


@contextmanager
def database_away(alias: str = "default") -> Iterator[None]:
    """This thread's connection is closed, and nothing listens where a new one is looked for."""
    connection = connections[alias]
    connection.close()
    address = connection.settings_dict["PORT"]
    connection.settings_dict["PORT"] = "1"
    try:
        yield
    finally:
        connection.close()
        connection.settings_dict["PORT"] = address


@contextmanager
def login_refused() -> Iterator[None]:
    """This thread's connection is closed, and new ones log in as a user that the server does not know."""
    connection = connections["default"]
    connection.close()
    with patch.dict(connection.settings_dict, USER=UNKNOWN_USER, PASSWORD=WRONG_PASSWORD):
        try:
            yield
        finally:
            connection.close()


@contextmanager
def tables_missing() -> Iterator[None]:
    """The outbox's table has another name."""
    _rename("django_outbox_outboxmessage", "put_aside")
    try:
        yield
    finally:
        _rename("put_aside", "django_outbox_outboxmessage")


def _rename(old: str, new: str) -> None:
    connection = connections["default"]
    connection.close()
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER TABLE {old} RENAME TO {new}")
