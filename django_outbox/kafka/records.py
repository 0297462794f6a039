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

from django_outbox.amqp import from_amqp
from django_outbox.cloudevents import (
    PACKED_HEADERS,
    PREFIXES,
    STRUCTURED_CONTENT_TYPES,
    attributes_of,
)
from django_outbox.consumers.headers import ATTEMPTS, STILL_TO_WAIT
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import JSON_CONTENT_TYPE, HeaderValue, Message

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


@dataclass(frozen=True, slots=True)
class RecordProperties:
    """A Kafka record's metadata, presented as ``amqp.ReceivedProperties``."""

    headers: Mapping[str, str | int | bytes | None] = field(repr=False)
    content_type: str | int | bytes | None
    content_encoding: str | int | bytes | None
    timestamp: int | None
    """Milliseconds since 1970, by the producer's clock or the broker's."""
    message_id: None = None
    type: None = None
    correlation_id: None = None
    app_id: None = None

    @property
    def is_event(self) -> bool:
        """Whether the headers include any CloudEvents attribute."""
        return any(name.lower().startswith(_ATTRIBUTES) for name in self.headers)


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


def from_kafka(record: KafkaRecord, properties: RecordProperties, *, attempt: int = 1) -> Message:
    """Build a ``Message`` from a received Kafka record.

    :raises MalformedMessage: If a part of the record is invalid. The error names that part.
    """
    value = record.value or b""
    if len(value) >= _PREAMBLE and value[0] == _MAGIC:
        schema = int.from_bytes(value[1:_PREAMBLE], "big")
        raise MalformedMessage(
            "body",
            f"is in Confluent's wire format, with the schema {schema} of a schema registry, which"
            " is not supported. Configure the producer to write plain JSON",
        )
    message = from_amqp(properties, value, attempt=attempt)
    if f"{PREFIX}{PACKED_HEADERS}" in properties.headers:
        # Headers packed by Debezium have JSON types. Convert them to text like other Kafka headers.
        own = {name: _header_text(each) for name, each in message.headers.items()}
        message = replace(message, headers=own)
    return message


def properties_of(record: KafkaRecord, timestamp: int | None) -> RecordProperties:
    """Decode the record's headers.

    If a name occurs more than once, the last value wins, as in Kafka's own clients.
    """
    headers = dict(_decoded(record.headers))
    found = RecordProperties(
        headers, headers.pop(CONTENT_TYPE, None), headers.pop(_ENCODING, None), timestamp
    )
    if found.content_type is None and not found.is_event:
        # Some producers cannot write headers, so assume that the value is a structured CloudEvent.
        return RecordProperties(headers, _STRUCTURED, found.content_encoding, timestamp)
    return found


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
