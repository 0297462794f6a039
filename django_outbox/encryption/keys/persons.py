"""Decrypt the person's key that a stored value names.

Every encrypted field and every message must be able to do this, because such values remain after the
``subject`` option has been removed. The package ``erasure`` creates these keys and destroys them.

A stored key is *wrapped*: it is encrypted with the keyring ``subjects``, in the same format as the
value of a column. ``<key id>:<digest of the subject>`` takes the place of the blind index tag, so
the wrapped key cannot be moved to another row or person.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import QuerySet

from django_outbox.encryption import conf, crypto, hooks
from django_outbox.encryption.crypto import SubjectSecret
from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    KeyDestroyed,
    SubjectErased,
    UnknownKey,
)
from django_outbox.encryption.keys.keyrings import Keyring
from django_outbox.encryption.masking import StoredValue, set_to
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.shards import keys_alias, shard_aliases
from django_outbox.foundation.orm.tables import all_rows
from django_outbox.foundation.orm.tenancy import detected

WRAPPING_CONTEXT = "django_outbox_encryption.subjectkey.wrapped"
#: The step that is missing if a restored backup has persons' keys that cannot be decrypted.
LOAD_NEWEST_DUMP = (
    "If you have restored a backup, load the newest dump of django_outbox_encryption.SubjectKey"
    " over it: manage.py loaddata keys.json. If a tenant has its own table of keys, load the"
    " tenant's file while the tenant is active."
)
#: The number of values in one ``IN`` list. SQLite may allow only 999 parameters.
_CHUNK = 900

#: Whether an erasure is running. It and its receivers must read what a restore has brought back.
is_erasing = ContextVar("django_outbox_is_erasing", default=False)


def key_rows(using: str | None = None) -> QuerySet[SubjectKey]:
    """Return all rows of the table of persons' keys."""
    return all_rows(SubjectKey, using or keys_alias())


def active_tenant() -> str:
    """Return the name of the active tenant, or an empty string."""
    hook = detected()
    name = None if hook is None else hook.current()
    return "" if name is None else str(name)


def in_chunks(items: Iterable[Any]) -> Iterator[list[Any]]:
    """Yield the items in lists that are short enough for one ``IN`` condition."""
    listed = list(items)
    return (listed[start : start + _CHUNK] for start in range(0, len(listed), _CHUNK))


def rows_by_id(key_ids: Iterable[str | None], using: str) -> dict[str | None, SubjectKey]:
    """Return the stored keys that have these ids, by id. None and unknown ids are skipped."""
    parts = in_chunks(set(key_ids) - {None})
    return {row.id: row for part in parts for row in key_rows(using).filter(pk__in=part)}


#: A cache of the per-person key that was decrypted last, with its encrypted text, so that the other
#: columns of the same row can reuse it. After an erasure the database no longer returns that text,
#: so the entry is never used again.
_last: list[tuple[str, Keyring, SubjectSecret] | None] = [None]


def forget_last_key() -> None:
    """Clear the cache of the most recently decrypted per-person key."""
    _last[0] = None


conf.on_change.append(forget_last_key)


def unwrap(wrapped: str) -> SubjectSecret:
    """Decrypt a person's key in order to read a value, unless a restore has brought the key back."""
    __traceback_hide__ = True
    for refuse in hooks.key_guards if wrapped else ():
        refuse(wrapped[: crypto.KEY_ID_LENGTH])
    return _unwrap(wrapped)


def _unwrap(wrapped: str) -> SubjectSecret:
    """Decrypt a person's key from ``wrapped``, the text that a ``SubjectKey`` row stores.

    Raise ``SubjectErased`` if the text is empty. The key's id is read from the text, not from the
    row. So if the text was copied from another person's row, the result is that other person's key,
    which cannot decrypt the values of the row's owner.
    """
    __traceback_hide__ = True
    if not wrapped:
        raise SubjectErased("the person has been erased.")
    ring, last = conf.keyring(conf.SUBJECTS), _last[0]
    if last is not None and last[0] == wrapped and last[1] is ring:
        return last[2]
    try:
        secret = crypto.open_stored(wrapped, ring, WRAPPING_CONTEXT)
    except KeyDestroyed as error:
        error.reason = f"has been destroyed, but still wraps this person's key. {LOAD_NEWEST_DUMP}"
        raise
    key = SubjectSecret(wrapped[: crypto.KEY_ID_LENGTH], secret)
    _last[0] = wrapped, ring, key
    return key


def secret_of(row: SubjectKey) -> SubjectSecret:
    """Decrypt and return the person's key in a ``SubjectKey`` row.

    Raise ``SubjectErased`` if the key is erased, and ``DecryptionFailed`` if it was copied from
    another row.
    """
    __traceback_hide__ = True
    if row.wrapped and not row.wrapped.startswith(f"{row.id}:{row.digest}"):
        raise DecryptionFailed("the person's key was copied from another row.", kid=row.id)
    return _unwrap(row.wrapped)


def secret_by_id(key_id: str, using: str | None = None) -> SubjectSecret:
    """Look up a person's key by its id, with one query.

    :raises SubjectErased: If the person has been erased.
    :raises UnknownKey: If the table has no such key.
    """
    __traceback_hide__ = True
    return unwrap(_wrapped_by_id(key_id, using))


def _wrapped_by_id(key_id: str, using: str | None) -> str:
    for wrapped in key_rows(using).filter(pk=key_id).values_list("wrapped", flat=True):
        return wrapped
    # A handler does not run in the request whose shard has the key. Ids are random, so they are unique.
    for alias in shard_aliases() if using is None else ():
        with suppress(DatabaseError):  # The message is retried.
            for wrapped in key_rows(alias).filter(pk=key_id).values_list("wrapped", flat=True):
                return wrapped
    raise UnknownKey(
        "is a person's key that is missing from the table of SubjectKey. Load the dump of that"
        " table, or activate the person's tenant.",
        kid=key_id,
    )


def secret_reader(using: str | None = None) -> Callable[[str], bytes] | None:
    """Return a function that looks up per-person keys by id, to decrypt the fields of one message.

    The function caches the keys, so discard it afterwards: it would not notice an erasure. Return
    None if the keyring ``subjects`` is not configured.
    """
    if not conf.has_subjects_keyring():
        return None
    wrapped_by_id = cache(partial(_wrapped_by_id, using=using))
    return lambda key_id: unwrap(wrapped_by_id(key_id)).secret


#: Separates the stored value from the person's encrypted key, which a query appends to it.
KEY_SEPARATOR = "#ob1#"


@dataclass(slots=True, repr=False)
class SelectedKey:
    """A person's key from a query's result. A field gets it in a tuple, after the stored value."""

    wrapped: str
    #: None if the key is erased or cannot be decrypted.
    secret: SubjectSecret | None


def split_selected(selected: str) -> tuple[str, str | None]:
    """Split a query's result into the stored value and the person's encrypted key.

    The key is None if the query did not append one.
    """
    stored, separator, wrapped = selected.rpartition(KEY_SEPARATOR)
    return (stored, wrapped) if separator and crypto.SUBJECT_PREFIX in stored else (selected, None)


# Loading fixtures.

_unverified: ContextVar[dict[str, tuple[Any, str]] | None] = ContextVar(
    "django_outbox_encryption_unverified", default=None
)


@contextmanager
def keys_may_follow(using: str) -> Iterator[None]:
    """Allow saving ciphertext inside the block before its per-person key is in the database.

    A fixture may list a row before the key that decrypts it. Saving normally checks at once that
    ciphertext can be decrypted. If the key is missing, that check is made at the end of the block
    instead, against the database ``using``.
    """
    __traceback_hide__ = True
    unverified: dict[str, tuple[Any, str]] = {}
    with set_to(_unverified, unverified):
        yield
    for field, raw in unverified.values():
        field.get_db_prep_value(StoredValue(raw, field.seal_context), connections[using])


def verify_later(field: Any, raw: str) -> bool:
    """Queue a value whose per-person key is missing, for ``keys_may_follow()`` to verify later.

    Return whether it was queued, which is possible only inside such a block.
    """
    unverified, key_id = _unverified.get(), crypto.subject_key_id(raw)
    if unverified is None or key_id is None:
        return False
    unverified[key_id] = field, raw
    return True
