"""Columns that take the form each database needs. Named by migrations, so the path is fixed."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import CharField, JSONField, TextField

from django_outbox.databases import compat

if TYPE_CHECKING:
    _CharField = CharField[str, str]
    _TextField = TextField[str, str]
else:
    _CharField, _TextField = CharField, TextField  # generic in the type stubs only


class ExactCharField(_CharField):
    """Text that names something: two names are one only where they are the same byte for byte.

    Most collations of MySQL and MariaDB hold "ab", "AB", "áb" and "ab " to be equal, so two aggregates
    would share one row. The collation is binary there, without padding; elsewhere nothing changes.
    """

    def db_parameters(self, connection: BaseDatabaseWrapper) -> Any:
        parameters: dict[str, Any] = dict(super().db_parameters(connection))
        if connection.vendor == "mysql":
            is_mariadb = compat.is_mariadb(connection)
            parameters["type"] += " CHARACTER SET utf8mb4"
            parameters["collation"] = "utf8mb4_nopad_bin" if is_mariadb else "utf8mb4_0900_bin"
        return parameters


class UnicodeTextField(_TextField):
    """Text that holds every character, also in a database of MySQL whose own character set lacks some."""

    def db_parameters(self, connection: BaseDatabaseWrapper) -> Any:
        parameters: dict[str, Any] = dict(super().db_parameters(connection))
        if connection.vendor == "mysql":
            parameters["type"] += " CHARACTER SET utf8mb4"
        return parameters


class ExactJSONField(JSONField):
    """JSON that is published as it was written. To migrations it is Django's own field.

    A document of MongoDB holds neither every number nor every depth that JSON does, so there it is text.
    """

    def get_db_prep_value(
        self, value: Any, connection: BaseDatabaseWrapper, prepared: bool = False
    ) -> Any:
        if connection.vendor == "mongodb" and not hasattr(value, "resolve_expression"):
            return json.dumps(value, cls=self.encoder, ensure_ascii=False)
        return super().get_db_prep_value(value, connection, prepared)

    def from_db_value(self, value: Any, expression: Any, connection: BaseDatabaseWrapper) -> Any:
        found = super().from_db_value(value, expression, connection)
        return json.loads(found) if connection.vendor == "mongodb" and found is not None else found

    def deconstruct(self) -> Any:
        name, _path, args, kwargs = super().deconstruct()
        return name, "django.db.models.JSONField", args, kwargs
