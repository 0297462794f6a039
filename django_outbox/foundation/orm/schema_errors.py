"""Recognise the database errors for a table or a column that ``migrate`` has not created yet."""

from __future__ import annotations

from django.db import Error

#: The error codes of PostgreSQL and MySQL for a missing table and a missing column. The exception
#: class is not enough, because drivers use the same one for a missing privilege.
_NO_TABLE = ("42P01", 1146)
_NO_COLUMN = ("42703", 1054)


def is_missing_table(error: Error) -> bool:
    """Return whether the database error means that a table does not exist."""
    return _code(error) in _NO_TABLE or "no such table" in str(error)


def is_missing_column(error: Error) -> bool:
    """Return whether the database says that a column does not exist."""
    return _code(error) in _NO_COLUMN or "no such column" in str(error)


def _code(error: Error) -> object:
    if error.args and isinstance(error.args[0], int):
        return error.args[0]
    cause = error.__cause__
    return getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)
