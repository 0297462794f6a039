"""A message as AMQP 0-9-1 properties, headers and body, written and read. Pure: no client is loaded.

Also what AMQP can carry at all, so that ``enqueue`` refuses the rest while somebody can still act
on it. The attributes are those of cloudevents.py in binary form, prefix ``ce-``.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, Protocol
from zlib import crc32

from django_outbox.cloudevents import (
    BATCH_CONTENT_TYPE,
    NO_DATA,
    PREFIXES,
    STRUCTURED_CONTENT_TYPES,
    attributes_of,
    header_value,
    is_json,
    media_type,
    message_from,
    parse_structured,
    split_headers,
)
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import JSON_CONTENT_TYPE, HeaderValue, Message

#: Topic, ids, source and header names are AMQP short strings (4.2.5.3): this many bytes of UTF-8.
SHORT_STRING_BYTES: Final = 255
#: All headers of the caller together, encoded. The whole header frame must fit the broker's
#: ``frame_max`` (128 KiB unless configured), and what we write ourselves takes at most 8 KiB.
HEADERS_BYTES: Final = 64 * 1024
PERSISTENT: Final = 2
#: What the routing keys of Debezium's heartbeats begin with. They go to the exchange of the events.
DEBEZIUM_HEARTBEAT_PREFIX: Final = "__debezium-heartbeat."

#: Sender-selected distribution: they change the route.
_BROKER_NAMES: Final = frozenset({"CC", "BCC"})
_BROKER_PREFIXES: Final = (
    "x-death",
    "x-first-death-",
    "x-last-death-",
    "x-delivery-count",
    "x-acquired-count",
    "x-received-from",
    "x-stream-",
    "x-opt-",
)
#: What our consumers note on a message that they republish, and relays on one that has an aggregate.
OWN_PREFIX: Final = "x-outbox-"
#: Each aggregate belongs to one of these buckets, and a message of its has the header of that name. Its value says
#: nothing. RabbitMQ leads buckets to partitions by it: part of the wire format, never change it.
BUCKETS: Final = tuple(f"{OWN_PREFIX}bucket-{number}" for number in range(64))
_OWN_PREFIXES: Final = (*(prefix.lower() for prefix in PREFIXES), OWN_PREFIX)


#: What producers call a body that is text in Unicode, or is not encoded further.
_UNICODE: Final = frozenset(
    {"", "utf-8", "utf8", "ascii", "us-ascii", "identity", "binary", "7bit", "8bit", "utf-16"}
)
#: A larger timestamp counts milliseconds: as seconds this is the year 5138.
_LAST_SECOND: Final = 100_000_000_000


@dataclass(frozen=True, slots=True)
class AmqpProperties:
    """The ``basic`` properties that this wire format uses; ``None`` is not sent."""

    headers: Mapping[str, HeaderValue] = field(repr=False)
    message_id: str
    type: str
    content_type: str = JSON_CONTENT_TYPE
    delivery_mode: int = PERSISTENT
    correlation_id: str | None = field(default=None, repr=False)
    timestamp: int | None = None
    """Seconds since 1970."""
    app_id: str | None = None


class ReceivedProperties(Protocol):
    """What is read of a received message's properties: any client's object with these names."""

    @property
    def headers(self) -> Any: ...

    @property
    def message_id(self) -> Any: ...

    @property
    def type(self) -> Any: ...

    @property
    def content_type(self) -> Any: ...

    @property
    def content_encoding(self) -> Any: ...

    @property
    def correlation_id(self) -> Any: ...

    @property
    def timestamp(self) -> Any: ...

    @property
    def app_id(self) -> Any: ...


def bucket_of(aggregate_id: str) -> str:
    """The one of ``BUCKETS`` that an aggregate's messages, or calls with this order key, belong to."""
    return BUCKETS[crc32(aggregate_id.encode(errors="replace")) % len(BUCKETS)]


def to_amqp(message: Message) -> AmqpProperties:
    """The properties of a message. Its routing key is the topic, its body the stored JSON as UTF-8."""
    headers: dict[str, HeaderValue] = {
        f"ce-{name}": value for name, value in attributes_of(message).items()
    }
    if message.headers:
        own = {n: value for n, value in message.headers.items() if not n.startswith("ce-")}
        headers = own | headers
    if message.is_ordered:
        headers[bucket_of(message.aggregate_id)] = True
    return AmqpProperties(
        headers=headers,
        message_id=str(message.id),
        type=message.topic,
        correlation_id=message.correlation_id or None,
        timestamp=int(message.created_at.timestamp()) if message.created_at else None,
        app_id=message.source or None,
    )


def from_amqp(
    properties: ReceivedProperties,
    body: bytes,
    *,
    routing_key: str = "",
    attempt: int = 1,
) -> Message:
    """The message that was received. Raises ``MalformedMessage`` naming the part that is wrong.

    Where an attribute's header is missing, the property that means the same stands in for it, and
    the routing key for the topic. Whether the body is JSON shows when ``payload`` is read.
    """
    received = properties.headers if isinstance(properties.headers, Mapping) else {}
    attributes, others = split_headers(received)
    own = received_headers(others)
    text = _body_text(properties, body)
    if properties.content_type != JSON_CONTENT_TYPE:
        content_type = media_type(str(properties.content_type or ""))
        if content_type.startswith(BATCH_CONTENT_TYPE):
            raise MalformedMessage("content_type", "is a batch of CloudEvents; send each by itself")
        if content_type in STRUCTURED_CONTENT_TYPES:
            return parse_structured(text, own, attempt=attempt)
        if text and not is_json(properties.content_type):
            raise MalformedMessage("content_type", "is not JSON")
    attributes.setdefault("id", properties.message_id)
    attributes.setdefault("type", properties.type or routing_key)
    attributes.setdefault("correlationid", properties.correlation_id)
    attributes.setdefault("source", properties.app_id)
    if "time" not in attributes:
        attributes["time"] = _timestamp(properties.timestamp)
    return message_from(attributes, text or NO_DATA, own, attempt=attempt)


def header_problem(name: str, value: object) -> str | None:
    """Why AMQP, or this wire format, cannot carry this header; ``None`` where it can.

    The reason holds the name's length or the value's type, never the value.
    """
    return _name_problem(name) or value_problem(value)


def headers_problem(headers: Mapping[str, object]) -> str | None:
    """Why these headers cannot travel together; ``None`` where they can. Names the header at fault."""
    size = 0
    for name, value in headers.items():
        problem = header_problem(name, value)
        if problem is not None:
            shown = name[:SHORT_STRING_BYTES] if isinstance(name, str) else name
            return f"{shown!r} {problem}"
        size += _header_size(name, value)
        if size > HEADERS_BYTES:
            return f"together take {size:,} bytes or more; at most {HEADERS_BYTES:,} travel with a message"
    return None


def received_headers(others: Mapping[str, object]) -> dict[str, HeaderValue]:
    """The headers of a received message that are no attributes, as far as ``enqueue`` takes them again.

    Tables, lists and raw bytes are no headers of ours. Where the rest is too large, the largest are left out.
    """
    own: dict[str, HeaderValue] = {}
    sizes: dict[str, int] = {}
    for name, received in others.items():
        if name.startswith(OWN_PREFIX):  # its bucket: most messages have no other
            continue
        with suppress(TypeError):
            value = header_value(received)
            problem = None if isinstance(value, float) else value_problem(value)
            if (problem or _name_problem(name)) is None:
                own[name], sizes[name] = value, _header_size(name, value)
    while sum(sizes.values()) > HEADERS_BYTES:
        largest = max(sizes, key=sizes.__getitem__)
        del own[largest], sizes[largest]
    return own


def is_reserved(name: str) -> bool:
    """Whether the header belongs to this wire format or to the broker."""
    return name.lower().startswith(_OWN_PREFIXES) or is_brokers(name)


def is_brokers(name: str) -> bool:
    """Whether the broker writes the header or routes by it: left out when a message is sent on."""
    return name in _BROKER_NAMES or name.startswith(_BROKER_PREFIXES)


def _name_problem(name: object) -> str | None:
    if not isinstance(name, str):
        return f"has a name of type {type(name).__name__}; header names are strings"
    if not name:
        return "has an empty name"
    problem = _string_problem(name)
    if problem is not None:
        return f"has a name that {problem}"
    size = len(name.encode())
    if size > SHORT_STRING_BYTES:
        return f"has a name of {size:,} bytes; at most {SHORT_STRING_BYTES} travel"
    if is_reserved(name):
        return "has a name that belongs to the wire format or to the broker; choose another"
    return None


def value_problem(value: object) -> str | None:
    """Why AMQP cannot carry this value of a header; ``None`` where it can."""
    if value is None or isinstance(value, bool):
        return None
    if isinstance(value, int):
        return None if -(2**63) <= value < 2**63 else "is a number of more than 64 bits"
    if isinstance(value, str):
        start = value[: HEADERS_BYTES + 1]  # enough to refuse a longer one
        problem = _string_problem(start)
        if problem is None and len(start.encode()) > HEADERS_BYTES:
            return f"is longer than {HEADERS_BYTES:,} bytes, all that travels with a message"
        return problem
    if isinstance(value, float):
        return "is a float, which AMQP clients truncate; write it as a string"
    return f"is of type {type(value).__name__}; strings, whole numbers, booleans and None travel"


def _string_problem(text: str) -> str | None:
    if "\0" in text:
        return "holds a NUL character"
    try:
        text.encode()
    except UnicodeEncodeError:
        return "holds a lone surrogate, which is no Unicode text"
    return None


def _header_size(name: str, value: object) -> int:
    size = 1 + len(name.encode())
    if isinstance(value, str | float):
        return size + 5 + len(str(value).encode())
    if isinstance(value, bool):
        return size + 2
    return size + (1 if value is None else 9)


def _body_text(properties: ReceivedProperties, body: bytes) -> str:
    encoding = str(properties.content_encoding or "").strip().lower().replace("_", "-")
    if encoding not in _UNICODE:
        raise MalformedMessage("content_encoding", "is not UTF-8")
    try:
        # Clients on Windows write a byte order mark, and some of them UTF-16.
        return body.decode(json.detect_encoding(body))
    except UnicodeDecodeError:
        raise MalformedMessage("body", "is not UTF-8") from None


def _timestamp(value: object) -> datetime | None:
    """The time in the property; None where it holds none: no reason to refuse a message."""
    if not isinstance(value, int) or isinstance(value, bool):
        return None
    try:
        # AMQP counts seconds; what many clients are given is milliseconds.
        return datetime.fromtimestamp(value if value < _LAST_SECOND else value / 1000, UTC)
    except (OverflowError, ValueError, OSError):
        return None
