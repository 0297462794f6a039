"""Seal and open text columns: AES-256-GCM under a key of each context's own.

The key is ``HK(root, "field", context)``; the additional data names version, key, context and the
blind-index tag, so that a value opens only where it was sealed and only beside its own tag. Nonces
are random: at most 2³² values for each key and context (NIST SP 800-38D, section 8.3). No Django, no I/O.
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

# The text form of a sealed value: ``[<tag>|]ob1.g.<kid>.<base64url(nonce ‖ ciphertext ‖ tag)>``.
#
# ``ob1`` is the version, ``g`` stands for AES-256-GCM. Before the bar stands, where the field has a
# blind index, ``<index kid>:<32 hex digits>``. Base64url is unpadded (RFC 4648, section 5) and has one
# spelling for each byte string, so a token has exactly one spelling too.

VERSION = "ob1"
ALGORITHM = "g"
PREFIX = f"{VERSION}.{ALGORITHM}."
BAR = "|"
#: What follows a blind-index tag in a stored value.
AFTER_TAG = f"{BAR}{VERSION}."
TAG_HEX_DIGITS = 32
#: The longest ``<index kid>:<32 hex digits>``.
TAG_LENGTH = KID_LENGTH + 1 + TAG_HEX_DIGITS
#: Nonce and authentication tag alone, of an empty value: 28 bytes.
_SHORTEST_BODY = 38

_KID = rf"[{KID_CHARACTERS}]{{1,{KID_LENGTH}}}"
_TOKEN = re.compile(
    rf"(?:({_KID}:[0-9a-f]{{{TAG_HEX_DIGITS}}})\|)?{VERSION}\.{ALGORITHM}\.({_KID})"
    rf"\.([A-Za-z0-9_-]{{{_SHORTEST_BODY},}})"
)
_SEALED = re.compile(rf"{VERSION}\.|{_KID}:[0-9a-f]{{{TAG_HEX_DIGITS}}}\|")


class Token(NamedTuple):
    """A stored value taken apart. ``tag`` is None where no blind index stands before it."""

    tag: str | None
    kid: str
    body: str


def header(kid: str) -> str:
    """How every token under this key begins; part of what is authenticated."""
    return f"{PREFIX}{kid}."


def parse(stored: str) -> Token:
    """Parse a stored value. Raises ``DecryptionFailed`` when it is no well-formed token."""
    match = _TOKEN.fullmatch(stored)
    if match is None:
        raise DecryptionFailed("the stored value is damaged: it is no well-formed token.")
    return Token._make(match.groups())


def looks_sealed(stored: str) -> bool:
    """Whether this begins as a sealed value does, damaged or not. Proves nothing."""
    return _SEALED.match(stored) is not None


def is_well_formed(text: str) -> bool:
    """Whether this has the form of a sealed value from end to end. Only opening it proves more."""
    return _TOKEN.fullmatch(text) is not None


# Sealing and opening.

NONCE_BYTES = 12
#: Distinct (key, context) kept ready. A field takes one for each key.
_CACHED_CIPHERS = 2048

FAILED = (
    "the value does not open: it is damaged, was sealed for another column, or its key is not the"
    " one it was sealed under."
)


class ContextCipher:
    """One key in one context, ready to use. Safe for any number of threads."""

    __slots__ = ("_aead", "_bare_data", "_header", "_tagged_data")

    def __init__(self, secret: bytes, kid: str, context: str) -> None:
        self._aead = AESGCM(derive(secret, "field", context))
        self._header = header(kid)
        self._bare_data = format_pae("field", self._header, context)
        # pae() of one part more, cut off where that part begins.
        self._tagged_data = format_pae("field", self._header, context, b"")[:-8]

    def seal(self, plaintext: bytes, tag: str | None, nonce: bytes) -> str:
        """The stored form of the value, its tag before it."""
        data = self._bare_data if tag is None else self._data(tag)
        token = self._header + encode_bytes(nonce + self._aead.encrypt(nonce, plaintext, data))
        return token if tag is None else f"{tag}{BAR}{token}"

    def open(self, body: bytes, tag: str | None) -> bytes:
        """The value. Raises ``InvalidTag`` or ``ValueError``."""
        data = self._bare_data if tag is None else self._data(tag)
        return self._aead.decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], data)

    def _data(self, tag: str) -> bytes:
        encoded = tag.encode()
        return self._tagged_data + struct.pack("<Q", len(encoded)) + encoded


_cipher = lru_cache(maxsize=_CACHED_CIPHERS)(ContextCipher)


@lru_cache(maxsize=_CACHED_CIPHERS)
def _ciphers(keyring: Keyring, context: str) -> dict[str, ContextCipher]:
    """The ring's active keys in this context, by how their tokens begin."""
    return {header(key.kid): _cipher(key.secret, key.kid, context) for key in keyring.active}


def seal(
    plaintext: bytes, key: Key, context: str, tag: str | None = None, *, nonce: bytes | None = None
) -> str:
    """Seal a value for one context. ``nonce`` is for test vectors only: a nonce is never reused."""
    __traceback_hide__ = True
    if nonce is None:
        nonce = os.urandom(NONCE_BYTES)
    return _cipher(key.secret, key.kid, context).seal(plaintext, tag, nonce)


def open_stored(stored: str, keyring: Keyring, context: str) -> bytes:
    """Open a stored value in the context it was sealed for.

    Raises ``DecryptionFailed`` when it is damaged or belongs elsewhere, and ``UnknownKey``,
    ``KeyDisabled`` or ``KeyDestroyed``.
    """
    __traceback_hide__ = True
    before, dot, body = stored.rpartition(".")
    tag, bar, header = before.rpartition(BAR)
    cipher = _ciphers(keyring, context).get(header + dot)
    if cipher is None:
        # Damaged, or under a key that may not open: this finds out which, and raises.
        keyring.opening(parse(stored).kid)
        raise DecryptionFailed(FAILED)
    try:
        # What is too short to hold a nonce and a tag does not open either.
        return cipher.open(decode_bytes(body), tag if bar else None)
    except (InvalidTag, ValueError):
        raise DecryptionFailed(FAILED, kid=header[len(PREFIX) :]) from None


def forget_ciphers() -> None:
    """Drop every cached cipher, as after a keyring was replaced."""
    _ciphers.cache_clear()
    _cipher.cache_clear()
