"""Encrypt individual fields of event payloads as compact JWE strings (RFC 7516).

An encrypted field looks like ``{"customer_name": {"$jwe": "eyJ…"}}``. The value is encrypted with
``A256GCM`` and a random content key, which is wrapped with ``A256KW`` (RFC 7518, section 4.4). The
wrapping key is derived with HKDF-SHA256 from a key in the keyring, the label ``"payload"`` and the
topic, so a consumer can be given the key for just one topic. The protected header contains the
message id (``msg``), the field's JSON pointer (``ptr``, RFC 6901) and the topic (``top``).
Decryption verifies all three.

If the event type has the ``subject`` option, the person's own key is used instead of the keyring's,
and the header has ``"per": "subject"``. A field whose value an erasure has removed holds ``null``,
and its header has ``"erased": true``.

This module does not use Django and performs no I/O.
"""

from __future__ import annotations

import json
import os
import re
from binascii import URLSAFE_BASE64_ALPHABET, a2b_base64, b2a_base64
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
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
    SubjectErased,
    UnknownKey,
)
from django_outbox.encryption.keys.keyrings import (
    KID_CHARACTERS,
    KID_LENGTH,
    Key,
    Keyring,
    KeyState,
    derive,
    derive_uncached,
    is_kid,
    without_invisible,
)
from django_outbox.encryption.wrapper import WRAPPER as WRAPPER
from django_outbox.encryption.wrapper import is_wrapper as is_wrapper
from django_outbox.encryption.wrapper import wrap as wrap

_KEY_BYTES, _NONCE_BYTES, _TAG_BYTES = 32, 12, 16
_LONGEST_TOPIC = 255
_SURROGATE = re.compile("[\ud800-\udfff]")
_json = json.JSONEncoder().encode
_read_json = json.JSONDecoder().raw_decode
_FAILED = "the encrypted field could not be decrypted because it is damaged."
_PLACE_IN_WORDS = ("topic", "message", "place in its payload")
#: The optional ends of a header.
_OF_SUBJECT, _ERASED, _BY_RECEIVER = ',"per":"subject"', ',"erased":true', ',"by":"receiver"'


@dataclass(slots=True, repr=False)  # A frozen class is three times slower to create.
class MemberHeader:
    """What an encrypted field says about itself. It is not authenticated."""

    kid: str = ""
    #: These three are texts, unless the header is incomplete.
    message_id: Any = None
    pointer: Any = None
    topic: Any = None
    needs_subject_key: bool = False
    is_erased: bool = False
    is_receivers: bool = False
    """Whether it comes from ``seal_member_as_receiver()``."""

    @property
    def is_complete(self) -> bool:
        """Whether it names a topic, a message and a path."""
        return type(self.topic) is type(self.message_id) is type(self.pointer) is str

    @property
    def binding(self) -> dict[str, Any] | None:
        """The result of ``member_binding()``."""
        if not self.is_complete:
            return None
        return {"topic": self.topic, "message_id": self.message_id, "pointer": self.pointer}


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
    """Encrypt one field of an event payload.

    :param plaintext_json: The field's value as compact JSON.
    :param keyring: The keyring whose primary key is used.
    :param topic: The topic of the message.
    :param message_id: The id of the message.
    :param pointer: The field's path in the payload, as a JSON pointer such as ``/customer/name``.
    :param content_key: Only for test vectors. By default, each field gets a new random key.
    :param nonce: Only for test vectors. By default, each field gets a new random nonce.
    :returns: The encrypted value as a compact JWE string.
    """
    __traceback_hide__ = True
    key = keyring.primary
    header = _header_text(key.kid, topic, message_id, pointer)
    return _seal(plaintext_json, header, wrapping_key(key, topic), content_key, nonce)


def seal_member_for_subject(
    plaintext_json: str,
    *,
    key_id: str,
    secret: bytes,
    topic: str,
    message_id: UUID | str,
    pointer: str,
) -> str:
    """Encrypt one field of an event payload with a person's own key, and return the JWE string.

    ``secret`` is the person's key, and ``key_id`` is its id. The other arguments are those of
    ``seal_member()``.
    """
    __traceback_hide__ = True
    header = _header_text(key_id, topic, message_id, pointer, _OF_SUBJECT)
    return _seal(plaintext_json, header, derive_uncached(secret, "payload", topic), None, None)


def seal_member_as_sender(
    plaintext_json: str, *, topic_key: Key, topic: str, message_id: UUID | str, pointer: str
) -> str:
    """Encrypt one field with a key from ``parse_jwks()``, like the service that has exported it."""
    __traceback_hide__ = True
    header = _header_text(topic_key.kid, topic, message_id, pointer)
    return _seal(plaintext_json, header, topic_key.secret, None, None)


def seal_member_as_receiver(
    plaintext_json: str, *, keyring: Keyring, topic: str, message_id: UUID | str, pointer: str
) -> str:
    """Encrypt one field of a received event, and note in its header that the key is not the sender's."""
    __traceback_hide__ = True
    key = keyring.primary
    header = _header_text(key.kid, topic, message_id, pointer, _BY_RECEIVER)
    return _seal(plaintext_json, header, wrapping_key(key, topic), None, None)


def erased_member(*, keyring: Keyring, topic: str, message_id: UUID | str, pointer: str) -> str:
    """Return the JWE string that replaces a payload field whose value has been erased.

    It contains ``null``, and decrypting it raises ``SubjectErased``.
    """
    key = keyring.primary
    header = _header_text(key.kid, topic, message_id, pointer, _ERASED)
    return _seal("null", header, wrapping_key(key, topic), None, None)


def renewed_member(token: str, keyring: Keyring) -> str:
    """Encrypt a field again with the keyring's primary key, for the same topic, message and path.

    :raises EncryptionError: If the keyring cannot decrypt the field.
    """
    __traceback_hide__ = True
    parts = _parts(token)
    header = _header(parts[0])
    if not header.is_complete:
        raise DecryptionFailed("the encrypted field is damaged: its header is incomplete.")
    place = header.topic, header.message_id, header.pointer
    clear = _open(parts, header, place, keyring)
    more = _BY_RECEIVER if header.is_receivers else ""
    if header.is_erased:
        clear, more = "null", _ERASED
    key = keyring.primary
    text = _header_text(key.kid, *place, more)
    return _seal(clear, text, wrapping_key(key, header.topic), None, None)


@lru_cache(maxsize=256)
def member_prefix(kid: str) -> str:
    """Return the text with which all payload fields encrypted with this key begin.

    Searching stored payloads for it finds the messages that still use the key.
    """
    start = _header_start(kid).encode()
    # The encoding of an incomplete group of three bytes depends on the bytes that follow.
    return encode_bytes(start[: len(start) // 3 * 3])


def _header_start(kid: str) -> str:
    return f'{{"alg":"A256KW","enc":"A256GCM","kid":{_json(kid)},"msg":'


def _header_text(kid: str, topic: str, message_id: UUID | str, pointer: str, more: str = "") -> str:
    return (
        f'{_header_start(kid)}{_json(str(message_id))},"ptr":{_json(pointer)},'
        f'"top":{_json(topic)}{more}}}'
    )


def _seal(
    plaintext_json: str,
    header: str,
    wrapping: bytes,
    content_key: bytes | None,
    nonce: bytes | None,
) -> str:
    __traceback_hide__ = True
    protected = encode_bytes(header.encode())
    content_key = os.urandom(_KEY_BYTES) if content_key is None else content_key
    nonce = os.urandom(_NONCE_BYTES) if nonce is None else nonce
    sealed = AESGCM(content_key).encrypt(nonce, plaintext_json.encode(), protected.encode())
    wrapped = aes_key_wrap(wrapping, content_key)
    rest = map(encode_bytes, (wrapped, nonce, sealed[:-_TAG_BYTES], sealed[-_TAG_BYTES:]))
    return ".".join([protected, *rest])


def open_member(
    token: str,
    *,
    keyring: Keyring | None,
    topic: str,
    message_id: UUID | str,
    pointer: str,
    topic_keys: Sequence[Key] = (),
    subject_secrets: Callable[[str], bytes] | None = None,
) -> str:
    """Decrypt one field of an event payload.

    :param token: The encrypted value as a compact JWE string.
    :param keyring: This service's keyring, or None if it has none.
    :param topic: The topic of the message.
    :param message_id: The id of the message.
    :param pointer: The field's path in the payload, as a JSON pointer.
    :param topic_keys: The keys that another service exported for this topic, as returned by
        ``parse_jwks()``. They are tried in addition to the keyring, even if the key ids are the
        same.
    :param subject_secrets: A function that returns a person's key, given its id.
    :returns: The field's value as JSON.
    :raises SubjectErased: If the value belongs to a person who has been erased.
    :raises UnknownKey: If none of the available keys encrypted the value.
    :raises KeyDisabled: If the value's key is disabled.
    :raises KeyDestroyed: If the value's key has been destroyed.
    :raises DecryptionFailed: If the value is damaged, or was encrypted for another message, topic
        or path.
    """
    __traceback_hide__ = True
    parts = _parts(token)
    header = _header(parts[0])
    place = topic, str(message_id), pointer
    clear = _open(parts, header, place, keyring, topic_keys, subject_secrets)
    if header.is_erased:
        raise SubjectErased("the value has been erased.")
    return clear


def _open(
    parts: list[str],
    header: MemberHeader,
    place: tuple[str, str, str],
    keyring: Keyring | None,
    topic_keys: Sequence[Key] = (),
    subject_secrets: Callable[[str], bytes] | None = None,
) -> str:
    """Decrypt a field, which must have been encrypted for this topic, message id and path."""
    __traceback_hide__ = True
    protected, *encoded = parts
    kid = header.kid
    try:
        wrapped, nonce, ciphertext, tag = map(decode_bytes, encoded)
        if (len(wrapped), len(nonce), len(tag)) != (_KEY_BYTES + 8, _NONCE_BYTES, _TAG_BYTES):
            raise ValueError
    except ValueError:
        raise DecryptionFailed(_FAILED, kid=kid) from None
    if header.needs_subject_key:
        content_key = _unwrap_for_subject(wrapped, header, subject_secrets)
    else:
        content_key = _unwrap(wrapped, header, keyring, topic_keys)
    named = header.topic, header.message_id, header.pointer
    if named != place:
        words = zip(_PLACE_IN_WORDS, named, place, strict=True)
        word = next(word for word, found, expected in words if found != expected)
        raise DecryptionFailed(f"the field was encrypted for another {word}.", kid=kid)
    try:
        return AESGCM(content_key).decrypt(nonce, ciphertext + tag, protected.encode()).decode()
    except InvalidTag, ValueError:
        raise DecryptionFailed(_FAILED, kid=kid) from None


def _unwrap_for_subject(
    wrapped: bytes, header: MemberHeader, subject_secrets: Callable[[str], bytes] | None
) -> bytes:
    __traceback_hide__ = True
    kid = header.kid
    if subject_secrets is None:
        raise UnknownKey(
            "is a person's key, which only the service that sent the event can use, with its"
            ' keyring "subjects".',
            kid=kid,
        )
    wrapping = derive_uncached(subject_secrets(kid), "payload", str(header.topic))
    try:
        return aes_key_unwrap(wrapping, wrapped)
    except InvalidUnwrap:
        raise DecryptionFailed(_FAILED, kid=kid) from None


def _unwrap(
    wrapped: bytes, header: MemberHeader, keyring: Keyring | None, topic_keys: Sequence[Key]
) -> bytes:
    """Decrypt and return the random key with which this payload field's value is encrypted.

    Raise ``UnknownKey``, ``KeyDisabled`` or ``KeyDestroyed`` if no usable key can decrypt it.

    ``header`` is the field's own JWE header, which names the topic that it was encrypted for. The
    key from ``keyring`` is derived for that topic, not for the message's topic, so this function
    also succeeds for a field that was copied from another topic. ``open_member()`` then compares
    the two topics and raises ``DecryptionFailed``, instead of a misleading ``UnknownKey``.
    """
    __traceback_hide__ = True
    kid = header.kid
    candidates = [key.secret for key in topic_keys if key.kid == kid]
    missing: EncryptionError | None = None
    if keyring is not None:
        try:
            candidates.append(wrapping_key(keyring.opening(kid), str(header.topic)))
        except EncryptionError as error:
            missing = error
    for candidate in candidates:
        try:
            return aes_key_unwrap(candidate, wrapped)
        except InvalidUnwrap:
            continue
    missing = missing or UnknownKey("is not configured.", kid=kid)
    # If the keyring has a disabled key with this id, or could not be reloaded, that may be the reason.
    if candidates and isinstance(missing, UnknownKey) and missing.__cause__ is None:
        missing = UnknownKey("differs from the key with this id that encrypted the field.", kid=kid)
    try:
        raise missing
    finally:
        # The traceback refers to this frame. Break that reference cycle, or the header would stay
        # in memory until the next garbage collection.
        del missing


def needs_other_bytes(token: str, topic: str, topic_keys: Sequence[Key]) -> bool:
    """Return whether the topic's keys include the id of the field's key, but not that key itself."""
    __traceback_hide__ = True
    try:
        parts = _parts(token)
        header = _header(parts[0])
        is_of_topic = header.is_complete and header.topic == topic
        if is_of_topic and header.kid in {key.kid for key in topic_keys}:
            _open(parts, header, (topic, header.message_id, header.pointer), None, topic_keys)
    except EncryptionError as error:
        return isinstance(error, UnknownKey)
    return False


def member_kid(token: str) -> str:
    """Return the id of the key that an encrypted payload field claims to use.

    :param token: The encrypted value as a compact JWE string.
    :returns: The key id from the header. It is not authenticated, because nothing is decrypted.
    :raises DecryptionFailed: If the token is malformed.
    :raises UnknownKey: If the header has no valid key id.
    """
    return _header(_parts(token)[0]).kid


def member_header(token: str) -> MemberHeader:
    """Return the header of an encrypted payload field, which is empty if the field is damaged."""
    try:
        return _header(_parts(token)[0])
    except EncryptionError:
        return MemberHeader()


def member_subject_key(token: str) -> str | None:
    """Return the id of the per-person key that encrypted a payload field, or None if none did."""
    header = member_header(token)
    return header.kid if header.needs_subject_key else None


def is_erased_member(token: str) -> bool:
    """Return whether an encrypted payload field is only the marker for an erased value."""
    return member_header(token).is_erased


def member_binding(token: str) -> dict[str, Any] | None:
    """Return the topic, message id and JSON pointer that an encrypted field's header names.

    Return None if one of them is missing, and raise ``EncryptionError`` if the token is malformed.
    The result can be passed to ``open_member()`` as keyword arguments. It is not authenticated.
    """
    return _header(_parts(token)[0]).binding


def wrapping_key(key: Key, topic: str) -> bytes:
    """Derive a topic's key, which encrypts the random key of each encrypted payload field."""
    # The topic may come from an unauthenticated header, so do not let an overlong one into the
    # cache.
    make = derive if len(topic) <= _LONGEST_TOPIC else derive_uncached
    return make(key.secret, "payload", topic)


def exported_jwk(keyring: Keyring, topic: str, kid: str | None = None) -> dict[str, str]:
    """Return one topic's key as a JSON Web Key (RFC 7517), to give to another service.

    The result is a secret, so never log it. Its holder can decrypt the topic's personal fields, and
    can also encrypt values for the topic that this service accepts.

    :param keyring: The keyring to derive the topic's key from.
    :param topic: The topic.
    :param kid: The id of the key to derive from. The default is the primary key.
    :returns: The JSON Web Key as a dict.
    :raises EncryptionError: If the key ``kid`` is unknown, disabled or destroyed.
    """
    key = keyring.primary if kid is None else keyring.opening(kid)
    return {
        "kty": "oct",
        "kid": key.kid,
        "alg": "A256KW",
        "k": encode_bytes(wrapping_key(key, topic)),
    }


_SEPARATORS = re.compile(r"\A[,\s]+")


def parse_jwks(text: str) -> tuple[Key, ...]:
    """Parse the keys that another service exported for one topic.

    :param text: One or more JSON Web Keys, or a JWK Set (RFC 7517). As in a keyring, commas or
        spaces may separate the keys.
    :returns: The keys, which are valid only for that topic.
    :raises KeyringError: If the text has no keys (cause ``empty``) or is malformed (``form``).
    """
    __traceback_hide__ = True
    keys: list[Key] = []
    rest = _SEPARATORS.sub("", without_invisible(text))
    try:
        while rest:
            found, end = _read_json(rest)
            for jwk in found.get("keys", [found]):
                if (jwk["kty"], jwk["alg"]) != ("oct", "A256KW"):
                    raise ValueError
                keys.append(Key.of(jwk["kid"], decode_bytes(jwk["k"]), KeyState.RETIRED))
            rest = _SEPARATORS.sub("", rest[end:])
    except ValueError, LookupError, TypeError, AttributeError, RecursionError, KeyringError:
        raise KeyringError(
            "is not an exported key. Use the output of this command in the service that"
            " sends the topic: manage.py outbox_keys export --topic … --for NAME"
        ) from None
    if not keys:
        raise KeyringError("has no keys.", cause="empty")
    return tuple(keys)


def _parts(token: str) -> list[str]:
    parts = token.split(".")
    if len(parts) != 5:
        raise DecryptionFailed("the encrypted field is damaged: it is not a JWE in compact form.")
    return parts


def _without_duplicates(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a dict, rejecting duplicate names, which JSON parsers interpret in different ways."""
    found = dict(members)
    if len(found) != len(members):
        raise ValueError
    return found


_read_header = json.JSONDecoder(object_pairs_hook=_without_duplicates).decode


#: A text that JSON writes without escapes.
_PLAIN = r'"([ !#-\[\]-~]*)"'
#: What ``_header_text()`` usually writes. Matching it is several times faster than parsing JSON.
_USUAL_HEADER = re.compile(
    rf'{{"alg":"A256KW","enc":"A256GCM","kid":"([{KID_CHARACTERS}]{{1,{KID_LENGTH}}})",'
    rf'"msg":{_PLAIN},"ptr":{_PLAIN},"top":{_PLAIN}(|{_OF_SUBJECT}|{_ERASED}|{_BY_RECEIVER})}}'
)


def _header(protected: str) -> MemberHeader:
    try:
        text = decode_bytes(protected).decode()
        if usual := _USUAL_HEADER.fullmatch(text):
            kid, message_id, pointer, topic, more = usual.groups()
            return MemberHeader(
                kid,
                message_id,
                pointer,
                topic,
                more == _OF_SUBJECT,
                more == _ERASED,
                more == _BY_RECEIVER,
            )
        header = _read_header(text)
    except ValueError, RecursionError:
        raise DecryptionFailed(
            "the encrypted field is damaged: its header is not valid JSON."
        ) from None
    if not isinstance(header, dict):
        raise DecryptionFailed("the encrypted field is damaged: its header is not a JSON object.")
    # "zip" would change the meaning of the plaintext, and "crit" requires unsupported extensions.
    if (
        header.get("alg") != "A256KW"
        or header.get("enc") != "A256GCM"
        or "zip" in header
        or "crit" in header
    ):
        raise DecryptionFailed(
            "the encrypted field is not supported: it must use A256KW with A256GCM, without zip"
            " or crit."
        )
    topic = header.get("top")
    if isinstance(topic, str) and _SURROGATE.search(topic):
        raise DecryptionFailed("the encrypted field is damaged: its topic is not Unicode text.")
    if not is_kid(header.get("kid")):
        # The kid is untrusted input, so the error does not quote it.
        raise UnknownKey("the header of the encrypted field has no valid key id.")
    return MemberHeader(
        kid=header["kid"],
        message_id=header.get("msg"),
        pointer=header.get("ptr"),
        topic=topic,
        needs_subject_key=header.get("per") == "subject",
        is_erased=header.get("erased") is True,
        is_receivers=header.get("by") == "receiver",
    )


# Base64url as JOSE defines it. Encrypted columns use the same encoding.


def encode_bytes(raw: bytes) -> str:
    """Encode bytes as unpadded base64url (RFC 4648, section 5)."""
    return b2a_base64(raw, padded=False, newline=False, alphabet=URLSAFE_BASE64_ALPHABET).decode()


def decode_bytes(text: str) -> bytes:
    """Decode unpadded base64url, or raise ``ValueError`` if the encoding is not canonical."""
    try:
        return a2b_base64(
            text, strict_mode=True, padded=False, canonical=True, alphabet=URLSAFE_BASE64_ALPHABET
        )
    except ValueError:
        raise ValueError("not base64url") from None
