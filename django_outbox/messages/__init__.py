"""``Message``, the immutable object that publishers send and consumers receive.

The other modules of this package describe a message's route, its retry delays and its formats on a
broker. None of them does I/O or imports Django.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import Any, Final
from uuid import UUID, uuid5

#: The types of header values. AMQP supports more types, but other transports do not.
type HeaderValue = str | int | float | bool | None

JSON_CONTENT_TYPE = "application/json"
#: The headers of an occurrence of a schedule: the schedule's name, and the time in ISO 8601.
SCHEDULE_HEADER: Final = "outbox-schedule"
SCHEDULED_FOR_HEADER: Final = "outbox-scheduled-for"
#: The header with an event's priority, which is left out for 0, and the highest priority.
PRIORITY_HEADER: Final = "outbox-priority"
HIGHEST_PRIORITY: Final = 100

#: The namespace of ids derived from a source and an event id. They are stored, so never change it.
_NAMESPACE: Final = UUID("5b0c1f5e-7f0a-4a53-9f0d-6f1c1f0e5d2b")
#: The UUID versions that are random (RFC 9562), and therefore unique across sources.
_RANDOM_VERSIONS: Final = frozenset({4, 7})
_UUID: Final = re.compile(
    r"(?:urn:uuid:)?(\{)?([0-9a-f]{8}(-?)[0-9a-f]{4}(?:\3[0-9a-f]{4}){2}\3[0-9a-f]{12})(?(1)\})",
    re.ASCII | re.IGNORECASE,
)


@dataclass(frozen=True, kw_only=True)
class Message:
    """One event, read from the outbox or received from a broker.

    ``id`` is the idempotency key and is the same in every attempt. In a consumer, it is derived
    from ``source`` and ``event_id`` by ``event_identity``.

    ``body`` is the payload's JSON text. A publisher gets it exactly as it was stored, with personal
    fields encrypted. A handler gets it with these fields decrypted, if the project has their key.

    ``repr()`` omits the payload, the headers and all ids that are free text, because they may
    contain personal data.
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
    """The number of this attempt, starting at 1. The relay counts it when the message is sent, and
    the transport counts it when the message is received."""
    event_id: str = field(default="", repr=False, compare=False)
    """The CloudEvents ``id`` as the producer wrote it, which can be any text. It is always set in a
    handler. In a publisher it is empty, and ``str(id)`` is sent."""
    is_received: bool = field(default=False, repr=False, compare=False)
    """Whether the durable inbox has stored the event. It is then another service's, whatever its
    ``source`` is."""

    @cached_property
    def payload(self) -> Any:
        """The payload as Python objects. Raises ``ValueError`` if the body is not valid JSON."""
        return read_json(self.body)

    def unread(self) -> Message:
        """Return an equal message whose ``payload`` will be parsed from ``body`` again.

        This discards any changes that a handler has made to the cached payload.
        """
        return self._copy() if "payload" in self.__dict__ else self

    def identified(self) -> Message:
        """Return the message with the ``id`` and ``event_id`` that consumers see on every
        transport.

        A message from the outbox has no ``event_id`` yet. The copy gets one, and its ``id`` is
        computed by ``event_identity``, as if it had arrived through a broker.
        """
        if self.event_id:
            return self
        event_id = str(self.id)
        is_random = self.id.version in _RANDOM_VERSIONS
        identity = self.id if is_random else event_identity(self.source, event_id)
        return self._copy(id=identity, event_id=event_id)

    def _copy(self, **changes: object) -> Message:
        # This runs for every message, and dataclasses.replace() is several times slower.
        copy = object.__new__(type(self))
        vars(copy).update(vars(self), **changes)
        vars(copy).pop("payload", None)
        return copy

    @property
    def canonical_event_id(self) -> str:
        """The event id. If it is a UUID, it is written in lower case and with hyphens.

        Other messages and encrypted fields refer to the event by this value.
        """
        usual = str(self.id)
        if self.event_id in ("", usual):
            return usual
        return canonical_id(self.event_id)

    @property
    def unbound_id(self) -> UUID | None:
        """The id without the source, under which an inbox may have this message, if it differs from
        ``id``.

        They used the event id alone, whereas ``id`` is derived from the source too. The inbox has
        to look for both ids. The value is None if the two are equal, or if the event id is not a
        UUID.
        """
        if self.id.version != 5 or not self.event_id:
            return None
        try:
            found = UUID(self.event_id)
        except ValueError:
            return None
        return None if found == self.id else found

    @property
    def scheduled_for(self) -> datetime | None:
        """The time for which a schedule enqueued this message, or None if no schedule did."""
        text = self.headers.get(SCHEDULED_FOR_HEADER)
        if not isinstance(text, str):
            return None
        try:
            found = datetime.fromisoformat(text)
        except ValueError:  # Another service can send any header.
            return None
        return found if found.tzinfo else None

    @property
    def priority(self) -> int:
        """The priority that the event was enqueued with, from -100 to 100. Higher ones run first."""
        return priority_in(self.headers)

    @property
    def is_ordered(self) -> bool:
        """Whether the message has an aggregate id, which it needs in order to be kept in order."""
        return self.aggregate_id != ""


@dataclass(frozen=True, kw_only=True)
class TypedMessage[E](Message):
    """The message that a consumer receives if it subscribes to a class instead of a topic.

    ``event`` is the payload as an instance of that class, decrypted and converted to that class's
    version.
    """

    event: E = field(repr=False, compare=False)


def priority_in(headers: Mapping[str, HeaderValue]) -> int:
    """Return the priority in an event's headers, or 0 if they have no valid one."""
    if PRIORITY_HEADER not in headers:
        return 0
    try:
        priority = int(str(headers[PRIORITY_HEADER]))  # Some transports send every header as text.
    except ValueError:  # Another service can send any header.
        return 0
    return priority if abs(priority) <= HIGHEST_PRIORITY else 0


def _finite(digits: str) -> float:
    number = float(digits)
    if math.isinf(number):
        raise ValueError("a number is outside the range of a float")
    return number


def _refuse(constant: str) -> None:
    raise ValueError(f"{constant} is not a valid JSON number")


#: A strict decoder (RFC 8259). Python's default accepts NaN and Infinity, and reads 1e999 as Infinity.
JSON_DECODER: Final = json.JSONDecoder(parse_float=_finite, parse_constant=_refuse)
read_json: Final = JSON_DECODER.decode


def json_fault(error: ValueError | RecursionError) -> str:
    """Describe an error of ``read_json`` for an error message, without quoting the input."""
    if isinstance(error, json.JSONDecodeError):
        return f"is not JSON, from character {error.pos + 1:,} on"
    if isinstance(error, RecursionError):
        return "is not JSON that can be read: it is nested too deeply"
    return f"is not JSON: {error}"


def event_identity(source: str, event_id: str) -> UUID:
    """Return the UUID that identifies an event in consumers and in the inbox.

    If ``event_id`` is a UUID of version 4 or 7, it is unique by itself and is returned unchanged.
    The event is then recognised even if its source is renamed or another service replays it. The
    nil UUID identifies nothing and is also returned unchanged.

    For any other id, the result is a version 5 UUID that is derived from both arguments, because in
    CloudEvents ``source`` and ``id`` together identify an event.
    """
    found = _uuid_of(event_id)
    if found is not None and (found.version in _RANDOM_VERSIONS or found.int == 0):
        return found
    named = event_id if found is None else str(found)
    return uuid5(_NAMESPACE, json.dumps([source or "/", named]))


def canonical_id(event_id: str) -> str:
    """Return an event id unchanged, or in lower case and with hyphens if it is a UUID."""
    found = _uuid_of(event_id)
    return event_id if found is None else str(found)


def original_id(message: Message, source: str) -> UUID:
    """Return the id that a received message has in the outbox of ``source``, or else its own id."""
    if message.source != source:
        return message.id
    return _uuid_of(message.event_id) or message.id


def _uuid_of(text: str) -> UUID | None:
    """Parse a UUID, or return None. Hyphens, braces, a URN prefix and upper case are accepted."""
    spelled = _UUID.fullmatch(text)
    return None if spelled is None else UUID(spelled[2])
