"""Blind indexes for encrypted fields on MongoDB.

MongoDB has no generated columns, so each write of an encrypted value must also write its blind
index tag. Both are written in one operation on one document, so they always agree. Django does not
pass generated fields to a backend, and sends no signal for ``update()`` or ``bulk_create()``. This
module therefore wraps the write methods of django-mongodb-backend.
"""

from __future__ import annotations

from typing import Any

from django_outbox.encryption.blind_index import BlindIndexField
from django_outbox.encryption.fields import EncryptedField
from django_outbox.encryption.guards.queries import literal_to_insert
from django_outbox.mongodb import compat


def install() -> None:
    """Patch django-mongodb-backend so that writing an encrypted field also writes its blind index.

    Nothing changes for models without encrypted fields.
    """
    compat.wrap(compat.Method.EXECUTE_INSERT, _execute_insert)
    compat.wrap(compat.Method.INSERT, _insert)
    compat.wrap(compat.Method.UPDATE, _update)
    compat.wrap(compat.Method.ADD_FIELD, _add_field)
    compat.wrap(compat.Method.ALTER_FIELD, _alter_field)


class _Inserted:
    """Wraps an encrypted field during an insert on MongoDB, to refuse query expressions.

    Literal values are encrypted as usual, and any other expression raises ``FieldError``.
    django-mongodb-backend cannot insert an expression either, but its own error would show the
    plaintext values in that expression.
    """

    def __init__(self, field: EncryptedField) -> None:
        self._field = field

    def __getattr__(self, name: str) -> Any:
        return getattr(self._field, name)

    def get_db_prep_save(self, value: Any, connection: Any) -> Any:
        __traceback_hide__ = True
        prepared = self._field.get_db_prep_save(value, connection)
        return literal_to_insert(self._field, prepared, connection)


def _execute_insert(compiler: Any, execute: Any, returning_fields: Any = None) -> Any:
    fields = compat.inserted_fields(compiler)
    compat.set_inserted_fields(
        compiler, (_Inserted(f) if isinstance(f, EncryptedField) else f for f in fields)
    )
    return execute(compiler, returning_fields)


def _insert(
    compiler: Any, insert: Any, documents: list[dict[str, Any]], returning_fields: Any = None
) -> Any:
    __traceback_hide__ = True
    fields = [each for each in compat.inserted_fields(compiler) if isinstance(each, _Inserted)]
    for field in fields:
        for index in field.blind_indexes.values():
            for document in documents:
                document[index.column] = index.column_value(document[field.column])
    ids = insert(compiler, documents, returning_fields)
    if not (fields and returning_fields):
        return ids
    # The backend returns only ids, whichever fields were requested. pymongo has also added the ids
    # to the documents, so all values can be read from there.
    return [
        tuple(_returned(field, each, compiler.connection) for field in returning_fields)
        for each in documents
    ]


def _returned(field: Any, document: dict[str, Any], connection: Any) -> Any:
    """Return the value of ``field`` from an inserted document, for Django to set on the instance.

    Since version 6.0, Django also requests the fields that were assigned an expression.
    """
    stored = document.get(field.column)
    if isinstance(field, EncryptedField):
        return field.from_db_value(stored, None, connection)
    return stored


def _update(compiler: Any, update: Any, criteria: Any, pipeline: Any) -> Any:
    __traceback_hide__ = True  # The criteria may contain a plaintext value.
    if isinstance(pipeline, dict):  # Queryable Encryption passes values instead of stages.
        values = pipeline["$set"]
        for field in compat.updated_fields(compiler):
            for index in _indexes_of(field):
                values[index.column] = index.column_value(values[field.column])
        return update(compiler, criteria, pipeline)
    indexes = [index for field in compat.updated_fields(compiler) for index in _indexes_of(field)]
    stages = [_tagging(index, compiler.connection) for index in indexes]
    return update(compiler, criteria, [*pipeline, *stages])


def _add_field(editor: Any, add_field: Any, model: Any, field: Any) -> None:
    add_field(editor, model, field)
    if isinstance(field, BlindIndexField):  # Values may have tags from an earlier index.
        _tag_all(editor, field)


def _alter_field(
    editor: Any, alter_field: Any, model: Any, old: Any, new: Any, *args: Any, **kwargs: Any
) -> None:
    alter_field(editor, model, old, new, *args, **kwargs)
    if old.null and not new.null:  # NULL became the default.
        for index in _indexes_of(new):
            _tag_all(editor, index)


def _indexes_of(field: Any) -> list[Any]:
    return list(field.blind_indexes.values()) if isinstance(field, EncryptedField) else []


def _tag_all(editor: Any, index: BlindIndexField) -> None:
    collection = editor.get_collection(index.model._meta.db_table)
    collection.update_many({}, [_tagging(index, editor.connection)])


def _tagging(index: Any, connection: Any) -> dict[str, Any]:
    """Return the update stage that computes the blind index tag from the encrypted value."""
    return {"$set": {index.column: compat.expression_of(index.model, index.expression, connection)}}
