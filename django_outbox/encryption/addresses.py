"""Tell a database's own entries in the erasure journal from those of its copies.

Each entry carries the *label* of the database that wrote it, which is a hash of that database's
address. A database stores the addresses that it has had, and a backup takes them along. A restored
database therefore recognises the entries of the original, but the original does not recognise the
entries of a copy.

Every project stores its address after ``migrate``, even without persons' keys, because its backups may be
restored after it has begun to erase persons.

An id in the database could not serve as the label, because a copy would have the same id.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Any

from django.db import connections

from django_outbox.encryption.databases import address_of
from django_outbox.encryption.models import DatabaseAddress, SubjectKey
from django_outbox.encryption.scanning.locations import home_of
from django_outbox.encryption.shards import shard_aliases
from django_outbox.foundation.orm.databases import uses_sql
from django_outbox.foundation.orm.inserting import insert_missing
from django_outbox.foundation.orm.tables import all_rows, has_table

LABEL_LENGTH = 12


def current(using: str) -> DatabaseAddress:
    """Return the address that the database has now, as an unsaved row."""
    address = address_of(connections[using])
    label = sha256(address.encode(errors="backslashreplace")).hexdigest()[:LABEL_LENGTH]
    return DatabaseAddress(label=label, address=address)


def _home(using: str) -> str | None:
    """Return the alias that stores the addresses of database ``using``, or None before migrate."""
    using = home_of(DatabaseAddress, using)
    return using if has_table(DatabaseAddress, using) else None


def remember(using: str) -> DatabaseAddress:
    """Store the database's current address in the database, and return it."""
    address, home = current(using), _home(using)
    if home is not None and not all_rows(DatabaseAddress, home).filter(pk=address.pk).exists():
        insert_missing([address], home)
    return address


def remember_after_migrate(*, using: str, **kwargs: Any) -> None:
    """Store the address after ``migrate``, so that backups have it before the first erasure."""
    if uses_sql(connections[using]) and has_table(SubjectKey, using):
        remember(using)


def labels(using: str) -> set[str]:
    """Return the labels of all addresses that the database has had, including the current one.

    A shard that began as a copy of another one does not count that shard's address as its own.
    """
    home = _home(using)
    stored = [] if home is None else all_rows(DatabaseAddress, home).values_list("pk", flat=True)
    shards = shard_aliases()
    of_others = {current(alias).label for alias in shards} if using in shards else set()
    return {current(using).label, *set(stored) - of_others}
