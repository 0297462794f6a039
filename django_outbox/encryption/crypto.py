"""Sealed values: their tokens, AES-GCM, and JWE for members of payloads. Pure."""

from __future__ import annotations

import json
import os
import re
import struct
from binascii import Error as Base64Error
from binascii import a2b_base64, b2a_base64
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple
from uuid import UUID

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import (
    InvalidUnwrap,
    aes_key_unwrap,
    aes_key_wrap,
)

from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    EncryptionError,
    KeyringError,
    UnknownKey,
)
from django_outbox.encryption.keyrings import (
    KID_CHARACTERS,
    KID_LENGTH,
    Key,
    Keyring,
    KeyState,
    derive,
    format_pae,
    is_kid,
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
#: "+", "/" and "=" become what no base64 has: they do not belong to this spelling.
_TO_STANDARD = bytes.maketrans(b"-_+/=", b"+/!!!")
_TO_URL = bytes.maketrans(b"+/", b"-_")
_PADDING = (b"", b"", b"==", b"=")
#: What a text may end with, by its length modulo 4.
_LAST = ("", "", "AQgw", "AEIMQUYcgkosw048")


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


def encode_bytes(raw: bytes) -> str:
    """Unpadded base64url (RFC 4648, section 5)."""
    return b2a_base64(raw, newline=False).translate(_TO_URL, b"=").decode("ascii")


def encode_parts(*parts: bytes) -> str:
    """The parts in base64url, a dot between each: JOSE's compact form (RFC 7515, section 7.1)."""
    joined = b".".join([b2a_base64(part, newline=False) for part in parts])
    return joined.translate(_TO_URL, b"=").decode("ascii")


def decode_bytes(text: str) -> bytes:
    """The bytes of an unpadded base64url text. Raises ``ValueError`` for any other spelling."""
    odd = len(text) % 4
    # The last character may carry bits that decoding drops: only one spelling is right.
    if odd and text[-1] not in _LAST[odd]:
        raise ValueError("not base64url")
    try:
        standard = text.encode("ascii").translate(_TO_STANDARD)
        return a2b_base64(standard + _PADDING[odd], strict_mode=True)
    except (Base64Error, UnicodeEncodeError):
        raise ValueError("not base64url") from None


# Seal and open text columns: AES-256-GCM under a key of each context's own.
#
# The key is ``HK(root, "field", context)``; the additional data names version, key, context and the
# blind-index tag, so that a value opens only where it was sealed and only beside its own tag. Nonces
# are random: at most 2³² values for each key and context (NIST SP 800-38D, section 8.3).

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


# Sealed members of event payloads: JWE compact strings (RFC 7516) in a wrapper.
#
# ``{"customer_name": {"$jwe": "eyJ…"}}``: ``A256KW`` over a fresh content key (RFC 7518, section 4.4)
# and ``A256GCM``. The wrapping key is ``HK(root, "payload", topic)``, so a consumer of one topic can be
# handed the key of that topic alone. The protected header says for which message (``msg``), place
# (``ptr``, a JSON pointer, RFC 6901) and topic (``top``) the member was sealed; opening checks all
# three.

#: The only member of a sealed member's wrapper.
WRAPPER = "$jwe"
_KEY_BYTES, _NONCE_BYTES, _TAG_BYTES = 32, 12, 16
_json = json.JSONEncoder().encode
_read_json = json.JSONDecoder().raw_decode
_FAILED = "the sealed member does not open: it is damaged."


def seal_member(
    plaintext_json: str,
    *,
    keyring: Keyring,
    topic: str,
    message_id: UUID | str,
    pointer: str,
    content_key: bytes | None = None,
    nonce: bytes | None = None,
) -> str:
    """Seal one member, given as its compact JSON, and return the JWE.

    ``content_key`` and ``nonce`` are for test vectors only; each member gets fresh random ones.
    """
    __traceback_hide__ = True
    key = keyring.primary
    header = (
        f'{{"alg":"A256KW","enc":"A256GCM","kid":{_json(key.kid)},"msg":{_json(str(message_id))},'
        f'"ptr":{_json(pointer)},"top":{_json(topic)}}}'
    )
    protected = encode_bytes(header.encode())
    content_key = os.urandom(_KEY_BYTES) if content_key is None else content_key
    nonce = os.urandom(_NONCE_BYTES) if nonce is None else nonce
    sealed = AESGCM(content_key).encrypt(nonce, plaintext_json.encode(), protected.encode())
    wrapped = aes_key_wrap(wrapping_key(key, topic), content_key)
    rest = encode_parts(wrapped, nonce, sealed[:-_TAG_BYTES], sealed[-_TAG_BYTES:])
    return f"{protected}.{rest}"


def open_member(
    token: str,
    *,
    keyring: Keyring | None,
    topic: str,
    message_id: UUID | str,
    pointer: str,
    topic_keys: Sequence[Key] = (),
) -> str:
    """Open one member where it was sealed, and return its JSON.

    ``topic_keys`` are what another service exported for this topic (``parse_jwks``). They count beside the
    keyring, which may have a key of its own under the same id.

    Raises ``UnknownKey`` where no key here is the one that it was sealed under, ``KeyDisabled`` or
    ``KeyDestroyed``, and ``DecryptionFailed`` when it is damaged or was sealed for another message, topic or
    place.
    """
    __traceback_hide__ = True
    protected, *encoded = _parts(token)
    header = _header(protected)
    kid = header["kid"]
    try:
        wrapped, nonce, ciphertext, tag = map(decode_bytes, encoded)
        if (len(wrapped), len(nonce), len(tag)) != (_KEY_BYTES + 8, _NONCE_BYTES, _TAG_BYTES):
            raise ValueError
    except ValueError:
        raise DecryptionFailed(_FAILED, kid=kid) from None
    content_key = _unwrap(wrapped, header, keyring, topic_keys)
    for name, expected in (("top", topic), ("msg", str(message_id)), ("ptr", pointer)):
        if header.get(name) != expected:
            raise DecryptionFailed(
                f"the sealed member was sealed for another {_WORDS[name]}.", kid=kid
            )
    try:
        return AESGCM(content_key).decrypt(nonce, ciphertext + tag, protected.encode()).decode()
    except (InvalidTag, ValueError):
        raise DecryptionFailed(_FAILED, kid=kid) from None


def _unwrap(
    wrapped: bytes, header: Mapping[str, Any], keyring: Keyring | None, topic_keys: Sequence[Key]
) -> bytes:
    """The member's content key. Raises ``UnknownKey`` where no key of that id unwraps it.

    The keyring's key is that of the topic which the header names: a member that was moved here from another
    topic is damage, not a missing key.
    """
    __traceback_hide__ = True
    kid = header["kid"]
    candidates = [key.secret for key in topic_keys if key.kid == kid]
    missing: EncryptionError = UnknownKey(
        "is not here, or is another key than the one of this id that sealed the member.", kid=kid
    )
    if keyring is not None:
        try:
            candidates.append(wrapping_key(keyring.opening(kid), str(header.get("top"))))
        except EncryptionError as error:
            missing = error
    for candidate in candidates:
        with suppress(InvalidUnwrap):
            return aes_key_unwrap(candidate, wrapped)
    raise missing


def member_kid(token: str) -> str:
    """Which key a sealed member names. Proves nothing: the member is not opened."""
    kid: str = _header(_parts(token)[0])["kid"]
    return kid


def member_place(token: str) -> dict[str, Any] | None:
    """Where a sealed member says that it opens, as arguments of ``open_member``; None where it does not say.

    Proves nothing, as ``member_kid``.
    """
    header = _header(_parts(token)[0])
    named = {word: header.get(name) for name, word in _PLACE.items()}
    return named if all(isinstance(each, str) for each in named.values()) else None


def wrapping_key(key: Key, topic: str) -> bytes:
    """The key that wraps the content keys of this topic's members."""
    return derive(key.secret, "payload", topic)


def exported_jwk(keyring: Keyring, topic: str, kid: str | None = None) -> dict[str, str]:
    """The topic's key as a JWK (RFC 7517): all that another program needs to open its members.

    The primary key's, unless ``kid`` says which. Holds a secret: never log it.
    """
    key = keyring.primary if kid is None else keyring.opening(kid)
    return {
        "kty": "oct",
        "kid": key.kid,
        "alg": "A256KW",
        "k": encode_bytes(wrapping_key(key, topic)),
    }


def parse_jwks(text: str) -> tuple[Key, ...]:
    """The keys of a topic that another service exported: JWKs one after the other, or a JWK Set (RFC 7517).

    Each opens that topic's members and nothing else. Raises ``KeyringError`` (empty, form).
    """
    __traceback_hide__ = True
    keys: list[Key] = []
    rest = text.strip()
    try:
        while rest:
            found, end = _read_json(rest)
            for jwk in found.get("keys", [found]):
                if (jwk["kty"], jwk["alg"]) != ("oct", "A256KW"):
                    raise ValueError
                keys.append(Key.of(jwk["kid"], decode_bytes(jwk["k"]), KeyState.RETIRED))
            rest = rest[end:].lstrip()
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError, KeyringError):
        raise KeyringError(
            "is no exported key. Expected is what the service that sends the topic prints with:"
            " manage.py outbox_keys export --topic …"
        ) from None
    if not keys:
        raise KeyringError("has no keys.", cause="empty")
    return tuple(keys)


def wrap(token: str) -> dict[str, str]:
    """What stands in the payload in place of the member."""
    return {WRAPPER: token}


def is_wrapper(value: object) -> bool:
    """Whether this has the form of a sealed member. Proves nothing about what is inside."""
    return (
        isinstance(value, Mapping)
        and value.keys() == {WRAPPER}
        and isinstance(value[WRAPPER], str)
        and value[WRAPPER].count(".") == 4
    )


_WORDS: dict[str, str] = {"top": "topic", "msg": "message", "ptr": "place in its payload"}
_PLACE = {"top": "topic", "msg": "message_id", "ptr": "pointer"}


def _parts(token: str) -> list[str]:
    parts = token.split(".")
    if len(parts) != 5:
        raise DecryptionFailed("the sealed member is damaged: it is no JWE in compact form.")
    return parts


def _unique(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """A JSON object. A name that stands twice would be one thing here and another elsewhere."""
    found = dict(members)
    if len(found) != len(members):
        raise ValueError
    return found


def _header(protected: str) -> dict[str, Any]:
    try:
        header = json.loads(decode_bytes(protected).decode(), object_pairs_hook=_unique)
    except (ValueError, RecursionError):
        raise DecryptionFailed("the sealed member is damaged: its header is no JSON.") from None
    if not isinstance(header, dict):
        raise DecryptionFailed("the sealed member is damaged: its header is no object.")
    # "zip" would change what the plaintext means, "crit" asks for what is not known here.
    if (
        header.get("alg") != "A256KW"
        or header.get("enc") != "A256GCM"
        or "zip" in header
        or "crit" in header
    ):
        raise DecryptionFailed("the sealed member is not of the form A256KW with A256GCM.")
    if not is_kid(header.get("kid")):
        # The kid is untrusted input, so the error does not quote it.
        raise UnknownKey("the sealed member names no key that could be ours.")
    return header
