"""Find the rows that hold values of persons whose keys are erased.

Restoring one table or one tenant brings such rows back without changing the table of keys, so
comparing that table with the journal does not show them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from django.db.models import F, QuerySet

from django_outbox.encryption import crypto
from django_outbox.encryption.erasure import ids
from django_outbox.encryption.erasure import keys as subject_keys
from django_outbox.encryption.erasure.columns import (
    may_be_of_other_tenant,
    named_subject,
    subject_fields,
)
from django_outbox.encryption.erasure.fields import is_empty
from django_outbox.encryption.erasure.keys import RETIRED, family_of
from django_outbox.encryption.erasure.reading import rows_with_keys
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.fields import column_text
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.keys.persons import in_chunks, key_rows, rows_by_id
from django_outbox.encryption.masking import opened_values
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.locations import in_tenant, table_identity
from django_outbox.encryption.scanning.views import shows_another_field
from django_outbox.encryption.subjects import Subject, subject_column
from django_outbox.foundation.orm.tables import all_rows, has_table


@dataclass(frozen=True, slots=True)
class Leftover:
    """An erasure that has to be repeated, although its keys are erased."""

    #: The tenant in which to repeat it. It differs from that of the keys if a tenant that was
    #: restored, renamed or cloned has values under the keys of its former name.
    tenant: str
    #: One family of erased keys, oldest first.
    keys: list[SubjectKey]


class _Erased:
    """The erased keys in one table of keys."""

    def __init__(self, using: str) -> None:
        self.rows = key_rows(using).filter(wrapped="")
        self.families = defaultdict[str, list[SubjectKey]](list)
        for row in self.rows.order_by("generation"):
            self.families[family_of(row.id)].append(row)
        digests = {row.digest for family in self.families.values() for row in family}
        #: The newest key of each person who has not come back, by tenant and subject.
        self.persons = defaultdict[str, dict[Subject, SubjectKey]](dict)
        #: The erased persons of the deleted tenants that had a name, in case one was restored.
        self.former = defaultdict[str, set[Subject]](set)
        for row in subject_keys.newest_rows(digests, using).values():
            if not row.wrapped and row.digest != row.id:
                self.persons[row.tenant][Subject.of(row.subject)] = row
                if RETIRED in row.tenant:
                    self.former[row.tenant.rpartition(RETIRED)[0]].add(Subject.of(row.subject))


def _in_each(tenants: Iterable[str | None]) -> Iterator[tuple[str, str, _Erased]]:
    """Yield the name, the database and the erased keys of each tenant that can see erased keys."""
    tables: dict[tuple[str, ...], _Erased] = {}
    for tenant in tenants:
        with in_tenant(tenant):
            using = subject_keys.keys_alias()
            if not subject_keys.has_keys(using):
                continue
            if (table := table_identity(SubjectKey, using)) not in tables:
                tables[table] = _Erased(using)
        if tables[table].families:
            yield tenant or "", using, tables[table]


def every_erasure(tenants: Iterable[str | None]) -> list[Leftover]:
    """Return the erasure of each person of these tenants who has not come back."""
    return [
        Leftover(tenant, erased.families[family_of(row.id)])
        for tenant, _, erased in _in_each(tenants)
        for row in erased.persons[tenant].values()
    ]


def find(tenants: Iterable[str | None], *, scan: bool) -> list[Leftover]:
    """Return the erasures of which the tables of these tenants have values left.

    Rows are looked up by the ids of erased persons. With ``scan``, each table is also read in full,
    to find the values that use an erased key in a row with another id or none.
    """
    found: dict[tuple[str, str], Leftover] = {}
    scanned: set[tuple[Any, bool, tuple[str, ...]]] = set()
    for tenant, using, erased in _in_each(tenants):
        with in_tenant(tenant or None):
            for field in subject_fields():
                if not has_table(field.model, using) or shows_another_field(field, using):
                    continue
                is_shared = may_be_of_other_tenant(field.model)
                persons = [*erased.persons[tenant], *(() if is_shared else erased.former[tenant])]
                selections = list(_with_ids(field, persons, using))
                table = field, is_shared, table_identity(field.model, using)
                if scan and table not in scanned:
                    scanned.add(table)
                    selections.append(rows_with_keys(field, erased.rows))
                for rows in selections:
                    for key in _erased_keys(field, rows, erased.persons[tenant]):
                        home, family = key.tenant if is_shared else tenant, family_of(key.id)
                        # A key that was erased after the list was read is not in it.
                        if keys := erased.families.get(family):
                            found[home, family] = Leftover(home, keys)
    return list(found.values())


def _with_ids(field: Any, persons: Iterable[Subject], using: str) -> Iterator[QuerySet[Any]]:
    column = subject_column(field)
    of_kind = (each for each in persons if each.kind == field.subject[0])
    for part in in_chunks({value for each in of_kind for value in ids.spellings(column, each)}):
        yield all_rows(field.model, using).filter(**{f"{column.attname}__in": part})


def _erased_keys(
    field: Any, rows: QuerySet[Any], persons: dict[Subject, SubjectKey]
) -> Iterator[SubjectKey]:
    """Yield a key of each erased person who has a value in these rows."""
    __traceback_hide__ = True  # A stored value may be in plaintext.
    stored = rows.alias(outbox_stored=stored_text(field)).filter(outbox_stored__isnull=False)
    selected = ("pk", stored_text(field), F(subject_column(field).attname))
    values = [
        (pk, crypto.subject_key_id(column_text(text)), named_subject(field, identifier))
        for pk, text, identifier in stored.exclude(outbox_stored=crypto.ERASED).values_list(
            *selected
        )
    ]
    keys = rows_by_id((key_id for _, key_id, _ in values), rows.db)
    is_shared = may_be_of_other_tenant(field.model)
    for pk, key_id, subject in values:
        key, person = keys.get(key_id), subject and persons.get(subject)
        is_theirs = person and (not is_shared or (key and key.tenant == person.tenant))
        if person and is_theirs and (key_id or not _is_default(field, rows.filter(pk=pk))):
            yield person
        if key and not key.wrapped:
            yield key


def _is_default(field: Any, row: QuerySet[Any]) -> bool:
    """Return whether the value is one that ``update()`` or a migration gives to everybody."""
    __traceback_hide__ = True
    with suppress(EncryptionError), opened_values():
        value = row.values_list(field.name, flat=True).first()
        return is_empty(value) or bool(value == field.get_default())
    return False
