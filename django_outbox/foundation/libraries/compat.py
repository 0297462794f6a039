"""The private API of Django that both the core and the encryption app use.

Its canary test is in ``tests/integration/encryption/test_compat.py``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.db.models import Field, Model
from django.db.models.sql import InsertQuery


def insert_statement(
    rows: Sequence[Model], fields: Sequence[Field[Any, Any]], using: str
) -> tuple[str, Sequence[Any]]:
    """Return the SQL and the parameters with which ``bulk_create()`` would insert these rows."""
    query = InsertQuery(type(rows[0]))
    query.insert_values(fields, list(rows))
    statements: Any = query.get_compiler(using).as_sql()
    [(sql, params)] = statements
    return sql, params
