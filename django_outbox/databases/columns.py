"""Model fields that adapt their column to each database.

Migrations import this module, so do not move it.
"""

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
    _CharField, _TextField = CharField, TextField  # They are generic only in the type stubs.


class ExactCharField(_CharField):
    """A ``CharField`` whose values are equal only if they are identical byte for byte.

    Most collations of MySQL and MariaDB treat "ab", "AB", "áb" and "ab " as equal, so two different
    aggregates would be confused. On those databases, this field uses a binary collation without
    padding. On other databases, it is an ordinary ``CharField``.
    """

    def db_parameters(self, connection: BaseDatabaseWrapper) -> Any:
        parameters: dict[str, Any] = dict(super().db_parameters(connection))
        if connection.vendor == "mysql":
            is_mariadb = compat.is_mariadb(connection)
            parameters["type"] += " CHARACTER SET utf8mb4"
            parameters["collation"] = "utf8mb4_nopad_bin" if is_mariadb else "utf8mb4_0900_bin"
        return parameters


class UnicodeTextField(_TextField):
    """A ``TextField`` that stores every Unicode character, whatever MySQL's default charset is."""

    def db_parameters(self, connection: BaseDatabaseWrapper) -> Any:
        parameters: dict[str, Any] = dict(super().db_parameters(connection))
        if connection.vendor == "mysql":
            parameters["type"] += " CHARACTER SET utf8mb4"
        return parameters


class ExactJSONField(JSONField):
    """A ``JSONField`` that stores its value as JSON text on MongoDB.

    MongoDB documents cannot hold every number or nesting depth that JSON allows. On other
    databases, and in migrations, this field is Django's own ``JSONField``.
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
