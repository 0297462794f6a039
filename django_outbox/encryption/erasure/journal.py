"""The erasure journal: a record outside the database, for repeating erasures after a restore.

Each erased key has one small JSON file, ``erasures/[tenant-<name>/]<key id>_at_<label>.json``, in
the storage that ``OUTBOX_ENCRYPTION["ERASURE_JOURNAL"]`` names. The label stands for the database
that erased the key (see ``encryption.addresses``). A file holds no key and no personal value.

This format never changes. The label is the first 12 hex digits of the SHA-256 hash of the database's
address, and a file without a label applies to every database. An entry is a JSON object with the
keys ``subject``, ``generation``, ``erased_at``, ``database`` and ``wrapped_by``. A file whose name
ends in ``.dismissed-by-<label>`` records ``--dismiss-from``, or the retirement of a tenant that had
its own table of keys.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any
from urllib.parse import quote, unquote

from django.conf import settings
from django.core.files.base import ContentFile
from django.core.files.storage import Storage, storages
from django.utils import timezone

from django_outbox.encryption import addresses, crypto
from django_outbox.encryption.conf import encryption_settings
from django_outbox.encryption.exceptions import EncryptionSettingsError, JournalError
from django_outbox.encryption.keys.persons import key_rows
from django_outbox.encryption.models import DatabaseAddress, SubjectKey
from django_outbox.encryption.scanning.locations import in_tenant
from django_outbox.encryption.subjects import Subject
from django_outbox.foundation.orm.tenancy import UnknownTenant

_ROOT, _TENANT = "erasures", "tenant-"
_LABEL = rf"[0-9a-f]{{{addresses.LABEL_LENGTH}}}"
#: Matches the name of a journal file. The label can be missing. A storage adds a suffix to
#: the name if the file exists. Any extension counts, so that a file which somebody has renamed or
#: compressed is applied or reported as damaged.
_FILE = re.compile(
    rf"(?P<id>[0-9a-f]{{{crypto.KEY_ID_LENGTH}}})(?:_at_(?P<label>{_LABEL}))?\w*"
    rf"\.(?:dismissed-by-(?P<by>{_LABEL})|.+)"
)


def family_of(key_id: str) -> str:
    """Return the part of a key's id that it shares with the keys that replace it after a leak.

    A key from ``begin_anew()`` starts another family. The id therefore tells which keys an erasure
    covers, even if it was recorded before they were created, or in another copy of the database.
    """
    return key_id[: crypto.KEY_ID_LENGTH // 2]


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


def record(row: SubjectKey, database: DatabaseAddress) -> None:
    """Record that this database has erased the key, unless a readable file already says so."""
    name = f"{_directory(row.tenant)}/{row.id}_at_{database.label}.json"
    entry = {
        "subject": row.subject,
        "generation": row.generation,
        "erased_at": (row.erased_at or timezone.now()).isoformat(),
        "wrapped_by": row.wrapped_by.split(),
        "database": database.address,
    }
    with _using_storage(f"write {name}") as found:
        existing = Entry(row.id, row.tenant, database.label, [name])
        if not (found.exists(name) and existing.read(row.subject)):
            found.save(name, ContentFile(json.dumps(entry).encode()))


def refuse_unwritable(tenant: str) -> None:
    """Raise ``JournalError`` unless a file can be written beside the tenant's entries.

    The entry itself must wait for the commit, or an erasure that is rolled back would be repeated.
    """
    name = f"{_directory(tenant)}/write-test"
    with _using_storage(f"write {name}") as found:
        saved = found.save(name, ContentFile(b"{}"))
    with suppress(Exception):  # A bucket may forbid deleting, and the file does no harm.
        found.delete(saved)


@dataclass(slots=True)
class Entry:
    """The journal's record that one database has erased one key."""

    key_id: str
    tenant: str
    #: The label of the database, or an empty string for an entry without one.
    label: str
    #: The files of this entry. There are several if two processes wrote it, or if it was repaired.
    names: list[str] = field(default_factory=list)
    #: The labels of the databases in which an operator has decided not to apply this entry, or
    #: which have retired its tenant.
    dismissed_by: set[str] = field(default_factory=set)

    def is_of(self, labels: Collection[str]) -> bool:
        """Return whether the entry applies to a database that has had these labels."""
        return not self.label or self.label in labels

    def read(self, owner: str | None = None) -> SubjectKey | None:
        """Return the erased key as an unsaved ``SubjectKey``, or None if no file is readable.

        ``owner`` is the key's subject, if the database knows it. A file that names somebody else
        is damaged.
        """
        return self._first(lambda content: self._row(content, owner))

    def address(self) -> str:
        """Return the address of the database that wrote the entry, if it can be read."""
        return self._first(lambda content: str(content["database"])) or "unknown address"

    def dismiss(self, database: DatabaseAddress) -> None:
        """Record in the journal that this entry of another database or a deleted tenant does not apply."""
        stem = f"{_directory(self.tenant)}/{self.key_id}_at_{self.label}"
        name = f"{stem}.dismissed-by-{database.label}"
        with _using_storage(f"write {name}") as found:
            found.save(name, ContentFile(json.dumps({"database": database.address}).encode()))
        self.dismissed_by.add(database.label)

    def _first[T](self, convert: Callable[[Any], T]) -> T | None:
        for name in self.names:
            with (
                suppress(JournalError),
                _using_storage(f"read {name}") as found,
                found.open(name) as file,
            ):
                return convert(json.loads(file.read()))
        return None

    def _row(self, content: Any, owner: str | None) -> SubjectKey:
        subject = Subject.of(content["subject"])
        if owner is not None and subject != Subject.of(owner):
            raise JournalError("The entry names a person to whom its key does not belong.")
        erased_at = datetime.fromisoformat(content["erased_at"])
        if settings.USE_TZ and timezone.is_naive(erased_at):
            erased_at = timezone.make_aware(erased_at)
        return SubjectKey(
            id=self.key_id,
            subject=str(subject),
            tenant=self.tenant,
            digest=subject.digest(self.tenant),
            generation=int(content["generation"]),
            wrapped_by=" ".join(content["wrapped_by"]),
            erased_at=erased_at,
        )


def entries() -> list[Entry]:
    """Return the journal's entries for all tenants and databases, without reading their files."""
    directories = (each for each in _listed(_ROOT)[0] if each.startswith(_TENANT))
    tenants = ["", *sorted(unquote(each.removeprefix(_TENANT)) for each in directories)]
    return [entry for tenant in tenants for entry in entries_of(tenant)]


def entries_of(tenant: str) -> list[Entry]:
    """Return the entries of one tenant, or for an empty name those that belong to no tenant."""
    directory, found = _directory(tenant), dict[tuple[str, str], Entry]()
    for match in filter(None, map(_FILE.fullmatch, sorted(_listed(directory)[1]))):
        key_id, label = match["id"], match["label"] or ""
        entry = found.setdefault((key_id, label), Entry(key_id, tenant, label))
        if match["by"]:
            entry.dismissed_by.add(match["by"])
        else:
            entry.names.append(f"{directory}/{match[0]}")
    return [entry for entry in found.values() if entry.names]


def own(listed: Iterable[Entry], using: str) -> list[Entry]:
    """Return the entries of this database, and of the databases that it was copied from."""
    labels = addresses.labels(using)
    return [entry for entry in listed if entry.is_of(labels)]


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


def unrecorded(using: str, recorded: Iterable[Entry]) -> list[SubjectKey]:
    """Return the erased keys in the database that have no entry among ``recorded``."""
    key_ids = {entry.key_id for entry in recorded}
    return [row for row in key_rows(using).filter(wrapped="") if row.id not in key_ids]
