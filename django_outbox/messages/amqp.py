"""Convert messages to and from AMQP 0-9-1 properties, headers and body.

The CloudEvents attributes from messages/cloudevents.py are sent as headers with the prefix ``ce-``. This
module also validates headers, so that ``enqueue()`` can refuse a header that AMQP cannot carry
while the caller can still react. It does not import a client library.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, Final, Protocol
from zlib import crc32

from django_outbox.messages import JSON_CONTENT_TYPE, HeaderValue, Message
from django_outbox.messages.cloudevents import (
    PREFIXES,
    STRUCTURED_CONTENT_TYPES,
    Unusable,
    attributes_of,
    header_value,
    is_unlabelled_event,
    read_event,
    split_headers,
)

#: The maximum size in UTF-8 bytes of an AMQP short string (section 4.2.5.3). Topics, ids, the
#: source and header names are short strings.
SHORT_STRING_BYTES: Final = 255
#: The maximum encoded size of all the caller's headers together. The whole header frame must fit
#: the broker's ``frame_max`` (128 KiB by default), and our own headers need up to 8 KiB.
HEADERS_BYTES: Final = 64 * 1024
PERSISTENT: Final = 2
#: The routing key prefix of Debezium's heartbeats, which go to the same exchange as events.
DEBEZIUM_HEARTBEAT_PREFIX: Final = "__debezium-heartbeat."

#: RabbitMQ routes a message to additional queues if it has one of these headers.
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
#: The prefix of the headers that this library adds when it publishes or republishes a message.
OWN_PREFIX: Final = "x-outbox-"
#: The names of the bucket headers. Each aggregate belongs to one bucket, and its messages carry
#: that bucket's header with an arbitrary value. RabbitMQ chooses the partition by this name, so the
#: names are part of the wire format and must never change.
#: Routing by a header's value instead would need 64 bindings, which is slower.
BUCKETS: Final = tuple(f"{OWN_PREFIX}bucket-{number}" for number in range(64))
_OWN_PREFIXES: Final = (*(prefix.lower() for prefix in PREFIXES), OWN_PREFIX)

#: The prefix that is added to a custom header whose name Celery reserves.
MOVED_PREFIX: Final = "outbox-header-"
#: The header ``task`` of a CloudEvent that Celery could misread. No worker has such a task.
NO_TASK: Final = "django_outbox.CloudEvent.needs_DURABLE_INBOX"
#: The headers that Celery acts on before it looks for the task.
_READ_BY_CELERY: Final = frozenset({"task", "compression"})

#: A timestamp above this value is read as milliseconds. In seconds, it would be the year 5138.
_LAST_SECOND: Final = 100_000_000_000


@dataclass(frozen=True, slots=True)
class AmqpProperties:
    """The AMQP ``basic`` properties of an outgoing message. Properties set to None are omitted."""

    headers: Mapping[str, HeaderValue] = field(repr=False)
    message_id: str
    type: str
    content_type: str = JSON_CONTENT_TYPE
    delivery_mode: int = PERSISTENT
    correlation_id: str | None = field(default=None, repr=False)
    timestamp: int | None = None
    """The time when the message was created, in seconds since 1970."""
    app_id: str | None = None


class ReceivedProperties(Protocol):
    """The properties that are read from a received message.

    Any AMQP client's properties object with these attributes can be used.
    """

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
    """Return the name of the ``x-outbox-bucket-N`` header that selects a message's queue partition.

    N is a hash of the aggregate id, or of a Celery task's order key, from 0 to 63. Messages with
    the same value therefore reach the same partition.
    """
    return BUCKETS[crc32(aggregate_id.encode(errors="replace")) % len(BUCKETS)]


def to_amqp(message: Message) -> AmqpProperties:
    """Return the AMQP properties for a message.

    The caller uses the topic as the routing key and the stored JSON, encoded as UTF-8, as the body.
    """
    headers: dict[str, HeaderValue] = {
        f"ce-{name}": value for name, value in attributes_of(message).items()
    }
    if message.headers:
        custom_headers = {
            name: value for name, value in message.headers.items() if not name.startswith("ce-")
        }
        headers = custom_headers | headers
    if message.is_ordered:
        headers[bucket_of(message.aggregate_id)] = True
    timestamp = int(message.created_at.timestamp()) if message.created_at else None
    return AmqpProperties(
        headers=headers,
        message_id=str(message.id),
        type=message.topic,
        correlation_id=message.correlation_id or None,
        timestamp=timestamp,
        app_id=message.source or None,
    )


def safe_from_celery(message: Message) -> Message:
    """Return the message with headers that make any Celery worker reject it, if it needs them.

    Celery rejects most CloudEvents as they are. But it would run a task that a header or the payload
    names, and acknowledge a message that kombu fails to decompress or decode. ``from_amqp`` restores
    the headers.
    """
    is_misread = (
        '"__type__"' in message.body
        or not _READ_BY_CELERY.isdisjoint(message.headers)
        or ('"task"' in message.body and _has_task_key(message.body))
    )
    if not is_misread:
        return message
    headers = {_moved(name): value for name, value in message.headers.items()}
    return replace(message, headers={**headers, "task": NO_TASK, "id": str(message.id)})


def _has_task_key(body: str) -> bool:
    payload = json.loads(body)
    return isinstance(payload, dict) and "task" in payload


def _moved(name: str) -> str:
    is_taken = name in _READ_BY_CELERY or name == "id" or name.startswith(MOVED_PREFIX)
    return f"{MOVED_PREFIX}{name}" if is_taken else name


def _moved_back(headers: Mapping[str, object]) -> Mapping[str, object]:
    if headers.get("task") != NO_TASK:
        return headers
    return {
        name.removeprefix(MOVED_PREFIX): value
        for name, value in headers.items()
        if name not in ("task", "id")
    }


def named_task(headers: Mapping[str, Any]) -> object:
    """Return the header that names a message's Celery task, or None if it has no task."""
    task = headers.get("task")
    return None if task == NO_TASK else task


def is_plain_event(headers: Mapping[str, Any], content_encoding: object) -> bool:
    """Return whether a message in a Celery worker's queue is a CloudEvent, and not a task message.

    A message of Celery's protocol 1 has no header for its task, but kombu always names its encoding.
    """
    if headers.get("task") == NO_TASK:
        return True
    return "ce-id" in headers and not content_encoding and not {"task", "id"} <= headers.keys()


def has_unlabelled_event(properties: ReceivedProperties, body: bytes) -> bool:
    """Return whether the body is a whole CloudEvent that the content type does not announce.

    A message that names its own type is an event itself, whatever its payload looks like.
    """
    if properties.type:
        return False
    headers = properties.headers if isinstance(properties.headers, Mapping) else {}
    attributes, _ = split_headers(headers)
    if attributes.get("type"):
        return False
    return is_unlabelled_event(body, properties.content_type, properties.content_encoding)


def from_amqp(
    properties: ReceivedProperties,
    body: bytes,
    *,
    routing_key: str = "",
    attempt: int = 1,
    is_structured: bool = False,
    unusable: Unusable | None = None,
) -> Message:
    """Build a ``Message`` from the properties and body of an AMQP delivery.

    If a CloudEvents header is missing, the equivalent AMQP property is used instead. The routing
    key is the last fallback for the topic. The body is not parsed as JSON until ``payload`` is
    read. With ``is_structured``, it is a whole CloudEvent, whatever the content type says. For
    ``unusable``, see ``message_from()``.

    :raises MalformedMessage: If a part of the message is invalid. The error names that part.
    """
    received = properties.headers if isinstance(properties.headers, Mapping) else {}
    attributes, others = split_headers(received)
    attributes.setdefault("id", properties.message_id)
    attributes.setdefault("type", properties.type or routing_key)
    attributes.setdefault("correlationid", properties.correlation_id)
    attributes.setdefault("source", properties.app_id)
    if "time" not in attributes:
        attributes["time"] = read_timestamp(properties.timestamp)
    return read_event(
        attributes,
        received_headers(_moved_back(others)),
        body,
        STRUCTURED_CONTENT_TYPES[0] if is_structured else properties.content_type,
        properties.content_encoding,
        attempt=attempt,
        unusable=unusable,
    )


def header_problem(name: str, value: object) -> str | None:
    """Return the reason why a header cannot be sent, or None if it can.

    The reason may mention the name's length or the value's type, but never the value itself.
    """
    return _name_problem(name) or value_problem(value)


def headers_problem(headers: Mapping[str, object]) -> str | None:
    """Return the reason why these headers cannot be sent together, or None if they can.

    If a single header is invalid, the reason names it.
    """
    size = 0
    for name, value in headers.items():
        problem = header_problem(name, value)
        if problem is not None:
            shown = name[:SHORT_STRING_BYTES] if isinstance(name, str) else name
            return f"{shown!r} {problem}"
        size += _header_size(name, value)
        if size > HEADERS_BYTES:
            return (
                f"together take {size:,} bytes or more, but the limit for one message is"
                f" {HEADERS_BYTES:,} bytes"
            )
    return None


def received_headers(others: Mapping[str, object]) -> dict[str, HeaderValue]:
    """Return the custom headers of a received message, limited to those ``enqueue()`` accepts.

    ``others`` holds the received headers that are not CloudEvents attributes. Headers with a
    reserved name are dropped, and so are those whose values are tables, lists or bytes that are not
    UTF-8. If the rest exceed the size limit, the largest ones are dropped too.
    """
    custom_headers: dict[str, HeaderValue] = {}
    sizes: dict[str, int] = {}
    for name, received in others.items():
        if name.startswith(OWN_PREFIX):  # usually the bucket header, which is the only one here
            continue
        with suppress(TypeError):
            value = header_value(received)
            problem = None if isinstance(value, float) else value_problem(value)
            if (problem or _name_problem(name)) is None:
                size = _header_size(name, value)
                custom_headers[name] = value
                sizes[name] = size
    while sum(sizes.values()) > HEADERS_BYTES:
        largest = max(sizes, key=sizes.__getitem__)
        del custom_headers[largest]
        del sizes[largest]
    return custom_headers


def is_reserved(name: str) -> bool:
    """Return whether the header name is reserved by the wire format or by the broker."""
    return name.lower().startswith(_OWN_PREFIXES) or is_broker_header(name)


def is_broker_header(name: str) -> bool:
    """Return whether RabbitMQ writes this header or routes by it.

    Such headers are removed when a message is republished.
    """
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
        return f"has a name of {size:,} bytes, but the limit is {SHORT_STRING_BYTES} bytes"
    if is_reserved(name):
        return "has a name that is reserved by the wire format or the broker; choose another name"
    return None


def value_problem(value: object) -> str | None:
    """Return the reason why AMQP cannot carry this header value, or None if it can."""
    if value is None or isinstance(value, bool):
        return None
    if isinstance(value, int):
        return None if -(2**63) <= value < 2**63 else "is a number of more than 64 bits"
    if isinstance(value, str):
        start = value[: HEADERS_BYTES + 1]  # long enough to detect an oversized value
        problem = _string_problem(start)
        if problem is None and len(start.encode()) > HEADERS_BYTES:
            return f"is longer than {HEADERS_BYTES:,} bytes, the limit for all headers of a message"
        return problem
    if isinstance(value, float):
        return "is a float, which AMQP clients truncate; write it as a string"
    return f"is of type {type(value).__name__}; use a string, an integer, a boolean or None"


def _string_problem(text: str) -> str | None:
    if "\0" in text:
        return "contains a NUL character"
    try:
        text.encode()
    except UnicodeEncodeError:
        return "contains a lone surrogate, which is not valid Unicode"
    return None


def _header_size(name: str, value: object) -> int:
    size = 1 + len(name.encode())
    if isinstance(value, str | float):
        return size + 5 + len(str(value).encode())
    if isinstance(value, bool):
        return size + 2
    if value is None:
        return size + 1
    return size + 9


def read_timestamp(value: object) -> datetime | None:
    """Convert a message's timestamp, in seconds or milliseconds since 1970, to a datetime.

    Return None if it is missing or invalid, because that is no reason to refuse the message.
    """
    if not isinstance(value, int) or isinstance(value, bool):
        return None
    try:
        # AMQP specifies seconds, but many producers send milliseconds.
        if value >= _LAST_SECOND:
            return datetime.fromtimestamp(value / 1000, UTC)
        return datetime.fromtimestamp(value, UTC)
    except OverflowError, ValueError, OSError:
        return None
