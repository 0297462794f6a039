"""Compare the erasure journal with the database, to find the erasures that are not in effect."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from django_outbox.encryption import addresses
from django_outbox.encryption.erasure.journal import Entry, family_of, in_tenant_if_known
from django_outbox.encryption.keys.persons import in_chunks, key_rows, rows_by_id
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.locations import in_tenant
from django_outbox.encryption.shards import keys_alias, shard_aliases
from django_outbox.foundation.orm.tables import has_table, is_configured


@dataclass(slots=True, eq=False)
class Undone:
    """An erasure that the journal records, but that is not in effect in the database."""

    #: The journal's entries for one family of keys.
    entries: list[Entry]
    #: The keys of that family in the database. There are none if the backup is from before the
    #: person was first stored.
    stored: list[SubjectKey]

    @property
    def label(self) -> str:
        """The label of the database that recorded the erasure."""
        return self.entries[0].label

    @property
    def is_living(self) -> bool:
        """Whether the person's key is back, because the backup is from before the erasure."""
        return any(row.wrapped for row in self.stored)

    def read(self) -> list[SubjectKey]:
        """Return the keys to erase, or an empty list if nothing says whose keys they are.

        If the files are damaged, their names and the database's rows are enough.
        """
        owner = owner_of(self.stored)
        recorded = {row.id: row for entry in self.entries if (row := entry.read(owner))}
        return list(recorded.values()) or [row for row in self.stored if row.wrapped]


def undone(entries: list[Entry], also: Collection[str] = ()) -> tuple[list[Undone], list[Undone]]:
    """Return the erasures that are not in effect: the database's own, and those of other databases.

    The labels in ``also`` count as the database's own. Dismissed erasures are left out.
    """
    by_tenant = defaultdict[str, list[Entry]](list)
    for entry in entries:
        by_tenant[entry.tenant].append(entry)
    own, foreign = list[Undone](), list[Undone]()
    # Each shard repeats its own erasures.
    of_shards = {it for alias in shard_aliases() if entries for it in addresses.labels(alias)}
    for tenant, recorded in by_tenant.items():
        with in_tenant_if_known(tenant):
            using = keys_alias()
            if not (is_configured(using) and has_table(SubjectKey, using)):
                continue
            labels, stored = addresses.labels(using), families_of(recorded, using)
        listed = _without_predecessors(recorded, stored, labels) if tenant else recorded
        trusted = {*labels, *also}
        ours = {family_of(entry.key_id) for entry in listed if entry.is_of(trusted)}
        groups = defaultdict[tuple[str, str], list[Entry]](list)
        for entry in listed:
            family = family_of(entry.key_id)
            if entry.is_of(trusted):
                groups[family, ""].append(entry)
            elif entry.label in of_shards and not stored[family]:
                continue
            elif family not in ours and not entry.dismissed_by & labels:
                groups[family, entry.label].append(entry)
        for (family, other), group in groups.items():
            found = Undone(group, stored[family])
            if found.is_living or {e.key_id for e in group} - {row.id for row in found.stored}:
                (foreign if other else own).append(found)
    # Living keys come first. Otherwise a person's earlier key would look like a new use of their id.
    return sorted(own, key=lambda each: not each.is_living), foreign


def _without_predecessors(
    entries: list[Entry], stored: dict[str, list[SubjectKey]], labels: set[str]
) -> list[Entry]:
    """Leave out the erasures of a deleted tenant that had the same name and its own table of keys.

    Its retirement has dismissed them. They apply again if a backup brings their keys back.
    """
    with in_tenant(None):
        using = keys_alias()
        retired_by = labels | addresses.labels(using) if is_configured(using) else labels
    return [
        entry
        for entry in entries
        if stored[family_of(entry.key_id)]
        or not (entry.is_of(labels) and entry.dismissed_by & retired_by)
    ]


def families_of(entries: Iterable[Entry], using: str) -> dict[str, list[SubjectKey]]:
    """Return the stored keys of the persons whom these entries are about, by family."""
    rows = rows_by_id((entry.key_id for entry in entries), using)
    for part in in_chunks({row.digest for row in rows.values()}):
        rows |= {row.id: row for row in key_rows(using).filter(digest__in=part)}
    families = defaultdict[str, list[SubjectKey]](list)
    for row in rows.values():
        families[family_of(row.id)].append(row)
    return families


def owner_of(family: list[SubjectKey]) -> str | None:
    """Return the subject of these keys, or None if there are none."""
    return family[0].subject if family else None
