"""Detect a wrong key by its fingerprint before anything is encrypted with it.

A fingerprint is a short hash that identifies a key. Each process compares a key with the table of
fingerprints when it first uses the key on a database. It repeats the comparison once a minute,
because another process may have destroyed the key. A new key's fingerprint is recorded by
``migrate``, or else in the same transaction as the first value that the key encrypts.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from django.db import Error, IntegrityError, connections
from django.db.models.functions import Now

from django_outbox.encryption import compat, conf
from django_outbox.encryption.crypto import open_stored, seal
from django_outbox.encryption.databases import fresh_read_clause
from django_outbox.encryption.exceptions import EncryptionError, KeyDestroyed, WrongKey
from django_outbox.encryption.keys.keyrings import Key, Keyring, KeyState, blind_tag
from django_outbox.encryption.models import KeyFingerprint
from django_outbox.encryption.scanning.locations import home_of
from django_outbox.foundation.orm.inserting import insert_missing
from django_outbox.foundation.orm.schema_errors import is_missing_table
from django_outbox.foundation.orm.tables import has_table
from django_outbox.foundation.orm.tenancy import detected
from django_outbox.foundation.orm.transactions import on_commit

_Use = tuple[str, str | None, str, str, str]

CANARY_CONTEXT = "django_outbox_encryption.keyfingerprint.canary"
CANARY = "canary"

#: Seconds for which a verified key is used before its fingerprint is read again.
KNOWN_FOR = 60.0
#: Seconds to wait before trying again if the fingerprint could not be read.
_RETRY_AFTER = 5.0

#: The keys that this process has verified, as (database, tenant, keyring, kid, fingerprint), and
#: the monotonic time at which to verify each again.
_verified: dict[_Use, float] = {}
#: The keys whose fingerprint this process has inserted in a transaction that has not committed yet.
_uncommitted: set[_Use] = set()
#: The connection's list of commit hooks when each uncommitted key was last seen. Django replaces
#: the list at every rollback, even to a savepoint, so the same list means that the row still
#: exists.
_commit_hooks: dict[_Use, list[Any]] = {}
#: The keys that had no recorded fingerprint when they were used for a lookup, and the monotonic
#: time at which to check each again.
_absent: dict[_Use, float] = {}
_ABSENT_FOR = 60.0
#: The databases in which the running ``migrate`` creates the table of fingerprints.
_being_created: set[str] = set()


def _forget() -> None:
    _verified.clear()
    _commit_hooks.clear()
    _absent.clear()


conf.on_change.append(_forget)


def _use(ring: Keyring, key: Key, using: str) -> _Use:
    # Each tenant's schema may have its own table of fingerprints.
    hook = detected()
    return using, None if hook is None else hook.current(), ring.name, key.kid, key.fingerprint


def verify_for_writing(ring: Keyring, using: str) -> Key:
    """Verify the keyring's primary key against its recorded fingerprint, and return the key.

    The fingerprint of a new key is recorded. Raise ``WrongKey`` if the fingerprint differs, and
    ``KeyDestroyed`` if the key was destroyed. A destroyed key is noticed within one minute.
    """
    key = ring.primary
    use = _use(ring, key, using)
    if _verified.get(use, 0.0) <= time.monotonic():
        _verify(ring, key, using, record=True)
    return key


def verify_for_searching(ring: Keyring, using: str) -> tuple[Key, ...]:
    """Return the primary and retired keys, with which a blind index lookup searches.

    Raise ``WrongKey`` if one of them differs from its fingerprint in the database ``using``.
    Without this check, a wrong index key would make every search silently return no rows.
    """
    now = time.monotonic()
    for key in ring.active:
        use = _use(ring, key, using)
        if _verified.get(use, 0.0) <= now and _absent.get(use, 0.0) <= now:
            _verify(ring, key, using, record=False)
    return ring.active


def known_fingerprints(using: str) -> dict[tuple[str, str], KeyFingerprint]:
    """Return the fingerprints recorded for this database, by keyring name and key id."""
    rows = KeyFingerprint.objects.using(home_of(KeyFingerprint, using))
    return {(row.ring, row.kid): row for row in rows.order_by("ring", "kid")}


def key_mismatch(row: KeyFingerprint, key: Key, ring: Keyring) -> EncryptionError | None:
    """Return an error if the key conflicts with its recorded fingerprint ``row``, or else None.

    The error is ``WrongKey`` if another key was recorded under this id. It is ``KeyDestroyed`` if
    the key is recorded as destroyed but the keyring still has it.
    """
    if row.fingerprint != key.fingerprint:
        return WrongKey(
            "differs from the key that was first used with this id on"
            f" {row.first_used_at:%Y-%m-%d} (fingerprint {row.fingerprint}, now"
            f" {key.fingerprint}). Put the old key back, and give the new key a different id.",
            kid=key.kid,
            place=ring.name,
        )
    if key.state is KeyState.DESTROYED:
        return None
    if row.destroyed_at is not None:
        return KeyDestroyed(
            f"was destroyed on {row.destroyed_at:%Y-%m-%d} but is still in this process's"
            " keyring. If the keyring is outdated, restart the process. Otherwise run"
            " outbox_keys destroy again, which prints the entry that replaces the key.",
            kid=key.kid,
            place=ring.name,
        )
    if key.state is not KeyState.DISABLED and not _canary_opens(row.canary, key, ring):
        return WrongKey(
            "does not match the test value (canary) that is stored with its fingerprint.",
            kid=key.kid,
            place=ring.name,
        )
    return None


def key_problem(
    ring: Keyring, kid: str, known: Mapping[tuple[str, str], KeyFingerprint]
) -> EncryptionError | None:
    """Return the error that prevents decrypting or searching with this key id, or None.

    ``known`` holds the recorded fingerprints, as ``known_fingerprints()`` returns them.
    """
    try:
        key = ring.opening(kid)
    except EncryptionError as error:
        return error
    row = known.get((ring.name, kid))
    wrong = None if row is None else key_mismatch(row, key, ring)
    # A key that is marked as destroyed in the database still decrypts while it is in the keyring.
    return wrong if isinstance(wrong, WrongKey) else None


def keys_are_missing(rings: Iterable[Keyring], using: str) -> bool:
    """Return whether these keyrings lack a key whose fingerprint is recorded in this database.

    A key also counts as missing if its keyring has it as disabled or destroyed, or has a different
    key under its id. If the database records a key as destroyed, no value uses it, so it counts
    only if the keyring has a different key under its id.
    """
    try:
        known = known_fingerprints(using)
    except Error as error:
        if not is_missing_table(error):
            raise
        return False  # Nothing was ever encrypted in this database.
    by_name = {ring.name: ring for ring in rings}
    for (name, kid), row in known.items():
        wrong = key_problem(by_name[name], kid, known) if name in by_name else None
        if isinstance(wrong, WrongKey) or (wrong is not None and row.destroyed_at is None):
            return True
    return False


def mark_destroyed(ring: Keyring, key: Key, using: str) -> None:
    """Record in the database that the key is destroyed, so that no process encrypts with it.

    Processes notice within ``KNOWN_FOR`` seconds. While the key is in a keyring as retired, it can
    still decrypt and search. Raise ``WrongKey`` if the id was recorded for a different key.
    """
    rows = KeyFingerprint.objects.using(home_of(KeyFingerprint, using))
    canary = "" if key.state is KeyState.DESTROYED else _canary(key, ring)
    row, _ = rows.get_or_create(
        ring=ring.name,
        kid=key.kid,
        defaults={"fingerprint": key.fingerprint, "canary": canary},
    )
    wrong = key_mismatch(row, key, ring)
    if isinstance(wrong, WrongKey):
        raise wrong
    rows.filter(pk=row.pk, destroyed_at=None).update(destroyed_at=Now())


def unmark_destroyed(ring: Keyring, key: Key, using: str) -> None:
    """Undo ``mark_destroyed()`` in the database, so that the key can be used again."""
    rows = KeyFingerprint.objects.using(home_of(KeyFingerprint, using))
    rows.filter(ring=ring.name, kid=key.kid, fingerprint=key.fingerprint).update(destroyed_at=None)


def note_plan(*, using: str, plan: Iterable[tuple[Any, bool]] = (), **kwargs: Any) -> None:
    """Let migrations encrypt before the table of fingerprints exists, if this ``migrate`` creates it.

    Adding a field encrypts its default, but ``makemigrations`` adds no dependency on this app.
    """
    steps = {(each.app_label, each.name) for each, is_reversed in plan or () if not is_reversed}
    if (KeyFingerprint._meta.app_label, "0001_initial") in steps:
        _being_created.add(using)


def record_after_migrate(*, using: str, **kwargs: Any) -> None:
    """Record the fingerprints of the primary and retired keys after ``migrate``.

    This saves the application's own transactions from recording them. A keyring that cannot be
    loaded or has a wrong key raises no error here, because the system checks and the first write
    report it.
    """
    _being_created.discard(using)
    tables = connections[using].introspection.table_names()
    if KeyFingerprint._meta.db_table not in tables or conf.settings_problems():
        return
    for name in conf.encryption_settings().providers:
        with suppress(EncryptionError):
            ring = conf.keyring(name)
            for key in ring.active:
                _verify(ring, key, using, record=True)


def lacks_fingerprint_table(using: str) -> bool:
    """Return whether nothing can be encrypted for this database until ``migrate`` has run."""
    home = home_of(KeyFingerprint, using)
    return home not in _being_created and not has_table(KeyFingerprint, home)


def _verify(ring: Keyring, key: Key, using: str, *, record: bool) -> None:
    home = home_of(KeyFingerprint, using)
    use = _use(ring, key, using)
    if _commit_hooks.get(use) is connections[home].run_on_commit:
        return
    if home in _being_created and not has_table(KeyFingerprint, home):
        return  # There is nothing to compare with, and record_after_migrate() follows.
    now = time.monotonic()
    was_verified = use in _verified
    if was_verified:
        if compat.is_in_test_case(home):  # Another query could make assertNumQueries fail.
            _verified[use] = now + KNOWN_FOR
            return
        # Set before the query, so that other threads and the next value of a loop do not repeat it.
        _verified[use] = now + _RETRY_AFTER
    try:
        row = KeyFingerprint.objects.using(home).filter(ring=ring.name, kid=key.kid).first()
        if row is None:
            _verified.pop(use, None)
            if record:
                row = _record(ring, key, home)
                _uncommitted.add(use)
    except Error as error:
        if was_verified:
            return  # The transaction is aborted or the database is down, so no value is written.
        if not is_missing_table(error):
            raise  # A lost connection or a deadlock: the caller knows what to do about those.
        raise EncryptionError(
            f"there is no table of key fingerprints on database {home!r}. Run migrate for"
            " django_outbox_encryption first. A migration that encrypts values must depend"
            " on that app's 0001_initial.",
            kid=key.kid,
            place=ring.name,
        ) from error
    if row is None:
        # The key has never been used in this database, so there is nothing to compare or find.
        _absent[use] = now + _ABSENT_FOR
        return
    wrong = key_mismatch(row, key, ring)
    # A retired key that is marked as destroyed can search until it is removed from the keyring.
    if wrong is not None and (key.state is KeyState.PRIMARY or not isinstance(wrong, KeyDestroyed)):
        _verified.pop(use, None)
        raise wrong
    _remember(use, home, now)


def _remember(use: _Use, home: str, now: float) -> None:
    if use not in _uncommitted:
        _verified[use] = now + KNOWN_FOR
        return
    # A rollback would remove the fingerprint, so the key counts as verified only after the commit.
    # Outside a transaction, the callback runs immediately.
    _commit_hooks[use] = connections[home].run_on_commit
    on_commit(partial(_committed, use), using=home)


def _record(ring: Keyring, key: Key, home: str) -> KeyFingerprint:
    rows = KeyFingerprint.objects.using(home)
    fresh = KeyFingerprint(
        ring=ring.name, kid=key.kid, fingerprint=key.fingerprint, canary=_canary(key, ring)
    )
    if not connections[home].features.supports_ignore_conflicts:
        try:
            fresh.save(using=home, force_insert=True)
        except IntegrityError:
            # On MongoDB, another process inserted the row first. That aborts a transaction, which
            # the caller can retry.
            if getattr(connections[home], "in_atomic_block_mongo", False):
                raise
            return rows.get(ring=ring.name, kid=key.kid)
        return fresh
    # If another process inserts the row first, its row is used.
    insert_missing([fresh], home)
    if fresh_read := fresh_read_clause(connections[home]):
        table = connections[home].ops.quote_name(KeyFingerprint._meta.db_table)
        sql = f"SELECT * FROM {table} WHERE ring = %s AND kid = %s {fresh_read}"
        return rows.raw(sql, [ring.name, key.kid])[0]
    return rows.get(ring=ring.name, kid=key.kid)


def _committed(use: _Use) -> None:
    _uncommitted.discard(use)
    _commit_hooks.pop(use, None)
    _verified[use] = time.monotonic() + KNOWN_FOR


def _canary(key: Key, ring: Keyring) -> str:
    if ring.name == conf.INDEX:
        return blind_tag(key.secret, CANARY_CONTEXT, CANARY)
    return seal(CANARY.encode(), key, CANARY_CONTEXT)


def _canary_opens(canary: str, key: Key, ring: Keyring) -> bool:
    if ring.name == conf.INDEX:
        return canary == _canary(key, ring)
    try:
        return open_stored(canary, ring, CANARY_CONTEXT) == CANARY.encode()
    except EncryptionError:
        return False
