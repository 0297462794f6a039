"""Keys and keyrings. This module does not use Django and performs no I/O.

A keyring is immutable and has exactly one *primary* key, which encrypts values or computes blind
index tags. Each other key is *retired* (it only decrypts and searches), *disabled* (it is present
but may not be used) or *destroyed* (only its fingerprint remains).
"""

from __future__ import annotations

import base64
import hmac
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import lru_cache
from hashlib import sha256
from itertools import pairwise

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from django_outbox.encryption.exceptions import (
    KeyDestroyed,
    KeyDisabled,
    KeyringError,
    UnknownKey,
)

# Key derivation: each purpose gets its own key, derived from a root key in the keyring.
#
# ``HK(root, parts…) = HKDF-SHA256(root, no salt, info = pae("django-outbox", "v1", parts…), 32 bytes)``
# (RFC 5869). ``pae`` is the pre-authentication encoding of PASETO: no two lists of parts give the same
# bytes. The constants are part of the stored format and never change.

KEY_BYTES = 32
_PURPOSE = ("django-outbox", "v1")
#: The maximum number of cached derived keys. Each field, topic and index needs one per root key.
_CACHED_KEYS = 4096


def pae(*parts: str | bytes) -> bytes:
    """Encode the parts as one byte string, such that different parts give different bytes.

    The result is the number of parts, followed by the length and bytes of each part. Numbers are
    little-endian 64-bit integers, and text is encoded as UTF-8.
    """
    pieces = [len(parts).to_bytes(8, "little")]
    for part in parts:
        encoded = part.encode() if isinstance(part, str) else part
        pieces += (len(encoded).to_bytes(8, "little"), encoded)
    return b"".join(pieces)


def format_pae(*parts: str | bytes) -> bytes:
    """Return ``pae()`` of the parts, preceded by the name and version of the storage format."""
    return pae(*_PURPOSE, *parts)


def derive_uncached(root: bytes, *parts: str) -> bytes:
    """Derive a 32-byte key from ``root`` with HKDF-SHA256, for the purpose that ``parts`` name.

    The same arguments always give the same key.
    """
    __traceback_hide__ = True
    return HKDF(hashes.SHA256(), KEY_BYTES, salt=b"", info=format_pae(*parts)).derive(root)


#: ``derive_uncached`` with a cache. The cache keeps the arguments in memory, so pass only parts of
#: a bounded length.
derive = lru_cache(maxsize=_CACHED_KEYS)(derive_uncached)


def fingerprint(root: bytes) -> str:
    """Return the key's fingerprint: 16 hex digits that identify the key without revealing it."""
    return derive(root, "fingerprint")[:8].hex()


def blind_tag(root: bytes, context: str, normalised: str, index: str = "default") -> str:
    """Return a value's blind index tag, which is the first 16 bytes of its HMAC-SHA256 in hex.

    The HMAC key is derived from the key ``root``, the column's name ``context`` and the index's
    name ``index``. If those are the same, equal values have equal tags. Without the key, a tag does
    not reveal its value.
    """
    __traceback_hide__ = True
    key = derive(root, "bidx", context, index)
    return hmac.digest(key, normalised.encode(), "sha256")[:16].hex()


KID_CHARACTERS = "A-Za-z0-9_-"
KID_LENGTH = 32
_KID = re.compile(rf"[{KID_CHARACTERS}]{{1,{KID_LENGTH}}}")
#: The prefix of a key in a keyring entry that a key management service has wrapped (encrypted).
WRAPPED = "kms."
_FINGERPRINT = re.compile(r"[0-9a-f]{16}")
_QUOTES = frozenset("\"'“”„")
#: Matches invisible characters that editors add to a key: byte order marks (also if decoded as
#: Latin-1 or byte by byte), zero-width characters and DOS's end-of-file character.
_INVISIBLE = re.compile("[\ufeff\u200b-\u200f\u2060\x1a]|\xef\xbb\xbf|\udcef\udcbb\udcbf")
_URL_ALPHABET = str.maketrans("-_", "+/")


class KeyState(StrEnum):
    """The state of a key, which determines what the key may be used for."""

    PRIMARY = "primary"
    RETIRED = "retired"
    DISABLED = "disabled"
    DESTROYED = "destroyed"


@dataclass(frozen=True, slots=True)
class Key:
    """A key in a keyring, with its id and state. ``secret`` is empty if the key is destroyed."""

    kid: str
    state: KeyState
    secret: bytes = field(repr=False)
    fingerprint: str

    @classmethod
    def of(cls, kid: str, secret: bytes, state: KeyState = KeyState.PRIMARY) -> Key:
        """Create a key. Raise ``KeyringError`` if the id is invalid or the key is not 32 bytes."""
        __traceback_hide__ = True
        _check_kid(kid)
        if len(secret) != KEY_BYTES:
            raise KeyringError(
                f"has {len(secret)} bytes; a key is {KEY_BYTES} random bytes in base64. Check that it"
                " was copied completely. If you have no key yet, run: manage.py outbox_keys generate",
                cause="length",
                kid=kid,
            )
        return cls(kid, state, bytes(secret), fingerprint(bytes(secret)))

    @classmethod
    def destroyed(cls, kid: str, fingerprint: str) -> Key:
        """Create the keyring entry for a destroyed key.

        The entry keeps only the fingerprint, which is used to detect the key if it is added again.
        """
        __traceback_hide__ = True
        _check_kid(kid)
        if not _FINGERPRINT.fullmatch(fingerprint):
            raise KeyringError(
                "is marked as destroyed, so its entry must contain its fingerprint (16 hex"
                " digits, see outbox_keys status) in place of the key.",
                kid=kid,
            )
        return cls(kid, KeyState.DESTROYED, b"", fingerprint)


@dataclass(frozen=True, slots=True, eq=False)
class Keyring:
    """An immutable set of keys, by key id. Create one with ``Keyring.of()`` or
    ``parse_keyring()``.
    """

    name: str
    keys: Mapping[str, Key] = field(repr=False)
    #: The key that encrypts values or computes new blind index tags.
    primary: Key = field(repr=False)
    #: The keys that decrypt and search: first the primary key, then the retired keys.
    active: tuple[Key, ...] = field(repr=False)
    #: A function that is called with an unknown key id. It returns the latest version of this
    #: keyring, which may contain that key.
    latest: Callable[[str], Keyring] | None = field(default=None, repr=False)
    #: The ids of the keys that were primary in this process before a reload, oldest first.
    former_primaries: tuple[str, ...] = field(default=(), repr=False)

    @classmethod
    def of(cls, name: str, keys: Iterable[Key]) -> Keyring:
        """Create a keyring from these keys.

        :param name: The keyring's name: ``"default"``, ``"index"`` or ``"subjects"``.
        :param keys: The keys, of which exactly one must be primary.
        :returns: The keyring.
        :raises KeyringError: With the cause ``no-primary``, ``primaries`` (several primary keys),
            ``same-kid`` (a duplicate id) or ``same-key`` (one key under two ids).
        """
        by_kid: dict[str, Key] = {}
        by_fingerprint: dict[str, str] = {}
        # Some databases ignore case, so ids that differ only in case count as duplicates.
        spelled: set[str] = set()
        for key in keys:
            if key.kid.lower() in spelled:
                raise KeyringError(
                    "is listed twice. Give each key its own id.",
                    cause="same-kid",
                    kid=key.kid,
                    place=name,
                )
            spelled.add(key.kid.lower())
            twin = by_fingerprint.setdefault(key.fingerprint, key.kid)
            if twin != key.kid:
                raise KeyringError(
                    f"is the same key as {twin!r}. Each id needs a key of its own.",
                    cause="same-key",
                    kid=key.kid,
                    place=name,
                )
            by_kid[key.kid] = key
        primaries = [key.kid for key in by_kid.values() if key.state is KeyState.PRIMARY]
        if not primaries:
            raise KeyringError(
                "has no primary key, so it cannot encrypt. Mark one key as primary.",
                cause="no-primary",
                place=name,
            )
        if len(primaries) > 1:
            raise KeyringError(
                f"has {len(primaries)} primary keys ({', '.join(primaries)}). Mark all but"
                " the newest as retired.",
                cause="primaries",
                place=name,
            )
        primary = by_kid[primaries[0]]
        retired = (key for key in by_kid.values() if key.state is KeyState.RETIRED)
        return cls(name, by_kid, primary, (primary, *retired))

    def __iter__(self) -> Iterator[Key]:
        return iter(self.keys.values())

    def opening(self, kid: str) -> Key:
        """Return the key with this id, for decryption.

        If the id is unknown, the key may have been added since the keyring was loaded, so it is
        looked up in the latest version of the keyring.

        Raise ``UnknownKey``, ``KeyDisabled`` or ``KeyDestroyed`` if the key cannot be used.
        """
        key = self.keys.get(kid)
        if key is None and self.latest is not None:
            try:
                key = self.latest(kid).keys.get(kid)
            except KeyringError as outage:
                raise UnknownKey(
                    f"is not in the keyring {self.name!r}, and the keyring could not be reloaded"
                    f" ({outage}).",
                    kid=kid,
                ) from outage
        if key is None:
            raise UnknownKey(
                f"is not in the keyring {self.name!r}. Either the key was removed, or the"
                " value comes from another installation.",
                kid=kid,
            )
        if key.state is KeyState.DISABLED:
            raise KeyDisabled(f"is disabled in the keyring {self.name!r}.", kid=kid)
        if key.state is KeyState.DESTROYED:
            raise KeyDestroyed("has been destroyed; its values cannot be read again.", kid=kid)
        return key


def without_invisible(text: str) -> str:
    """Remove byte order marks, zero-width characters and surrounding whitespace from the text.

    Copying a key can add such characters to it.
    """
    __traceback_hide__ = True
    return _INVISIBLE.sub("", text).strip()


def parse_keyring(text: str, name: str = "default") -> Keyring:
    """Parse a keyring from text, such as the content of an environment variable or a file.

    :param text: Entries of the form ``kid:state:key``, separated by commas or whitespace. The key
        is in standard or URL-safe base64. If the state is ``destroyed``, the entry has the key's
        fingerprint instead. Lines that begin with ``#`` are comments.
    :param name: The keyring's name: ``"default"``, ``"index"`` or ``"subjects"``.
    :returns: The keyring.
    :raises KeyringError: If the text is not a valid keyring. The error's ``cause`` is ``empty``,
        ``form``, ``length``, ``no-primary``, ``primaries``, ``same-kid`` or ``same-key``.
    """
    __traceback_hide__ = True
    return parse_entries(text, name, key_from_text)


def parse_entries(text: str, name: str, key_of: Callable[[str, str, str], Key]) -> Keyring:
    """Parse a keyring from text, calling ``key_of(kid, state, key_text)`` to build each key."""
    __traceback_hide__ = True
    text = without_invisible(text)
    lines = (line for line in text.splitlines() if not line.lstrip().startswith("#"))
    entries = re.findall(r"[^,\s]+", "\n".join(lines))
    if not entries:
        raise KeyringError("has no keys.", cause="empty", place=name)
    keys: list[Key] = []
    try:
        # A generator would have its own stack frame, and exception pages would show the keys in it.
        for number, entry in enumerate(entries, 1):
            keys.append(key_of(*_parts(number, entry)))
        return Keyring.of(name, keys)
    except KeyringError as error:
        error.place = name
        raise


def key_from_text(kid: str, state: str, text: str) -> Key:
    """Parse one key from base64, or from its fingerprint if it is destroyed.

    Raise ``KeyringError`` if the id, the state or the key is invalid.
    """
    __traceback_hide__ = True
    text = without_invisible(text)
    if _QUOTES & {*kid, *text}:
        raise KeyringError(
            "has quotes in it: remove the quotes. Docker's --env-file and mounted secrets keep them.",
            kid=_shown(kid),
        )
    try:
        known = KeyState(state)
    except ValueError:
        states = ", ".join(KeyState)
        raise KeyringError(
            f"has an unknown state. Use one of: {states}.", kid=_shown(kid)
        ) from None
    if known is KeyState.DESTROYED:
        return Key.destroyed(kid, text)
    if text.startswith(WRAPPED):
        raise KeyringError(
            "is wrapped by a KMS. Set the keyring's BACKEND to"
            " django_outbox.encryption.kms.WrappedKeys.",
            kid=_shown(kid),
        )
    raw = _base64(text)
    if raw is None:
        raise KeyringError("is not base64.", kid=_shown(kid))
    return Key.of(kid, raw, known)


def entry_of(key: Key) -> str:
    """Return the key as a ``kid:state:key`` entry. The result is a secret, so never log it."""
    text = base64.b64encode(key.secret).decode() if key.secret else key.fingerprint
    return f"{key.kid}:{key.state}:{text}"


def weakness(secret: bytes, secret_keys: Iterable[str] = ()) -> str | None:
    """Return why the key is unsafe, or None if no weakness is found.

    Sample keys and passphrases are unsafe. So is a key that is a copy or a plain SHA-256 hash of
    one of ``secret_keys``, which are Django's ``SECRET_KEY`` and its fallbacks.
    """
    if len(set(secret)) < KEY_BYTES // 2:
        return "repeats the same few bytes (all zeros, a sample)"
    if len({(b - a) % 256 for a, b in pairwise(secret)}) == 1:
        return "is a sequence of bytes (a sample)"
    if all(0x20 <= byte < 0x7F for byte in secret):
        return "is readable text, not random bytes"
    for setting in secret_keys:
        if secret in _keys_made_of(setting):
            return "is made of SECRET_KEY, which changes for other reasons than this key"
    return None


def _keys_made_of(setting: str) -> list[bytes]:
    raw = setting.encode()
    candidates = [raw, raw[:KEY_BYTES], sha256(raw).digest()]
    decoded = _base64(setting)
    return candidates if decoded is None else [*candidates, decoded]


def _base64(text: str) -> bytes | None:
    """Decode standard or URL-safe base64, padded or not. Return None if the text is invalid."""
    bare = text.rstrip("=").translate(_URL_ALPHABET)
    try:
        return base64.b64decode(bare + "=" * (-len(bare) % 4), validate=True)
    except ValueError:
        return None


def _parts(number: int, entry: str) -> list[str]:
    __traceback_hide__ = True
    parts = entry.split(":")
    if len(parts) != 3:
        # Do not quote the entry, because it may be a key without its id.
        raise KeyringError(
            f"entry {number} is not of the form kid:state:key. If it is a comment, move the"
            " comment to a line of its own."
        )
    return parts


def is_kid(text: object) -> bool:
    """Return whether the text is a valid key id."""
    return isinstance(text, str) and _KID.fullmatch(text) is not None


def _check_kid(kid: str) -> None:
    __traceback_hide__ = True  # The id is a secret if someone swapped the id and the key.
    if not is_kid(kid):
        raise KeyringError(
            f"A key id has 1 to {KID_LENGTH} letters, digits, hyphens or underscores."
        )


def _shown(kid: str) -> str | None:
    """Return the key id for an error message, or None if it is invalid and so may be a secret."""
    return kid if is_kid(kid) else None
