"""The erasure journal: a record outside the database, for repeating erasures after a restore.

Each erased key has one small JSON file, ``erasures/[tenant-<name>/]<key id>.json``, in the storage
that ``OUTBOX_ENCRYPTION["ERASURE_JOURNAL"]`` names. A file holds no key and no personal value.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import datetime
from urllib.parse import quote, unquote

from django.conf import settings
from django.core.files.base import ContentFile
from django.core.files.storage import Storage, storages
from django.utils import timezone

from django_outbox.encryption import crypto
from django_outbox.encryption.conf import encryption_settings
from django_outbox.encryption.exceptions import EncryptionSettingsError, JournalError
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.locations import has_table, in_tenant, is_configured
from django_outbox.encryption.subjects import Subject
from django_outbox.encryption.subjects.keys import in_chunks, key_rows, keys_alias
from django_outbox.encryption.tenancy import UnknownTenant

_ROOT, _TENANT = "erasures", "tenant-"
#: Matches the name of a journal file and captures the key id. A storage adds a suffix to the name
#: if two processes write the same file.
_FILE = re.compile(rf"([0-9a-f]{{{crypto.KEY_ID_LENGTH}}})\w*\.json")


def storage() -> Storage:
    """Return the journal's storage, or raise ``EncryptionSettingsError`` if it is not set."""
    alias = encryption_settings().erasure_journal
    if alias is None:
        raise EncryptionSettingsError(
            'OUTBOX_ENCRYPTION["ERASURE_JOURNAL"] is not set. Set it to an alias in STORAGES, so'
            " that restoring a backup cannot undo an erasure."
        )
    return storages[alias]


@contextmanager
def _using_storage(action: str) -> Iterator[Storage]:
    found = storage()
    try:
        yield found
    except Exception as error:  # Each storage backend raises its own errors.
        raise JournalError(
            f"Could not {action} in the journal of erasures ({type(error).__name__}). Check"
            f" STORAGES[{encryption_settings().erasure_journal!r}]."
        ) from error


def _directory(tenant: str) -> str:
    return f"{_ROOT}/{_TENANT}{quote(tenant, safe='')}" if tenant else _ROOT


def _listed(directory: str) -> tuple[list[str], list[str]]:
    with _using_storage(f"list {directory}") as found:
        try:
            return found.listdir(directory)
        except FileNotFoundError:
            return [], []


def record(row: SubjectKey) -> None:
    """Write the journal file that records this key as erased, unless the file exists."""
    name = f"{_directory(row.tenant)}/{row.id}.json"
    entry = {
        "subject": row.subject,
        "generation": row.generation,
        "erased_at": (row.erased_at or timezone.now()).isoformat(),
        "wrapped_by": row.wrapped_by.split(),
    }
    with _using_storage(f"write {name}") as found:
        if not found.exists(name):
            found.save(name, ContentFile(json.dumps(entry).encode()))


@dataclass(frozen=True, slots=True)
class Entry:
    """A reference to the file in the erasure journal that records one erased key."""

    key_id: str
    tenant: str
    name: str

    def read(self) -> SubjectKey:
        """Read the journal file, and return it as an unsaved ``SubjectKey`` that is erased."""
        with _using_storage(f"read {self.name}") as found, found.open(self.name) as file:
            entry = json.loads(file.read())
            subject, erased_at = (
                Subject.of(entry["subject"]),
                datetime.fromisoformat(entry["erased_at"]),
            )
            if settings.USE_TZ and timezone.is_naive(erased_at):
                erased_at = timezone.make_aware(erased_at)
            return SubjectKey(
                id=self.key_id,
                subject=str(subject),
                tenant=self.tenant,
                digest=subject.digest(self.tenant),
                generation=int(entry["generation"]),
                wrapped_by=" ".join(entry["wrapped_by"]),
                erased_at=erased_at,
            )


def entries() -> dict[str, list[Entry]]:
    """Return the erasure journal's entries by tenant name, without reading their files.

    The entries of persons who belong to no tenant are under the empty string.
    """
    directories = (each for each in _listed(_ROOT)[0] if each.startswith(_TENANT))
    found: dict[str, list[Entry]] = {}
    for tenant in ["", *sorted(unquote(each.removeprefix(_TENANT)) for each in directories)]:
        directory = _directory(tenant)
        matches = filter(None, map(_FILE.fullmatch, sorted(_listed(directory)[1])))
        by_id = {match[1]: Entry(match[1], tenant, f"{directory}/{match[0]}") for match in matches}
        found[tenant] = list(by_id.values())
    return found


def key_ids() -> set[str]:
    """Return the ids of all per-person keys that the journal records as erased."""
    return {entry.key_id for listed in entries().values() for entry in listed}


@contextmanager
def in_tenant_if_known(tenant: str) -> Iterator[None]:
    """Activate the tenant for the block, or no tenant if that tenant no longer exists.

    The keys of a deleted tenant may still be in a shared table.
    """
    with ExitStack() as stack:
        try:
            stack.enter_context(in_tenant(tenant or None))
        except UnknownTenant:
            stack.enter_context(in_tenant(None))
        yield


def unapplied() -> tuple[list[Entry], list[Entry]]:
    """Return the erasures that a database restore has undone, as two lists of journal entries.

    In the first list, the person's key is back, because the backup is from before the erasure. In
    the second, the database has no row for the key, because the backup is from before the person
    was first stored.
    """
    living: list[Entry] = []
    unknown: list[Entry] = []
    for tenant, listed in entries().items():
        if not listed:
            continue
        with in_tenant_if_known(tenant):
            using = keys_alias()
            if not (is_configured(using) and has_table(SubjectKey, using)):
                continue
            for part in in_chunks(listed):
                rows = key_rows().filter(pk__in=[entry.key_id for entry in part])
                wrapped = dict(rows.values_list("pk", "wrapped"))
                living += (entry for entry in part if wrapped.get(entry.key_id))
                unknown += (entry for entry in part if entry.key_id not in wrapped)
    return living, unknown


def unrecorded(using: str, recorded: set[str]) -> list[SubjectKey]:
    """Return the erased keys in the database that are missing from the erasure journal.

    ``recorded`` holds the key ids that are in the journal.
    """
    return [row for row in key_rows(using).filter(wrapped="") if row.id not in recorded]
