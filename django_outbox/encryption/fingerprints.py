"""Fingerprints of keys: a wrong key under a known id is refused before anything is written.

Each process compares a key with the table of fingerprints at the key's first use on a database, and
then once a minute while it is used: another process may have given the key up. A key that is new there
is recorded by ``migrate``, or else in the transaction of the first value sealed under it: both stay or
neither does.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from django.db import Error, IntegrityError, connections, router, transaction
from django.db.models.functions import Now

from django_outbox.encryption import conf
from django_outbox.encryption.crypto import open_stored, seal
from django_outbox.encryption.exceptions import EncryptionError, KeyDestroyed, WrongKey
from django_outbox.encryption.keyrings import Key, Keyring, KeyState, blind_tag
from django_outbox.encryption.models import KeyFingerprint
from django_outbox.encryption.tenancy import detected

_Use = tuple[str, str | None, str, str, str]

CANARY_CONTEXT = "django_outbox_encryption.keyfingerprint.canary"
CANARY = "canary"

#: Seconds for which a verified key is used before its fingerprint is read again.
KNOWN_FOR = 60.0
#: Seconds until the next try where the fingerprint could not be read.
_RETRY_AFTER = 5.0

#: (database, tenant, ring, kid, fingerprint) that were compared and found right in this process, and when to
#: look again (monotonic seconds).
_verified: dict[_Use, float] = {}
#: Keys that this process has recorded and not yet seen committed.
_uncommitted: set[_Use] = set()
#: The list of commit hooks with which each of them was last seen. Django makes another one at every
#: rollback, to a savepoint too: while it is the same, the row is still there.
_commit_hooks: dict[_Use, list[Any]] = {}
#: Keys that had no fingerprint at a search, and when to check again (monotonic seconds).
_absent: dict[_Use, float] = {}
_ABSENT_FOR = 60.0
#: PostgreSQL's SQLSTATE and MySQL's error number. Drivers raise one class for these and for a missing privilege.
_NO_TABLE = ("42P01", 1146)
_NO_COLUMN = ("42703", 1054)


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
    """The ring's primary key, known on the database to be the right one; recorded when it is new.

    Raises ``WrongKey``, or ``KeyDestroyed`` when the key was given up, a minute ago at the latest.
    """
    key = ring.primary
    use = _use(ring, key, using)
    if _verified.get(use, 0.0) <= time.monotonic():
        _verify(ring, key, using, record=True)
    return key


def verify_for_searching(ring: Keyring, using: str) -> tuple[Key, ...]:
    """The ring's active keys, none of them another than is known under its id. Writes nothing.

    With a wrong index key every search would come back empty, without an error.
    """
    now = time.monotonic()
    for key in ring.active:
        use = _use(ring, key, using)
        if _verified.get(use, 0.0) <= now and _absent.get(use, 0.0) <= now:
            _verify(ring, key, using, record=False)
    return ring.active


def known_fingerprints(using: str) -> dict[tuple[str, str], KeyFingerprint]:
    """Every fingerprint recorded beside the data of this database, by ring and kid."""
    rows = KeyFingerprint.objects.using(_fingerprints_alias(using))
    return {(row.ring, row.kid): row for row in rows.order_by("ring", "kid")}


def key_mismatch(row: KeyFingerprint, key: Key, ring: Keyring) -> EncryptionError | None:
    """What is wrong between a recorded fingerprint and the key of that id, if anything."""
    if row.fingerprint != key.fingerprint:
        return WrongKey(
            f"is another key than the one first used under this id on {row.first_used_at:%Y-%m-%d}"
            f" (fingerprint {row.fingerprint}, now {key.fingerprint}). Put the old key back, and"
            " give the new one an id of its own.",
            kid=key.kid,
            place=ring.name,
        )
    if key.state is KeyState.DESTROYED:
        return None
    if row.destroyed_at is not None:
        return KeyDestroyed(
            f"was given up on {row.destroyed_at:%Y-%m-%d} and is back in the keyring, or this process"
            " has an old one: restart it with the present one. outbox_keys destroy, run again, says"
            " what belongs there in the key's place.",
            kid=key.kid,
            place=ring.name,
        )
    if key.state is not KeyState.DISABLED and not _canary_opens(row.canary, key, ring):
        return WrongKey("does not open its canary.", kid=key.kid, place=ring.name)
    return None


def key_problem(
    ring: Keyring, kid: str, known: Mapping[tuple[str, str], KeyFingerprint]
) -> EncryptionError | None:
    """Why values that name this key cannot be opened (or found, by an index key), if they cannot."""
    try:
        key = ring.opening(kid)
    except EncryptionError as error:
        return error
    row = known.get((ring.name, kid))
    wrong = None if row is None else key_mismatch(row, key, ring)
    # A key that was given up still opens, as long as it is in the ring.
    return wrong if isinstance(wrong, WrongKey) else None


def keys_are_missing(rings: Iterable[Keyring], using: str) -> bool:
    """Whether a key that was recorded on this database is not in its ring, or is another one there.

    Keys that were given up do not count: ``outbox_keys destroy`` has found no value that names them.
    """
    try:
        known = known_fingerprints(using)
    except Error as error:
        if not is_missing_table(error):
            raise
        return False  # Nothing was ever sealed there.
    by_name = {ring.name: ring for ring in rings}
    for (name, kid), row in known.items():
        wrong = key_problem(by_name[name], kid, known) if name in by_name else None
        if isinstance(wrong, WrongKey) or (wrong is not None and row.destroyed_at is None):
            return True
    return False


def mark_destroyed(ring: Keyring, key: Key, using: str) -> None:
    """Let nothing be sealed under this key any more: ``KNOWN_FOR`` seconds later no process does.

    Retired keys go on opening and searching. Raises ``WrongKey`` where the id belongs to another key.
    """
    rows = KeyFingerprint.objects.using(_fingerprints_alias(using))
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
    """Let the key be used again: it was not given up after all."""
    rows = KeyFingerprint.objects.using(_fingerprints_alias(using))
    rows.filter(ring=ring.name, kid=key.kid, fingerprint=key.fingerprint).update(destroyed_at=None)


def is_missing_table(error: Error) -> bool:
    """Whether the database says that a table is not there."""
    return _code(error) in _NO_TABLE or "no such table" in str(error)


def is_missing_column(error: Error) -> bool:
    """Return whether the database says that a column does not exist."""
    return _code(error) in _NO_COLUMN or "no such column" in str(error)


def _code(error: Error) -> object:
    if error.args and isinstance(error.args[0], int):
        return error.args[0]
    cause = error.__cause__
    return getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)


def record_after_migrate(*, using: str, **kwargs: Any) -> None:
    """Record the active keys at ``post_migrate``, so that no business transaction has to.

    Rings that are missing, invalid or remote are left to the first write and the checks.
    """
    connection = connections[using]
    if KeyFingerprint._meta.db_table not in connection.introspection.table_names():
        return
    if conf.settings_problems():
        return
    for name, provider in conf.encryption_settings().providers.items():
        if provider.local:
            with suppress(EncryptionError):
                ring = conf.keyring(name)
                for key in ring.active:
                    _verify(ring, key, using, record=True)


def _verify(ring: Keyring, key: Key, using: str, *, record: bool) -> None:
    home = _fingerprints_alias(using)
    use = _use(ring, key, using)
    if _commit_hooks.get(use) is connections[home].run_on_commit:
        return
    now = time.monotonic()
    was_verified = use in _verified
    if was_verified:
        if _is_in_test_case(home):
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
            return  # An aborted transaction, or no database: what is sealed now is not written.
        if not is_missing_table(error):
            raise  # A lost connection or a deadlock: the caller knows what to do about those.
        raise EncryptionError(
            f"there is no table of key fingerprints on database {home!r}. Run migrate for"
            " django_outbox_encryption first; a migration that seals values depends on its"
            " 0001_initial.",
            kid=key.kid,
            place=ring.name,
        ) from error
    if row is None:
        # Never used for writing here: nothing to compare with, and nothing to find.
        _absent[use] = now + _ABSENT_FOR
        return
    wrong = key_mismatch(row, key, ring)
    # A retired key that was given up still searches, until it is taken out of the keyring.
    if wrong is not None and (key.state is KeyState.PRIMARY or not isinstance(wrong, KeyDestroyed)):
        _verified.pop(use, None)
        raise wrong
    _remember(use, home, now)


def _remember(use: _Use, home: str, now: float) -> None:
    if use not in _uncommitted:
        _verified[use] = now + KNOWN_FOR
        return
    # A rollback would take the row away again, so only a commit makes it known. Outside of a
    # transaction that is at once.
    _commit_hooks[use] = connections[home].run_on_commit
    transaction.on_commit(partial(_committed, use), using=home)


def _is_in_test_case(home: str) -> bool:
    """Whether this runs in Django's ``TestCase``, where verifying again would break ``assertNumQueries``."""
    blocks: list[Any] = connections[home].atomic_blocks
    return any(getattr(block, "_from_testcase", False) for block in blocks[:1])


def _record(ring: Keyring, key: Key, home: str) -> KeyFingerprint:
    rows = KeyFingerprint.objects.using(home)
    fresh = KeyFingerprint(
        ring=ring.name, kid=key.kid, fingerprint=key.fingerprint, canary=_canary(key, ring)
    )
    if not connections[home].features.supports_ignore_conflicts:
        try:
            fresh.save(using=home, force_insert=True)
        except IntegrityError:
            # MongoDB, and another process was first. That ends a transaction, which can be run again.
            if getattr(connections[home], "in_atomic_block_mongo", False):
                raise
            return rows.get(ring=ring.name, kid=key.kid)
        return fresh
    # Another process may be first: then its row counts.
    rows.bulk_create([fresh], ignore_conflicts=True)
    if connections[home].vendor == "mysql":
        # A snapshot of REPEATABLE READ would not show that row; a lock for update would deadlock
        # with others that are here too.
        table = connections[home].ops.quote_name(KeyFingerprint._meta.db_table)
        sql = f"SELECT * FROM {table} WHERE ring = %s AND kid = %s LOCK IN SHARE MODE"
        return rows.raw(sql, [ring.name, key.kid])[0]
    return rows.get(ring=ring.name, kid=key.kid)


def _committed(use: _Use) -> None:
    _uncommitted.discard(use)
    _commit_hooks.pop(use, None)
    _verified[use] = time.monotonic() + KNOWN_FOR


def _fingerprints_alias(using: str) -> str:
    """The database of the fingerprints for values on ``using``: the same, unless routed away."""
    if router.allow_migrate_model(using, KeyFingerprint):
        return using
    return router.db_for_write(KeyFingerprint)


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
