"""What a received payload goes through before a handler sees it: checked, opened, checked, upcast.

The structure is checked as it travelled, before anything is opened; the values are checked after. Members
stay sealed for a consumer that asks for it, and where the key of another service is missing.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import fields, replace
from functools import cached_property
from typing import Any

from django_outbox.conf import outbox_settings
from django_outbox.encryption.conf import DEFAULT, encryption_settings, keyring, topic_keys
from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    KeyDestroyed,
    PlaintextFound,
)
from django_outbox.encryption.jwe import WRAPPER, wrap
from django_outbox.event_types.registry import (
    EventType,
    NoUpcaster,
    find_event_type,
    latest_version,
    upcast,
)
from django_outbox.event_types.schemas import Violation
from django_outbox.event_types.sealed_member import SealedMember
from django_outbox.event_types.sealing import open_members, sealed_members
from django_outbox.event_types.sensitive_fields import Mark
from django_outbox.exceptions import InvalidReceivedPayload, MalformedMessage, UnknownSchemaVersion
from django_outbox.messages import Message, json_fault, read_json

#: Errors that no retry mends, unlike a missing or disabled key.
_PERMANENT_ERRORS = (DecryptionFailed, KeyDestroyed, PlaintextFound)
#: Has the form of a sealed member.
_ANY_SEALED = wrap("x.x.x.x.x")


def read_message(message: Message, *, open_sealed: bool = True) -> Message:
    """The message with its payload checked, opened and brought to the newest registered version.

    A topic without event types comes back as it is, but for what another service has sealed.

    Raises ``UnknownSchemaVersion``, ``InvalidReceivedPayload`` or ``MalformedMessage`` for a message that no
    retry can mend, and ``UnknownKey`` or ``KeyDisabled`` where a key of this service is missing.
    """
    __traceback_hide__ = True
    newest = latest_version(message.topic)
    if newest is None:
        return _read_undescribed(message) if open_sealed else message
    if message.schema_version > newest:
        raise UnknownSchemaVersion(message.topic, message.schema_version, newest)
    payload = _parsed(message)
    received = find_event_type(message.topic, message.schema_version)
    opened = received is None
    if received is not None:
        opened = _check_and_open(received, message, payload, open_sealed)
    try:
        version, payload = upcast(message.topic, message.schema_version, payload)
    except NoUpcaster:
        raise UnknownSchemaVersion(message.topic, message.schema_version, newest) from None
    if version != message.schema_version:
        _check(message, version, payload, opened=opened)
    elif received is None or not received.has_personal:
        return message
    stays_sealed = not opened and open_sealed and _other_source(message) != ""
    text = json.dumps(payload, ensure_ascii=False)
    return _with_body(message, text, version, stays_sealed=stays_sealed)


def _read_undescribed(message: Message) -> Message:
    """Read a message without an event type. Members that another service sealed are found by their wrapper.

    Only a key that was exported for the topic opens it. The service's own keyring may be the other's too, and a
    handler that keeps whatever comes would keep personal members in clear.
    """
    __traceback_hide__ = True
    other_source = _other_source(message)
    if not other_source or f'"{WRAPPER}"' not in message.body:
        return message
    payload = _parsed(message)
    topic, event_id = message.topic, message.canonical_event_id
    try:
        is_open = open_members(sealed_members(payload), None, topic, event_id, other_source)
    except DecryptionFailed:
        return message  # No schema says that it is a member of ours, and that it has to open.
    text = json.dumps(payload, ensure_ascii=False) if topic_keys(topic) else message.body
    return _with_body(message, text, message.schema_version, stays_sealed=not is_open)


def _with_body(message: Message, text: str, version: int, *, stays_sealed: bool) -> Message:
    __traceback_hide__ = True
    if not stays_sealed:
        return replace(message, body=text, schema_version=version)
    given = {each.name: getattr(message, each.name) for each in fields(message)}
    return PartlySealedMessage(**{**given, "body": text, "schema_version": version})


class PartlySealedMessage(Message):
    """Another service's message with members whose key is missing here."""

    @cached_property
    def payload(self) -> Any:
        """The payload, with a ``SealedMember`` for each that could not be opened."""
        payload = read_json(self.body)
        for member in sealed_members(payload):
            member.replace(SealedMember(member.value[WRAPPER], self.topic, self.source))
        return payload


def _other_source(message: Message) -> str:
    """The other service that sent the message; empty for one of this service, or of nobody."""
    return "" if message.source in ("/", outbox_settings().source) else message.source


def _parsed(message: Message) -> Any:
    __traceback_hide__ = True
    try:
        return read_json(message.body)
    except (ValueError, RecursionError) as error:
        raise MalformedMessage("body", json_fault(error)) from None


def _check_and_open(received: EventType, message: Message, payload: Any, open_sealed: bool) -> bool:
    __traceback_hide__ = True
    _refuse(message, received.version, received.wire.violations(payload))
    _refuse_forbidden(message, received, payload)
    if not received.has_personal:
        return True
    other_source = _other_source(message)
    settings = encryption_settings()
    has_ring = DEFAULT in settings.providers
    has_keys = has_ring or message.topic in settings.topic_providers
    if not open_sealed or not (has_keys or other_source):
        return False
    ring = keyring() if has_ring else None
    members = received.sensitive_fields.members(payload, Mark.SENSITIVE)
    try:
        if not open_members(members, ring, message.topic, message.canonical_event_id, other_source):
            return False
    except _PERMANENT_ERRORS as error:
        # The error's own text names places and keys, never values.
        reason = f"{type(error).__name__}: {error}"
        raise InvalidReceivedPayload(message.topic, received.version, reason) from None
    _refuse(message, received.version, received.clear.violations(payload))
    _refuse_forbidden(message, received, payload)
    return True


def _check(message: Message, version: int, payload: Any, *, opened: bool) -> None:
    __traceback_hide__ = True
    reached = find_event_type(message.topic, version)
    if reached is None:
        return
    if opened:
        _refuse(message, version, reached.clear.violations(payload))
        return
    # Beside members that are sealed an upcaster may have put personal ones of its own, in clear.
    payload = deepcopy(payload)
    for member in reached.sensitive_fields.members(payload, Mark.SENSITIVE):
        member.replace(_ANY_SEALED)
    _refuse(message, version, reached.wire.violations(payload))


def _refuse_forbidden(message: Message, received: EventType, payload: Any) -> None:
    __traceback_hide__ = True
    for member in received.sensitive_fields.members(payload, Mark.FORBIDDEN):
        reason = f"{member.shown} must not be sent at all"
        raise InvalidReceivedPayload(message.topic, received.version, reason)


def _refuse(message: Message, version: int, violations: Sequence[Violation]) -> None:
    if violations:
        reason = "; ".join(map(str, violations))
        raise InvalidReceivedPayload(message.topic, version, reason)
