"""Refuse a person's key that the erasure journal has as erased, because a restore has brought it back.

Each process keeps the names of the journal's files in memory, so a value costs no query. It lists them
again when they are a second old, or later if that would take more than a hundredth of its time, and
after five minutes at the latest.

A backup may also be older than an erased person's key, and hold their events or their values under the
keyring. Such a person is *lost*. When a process meets somebody without a key, it asks the database which
of the journal's keys it lacks, at the same intervals, and reads from those files whose they were.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from time import monotonic
from typing import Any

from django.core.files.storage import InMemoryStorage

from django_outbox.encryption import addresses, compat, conf
from django_outbox.encryption.erasure import ids, journal
from django_outbox.encryption.erasure.places import found_addresses
from django_outbox.encryption.erasure.undone import undone
from django_outbox.encryption.exceptions import InvalidSubject, JournalError, SubjectErased
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.keys.persons import active_tenant, in_chunks, is_erasing, key_rows
from django_outbox.encryption.masking import set_to
from django_outbox.encryption.shards import keys_alias, shard_aliases
from django_outbox.encryption.subjects import Subject, erased_as_blank, subject_column
from django_outbox.foundation.orm.tables import all_rows, is_configured

_SHORTEST_AGE = 1.0
_LONGEST_AGE = 300.0
_AGE_PER_LISTING_SECOND = 100
_RESTORED = "belongs to an erased person, but a restore has brought it back. Run: manage.py outbox_erase --again"
_LOST = "a restore has undone the erasure of this person. Run: manage.py outbox_erase --again"

_is_migrating = ContextVar("django_outbox_keys_in_migration", default=False)


@dataclass(slots=True)
class _Listing:
    entries_by_family: dict[str, list[journal.Entry]]
    expires_at: float


_listings_by_tenant: dict[str, _Listing] = {}
conf.on_change.append(_listings_by_tenant.clear)


@dataclass(slots=True)
class _Lost:
    key_ids_by_person: dict[Subject, str] = field(default_factory=dict)
    expires_at: float = 0
    #: For each field that has been read, the persons by the texts that their rows store.
    owners_by_field: dict[Any, dict[str, Subject]] = field(default_factory=dict)


_lost_by_tenant_and_alias: dict[tuple[str, str], _Lost] = {}
conf.on_change.append(_lost_by_tenant_and_alias.clear)


@contextmanager
def erasing() -> Iterator[None]:
    """Mark the block as an erasure. Its receivers get erased values as blanks, even in a handler."""
    with set_to(is_erasing, True), set_to(found_addresses, {}), erased_as_blank():
        yield


def list_again() -> None:
    """Make the next use of a key list the journal, to which this process has added an entry."""
    for listing in list(_listings_by_tenant.values()):
        listing.expires_at = 0
    _lost_by_tenant_and_alias.clear()


def refuse_restored(key_id: str) -> None:
    """Raise ``JournalError`` if the journal has this key as erased, or has never been readable."""
    if not is_in_journal(key_id):
        return
    # The key may come from a replica that lags, or from a query that began before the erasure.
    if any(key_rows(alias).filter(pk=key_id, wrapped="").exists() for alias in _aliases()):
        raise SubjectErased("the person has been erased.")
    raise JournalError(_RESTORED, kid=key_id)


def is_in_journal(key_id: str) -> bool:
    """Return whether this database, or the one that it was restored from, has erased the key."""
    if conf.encryption_settings().erasure_journal is None:
        return False
    tenant = active_tenant()
    family = journal.family_of(key_id)
    listing = _listings_by_tenant.get(tenant)
    is_fresh = listing is not None and monotonic() < listing.expires_at
    if listing is not None and is_fresh and family not in listing.entries_by_family:
        return False
    if _may_use_any_key():
        return False
    listing = _fresh_listing(tenant)
    entries = listing.entries_by_family.get(family)
    if not entries:
        return False
    labels = {label for alias in _aliases() for label in addresses.labels(alias)}
    if any(entry.is_of(labels) for entry in entries):
        return True
    listing.entries_by_family.pop(family, None)  # Only a copy, such as staging, has erased it.
    return False


def is_lost(person: Subject) -> bool:
    """Return whether the journal has this person as erased, although the database lacks their key."""
    key_id = _lost().key_ids_by_person.get(person)
    if key_id is None or _may_use_any_key():
        return False
    return not key_rows().filter(pk=key_id).exists()  # Another process may have run --again.


def refuse_lost(persons: Iterable[Subject]) -> None:
    """Raise ``JournalError`` if one of these persons, who have no key, was erased before a restore."""
    if _lost().key_ids_by_person and any(map(is_lost, persons)):
        raise JournalError(_LOST)


def refuse_lost_value(model_field: Any, raw: str) -> None:
    """Raise ``JournalError`` if this stored text, which uses no person's key, is a lost person's."""
    __traceback_hide__ = True
    lost = _lost()
    if not lost.key_ids_by_person or _may_use_any_key():
        return
    if model_field not in lost.owners_by_field:
        lost.owners_by_field[model_field] = dict(_texts_of(lost.key_ids_by_person, model_field))
    if owner := lost.owners_by_field[model_field].get(raw):
        refuse_lost([owner])


def _texts_of(persons: Iterable[Subject], model_field: Any) -> Iterator[tuple[str, Subject]]:
    __traceback_hide__ = True
    column = subject_column(model_field)
    rows = all_rows(model_field.model, keys_alias())
    kind = model_field.subject[0]
    spellings = (it for each in persons if each.kind == kind for it in ids.spellings(column, each))
    for part in in_chunks(spellings):
        own = rows.filter(**{f"{column.attname}__in": part})
        for text, identifier in own.values_list(stored_text(model_field), column.attname):
            with suppress(InvalidSubject):  # MySQL also finds an id with trailing spaces.
                if text:
                    yield text, Subject(kind, identifier)


def _lost() -> _Lost:
    if conf.encryption_settings().erasure_journal is None:
        return _Lost()
    tenant, using = active_tenant(), keys_alias()
    lost = _lost_by_tenant_and_alias.get((tenant, using))
    if lost is not None and monotonic() < lost.expires_at:
        return lost
    # A journal in memory outlives no restore, but it outlives the flush after a test.
    if _may_use_any_key() or isinstance(journal.storage(), InMemoryStorage):
        return _Lost()
    families = list(_fresh_listing(tenant).entries_by_family.values())
    began = monotonic()
    entries = [entry for family in families for entry in family if entry.tenant == tenant]
    stored = set[str]()
    for part in in_chunks(entry.key_id for entry in entries):
        stored.update(key_rows(using).filter(pk__in=part).values_list("pk", flat=True))
    own, _foreign = undone([entry for entry in entries if entry.key_id not in stored])
    key_ids = {Subject.of(row.subject): row.id for each in own for row in each.read()}
    lost = _lost_by_tenant_and_alias[tenant, using] = _Lost(key_ids, _expiry(began))
    return lost


def migrate(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run migrations with every key, because an old backup must be migrated before ``--again``."""
    with set_to(_is_migrating, True):
        return original(*args, **kwargs)


def _may_use_any_key() -> bool:
    if is_erasing.get() or _is_migrating.get():
        return True
    # A TestCase rolls its erasures back, but not their entries.
    return any(map(compat.is_in_test_case, _aliases()))


def _aliases() -> list[str]:
    return list(filter(is_configured, dict.fromkeys([keys_alias(), *shard_aliases()])))


def _fresh_listing(tenant: str) -> _Listing:
    listing = _listings_by_tenant.get(tenant)
    if listing is None or monotonic() >= listing.expires_at:
        listing = _listings_by_tenant[tenant] = _list(tenant, listing)
    return listing


def _list(tenant: str, previous: _Listing | None) -> _Listing:
    began = monotonic()
    by_family: dict[str, list[journal.Entry]] = defaultdict(list)
    try:
        if tenant:
            entries = [*journal.entries_of(""), *journal.entries_of(tenant)]
        else:  # A shared table shows the rows of all tenants.
            entries = journal.entries()
        for entry in entries:
            by_family[journal.family_of(entry.key_id)].append(entry)
    except JournalError:
        if previous is None:
            raise
        by_family = previous.entries_by_family  # An outage of the storage must not stop the site.
    return _Listing(by_family, _expiry(began))


def _expiry(began: float) -> float:
    ended = monotonic()
    age = max(_SHORTEST_AGE, _AGE_PER_LISTING_SECOND * (ended - began))
    return ended + min(age, _LONGEST_AGE)
