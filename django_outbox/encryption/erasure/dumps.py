"""Dump the persons' keys, and verify such a dump before a key of ``subjects`` is destroyed.

A dump is a directory with one fixture for each table of persons' keys. After the destruction, it is
the only way to decrypt the older backups.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from pathlib import Path
from urllib.parse import quote

from django.core import serializers

from django_outbox.encryption import crypto
from django_outbox.encryption.erasure.keys import has_keys, keys_alias
from django_outbox.encryption.erasure.rotation import SubjectKeySource
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.keys.persons import key_rows, secret_of
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.rotation import next_batch
from django_outbox.encryption.scanning.locations import (
    Location,
    every_tenant,
    in_tenant,
    table_identity,
)
from django_outbox.encryption.scanning.survey import survey

_AGAIN = (
    "Run outbox_reencrypt django_outbox_encryption, and then outbox_keys dump with a new directory."
)


def write(directory: Path, ignore: Collection[str] = ()) -> Iterator[tuple[Path, Location, int]]:
    """Write each table of persons' keys to a file, and yield the file, its table and its size.

    Raise ``EncryptionError`` if the directory is not empty, or if a table cannot be inspected.
    """
    files = _files(directory, ignore)
    directory.mkdir(parents=True, exist_ok=True)
    if any(directory.iterdir()):
        # After a restore, the earlier dump may have the only keys that still work.
        raise EncryptionError(f"{directory} is not empty. Pass a new directory.")
    for path, location in files.items():
        with location.entered(), path.open("x", encoding="utf-8") as file:
            serializers.serialize("json", _rows(location), stream=file)
        yield path, location, len(_read(path))


def verify(directory: Path, kid: str, ignore: Collection[str] = ()) -> None:
    """Raise ``EncryptionError`` unless the dump can replace every person's key that ``kid`` wrapped.

    Keys that ``kid`` has never wrapped are in no backup that needs it, so they may be missing.
    """
    __traceback_hide__ = True
    for path, location in _files(directory, ignore).items():
        with location.entered():
            needed = [r for r in _rows(location) if r.wrapped and kid in r.wrapped_by.split()]
        dumped = _read(path) if needed else {}
        if missing := sum(not _replaces(dumped.get(row.id), row, kid) for row in needed):
            raise EncryptionError(
                f"The dump is incomplete, so {kid!r} was not destroyed: {missing:,} persons' keys"
                f" ({location}) are missing from {path}, or cannot be decrypted without {kid!r}."
                f" {_AGAIN}"
            )


def _files(directory: Path, ignore: Collection[str]) -> dict[Path, Location]:
    source = SubjectKeySource()
    surveyed = survey([source], everywhere=True, ignore=ignore)
    if surveyed.gaps:
        gaps = "\n".join(map(str, surveyed.gaps))
        raise EncryptionError(f"Not all tables of persons' keys could be read.\n{gaps}")
    # A tenant's database is also found while no tenant is active, but its file needs the tenant.
    homes: dict[tuple[str, ...], Location] = {}
    for tenant in every_tenant():
        with in_tenant(tenant):
            if has_keys(using := keys_alias()):
                homes.setdefault(table_identity(SubjectKey, using), Location(using, tenant))
    files: dict[Path, Location] = {}
    for location in surveyed.found[source.name]:
        with location.entered():
            home = homes.get(table_identity(SubjectKey, location.alias))
        if home is None:
            name = f"database-{location.alias}"
        else:
            name = "keys" if home.tenant is None else f"tenant-{home.tenant}"
        files[directory / f"{quote(name, safe='')}.json"] = home or location
    return files


def _rows(location: Location) -> Iterator[SubjectKey]:
    after = None
    while batch := next_batch(key_rows(location.alias), after, 2000):
        yield from batch
        after = batch[-1].pk


def _read(path: Path) -> dict[str, SubjectKey]:
    try:
        records = json.loads(path.read_bytes())
        return {each["pk"]: SubjectKey(id=each["pk"], **each["fields"]) for each in records}
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise EncryptionError(
            f"{path} cannot be read as a dump of persons' keys ({type(error).__name__}). Pass the"
            " directory that outbox_keys dump has written."
        ) from None


def _replaces(dumped: SubjectKey | None, row: SubjectKey, kid: str) -> bool:
    __traceback_hide__ = True
    if dumped is None or f"{crypto.BAR}{crypto.header(kid)}" in dumped.wrapped:
        return False
    try:
        return secret_of(dumped).secret == secret_of(row).secret
    except EncryptionError:
        return False
