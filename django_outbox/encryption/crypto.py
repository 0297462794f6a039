"""Encrypt and decrypt column values with AES-256-GCM, using a separate key for each column.

A *context* is the permanent name of a column, usually ``app.model.field``. The column's key is
derived with HKDF-SHA256 from a key in the keyring, the label ``"field"`` and the context. The
authenticated data includes the format version, the key id, the context and the blind index tag. A
value can therefore be decrypted only in its own column and with its own tag.

Nonces are random, so each derived key allows at most 2³² encryptions (NIST SP 800-38D, section
8.3). Every write counts towards that limit, including one that replaces a value.

This module does not use Django and performs no I/O.
"""

from __future__ import annotations

import hmac
import os
import re
import struct
from functools import lru_cache
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from django_outbox.encryption.exceptions import DecryptionFailed
from django_outbox.encryption.jwe import decode_bytes, encode_bytes
from django_outbox.encryption.keys.keyrings import (
    KID_CHARACTERS,
    KID_LENGTH,
    Key,
    Keyring,
    derive,
    format_pae,
)

# An encrypted value is stored as a *token*, which has this form: ``[<index
# tag>|]ob1.g.<kid>.<base64url(nonce ‖ ciphertext ‖ authentication tag)>``.
#
# ``ob1`` is the version, and ``g`` means AES-256-GCM. If the field has a blind index, the token
# starts with ``<index kid>:<32 hex digits>`` and a bar. Only canonical, unpadded base64url (RFC
# 4648, section 5) is accepted, so the same token cannot be written in two ways.
#
# A value that is encrypted with a person's key has ``s`` in place of ``g``, and the id of that key
# in place of the kid. After the person has been erased, the column holds only ``ob1.x``.

VERSION = "ob1"
ALGORITHM = "g"
PREFIX = f"{VERSION}.{ALGORITHM}."
SUBJECT_PREFIX = f"{VERSION}.s."
#: The number of hex digits in the id of a person's key.
KEY_ID_LENGTH = 32
ERASED = f"{VERSION}.x"
BAR = "|"
#: The text that follows the blind index tag in a stored value, and marks where the tag ends.
AFTER_TAG = f"{BAR}{VERSION}."
TAG_HEX_DIGITS = 32
#: The maximum length of a blind index tag, which has the form ``<index kid>:<32 hex digits>``.
TAG_LENGTH = KID_LENGTH + 1 + TAG_HEX_DIGITS
#: The length of an encrypted empty value: 28 bytes of nonce and authentication tag, in base64.
_SHORTEST_BODY = 38

_KID = rf"[{KID_CHARACTERS}]{{1,{KID_LENGTH}}}"
_TOKEN = re.compile(
    rf"(?:({_KID}:[0-9a-f]{{{TAG_HEX_DIGITS}}})\|)?{VERSION}\."
    rf"(?:{ALGORITHM}|s(?=\.[0-9a-f]{{{KEY_ID_LENGTH}}}\.))\.({_KID})"
    rf"\.([A-Za-z0-9_-]{{{_SHORTEST_BODY},}})"
)
_SEALED = re.compile(rf"{VERSION}\.|{_KID}:[0-9a-f]{{{TAG_HEX_DIGITS}}}\|")
_SUBJECT_TOKEN = re.compile(
    rf"(?:{_KID}:[0-9a-f]{{{TAG_HEX_DIGITS}}}\|)?{VERSION}\.s\.([0-9a-f]{{{KEY_ID_LENGTH}}})\."
)


class Token(NamedTuple):
    """The parts of a stored encrypted value. ``tag`` is None if it has no blind index tag."""

    tag: str | None
    kid: str
    body: str


def header(kid: str) -> str:
    """Return the prefix ``ob1.g.<kid>.`` of every ciphertext that is made with the key ``kid``.

    The prefix is part of the authenticated data, so changing it makes decryption fail.
    """
    return f"{PREFIX}{kid}."


def parse(stored: str) -> Token:
    """Split a stored value into its parts, or raise ``DecryptionFailed`` if it is malformed."""
    match = _TOKEN.fullmatch(stored)
    if match is None:
        raise DecryptionFailed("the stored value is damaged: it is not a well-formed token.")
    return Token._make(match.groups())


def subject_key_id(stored: str) -> str | None:
    """Return the id of the per-person key that encrypted a stored value, or None if none did."""
    match = _SUBJECT_TOKEN.match(stored)
    return None if match is None else match[1]


def looks_sealed(stored: str) -> bool:
    """Return whether the text starts like an encrypted value. It may still be damaged or forged."""
    return _SEALED.match(stored) is not None


def is_well_formed(text: str) -> bool:
    """Return whether the whole text has the format of an encrypted value, without decrypting it."""
    return _TOKEN.fullmatch(text) is not None


# Encryption and decryption.

NONCE_BYTES = 12
#: The maximum number of cached ciphers. Each field needs one cipher for each key.
_CACHED_CIPHERS = 2048

FAILED = (
    "the value could not be decrypted: it is damaged, was encrypted for another column, or"
    " was encrypted with a different key of the same id."
)


class ContextCipher:
    """Encrypts and decrypts the values of one column with one key. It is thread-safe.

    ``context`` is the column's permanent name, usually ``app.model.field``.
    """

    __slots__ = ("_aead", "_bare_data", "_header", "_tagged_data")

    def __init__(self, secret: bytes, kid: str, context: str) -> None:
        self._aead = AESGCM(derive(secret, "field", context))
        self._header = header(kid)
        self._bare_data = format_pae("field", self._header, context)
        # Precompute the authenticated data for values with a blind index tag, up to the point where
        # the tag's length and text are appended.
        self._tagged_data = format_pae("field", self._header, context, b"")[:-8]

    def seal(self, plaintext: bytes, tag: str | None, nonce: bytes) -> str:
        """Encrypt the plaintext and return the text to store, prefixed with any index tag."""
        data = self._bare_data if tag is None else self._data(tag)
        token = self._header + encode_bytes(nonce + self._aead.encrypt(nonce, plaintext, data))
        return token if tag is None else f"{tag}{BAR}{token}"

    def open(self, body: bytes, tag: str | None) -> bytes:
        """Decrypt ``body``, which is the nonce followed by the ciphertext, and return the result.

        ``tag`` is the blind index tag that was stored with the value, if any. Raise ``InvalidTag``
        or ``ValueError`` if decryption fails.
        """
        data = self._bare_data if tag is None else self._data(tag)
        return self._aead.decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], data)

    def _data(self, tag: str) -> bytes:
        encoded = tag.encode()
        return self._tagged_data + struct.pack("<Q", len(encoded)) + encoded


_cipher = lru_cache(maxsize=_CACHED_CIPHERS)(ContextCipher)


@lru_cache(maxsize=_CACHED_CIPHERS)
def _ciphers(keyring: Keyring, context: str) -> dict[str, ContextCipher]:
    """Return a cipher for each active key of the keyring, to decrypt one column's values.

    The dict is keyed by the prefix of a stored value, such as ``ob1.g.<kid>.``.
    """
    return {header(key.kid): _cipher(key.secret, key.kid, context) for key in keyring.active}


def seal(plaintext: bytes, key: Key, context: str, tag: str | None = None) -> str:
    """Encrypt a value for the column named ``context``, and return the text to store.

    ``tag`` is the value's blind index tag, which is stored in front of the ciphertext.
    """
    __traceback_hide__ = True
    return _cipher(key.secret, key.kid, context).seal(plaintext, tag, os.urandom(NONCE_BYTES))


def open_stored(stored: str, keyring: Keyring, context: str) -> bytes:
    """Decrypt a stored value and return its plaintext.

    Raise ``DecryptionFailed`` if the value is damaged or was encrypted for a column other than the
    one named ``context``. Raise ``UnknownKey``, ``KeyDisabled`` or ``KeyDestroyed`` if its key
    cannot be used.
    """
    __traceback_hide__ = True
    before, dot, body = stored.rpartition(".")
    tag, bar, header = before.rpartition(BAR)
    cipher = _ciphers(keyring, context).get(header + dot)
    if cipher is None:
        # These calls raise the matching error, unless the key is newer than the keyring.
        key = keyring.opening(parse(stored).kid)
        cipher = _cipher(key.secret, key.kid, context)
    try:
        # This also fails if the value is too short to hold a nonce and an authentication tag.
        return cipher.open(decode_bytes(body), tag if bar else None)
    except (InvalidTag, ValueError):
        raise DecryptionFailed(FAILED, kid=header[len(PREFIX) :]) from None


def forget_ciphers() -> None:
    """Clear the cached ciphers. Called after a keyring has been replaced."""
    _ciphers.cache_clear()
    _cipher.cache_clear()


# Values that are encrypted with a person's key.
#
# The key is a random secret, so deriving a column's key needs only the expand step of HKDF (RFC
# 5869, section 3.3). Nothing that is derived from it is cached, because it must end with the person.


class SubjectSecret(NamedTuple):
    """The decrypted key that protects one person's data, and its id."""

    key_id: str
    secret: bytes

    def __repr__(self) -> str:
        return f"<SubjectSecret {self.key_id}>"


@lru_cache(maxsize=_CACHED_CIPHERS)
def _subject_format(context: str, has_tag: bool) -> tuple[bytes, bytes, bytes]:
    """Precompute the bytes that are the same for all per-person encryptions in one column.

    Return the input for deriving the column's key, and the parts of the authenticated data before
    and after the value's header. With ``has_tag``, the caller must append the blind index tag and
    its length.
    """
    blank = b"?" * (len(SUBJECT_PREFIX) + KEY_ID_LENGTH + 1)
    data = (
        format_pae("field", blank, context, b"")[:-8]
        if has_tag
        else format_pae("field", blank, context)
    )
    before, _, after = data.partition(blank)
    return format_pae("field", context) + b"\x01", before, after


def _subject_cipher(
    secret: bytes, header: str, context: str, tag: str | None
) -> tuple[AESGCM, bytes]:
    __traceback_hide__ = True
    info, before, after = _subject_format(context, tag is not None)
    data = before + header.encode() + after
    if tag is not None:
        encoded = tag.encode()
        data += struct.pack("<Q", len(encoded)) + encoded
    return AESGCM(hmac.digest(secret, info, "sha256")), data


def seal_for_subject(
    plaintext: bytes, key: SubjectSecret, context: str, tag: str | None = None
) -> str:
    """Encrypt a column value with a person's own key, and return the text to store."""
    __traceback_hide__ = True
    nonce = os.urandom(NONCE_BYTES)
    header = f"{SUBJECT_PREFIX}{key.key_id}."
    aead, data = _subject_cipher(key.secret, header, context, tag)
    token = header + encode_bytes(nonce + aead.encrypt(nonce, plaintext, data))
    return token if tag is None else f"{tag}{BAR}{token}"


def open_for_subject(stored: str, key: SubjectSecret, context: str) -> bytes:
    """Decrypt a column value with a person's own key, or raise ``DecryptionFailed``."""
    __traceback_hide__ = True
    header = f"{SUBJECT_PREFIX}{key.key_id}."
    tag, _, encoded = stored.partition(header)
    if tag and not tag.endswith(BAR):  # The separator is not part of the authenticated data.
        raise DecryptionFailed(FAILED, kid=key.key_id)
    aead, data = _subject_cipher(key.secret, header, context, tag[:-1] if tag else None)
    try:
        body = decode_bytes(encoded)
        return aead.decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], data)
    except (InvalidTag, ValueError):
        raise DecryptionFailed(FAILED, kid=key.key_id) from None
