"""Validate and decrypt a received payload, and convert it to a newer schema version (upcast it).

The payload's structure is validated before decryption, and its values are validated afterwards.
Fields stay encrypted if the consumer asks for that, or if they were encrypted with another
service's key that this service does not have. The fields of an erased person become ``Erased``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import fields, replace
from functools import cached_property
from typing import Any

from django_outbox.conf import outbox_settings
from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    KeyDestroyed,
    PlaintextFound,
)
from django_outbox.encryption.subjects import Erased
from django_outbox.encryption.wrapper import WRAPPER, wrap
from django_outbox.event_types.call_arguments import with_decrypted_argument
from django_outbox.event_types.erased_message import ErasedMessage
from django_outbox.event_types.plaintext import refuse_plaintext
from django_outbox.event_types.registry import (
    EventType,
    find_event_type,
    latest_version,
    upcast,
)
from django_outbox.event_types.schemas import Violation
from django_outbox.event_types.sealed_member import BodyEncoder, SealedMember
from django_outbox.event_types.sensitive_fields import Mark
from django_outbox.exceptions import InvalidReceivedPayload, MalformedMessage, UnknownSchemaVersion
from django_outbox.messages import Message, json_fault, read_json
from django_outbox.messages.cloudevents import is_envelope
from django_outbox.messages.routing import CALL_PREFIXES, DJANGO_TASKS, DOCUMENT_PREFIXES

#: Errors that a retry cannot fix. A missing or disabled key is not among them, because the key can
#: be added or enabled later.
_PERMANENT_ERRORS = (DecryptionFailed, KeyDestroyed, PlaintextFound)
#: The topics of tasks and mail, whose own code decrypts them.
_READ_LATER = (f"{DJANGO_TASKS}.", *CALL_PREFIXES, *DOCUMENT_PREFIXES)
#: A dummy value that has the form of an encrypted field.
_ANY_ENCRYPTED = wrap("x.x.x.x.x")
#: Functions that decrypt messages which have no event type, such as incoming webhooks. The key is
#: the part of the topic before the first dot.
_readers: dict[str, Callable[[Message], Message]] = {}
_write_body = BodyEncoder(ensure_ascii=False).encode


def register_reader(first_word: str, reader: Callable[[Message], Message]) -> None:
    """Register the function that decrypts received messages of a kind that has no event type.

    ``read_message()`` leaves the decryption to ``reader`` if the part of the topic before the first
    dot is ``first_word``.
    """
    _readers[first_word] = reader


def read_argument(message: Message) -> Message:
    """Decrypt only the argument of a consumer task's ``delay()``, and raise as ``read_message()`` does."""
    __traceback_hide__ = True
    try:
        return with_decrypted_argument(message)
    except _PERMANENT_ERRORS as error:
        reason = f"{type(error).__name__}: {error}"
        raise InvalidReceivedPayload(message.topic, message.schema_version, reason) from None


def read_message(message: Message, *, may_decrypt: bool = True) -> Message:
    """Return the message with its payload validated, decrypted and upcast.

    If ``may_decrypt`` is false, encrypted fields stay encrypted. An incoming webhook is only
    decrypted. For any other topic without an event type, the payload is unchanged, except that
    fields encrypted by another service are decrypted if possible.

    :raises UnknownSchemaVersion: If this service cannot read the message's schema version.
    :raises InvalidReceivedPayload: If the payload fails validation or can never be decrypted.
    :raises MalformedMessage: If the body has to be parsed and is not valid JSON.
    :raises UnknownKey: If one of this service's own keys is missing.
    :raises KeyDisabled: If one of this service's own keys is disabled.
    """
    __traceback_hide__ = True
    if _readers and (reader := _readers.get(message.topic.partition(".")[0])):
        return reader(message) if may_decrypt else message
    # A call's argument is not a personal field, so every consumer gets it.
    message = read_argument(message)
    if may_decrypt and message.is_received:
        message = _with_decrypted_envelope(message)
    newest = latest_version(message.topic)
    if newest is None:
        return _read_undescribed(message) if may_decrypt else message
    if message.schema_version > newest:
        raise UnknownSchemaVersion(message.topic, message.schema_version, newest)
    payload = _parsed(message)
    received = find_event_type(message.topic, message.schema_version)
    is_decrypted = received is None
    if received is not None:
        is_decrypted = _validate_and_decrypt(received, message, payload, may_decrypt)
    is_foreign = may_decrypt and _other_source(message) != ""
    is_erased = False
    if may_decrypt and not is_decrypted:
        from django_outbox.event_types.sealing import find_erased_fields

        is_erased = any(find_erased_fields(payload))
    version, payload = upcast(message.topic, message.schema_version, payload)
    if version != message.schema_version:
        _check(message, version, payload, is_decrypted=is_decrypted)
    elif received is None or not received.has_personal:
        return _with_placeholders(message) if is_foreign else message
    if is_erased:
        # Converting an upcaster's result to JSON has turned the markers into empty strings.
        _mark_erased(find_event_type(message.topic, version), payload)
        return _erased_message(message, payload, version)
    read = replace(message, body=_write_body(payload), schema_version=version)
    return _with_placeholders(read) if is_foreign else read


def _with_decrypted_envelope(message: Message) -> Message:
    """Decrypt the fields that ``outbox_reencrypt`` has encrypted in a payload that is a whole CloudEvent.

    Fields that the event type of the message's own topic marks are left to the usual steps.
    """
    __traceback_hide__ = True
    if '"specversion"' not in message.body or f'"{WRAPPER}"' not in message.body:
        return message
    from django_outbox.encryption.conf import DEFAULT, encryption_settings, keyring
    from django_outbox.encryption.jwe import member_header
    from django_outbox.event_types.sealing import decrypt_fields, find_encrypted_fields

    payload = _parsed(message)
    if not is_envelope(payload) or DEFAULT not in encryption_settings().providers:
        return message
    outer = find_event_type(message.topic, message.schema_version)
    for field in list(find_encrypted_fields(payload)):
        is_marked = outer is not None and outer.sensitive_fields.protect(field.pointer)
        if member_header(field.value[WRAPPER]).is_receivers and not is_marked:
            with suppress(DecryptionFailed):  # The field then becomes a placeholder.
                decrypt_fields([field], keyring(), message.topic, message.canonical_event_id)
    return replace(message, body=_write_body(payload))


def _read_undescribed(message: Message) -> Message:
    """Decrypt what can be decrypted in a message whose topic has no registered event type.

    Fields that another service encrypted are recognised by their ``$jwe`` wrapper. They are
    decrypted only with a key that was exported for this topic. This service's own keyring is not
    used: both services may share it, and a handler that stores every message it receives would then
    store personal data in plaintext.
    """
    __traceback_hide__ = True
    body: object = message.body  # A program that builds its own message may pass bytes.
    if not isinstance(body, str) or f'"{WRAPPER}"' not in body:
        return message
    from django_outbox.encryption.conf import topic_keys

    topic, event_id = message.topic, message.canonical_event_id
    if not topic_keys(topic):
        is_read_later = topic.startswith(_READ_LATER) and not _other_source(message)
        return message if is_read_later else _with_placeholders(message)
    from django_outbox.event_types.sealing import (
        decrypt_fields,
        find_encrypted_fields,
        find_erased_fields,
    )

    payload = _parsed(message)
    for field in list(find_encrypted_fields(payload)):
        # Without a schema, nothing says that this field must be decryptable.
        with suppress(DecryptionFailed):
            decrypt_fields([field], None, topic, event_id, message.source or "/")
    if any(find_erased_fields(payload)):
        return _erased_message(message, payload, message.schema_version)
    return _with_placeholders(replace(message, body=_write_body(payload)))


def _with_placeholders(message: Message) -> Message:
    """Return the message with placeholders, so that a handler cannot mistake ciphertext for a value.

    A field is still encrypted if its key is missing, or if this service's event type does not mark it.
    """
    __traceback_hide__ = True
    if f'"{WRAPPER}"' not in message.body:
        return message
    from django_outbox.event_types.sealing import find_encrypted_fields

    tokens = [field.value[WRAPPER] for field in find_encrypted_fields(_parsed(message))]
    # A token without a key id is not in this package's format, and the handler may decrypt it itself.
    if not any(SealedMember(token, message.topic, message.source).kid for token in tokens):
        return message
    given = {each.name: getattr(message, each.name) for each in fields(Message)}
    return PartlySealedMessage(**given)


class PartlySealedMessage(Message):
    """A message with fields that this service has not decrypted."""

    @cached_property
    def payload(self) -> Any:
        """The payload, with a ``SealedMember`` for each field that could not be decrypted."""
        from django_outbox.event_types.sealing import payload_with_placeholders

        return payload_with_placeholders(self)


def _erased_message(message: Message, payload: Any, version: int) -> ErasedMessage:
    __traceback_hide__ = True
    from django_outbox.event_types.sealing import null_erased

    erased = null_erased(payload)
    given = {each.name: getattr(message, each.name) for each in fields(Message)}
    given |= {"body": _write_body(payload), "schema_version": version}
    return ErasedMessage(**given, erased=erased)


def _mark_erased(event_type: EventType | None, payload: Any) -> None:
    __traceback_hide__ = True
    if event_type is not None:
        for field in event_type.sensitive_fields.members(payload, Mark.SENSITIVE):
            field.replace(Erased(is_from_message=True))


def _is_about_erased_person(received: EventType, message: Message, payload: Any) -> bool:
    """Return whether the payload is about an erased person, although it can still be decrypted.

    This happens if the event is encrypted with the topic's key instead of the person's own key,
    because an erasure cannot rewrite the copies that wait in a broker.

    Raise ``PostponeMessage`` if the answer depends on a received event that is not handled yet.
    """
    __traceback_hide__ = True
    from django_outbox.encryption.conf import has_subjects_keyring
    from django_outbox.event_types.sealing import subject_in

    subject = subject_in(received, payload)
    if subject is None or not has_subjects_keyring():
        return False
    if message.is_received:
        from django_outbox.encryption.hooks import event_guards

        for guard in event_guards:
            guard(message, subject)
    from django_outbox.encryption.erasure.keys import is_erased
    from django_outbox.encryption.jwe import member_subject_key
    from django_outbox.event_types.sealing import find_encrypted_fields

    tokens = [field.value[WRAPPER] for field in find_encrypted_fields(payload)]
    return not all(map(member_subject_key, tokens)) and is_erased(subject)


def _other_source(message: Message) -> str:
    """Return the message's source if it is another service, or else an empty string."""
    if message.is_received:  # Both services may have the same SOURCE.
        return message.source or "/"
    return "" if message.source in ("/", outbox_settings().source) else message.source


def _parsed(message: Message) -> Any:
    __traceback_hide__ = True
    try:
        return read_json(message.body)
    except (ValueError, RecursionError) as error:
        raise MalformedMessage("body", json_fault(error)) from None


def _validate_and_decrypt(
    received: EventType, message: Message, payload: Any, may_decrypt: bool
) -> bool:
    __traceback_hide__ = True
    violations = received.wire.violations(payload)
    if violations and _other_source(message):
        refuse_plaintext(message.topic, received.version, payload, is_stored=message.is_received)
    _refuse_forbidden(message, received, payload)  # If it is encrypted, it also breaks its schema.
    _refuse(message, received.version, violations)
    if not received.has_personal:
        return True
    from django_outbox.encryption.conf import DEFAULT, encryption_settings

    other_source = _other_source(message)
    settings = encryption_settings()
    has_keyring = DEFAULT in settings.providers
    has_keys = has_keyring or message.topic in settings.topic_providers
    if not may_decrypt or not (has_keys or other_source):
        return False
    if _is_about_erased_person(received, message, payload):
        _mark_erased(received, payload)
        return False
    from django_outbox.encryption.conf import keyring
    from django_outbox.event_types.sealing import decrypt_fields

    own_keyring = keyring() if has_keyring else None
    personal_fields = list(received.sensitive_fields.members(payload, Mark.SENSITIVE))
    try:
        if not decrypt_fields(
            personal_fields, own_keyring, message.topic, message.canonical_event_id, other_source
        ):
            return False
    except _PERMANENT_ERRORS as error:
        # The error's text contains only field paths and key ids, never values.
        reason = f"{type(error).__name__}: {error}"
        raise InvalidReceivedPayload(message.topic, received.version, reason) from None
    if any(isinstance(field.value, Erased) for field in personal_fields):
        return False
    _refuse(message, received.version, received.clear.violations(payload))
    _refuse_forbidden(message, received, payload)
    return True


def _check(message: Message, version: int, payload: Any, *, is_decrypted: bool) -> None:
    __traceback_hide__ = True
    reached = find_event_type(message.topic, version)
    if reached is None:
        return
    if is_decrypted:
        _refuse(message, version, reached.clear.violations(payload))
        return
    # An upcaster may have added plaintext personal fields next to the encrypted ones. Replace all
    # of them with a dummy encrypted value before validating.
    payload = deepcopy(payload)
    for field in reached.sensitive_fields.members(payload, Mark.SENSITIVE):
        field.replace(_ANY_ENCRYPTED)
    _refuse(message, version, reached.wire.violations(payload))


def _refuse_forbidden(message: Message, received: EventType, payload: Any) -> None:
    __traceback_hide__ = True
    for field in received.sensitive_fields.members(payload, Mark.FORBIDDEN):
        reason = f"{field.shown} must not be sent, because the schema marks it as forbidden"
        raise InvalidReceivedPayload(message.topic, received.version, reason)


def _refuse(message: Message, version: int, violations: Sequence[Violation]) -> None:
    if violations:
        reason = "; ".join(map(str, violations))
        raise InvalidReceivedPayload(message.topic, version, reason)
