"""Recognise encrypted fields that only show the values of another model's field.

An unmanaged model can read an encrypted column through a database view, or straight from the other
model's table, if its field has the same context. Such values are erased and re-encrypted through
the field that stores them. A view may not be writable, and its field may name no subject.
"""

from __future__ import annotations

from typing import Any

from django.db import connections
from django.db.models import Model

from django_outbox.encryption.fields import encrypted_fields
from django_outbox.foundation.orm.databases import has_pg_catalog, uses_sql


def shows_another_field(field: Any, alias: str) -> bool:
    """Return whether this encrypted field has no values of its own in this database."""
    if field.model._meta.managed:
        return False
    others: list[Any] = [
        each
        for each in encrypted_fields()
        if each.seal_context == field.seal_context and each.model is not field.model
    ]
    if not others:
        return False
    if _is_view(field.model, alias):
        return not all(_is_view(each.model, alias) for each in others)
    return any(
        (each.model._meta.db_table, each.column) == (field.model._meta.db_table, field.column)
        and (each.model._meta.managed or (each.subject is not None and field.subject is None))
        for each in others
    )


def _is_view(model: type[Model], alias: str) -> bool:
    connection, table = connections[alias], model._meta.db_table
    if model._meta.managed or not uses_sql(connection):
        return False
    with connection.cursor() as cursor:
        if has_pg_catalog(connection):
            # Introspection omits the schemas that are not on the search path.
            cursor.execute(
                "SELECT 1 FROM pg_catalog.pg_class"
                " WHERE oid = to_regclass(%s) AND relkind IN ('v', 'm')",
                [connection.ops.quote_name(table)],
            )
            return cursor.fetchone() is not None
        listed = connection.introspection.get_table_list(cursor)
    return any(each.name == table and each.type == "v" for each in listed)
