"""Merge the persons' keys of a fixture with those in the database.

The fixture may be newer or older than the database, or come from another copy of it. Loading it
must neither bring an erased person back nor make another person unreadable.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from django.db import transaction

from django_outbox.encryption import conf, crypto
from django_outbox.encryption.erasure import journal, restores
from django_outbox.encryption.erasure import keys as subject_keys
from django_outbox.encryption.erasure.deleted_tenants import move_key
from django_outbox.encryption.erasure.keys import family_of
from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    EncryptionError,
    ErasureRefused,
    KeyDestroyed,
    KeyDisabled,
    UnknownKey,
)
from django_outbox.encryption.keys.persons import key_rows, secret_of
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.subjects import Subject


def merge_key(instance: SubjectKey, raw: bool, using: str, **kwargs: Any) -> None:
    """Adjust a person's key before ``loaddata`` saves it (``pre_save`` receiver)."""
    if not raw:
        return
    with transaction.atomic(using=using, savepoint=False):
        # The lock keeps an erasure from committing between this read and the save.
        rows = subject_keys.rows_of(instance.digest, using, lock=True)
        stored = next((row for row in rows if row.id == instance.id), None)
        stored = stored or key_rows(using).filter(pk=instance.pk).first()
        dumped_tenant = instance.tenant
        if stored is not None and stored.tenant != dumped_tenant:
            rows = subject_keys.rows_of(stored.digest, using, lock=True)
            stored = next((row for row in rows if row.id == instance.id), stored)
            _adopt_tenant(instance, stored, using)
        family = [row for row in rows if family_of(row.id) == family_of(instance.id)]
        if not instance.wrapped:
            _erase_too(instance, dumped_tenant, stored, family, using)
        elif erased := [row for row in (stored, *family) if row and not row.wrapped]:
            instance.wrapped, instance.erased_at = "", erased[0].erased_at
        elif stored is not None:
            instance.wrapped = _better(stored, instance).wrapped
        elif any(row.wrapped and _unwraps(row) for row in rows) and not _unwraps(instance):
            raise EncryptionError(
                f"cannot be decrypted with the keyring {conf.SUBJECTS!r}, and would take the place"
                f" of a working key of {instance.subject}. Load the newest dump instead.",
                kid=instance.id,
            )
    if stored is None:
        _find_place(instance, rows)
    else:
        instance.digest, instance.generation = stored.digest, stored.generation
        instance.wrapped_by = subject_keys.joint_wrappers(stored, instance)


def _adopt_tenant(loaded: SubjectKey, stored: SubjectKey, using: str) -> None:
    """Keep the database's name for a tenant that only the database or only the fixture has retired."""
    if stored.wrapped and loaded.wrapped and _unwraps(loaded):
        move_key(loaded, stored.tenant, using)
    loaded.tenant, loaded.digest = stored.tenant, stored.digest


def _unwraps(row: SubjectKey) -> bool:
    try:
        secret_of(row)
    except DecryptionFailed, KeyDestroyed, KeyDisabled, UnknownKey:
        return False
    return True


def _better(stored: SubjectKey, loaded: SubjectKey) -> SubjectKey:
    """Choose between two copies of one key: one that unwraps, if possible with the primary key."""
    if stored.wrapped == loaded.wrapped or not _unwraps(loaded):
        return stored
    is_current = crypto.header(conf.keyring(conf.SUBJECTS).primary.kid) in stored.wrapped
    return stored if is_current and _unwraps(stored) else loaded


def _erase_too(
    loaded: SubjectKey,
    dumped_tenant: str,
    stored: SubjectKey | None,
    family: list[SubjectKey],
    using: str,
) -> None:
    """Erase the person of a key that the fixture has as erased.

    Saving only the row would make ``outbox_erase --again`` treat the erasure as done, and leave
    data behind.
    """
    if subject_keys.database_problem(using) is not None:
        return
    if any(row.wrapped for row in family):
        _refuse_foreign(loaded, dumped_tenant, using)
    if stored is None:
        # The database may have values from before the person had a key. Wait for the whole fixture,
        # which may give the person a newer key. Skip a row by which no person is looked up.
        if loaded.digest != loaded.id:
            transaction.on_commit(partial(restores.repeat, [loaded]), using=using)
    elif stored.wrapped:
        restores.repeat([loaded])


def _refuse_foreign(loaded: SubjectKey, dumped_tenant: str, using: str) -> None:
    if conf.encryption_settings().erasure_journal is None:
        return
    family = family_of(loaded.id)
    entries = [
        entry
        for tenant in dict.fromkeys((loaded.tenant, dumped_tenant))
        for entry in journal.entries_of(tenant)
        if family_of(entry.key_id) == family
    ]
    if entries and not journal.own(entries, using):
        raise ErasureRefused(
            f"The fixture would erase {loaded.subject}, whom only another database has erased:"
            f" {entries[0].address()}. Load a dump of this database instead. If this database"
            f" replaces that one, first run: outbox_erase --again --apply-from {entries[0].label}"
        )


def _find_place(loaded: SubjectKey, rows: list[SubjectKey]) -> None:
    """Move a key whose generation another copy of the database has given to a different key."""
    taken = next((row for row in rows if row.generation == loaded.generation), None)
    if taken is None:
        return
    if not loaded.wrapped:
        loaded.digest = loaded.id
    elif taken.wrapped or taken != next(r for r in rows if family_of(r.id) == family_of(taken.id)):
        loaded.generation = rows[-1].generation + 1
    else:
        raise subject_keys.erased_error(
            Subject.of(loaded.subject), "django_outbox_encryption.SubjectKey"
        )
