"""Find out whose key an encrypted payload field needs, and give the field the primary key.

Two services may give their keys the same id, so only decryption tells whose key it is.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

from django_outbox.encryption.conf import keyring, topic_keys
from django_outbox.encryption.exceptions import (
    EncryptionError,
    KeyDisabled,
    SubjectErased,
)
from django_outbox.encryption.jwe import (
    WRAPPER,
    member_header,
    member_subject_key,
    needs_other_bytes,
    open_member,
    renewed_member,
)
from django_outbox.encryption.keys.persons import in_chunks, key_rows, secret_reader, unwrap
from django_outbox.encryption.rotation import Census
from django_outbox.event_types.sealing import find_encrypted_fields

#: A function that returns a person's key, given its id, or None without the keyring ``subjects``.
type Secrets = Callable[[str], bytes] | None


class NeededKey(NamedTuple):
    """The key that decrypts a value."""

    kid: str
    """It is empty if the value is damaged or in plaintext."""
    topic: str = ""
    """The topic if the key is another service's, and empty if it is in this project's keyring."""
    is_wrong: bool = False
    """Whether the value is still needed, and ``TOPIC_KEYS`` has another key with this id."""


def imported_key(token: str, topic: str) -> NeededKey:
    """Return the key of a value that is still needed, and that another service has encrypted."""
    is_wrong = False
    with suppress(EncryptionError):  # The report says that the topic's keys cannot be loaded.
        is_wrong = needs_other_bytes(token, topic, topic_keys(topic))
    return NeededKey(kid_of(token), topic, is_wrong)


def census_of(needed: Counter[NeededKey], index_kids: Mapping[str, int]) -> Census:
    """Return these counts as a ``Census``."""
    by_topic: dict[str, dict[str, int]] = defaultdict(dict)
    wrong: dict[str, dict[str, int]] = defaultdict(dict)
    for (kid, topic, is_wrong), count in needed.items():
        by_topic[topic][kid] = by_topic[topic].get(kid, 0) + count
        if is_wrong:
            wrong[topic][kid] = count
    own = by_topic.pop("", {})
    keyless = own.pop("", 0)
    return Census(
        own, dict(index_kids), keyless, topic_kids=dict(by_topic), wrong_topic_kids=dict(wrong)
    )


def kid_of(token: str) -> str:
    """Return the token's key id, or "" if the token is damaged."""
    return member_header(token).kid


def binding_of(token: str) -> dict[str, Any] | None:
    """Return the topic, message and path that the token names, or None if it is damaged."""
    return member_header(token).binding


def can_decrypt(token: str, *, imported: bool = False) -> bool:
    """Return whether the keyring decrypts the token or, with ``imported``, one of ``TOPIC_KEYS``."""
    __traceback_hide__ = True
    if (place := binding_of(token)) is None:
        return False
    try:
        if imported:
            open_member(token, keyring=None, topic_keys=topic_keys(place["topic"]), **place)
        else:
            open_member(token, keyring=keyring(), **place)
    except EncryptionError as error:
        return isinstance(error, SubjectErased)
    return True


def may_need_keyring(token: str) -> bool:
    """Return whether the keyring decrypts the token, or might do so if one of its keys were not disabled."""
    __traceback_hide__ = True
    try:
        keyring().opening(kid_of(token))
    except EncryptionError as error:
        return isinstance(error, KeyDisabled) and not can_decrypt(token, imported=True)
    return can_decrypt(token)


def can_renew(token: str) -> bool:
    """Return whether the token has an old key of the keyring, and that key decrypts it."""
    return kid_of(token) != keyring().primary.kid and can_decrypt(token)


def renewed(token: str) -> str:
    """Return the value encrypted with the primary key, for the same topic, message and path.

    :raises EncryptionError: If the keyring cannot decrypt the token.
    """
    __traceback_hide__ = True
    return renewed_member(token, keyring())


def secrets_in(payloads: Iterable[Any], using: str) -> Secrets:
    """Return a ``secret_reader()`` that reads the keys of all these payloads when it is first called."""
    if (read_one := secret_reader(using)) is None:
        return None

    @cache
    def wrapped_by_id() -> dict[str, str]:
        fields = (field for payload in payloads for field in find_encrypted_fields(payload))
        key_ids = {member_subject_key(field.value[WRAPPER]) for field in fields} - {None}
        parts = (key_rows(using).filter(pk__in=part) for part in in_chunks(key_ids))
        return {pk: wrapped for rows in parts for pk, wrapped in rows.values_list("pk", "wrapped")}

    def read(key_id: str) -> bytes:
        wrapped = wrapped_by_id().get(key_id)
        return read_one(key_id) if wrapped is None else unwrap(wrapped).secret

    return read
