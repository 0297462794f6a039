"""Message: the immutable thing that travels, the same on both sides of the broker. Pure."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from typing import Any, Final, Generic, TypeAlias, TypeVar
from uuid import UUID, uuid5

#: What a header may hold. AMQP tables can carry more, other transports cannot.
HeaderValue: TypeAlias = str | int | float | bool | None

JSON_CONTENT_TYPE = "application/json"

#: Of the ids that are made from source and event id. Part of what is stored: never change it.
_NAMESPACE: Final = UUID("5b0c1f5e-7f0a-4a53-9f0d-6f1c1f0e5d2b")
#: Versions whose ids are random (RFC 9562): nobody else has the same one.
_RANDOM_VERSIONS: Final = frozenset({4, 7})
_UUID: Final = re.compile(
    r"(?:urn:uuid:)?(\{)?([0-9a-f]{8}(-?)[0-9a-f]{4}(?:\3[0-9a-f]{4}){2}\3[0-9a-f]{12})(?(1)\})",
    re.ASCII | re.IGNORECASE,
)


@dataclass(frozen=True, kw_only=True)
class Message:
    """One event on its way: read from an outbox row, or received from a broker.

    ``id`` is the idempotency key and stays the same at every attempt. At a consumer it is what
    ``event_identity`` makes of ``source`` and ``event_id``. ``body`` is the payload's JSON text
    exactly as stored; members that the event type marks as personal are sealed in it. ``repr`` shows
    no payload, no header value and no text that a stranger chose as an id.
    """

    id: UUID
    topic: str
    body: str = field(repr=False)
    headers: Mapping[str, HeaderValue] = field(default_factory=dict, repr=False)
    schema_version: int = 1
    aggregate_type: str = ""
    aggregate_id: str = field(default="", repr=False)
    sequence: int | None = None
    correlation_id: str = field(default="", repr=False)
    causation_id: str = field(default="", repr=False)
    source: str = ""
    created_at: datetime | None = None
    attempt: int = 1
    """Which delivery this is, from 1: the relay's count on the way out, the transport's on the way in."""
    event_id: str = field(default="", repr=False, compare=False)
    """The CloudEvents ``id`` as its producer wrote it, any text. Always there in a handler; empty on the
    way out, where it is ``str(id)``."""

    @cached_property
    def payload(self) -> Any:
        """The payload as Python objects. Raises ``ValueError`` where the body is not JSON."""
        return read_json(self.body)

    def unread(self) -> Message:
        """The same message with a payload that nobody has changed."""
        return replace(self) if "payload" in self.__dict__ else self

    def identified(self) -> Message:
        """The message as consumers know it, whichever way it came: with the id that its event has there."""
        if self.event_id:
            return self
        event_id = str(self.id)
        return replace(self, id=event_identity(self.source, event_id), event_id=event_id)

    @property
    def canonical_event_id(self) -> str:
        """The event id with UUIDs in their usual spelling: what other messages and sealed members name."""
        usual = str(self.id)
        if self.event_id in ("", usual):
            return usual
        found = _uuid_of(self.event_id)
        return self.event_id if found is None else str(found)

    @property
    def unbound_id(self) -> UUID | None:
        """The event id as a UUID, where ``id`` is another one because the source is part of it.

        Rows of the inbox that are older than this distinction have it.
        """
        if self.id.version != 5 or not self.event_id:
            return None
        try:
            found = UUID(self.event_id)
        except ValueError:
            return None
        return None if found == self.id else found

    @property
    def is_ordered(self) -> bool:
        """Whether the message belongs to an aggregate, within which order is kept."""
        return self.aggregate_id != ""


Event_co = TypeVar("Event_co", covariant=True)


@dataclass(frozen=True, kw_only=True)
class TypedMessage(Message, Generic[Event_co]):
    """The message that a consumer gets if it names a class instead of a topic.

    ``event`` is the payload as an instance of that class, decrypted and upcast.
    """

    event: Event_co = field(repr=False, compare=False)


def _finite(digits: str) -> float:
    number = float(digits)
    if math.isinf(number):
        raise ValueError("a number is beyond what a float holds")
    return number


def _refuse(constant: str) -> None:
    raise ValueError(f"{constant} is no JSON number")


#: JSON as RFC 8259 has it. Python's own reader takes NaN and Infinity, and makes Infinity of 1e999.
JSON_DECODER: Final = json.JSONDecoder(parse_float=_finite, parse_constant=_refuse)
read_json: Final = JSON_DECODER.decode


def json_fault(error: ValueError | RecursionError) -> str:
    """What ``read_json`` found wrong, for an error's text. Holds nothing of what was read."""
    if isinstance(error, json.JSONDecodeError):
        return f"is not JSON, from character {error.pos + 1:,} on"
    if isinstance(error, RecursionError):
        return "is not JSON that can be read: it is nested too deep"
    return f"is not JSON: {error}"


def event_identity(source: str, event_id: str) -> UUID:
    """What identifies an event for consumers and in their tables.

    CloudEvents: ``source`` and ``id`` together. A random id, a UUID of version 4 or 7, is
    enough by itself, so that a changed source or a replay by somebody else makes no new event of it.
    Of any other a UUID of version 5 is made, from the JSON text of ``[source, id]``. The nil UUID names
    nothing, and stays what it is.
    """
    found = _uuid_of(event_id)
    if found is not None and (found.version in _RANDOM_VERSIONS or found.int == 0):
        return found
    named = event_id if found is None else str(found)
    return uuid5(_NAMESPACE, json.dumps([source or "/", named]))


def _uuid_of(text: str) -> UUID | None:
    """The UUID that a text spells: with hyphens or without, in braces, as a URN, in any case."""
    spelled = _UUID.fullmatch(text)
    return None if spelled is None else UUID(spelled[2])
