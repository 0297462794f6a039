"""Find the rows that refer to a person and hold text that the person's key does not encrypt.

An erasure leaves such text alone, so its report names the models. No value is read.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.core.exceptions import ValidationError
from django.db import DatabaseError, router, transaction
from django.db.models import Model, Q, QuerySet, TextField
from django.db.models.functions import Cast
from django.db.models.lookups import In, IsNull
from django.utils.translation import gettext

from django_outbox.encryption import crypto
from django_outbox.encryption.blind_index import BlindIndexField
from django_outbox.encryption.erasure import ids
from django_outbox.encryption.erasure.columns import is_password, subject_fields
from django_outbox.encryption.erasure.places import Erasure, Person
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.subjects import subject_column
from django_outbox.foundation.orm.tables import all_rows, database_identity, has_table
from django_outbox.foundation.orm.tenancy import detected

_TEXT_TYPES = {
    *("CharField", "TextField", "SlugField", "FileField", "FilePathField"),
    *("GenericIPAddressField", "JSONField", "ArrayField", "HStoreField"),
}
_EMPTY = ["", "{}", "[]", "null", crypto.ERASED]
_CASCADES = {"CASCADE", "DB_CASCADE"}
#: How many foreign keys may lie between a row and the person.
_DEPTH = 3


def report_uncovered(person: Person, report: Erasure) -> None:
    """Name in the report the models that keep text about the person."""
    report.uncovered = uncovered(person)
    if report.dry_run:
        text = gettext(
            "Rows that refer to the person have values in these fields, which the person's key does"
            " not encrypt: %(fields)s. They stay, unless a receiver of the erasure's signals clears"
            " them."
        )
    else:
        text = gettext(
            "Rows that refer to the person still have values in these fields, which the person's"
            " key does not encrypt: %(fields)s. Clear them if they are personal data."
        )
    for label, names in report.uncovered.items():
        notes = [report.not_reached.get(label), text % {"fields": ", ".join(names)}]
        report.not_reached[label] = " ".join(filter(None, notes))


def uncovered(person: Person) -> dict[str, list[str]]:
    """Return the names of the fields that keep text about the person, by the label of the model."""
    fields = [each for each in subject_fields() if each.subject[0] == person.subject.kind]
    columns = set(map(subject_column, fields))
    columns |= set(map(ids.origin_of, columns))
    found = defaultdict[str, set[str]](set)
    for rows in _referring(person, columns):
        texts = [f for f in rows.model._meta.concrete_fields if _is_text(f) and f not in columns]
        for field in _filled(rows, texts) if texts else ():
            found[field.model._meta.label].add(field.name)
    return {label: sorted(names) for label, names in sorted(found.items())}


def _is_text(field: Any) -> bool:
    if hasattr(field, "is_encrypted"):
        return field.subject is None
    if field.name == "pgh_label":  # django-pghistory stores the kind of event here.
        return False
    is_generic_key = any(
        getattr(f, "fk_field", "") == field.name for f in field.model._meta.private_fields
    )
    if field.is_relation or is_generic_key or field.choices or isinstance(field, BlindIndexField):
        return False
    return field.get_internal_type() in _TEXT_TYPES and not is_password(field.model, field)


def _referring(person: Person, columns: set[Any]) -> Iterator[QuerySet[Any]]:
    """Yield the rows that have the person's id in one of ``columns``, or that refer to those."""
    for column in columns:
        having = {f"{column.attname}__in": ids.spellings(column, person.subject)}
        rows = all_rows(column.model, person.using).filter(**having)
        yield rows
        is_own_row = ids.is_unique(column) or not column.is_relation
        yield from _children(rows, (column.model,), any_key=is_own_row)
        if is_own_row:
            yield from _generic_children(rows)


def _children(
    parents: QuerySet[Any], path: tuple[type[Model], ...], *, any_key: bool
) -> Iterator[QuerySet[Any]]:
    """Yield the rows with a foreign key to ``parents``, and the rows that are deleted with those."""
    for relation in parents.model._meta.get_fields(include_hidden=True):
        if relation.concrete or not relation.auto_created or relation.many_to_many:
            continue
        key, model = relation.field, relation.related_model
        is_part = getattr(relation.on_delete, "__name__", "") in _CASCADES or relation.one_to_one
        if model in path or not (any_key or is_part) or not key.concrete:
            continue
        having = {f"{key.attname}__in": parents.values(key.target_field.attname)}
        rows = all_rows(model, parents.db).filter(**having)
        yield rows
        if is_part and len(path) < _DEPTH:
            yield from _children(rows, (*path, model), any_key=False)


def _generic_children(parents: QuerySet[Any]) -> Iterator[QuerySet[Any]]:
    keys: list[Any] = [
        field
        for model in apps.get_models()
        for field in model._meta.private_fields
        if hasattr(field, "fk_field") and not model._meta.proxy
    ]
    if not keys or not has_table(parents.model, parents.db):
        return
    meta, pks = parents.model._meta, list(parents.values_list("pk", flat=True)[:100])
    for key in keys:
        having = {
            f"{key.ct_field}__app_label": meta.app_label,
            f"{key.ct_field}__model": meta.model_name,
        }
        try:
            yield all_rows(key.model, parents.db).filter(**having, **{f"{key.fk_field}__in": pks})
        except TypeError, ValueError, ValidationError:
            continue  # The column cannot hold such a primary key.


def _filled(rows: QuerySet[Any], fields: list[Any]) -> list[Any]:
    """Return the fields that have a value in one of the rows, or all if they cannot be read."""
    if database_identity(router.db_for_write(rows.model)) != database_identity(rows.db):
        return fields
    if not has_table(rows.model, rows.db):
        # A person outside the tenants may have rows in the tables of every tenant.
        hook = detected()
        return fields if hook and hook.current() is None and rows.model._meta.managed else []
    try:
        with transaction.atomic(using=rows.db):
            if not rows.exists():
                return []
            return [each for each in fields if rows.filter(_has_value(each)).exists()]
    except DatabaseError:  # For example, a migration is pending or a privilege is missing.
        return fields


def _has_value(field: Any) -> Q:
    text = stored_text(field) if hasattr(field, "is_encrypted") else Cast(field.name, TextField())
    return Q(IsNull(text, False)) & ~Q(In(text, _EMPTY))
