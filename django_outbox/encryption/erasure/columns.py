"""Find, erase and export one person's values in the columns of models."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from typing import Any, NamedTuple

from django.apps import apps
from django.contrib.auth import get_user_model
from django.db import connections, router, transaction
from django.db.models import AutoField, CharField, F, Model, Q, QuerySet, TextField
from django.db.models.lookups import Contains, Exact
from django.utils.translation import gettext, gettext_noop

from django_outbox.encryption import crypto
from django_outbox.encryption.blind_index import BlindIndexField
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.erasure import history, ids, moves, owners
from django_outbox.encryption.erasure.fields import subject_named
from django_outbox.encryption.erasure.keys import RETIRED, database_problem
from django_outbox.encryption.erasure.places import Erasure, Person
from django_outbox.encryption.exceptions import (
    EncryptionError,
    ErasureRefused,
    InvalidSubject,
    KeyDestroyed,
    KeyringError,
    SubjectErased,
    UnknownKey,
)
from django_outbox.encryption.fields import column_text, encrypted_fields
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.keys.persons import (
    active_tenant,
    in_chunks,
    key_rows,
    rows_by_id,
    secret_of,
)
from django_outbox.encryption.masking import opened_values
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.other_packages.event_tables import is_filled_by_trigger
from django_outbox.encryption.scanning.locations import has_hidden_rows, in_tenant
from django_outbox.encryption.scanning.views import shows_another_field
from django_outbox.encryption.shards import shard_aliases
from django_outbox.encryption.subjects import Erased, Subject, has_uuid, subject_column
from django_outbox.foundation.orm.tables import all_rows, has_table
from django_outbox.foundation.orm.tenancy import detected

#: The name in ``Erasure.not_reached`` for the keys of other persons that encrypted erased values.
OTHER_KEYS = gettext_noop("other keys")
#: The maximum number of persons or rows that a message lists.
_NAMED = 20


class _Owner(Enum):
    #: The row has the person's id.
    PERSON = auto()
    #: The value is encrypted with the person's key, and its row has lost its id or has a placeholder's.
    ORPHAN = auto()
    #: The value is encrypted with the person's key, but its row now has another person's id, or its
    #: field no longer names this kind of subject.
    OTHER = auto()
    #: The row's id is spelt differently, but the database treats it as equal to the person's id.
    SIMILAR = auto()
    #: The row has the person's id, but tenants share the table and nothing shows to which tenant
    #: the value belongs.
    UNKNOWN = auto()


class _Value(NamedTuple):
    pk: Any
    owner: _Owner
    #: Whether the column holds something else than NULL or the marker for erased values.
    is_set: bool
    #: The per-person key that encrypts the value, if one does.
    key: SubjectKey | None

    def is_readable(self) -> bool:
        """Return whether erasing the value would destroy anything."""
        __traceback_hide__ = True
        try:
            return self.is_set and (self.key is None or bool(secret_of(self.key)))
        except SubjectErased, KeyDestroyed, UnknownKey:
            return False
        except EncryptionError:
            return True  # The keyring may be repaired.


#: The values that concern a person, by encrypted field.
_Found = dict[Any, list[_Value]]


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
        ``ErasureRefused``, before anything is changed, if it is not certain whose the values are.
        """
        fields = [*_fields_for(person), *_other_fields(person)]
        views = [each for each in fields if shows_another_field(each, person.using)]
        found = {f: _values(f, person, lock=not report.dry_run) for f in fields if f not in views}
        # Repeating an erasure needs no decision if nothing readable is left.
        if not person.is_erased or any(v.is_readable() for each in found.values() for v in each):
            _refuse_ambiguous_id(person, found, ErasureRefused)
        if not person.is_erased:
            _refuse_values_of_others(person, found)
        _refuse_other_spellings(person, found, had_key=report.had_key)
        for field in sorted(found, key=is_filled_by_trigger):
            if is_filled_by_trigger(field) and not report.dry_run:
                # Erasing the tracked rows has added events, which copy the values of that moment.
                found[field] = _values(field, person, lock=True)
            values = found[field]
            pks = [each.pk for each in _of(values, _Owner.PERSON, _Owner.ORPHAN) if each.is_set]
            pks += [
                each.pk
                for each in _of(values, _Owner.OTHER)
                if not (each.is_readable() and (report.dry_run or _move(field, each.pk, person)))
            ]
            for part in in_chunks(() if report.dry_run else pks):
                rows = all_rows(field.model, person.using).filter(pk__in=part)
                rows.update(**{field.name: Erased()})
            if pks:
                report.erased[label_of(field)] = len(pks)
            if _is_of_kind(field, person):
                report.not_reached |= _not_reached(field, values, person)
        report.not_reached |= _other_keys(person, found)
        for label, text in _moved_away(person).items():
            report.not_reached[label] = f"{report.not_reached.get(label, '')} {text}".lstrip()
        if not report.dry_run:
            report.not_reached |= _left_in_views(person, views)
            tagged = [each for each in found if each.blind_indexes and _is_of_kind(each, person)]
            if tagged and report.had_key:
                _erase_late_values_on_commit(tagged, person)

    def export(self, person: Person) -> dict[str, list[Any]]:
        """Return the person's rows by model, without the fields that belong to other persons."""
        __traceback_hide__ = True
        found = {each: _values(each, person) for each in _fields_for(person)}
        stored = {f: each for f, each in found.items() if not shows_another_field(f, person.using)}
        _refuse_ambiguous_id(person, stored, InvalidSubject)
        rows: dict[type[Model], dict[Any, set[Any]]] = defaultdict(lambda: defaultdict(set))
        for field, values in found.items():
            for value in _of(values, _Owner.PERSON, _Owner.ORPHAN):
                rows[field.model][value.pk].add(field)
        return {model._meta.label: list(_rows(model, own, person)) for model, own in rows.items()}


def _erase_late_values_on_commit(fields: list[Any], person: Person) -> None:
    """Remove the blind index tags of the values that are saved while the erasure runs.

    Such a write has read the key before it was destroyed, and may be waiting for its row. If writes locked
    the key instead, they could deadlock with the erasure, which locks the key before the rows.
    """
    tenant = active_tenant()

    def erase_late_values() -> None:
        with in_tenant(tenant or None):
            for field in fields:
                own = _rows_with_id(subject_column(field), person).values_list("pk", flat=True)
                for part in in_chunks(own):
                    rows = all_rows(field.model, person.using).filter(pk__in=part)
                    with transaction.atomic(using=person.using):
                        list(_locked(rows.order_by("pk")).values_list("pk"))
                        rows.filter(_uses_key(field, person)).update(**{field.name: Erased()})

    # The erasure is committed by then, so an error is only logged.
    transaction.on_commit(erase_late_values, using=person.using, robust=True)


def _locked(rows: QuerySet[Any]) -> QuerySet[Any]:
    no_key = connections[rows.db].features.has_select_for_no_key_update
    return rows.select_for_update(no_key=no_key)


def texts_of(person: Person) -> Iterator[str]:
    """Yield the person's readable values in text fields, including those of history tables."""
    __traceback_hide__ = True
    for field in _fields_for(person):
        if not isinstance(field, CharField | TextField):
            continue
        values = _of(_values(field, person), _Owner.PERSON, _Owner.ORPHAN)
        for part in in_chunks(each.pk for each in values if each.is_readable()):
            rows = all_rows(field.model, person.using).filter(pk__in=part)
            for raw in rows.values_list(stored_text(field), flat=True):
                yield from _text_in(field, column_text(raw or ""), person.using)


def _text_in(field: Any, raw: str, using: str) -> list[str]:
    __traceback_hide__ = True
    try:
        if field.is_clear(raw, using):
            return [str(field.read_plaintext(raw))]
        return [field.decrypt(raw, keyring(), using).decode(errors="replace")]
    except KeyringError:
        raise  # After the erasure, nothing could find the person's mail any more.
    except EncryptionError:
        return []


def has_own_row(person: Person) -> bool:
    """Return whether the person's id is in a table with one row for each person, such as the users."""
    for field in _fields_for(person):
        origin = ids.origin_of(subject_column(field))
        if origin.model is field.model and may_be_of_other_tenant(field.model):
            continue  # Only the key of a value shows which tenant's person the row is.
        if ids.is_unique(origin) and _rows_with_id(origin, person).exists():
            return True
    return False


def has_id_from_sequence(person: Person) -> bool:
    """Return whether the database generates the ids of this kind of person, as it does for ``auth.User``."""
    origins = (ids.origin_of(subject_column(field)) for field in _fields_for(person))
    return any(isinstance(each, AutoField) for each in origins)


def rows_of(person: Person) -> Iterator[QuerySet[Any]]:
    """Yield the rows that have the person's id, for each column that can hold it."""
    columns = {subject_column(field) for field in _fields_for(person)}
    columns |= set(map(ids.origin_of, columns))
    return (_rows_with_id(each, person) for each in columns)


def has_rows(person: Person) -> bool:
    """Return whether any row has the person's id."""
    return any(rows.exists() for rows in rows_of(person))


def lacks_rows(person: Person) -> bool:
    """Return whether fields name this kind of person, but no row has the person's id."""
    return any(_fields_for(person)) and not has_rows(person)


def has_erased_values(person: Person) -> bool:
    """Return whether a row with the person's id has been through an erasure."""
    return any(
        _rows_with_id(subject_column(field), person)
        .filter(Exact(stored_text(field), crypto.ERASED))
        .exists()
        for field in _fields_for(person)
        if subject_column(field).model is field.model
    )


def _rows_with_id(column: Any, person: Person) -> QuerySet[Any]:
    rows = all_rows(column.model, person.using)
    if not has_table(column.model, person.using):
        return rows.none()
    return rows.filter(**{f"{column.attname}__in": ids.spellings(column, person.subject)})


def is_password(model: type[Model], field: Any) -> bool:
    """Return whether the model's field holds the hash of a user's password."""
    is_user = apps.is_installed("django.contrib.auth") and issubclass(model, get_user_model())
    return is_user and field.name == "password"


def refuse_impossible_id(subject: Subject) -> None:
    """Raise ``InvalidSubject`` if fields name this kind of person, but none can have this id."""
    fields = sorted(subject_fields(), key=lambda each: each.original_model is not None)
    columns = [subject_column(each) for each in fields if each.subject[0] == subject.kind]
    if columns and not any(ids.can_hold(each, subject) for each in columns):
        origin = ids.origin_of(columns[0])
        raise InvalidSubject(
            f"No {subject.kind} can have this id. Pass the value of"
            f" {label_of(origin)}, which is a {type(origin).__name__}."
        )


# Finding the values.


def _is_of_kind(field: Any, person: Person) -> bool:
    return field.subject is not None and field.subject[0] == person.subject.kind


def _fields_for(person: Person) -> Iterator[Any]:
    for field in subject_fields():
        # With a schema for each tenant, a table may exist only in other schemas. A test database
        # lacks the tables of unmanaged models.
        is_expected = field.model._meta.managed and detected() is None
        if person.using in shard_aliases():
            is_expected &= router.allow_migrate_model(person.using, field.model)
        if _is_of_kind(field, person) and (is_expected or has_table(field.model, person.using)):
            yield field


def _other_fields(person: Person) -> Iterator[Any]:
    """Yield the other encrypted fields, which may have named this kind of subject in the past."""
    by_model = defaultdict(list)
    for field in encrypted_fields() if person.key_ids else ():
        if not _is_of_kind(field, person):
            by_model[field.model].append(field)
    for model, fields in by_model.items():
        if not database_problem(router.db_for_write(model)) and has_table(model, person.using):
            # One scan of the table is enough to rule out all of its fields.
            uses_key = Q(*(_uses_key(each, person) for each in fields), _connector=Q.OR)
            if all_rows(model, person.using).filter(uses_key).exists():
                yield from fields


def _uses_key(field: Any, person: Person) -> Q:
    condition = Q(pk__in=[])
    for key_id in person.key_ids:
        condition |= Q(Contains(stored_text(field), f"{crypto.SUBJECT_PREFIX}{key_id}."))
    return condition


def _values(field: Any, person: Person, *, lock: bool = False) -> list[_Value]:
    """Return the field's values that use the person's key, or whose row has the person's id."""
    __traceback_hide__ = True  # A stored value may be in plaintext.
    condition, name = _uses_key(field, person), "pk"
    if _is_of_kind(field, person):
        name = (column := subject_column(field)).attname
        if person.is_current:
            condition |= Q(**{f"{name}__in": ids.spellings(column, person.subject)})
    rows = all_rows(field.model, person.using).filter(condition).order_by("pk")
    selected = ("pk", stored_text(field), F(name))  # Django 5.2 would drop a repeated "pk".
    if lock:
        # Wait for transactions that are moving a row to somebody else, and read what they wrote.
        # The scan itself takes no locks, because MySQL would lock every row that it reads.
        locked = _locked(rows).values_list(*selected)
        parts = in_chunks(rows.values_list("pk", flat=True))
        read = [row for part in parts for row in locked.filter(pk__in=part)]
    else:
        read = list(rows.values_list(*selected))
    key_ids = [crypto.subject_key_id(column_text(text or "")) for _, text, _ in read]
    keys = rows_by_id(key_ids, person.using)
    return [
        _Value(pk, owner, text not in (None, crypto.ERASED), keys.get(key_id))
        for (pk, text, identifier), key_id in zip(read, key_ids, strict=True)
        if (owner := _owner(field, person, identifier, key_id, keys.get(key_id)))
    ]


def _owner(
    field: Any, person: Person, identifier: Any, key_id: str | None, key: SubjectKey | None
) -> _Owner | None:
    if not _is_of_kind(field, person):
        return _Owner.OTHER
    named = named_subject(field, identifier)
    if key_id in person.key_ids:
        if named and owners.is_left_to_placeholder(field, person.subject, named, person.using):
            return _Owner.ORPHAN
        return {person.subject: _Owner.PERSON, None: _Owner.ORPHAN}.get(named, _Owner.OTHER)
    tenant = None if key is None else key.tenant
    is_ours = tenant == person.tenant or not may_be_of_other_tenant(field.model)
    if not is_ours and tenant:
        return None
    if named != person.subject:
        return _Owner.SIMILAR
    return _Owner.PERSON if is_ours else _Owner.UNKNOWN


def _of(values: list[_Value], *owners: _Owner) -> list[_Value]:
    return [each for each in values if each.owner in owners]


# Doubts about whose the values are.


def _refuse_ambiguous_id(
    person: Person, found: _Found, error: type[ErasureRefused | InvalidSubject]
) -> None:
    fields = [each for each in found if _is_of_kind(each, person)]
    for field, text in ids.conflicts(fields):
        raise error(f"{text} {ids.USE_ONE_ID}", place=label_of(field))
    for field in filter(history.copies_generated_ids, fields):
        pks = {each.pk for each in _of(found[field], _Owner.PERSON) if each.is_readable()}
        if history.includes_others(field, pks, person.subject, person.using):
            raise error(
                f"history rows have the id of {person.subject}, but the row that they copy now has"
                " another id. Give them the id of that row with update(), and run outbox_reencrypt.",
                place=label_of(subject_column(field)),
            )
    holders = defaultdict[Any, set[Any]](set)
    for field in filter(ids.generates_ids, fields):
        holders[subject_column(field)] |= {each.pk for each in _of(found[field], _Owner.PERSON)}
    if any(pks and ids.is_unique(column) for column, pks in holders.items()):
        return  # This row is the person, so other tables only refer to them.
    for column, pks in holders.items():
        if len(pks) > 1:
            raise error(
                f"{len(pks):,} rows have the id of {person.subject}, so it may stand for several"
                " persons. If the rows are versions of one person or only refer to them, keep their"
                " ids and remove this column's default. If they are different persons, as after a"
                " migration or a copy, give each row its own id, run outbox_reencrypt, and add"
                " unique=True.",
                place=label_of(column),
            )


def _refuse_values_of_others(person: Person, found: _Found) -> None:
    for field, values in found.items():
        if others := _of(values, _Owner.OTHER):
            if _is_of_kind(field, person):
                why = "its row belongs to another person"
                advice = (
                    "If the values now describe that person, run outbox_reencrypt first, which"
                    " encrypts each value with the key of the person in its row."
                )
                if owners.on_delete_of(field):
                    advice = (
                        "If on_delete gave the rows to a placeholder, do NOT re-encrypt them, because"
                        f" the values would survive. Run update({field.name}=Erased()) on the rows"
                        f" {_listed([each.pk for each in others])}, and erase again. {advice}"
                    )
                else:
                    advice += (
                        f" If that is only a placeholder, run update({field.name}=Erased()) on the"
                        " rows instead."
                    )
            else:
                why = "the field no longer names this kind of subject"
                advice = (
                    "Run outbox_reencrypt first, which moves each value to the key that the field"
                    f" now uses{', if its row has the id of a person' if field.subject else ''}."
                )
            raise ErasureRefused(
                f"is encrypted with the key of {person.subject}, but {why} ({len(others):,} such"
                f" rows). {advice}",
                place=label_of(field),
                pk=others[0].pk,
            )


def _refuse_other_spellings(person: Person, found: _Found, *, had_key: bool) -> None:
    """Refuse if rows spell the id differently, and are likely to mean the same person.

    In a column that is neither unique nor a foreign key, ``a`` and ``A`` can be two persons.
    """
    for field, values in found.items():
        if similar := [each for each in _of(values, _Owner.SIMILAR) if each.is_readable()]:
            column = subject_column(field)
            if column.is_relation or column.unique or not (had_key or person.is_erased):
                raise ErasureRefused(
                    f"the database treats this id as equal to that of {person.subject}, but it is"
                    f" spelt differently ({len(similar):,} such rows). Pass the id exactly as the"
                    " person's own row has it. If you did, give these rows that spelling and run"
                    " outbox_reencrypt.",
                    place=label_of(column),
                    pk=similar[0].pk,
                )


def _move(field: Any, pk: Any, person: Person) -> bool:
    """Encrypt somebody else's value with the key that it should have, and return whether it could.

    A restore can bring back such a value although it was re-encrypted before the erasure.
    """
    __traceback_hide__ = True
    rows = all_rows(field.model, person.using)
    try:
        with transaction.atomic(using=person.using), opened_values():
            rows.bulk_update([rows.only(field.name).get(pk=pk)], [field.name])
    except SubjectErased:
        return False
    return True


# The report.


def _not_reached(field: Any, values: list[_Value], person: Person) -> dict[str, str]:
    notes, column = {}, subject_column(field)
    if unknown := [each for each in _of(values, _Owner.UNKNOWN) if each.is_set]:
        notes[label_of(field)] = gettext(
            "%(count)s values in rows with this id are not encrypted with a key of"
            " any tenant's person, so they may belong to another tenant. Save those rows"
            " again while their tenant is active."
        ) % {"count": f"{len(unknown):,}"}
    if any(each.is_set for each in _of(values, _Owner.SIMILAR)):
        notes[label_of(column)] = gettext(
            "Some rows spell this id differently, for example in another letter case. They count as"
            " another person, and keep their values."
        )
    if not ids.spellings(column, person.subject):
        notes[label_of(column)] = gettext(
            "This column cannot hold the id. If it has another id of the person, erase that too."
        )
    if (
        person.is_current
        and history.copies_generated_ids(field)
        and history.has_values_under_other_ids(field, person.subject, person.using)
    ):
        notes[label_of(column)] = gettext(
            "Some history rows of the person's row have another id, and keep their values. If they"
            " describe this person, give them this id and repeat the erasure."
        )
    if has_hidden_rows(field.model, person.using):
        notes[field.model._meta.label] = gettext(
            "Row-level security may hide rows. Their blind index tags stay until"
            " outbox_reencrypt runs as a user who sees them."
        )
    return notes


def _left_in_views(person: Person, views: list[Any]) -> dict[str, str]:
    text = gettext(
        "This view still has values or blind index tags of the person. If it is materialised,"
        " refresh it."
    )
    return {label_of(f): text for f in views if any(each.is_set for each in _values(f, person))}


def _other_keys(person: Person, found: _Found) -> dict[str, str]:
    # A tenant that was renamed, restored or cloned has values under the keys of its former name.
    keys = [v.key for values in found.values() for v in _of(values, _Owner.PERSON) if v.key]
    if person.tenant and has_uuid(person.subject):
        former = {"subject": str(person.subject), "tenant__startswith": person.tenant + RETIRED}
        keys += key_rows(person.using).filter(**former)
    keys += moves.former_keys({*person.key_ids, *(key.id for key in keys)}, person.using)
    others = _owners([key for key in keys if key.wrapped], person)
    text = gettext(
        "Values in the person's rows were encrypted with the keys of %(subjects)s, for example"
        " before a merge. Their copies stay readable. If that is the same person, erase them too."
    ) % {"subjects": others}
    if RETIRED in others:
        text += " " + gettext("For a retired tenant, pass --deleted-tenant to outbox_erase.")
    return {OTHER_KEYS: text} if others else {}


def _moved_away(person: Person) -> dict[str, str]:
    text = gettext(
        "outbox_reencrypt has moved values from this person's key to the keys of %(subjects)s, so"
        " they stay readable. If those rows still describe this person, for example because"
        " on_delete gave them to a placeholder, overwrite the values with Erased()."
    )
    later = moves.later_keys(person.key_ids, person.using)
    listed = {label: _owners(keys, person) for label, keys in later.items()}
    return {label: text % {"subjects": names} for label, names in listed.items() if names}


def _owners(keys: list[SubjectKey], person: Person) -> str:
    """List the owners of these keys, except the person."""
    names = {
        key.subject
        if key.tenant in ("", person.tenant)
        else f"{key.subject} of the tenant {key.tenant}"
        for key in keys
    }
    return _listed(sorted(names - {str(person.subject)}))


def _listed(items: list[Any]) -> str:
    return ", ".join(map(str, items[:_NAMED])) + (", …" if items[_NAMED:] else "")


def _rows(model: type[Model], own: dict[Any, set[Any]], person: Person) -> Iterator[dict[str, Any]]:
    __traceback_hide__ = True
    general = [
        each.attname
        for each in model._meta.concrete_fields
        if not isinstance(each, BlindIndexField)
        and not (hasattr(each, "is_encrypted") and getattr(each, "subject", None))
        and not is_password(model, each)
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
