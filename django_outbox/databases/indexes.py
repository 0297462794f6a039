"""An index that is partial on the databases that support partial indexes.

An ordinary ``Index(condition=…)`` would not be created on MySQL and MariaDB, and would cause a
system check warning there. Migrations import this module, so do not move it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import Index, Model, Q

from django_outbox.databases import compat

# A statement that does nothing on MySQL and MariaDB. Django needs a statement for every index.
_NOTHING = "DO 0"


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
            return compat.ddl_statement(_NOTHING)
        return form.create_sql(model, schema_editor, using=using, **kwargs)

    def remove_sql(
        self, model: type[Model], schema_editor: BaseDatabaseSchemaEditor, **kwargs: Any
    ) -> Any:
        if self._form(schema_editor) is None:
            return compat.ddl_statement(_NOTHING)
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
