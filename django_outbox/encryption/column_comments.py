"""Change the ``db_comment`` of a column from which PostgreSQL generates a blind index.

Django also sets the column's type when only its comment changes. PostgreSQL refuses that if another
column is generated from it, even if the type stays the same.
"""

from __future__ import annotations

from copy import copy
from typing import Any

from django_outbox.encryption import compat


def install() -> None:
    """Patch the schema editor of PostgreSQL when the project imports it."""
    compat.when_imported(
        "django.db.backends.postgresql.schema",
        lambda module: compat.wrap(module.DatabaseSchemaEditor, "alter_field", _alter_field),
    )


def _alter_field(
    original: Any, editor: Any, model: Any, old_field: Any, new_field: Any, *args: Any, **kw: Any
) -> None:
    is_indexed = any(
        getattr(each, "source_name", None) == old_field.name for each in model._meta.local_fields
    )
    if is_indexed and old_field.db_comment != new_field.db_comment:
        old_field = copy(old_field)
        old_field.db_comment = new_field.db_comment
        sql = editor.sql_alter_column_comment % {
            "table": editor.quote_name(model._meta.db_table),
            "column": editor.quote_name(old_field.column),
            "comment": editor.quote_value(new_field.db_comment or ""),
        }
        editor.execute(sql, None)
    original(editor, model, old_field, new_field, *args, **kw)
