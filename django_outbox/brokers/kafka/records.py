"""Convert messages to and from Kafka records, without importing a client library.

The format is the binary content mode of the CloudEvents Kafka protocol binding 1.0.2. Each
attribute is a header with the prefix ``ce_``, the value is the stored JSON payload, and the key is
the partition key. Records in structured mode can also be read.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import JSON_CONTENT_TYPE, HeaderValue, Message
from django_outbox.messages.amqp import read_timestamp, received_headers
from django_outbox.messages.cloudevents import (
    PACKED_HEADERS,
    PREFIXES,
    STRUCTURED_CONTENT_TYPES,
    attributes_of,
    read_event,
    split_headers,
)
from django_outbox.transports.headers import ATTEMPTS, STILL_TO_WAIT

PREFIX: Final = "ce_"
CONTENT_TYPE: Final = "content-type"
_ENCODING: Final = "content-encoding"
_ATTRIBUTES: Final = tuple(prefix.lower() for prefix in PREFIXES)
_STRUCTURED: Final = min(STRUCTURED_CONTENT_TYPES, key=len)
_NUMBERS: Final = frozenset({ATTEMPTS, STILL_TO_WAIT})
_NUMBER: Final = re.compile("[0-9]{1,19}")
#: The first byte that Confluent's serializers write. It is followed by a four-byte schema id.
_MAGIC: Final = 0
_PREAMBLE: Final = 5


@dataclass(frozen=True, slots=True)
class KafkaRecord:
    """The key, value and headers of a Kafka record."""

    key: bytes | None = field(repr=False)
    """The aggregate id. Records with the same key share a partition, which keeps them in order."""
    value: bytes | None = field(repr=False)
    headers: tuple[tuple[str, bytes | None], ...] = field(repr=False)


def to_kafka(message: Message) -> KafkaRecord:
    """Return the Kafka record for a message.

    Custom headers that could be mistaken for an attribute or the content type are omitted. A header
    value of None is sent as an empty value, because some clients do not support null.

    :raises UnicodeEncodeError: If the message contains an unpaired surrogate.
    """
    headers = {CONTENT_TYPE: JSON_CONTENT_TYPE.encode()}
    for name, value in message.headers.items():
        if not name.startswith(PREFIX) and name.lower() != CONTENT_TYPE:
            headers[name] = _header_text(value).encode()
    for name, text in attributes_of(message).items():
        headers[PREFIX + name] = text.encode()
    key = message.aggregate_id.encode() if message.is_ordered else None
    return KafkaRecord(key, message.body.encode(), tuple(headers.items()))


def from_kafka(
    headers: Mapping[str, object], value: bytes, *, timestamp: int | None = None, attempt: int = 1
) -> Message:
    """Build a ``Message`` from a received Kafka record.

    ``headers`` is the result of ``headers_of()``. ``timestamp`` is the record's time in milliseconds
    since 1970, which is used if the event has no time of its own.

    :raises MalformedMessage: If a part of the record is invalid. The error names that part.
    """
    if len(value) >= _PREAMBLE and value[0] == _MAGIC:
        schema = int.from_bytes(value[1:_PREAMBLE], "big")
        raise MalformedMessage(
            "body",
            f"is in Confluent's wire format, with the schema {schema} of a schema registry, which"
            " is not supported. Configure the producer to write plain JSON",
        )
    attributes, others = split_headers(headers)
    content_type, encoding = others.pop(CONTENT_TYPE, None), others.pop(_ENCODING, None)
    if content_type is None and not has_attributes(headers):
        # Some producers cannot write headers, so assume that the value is a structured CloudEvent.
        content_type = _STRUCTURED
    if "time" not in attributes:
        attributes["time"] = read_timestamp(timestamp)
    message = read_event(
        attributes, received_headers(others), value, content_type, encoding, attempt=attempt
    )
    if f"{PREFIX}{PACKED_HEADERS}" in headers:
        # Headers packed by Debezium have JSON types. Convert them to text like other Kafka headers.
        own = {name: _header_text(each) for name, each in message.headers.items()}
        message = replace(message, headers=own)
    return message


def headers_of(record: KafkaRecord) -> dict[str, str | int | bytes | None]:
    """Return the record's headers as a dict, with the values decoded as UTF-8.

    A value that is not UTF-8 stays bytes, and this library's attempt count and retry delay become
    integers. If a name occurs more than once, the last value wins, as in Kafka's own clients.
    """
    return dict(_decoded(record.headers))


def has_attributes(headers: Mapping[str, object]) -> bool:
    """Return whether the headers include any CloudEvents attribute."""
    return any(name.lower().startswith(_ATTRIBUTES) for name in headers)


def _decoded(
    headers: Iterable[tuple[str, bytes | None]],
) -> Iterable[tuple[str, str | int | bytes | None]]:
    for name, value in headers:
        if name.lower() in (CONTENT_TYPE, _ENCODING):
            name = name.lower()
        try:
            text = None if value is None else value.decode()
        except UnicodeDecodeError:
            yield name, value
        else:
            is_number = name in _NUMBERS and text is not None and _NUMBER.fullmatch(text)
            yield name, int(text or 0) if is_number else text


def _header_text(value: HeaderValue) -> str:
    if value is None:
        return ""
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value)
