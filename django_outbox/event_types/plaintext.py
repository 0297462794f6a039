"""Find the fields of a received payload that are in plaintext, although this project marks them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from django_outbox.encryption.wrapper import is_wrapper
from django_outbox.event_types.registry import (
    UNSEALED_SECRETS,
    EventType,
    all_event_types,
    find_event_type,
    latest_version,
    version_after_upcasting,
)
from django_outbox.event_types.sensitive_fields import Mark, Member
from django_outbox.exceptions import InvalidReceivedPayload, MalformedMessage
from django_outbox.messages.cloudevents import is_envelope, message_from_structured

_PROBLEMS = {
    Mark.FORBIDDEN: "must not be sent, because the schema marks it as forbidden, and the sender did"
    " not encrypt it. Let the sender enqueue a new event without it",
    Mark.SENSITIVE: "is personal, but the sender did not encrypt it. Mark it in the sender's event"
    " type too, and enqueue a new event there, because a replay repeats the plaintext",
}
_ACCEPT = "To accept the plaintext instead, remove your own annotation and requeue the message"
_STORED = (
    "is personal, but the sender did not encrypt it. Run outbox_reencrypt, which needs a keyring, and"
    " requeue the message. For later events, mark it in the sender's event type too"
)


def plaintext_fields(topic: str, version: int, payload: Any) -> Iterator[tuple[Mark, Member]]:
    """Yield each personal or forbidden field that is not encrypted, with its annotation.

    The caller may replace a field with its encrypted form. The fields inside it are then skipped.
    """
    __traceback_hide__ = True
    for event_type in _event_types_for(topic, version):
        for mark in _PROBLEMS:
            for field in event_type.sensitive_fields.members(payload, mark):
                if is_plaintext(field) and not is_wrapper(field.container):
                    yield mark, field


def has_marked_fields(topic: str, version: int) -> bool:
    """Return whether a payload of this topic and version can have a personal or forbidden field."""
    event_types = _event_types_for(topic, version)
    return any(each.sensitive_fields.any(mark) for each in event_types for mark in _PROBLEMS)


def plaintext_in_envelope(payload: Any) -> Iterator[Member]:
    """If the payload is a whole CloudEvent, yield the plaintext fields that its own event type marks.

    A stored event can have that form if it arrived without its content type.
    """
    __traceback_hide__ = True
    if not is_envelope(payload):
        return
    needed = {name: payload.get(name) for name in ("type", "schemaversion", "data", "data_base64")}
    is_encoded = needed["data"] is None
    try:
        event = message_from_structured({**needed, "id": "unused"}, unusable={})
        data = event.payload if is_encoded else needed["data"]
    except MalformedMessage, ValueError, RecursionError:
        return
    found = plaintext_fields(event.topic, event.schema_version, data)
    if not is_encoded:
        yield from (replace(field, pointer=f"/data{field.pointer}") for _, field in found)
    elif any(found):
        yield Member("/data_base64", payload, "data_base64")


def is_plaintext(field: Member) -> bool:
    """Return whether the field is neither encrypted nor a secret that pydantic has masked."""
    __traceback_hide__ = True
    is_masked_secret = field.is_secret and field.value in UNSEALED_SECRETS
    return not is_wrapper(field.value) and not is_masked_secret


def refuse_plaintext(topic: str, version: int, payload: Any, *, is_stored: bool = False) -> None:
    """Raise ``InvalidReceivedPayload`` if a personal or forbidden field is not encrypted.

    ``is_stored`` says that the event is in the outbox table, where its fields can still be encrypted.
    """
    __traceback_hide__ = True
    for mark, field in plaintext_fields(topic, version, payload):
        can_encrypt = is_stored and mark is Mark.SENSITIVE
        problem = _STORED if can_encrypt else f"{_PROBLEMS[mark]}. {_ACCEPT}"
        raise InvalidReceivedPayload(topic, version, f"{field.shown} {problem}")


def _event_types_for(topic: str, version: int) -> list[EventType]:
    """Return the version's event type. For a version that no consumer can read yet, return the topic's others."""
    if event_type := find_event_type(topic, version):
        return [event_type]
    if latest_version(topic) is None or version_after_upcasting(topic, version) != version:
        return []
    return [each for each in all_event_types() if each.topic == topic]
