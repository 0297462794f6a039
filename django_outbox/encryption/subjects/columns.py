"""Find, erase and export one person's values in the columns of models."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from typing import Any, NamedTuple

from django.apps import apps
from django.contrib.auth import get_user_model
from django.core.exceptions import ValidationError
from django.db.models import Model, Q
from django.db.models.lookups import Contains
from django.utils.translation import gettext

from django_outbox.encryption import crypto
from django_outbox.encryption.blind_index import BlindIndexField
from django_outbox.encryption.erasure.places import Erasure, Person
from django_outbox.encryption.exceptions import ErasureRefused, InvalidSubject
from django_outbox.encryption.fields import encrypted_fields
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.masking import opened_values
from django_outbox.encryption.scanning.locations import all_rows, has_hidden_rows, has_table
from django_outbox.encryption.subjects import Erased, Subject
from django_outbox.encryption.subjects.fields import subject_column, subject_named
from django_outbox.encryption.subjects.keys import in_chunks, key_rows
from django_outbox.encryption.tenancy import detected


class _Owner(Enum):
    #: The value belongs to the person.
    PERSON = auto()
    #: The value is encrypted with the person's key, but its row now has another person's id.
    OTHER = auto()
    #: The row has the person's id, but tenants share the table and nothing shows to which tenant
    #: the value belongs.
    UNKNOWN = auto()


class _Value(NamedTuple):
    pk: Any
    stored: str | None
    owner: _Owner


def subject_fields() -> list[Any]:
    """Return every encrypted field in the project that has the ``subject`` option."""
    return [each for each in encrypted_fields() if each.subject is not None]


def may_be_of_other_tenant(model: type[Model]) -> bool:
    """Return whether this table can hold rows of other tenants than the active one."""
    hook = detected()
    return hook is not None and (hook.current() is None or hook.is_shared(model))


def named_subject(field: Any, identifier: Any) -> Subject | None:
    """Return the ``Subject`` who owns a value of the encrypted ``field``.

    ``identifier`` is the person's id, from the column that the field's ``subject`` option names.
    Return None if the id is empty or invalid.
    """
    with suppress(InvalidSubject):
        return subject_named(field, identifier)
    return None


class Columns:
    """Erases and exports a person's values in all model fields with the ``subject`` option.

    This includes the copies of those fields in history tables.
    """

    def erase(self, person: Person, report: Erasure) -> None:
        """Overwrite the person's values with the marker for erased values, and update the report.

        This also removes their blind index tags. A dry run only counts the values. Raise
        ``ErasureRefused`` if another person's row is encrypted with this person's key, unless that
        key is already erased.
        """
        for field in _fields_for(person):
            label, by_owner = label_of(field), defaultdict[_Owner, list[Any]](list)
            for value in _values(field, person):
                if value.stored not in (None, crypto.ERASED):
                    by_owner[value.owner].append(value.pk)
            if by_owner[_Owner.OTHER] and not person.is_erased:
                raise ErasureRefused(
                    f"is encrypted with the key of {person.subject}, but its row belongs to another"
                    f" person ({len(by_owner[_Owner.OTHER]):,} such rows). Run outbox_reencrypt"
                    " first, which encrypts each value with the key of the person in its row.",
                    place=label,
                    pk=by_owner[_Owner.OTHER][0],
                )
            pks = [*by_owner[_Owner.PERSON], *by_owner[_Owner.OTHER]]
            for part in in_chunks(() if report.dry_run else pks):
                rows = all_rows(field.model, person.using).filter(pk__in=part)
                rows.update(**{field.name: Erased()})
            if pks:
                report.erased[label] = len(pks)
            if unknown := by_owner[_Owner.UNKNOWN]:
                report.not_reached[label] = gettext(
                    "%(count)s values in rows with this id are not encrypted with a key of"
                    " any tenant's person, so they may belong to another tenant. Save those rows"
                    " again while their tenant is active."
                ) % {"count": f"{len(unknown):,}"}
            if has_hidden_rows(field.model, person.using):
                report.not_reached[field.model._meta.label] = gettext(
                    "Row-level security may hide rows. Their blind index tags stay until"
                    " outbox_reencrypt runs as a user who sees them."
                )

    def export(self, person: Person) -> dict[str, list[Any]]:
        """Return the person's rows by model, without the fields that belong to other persons."""
        __traceback_hide__ = True
        found: dict[type[Model], dict[Any, set[Any]]] = defaultdict(lambda: defaultdict(set))
        for field in _fields_for(person):
            for value in _values(field, person):
                if value.owner is _Owner.PERSON:
                    found[field.model][value.pk].add(field)
        return {model._meta.label: list(_rows(model, own, person)) for model, own in found.items()}


def _fields_for(person: Person) -> Iterator[Any]:
    for field in subject_fields():
        # With a schema for each tenant, a table may exist only in other schemas.
        if field.subject[0] == person.subject.kind and (
            detected() is None or has_table(field.model, person.using)
        ):
            yield field


def _values(field: Any, person: Person) -> Iterator[_Value]:
    """Yield the field's values that use the person's key, or whose row has the person's id."""
    __traceback_hide__ = True  # A stored value may be in plaintext.
    column, stored = subject_column(field), stored_text(field)
    condition = Q(pk__in=[])
    for key_id in person.key_ids:
        condition |= Q(Contains(stored, f"{crypto.SUBJECT_PREFIX}{key_id}."))
    if person.is_current:
        condition |= Q(**{f"{column.attname}__in": _spellings(column, person.subject)})
    rows = all_rows(field.model, person.using).filter(condition).order_by("pk")
    found = list(rows.values_list("pk", stored, column.attname))
    is_shared, tenants = may_be_of_other_tenant(field.model), dict[str, str]()
    if is_shared:
        for part in in_chunks({crypto.subject_key_id(text or "") for _, text, _ in found}):
            tenants.update(key_rows(person.using).filter(pk__in=part).values_list("pk", "tenant"))
    for pk, text, identifier in found:
        named, key = named_subject(field, identifier), crypto.subject_key_id(text or "")
        tenant = tenants.get(key or "")
        if key in person.key_ids:
            yield _Value(
                pk, text, _Owner.PERSON if named in (None, person.subject) else _Owner.OTHER
            )
        elif named != person.subject:
            continue  # The database compares ids more loosely, for example without case.
        elif not is_shared or tenant == person.tenant:
            yield _Value(pk, text, _Owner.PERSON)
        elif not tenant:
            yield _Value(pk, text, _Owner.UNKNOWN)


def _spellings(column: Any, subject: Subject) -> list[Any]:
    """Return the forms in which the column may store this person's id, to search for them.

    For example, a UUID may be in upper or lower case, with or without hyphens.
    """
    bare = subject.id.replace("-", "")
    values = []
    for text in {subject.id, subject.id.upper(), bare, bare.upper()}:
        with suppress(ValidationError, InvalidSubject):
            if Subject(subject.kind, value := column.to_python(text)) == subject:
                values.append(value)
    return values


def _rows(model: type[Model], own: dict[Any, set[Any]], person: Person) -> Iterator[dict[str, Any]]:
    __traceback_hide__ = True
    is_user = apps.is_installed("django.contrib.auth") and issubclass(model, get_user_model())
    general = [
        each.attname
        for each in model._meta.concrete_fields
        if not isinstance(each, BlindIndexField)
        and not (hasattr(each, "is_encrypted") and getattr(each, "subject", None))
        and not (is_user and each.name == "password")
    ]
    by_fields: dict[frozenset[Any], list[Any]] = defaultdict(list)
    for pk, fields in own.items():
        by_fields[frozenset(fields)].append(pk)
    for selected, pks in by_fields.items():
        names = [*general, *(each.attname for each in sorted(selected))]
        for part in in_chunks(pks):
            with opened_values():
                rows = list(
                    all_rows(model, person.using).filter(pk__in=part).order_by("pk").values(*names)
                )
            for row in rows:
                yield {k: None if isinstance(v, Erased) else v for k, v in row.items()}
