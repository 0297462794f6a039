"""Encode and decode the AMQP 0-9-1 frames that carry messages. This module performs no I/O.

pika handles all other frames. It is not used for messages because it is slower, and because it
drops the connection when it cannot parse a header value.

The format is defined in AMQP 0-9-1, sections 4.2.3 (frames), 4.2.5 (values), 4.2.6 (content),
1.8.3.7 (basic.publish) and 1.8.3.13 (basic.deliver). Table values use RabbitMQ's types.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, NamedTuple
from uuid import UUID

from django_outbox.exceptions import UnsendableMessage
from django_outbox.messages import JSON_CONTENT_TYPE, Message
from django_outbox.messages.amqp import (
    BUCKETS,
    PERSISTENT,
    SHORT_STRING_BYTES,
    bucket_of,
    value_problem,
)
from django_outbox.messages.cloudevents import (
    ATTRIBUTES,
    own_attributes,
    shared_attributes,
    sharing,
)

_FRAME = struct.Struct(">BHI")  # type, channel, size
_METHOD, _HEADER, _BODY = 1, 2, 3
_FRAME_END: Final = b"\xce"
_END: Final = len(_FRAME_END)
_CONTENT = struct.Struct(">HHQ")  # class, weight, size of the body; the properties follow
_BASIC: Final = 60
_PUBLISH: Final = struct.pack(">HHH", _BASIC, 40, 0)  # the last two bytes are reserved
_DELIVER: Final = struct.pack(">HH", _BASIC, 60)
_TAG_AND_FLAG = struct.Struct(">QB")
#: A server that uses another protocol version replies with this instead of a frame.
_OTHER_PROTOCOL: Final = b"AMQP"
#: This frame is passed to pika in place of deliveries, so that pika knows the connection is alive.
HEARTBEAT: Final = _FRAME.pack(8, 0, 0) + _FRAME_END

_FLAGS = struct.Struct(">H")
_LENGTH = struct.Struct(">I")
_INT = struct.Struct(">ci")
_LONG = struct.Struct(">cq")
_TIME = struct.Struct(">Q")
_DECIMAL = struct.Struct(">Bi")

#: The properties and their encodings, in the order of their flags from the highest bit down.
_FIELDS: Final = (
    ("content_type", "short"),
    ("content_encoding", "short"),
    ("headers", "table"),
    ("delivery_mode", "octet"),
    ("priority", "octet"),
    ("correlation_id", "short"),
    ("reply_to", "short"),
    ("expiration", "short"),
    ("message_id", "short"),
    ("timestamp", "time"),
    ("type", "short"),
    ("user_id", "short"),
    ("app_id", "short"),
    ("cluster_id", "short"),
)
_FLAG: Final = {name: 1 << (15 - n) for n, (name, _) in enumerate(_FIELDS)}
_SIZES: Final = {"octet": 1, "time": 8}
#: The flag bits that belong to no property. The lowest one announces more flags, which AMQP 0-9-1
#: never needs.
_NO_PROPERTY: Final = 0b11
_PERSISTENT: Final = bytes((PERSISTENT,))
_TRUE: Final = b"t\x01"


# Encoding outgoing messages.


class Outgoing(NamedTuple):
    """An encoded message that is ready for ``basic.publish``."""

    message_id: UUID
    exchange: str
    routing_key: str
    properties: bytes = b"\0\0"
    """The encoded properties, including their flags. The default encodes no properties."""
    body: bytes = b""


def publish_frames(channel: int, message: Outgoing, *, mandatory: bool, frame_max: int) -> bytes:
    """Encode ``basic.publish`` and the message's content as frames of at most ``frame_max`` bytes.

    :raises UnsendableMessage: If the exchange or routing key is longer than 255 bytes, or if the
        properties do not fit in one frame, which would make the broker close the connection.
    """
    _, exchange, routing_key, properties, body = message
    header = _CONTENT.size + len(properties)
    largest = frame_max - _FRAME.size - _END
    if header > largest:
        problem = f"take {len(properties):,} bytes, more than frame_max ({frame_max:,})"
        raise UnsendableMessage("its headers", problem)
    pieces = [
        _publish_frame(channel, exchange, routing_key, mandatory),
        _FRAME.pack(_HEADER, channel, header),
        _CONTENT.pack(_BASIC, 0, len(body)),
        properties,
        _FRAME_END,
    ]
    for start in range(0, len(body), largest):
        part = body[start : start + largest]
        pieces += (_FRAME.pack(_BODY, channel, len(part)), part, _FRAME_END)
    return b"".join(pieces)


@lru_cache(maxsize=1024)
def _publish_frame(channel: int, exchange: str, routing_key: str, mandatory: bool) -> bytes:
    names = _short(exchange, "exchange") + _short(routing_key, "routing key")
    payload = _PUBLISH + names + bytes((mandatory,))
    return _FRAME.pack(_METHOD, channel, len(payload)) + payload + _FRAME_END


def encoded_properties(message: Message) -> bytes:
    """Encode the message's AMQP properties, including their flags.

    The result is the same as encoding ``amqp.to_amqp(message)`` with pika, but faster. This matters
    because encoding properties is a large part of the cost of publishing.

    :raises UnsendableMessage: If a part cannot be encoded. The error names the part but not its
        value.
    """
    flags = _ALWAYS
    attributes = own_attributes(message)
    table = _message_headers(message, attributes)
    parts = [_JSON, _LENGTH.pack(len(table)), table, _PERSISTENT]
    if message.correlation_id:
        flags |= _FLAG["correlation_id"]
        parts.append(_short(message.correlation_id, "correlation_id"))
    message_id = str(message.id) if message.event_id else attributes["id"]
    parts.append(_short(message_id, "message_id"))
    if message.created_at is not None:
        flags |= _FLAG["timestamp"]
        timestamp = int(message.created_at.timestamp())
        if timestamp < 0:
            raise UnsendableMessage("created_at", "is before 1970")
        parts.append(_TIME.pack(timestamp))
    parts.append(_known_short(message.topic, "topic"))
    if message.source:
        flags |= _FLAG["app_id"]
        parts.append(_known_short(message.source, "source"))
    return _FLAGS.pack(flags) + b"".join(parts)


def _message_headers(message: Message, attributes: Mapping[str, str]) -> bytes:
    parts: list[bytes] = []
    add = parts.append
    for name, value in message.headers.items():
        if not name.startswith("ce-"):  # as in to_amqp, the attribute wins
            add(_known_short(name, "a header name"))
            add(_value(name, value))
    add(_shared_headers(*sharing(message)))
    add(_attribute_headers(attributes))
    if message.is_ordered:
        add(_BUCKET_HEADERS[bucket_of(message.aggregate_id)])
    return b"".join(parts)


def _attribute_headers(attributes: Mapping[str, str]) -> bytes:
    parts: list[bytes] = []
    for name, text in attributes.items():
        raw = text.encode() if text.isascii() else utf8(text, name)
        parts += (_ATTRIBUTE_NAMES[name], _LENGTH.pack(len(raw)), raw)
    return b"".join(parts)


@lru_cache(maxsize=1024)
def _shared_headers(source: str, topic: str, schema_version: int, aggregate_type: str) -> bytes:
    return _attribute_headers(shared_attributes(source, topic, schema_version, aggregate_type))


def _value(name: str, value: object) -> bytes:
    if isinstance(value, str):
        return b"S" + _long(utf8(value, f"header {name!r}"))
    if isinstance(value, bool):
        return _TRUE if value else b"t\x00"
    if value is None:
        return b"V"
    problem = value_problem(value)
    if problem is not None or not isinstance(value, int):
        raise UnsendableMessage(f"header {name!r}", str(problem))
    if -(2**31) <= value < 2**31:
        return _INT.pack(b"I", value)
    return _LONG.pack(b"l", value)


def _short(text: str, part: str) -> bytes:
    raw = utf8(text, part)
    if len(raw) > SHORT_STRING_BYTES:
        raise UnsendableMessage(part, f"takes {len(raw):,} bytes, but AMQP allows at most 255")
    return bytes((len(raw),)) + raw


def _long(raw: bytes) -> bytes:
    return _LENGTH.pack(len(raw)) + raw


def utf8(text: str, part: str) -> bytes:
    """Encode the text as UTF-8.

    If it contains an unpaired surrogate, raise ``UnsendableMessage``. ``part`` is the name for the
    text in that error, such as "its body".
    """
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise UnsendableMessage(
            part, "contains a lone surrogate, which is not valid Unicode"
        ) from None


#: A cached encoder for strings that repeat between messages: header names, topics and the source.
_known_short = lru_cache(maxsize=2048)(_short)
#: The encoded AMQP header name of each CloudEvents attribute, followed by the type tag for a long
#: string.
_ATTRIBUTE_NAMES: Final = {name: _short(f"ce-{name}", name) + b"S" for name in ATTRIBUTES}
_JSON: Final = _short(JSON_CONTENT_TYPE, "content_type")
_BUCKET_HEADERS: Final = {name: _short(name, name) + _TRUE for name in BUCKETS}
_ALWAYS: Final = sum(
    _FLAG[name] for name in ("content_type", "headers", "delivery_mode", "message_id", "type")
)


# Extracting deliveries from the received bytes.


class RawDelivery(NamedTuple):
    """A received message whose properties have not been parsed yet."""

    consumer_tag: str
    delivery_tag: int
    redelivered: bool
    exchange: str
    routing_key: str
    properties: bytes
    """The encoded properties, which ``parse_properties`` decodes."""
    body: bytes


class DeliveryReader:
    """Extracts the delivered messages from the bytes that one connection to RabbitMQ receives.

    Call it with each chunk of bytes, which may end anywhere. It calls ``on_delivery`` with each
    complete message.
    """

    def __init__(self, on_delivery: Callable[[RawDelivery], object]) -> None:
        self._on_delivery = on_delivery
        self._waiting = b""
        self._begun: dict[int, _Content] = {}
        """The incomplete delivery of each channel.

        Frames of different channels can be interleaved.
        """

    def __call__(self, data: bytes) -> bytes:
        """Pass each complete delivery to ``on_delivery``, and return all other frames for pika.

        An incomplete frame is buffered until the next call. If any frames were removed, a heartbeat
        frame is added, so that pika knows that the connection is alive.
        """
        data = self._waiting + data if self._waiting else data
        if data.startswith(_OTHER_PROTOCOL):
            return data
        passed: list[bytes] = []
        copied = at = 0
        while len(data) - at >= _FRAME.size:
            kind, channel, size = _FRAME.unpack_from(data, at)
            start = at + _FRAME.size
            end = start + size + _END
            if end > len(data):
                break
            if self._take(kind, channel, data[start : end - _END]):
                passed.append(data[copied:at])
                copied = end
            at = end
        if copied:
            passed.append(HEARTBEAT)
        passed.append(data[copied:at])
        self._waiting = data[at:]
        return b"".join(passed)

    def _take(self, kind: int, channel: int, payload: bytes) -> bool:
        """Consume the frame if it is part of a delivery, and return whether it was.

        The last frame of a delivery triggers the callback.
        """
        if kind == _METHOD:
            if not payload.startswith(_DELIVER):
                return False
            self._begun[channel] = _Content(payload)
            return True
        content = self._begun.get(channel)
        if content is None or kind not in (_HEADER, _BODY):
            return False
        if kind == _HEADER:
            _, _, content.missing = _CONTENT.unpack_from(payload)
            content.properties = payload[_CONTENT.size :]
        else:
            content.missing -= len(payload)
            content.body.append(payload)
        if not content.missing:
            del self._begun[channel]
            self._on_delivery(content.delivery())
        return True


class _Content:
    """A delivery for which some frames have not arrived yet."""

    __slots__ = ("body", "method", "missing", "properties")

    def __init__(self, method: bytes) -> None:
        self.method = method
        self.properties = b""
        self.missing = 0
        self.body: list[bytes] = []

    def delivery(self) -> RawDelivery:
        method, at = self.method, len(_DELIVER)
        at += 1 + method[at]
        delivery_tag, redelivered = _TAG_AND_FLAG.unpack_from(method, at)
        consumer_tag, exchange, routing_key = _names(
            method[:at] + method[at + _TAG_AND_FLAG.size :]
        )
        return RawDelivery(
            consumer_tag,
            delivery_tag,
            bool(redelivered & 1),
            exchange,
            routing_key,
            self.properties,
            b"".join(self.body),
        )


@lru_cache(maxsize=1024)
def _names(method: bytes) -> tuple[str, ...]:
    """Return the consumer tag, exchange and routing key of an encoded ``basic.deliver`` method.

    The caller first removes the delivery tag and the ``redelivered`` flag from ``method``. They
    differ between messages and would prevent the result from being cached.
    """
    names, at = [], len(_DELIVER)
    for _ in range(3):
        name, at = _read_short(method, at)
        # Clients in other languages may send names that are not UTF-8.
        names.append(name.decode(errors="replace"))
    return tuple(names)


# Parsing received properties. Other clients put every AMQP type into headers, so parsing never
# fails. A value that Python cannot represent, such as a date in the year 10000, stays bytes or a
# number. A copy of the message contains exactly the bytes that were received.

_STRING: Final = ord("S")
#: The formats of fixed-length table values, keyed by type tag.
_NUMBERS: Final = {
    ord(tag): struct.Struct(f">{form}")
    for tag, form in (
        *(("t", "?"), ("b", "b"), ("B", "B"), ("s", "h"), ("u", "H"), ("I", "i"), ("i", "I")),
        *(("l", "q"), ("L", "q"), ("f", "f"), ("d", "d")),
    )
}
#: The maximum nesting depth of header tables. It prevents a stack overflow.
_DEEPEST: Final = 32


class RawProperties(NamedTuple):
    """The properties of a received message, under their usual AMQP names.

    This is a named tuple because one is created for every delivery, and a frozen dataclass is
    slower to create.
    """

    headers: Mapping[str, Any]
    """The decoded headers. A value that Python cannot represent stays bytes or a number."""
    pieces: Mapping[str, bytes]
    """The original bytes of every property except the headers."""
    table: bytes
    """The original bytes of the header table, up to the first entry that cannot be parsed."""
    rest: bytes = b""
    """The remaining bytes of the header table, from the first entry that cannot be parsed."""
    fault: str = ""
    """A description of the format error, or an empty string. Values before the error are kept."""
    content_type: str | bytes | None = None
    content_encoding: str | bytes | None = None
    delivery_mode: int | None = None
    priority: int | None = None
    correlation_id: str | bytes | None = None
    reply_to: str | bytes | None = None
    expiration: str | bytes | None = None
    message_id: str | bytes | None = None
    timestamp: int | None = None
    """The AMQP ``timestamp`` property, in seconds since 1970."""
    type: str | bytes | None = None
    user_id: str | bytes | None = None
    app_id: str | bytes | None = None
    cluster_id: str | bytes | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self.message_id!r}>"

    @property
    def entries(self) -> list[tuple[str, bytes]]:
        """A pair for each header: its name, and the received bytes that encode its name and value."""
        entries, at = [], 0
        while at < len(self.table):
            name, value_at = _read_short(self.table, at)
            _, end = _read_value(self.table, value_at, 0)
            entries.append((name.decode(errors="replace"), self.table[at:end]))
            at = end
        return entries

    def encoded(self) -> bytes:
        """Return the properties as they were received. A missing header table becomes an empty one."""
        return _joined({**self.pieces, "headers": _long(self.table + self.rest)})

    def copied(
        self,
        *,
        without: Callable[[str], bool],
        added: Mapping[str, str | int],
        expiration: str = "",
    ) -> bytes:
        """Encode the properties for a persistent copy of the message.

        Headers for whose name ``without`` returns True are removed, and those in ``added`` are
        added. ``expiration`` is the copy's lifetime in milliseconds, or "" for no limit. The user
        id is removed, because the broker would compare it with the connection's user. Everything
        else is copied byte for byte.
        """
        table = b"".join(_added_header(name, value) for name, value in added.items())
        table += b"".join(entry for name, entry in self.entries if not without(name))
        pieces = {**self.pieces, "headers": _long(table + self.rest), "delivery_mode": _PERSISTENT}
        for name in ("expiration", "user_id"):
            pieces.pop(name, None)
        if expiration:
            pieces["expiration"] = _short(expiration, "expiration")
        return _joined(pieces)


def _joined(pieces: Mapping[str, bytes]) -> bytes:
    flags = sum(_FLAG[name] for name in pieces)
    return _FLAGS.pack(flags) + b"".join(pieces[name] for name in _FLAG if name in pieces)


def _added_header(name: str, value: str | int) -> bytes:
    if isinstance(value, int):
        return _short(name, name) + _LONG.pack(b"l", value)
    # A handler's reason may quote an unpaired surrogate from a JSON payload.
    return _short(name, name) + b"S" + _long(value.encode(errors="replace"))


def parse_properties(raw: bytes) -> RawProperties:
    """Parse the properties of a content header frame.

    Errors are reported in ``RawProperties.fault`` and never raised.
    """
    pieces: dict[str, bytes] = {}
    read: dict[str, Any] = {}
    fault = ""
    try:
        fault = _read_fields(raw, pieces, read)
    except struct.error, IndexError:
        fault = "its properties are truncated"
    table = pieces.pop("headers", b"\0\0\0\0")[_LENGTH.size :]
    headers: dict[str, Any] = {}
    at, size = 0, len(table)
    try:
        while at < size:
            value_at = at + 1 + table[at]
            name = table[at + 1 : value_at].decode("utf-8", "replace")
            headers[name], at = _read_value(table, value_at, 0)
    except struct.error, IndexError, ValueError:
        fault = fault or "its headers cannot be read"
    return RawProperties(headers, pieces, table[:at], table[at:], fault, **read)


def _read_fields(raw: bytes, pieces: dict[str, bytes], read: dict[str, Any]) -> str:
    (flags,) = _FLAGS.unpack_from(raw)
    at = _FLAGS.size
    for name, form in _fields(flags):
        if form == "short":
            end = at + 1 + raw[at]
        elif form == "table":
            end = at + _LENGTH.size + _LENGTH.unpack_from(raw, at)[0]
        else:
            end = at + _SIZES[form]
        if end > len(raw):
            raise IndexError
        pieces[name] = raw[at:end]
        if form == "short":
            read[name] = _text(raw[at + 1 : end])
        elif form != "table":
            read[name] = int.from_bytes(raw[at:end], "big")
        at = end
    return "its properties have unknown flags" if flags & _NO_PROPERTY else ""


@lru_cache(maxsize=256)
def _fields(flags: int) -> tuple[tuple[str, str], ...]:
    """Return the properties that these flags declare as present, in wire order."""
    return tuple((name, form) for name, form in _FIELDS if flags & _FLAG[name])


def _read_short(raw: bytes, at: int) -> tuple[bytes, int]:
    """Read a short string, and return it with the offset at which it ends."""
    end = at + 1 + raw[at]
    if end > len(raw):
        raise IndexError
    return raw[at + 1 : end], end


def _read_value(raw: bytes, at: int, depth: int) -> tuple[Any, int]:
    """Read a tagged table value, and return it with the offset at which it ends."""
    tag, at = raw[at], at + 1
    if tag == _STRING:  # by far the most common type
        start = at + 4
        end = start + _LENGTH.unpack_from(raw, at)[0]
        if end > len(raw):
            raise IndexError
        return _text(raw[start:end]), end
    number = _NUMBERS.get(tag)
    if number is not None:
        return number.unpack_from(raw, at)[0], at + number.size
    match chr(tag):
        case "V":
            return None, at
        case "T":
            return _date(_TIME.unpack_from(raw, at)[0]), at + _TIME.size
        case "D":
            scale, digits = _DECIMAL.unpack_from(raw, at)
            return Decimal(digits).scaleb(-scale), at + _DECIMAL.size
    end = at + 4 + _LENGTH.unpack_from(raw, at)[0]
    if end > len(raw) or depth > _DEEPEST:
        raise IndexError
    inner = raw[at + 4 : end]
    match chr(tag):
        case "x":
            return inner, end
        case "A":
            return _read_array(inner, depth + 1), end
        case "F":
            return _read_table(inner, depth + 1), end
    raise ValueError


def _read_array(raw: bytes, depth: int) -> list[Any]:
    values, at = [], 0
    while at < len(raw):
        value, at = _read_value(raw, at, depth)
        values.append(value)
    return values


def _read_table(raw: bytes, depth: int) -> dict[str | bytes, Any]:
    values, at = {}, 0
    while at < len(raw):
        name, at = _read_short(raw, at)
        values[_text(name)], at = _read_value(raw, at, depth)
    return values


def _text(raw: bytes) -> str | bytes:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw


def _date(seconds: int) -> datetime | int:
    try:
        return datetime.fromtimestamp(seconds, UTC)
    except OverflowError, ValueError, OSError:
        return seconds
