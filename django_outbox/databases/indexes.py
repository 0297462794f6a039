"""Indexes whose form depends on what the database supports.

An ordinary ``Index(condition=…)`` would not be created on MySQL and MariaDB, and would cause a
system check warning there. Migrations import this module, so do not move it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import Index, Model, Q
from django.db.models.fields.json import KeyTransform

from django_outbox.databases import compat
from django_outbox.databases.features import has_jsonb


def _nothing(schema_editor: BaseDatabaseSchemaEditor) -> Any:
    """Return a statement that does nothing, because Django needs a statement for every index."""
    is_mysql = schema_editor.connection.vendor == "mysql"
    return compat.ddl_statement("DO 0" if is_mysql else "SELECT 0")


class VendorIndex(Index):
    """A partial index, with a full index as the fallback for databases without partial indexes.

    :param where: The condition of the partial index, which covers ``fields``.
    :param mysql_fields: The fields of the fallback index. If this is empty, no fallback index is
        created.
    """

    def __init__(
        self, *, where: Q, mysql_fields: tuple[str, ...] | list[str], **kwargs: Any
    ) -> None:
        super().__init__(**kwargs)
        self.where = where
        self.mysql_fields = list(mysql_fields)

    def create_sql(
        self,
        model: type[Model],
        schema_editor: BaseDatabaseSchemaEditor,
        using: str = "",
        **kwargs: Any,
    ) -> Any:
        form = self._form(schema_editor)
        if form is None:
            return _nothing(schema_editor)
        return form.create_sql(model, schema_editor, using=using, **kwargs)

    def remove_sql(
        self, model: type[Model], schema_editor: BaseDatabaseSchemaEditor, **kwargs: Any
    ) -> Any:
        if self._form(schema_editor) is None:
            return _nothing(schema_editor)
        return super().remove_sql(model, schema_editor, **kwargs)

    def deconstruct(self) -> tuple[str, Sequence[Any], dict[str, Any]]:
        path, args, kwargs = super().deconstruct()
        kwargs.update(where=self.where, mysql_fields=self.mysql_fields)
        return path, args, kwargs

    def _form(self, schema_editor: BaseDatabaseSchemaEditor) -> Index | None:
        if schema_editor.connection.features.supports_partial_indexes:
            return Index(fields=self.fields, condition=self.where, name=self.name)
        if not self.mysql_fields:
            return None
        return Index(fields=self.mysql_fields, name=self.name)


class JSONListIndex(VendorIndex):
    """A partial GIN index of the strings in a JSON list, which exists only on PostgreSQL.

    It serves the lookup ``FIELD__KEY__has_any_keys`` in a query that repeats ``where``.

    :param fields: The name of one ``JSONField``.
    :param key: The key that has the list in this field's object.
    """

    def __init__(self, *, key: str, **kwargs: Any) -> None:
        super().__init__(mysql_fields=[], **kwargs)
        self.key = key

    def deconstruct(self) -> tuple[str, Sequence[Any], dict[str, Any]]:
        path, args, kwargs = super().deconstruct()
        del kwargs["mysql_fields"]
        return path, args, {**kwargs, "key": self.key}

    def _form(self, schema_editor: BaseDatabaseSchemaEditor) -> Index | None:
        if not has_jsonb(schema_editor.connection):
            return None
        from django.contrib.postgres.indexes import GinIndex

        strings = KeyTransform(self.key, self.fields[0])
        # With fastupdate, each search would read all entries that were added since the last vacuum.
        return GinIndex(strings, condition=self.where, name=self.name, fastupdate=False)
