"""System checks for fields with the ``subject`` option, and for the erasure journal."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import Any

from django.core.checks import CheckMessage
from django.core.exceptions import FieldDoesNotExist, ImproperlyConfigured
from django.db import Error, router
from django.db.models import NOT_PROVIDED, AutoField, EmailField, GenericIPAddressField

from django_outbox.encryption import conf
from django_outbox.encryption.checks import finding
from django_outbox.encryption.erasure import ids, journal, leftovers, restores
from django_outbox.encryption.erasure import keys as subject_keys
from django_outbox.encryption.erasure.columns import subject_fields
from django_outbox.encryption.erasure.owners import unique_groups
from django_outbox.encryption.exceptions import JournalError
from django_outbox.encryption.guards.queries import label_of
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.locations import tenants_to_check
from django_outbox.encryption.scanning.survey import locations_of
from django_outbox.encryption.shards import in_shard, shard_aliases
from django_outbox.encryption.subjects import subject_column
from django_outbox.foundation.orm.tables import database_identity
from django_outbox.foundation.orm.tenancy import detected

_AGAIN = "Run: manage.py outbox_erase --again"
_RECIPE = 'See "Add a UUID to an existing table" in the guide "Erase a person".'


def check_subjects(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Check each field's ``subject`` option, and that an id stands for one person."""
    found = [message for field in subject_fields() for message in _check_field(field)]
    if not any(each.is_serious() for each in found):
        found += _check_kinds()
    return found


def _check_field(field: Any) -> Iterator[CheckMessage]:
    label, name = label_of(field), field.subject[1]
    try:
        column = subject_column(field)
    except FieldDoesNotExist:
        column = None
    if column not in field.model._meta.concrete_fields:
        text = f"{label}: subject names {name!r}, which is not a column of this model."
        hint = "Name the field that holds the person's id. A history table must copy that field."
        yield finding("E080", text, hint, field)
        return
    target = ids.origin_of(column)
    if hasattr(target, "is_encrypted") or isinstance(target, EmailField | GenericIPAddressField):
        text = f"{label}: subject names {name!r}, which is personal data and would never be erased."
        yield finding("E081", text, "Use an id that says nothing, such as a UUID.", field)
    is_numbered = isinstance(column, AutoField) and column.model is field.model
    is_computed = column.db_default is not NOT_PROVIDED and not column.has_default()
    if is_numbered or is_computed or column.generated:
        text = f"{label}: subject names {name!r}, which is not known before the row is inserted."
        hint = (
            "Name a UUIDField with default=uuid.uuid4 and unique=True. If the table has rows, a"
            f" plain migration gives all of them the same UUID. {_RECIPE}"
        )
        yield finding("E082", text, hint, field)
    if problem := subject_keys.database_problem(router.db_for_write(field.model)):
        hint = "A person's key must be created in the same SQL transaction as the value."
        yield finding("E083", f"{label} names a subject, but {problem}", hint, field)


def _check_kinds() -> Iterator[CheckMessage]:
    """Report models in which an id may stand for several persons, which ``erase()`` refuses."""
    for kind in sorted({each.subject[0] for each in subject_fields()}):
        fields = [each for each in subject_fields() if each.subject[0] == kind]
        # An erasure leaves out views, and an unmanaged model may be one.
        for field, text in ids.conflicts([each for each in fields if each.model._meta.managed]):
            text = f"{label_of(field)} {text} Nobody of this kind can be erased."
            yield finding("E095", text, ids.USE_ONE_ID, field)
        columns = dict.fromkeys(map(subject_column, filter(ids.generates_ids, fields)))
        for column in () if any(map(_is_unique, columns)) else columns:
            text = (
                f"{label_of(column)} generates the ids of persons, but is not unique. A migration"
                " or a copied row can give several persons the same id."
            )
            hint = (
                f"Add unique=True. {_RECIPE} If the rows are versions of a person or only refer to"
                " one, remove the column's default instead."
            )
            yield finding("W096", text, hint, column)


def _is_unique(column: Any) -> bool:
    """Return whether the column is unique, alone or together with others, such as the tenant."""
    return any(column.name in each for each in unique_groups(column.model._meta))


def check_journal(databases: Sequence[str] | None = None, **kwargs: Any) -> list[CheckMessage]:
    """Report erasures that a restore has undone, or that are missing from the erasure journal.

    This check runs only with ``check --database`` and ``migrate``.
    """
    if not databases or conf.settings_problems() or not conf.encryption_settings().erasure_journal:
        return []
    found: list[CheckMessage] = []
    home = subject_keys.keys_alias()
    for alias in dict.fromkeys([home, *(each for each in shard_aliases() if each in databases)]):
        with in_shard(alias):
            found += [each for each in _check_journal(databases) if each not in found]
    return found


def _check_journal(databases: Sequence[str]) -> list[CheckMessage]:
    if detected() is None and not _has_keys_in(databases, None):
        return []
    try:
        # The database of the keys that belong to no tenant stands for all tenants.
        is_checked = cache(
            lambda tenant: _has_keys_in(databases, None) or _has_keys_in(databases, tenant)
        )
        entries = [each for each in journal.entries() if is_checked(each.tenant)]
        own, foreign = restores.undone(entries)
        living = [each for each in own if each.is_living] or _with_data(own)
        unrecorded = _count_unrecorded(entries, databases)
    except JournalError as error:
        return [finding("E087", str(error), "Without the journal, a restore may go unnoticed.")]
    except Error:
        return []  # The database is down or not migrated, which other checks report.
    found = []
    # This is only a warning, because a write that races with an erasure leaves such a row too, and
    # must not stop migrate.
    if entries and (count := _count_leftovers(filter(is_checked, tenants_to_check()))):
        text = (
            f"{count:,} erased persons have values or blind index tags in rows again, probably"
            " because a table or a tenant was restored."
        )
        found.append(finding("W100", text, _AGAIN))
    if living:
        text = (
            f"{len(living):,} erased persons can be decrypted again, probably because a backup was"
            " restored."
        )
        hint = f"{_AGAIN}. If migrations are pending, first run: manage.py migrate --skip-checks"
        found.append(finding("E086", text, hint))
    if foreign:
        text = (
            f"The journal has {len(foreign):,} erasures that another database has written, such as"
            " a staging copy. They are not in effect in this database."
        )
        hint = "To see them and decide, run: manage.py outbox_erase --again --dry-run"
        found.append(finding("W090", text, hint))
    if unrecorded:
        text = f"{unrecorded:,} erasures are not in the journal, so a restore would undo them."
        found.append(finding("W089", text, f"Check the journal's storage. {_AGAIN}"))
    return found


def _has_keys_in(databases: Sequence[str], tenant: str | None) -> bool:
    with journal.in_tenant_if_known(tenant or ""):
        return database_identity(subject_keys.keys_alias()) in map(database_identity, databases)


def _count_leftovers(tenants: Iterable[str | None]) -> int:
    try:
        return len(leftovers.find(tenants, scan=False))
    except Error, ImproperlyConfigured:
        return 0  # Migrations are pending, or other checks report the settings.


def _with_data(undone: list[restores.Undone]) -> list[restores.Undone]:
    """Return those of the erasures whose person has data in the database, although not that key.

    A restored backup can hold such a person's values, if they were saved before the field had a
    ``subject``. That is an error. The other erasures are none, because a new database, such as a test
    database, has no record of any erasure. ``refuse_lost()`` keeps data of those persons out.
    """
    try:
        return list(filter(restores.has_restored_data, undone))
    except Error, ImproperlyConfigured:
        return []  # Migrations are pending, or other checks report the settings.


def _count_unrecorded(entries: list[journal.Entry], databases: Sequence[str]) -> int:
    count = 0
    for location in locations_of(SubjectKey, among=databases):
        with location.entered():
            own = journal.own(entries, location.alias)
            missing = journal.unrecorded(location.alias, own)
        families = {subject_keys.family_of(row.id) for row in missing}
        count += len(families - {subject_keys.family_of(entry.key_id) for entry in own})
    return count
