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

import os
import re
import struct
from functools import lru_cache
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from django_outbox.encryption.exceptions import DecryptionFailed
from django_outbox.encryption.jwe import decode_bytes, encode_bytes
from django_outbox.encryption.keyrings import (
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

VERSION = "ob1"
ALGORITHM = "g"
PREFIX = f"{VERSION}.{ALGORITHM}."
BAR = "|"
#: What follows a blind-index tag in a stored value.
AFTER_TAG = f"{BAR}{VERSION}."
TAG_HEX_DIGITS = 32
#: The longest ``<index kid>:<32 hex digits>``.
TAG_LENGTH = KID_LENGTH + 1 + TAG_HEX_DIGITS
#: The length of an encrypted empty value: 28 bytes of nonce and authentication tag, in base64.
_SHORTEST_BODY = 38

_KID = rf"[{KID_CHARACTERS}]{{1,{KID_LENGTH}}}"
_TOKEN = re.compile(
    rf"(?:({_KID}:[0-9a-f]{{{TAG_HEX_DIGITS}}})\|)?{VERSION}\.{ALGORITHM}\.({_KID})"
    rf"\.([A-Za-z0-9_-]{{{_SHORTEST_BODY},}})"
)
_SEALED = re.compile(rf"{VERSION}\.|{_KID}:[0-9a-f]{{{TAG_HEX_DIGITS}}}\|")


class Token(NamedTuple):
    """The parts of a stored encrypted value. ``tag`` is None if it has no blind index tag."""

    tag: str | None
    kid: str
    body: str


def header(kid: str) -> str:
    """Return the authenticated prefix of every value that is encrypted with this key."""
    return f"{PREFIX}{kid}."


def parse(stored: str) -> Token:
    """Split a stored value into its parts, or raise ``DecryptionFailed`` if it is malformed."""
    match = _TOKEN.fullmatch(stored)
    if match is None:
        raise DecryptionFailed("the stored value is damaged: it is not a well-formed token.")
    return Token._make(match.groups())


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
    """A thread-safe cipher for one key and one column, whose permanent name is ``context``."""

    __slots__ = ("_aead", "_bare_data", "_header", "_tagged_data")

    def __init__(self, secret: bytes, kid: str, context: str) -> None:
        self._aead = AESGCM(derive(secret, "field", context))
        self._header = header(kid)
        self._bare_data = format_pae("field", self._header, context)
        # The encoding with the tag as an extra part, cut off where that part begins.
        self._tagged_data = format_pae("field", self._header, context, b"")[:-8]

    def seal(self, plaintext: bytes, tag: str | None, nonce: bytes) -> str:
        """Encrypt the plaintext and return the text to store, prefixed with any index tag."""
        data = self._bare_data if tag is None else self._data(tag)
        token = self._header + encode_bytes(nonce + self._aead.encrypt(nonce, plaintext, data))
        return token if tag is None else f"{tag}{BAR}{token}"

    def open(self, body: bytes, tag: str | None) -> bytes:
        """Decrypt and return the plaintext. Raise ``InvalidTag`` or ``ValueError`` on failure."""
        data = self._bare_data if tag is None else self._data(tag)
        return self._aead.decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], data)

    def _data(self, tag: str) -> bytes:
        encoded = tag.encode()
        return self._tagged_data + struct.pack("<Q", len(encoded)) + encoded


_cipher = lru_cache(maxsize=_CACHED_CIPHERS)(ContextCipher)


@lru_cache(maxsize=_CACHED_CIPHERS)
def _ciphers(keyring: Keyring, context: str) -> dict[str, ContextCipher]:
    """Return one column's cipher for each active key, by the prefix that stores the key's id."""
    return {header(key.kid): _cipher(key.secret, key.kid, context) for key in keyring.active}


def seal(
    plaintext: bytes, key: Key, context: str, tag: str | None = None, *, nonce: bytes | None = None
) -> str:
    """Encrypt a value for the column named ``context``, and return the text to store.

    Pass ``nonce`` only to reproduce test vectors, because a nonce must never be reused.
    """
    __traceback_hide__ = True
    if nonce is None:
        nonce = os.urandom(NONCE_BYTES)
    return _cipher(key.secret, key.kid, context).seal(plaintext, tag, nonce)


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
