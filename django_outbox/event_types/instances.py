"""Convert the payload of a message to an instance of its event type's class."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields
from typing import Any

from django_outbox.encryption.wrapper import WRAPPER
from django_outbox.event_types.adapters import UnreadablePayload, instance_reader, plain_payload
from django_outbox.event_types.erased_message import ErasedMessage
from django_outbox.event_types.registry import EventType, event_types_of
from django_outbox.event_types.schemas import escape_step
from django_outbox.event_types.sealed_member import SealedMember
from django_outbox.event_types.sensitive_fields import Mark
from django_outbox.exceptions import InvalidReceivedPayload, MalformedMessage, UnknownSchemaVersion
from django_outbox.messages import Message, TypedMessage

_FIELDS = tuple(each.name for each in fields(Message))


class UnhandledSchemaVersion(UnknownSchemaVersion):
    """Raised if a message has a schema version that none of the consumer's event classes reads."""

    def __init__(self, message: Message, classes: Sequence[type[Any]]) -> None:
        MalformedMessage.__init__(
            self,
            f"schema version {message.schema_version} of {message.topic!r}",
            f"cannot be read as {' or '.join(each.__name__ for each in classes)}. Add an upcaster,"
            " or name the class of this version in the consumer",
        )


def typed_message[Instance](message: Message, *classes: type[Instance]) -> TypedMessage[Instance]:
    """Convert the payload of a received message to an instance of an event type's class.

    :param message: The message that a handler received.
    :param classes: One or more event type classes. The class that is registered for the message's
        topic and version is used.
    :returns: A ``TypedMessage`` whose ``event`` attribute is the instance.
    :raises UnknownSchemaVersion: If none of the classes matches the message's topic and version.
    :raises InvalidReceivedPayload: If the class rejects the payload.
    :raises UnknownKey: If a field of another service's event could not be decrypted.
    """
    __traceback_hide__ = True
    for kind in classes:
        for each in event_types_of(kind):
            if (each.topic, each.version) == (message.topic, message.schema_version):
                given = {name: getattr(message, name) for name in _FIELDS}
                typed = TypedMessage(**given, event=_instance(message, kind, each))
                if isinstance(message, ErasedMessage) or WRAPPER in message.body:
                    vars(typed)["payload"] = message.payload  # The body lacks its placeholders.
                return typed
    raise UnhandledSchemaVersion(message, classes)


def _instance(message: Message, kind: Any, event_type: EventType) -> Any:
    __traceback_hide__ = True
    if WRAPPER in message.body:
        for member in event_type.sensitive_fields.members(message.payload, Mark.SENSITIVE):
            if isinstance(member.value, SealedMember):
                member.value.refuse()
    try:
        if isinstance(message, ErasedMessage):
            from django_outbox.event_types.erased_instances import instance_with_erased

            return instance_with_erased(kind, message.unread().payload)
        instance = instance_reader(kind)(message.body)
        if WRAPPER in message.body:
            _refuse_ciphertext(instance, message)
        return instance
    except UnreadablePayload as error:
        is_declared = error.field in event_type.sensitive_fields.names
        what = f"/{escape_step(error.field)}" if is_declared else "the payload"
    reason = f"{kind.__name__} rejects {what}, although the payload matches the schema"
    raise InvalidReceivedPayload(message.topic, event_type.version, reason)


def _refuse_ciphertext(instance: Any, message: Message) -> None:
    """Raise ``UnknownKey`` if an unmarked field, such as a ``dict``, has taken in an undecrypted value."""
    __traceback_hide__ = True
    from django_outbox.event_types.sealing import find_encrypted_fields

    found = [field.value for field in find_encrypted_fields(message.payload)]
    sealed = {each[WRAPPER]: each for each in found if isinstance(each, SealedMember)}
    if not sealed:
        return
    for field in find_encrypted_fields(plain_payload(instance)):
        if field.value[WRAPPER] in sealed:
            sealed[field.value[WRAPPER]].refuse()
