"""What the models say about the ids of persons: where they come from, and which ones can exist.

This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from django.core.exceptions import ValidationError
from django.db.models import AutoField, IntegerField

from django_outbox.encryption.exceptions import InvalidSubject
from django_outbox.encryption.guards.queries import label_of
from django_outbox.encryption.subjects import Subject, subject_column


def origin_of(column: Any) -> Any:
    """Return the field whose values the column holds: the end of its foreign keys, or itself."""
    return [column, *(each.target_field for each in _relations(column))][-1]


def _relations(column: Any) -> Iterator[Any]:
    while column.is_relation and not isinstance(column.remote_field.model, str):
        yield column
        column = column.target_field


def generates_ids(field: Any) -> bool:
    """Return whether each new row of this encrypted field's model is meant to be a new person.

    That is so if a function, such as ``uuid4``, is the default of the column with the id. A history
    table copies that default, but has many rows for one person.
    """
    column = subject_column(field)
    is_generated = column.has_default() and callable(column.default)
    return is_generated and not column.is_relation and field.original_model is None


def is_unique(column: Any) -> bool:
    """Return whether the column is unique by itself, through its option or a constraint."""
    constraints = column.model._meta.total_unique_constraints
    return bool(column.unique) or any(tuple(each.fields) == (column.name,) for each in constraints)


def conflicts(fields: Sequence[Any]) -> Iterator[tuple[Any, str]]:
    """Yield each field whose foreign key holds another id than the other fields of its kind use.

    ``fields`` are encrypted fields with the same kind of subject. Each result comes with a text
    that explains the conflict.
    """
    for field in fields:
        column = subject_column(field)
        if column.is_relation and (text := conflict(column, fields)):
            yield field, text


def conflict(column: Any, fields: Sequence[Any]) -> str | None:
    """Explain why the column holds another id of a person than these fields use, or return None.

    The column is a foreign key, or the unique id of its own row.
    """
    other = _conflicting(column, fields)
    return other and (
        f"identifies a {other.subject[0]} by {label_of(origin_of(column))}, but"
        f" {label_of(other)} does so by {label_of(origin_of(subject_column(other)))}."
    )


#: How to resolve what ``conflicts()`` reports.
USE_ONE_ID = (
    "Use the same id everywhere, for example with the foreign key's to_field, and run"
    " outbox_reencrypt. If these are different kinds of person, give the kinds different names."
)


def _conflicting(column: Any, fields: Sequence[Any]) -> Any:
    origin = origin_of(column)
    origins = {each: origin_of(subject_column(each)) for each in fields}
    referred = [each.related_model._meta.concrete_model for each in _relations(column)]
    for model in referred or [column.model]:
        # The model may also name other persons, such as a guardian, so one match is enough.
        own = [f for f in fields if issubclass(f.model, model) or issubclass(model, f.model)]
        if own and not any(_is_same(origin, origins[each]) for each in own):
            return own[0]
    for field, other in origins.items():
        # Two sequences give the same number to different persons.
        are_sequences = isinstance(origin, AutoField) and isinstance(other, AutoField)
        is_same_table = other.model is origin.model and subject_column(field).is_relation
        if not _is_same(origin, other) and (are_sequences or is_same_table):
            return field
    return None


def _is_same(one: Any, other: Any) -> bool:
    """Return whether two fields are one column, which an unmanaged model may declare again."""
    return (one.model._meta.db_table, one.column) == (other.model._meta.db_table, other.column)


def spellings(column: Any, subject: Subject) -> list[Any]:
    """Return the forms in which the column may store this person's id, to search for them.

    For example, a UUID may be in upper or lower case, with or without hyphens. The list is empty
    if the column cannot hold the id.
    """
    bare, origin = subject.id.replace("-", ""), origin_of(column)
    values = []
    for text in {subject.id, subject.id.upper(), bare, bare.upper()}:
        with suppress(ValidationError, InvalidSubject):
            value = column.to_python(text)
            is_too_big = isinstance(origin, IntegerField) and not -(2**63) <= value < 2**63
            if Subject(subject.kind, value) == subject and not is_too_big:
                values.append(value)
    return values


def can_hold(column: Any, subject: Subject) -> bool:
    """Return whether the person's id is a valid value of the column, including its length."""
    for value in spellings(column, subject):
        with suppress(ValidationError):
            origin_of(column).run_validators(value)
            return True
    return False
