"""Repeat the erasures that a database restore has undone.

An erasure covers a *family* of keys: a person's key and those that have replaced it after a leak.
A backup may have more or fewer keys of the family than the journal lists.

If an id is not a UUID and may belong to a new person, ``outbox_erase --again`` keeps the data and
fails. It knows the person's own row only if a ``subject`` names a unique column or a foreign key to
it. Otherwise the project's receivers run for whoever has the id.

If the backup has no trace of an id, the command warns. An auto-incremented id is then free for a
new person, and any other id stays erased. If a file of the journal is damaged, the command erases
the key that the file's name identifies.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import replace

from django.db import transaction
from django.utils.translation import gettext, gettext_noop

from django_outbox.encryption import addresses
from django_outbox.encryption.erasure import journal, subject_erasing
from django_outbox.encryption.erasure import keys as subject_keys
from django_outbox.encryption.erasure.columns import (
    Columns,
    has_erased_values,
    has_id_from_sequence,
    has_own_row,
    lacks_rows,
)
from django_outbox.encryption.erasure.deleted_tenants import is_retired_name, refuse_keys_in_use
from django_outbox.encryption.erasure.erasing import (
    NOT_FOUND,
    clean,
    destroy,
    erase_in_tenant,
    report_not_found,
)
from django_outbox.encryption.erasure.journal import Entry, in_tenant_if_known
from django_outbox.encryption.erasure.keys import RETIRED, family_of, keys_alias
from django_outbox.encryption.erasure.leftovers import Leftover
from django_outbox.encryption.erasure.places import Erasure, Person
from django_outbox.encryption.erasure.restored_keys import erasing
from django_outbox.encryption.erasure.uncovered import report_uncovered
from django_outbox.encryption.erasure.undone import Undone as Undone
from django_outbox.encryption.erasure.undone import families_of, owner_of
from django_outbox.encryption.erasure.undone import undone as undone
from django_outbox.encryption.exceptions import (
    EncryptionError,
    ErasureRefused,
    KeyDestroyed,
    UnknownKey,
)
from django_outbox.encryption.keys.persons import (
    active_tenant,
    in_chunks,
    key_rows,
    secret_of,
)
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.locations import in_tenant
from django_outbox.encryption.scanning.survey import locations_of
from django_outbox.encryption.subjects import Subject, has_uuid

#: The name in ``Erasure.not_reached`` for data that was stored under the id of an erased person
#: after a restore, and that may belong to somebody else.
ID_IN_USE = gettext_noop("id in use again")


def without_keys_in_use(erasures: list[Undone]) -> tuple[list[Undone], list[str]]:
    """Leave out the erasures of each deleted tenant whose keys a living tenant needs, and say why.

    The backup may be from before ``outbox_reencrypt`` gave the living tenant its own keys.
    """
    by_tenant = defaultdict[str, list[Undone]](list)
    for each in erasures:
        if each.is_living and RETIRED in each.stored[0].tenant:
            by_tenant[each.stored[0].tenant].append(each)
    refused, reasons = set[Undone](), list[str]()
    for of_tenant in by_tenant.values():
        try:
            with in_tenant(None):
                for part in in_chunks(row.id for each in of_tenant for row in each.stored):
                    refuse_keys_in_use(key_rows().filter(pk__in=part))
        except ErasureRefused as error:
            refused.update(of_tenant)
            reasons.append(f"{error} Then run this command again.")
    return [each for each in erasures if each not in refused], reasons


def dismiss(erasure: Undone) -> None:
    """Record in the journal that another database's erasure does not apply to this database."""
    with in_tenant_if_known(erasure.entries[0].tenant):
        database = addresses.remember(keys_alias())
    for entry in erasure.entries:
        entry.dismiss(database)


def has_restored_data(erasure: Undone) -> bool:
    """Return whether repeating the erasure would find data of the person."""
    recorded = erasure.read()
    if not recorded:
        return False
    try:
        report = repeat(recorded, dry_run=True)
    except ErasureRefused:
        return True
    return report.had_key or bool(report.erased) or ID_IN_USE in report.not_reached


@erasing()
def repeat(
    recorded: list[SubjectKey],
    *,
    dry_run: bool = False,
    has_leftovers: bool = False,
    is_restored: bool = False,
) -> Erasure:
    """Erase the family of these keys, which the journal or a fixture has as erased.

    With ``has_leftovers``, the signals are sent even if the keys are erased already. ``is_restored``
    says that the database comes from a backup, whose sequences will hand out later ids again.
    """
    subject, tenant = Subject.of(recorded[0].subject), recorded[0].tenant
    report = Erasure(subject, dry_run, is_journalled=True)
    with in_tenant_if_known(tenant), transaction.atomic(using=(using := keys_alias())):
        rows = subject_keys.rows_of(subject.digest(tenant), using, lock=True)
        others = [row for row in rows if family_of(row.id) != family_of(recorded[0].id)]
        family = {row.id: row for row in rows if row not in others}
        family = key_rows(using).in_bulk([row.id for row in recorded]) | family
        start = min(row.generation for row in family.values() or recorded)
        is_current = all(row.generation < start for row in others)
        report.had_key = any(row.wrapped for row in family.values())
        key_ids = frozenset([*family, *(row.id for row in recorded)])
        person = Person(subject, tenant, using, key_ids, is_current, is_erased=True)
        # If the tenant is deleted, receivers would take the subject for a person of no tenant.
        is_in_tenant = tenant == active_tenant()
        is_unknown = is_in_tenant and not (rows or family)
        is_keyless = is_unknown or (is_in_tenant and has_leftovers and not report.had_key)
        has_row = is_keyless and has_own_row(person)
        is_missing = not has_row and (is_unknown or (is_keyless and lacks_rows(person)))
        # Nothing shows whether such a row is from the backup, or of a newcomer who got the id.
        is_doubtful = has_row and not (
            has_uuid(subject) or has_erased_values(person) or _has_values(person)
        )
        person = replace(person, is_current=is_current and not is_doubtful)
        is_news = report.had_key or has_leftovers or not family
        announce = person.is_current and is_in_tenant and is_news
        has_values = announce and not dry_run and _send_erasing(person, family.values())
        clean(person, report)
        if is_doubtful:
            report.not_reached[ID_IN_USE] = gettext(
                "A row has this id, but no key. A restore also resets sequences, so the row may"
                " belong to another person. If it is the same person, erase them again."
            )
        elif is_missing and not (has_values or report.erased):
            report_not_found(report)
        if not dry_run:
            is_lost = is_restored and NOT_FOUND in report.not_reached
            is_free = is_doubtful or (is_lost and has_id_from_sequence(person))
            for row in recorded:
                if row.id not in family:
                    _insert(row, others, start, using, keep_id_free=is_free)
                _take_over(family.setdefault(row.id, row), row)
            ordered = sorted(family.values(), key=lambda row: row.generation)
            destroy(ordered, using, announce=announce)
        if announce and NOT_FOUND not in report.not_reached:
            report_uncovered(person, report)
        # A key from begin_anew() has a higher generation, so this one was created after the restore.
        if any(row.wrapped and row.generation <= start for row in others):
            if has_uuid(subject) and is_in_tenant:
                return erase_in_tenant(subject, dry_run=dry_run, is_repeat=True)
            report.not_reached[ID_IN_USE] = gettext(
                "Data was stored under this id after the restore. A restore also resets sequences,"
                " so the data may belong to another person. If it is the same person, erase them"
                " again."
            )
    return report


@erasing()
def repeat_leftover(leftover: Leftover, *, dry_run: bool) -> Erasure:
    """Erase the values that a table has of a person whose keys are erased already."""
    tenant, first = leftover.tenant, leftover.keys[0]
    if tenant == first.tenant:
        return repeat(leftover.keys, dry_run=dry_run, has_leftovers=True)
    subject, key_ids = Subject.of(first.subject), frozenset(row.id for row in leftover.keys)
    report = Erasure(subject, dry_run, is_journalled=True)
    with in_tenant(tenant), transaction.atomic(using=(using := keys_alias())):
        if is_retired_name(first.tenant, tenant) and not subject_keys.current_rows(
            [subject], using
        ):
            # The tenant was deleted and restored, so the erasure is not known under its name.
            report = erase_in_tenant(subject, dry_run=dry_run, is_repeat=True)
        clean(Person(subject, tenant, using, key_ids, is_current=False, is_erased=True), report)
    return report


def _has_values(person: Person) -> bool:
    """Return whether fields have values of a person without a key, which only a backup can have."""
    plan = Erasure(person.subject, dry_run=True)
    Columns().erase(person, plan)
    return bool(plan.erased)


def _send_erasing(person: Person, family: Collection[SubjectKey]) -> bool:
    """Send ``subject_erasing`` if it has receivers, and return whether they got values to erase."""
    if not subject_erasing.has_listeners(SubjectKey):
        return False
    plan = Erasure(person.subject, dry_run=True)
    clean(person, plan)  # Raises if the erasure is refused.
    for row in family:
        try:
            secret_of(row)
        except KeyDestroyed, UnknownKey:
            # Receivers then read the values as erased, instead of failing on them.
            destroy([row], person.using, announce=False)
        except EncryptionError:
            pass  # The key is erased already, or the keyring can be repaired.
    subject_erasing.send(SubjectKey, subject=person.subject, using=person.using, is_repeat=True)
    return bool(plan.erased)


def _insert(
    row: SubjectKey, others: list[SubjectKey], start: int, using: str, *, keep_id_free: bool
) -> None:
    """Insert an erased key that the database lacks. ``start`` is its family's first generation.

    If another key has its place, if it would hide a later family, or with ``keep_id_free``, it is
    stored under a digest by which no person is looked up. It then only tells that its values are
    erased.
    """
    is_taken = key_rows(using).filter(digest=row.digest, generation=row.generation).exists()
    if (
        keep_id_free
        or is_taken
        or any(start <= other.generation <= row.generation for other in others)
    ):
        row.digest = row.id
    row.save(using=using, force_insert=True)


def _take_over(stored: SubjectKey, recorded: SubjectKey) -> None:
    stored.erased_at = recorded.erased_at or stored.erased_at
    stored.wrapped_by = subject_keys.joint_wrappers(stored, recorded)


def complete_journal(entries: list[Entry], *, dry_run: bool) -> tuple[set[str], list[Entry]]:
    """Record each erased key for which its database has no readable entry in the journal.

    Return the ids of those keys, and the damaged entries that no readable one makes up for.
    """
    is_readable: dict[tuple[str, str | None], bool] = {}
    added, damaged = set[str](), dict[str, Entry]()
    for location in locations_of(SubjectKey):
        with location.entered():
            own = journal.own(entries, location.alias)
            stored, readable = families_of(own, location.alias), dict[str, Entry]()
            for entry in own:
                name, owner = entry.names[0], owner_of(stored[family_of(entry.key_id)])
                if (name, owner) not in is_readable:
                    is_readable[name, owner] = entry.read(owner) is not None
                if is_readable[name, owner]:
                    readable[entry.key_id] = entry
            damaged |= {entry.key_id: entry for entry in own if entry.key_id not in readable}
            missing = journal.unrecorded(location.alias, readable.values())
            added.update(row.id for row in missing)
            if not dry_run:
                database = addresses.remember(location.alias)
                for row in missing:
                    journal.record(row, database)
    return added, list(damaged.values())
