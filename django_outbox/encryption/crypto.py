"""Encrypt and decrypt column values with AES-256-GCM, using a separate key for each column.

A *context* is the permanent name of a column, usually ``app.model.field``. The column's key is
derived with HKDF-SHA256 from a key in the keyring, the label ``"field"`` and the context. The
authenticated data includes the format version, the key id, the context and the blind index tags. A
value can therefore be decrypted only in its own column and with its own tags.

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
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hmac import HMAC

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
#
# The tags of named blind indexes follow the token: ``~<index kid>``, and for each index
# ``:<label>=<32 hex digits>``, or ``:<label>!`` if the value has no such part.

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
#: The character that starts the tags of named blind indexes.
BEFORE_NAMED = "~"
#: The length of an encrypted empty value: 28 bytes of nonce and authentication tag, in base64.
_SHORTEST_BODY = 38
#: Regular expressions for the database: the end of an encrypted empty value, the end of any other
#: value, and a character that no token contains.
EMPTY_PATTERN = f"[.][A-Za-z0-9_-]{{{_SHORTEST_BODY}}}({BEFORE_NAMED}|$)"
FILLED_PATTERN = f"[.][A-Za-z0-9_-]{{{_SHORTEST_BODY}}}[A-Za-z0-9_-]+({BEFORE_NAMED}|$)"
STRAY_PATTERN = "[^A-Za-z0-9_.:|~=!-]"

_KID = rf"[{KID_CHARACTERS}]{{1,{KID_LENGTH}}}"
_TOKEN = re.compile(
    rf"(?:({_KID}:[0-9a-f]{{{TAG_HEX_DIGITS}}})\|)?{VERSION}\."
    rf"(?:{ALGORITHM}|s(?=\.[0-9a-f]{{{KEY_ID_LENGTH}}}\.))\.({_KID})"
    rf"\.([A-Za-z0-9_-]{{{_SHORTEST_BODY},}})"
    rf"((?:{BEFORE_NAMED}{_KID}(?::[a-z0-9_-]+(?:=[0-9a-f]{{{TAG_HEX_DIGITS}}}|!))+)?)"
)
_SEALED = re.compile(rf"{VERSION}\.|{_KID}:[0-9a-f]{{{TAG_HEX_DIGITS}}}\|")
_SUBJECT_TOKEN = re.compile(
    rf"(?:{_KID}:[0-9a-f]{{{TAG_HEX_DIGITS}}}\|)?{VERSION}\.s\.([0-9a-f]{{{KEY_ID_LENGTH}}})\."
)


class Tags(NamedTuple):
    """The blind index tags of one stored value. One index key has computed all of them."""

    #: The tag of the index without a name, which is stored before the ciphertext.
    tag: str | None = None
    #: The tags of the named indexes, as the text that is stored after the ciphertext.
    named: str = ""

    @property
    def kid(self) -> str:
        """The id of the index key, or an empty string if there are no tags."""
        return (self.tag or self.named.removeprefix(BEFORE_NAMED)).partition(":")[0]

    def by_label(self) -> dict[str, str | None]:
        """Return the tag of each named index, or None for an index whose part the value lacks."""
        entries = (each.removesuffix("!").partition("=") for each in self.named.split(":")[1:])
        return {label: tag or None for label, _, tag in entries}


class Token(NamedTuple):
    """The parts of a stored encrypted value. ``tag`` and ``named`` are described in ``Tags``."""

    tag: str | None
    kid: str
    body: str
    named: str = ""

    @property
    def tags(self) -> Tags:
        """All blind index tags of the value."""
        return Tags(self.tag, self.named)


def named_entry(label: str, tag: str | None) -> str:
    """Return the stored text of one named index. ``tag`` is None if the value lacks its part."""
    return f":{label}!" if tag is None else f":{label}={tag}"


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


def is_per_subject(stored: str) -> bool:
    """Return whether a stored value is encrypted with a person's key, or is the marker of an erased one."""
    return stored == ERASED or subject_key_id(stored) is not None


def looks_encrypted(stored: str) -> bool:
    """Return whether the text starts like an encrypted value. It may still be damaged or forged."""
    return _SEALED.match(stored) is not None


def is_well_formed(text: str) -> bool:
    """Return whether the whole text has the format of an encrypted value, without decrypting it."""
    return _TOKEN.fullmatch(text) is not None


def contains_token(text: str) -> bool:
    """Return whether any part of the text has the format of an encrypted value."""
    return _TOKEN.search(text) is not None


# Encryption and decryption.

NONCE_BYTES = 12
#: The maximum number of cached ciphers. Each field needs one cipher for each key.
_CACHED_CIPHERS = 2048

FAILED = (
    "the value could not be decrypted: it is damaged, was encrypted for another column, or"
    " was encrypted with a different key of the same id."
)


def _data_with_named(header: str, context: str, tag: str | None, named: str) -> bytes:
    """Return the authenticated data of a value that has tags of named indexes."""
    before_token = "" if tag is None else tag + BAR
    return format_pae("field", header, context, before_token, named)


def _split_named(encoded: str) -> tuple[str, str]:
    body, separator, rest = encoded.partition(BEFORE_NAMED)
    return body, separator + rest


class ContextCipher:
    """Encrypts and decrypts the values of one column with one key. It is thread-safe.

    ``context`` is the column's permanent name, usually ``app.model.field``.
    """

    __slots__ = ("_aead", "_bare_data", "_context", "_header", "_tagged_data")

    def __init__(self, secret: bytes, kid: str, context: str) -> None:
        self._aead = AESGCM(derive(secret, "field", context))
        self._header = header(kid)
        self._context = context
        self._bare_data = format_pae("field", self._header, context)
        # Precompute the authenticated data for values with a blind index tag, up to the point where
        # the tag's length and text are appended.
        self._tagged_data = format_pae("field", self._header, context, b"")[:-8]

    def seal(self, plaintext: bytes, tag: str | None, nonce: bytes, named: str = "") -> str:
        """Encrypt the plaintext and return the text to store, including any index tags."""
        data = self._data(tag, named)
        token = self._header + encode_bytes(nonce + self._aead.encrypt(nonce, plaintext, data))
        return token + named if tag is None else f"{tag}{BAR}{token}{named}"

    def open(self, body: bytes, tag: str | None, named: str = "") -> bytes:
        """Decrypt ``body``, which is the nonce followed by the ciphertext, and return the result.

        ``tag`` and ``named`` are the ``Tags`` that were stored with the value. Raise ``InvalidTag``
        or ``ValueError`` if decryption fails.
        """
        return self._aead.decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], self._data(tag, named))

    def _data(self, tag: str | None, named: str) -> bytes:
        if named:
            return _data_with_named(self._header, self._context, tag, named)
        if tag is None:
            return self._bare_data
        encoded = tag.encode()
        return self._tagged_data + struct.pack("<Q", len(encoded)) + encoded


_cipher = lru_cache(maxsize=_CACHED_CIPHERS)(ContextCipher)


@lru_cache(maxsize=_CACHED_CIPHERS)
def _ciphers(keyring: Keyring, context: str) -> dict[str, ContextCipher]:
    """Return a cipher for each active key of the keyring, to decrypt one column's values.

    The dict is keyed by the prefix of a stored value, such as ``ob1.g.<kid>.``.
    """
    return {header(key.kid): _cipher(key.secret, key.kid, context) for key in keyring.active}


def seal(plaintext: bytes, key: Key, context: str, tag: str | None = None, named: str = "") -> str:
    """Encrypt a value for the column named ``context``, and return the text to store.

    ``tag`` and ``named`` are the value's ``Tags``, which are stored around the ciphertext.
    """
    __traceback_hide__ = True
    return _cipher(key.secret, key.kid, context).seal(
        plaintext, tag, os.urandom(NONCE_BYTES), named
    )


def open_stored(stored: str, keyring: Keyring, context: str) -> bytes:
    """Decrypt a stored value and return its plaintext.

    Raise ``DecryptionFailed`` if the value is damaged or was encrypted for a column other than the
    one named ``context``. Raise ``UnknownKey``, ``KeyDisabled`` or ``KeyDestroyed`` if its key
    cannot be used.
    """
    __traceback_hide__ = True
    before, dot, body = stored.rpartition(".")
    before_bar, bar, header = before.rpartition(BAR)
    tag = before_bar if bar else None
    cipher = _ciphers(keyring, context).get(header + dot)
    if cipher is None:
        # These calls raise the matching error, unless the key is newer than the keyring.
        key = keyring.opening(parse(stored).kid)
        cipher = _cipher(key.secret, key.kid, context)
    named = ""
    if BEFORE_NAMED in body:
        body, named = _split_named(body)
    try:
        # This also fails if the value is too short to hold a nonce and an authentication tag.
        return cipher.open(decode_bytes(body), tag, named)
    except InvalidTag, ValueError:
        raise DecryptionFailed(FAILED, kid=header[len(PREFIX) :]) from None


def forget_ciphers() -> None:
    """Clear the cached ciphers. Called after a keyring has been replaced."""
    _ciphers.cache_clear()
    _cipher.cache_clear()


# Values that are encrypted with a person's key.
#
# The key is a random secret, so deriving a column's key needs only the expand step of HKDF (RFC
# 5869, section 3.3). Nothing that is derived from it is cached, because no copy may outlive an erasure.


_SHA256 = SHA256()


class SubjectSecret:
    """The decrypted key that protects one person's data, and its id."""

    __slots__ = ("_hmac", "erased_at", "header", "key_id", "secret")

    def __init__(self, key_id: str, secret: bytes) -> None:
        self.key_id = key_id
        self.secret = secret
        #: In a key for writing, the Unix time of the person's last erasure, if they have come back.
        self.erased_at: float | None = None
        #: The start of each token that this key encrypts.
        self.header = f"{SUBJECT_PREFIX}{key_id}."
        self._hmac: HMAC | None = None

    def cipher_and_data(self, context: str, tag: str | None, named: str) -> tuple[AESGCM, bytes]:
        """Return the cipher of a column, and the authenticated data of a value with these tags."""
        __traceback_hide__ = True
        info, before, after = _subject_format(context, tag is not None)
        data = before + self.header.encode() + after
        if named:
            data = _data_with_named(self.header, context, tag, named)
        elif tag is not None:
            encoded = tag.encode()
            data += struct.pack("<Q", len(encoded)) + encoded
        # Setting up the HMAC is slow, so all columns share it.
        if self._hmac is None:
            self._hmac = HMAC(self.secret, _SHA256)
        derivation = self._hmac.copy()
        derivation.update(info)
        return AESGCM(derivation.finalize()), data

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
    if has_tag:
        data = format_pae("field", blank, context, b"")[:-8]
    else:
        data = format_pae("field", blank, context)
    before, _, after = data.partition(blank)
    return format_pae("field", context) + b"\x01", before, after


def seal_for_subject(
    plaintext: bytes, key: SubjectSecret, context: str, tag: str | None = None, named: str = ""
) -> str:
    """Encrypt a column value with a person's own key, and return the text to store."""
    __traceback_hide__ = True
    nonce = os.urandom(NONCE_BYTES)
    aead, data = key.cipher_and_data(context, tag, named)
    token = key.header + encode_bytes(nonce + aead.encrypt(nonce, plaintext, data))
    return token + named if tag is None else f"{tag}{BAR}{token}{named}"


def open_for_subject(stored: str, key: SubjectSecret, context: str) -> bytes:
    """Decrypt a column value with a person's own key, or raise ``DecryptionFailed``."""
    __traceback_hide__ = True
    before_token, _, encoded = stored.partition(key.header)
    tag = None
    if before_token:
        if not before_token.endswith(BAR):  # The separator is not part of the authenticated data.
            raise DecryptionFailed(FAILED, kid=key.key_id)
        tag = before_token[:-1]
    named = ""
    if BEFORE_NAMED in encoded:
        encoded, named = _split_named(encoded)
    aead, data = key.cipher_and_data(context, tag, named)
    try:
        body = decode_bytes(encoded)
        return aead.decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], data)
    except InvalidTag, ValueError:
        raise DecryptionFailed(FAILED, kid=key.key_id) from None
