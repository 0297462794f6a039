"""Erase a person's data, and export it.

An erasure runs in one transaction. It destroys the person's key, which makes all copies of their
encrypted values unreadable. It also asks each registered ``Place`` (a store of personal data, such
as model columns or the outbox) to remove what does not depend on that key, such as blind index
tags. After the commit, the erasure is written to the journal, a record outside the database that
survives a restore. The module ``restores`` applies it.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from django.db import transaction
from django.utils import timezone
from django.utils.functional import Promise
from django.utils.translation import gettext, gettext_lazy, gettext_noop

from django_outbox.encryption import addresses, compat, conf, hooks
from django_outbox.encryption.erasure import (
    journal,
    registered_places,
    registered_unreached,
    subject_began_anew,
    subject_erased,
    subject_erasing,
)
from django_outbox.encryption.erasure import keys as subject_keys
from django_outbox.encryption.erasure.admin_log import AdminLog
from django_outbox.encryption.erasure.columns import (
    Columns,
    has_rows,
    lacks_rows,
    refuse_impossible_id,
    subject_fields,
)
from django_outbox.encryption.erasure.places import Erasure, PartlySearched, Person, Place
from django_outbox.encryption.erasure.restored_keys import (
    erasing,
    list_again,
    refuse_lost,
    refuse_restored,
)
from django_outbox.encryption.erasure.uncovered import report_uncovered, uncovered
from django_outbox.encryption.exceptions import InvalidSubject, JournalError
from django_outbox.encryption.keys.persons import active_tenant, forget_last_key, key_rows
from django_outbox.encryption.models import DatabaseAddress, SubjectKey
from django_outbox.encryption.shards import in_shard
from django_outbox.encryption.subjects import Subject, SubjectLike, topic_subjects
from django_outbox.foundation.libraries.json_encoder import ExactJSONEncoder
from django_outbox.foundation.libraries.loggers import lasting_logger

logger = lasting_logger("django_outbox.encryption")


#: The name in ``Erasure.not_reached`` if the database has no trace of the person's id.
NOT_FOUND = gettext_noop("other ids")

_NOT_UNDER_THE_KEY: dict[str, str | Promise] = {
    gettext_noop("other columns"): gettext_lazy(
        "Columns that are not encrypted, and encrypted fields that name no subject,"
        " keep their values. The person's id stays too."
    ),
    gettext_noop("older values"): gettext_lazy(
        "Backups and other copies of values from before the subject was declared stay"
        ' readable with the keyring "default".'
    ),
}
_ALWAYS_UNREACHED: dict[str, str | Promise] = {
    gettext_noop("copies in plaintext"): gettext_lazy(
        "Logs, caches, search indexes, files, and audit tables such as those of"
        " django-reversion keep what was written to them."
    ),
}


def _places() -> list[Place]:
    """Return every store of personal data. The admin's log and mail need the values, so are first."""
    by_name: dict[str, Place] = {"columns": Columns(), **registered_places.by_name()}
    names = sorted(by_name, key=lambda name: name != "mail")
    return [AdminLog(), *(by_name[name] for name in names)]


def _unreached() -> dict[str, str | Promise]:
    """Return the stores that neither an erasure nor an export covers, each with an explanation."""
    return _ALWAYS_UNREACHED | registered_unreached.by_name()


def declared_kinds() -> set[str]:
    """Return the kinds of person, such as ``"customer"``, used in the ``subject=`` options."""
    of_fields = {each.subject[0] for each in subject_fields()}
    return of_fields | {each.kind for each in topic_subjects.values()}


def erase(subject: SubjectLike, *, dry_run: bool = False) -> Erasure:
    """Make every value that is encrypted with a person's key unreadable. This cannot be undone.

    The erasure joins the open transaction, or else commits by itself. It can be repeated. Erasing
    an unknown person prevents data from being stored for them later. In a project with tenants, the
    person is looked up in the active tenant. Otherwise, they are erased in each database of
    ``OUTBOX["DATABASES"]`` that has a key or data of theirs, and the other shards then
    refuse new data for them.

    :param subject: The person, as ``"customer:7"``, ``("customer", 7)`` or a ``Subject``.
    :param dry_run: If true, only report what would be erased, and send no signals.
    :returns: What was erased, and which stores may still hold the person's data.
    :raises InvalidSubject: If no field or event type names this kind of subject, or if no column
        can hold the id.
    :raises ErasureRefused: If the erasure might destroy somebody else's data, or miss the person's
        rows. Nothing has changed, and the message says how to resolve the doubt.
    :raises EncryptionSettingsError: If ``ERASURE_JOURNAL`` is not set.
    :raises JournalError: If the journal cannot be written. Nothing has changed.
    """
    person = _guarded(subject)
    aliases = _databases_for(person)
    if len(aliases) == 1:
        return _erase_in(aliases[0], person, dry_run=dry_run)
    # Planning comes first, so that one shard's refusal leaves all shards unchanged.
    plans = {alias: _erase_in(alias, person, dry_run=True) for alias in aliases}
    known = [alias for alias in aliases if plans[alias].erased or _knows(alias, person)]
    shards = [alias for alias in subject_keys.databases_with_keys() if alias in aliases]
    reports = [
        plans[alias] if dry_run else _erase_in(alias, person, dry_run=False)
        for alias in known or shards or aliases
    ]
    if known and not dry_run:
        _block_on_commit(person, [alias for alias in shards if alias not in known], known[0])
    is_found = bool(known) and any(NOT_FOUND not in each.not_reached for each in reports)
    report, *others = reports
    for other in others:
        report.had_key |= other.had_key
        report.is_journalled &= other.is_journalled
        report.erased = dict(Counter(report.erased) + Counter(other.erased))
        report.not_reached |= other.not_reached
        report.uncovered |= other.uncovered
    if is_found:
        report.not_reached.pop(NOT_FOUND, None)
    return report


def _guarded(subject: SubjectLike) -> Subject:
    person = Subject.of(subject)
    for guard in hooks.subject_guards:
        guard(person)
    return person


def _databases_for(subject: Subject) -> list[str]:
    """Return the databases to search for this person."""
    aliases = subject_keys.searched_databases()
    if len(aliases) == 1:
        return aliases
    with suppress(InvalidSubject):
        refuse_impossible_id(subject)
        if subject.kind in declared_kinds():
            return aliases
    # No field can have this id today, so a shard without the person's key would refuse it.
    return [it for it in aliases if subject_keys.current_rows([subject], it)] or aliases[:1]


def _erase_in(alias: str, subject: Subject, *, dry_run: bool) -> Erasure:
    with in_shard(alias):
        return erase_in_tenant(subject, dry_run=dry_run, is_repeat=False)


def _knows(alias: str, subject: Subject) -> bool:
    """Return whether this shard has rows of the person, or has ever had a key of theirs."""
    rows = _rows_of(subject, alias)
    return any(row.wrapped_by for row in rows) or has_rows(_person(subject, rows, alias))


def is_known(subject: Subject) -> bool:
    """Return whether the active tenant has a key, a row or any other data of the person."""
    for alias in _databases_for(subject):
        with in_shard(alias):
            if _rows_of(subject, alias):
                return True
            # In a table that tenants share, a row with this id may be another tenant's.
            elsewhere = key_rows(alias).filter(subject=str(subject)).exclude(tenant=active_tenant())
            if has_rows(_person(subject, [], alias)) and not elsewhere.exists():
                return True
    return bool(erase(subject, dry_run=True).erased)


def _block_on_commit(subject: Subject, aliases: list[str], erased_in: str) -> None:
    """Make these shards refuse the person's data, once the erasure in ``erased_in`` has committed.

    No signal is sent, because the shards have nothing of the person.
    """

    def block() -> None:
        if subject_keys.current_rows([subject], erased_in)[subject].wrapped:
            return  # begin_anew() was called in the same transaction.
        for alias in aliases:
            row = subject_keys.new_row(subject)
            row.erased_at = timezone.now()
            with in_shard(alias), transaction.atomic(using=alias):
                if subject_keys.insert_or_read([row], alias)[subject].wrapped:
                    # Somebody has stored the person here in the meantime.
                    erase_in_tenant(subject, dry_run=False, is_repeat=False)
                else:
                    record_on_commit(_rows_of(subject, alias), alias, Erasure(subject))

    # The erasure is committed by then, so an error is only logged.
    transaction.on_commit(block, using=erased_in, robust=True)


@erasing()
def erase_in_tenant(subject: Subject, *, dry_run: bool, is_repeat: bool) -> Erasure:
    """Erase a person of the active tenant. With ``is_repeat``, they were erased before a restore."""
    using = subject_keys.keys_alias()
    subject_keys.refuse_database(using)
    journal.storage()
    if not dry_run:
        journal.refuse_unwritable(active_tenant())
    report = Erasure(subject, dry_run)
    with transaction.atomic(using=using):
        rows = _rows_of(subject, using, lock=not dry_run)
        is_erased, is_restored = _person(subject, rows, using).is_erased, False
        is_unknown = not any(row.wrapped for row in rows) and lacks_rows(
            _person(subject, rows, using)
        )
        if not dry_run and subject_erasing.has_listeners(SubjectKey):
            # Receivers must not act on an erasure that is then refused.
            plan = Erasure(subject, dry_run=True, had_key=any(row.wrapped for row in rows))
            _clean_if_possible(_person(subject, rows, using), rows, plan)
            is_restored = is_erased and bool(plan.erased)
            # It is sent for an erased person too, because only the receivers know their tables.
            is_repeat = is_repeat or is_erased
            subject_erasing.send(SubjectKey, subject=subject, using=using, is_repeat=is_repeat)
            rows = _rows_of(subject, using, lock=True)  # A receiver may have created a key.
        is_new = not rows and not dry_run
        if is_new:
            row = subject_keys.new_row(subject)
            row.erased_at = timezone.now()
            subject_keys.insert_or_read([row], using)
            rows = _rows_of(subject, using, lock=True)
        living = [row for row in rows if row.wrapped]
        report.had_key = bool(living)
        # An unknown person's row is inserted as erased, but this is their first erasure.
        person = replace(_person(subject, rows, using), is_erased=is_erased)
        _clean_if_possible(person, rows, report)
        if not dry_run:
            record_on_commit(rows, using, report)
            if is_restored or (is_erased and report.erased):
                # The receivers have to clear what a restore has brought back with these values.
                family = subject_keys.family_of(rows[-1].id)
                living = [row for row in rows if subject_keys.family_of(row.id) == family]
            destroy(rows if is_new else living, using)
        report_uncovered(person, report)
    if is_unknown and not report.erased:
        report_not_found(report)
    report.not_reached |= never_reached(rows)
    return report


def report_not_found(report: Erasure) -> None:
    """Say in the report that the database has no trace of the person."""
    report.not_reached[NOT_FOUND] = gettext(
        "No row has this id, and no key for it was left to destroy. If a backup from before the"
        " person got this id was restored, their data is still there under another id."
    )


def _clean_if_possible(person: Person, rows: list[SubjectKey], report: Erasure) -> None:
    clean(person, report)
    if not (report.erased or any(row.wrapped_by for row in rows)):
        refuse_impossible_id(person.subject)


def begin_anew(subject: SubjectLike) -> bool:
    """Give an erased person a new key, so that data can be stored for them again.

    Their old values stay erased. The signal ``subject_began_anew`` is sent in the same transaction.
    With shards, the person gets a key in each shard in which they are erased.

    :param subject: The person, as ``"customer:7"``, ``("customer", 7)`` or a ``Subject``.
    :returns: True if the person got a new key. False if the person is unknown or is not erased, in
        which case nothing changes.
    :raises JournalError: If a restore has undone the erasure, and it has not been repeated yet.
    :raises ImproperlyConfiguredOutbox: If ``OUTBOX`` has an ``ERASURE_TOPIC``, but lacks the key
        ``BEGIN_ANEW_TOPIC``. The person stays erased.
    """
    person = _guarded(subject)
    has_new_key = False
    for alias in subject_keys.searched_databases():
        with in_shard(alias):
            has_new_key |= _begin_anew(person, alias)
    return has_new_key


def _begin_anew(subject: Subject, using: str) -> bool:
    subject_keys.refuse_database(using)
    last = subject_keys.current_rows([subject], using).get(subject)
    if last is None or last.wrapped:
        # After a restore, returning False would leave them erased once the erasure is repeated.
        if last is None:
            refuse_lost([subject])
        else:
            refuse_restored(last.id)
        return False
    row = subject_keys.new_row(subject, last.generation + 1)
    with transaction.atomic(using=using):
        stored = subject_keys.insert_or_read([subject_keys.with_new_key(row, using)], using)
        if stored[subject].id == row.id:  # Otherwise another transaction was first.
            subject_began_anew.send(SubjectKey, subject=subject, key_id=row.id, using=using)
    return True


def _rows_of(subject: Subject, using: str, *, lock: bool = False) -> list[SubjectKey]:
    found = subject_keys.rows_of(subject.digest(active_tenant()), using, lock=lock)
    if not found and subject.kind not in (kinds := declared_kinds()):
        raise InvalidSubject(
            f"No field or event type names a subject of the kind {subject.kind!r}. The kinds are:"
            f" {', '.join(sorted(kinds)) or 'none'}."
        )
    return found


def _person(subject: Subject, rows: list[SubjectKey], using: str) -> Person:
    key_ids, is_erased = (
        frozenset(row.id for row in rows),
        bool(rows) and not any(row.wrapped for row in rows),
    )
    return Person(subject, active_tenant(), using, key_ids, is_erased=is_erased)


def clean(person: Person, report: Erasure) -> None:
    """Remove from every store of personal data what does not depend on the person's keys."""
    for place in _places():
        place.erase(person, report)


def destroy(rows: list[SubjectKey], using: str, *, announce: bool = True) -> None:
    """Destroy these keys of one person, and send ``subject_erased`` once, for the first of them."""
    for row in rows:
        row.wrapped, row.erased_at = "", row.erased_at or timezone.now()
        row.save(using=using, update_fields=["wrapped", "wrapped_by", "erased_at"])
    forget_last_key()
    if rows and announce:
        subject = Subject.of(rows[0].subject)
        subject_erased.send(SubjectKey, subject=subject, key_id=rows[0].id, using=using)


def never_reached(rows: list[SubjectKey]) -> dict[str, str]:
    """Return the stores that the erasure of these keys cannot clean, each with an explanation."""
    general = {name: str(text) for name, text in (_NOT_UNDER_THE_KEY | _unreached()).items()}
    return _backups(rows) | general


def record_on_commit(rows: list[SubjectKey], using: str, report: Erasure) -> None:
    """Write these keys to the journal when the transaction commits, and note that in ``report``."""
    # A callback that fails, such as a receiver's, cancels all callbacks after it.
    compat.on_commit_first(partial(_record, rows, addresses.remember(using), report), using)


def _record(rows: list[SubjectKey], database: DatabaseAddress, report: Erasure) -> None:
    try:
        for row in rows:
            journal.record(row, database)
    except JournalError as error:
        # The erasure is committed, so raising would tell the caller the opposite of what happened.
        logger.error(
            "%s A restore would undo this erasure. Run outbox_erase --again before you restore a backup.",
            error,
            extra={"event": "erasure_not_journalled"},
        )
    else:
        report.is_journalled = True
    list_again()


def _backups(rows: list[SubjectKey]) -> dict[str, str]:
    kids = sorted({kid for row in rows for kid in row.wrapped_by.split()})
    text = gettext("Blind index tags in backups stay usable until their index key is destroyed.")
    if kids:
        until = gettext(
            "Backups can be decrypted until these keys of the keyring %(ring)r are destroyed: %(kids)s."
        ) % {"ring": conf.SUBJECTS, "kids": ", ".join(kids)}
        text = f"{until} {text}"
    return {gettext_noop("backups"): text}


# Export.


class _Encoder(ExactJSONEncoder):
    def default(self, o: Any) -> Any:
        __traceback_hide__ = True
        if isinstance(o, bytes | memoryview):
            return b64encode(o).decode()
        try:
            return super().default(o)
        except TypeError:
            return str(o)  # The value of a custom field, such as a phone number.


def export_subject(subject: SubjectLike) -> dict[str, Any]:
    """Return a person's rows and stored messages in plaintext, ready to be written as JSON.

    A field of a received event stays encrypted if this project does not have its key.

    :param subject: The person, as ``"customer:7"``, ``("customer", 7)`` or a ``Subject``.
    :returns: A dict with the keys ``subject``, ``tenant``, ``exported_at``, ``erased`` (whether the
        person is erased), ``data`` (lists of records by the name of their model) and
        ``not_searched`` (the names of the stores that the export does not cover).
    :raises InvalidSubject: If no field or event type names this kind of subject, if no column can
        hold the id, or if the id may stand for several persons.
    :raises EncryptionError: If a value cannot be decrypted.
    """
    __traceback_hide__ = True
    person, documents = Subject.of(subject), []
    for alias in _databases_for(person):
        with in_shard(alias):
            documents.append(_export(person, alias))
    is_erased = any(it["erased"] for it in documents) and all(
        it["erased"] or not it["data"] for it in documents
    )
    document, *others = documents
    document["erased"] = is_erased
    for other in others:
        names = document["not_searched"]
        names += [it for it in other["not_searched"] if other["data"] and it not in names]
        for name, records in other["data"].items():
            document["data"].setdefault(name, []).extend(records)
    return document


def _export(subject: Subject, using: str) -> dict[str, Any]:
    __traceback_hide__ = True
    subject_keys.refuse_database(using)
    rows = _rows_of(subject, using)
    person = _person(subject, rows, using)
    data: dict[str, list[Any]] = {}
    for place in _places():
        data |= {name: records for name, records in place.export(person).items() if records}
    if not (data or any(row.wrapped_by for row in rows)):
        refuse_impossible_id(subject)
    others = [label for label in uncovered(person) if label not in data]
    for place in _places():
        if isinstance(place, PartlySearched):
            others += place.not_searched()
    document = {
        "subject": str(subject),
        "tenant": person.tenant or None,
        "exported_at": timezone.now(),
        "erased": bool(rows) and not rows[-1].wrapped,
        "data": data,
        "not_searched": ["models without a field that names this subject", *others, *_unreached()],
    }
    exported: dict[str, Any] = json.loads(json.dumps(document, cls=_Encoder))
    return exported
