"""Encrypt, decrypt and mask the personal fields of a payload, and compute its index tag.

Only the schema's annotations determine which fields are personal. Each encrypted value is bound to
its message, topic and path, so it cannot be decrypted if it is copied elsewhere.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import deepcopy
from functools import partial
from typing import Any
from uuid import UUID

from django_outbox.encryption.conf import (
    INDEX,
    keyring,
    keyring_if_configured,
    topic_keys,
)
from django_outbox.encryption.crypto import KEY_ID_LENGTH, SubjectSecret
from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    EncryptionError,
    KeyDestroyed,
    KeyDisabled,
    PlaintextFound,
    SubjectErased,
    UnknownKey,
)
from django_outbox.encryption.jwe import (
    WRAPPER,
    erased_member,
    is_wrapper,
    member_binding,
    open_member,
    seal_member,
    seal_member_for_subject,
    wrap,
)
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.keys.keyrings import Key, Keyring, blind_tag
from django_outbox.encryption.keys.persons import secret_reader
from django_outbox.encryption.masking import MASK
from django_outbox.encryption.normalisers import normalise
from django_outbox.encryption.subjects import Erased, Subject
from django_outbox.event_types.registry import UNSEALED_SECRETS, EventType, all_event_types
from django_outbox.event_types.schemas import escape_step, member_at
from django_outbox.event_types.sealed_member import SealedMember
from django_outbox.event_types.sensitive_fields import Mark, Member
from django_outbox.exceptions import InvalidPayload
from django_outbox.messages import Message, read_json
from django_outbox.messages.routing import CALL_PREFIXES, DJANGO_TASKS, DOCUMENT_PREFIXES

#: The name of the payload field that holds the content of an e-mail or an incoming webhook.
CONTENT = "content"

#: Most values of a payload have one of these exact types, and need no closer look.
_SCALARS = frozenset({str, int, float, bool, type(None)})
_compact_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def encrypt_payload(
    event_type: EventType, payload: Any, message_id: UUID, using: str, *, fetches_key: bool
) -> tuple[str, Subject | None]:
    """Encrypt a new event's payload in place. Return its index tag and the person whose key it needs.

    If ``fetches_key`` is false, a random key is used instead of that person's. The payload then has
    its final size, but the caller must encrypt it again.
    """
    __traceback_hide__ = True
    index_tag = tag_of(event_type, payload, using) if event_type.index_by else ""
    subject = key = None
    if event_type.subject is not None and (
        index_tag or any(event_type.sensitive_fields.members(payload, Mark.SENSITIVE))
    ):
        if (subject := subject_in(event_type, payload)) is None:
            reason = (
                "has personal data, so the field that its event type names in subject= must hold an"
                " integer or a text of at most 200 characters."
            )
            raise InvalidPayload(event_type.topic, "payload", reason)
        if fetches_key:
            [key] = keys_for([subject], using)
            if key is None:
                mark_as_erased(event_type, payload, message_id, using)
                return "", subject
        else:
            key = SubjectSecret("0" * KEY_ID_LENGTH, os.urandom(32))
    if event_type.has_personal:
        encrypt_fields(event_type, payload, message_id, using, key)
    return index_tag, subject


def keys_for(subjects: Sequence[Subject], using: str) -> Iterator[SubjectSecret | None]:
    """Fetch these persons' keys at once, and yield them in order, with None for an erased person."""
    __traceback_hide__ = True
    # Only a project with subjects loads erasure.
    from django_outbox.encryption.erasure.keys import secrets_for_writing
    from django_outbox.encryption.erasure.restored_keys import refuse_restored

    keys = secrets_for_writing(set(subjects), using)
    for subject in subjects:
        if (key := keys[subject]) is not None:
            refuse_restored(key.key_id)
        yield key


def mark_as_erased(event_type: EventType, payload: Any, message_id: UUID, using: str) -> None:
    """Replace the empty personal fields of a new event about an erased person, as an erasure does.

    :raises SubjectErased: If a personal field has a value.
    """
    __traceback_hide__ = True
    for field in event_type.sensitive_fields.members(payload, Mark.SENSITIVE):
        if field.value not in (None, "", [], {}):
            raise SubjectErased(
                f"the person has been erased, so {field.shown} cannot have a value. Pass None or"
                " leave the field out. Only if the person has come back, call begin_anew() first.",
                place=event_type.topic,
            )
        ring = _keyring_for(event_type.topic, using)
        binding = field.binding(event_type.topic, message_id)
        field.replace(wrap(erased_member(keyring=ring, **binding)))


def _keyring_for(topic: str, using: str) -> Keyring:
    """Return the verified keyring whose primary key encrypts the topic's new events."""
    ring = keyring()
    verify_for_writing(ring, using)
    if not ring.former_primaries:
        return ring
    # Only a process whose primary key has changed loads this module.
    from django_outbox.encryption.keys.receivers import shared_keyring

    return shared_keyring(ring, topic, using)


def encrypt_fields(
    event_type: EventType,
    payload: Any,
    message_id: UUID,
    using: str,
    key: SubjectSecret | None = None,
) -> None:
    """Encrypt every personal field in the payload, modifying the payload in place.

    ``key`` is the key of the person whom the event is about. It is used if the event type declares
    a subject with ``encrypt_with="subject"``. Otherwise, or if ``key`` is None, the default keyring
    is used. An exception is raised if that keyring may not encrypt values for the database
    ``using``.
    """
    __traceback_hide__ = True
    if key is not None and event_type.subject is not None and event_type.subject.has_own_key:
        encrypt = partial(seal_member_for_subject, key_id=key.key_id, secret=key.secret)
    else:
        encrypt = partial(seal_member, keyring=_keyring_for(event_type.topic, using))
    for field in event_type.sensitive_fields.members(payload, Mark.SENSITIVE):
        token = encrypt(_compact_json(field.value), **field.binding(event_type.topic, message_id))
        field.replace(wrap(token))


def subject_in(event_type: EventType, payload: Any) -> Subject | None:
    """Return the person whom the event is about, from the field that ``subject=`` points to.

    Return None if the event type declares no subject, or if the field holds no valid id.
    """
    __traceback_hide__ = True
    declaration = event_type.subject
    if declaration is None:
        return None
    return declaration.named(member_at(payload, declaration.pointer))


def decrypt_fields(
    fields: Iterable[Member],
    own_keyring: Keyring | None,
    topic: str,
    message_id: UUID | str,
    other_source: str = "",
) -> bool:
    """Decrypt these fields in place. Return False if one stays encrypted because of its key.

    The keys come from ``own_keyring`` and from the keys that another service exported for the topic. If
    another service sent the event, pass its name as ``other_source``. A field whose key is missing,
    disabled or destroyed is then replaced with a ``SealedMember`` instead of causing an error. A
    field of an erased person is replaced with ``Erased``, and does not make the result False.

    :raises PlaintextFound: If a field is not encrypted.
    :raises DecryptionFailed: If a field is corrupt or belongs to another message, topic or path.
    :raises UnknownKey: If a field's key is missing.
    :raises KeyDisabled: If a field's key is disabled.
    :raises KeyDestroyed: If a field's key was destroyed.
    """
    __traceback_hide__ = True
    secrets = None if own_keyring is None else secret_reader()
    are_decrypted = True
    for field in fields:
        encrypted = field.value
        if field.is_secret and encrypted in UNSEALED_SECRETS:
            continue
        if not is_wrapper(encrypted):
            raise PlaintextFound(
                "a field that must be encrypted is in plaintext.", place=field.shown
            )
        try:
            binding = field.binding(topic, message_id)
            plaintext = _decrypt_with_topic_keys(
                encrypted[WRAPPER], keyring=own_keyring, subject_secrets=secrets, **binding
            )
        except SubjectErased:
            field.replace(Erased(is_from_message=True))
            continue
        except EncryptionError as error:
            # Only the id of the other service's key is known. A local key that was disabled or
            # destroyed may have the same id by coincidence.
            if other_source and isinstance(error, UnknownKey | KeyDisabled | KeyDestroyed):
                field.replace(SealedMember(encrypted[WRAPPER], topic, other_source))
                are_decrypted = False
                continue
            error.place = field.shown
            raise
        try:
            field.replace(json.loads(plaintext))
        except ValueError, RecursionError:
            raise DecryptionFailed(
                "the decrypted field is not valid JSON.", place=field.shown
            ) from None
    return are_decrypted


def _decrypt_with_topic_keys(token: str, *, topic: str, **options: Any) -> str:
    """Decrypt one field, using also the keys that another service exported for the topic.

    If the field's key is unknown, those keys are reloaded, and decryption is tried once more.
    """
    __traceback_hide__ = True
    exported = topic_keys(topic)
    try:
        return open_member(token, topic=topic, topic_keys=exported, **options)
    except UnknownKey as error:
        latest = topic_keys(topic, error.kid)
        if latest == exported:
            raise
    return open_member(token, topic=topic, topic_keys=latest, **options)


def find_encrypted_fields(payload: Any, pointer: str = "") -> Iterator[Member]:
    """Yield every encrypted field in the payload.

    This does not use a schema, so it also works after the event type has been removed. ``pointer``
    is the JSON pointer of ``payload`` itself.
    """
    __traceback_hide__ = True
    return _fields_matching(is_wrapper, payload, pointer)


def payload_with_placeholders(message: Message) -> Any:
    """Return the message's payload, with a ``SealedMember`` for each field that is still encrypted."""
    __traceback_hide__ = True
    payload = read_json(message.body)
    for field in find_encrypted_fields(payload):
        field.replace(SealedMember(field.value[WRAPPER], message.topic, message.source))
    return payload


def find_erased_fields(payload: Any) -> Iterator[Member]:
    """Yield every field of a decrypted payload whose value is ``Erased``."""
    __traceback_hide__ = True
    return _fields_matching(lambda value: isinstance(value, Erased), payload, "")


def null_erased(payload: Any) -> tuple[str, ...]:
    """Replace each ``Erased`` in the payload with None, and return the fields' JSON pointers."""
    __traceback_hide__ = True
    fields = list(find_erased_fields(payload))
    for field in fields:
        field.replace(None)
    return tuple(field.pointer for field in fields)


def _fields_matching(
    matches: Callable[[Any], bool], payload: Any, pointer: str
) -> Iterator[Member]:
    __traceback_hide__ = True
    steps: Iterable[tuple[Any, Any]] = ()
    if isinstance(payload, dict):
        steps = payload.items()
    elif isinstance(payload, list):
        steps = enumerate(payload)
    for key, value in steps:
        if type(value) in _SCALARS:
            continue
        is_match = type(value) is not list and matches(value)
        if is_match or isinstance(value, (dict, list)):
            below = f"{pointer}/{escape_step(str(key))}"
            if is_match:
                yield Member(below, payload, key)
            else:
                yield from _fields_matching(matches, value, below)


def is_foreign(field: Member, topic: str, message_id: UUID | str) -> bool:
    """Return whether an encrypted field was copied from another event and its key is unavailable.

    ``topic`` and ``message_id`` identify the message that contains the field now. The result is
    true, for example, if a handler has put an undecryptable field of another service's event into
    its own payload.
    """
    __traceback_hide__ = True
    token = field.value[WRAPPER]
    try:
        binding = member_binding(token)
        if binding is None or binding == field.binding(topic, message_id):
            return False
        own_keyring = keyring_if_configured()
        exported, secrets = topic_keys(binding["topic"]), secret_reader()
        open_member(
            token, keyring=own_keyring, topic_keys=exported, subject_secrets=secrets, **binding
        )
    except UnknownKey, KeyDisabled, KeyDestroyed:
        return True  # A disabled or destroyed local key may have the same id.
    except EncryptionError:
        return False
    return False


# The index tag lets support staff find a person's messages without decrypting any of them.
#
# The tag is the HMAC-SHA256 of the normalised value, computed with the index keyring (see
# docs/reference/encryption.md). A value has the same tag in every topic, so one query searches all
# topics. Without the key, tags reveal only that two messages refer to the same person.

_CONTEXT = "django_outbox.outboxmessage.index_tag"


def tag_of(event_type: EventType, payload: Any, using: str) -> str:
    """Return the blind index tag for the payload's ``index_by`` field, which must be in plaintext.

    Return an empty string if there is no such value. If the index keyring cannot be used with this
    database, the keyring's exception is raised.
    """
    __traceback_hide__ = True
    text = indexed_text(payload, event_type.index_by)
    if not text:
        return ""
    return tag_under(verify_for_writing(keyring(INDEX), using), text, event_type.index_normalisers)


def indexed_text(payload: Any, pointer: str) -> str:
    """Return the value at the JSON pointer as text, or "" if it is null, missing or nested.

    The payload must be in plaintext. "Nested" means that the value is an object or an array.
    """
    __traceback_hide__ = True
    value = member_at(payload, pointer)
    return "" if value is None or isinstance(value, dict | list) else str(value)


def tag_under(key: Key, value: str, normalisers: tuple[str, ...]) -> str:
    """Return the value's blind index tag for this key, or "" if it is empty after normalising."""
    __traceback_hide__ = True
    normalised = normalise(value, normalisers)
    return f"{key.kid}:{blind_tag(key.secret, _CONTEXT, normalised)}" if normalised else ""


# Helpers that hide personal fields before a payload is displayed.


def masked_payload(topic: str, payload: Any) -> Any:
    """Return a copy of the payload for display, with its personal data replaced with ``MASK``.

    That applies to encrypted, personal and forbidden fields, and to the content of an e-mail or an
    incoming webhook.
    """
    __traceback_hide__ = True
    holder = [deepcopy(payload)]
    for field in find_personal_fields(topic, holder):
        field.replace(MASK)
    return holder[0]


def hide_arguments(topic: str, payload: Any) -> None:
    """Remove the arguments from a task's payload in place, so that they are not displayed.

    The payload of any other topic is left unchanged.
    """
    if topic.startswith(f"{DJANGO_TASKS}.") and isinstance(payload, dict):
        payload.pop("arguments", None)
    elif topic.startswith(CALL_PREFIXES) and isinstance(payload, dict):
        payload["call"] = MASK


def find_personal_fields(topic: str, holder: list[Any]) -> list[Member]:
    """Return the fields of the payload ``holder[0]`` that must not be displayed.

    These are the fields that are encrypted, or that any version of the topic marks as personal or
    forbidden, and the content of an e-mail or an incoming webhook. Fields nested inside such a
    field are not listed separately. The payload is passed in a list so that the caller can also
    replace it as a whole.
    """
    __traceback_hide__ = True
    if is_wrapper(holder[0]):
        return [Member("", holder, 0)]
    if topic.startswith(DOCUMENT_PREFIXES) and isinstance(holder[0], dict) and CONTENT in holder[0]:
        return [Member(f"/{CONTENT}", holder[0], CONTENT)]
    by_pointer = {
        field.pointer: field
        for each in all_event_types()
        if each.topic == topic
        for mark in Mark
        for field in each.sensitive_fields.members(holder[0], mark)
    }
    by_pointer |= {field.pointer: field for field in find_encrypted_fields(holder[0])}
    outermost: list[Member] = []
    for pointer in sorted(by_pointer, key=lambda pointer: pointer.split("/")):
        if not outermost or not pointer.startswith(f"{outermost[-1].pointer}/"):
            outermost.append(by_pointer[pointer])
    return outermost
