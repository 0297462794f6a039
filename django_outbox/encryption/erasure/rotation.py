"""Key rotation for the per-person keys, and for the fields that are encrypted with them.

Rotating the keyring ``subjects`` re-encrypts only each person's key, not the field values that this
key encrypts. A field value is rewritten only if it is not encrypted with the key of the person
whose id is in its row, if that person was erased or has a newer key, or if its blind index tag is
being renewed.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cache, cached_property, partial
from typing import Any, NamedTuple

from django.db import transaction
from django.db.models import Count, Exists, F, Model, OuterRef, Q, QuerySet

from django_outbox.encryption import addresses, conf, crypto
from django_outbox.encryption.erasure import journal, moves, owners
from django_outbox.encryption.erasure import keys as subject_keys
from django_outbox.encryption.erasure.columns import (
    may_be_of_other_tenant,
    named_subject,
    subject_fields,
)
from django_outbox.encryption.erasure.keys import family_of
from django_outbox.encryption.erasure.restored_keys import erasing
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.guards.queries import label_of
from django_outbox.encryption.keys import fingerprints
from django_outbox.encryption.keys.keyrings import Keyring, KeyState
from django_outbox.encryption.keys.persons import (
    active_tenant,
    in_chunks,
    key_rows,
    rows_by_id,
    secret_of,
)
from django_outbox.encryption.masking import VerifiedValue
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.rotation import (
    Census,
    FieldSource,
    Rewrite,
    Source,
    Step,
    Task,
    UnchangedRow,
    kid_and_dot,
    next_batch,
)
from django_outbox.encryption.scanning.bulk_update import Change, in_statements, update_rows
from django_outbox.encryption.scanning.locations import databases_with, in_tenant
from django_outbox.encryption.scanning.survey import locations_of
from django_outbox.encryption.shards import in_shard
from django_outbox.encryption.subjects import Subject, subject_column
from django_outbox.foundation.orm.inserting import insert_missing
from django_outbox.foundation.orm.reading_once import read_once, reading_once

_RESTORED = "was erased. Run outbox_erase --again."


def sources() -> Iterator[Source]:
    """Yield the objects that count and re-encrypt per-person data during a key rotation.

    There is one for each encrypted field that has the ``subject`` option, and one for the table of
    per-person keys if those keys are configured.
    """
    yield from map(SubjectFieldSource, subject_fields())
    if not conf.settings_problems() and conf.has_subjects_keyring():
        yield SubjectKeySource()


class _Outdated(NamedTuple):
    """A stored value that ``outbox_reencrypt`` must re-encrypt, re-index or mark as erased."""

    pk: Any
    raw: str
    #: The person's key that the value uses now, if it uses one.
    key: SubjectKey | None
    #: The tenant and the person whose key should encrypt the value, or None if the value does not
    #: move to another person's key.
    target: tuple[str, Subject] | None
    #: The key that has replaced ``key`` after a leak, if there is one.
    successor: SubjectKey | None = None


class _KnownKeys:
    """The persons' keys that the values of one batch use."""

    def __init__(self) -> None:
        self.by_id: dict[str | None, SubjectKey] = {}
        #: The newest key of each person who has had more than one, by digest.
        self.newest: dict[str, SubjectKey] = {}

    def read(self, key_ids: Iterable[str | None], using: str) -> None:
        """Add those of these keys that are not known yet."""
        rows = rows_by_id(set(key_ids) - self.by_id.keys(), using)
        self.by_id |= rows
        later = key_rows(using).filter(generation__gt=0).order_by("generation")
        for digests in in_chunks({row.digest for row in rows.values()}):
            self.newest |= {row.digest: row for row in later.filter(digest__in=digests)}


@read_once
def _known_keys(using: str) -> _KnownKeys:
    """Return an object that the columns of one batch share."""
    return _KnownKeys()


class SubjectFieldSource(FieldSource):
    """Counts and re-encrypts the values of a field that is encrypted with per-person keys."""

    def remaining(self, task: Task) -> int:
        """Count the values that ``step()`` still has to rewrite.

        They are not encrypted with the key of the person in their row, or belong to an erased
        person. If ``task.index`` is true, values with an outdated blind index tag count too.
        """
        return self.count_rewrites(task)

    def selection(self, task: Task) -> tuple[Q, Any]:
        """Select every value, with the id of its person."""
        return Q(**{f"{self.field.name}__isnull": False}), F(subject_column(self.field).attname)

    def rewrites(self, batch: list[Any], task: Task) -> Iterator[Rewrite]:
        """Yield the values that do not use the key of their row's person, and create missing keys.

        If ``task.index`` is true, outdated blind index tags are recomputed too. Leftover values of
        erased persons are replaced with the marker for erased values.
        """
        __traceback_hide__ = True
        outdated = list(self._outdated(batch, task))
        secrets = {} if task.dry_run else _target_secrets(outdated, task.using)
        moves.record(label_of(self.field), _moved(outdated, secrets), task.using)
        for each in outdated:
            yield Rewrite(each.pk, each.raw, partial(self._verified, each, secrets, task))

    def _verified(self, value: _Outdated, secrets: dict[Any, Any], task: Task) -> VerifiedValue:
        __traceback_hide__ = True
        return VerifiedValue(self._rewritten(value, secrets, task), self.field.seal_context)

    def _outdated(self, batch: list[Any], task: Task) -> Iterator[_Outdated]:
        __traceback_hide__ = True
        key_ids = [crypto.subject_key_id(raw) for _, raw, _ in batch]
        known = _known_keys(task.using)
        known.read(key_ids, task.using)
        keys, newest = known.by_id, known.newest
        is_shared, tenant = may_be_of_other_tenant(self.field.model), active_tenant()
        owner = "" if is_shared else tenant
        is_left = cache(partial(owners.is_left_to_placeholder, self.field, using=task.using))
        for (pk, raw, identifier), key_id in zip(batch, key_ids, strict=True):
            if raw == crypto.ERASED or self._stays_plaintext(raw, task.using):
                continue
            subject = named_subject(self.field, identifier)
            key = keys.get(key_id)
            if key and subject and str(subject) != key.subject:
                subject = None if is_left(Subject.of(key.subject), subject) else subject
            if key is None and subject is not None and not is_shared:
                yield _Outdated(pk, raw, None, (tenant, subject))
            elif key is None:
                # No person is known for this value, so it stays encrypted with the default keyring.
                if not self._is_current_under_ring(raw, task):
                    yield _Outdated(pk, raw, None, None)
            elif key.wrapped and owner and key.tenant not in ("", owner):
                # A clone's copy of a value must not depend on the key of the original's person.
                yield _Outdated(pk, raw, key, (tenant, subject or Subject.of(key.subject)))
            elif key.wrapped and subject is not None and str(subject) != key.subject:
                yield _Outdated(pk, raw, key, (key.tenant, subject))
            elif key.wrapped and (last := newest.get(key.digest, key)).wrapped and last != key:
                yield _Outdated(pk, raw, key, None, last)
            elif not key.wrapped or (task.index and self._has_old_tag(raw, key, task.using)):
                yield _Outdated(pk, raw, key, None)
            elif self._is_damaged(raw, key, task.using):
                yield _Outdated(pk, raw, key, None)  # Rewriting the value reports the error.

    def _is_damaged(self, raw: str, key: SubjectKey, using: str) -> bool:
        """Check the token's form, and during a conversion also that it can be decrypted."""
        __traceback_hide__ = True
        try:
            crypto.parse(raw)
            if conf.allows_plaintext(self.field.seal_context):
                self.field.decrypt(raw, conf.keyring(), using, key.wrapped)
        except EncryptionError:
            return True
        return False

    def _is_current_under_ring(self, raw: str, task: Task) -> bool:
        if not crypto.is_well_formed(raw) or not self._is_current_when_opened(raw, task):
            return False
        token = crypto.parse(raw)
        if task.index and token.tags.kid not in ("", self._index_kid()):
            return False
        return token.kid == conf.keyring().primary.kid

    def _index_kid(self) -> str:
        return conf.keyring(conf.INDEX).primary.kid if self.field.blind_indexes else ""

    def _has_old_tag(self, raw: str, key: SubjectKey, using: str) -> bool:
        __traceback_hide__ = True
        try:
            tags = crypto.parse(raw).tags
            if not self.field.blind_indexes:
                return tags != crypto.Tags()
            plaintext = self.field.decrypt(raw, conf.keyring(), using, key.wrapped)
            return tags != self._tags_of(plaintext, using)[0]
        except EncryptionError:
            return True  # Rewriting the value reports the error.

    @erasing()  # After a restore, outbox_erase --again may ask for values to be moved first.
    def _rewritten(self, value: _Outdated, secrets: dict[Any, Any], task: Task) -> str:
        __traceback_hide__ = True
        field, raw, key = self.field, value.raw, value.key
        if key is None and value.target is None:
            return self._reencrypted(raw, task)
        if key is not None and not key.wrapped:
            return crypto.ERASED
        wrapped = None if key is None else key.wrapped
        plaintext = self._plaintext(raw, task.using, wrapped)
        if task.dry_run:
            return raw
        if key is not None and value.target is None:
            secret = secret_of(value.successor or key)
        elif (secret := secrets[value.target]) is None:
            return crypto.ERASED
        tags = field.tags_for(plaintext, task.using)
        stored = crypto.seal_for_subject(plaintext, secret, field.seal_context, *tags)
        crypto.open_for_subject(stored, secret, field.seal_context)  # Verify before writing.
        return stored


def _moved(outdated: list[_Outdated], secrets: dict[Any, Any]) -> set[tuple[str, str]]:
    """Return the ids of the old and the new key of each value that goes to another person's key."""
    __traceback_hide__ = True
    return {
        (each.key.id, secret.key_id)
        for each in outdated
        if each.key is not None and (secret := secrets.get(each.target))
    }


def _target_secrets(outdated: list[_Outdated], using: str) -> dict[Any, Any]:
    __traceback_hide__ = True
    by_tenant: dict[str, set[Subject]] = defaultdict(set)
    for each in outdated:
        if each.target is not None:
            by_tenant[each.target[0]].add(each.target[1])
    secrets: dict[Any, Any] = {}
    for tenant, subjects in by_tenant.items():
        # Answers that were kept for the batch may not be true for this tenant.
        with in_tenant(tenant or None), in_shard(using), reading_once():
            for subject, secret in subject_keys.secrets_for_writing(subjects, using).items():
                secrets[tenant, subject] = secret
    return secrets


class SubjectKeySource:
    """Counts and re-encrypts the per-person keys when the keyring ``subjects`` is rotated."""

    name = "django_outbox_encryption.subjectkey.wrapped"
    columns: Sequence[tuple[type[Model], str]] = ((SubjectKey, "wrapped"),)
    marker: str = crypto.PREFIX

    def databases(self) -> Iterable[str]:
        """Return the aliases of the databases that have a table of persons' keys."""
        return databases_with(SubjectKey)

    def try_decrypting(self, using: str, kids: Collection[str] = ()) -> Iterator[tuple[str, bool]]:
        """Yield no test results, because the per-person keys need no decryption test of their own.

        Decrypting a sample of the field values already decrypts the per-person keys that they use.
        """
        return iter(())

    def census(self, using: str) -> Census:
        """Count the stored per-person keys by the ``subjects`` key that encrypts them."""
        groups = key_rows(using).exclude(wrapped="").annotate(kid=kid_and_dot(F("wrapped")))
        counts: Counter[str] = Counter()
        for kid, count in groups.order_by().values_list("kid").annotate(n=Count("pk")):
            counts[kid.removesuffix(".")] += count
        keyless = counts.pop("", 0)
        return Census(keyless=keyless, wrapping_kids=dict(counts))

    def remaining(self, task: Task) -> int:
        """Count the per-person keys not yet encrypted with the primary key of ``subjects``."""
        counted = self.census(task.using)
        return counted.total - counted.wrapping_kids.get(conf.keyring(conf.SUBJECTS).primary.kid, 0)

    def step(self, task: Task, after: Any) -> Step:
        """Re-encrypt the next batch of per-person keys with the primary key of ``subjects``.

        ``after`` is the id of the previous batch's last row, or None for the first batch. Before
        the first batch, erasures that are missing from the erasure journal are added to it.
        """
        __traceback_hide__ = True
        ring = conf.keyring(conf.SUBJECTS)
        if (
            after is None
            and not task.dry_run
            and (journalled := self._journalled(task.using)) is not None
        ):
            for row in journal.unrecorded(task.using, journalled):
                journal.record(row, addresses.remember(task.using))
        erased = self._erased_families(task.using)
        batch = next_batch(key_rows(task.using).exclude(wrapped=""), after, task.limit)
        current = f"{crypto.BAR}{crypto.header(ring.primary.kid)}"
        changes, failures = list[Change](), list[UnchangedRow]()
        for row in (each for each in batch if current not in each.wrapped):
            if family_of(row.id) in erased:
                # A restore brought this erased key back. Re-encrypting it would keep it readable
                # after the old keyring key is destroyed.
                failures.append(UnchangedRow(row.id, _RESTORED))
                continue
            try:
                changes.append(_rewrapped(row, ring, task))
            except EncryptionError as error:
                failures.append(UnchangedRow(row.id, str(error)))
        changed = len(changes)
        if not task.dry_run:
            fields = [SubjectKey._meta.get_field(name) for name in ("wrapped", "wrapped_by")]
            # A row is written only if it is unchanged, so a key that was just erased stays erased.
            parts = in_statements(changes, Change.size)
            changed = sum(update_rows(fields, part, task.using) for part in parts)
        end = batch[-1].pk if len(batch) == task.limit else None
        return Step(end, changed, len(changes) - changed, tuple(failures))

    @cached_property
    def _entries(self) -> list[journal.Entry]:
        return journal.entries()

    def _journalled(self, using: str) -> list[journal.Entry] | None:
        """Return the database's entries in the erasure journal, or None if there is no journal."""
        if conf.encryption_settings().erasure_journal is None:
            return None
        return journal.own(self._entries, using)

    def _erased_families(self, using: str) -> set[str]:
        return {family_of(entry.key_id) for entry in self._journalled(using) or ()}


class NewKeys(SubjectKeySource):
    """Gives a new key to each person whose key is older than the primary key of ``subjects``.

    Somebody who has an old dump and an old key of ``subjects`` knows such a key. The person keeps
    it, for messages and backups, but nothing new is encrypted with it. No progress is recorded,
    because ``wrapped_by`` shows whether any other key has ever wrapped a person's key.
    """

    name = "new keys for persons"

    def remaining(self, task: Task) -> int:
        """Count the persons who still need a new key."""
        return self._exposed(task.using).count()

    def step(self, task: Task, after: Any) -> Step:
        """Give new keys to the next batch of persons, after the key whose id is ``after``."""
        __traceback_hide__ = True
        batch = next_batch(self._exposed(task.using), after, task.limit)
        erased = self._erased_families(task.using)
        failures = [UnchangedRow(row.id, _RESTORED) for row in batch if family_of(row.id) in erased]
        wanted = [row for row in batch if family_of(row.id) not in erased]
        changed = len(wanted) if task.dry_run else sum(_replace(row, task.using) for row in wanted)
        end = batch[-1].pk if len(batch) == task.limit else None
        return Step(end, changed, len(wanted) - changed, tuple(failures))

    def has_seen_rotation(self, using: str) -> bool:
        """Return whether any key but the primary one of ``subjects`` has wrapped a person's key."""
        return self._older(using).exists()

    def _exposed(self, using: str) -> QuerySet[SubjectKey]:
        newer = Q(digest=OuterRef("digest"), generation__gt=OuterRef("generation"))
        return self._older(using).filter(~Exists(key_rows(using).filter(newer)))

    def _older(self, using: str) -> QuerySet[SubjectKey]:
        kid = conf.keyring(conf.SUBJECTS).primary.kid
        # Unlike "exact", "regex" distinguishes case on MySQL too.
        return key_rows(using).exclude(wrapped="").exclude(wrapped_by__regex=f"^{re.escape(kid)}$")


def _replace(row: SubjectKey, using: str) -> bool:
    """Add a key that replaces this one. Return False if its row has changed since it was read."""
    __traceback_hide__ = True
    successor = subject_keys.with_new_key(subject_keys.successor_of(row), using)
    # One person at a time, because holding the locks of several could deadlock with erasures.
    with transaction.atomic(using=using):
        # An update, unlike a lock, makes an erasure with an older snapshot fail instead of missing
        # the new key.
        if not key_rows(using).filter(pk=row.pk, wrapped=row.wrapped).update(wrapped=row.wrapped):
            return False
        insert_missing([successor], key_rows(using).db)
        return key_rows(using).filter(pk=successor.pk).exists()


def _rewrapped(row: SubjectKey, ring: Keyring, task: Task) -> Change:
    __traceback_hide__ = True
    secret = secret_of(row).secret
    key = ring.primary if task.dry_run else fingerprints.verify_for_writing(ring, task.using)
    kept = [kid for kid in row.wrapped_by.split() if not _is_destroyed(ring, kid)]
    wrapped_by = " ".join(dict.fromkeys([*kept, key.kid]))
    return Change(row.id, (subject_keys.wrap(secret, row, key), wrapped_by), old=(row.wrapped,))


def _is_destroyed(ring: Keyring, kid: str) -> bool:
    return kid in ring.keys and ring.keys[kid].state is KeyState.DESTROYED


@dataclass(frozen=True, slots=True)
class PendingErasure:
    """An erasure that is not final, because a backup of the person's key can still be decrypted."""

    subject: str
    tenant: str
    erased_at: datetime | None
    #: The ids of the keys in the keyring ``subjects`` that must be destroyed first.
    waits_for: list[str]

    def __str__(self) -> str:
        tenant = f" of the tenant {self.tenant}" if self.tenant else ""
        day = f" on {self.erased_at:%Y-%m-%d}" if self.erased_at else ""
        return (
            f"{self.subject}{tenant}, erased{day}, is not final in backups until these keys are"
            f" destroyed: {', '.join(self.waits_for)}"
        )


def pending_erasures(ring: Keyring) -> Iterator[PendingErasure]:
    """Yield the erasures that a backup could still undo.

    A backup of the person's key stays readable until every key of the keyring ``subjects`` that
    ever encrypted it has been destroyed.
    """
    for location in locations_of(SubjectKey):
        with location.entered():
            known = fingerprints.known_fingerprints(location.alias)
            rows = list(key_rows(location.alias).filter(wrapped="").order_by("erased_at"))
        # A key that was only removed from the keyring may still exist elsewhere.
        gone = {
            kid
            for (name, kid), row in known.items()
            if name == ring.name and row.destroyed_at is not None and kid not in ring.keys
        }
        families: dict[str, list[SubjectKey]] = {}
        for row in rows:
            families.setdefault(subject_keys.family_of(row.id), []).append(row)
        for family in families.values():
            erased = family[0]
            kids = dict.fromkeys(kid for row in family for kid in row.wrapped_by.split())
            if waits := [k for k in kids if k not in gone and not _is_destroyed(ring, k)]:
                yield PendingErasure(erased.subject, erased.tenant, erased.erased_at, waits)
