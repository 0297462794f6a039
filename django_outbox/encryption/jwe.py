"""Sealed members of event payloads: JWE compact strings (RFC 7516) in a wrapper.

``{"customer_name": {"$jwe": "eyJ…"}}``: ``A256KW`` over a fresh content key (RFC 7518, section 4.4)
and ``A256GCM``. The wrapping key is ``HK(root, "payload", topic)``, so a consumer of one topic can be
handed the key of that topic alone. The protected header says for which message (``msg``), place
(``ptr``, a JSON pointer, RFC 6901) and topic (``top``) the member was sealed; opening checks all
three. No Django, no I/O.
"""

from __future__ import annotations

import json
import os
import re
from binascii import Error as Base64Error
from binascii import a2b_base64, b2a_base64
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any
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
    Key,
    Keyring,
    KeyState,
    derive,
    derive_uncached,
    is_kid,
    without_invisible,
)

#: The only member of a sealed member's wrapper.
WRAPPER = "$jwe"
_KEY_BYTES, _NONCE_BYTES, _TAG_BYTES = 32, 12, 16
_LONGEST_TOPIC = 255
_SURROGATE = re.compile("[\ud800-\udfff]")
_json = json.JSONEncoder().encode
_read_json = json.JSONDecoder().raw_decode
_FAILED = "the sealed member does not open: it is damaged."
#: The header parameters that bind a member: as errors name them, and as arguments of ``open_member``.
_WORDS: dict[str, str] = {"top": "topic", "msg": "message", "ptr": "place in its payload"}
_PLACE = {"top": "topic", "msg": "message_id", "ptr": "pointer"}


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
    rest = _compact(wrapped, nonce, sealed[:-_TAG_BYTES], sealed[-_TAG_BYTES:])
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
    try:
        raise missing
    finally:
        # The traceback refers to this frame. With a cycle, the header would stay until a garbage collection.
        del missing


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
    # The topic may come from a header that nothing has authenticated yet.
    make = derive if len(topic) <= _LONGEST_TOPIC else derive_uncached
    return make(key.secret, "payload", topic)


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
    rest = without_invisible(text)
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


def _parts(token: str) -> list[str]:
    parts = token.split(".")
    if len(parts) != 5:
        raise DecryptionFailed("the sealed member is damaged: it is no JWE in compact form.")
    return parts


def _without_duplicates(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """A JSON object. A name that stands twice would be one thing here and another elsewhere."""
    found = dict(members)
    if len(found) != len(members):
        raise ValueError
    return found


def _header(protected: str) -> dict[str, Any]:
    try:
        header = json.loads(decode_bytes(protected).decode(), object_pairs_hook=_without_duplicates)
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
    topic = header.get("top")
    if isinstance(topic, str) and _SURROGATE.search(topic):
        raise DecryptionFailed("the sealed member is damaged: its topic is not Unicode text.")
    if not is_kid(header.get("kid")):
        # The kid is untrusted input, so the error does not quote it.
        raise UnknownKey("the sealed member names no key that could be ours.")
    return header


# Base64url as JOSE spells it. The tokens of columns use it too.

#: "+", "/" and "=" become what no base64 has: they do not belong to this spelling.
_TO_STANDARD = bytes.maketrans(b"-_+/=", b"+/!!!")
_TO_URL = bytes.maketrans(b"+/", b"-_")
_PADDING = (b"", b"", b"==", b"=")
#: What a text may end with, by its length modulo 4.
_LAST = ("", "", "AQgw", "AEIMQUYcgkosw048")


def encode_bytes(raw: bytes) -> str:
    """Unpadded base64url (RFC 4648, section 5)."""
    return b2a_base64(raw, newline=False).translate(_TO_URL, b"=").decode("ascii")


def _compact(*parts: bytes) -> str:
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
