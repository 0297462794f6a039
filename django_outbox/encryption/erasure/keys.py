"""Create and look up the per-person encryption keys, which are stored as ``SubjectKey`` rows.

A key is read from the database again for each operation, such as a ``save()``. A cache that skipped
this would keep decrypting after an erasure, and could encrypt with a key whose row has been rolled
back.

The module ``encryption.keys.persons`` describes how a key is stored, and decrypts it.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from itertools import batched
from typing import Any

from django.db import connections, router

from django_outbox.encryption import conf, crypto
from django_outbox.encryption.crypto import SubjectSecret
from django_outbox.encryption.databases import (
    counts_skipped_rows,
    fresh_read_clause,
    insert_statement,
)
from django_outbox.encryption.erasure.journal import family_of as family_of
from django_outbox.encryption.erasure.restored_keys import is_in_journal, is_lost, refuse_lost
from django_outbox.encryption.exceptions import (
    EncryptionSettingsError,
    SubjectErased,
)
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.keys.keyrings import KEY_BYTES, Key
from django_outbox.encryption.keys.persons import (
    WRAPPING_CONTEXT,
    active_tenant,
    in_chunks,
    key_rows,
    secret_of,
)
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.shards import in_shard, shard_aliases
from django_outbox.encryption.shards import keys_alias as keys_alias
from django_outbox.encryption.subjects import Subject, has_uuid
from django_outbox.foundation.orm import tables
from django_outbox.foundation.orm.databases import uses_sql
from django_outbox.foundation.orm.inserting import insert_missing, on_conflict
from django_outbox.foundation.orm.tables import (
    database_identity,
    has_table,
)

#: Follows the name of a deleted tenant in its persons' keys.
RETIRED = " (retired "
_ROWS_PER_INSERT = 1000


def has_keys(using: str) -> bool:
    """Return whether this database has a usable table of persons' keys."""
    is_usable = tables.is_configured(using) and database_problem(using) is None
    return is_usable and has_table(SubjectKey, using)


def searched_databases() -> list[str]:
    """Return the database that the routers choose, and the shards that have a table of keys.

    A shard without any key may still have values from before their field had a subject.
    """
    home, aliases = keys_alias(), shard_aliases()
    if set(aliases) <= {home}:
        return [home]
    found = [it for it in aliases if has_table(SubjectKey, it)]
    if found and home not in found:
        is_usable = tables.is_configured(home) and has_keys(home)
        if not is_usable or database_identity(home) in map(database_identity, found):
            return found
    return list(dict.fromkeys([home, *found]))


def databases_with_keys() -> list[str]:
    """Return the searched databases that have any key, or to which the routers send keys."""
    home = keys_alias()
    return [
        it for it in searched_databases() if it == home or _is_routed(it) or key_rows(it).exists()
    ] or [home]


def _is_routed(alias: str) -> bool:
    with in_shard(alias):
        return router.db_for_write(SubjectKey) == alias


def new_row(subject: Subject, generation: int = 0) -> SubjectKey:
    """Return an unsaved ``SubjectKey``, with no key in it yet, for a person of the active tenant.

    ``generation`` is 0 for the person's first key, and one higher for each new key after an
    erasure.
    """
    tenant = active_tenant()
    return SubjectKey(
        id=_new_id(),
        subject=str(subject),
        tenant=tenant,
        digest=subject.digest(tenant),
        generation=generation,
    )


def successor_of(row: SubjectKey) -> SubjectKey:
    """Return an unsaved ``SubjectKey``, with no key in it yet, that replaces a living key."""
    return SubjectKey(
        id=family_of(row.id) + os.urandom(crypto.KEY_ID_LENGTH // 4).hex(),
        subject=row.subject,
        tenant=row.tenant,
        digest=row.digest,
        generation=row.generation + 1,
    )


def with_new_key(row: SubjectKey, using: str) -> SubjectKey:
    """Generate a random key, put it encrypted into ``row``, and return that row without saving."""
    __traceback_hide__ = True
    key = verify_for_writing(conf.keyring(conf.SUBJECTS), using)
    row.wrapped, row.wrapped_by = wrap(os.urandom(KEY_BYTES), row, key), key.kid
    return row


def wrap(secret: bytes, row: SubjectKey, key: Key) -> str:
    """Encrypt a person's key with a key of the keyring ``subjects``, for storing in this row."""
    __traceback_hide__ = True
    return _wrap(secret, row.id, row.digest, key)


def _wrap(secret: bytes, key_id: str, digest: str, key: Key) -> str:
    __traceback_hide__ = True
    return crypto.seal(secret, key, WRAPPING_CONTEXT, f"{key_id}:{digest}")


def joint_wrappers(*copies: SubjectKey) -> str:
    """Return a value for ``wrapped_by`` with the keys that have wrapped any of these copies."""
    return " ".join(dict.fromkeys(kid for row in copies for kid in row.wrapped_by.split()))


# Looking up.


def current_rows(subjects: Collection[Subject], using: str) -> dict[Subject, SubjectKey]:
    """Return the newest ``SubjectKey`` of each of these persons in the active tenant.

    Persons who have none are left out.
    """
    tenant = active_tenant()
    by_digest = {subject.digest(tenant): subject for subject in subjects}
    return {by_digest[digest]: row for digest, row in newest_rows(by_digest, using).items()}


def rows_of(digest: str, using: str, *, lock: bool = False) -> list[SubjectKey]:
    """Return all keys of the person with this digest, oldest first."""
    rows = key_rows(using).filter(digest=digest).order_by("generation")
    if not lock:
        return list(rows)
    # A statement that waited for a lock does not see a key that the lock's holder has added.
    found: list[SubjectKey] = []
    while len(locked := list(rows.select_for_update())) > len(found):
        found = locked
    return locked


def newest_rows(digests: Iterable[str], using: str) -> dict[str, SubjectKey]:
    """Return the newest key of each person with one of these digests, by digest."""
    rows = (row for part in in_chunks(digests) for row in key_rows(using).filter(digest__in=part))
    return {row.digest: row for row in sorted(rows, key=lambda row: row.generation)}


def is_erased(subject: Subject | str | tuple[str, Any]) -> bool:
    """Return whether a person has been erased, and has not been given a new key since.

    ``begin_anew()`` gives an erased person a new key.

    :param subject: The person, as ``"customer:7"``, ``("customer", 7)`` or a ``Subject``.
    :returns: True if no data can be stored for the person.
    :raises JournalError: If a restore may have freed the id of an erased person for somebody else.
    """
    person = Subject.of(subject)
    if row := current_rows([person], keys_alias()).get(person):
        return not row.wrapped or is_in_journal(row.id)
    if not has_uuid(person):
        refuse_lost([person])
    return is_lost(person)


# Writing.


def secrets_for_writing(
    subjects: Collection[Subject], using: str
) -> dict[Subject, SubjectSecret | None]:
    """Return the key of each person, or None for an erased person.

    Missing keys are created in the caller's transaction, so they commit or roll back with the
    values that they encrypt.
    """
    __traceback_hide__ = True
    refuse_database(using)
    tenant = active_tenant()
    persons = {subject.digest(tenant): subject for subject in subjects}
    found = _newest_secrets(_read_rows(persons, using))
    if missing := {digest: each for digest, each in persons.items() if digest not in found}:
        refuse_lost(missing.values())
        found |= _create_secrets(missing, using)
    return {persons[digest]: secret for digest, secret in found.items()}


def _newest_secrets(rows: list[SubjectKey]) -> dict[str, SubjectSecret | None]:
    """Decrypt each person's newest key among these rows, which are sorted by generation."""
    __traceback_hide__ = True
    erased_at = {row.digest: row.erased_at.timestamp() for row in rows if row.erased_at}
    secrets: dict[str, SubjectSecret | None] = {}
    for digest, row in {row.digest: row for row in rows}.items():
        secret = secrets[digest] = secret_of(row) if row.wrapped else None
        if secret is not None:
            secret.erased_at = erased_at.get(digest)
    return secrets


def _create_secrets(persons: dict[str, Subject], using: str) -> dict[str, SubjectSecret | None]:
    """Store a first key for each person, and return the keys that they then have, by digest."""
    __traceback_hide__ = True
    key = verify_for_writing(conf.keyring(conf.SUBJECTS), using)
    tenant = active_tenant()
    size = max(connections[using].ops.bulk_batch_size(SubjectKey._meta.fields, persons), 1)
    secrets: dict[str, SubjectSecret | None] = {}
    # Insert in a fixed order, so that two transactions that write the same persons cannot deadlock.
    for digests in batched(sorted(persons), min(size, _ROWS_PER_INSERT), strict=False):
        rows: list[dict[str, str | int]] = []
        for digest in digests:
            secret = secrets[digest] = SubjectSecret(_new_id(), os.urandom(KEY_BYTES))
            rows.append(
                {
                    "id": secret.key_id,
                    "subject": str(persons[digest]),
                    "tenant": tenant,
                    "digest": digest,
                    "generation": 0,
                    "wrapped": _wrap(secret.secret, secret.key_id, digest, key),
                    "wrapped_by": key.kid,
                }
            )
        if _insert(rows, using) < len(rows):  # Another transaction was first.
            secrets |= _newest_secrets(_read_after_insert(digests, using))
    return secrets


def _insert(rows: list[dict[str, str | int]], using: str) -> int:
    """Insert the keys that their persons still lack, and return their number.

    Model instances and Django's compiler would take longer than creating and storing the keys.
    """
    connection = connections[using]
    sql, params = insert_statement(connection, SubjectKey._meta.db_table, rows)
    with connection.cursor() as cursor:
        cursor.execute(f"{sql} {on_conflict(connection, SubjectKey)}", params)
        if not counts_skipped_rows(connection):
            return int(cursor.rowcount)
    return key_rows(using).filter(pk__in=[row["id"] for row in rows]).count()


def _new_id() -> str:
    return os.urandom(crypto.KEY_ID_LENGTH // 2).hex()


def insert_or_read(rows: list[SubjectKey], using: str) -> dict[Subject, SubjectKey]:
    """Insert new ``SubjectKey`` rows, and return the current row of each of their persons.

    If another transaction inserted a person's key first, that row is returned instead.
    """
    # Insert in a fixed order, so that two transactions that write the same persons cannot deadlock.
    rows = sorted(rows, key=lambda row: row.digest)
    insert_missing(rows, key_rows(using).db)
    stored = _read_after_insert([row.digest for row in rows], using)
    return {Subject.of(row.subject): row for row in stored}


def _read_after_insert(digests: Iterable[str], using: str) -> list[SubjectKey]:
    """Return what ``_read_rows()`` does, including the rows that made an INSERT do nothing."""
    return _read_rows(digests, using, fresh_read_clause(connections[using]))


def _read_rows(digests: Iterable[str], using: str, clause: str = "") -> list[SubjectKey]:
    """Return all keys of the persons with these digests, oldest first."""
    # A queryset cannot take a shared lock, and would take longer to build than to run.
    table = connections[using].ops.quote_name(SubjectKey._meta.db_table)
    found: list[SubjectKey] = []
    for part in in_chunks(digests):
        marks = ", ".join(["%s"] * len(part))
        sql = f"SELECT * FROM {table} WHERE digest IN ({marks}) {clause}"
        found += key_rows(using).raw(sql, part)
    return sorted(found, key=lambda row: row.generation)


def database_problem(using: str) -> str | None:
    """Return why values in this database cannot be encrypted with persons' keys, or None."""
    home = keys_alias()
    if not uses_sql(connections[using]):
        # Its backend has no select_format(), with which a query reads the key beside each value. Also,
        # if two transactions created the same person's key at once, a write conflict would abort them.
        return "persons' keys are not supported on MongoDB."
    if using != home and database_identity(using) != database_identity(home):
        return (
            f"its values are written to the database {using!r}, but persons' keys are stored in"
            f" {home!r}. Route django_outbox_encryption.SubjectKey to the same database."
        )
    return None


def refuse_database(using: str) -> None:
    """Raise ``EncryptionSettingsError`` if persons' keys cannot be used with this database."""
    if problem := database_problem(using):
        raise EncryptionSettingsError(f"A subject is declared, but {problem}")


def erased_error(subject: Subject, place: str) -> SubjectErased:
    """Return the error for an attempt to store data for an erased person."""
    return SubjectErased(
        f"this {subject.kind} has been erased, so no data can be stored for them. If the person"
        " has come back, call begin_anew() first.",
        place=place,
    )
