"""Convert messages to and from CloudEvents. This module performs no I/O.

The format is CloudEvents 1.0.2 with the partitioning, sequence and distributed tracing extensions.
In binary mode, each attribute is sent as a prefixed header. In structured mode, the whole event is
one JSON object.

Writing is strict and reading is tolerant. The reader accepts the prefixes of all protocol bindings,
and converts numbers, bytes and dates back to text. Invalid input raises ``MalformedMessage``, which
names the invalid part but never includes its value.
"""

from __future__ import annotations

import base64
import binascii
import json
import math
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final
from urllib.parse import quote

from django_outbox.context import fitted
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import (
    JSON_CONTENT_TYPE,
    JSON_DECODER,
    HeaderValue,
    Message,
    event_identity,
    json_fault,
)

SPECVERSION: Final = "1.0"
#: The content types of an event in structured mode. JSON is assumed if there is no suffix.
STRUCTURED_CONTENT_TYPES: Final = ("application/cloudevents+json", "application/cloudevents")
BATCH_CONTENT_TYPE: Final = "application/cloudevents-batch"
#: The JSON text that is used as the payload if a received event has no data.
NO_DATA: Final = "null"
#: The accepted prefixes of attribute headers. The first one is used for writing. Prefixes are
#: case-insensitive, because events that passed through HTTP have headers such as ``Ce-Id``.
PREFIXES: Final = ("ce-", "ce_", "cloudEvents_", "cloudEvents:")
#: These are sent as headers without a prefix, because OpenTelemetry looks for them there.
TRACE_HEADERS: Final = ("traceparent", "tracestate")
#: Every attribute that ``attributes_of`` writes.
ATTRIBUTES: Final = (
    "specversion",
    "id",
    "source",
    "type",
    "schemaversion",
    "dataschema",
    "time",
    "subject",
    "partitionkey",
    "aggregatetype",
    "sequence",
    "correlationid",
    "causationid",
)

#: The attribute in which Debezium sends the caller's headers as one JSON object. Debezium's event
#: router can only create one header for each table column.
PACKED_HEADERS: Final = "headers"

#: Collects the errors of optional attributes, by name, for a caller that can do without them.
type Unusable = dict[str, MalformedMessage]

_REQUIRED: Final = ("specversion", "id", "source", "type")
#: The attributes without which an event can be neither identified nor kept in order.
_ESSENTIAL: Final = frozenset({*_REQUIRED, "subject", "aggregatetype"})
#: The longest topic that the tables can store. A longer topic could not be recorded in the inbox.
_LONGEST_TYPE: Final = 255
#: The attributes that a handler may copy into the events it enqueues, with the maximum length that
#: the tables can store. Unsuitable values are adjusted by ``context.fitted``, not refused.
_FORWARDABLE: Final = {
    "subject": 255,
    "aggregatetype": 100,
    "correlationid": 255,
    "causationid": 255,
}
_ATTRIBUTE = re.compile(r"[a-z0-9]+\Z")
_SEQUENCE = re.compile(r"-?0{0,99}[0-9]{1,19}\Z", re.ASCII)
_VERSION = re.compile(r"[0-9]{1,5}\Z", re.ASCII)
_LEAP_SECOND = re.compile(r"(?<=[T ][0-9]{2}:[0-9]{2}:)60")
_SPACE = re.compile(r"[ \t\n\r]*")
_SURROGATE = re.compile("[\ud800-\udfff]")
#: The attributes that are read. The names of other attributes never appear in an error.
_READ: Final = frozenset(ATTRIBUTES)
#: The content encodings with which producers label Unicode text or an unencoded body.
_UNICODE: Final = frozenset(
    {"", "utf-8", "utf8", "ascii", "us-ascii", "identity", "binary", "7bit", "8bit", "utf-16"}
)
#: Maps the header names that this library writes to their attribute names.
_AS_WRITTEN: Final = {f"{PREFIXES[0]}{name}": name for name in ATTRIBUTES}


def attributes_of(message: Message) -> dict[str, str]:
    """Return the CloudEvents attributes of a message as strings, keyed by unprefixed name.

    ``datacontenttype`` is not included, because binary mode sends it as the transport's content
    type.
    """
    return {**shared_attributes(*sharing(message)), **own_attributes(message)}


#: A function that returns a message's source, topic, schema version and aggregate type, which are
#: the arguments of ``shared_attributes``.
sharing = attrgetter("source", "topic", "schema_version", "aggregate_type")


@lru_cache(maxsize=1024)
def shared_attributes(
    source: str, topic: str, schema_version: int, aggregate_type: str
) -> Mapping[str, str]:
    """Return the CloudEvents attributes that depend only on these arguments, keyed by unprefixed name.

    The result is cached, because many messages share it.
    """
    attributes = {
        "specversion": SPECVERSION,
        "source": source or "/",
        "type": topic,
        "schemaversion": str(schema_version),
        "dataschema": dataschema(topic, schema_version),
    }
    if aggregate_type:
        attributes["aggregatetype"] = aggregate_type
    return attributes


def own_attributes(message: Message) -> dict[str, str]:
    """Return the attributes that differ from message to message, such as the id and the time."""
    attributes = {"id": message.event_id or str(message.id)}
    if message.created_at is not None:
        attributes["time"] = _rfc3339(message.created_at)
    if message.aggregate_id:
        attributes["subject"] = message.aggregate_id
        attributes["partitionkey"] = message.aggregate_id
    if message.sequence is not None:
        attributes["sequence"] = sequence_text(message.sequence)
    if message.correlation_id:
        attributes["correlationid"] = message.correlation_id
    if message.causation_id:
        attributes["causationid"] = message.causation_id
    return attributes


def sequence_text(sequence: int) -> str:
    """Pad a sequence number with zeros to 19 digits, so that numbers from 0 up sort correctly as text."""
    return f"{sequence:019d}" if sequence >= 0 else f"-{-sequence:019d}"


@lru_cache(maxsize=1024)
def dataschema(topic: str, version: int) -> str:
    """Return the URI that identifies the payload's schema for this topic and version."""
    return f"urn:django-outbox:schema:{quote(topic, safe='.-_~')}:{version}"


def message_from(
    attributes: Mapping[str, object],
    body: str,
    headers: Mapping[str, HeaderValue] | None = None,
    *,
    attempt: int = 1,
    unusable: Unusable | None = None,
) -> Message:
    """Build a ``Message`` from unprefixed CloudEvents attributes and a body.

    Unknown and empty attributes are ignored. If ``unusable`` is given, so are invalid optional ones,
    and their errors are added to it.

    :raises MalformedMessage: If a required attribute is missing or an attribute is invalid.
    """
    texts: dict[str, str] = {}
    for name, value in attributes.items():
        if name in _READ and value is not None and value != "":
            if type(value) is str and value.isascii() and "\0" not in value:
                texts[name] = value  # This usual case saves a function call.
            else:
                try:
                    texts[name] = _text(name, value)
                except MalformedMessage as error:
                    if unusable is None or name in _ESSENTIAL:
                        raise
                    unusable[name] = error
    version = texts.get("specversion", SPECVERSION)
    if version.partition(".")[0] != "1":
        raise MalformedMessage("specversion", "is not 1.x")
    all_headers = dict(headers or {})
    for name in TRACE_HEADERS:
        trace = attributes.get(name)
        # A valid trace header is printable. An invalid one is ignored instead of failing the
        # message.
        if trace and isinstance(trace, str) and trace.isprintable():
            all_headers.setdefault(name, trace)
    source = texts.get("source", "")
    event_id = texts.get("id", "")
    if not event_id:
        raise MalformedMessage("id", "is missing")
    message_id = event_identity(source, event_id)
    if message_id.int == 0:
        raise MalformedMessage("id", "is the nil UUID")
    return Message(
        id=message_id,
        topic=_topic(texts),
        body=body,
        headers=all_headers,
        schema_version=_version(texts.get("schemaversion"), unusable),
        aggregate_type=_fitted_attribute(texts, "aggregatetype"),
        aggregate_id=_fitted_attribute(texts, "subject"),
        sequence=_optional(_sequence, texts.get("sequence"), unusable),
        correlation_id=_fitted_attribute(texts, "correlationid"),
        causation_id=_fitted_attribute(texts, "causationid"),
        source=source,
        created_at=_optional(_time, texts.get("time"), unusable),
        attempt=attempt,
        event_id=event_id,
    )


def _version(text: str | None, unusable: Unusable | None) -> int:
    version = _optional(_schema_version, text, unusable)
    if text and unusable and "schemaversion" in unusable:
        # An event type that is deployed later must not take "2.0.0" or "v2" for version 1.
        return _optional(_schema_version, text.removeprefix("v").partition(".")[0], {})
    return version


def _optional[Value](
    parse: Callable[[str | None], Value], text: str | None, unusable: Unusable | None
) -> Value:
    try:
        return parse(text)
    except MalformedMessage as error:
        if unusable is None:
            raise
        unusable[error.part] = error
        return parse(None)


def read_event(
    attributes: Mapping[str, object],
    headers: Mapping[str, HeaderValue],
    body: bytes,
    content_type: object = None,
    content_encoding: object = None,
    *,
    attempt: int = 1,
    unusable: Unusable | None = None,
) -> Message:
    """Build a ``Message`` from a received CloudEvent in either binary or structured mode.

    If ``content_type`` says that the mode is structured, the whole event is read from ``body`` and
    ``attributes`` is ignored. Otherwise ``attributes`` holds the event's unprefixed attributes, and
    ``body`` is the payload, which is not parsed. ``headers`` holds the custom headers.

    :raises MalformedMessage: If a part of the event is invalid. The error names that part.
    """
    text = _body_text(body, content_encoding)
    if content_type != JSON_CONTENT_TYPE:
        bare_type = media_type(str(content_type or ""))
        if bare_type.startswith(BATCH_CONTENT_TYPE):
            raise MalformedMessage(
                "content_type", "is a batch of CloudEvents; send each event separately"
            )
        if bare_type in STRUCTURED_CONTENT_TYPES:
            return parse_structured(text, headers, attempt=attempt, unusable=unusable)
        if text and not is_json(content_type):
            raise MalformedMessage("content_type", "is not JSON")
    return message_from(attributes, text or NO_DATA, headers, attempt=attempt, unusable=unusable)


def is_unlabelled_event(body: bytes, content_type: object, content_encoding: object) -> bool:
    """Return whether the body is a whole CloudEvent, although its content type is plain JSON or missing."""
    if media_type(str(content_type or "")) not in ("", JSON_CONTENT_TYPE, "text/json"):
        return False
    try:
        text = _body_text(body, content_encoding)
        event = json.loads(text) if '"specversion"' in text else None
    except MalformedMessage, ValueError, RecursionError:
        return False
    return is_envelope(event)


def is_envelope(value: object) -> bool:
    """Return whether a parsed JSON value has the required attributes of a CloudEvent."""
    return isinstance(value, dict) and all(value.get(name) not in (None, "") for name in _REQUIRED)


def _body_text(body: bytes, encoding: object) -> str:
    if str(encoding or "").strip().lower().replace("_", "-") not in _UNICODE:
        raise MalformedMessage("content_encoding", "is not UTF-8")
    try:
        # Clients on Windows write a byte order mark, and some of them write UTF-16.
        return body.decode(json.detect_encoding(body))
    except UnicodeDecodeError:
        raise MalformedMessage("body", "is not UTF-8") from None


def split_headers(
    headers: Mapping[Any, object],
) -> tuple[dict[str, object], dict[str, object]]:
    """Split received headers into unprefixed CloudEvents attributes and all other headers.

    If an attribute appears under several prefixes, the earliest prefix in ``PREFIXES`` wins.
    Headers that Debezium packed into one JSON object are unpacked and returned with the other
    headers.
    """
    attributes: dict[str, object] = {}
    ranks: dict[str, int] = {}  # only for attributes with a non-default prefix
    others: dict[str, object] = {}
    for name, value in headers.items():
        if name in _AS_WRITTEN and not ranks:
            attributes[_AS_WRITTEN[name]] = value
        elif isinstance(name, str):  # names that are not UTF-8 are ignored
            rank, attribute = _attribute(name)
            if attribute is None:
                others[name] = value
            elif attribute not in attributes or rank < ranks.get(attribute, 0):
                attributes[attribute] = value
                ranks[attribute] = rank
    if PACKED_HEADERS in attributes:
        others = _unpacked(attributes.pop(PACKED_HEADERS)) | others
    return attributes, others


def _unpacked(headers: object) -> dict[str, object]:
    if not isinstance(headers, str | bytes):
        return {}
    try:
        unpacked = json.loads(headers)
    except ValueError, RecursionError:
        return {}  # another producer uses this attribute name for something else
    return unpacked if isinstance(unpacked, dict) else {}


def header_value(value: object) -> HeaderValue:
    """Convert a received header value to a type that a ``Message`` can store.

    :raises TypeError: If the value cannot be converted.
    """
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, str):
        # A handler may forward its headers, but databases and other transports refuse NUL
        # characters and unpaired surrogates.
        return fitted(value) if "\0" in value or _SURROGATE.search(value) else value
    if isinstance(value, int):
        return int(value)
    if isinstance(value, float):
        return value
    return _plain_text(value)


def structured_text(message: Message) -> str:
    """Return the message as a CloudEvent in structured mode, which is one JSON object.

    The payload's stored text is included unchanged. The object contains the trace context, but not
    the caller's custom headers, which are sent as transport headers.
    """
    event: dict[str, HeaderValue] = {**attributes_of(message), "datacontenttype": JSON_CONTENT_TYPE}
    event |= {name: message.headers[name] for name in TRACE_HEADERS if message.headers.get(name)}
    unclosed = json.dumps(event, ensure_ascii=False, separators=(",", ":"))[:-1]
    return f'{unclosed},"data":{message.body}}}'


def message_from_structured(
    event: object,
    headers: Mapping[str, HeaderValue] | None = None,
    *,
    attempt: int = 1,
    unusable: Unusable | None = None,
) -> Message:
    """Build a ``Message`` from a structured CloudEvent that has already been parsed from JSON.

    :raises MalformedMessage: If an attribute is missing or invalid, or the data is not JSON.
    """
    if not isinstance(event, Mapping):
        raise MalformedMessage("event", "is not a JSON object")
    return _from_event(event, _data(event), headers, attempt, unusable)


def _from_event(
    event: Mapping[str, Any],
    data: str,
    headers: Mapping[str, HeaderValue] | None,
    attempt: int,
    unusable: Unusable | None,
) -> Message:
    if data != NO_DATA and not is_json(event.get("datacontenttype")):
        raise MalformedMessage("datacontenttype", "is not JSON")
    return message_from(event, data, headers, attempt=attempt, unusable=unusable)


def parse_structured(
    text: str,
    headers: Mapping[str, HeaderValue] | None = None,
    *,
    attempt: int = 1,
    unusable: Unusable | None = None,
) -> Message:
    """Build a ``Message`` from the JSON text of a structured CloudEvent.

    The text of ``data`` becomes the body unchanged.
    """
    try:
        fields = _parse_fields(text)
    except (ValueError, RecursionError) as error:
        raise MalformedMessage("body", json_fault(error)) from None
    event = {name: value for name, (value, _) in fields.items()}
    if event.get("data") is None:
        data = _data(event)
    else:
        _, data = fields["data"]
    return _from_event(event, data, headers, attempt, unusable)


def _parse_fields(text: str) -> dict[str, tuple[Any, str]]:
    """Parse a JSON object, and return both the value and the original text of each field.

    The text is needed because a JSON number can have more digits than a float.

    :raises ValueError: If the text is not JSON.
    :raises MalformedMessage: If the text is JSON but not an object.
    """
    at = _after_space(text, 0)
    if text[at : at + 1] != "{":
        JSON_DECODER.decode(text)
        raise MalformedMessage("event", "is not a JSON object")
    fields: dict[str, tuple[Any, str]] = {}
    at = _after_space(text, at + 1)
    while text[at : at + 1] != "}" or fields:
        name, at = JSON_DECODER.raw_decode(text, at)
        at = _after_space(text, at)
        if not isinstance(name, str) or text[at : at + 1] != ":":
            raise ValueError("no name and colon")
        start = _after_space(text, at + 1)
        value, end = JSON_DECODER.raw_decode(text, start)
        fields[name] = value, text[start:end]
        at = _after_space(text, end)
        if text[at : at + 1] == "}":
            break
        if text[at : at + 1] != ",":
            raise ValueError("no comma")
        at = _after_space(text, at + 1)
    if _after_space(text, at + 1) != len(text):
        raise ValueError("more than one value")
    return fields


def _after_space(text: str, at: int) -> int:
    match = _SPACE.match(text, at)
    return match.end() if match else at


def is_json(content_type: object) -> bool:
    """Return whether the content type is JSON. A missing content type counts as JSON."""
    if content_type is None or content_type in ("", JSON_CONTENT_TYPE):
        return True
    if not isinstance(content_type, str):
        return False
    bare_type = media_type(content_type)
    return bare_type in {JSON_CONTENT_TYPE, "text/json"} or bare_type.endswith("+json")


def media_type(content_type: str) -> str:
    """Return the content type in lower case and without its parameters."""
    return content_type.partition(";")[0].strip().lower()


def _attribute(name: str) -> tuple[int, str | None]:
    # Kafka and Celery allow names of any length, and the cache would keep them.
    if len(name) > _LONGEST_CACHED_NAME:
        return _read_attribute(name)
    return _cached_attribute(name)


def _read_attribute(name: str) -> tuple[int, str | None]:
    name = name.lower()
    for rank, prefix in enumerate(PREFIXES):
        if name.startswith(prefix.lower()) and _ATTRIBUTE.match(name, len(prefix)):
            return rank, name[len(prefix) :]
    return 0, None


_LONGEST_CACHED_NAME = 255
_cached_attribute = lru_cache(maxsize=1024)(_read_attribute)


def _data(event: Mapping[str, Any]) -> str:
    data = event.get("data")
    encoded = event.get("data_base64")
    if data is not None or encoded is None:  # null is treated as missing
        return payload_text("data", data)
    try:
        return base64.b64decode(encoded, validate=True).decode("utf-8-sig") or NO_DATA
    except TypeError, ValueError, binascii.Error:
        raise MalformedMessage("data_base64", "is not UTF-8 text in base64") from None


def payload_text(part: str, payload: object, encoder: type[json.JSONEncoder] | None = None) -> str:
    """Return the JSON text of a payload that a transport has already parsed.

    Celery decodes UUIDs, decimals and times to objects, which need an ``encoder``.

    :raises MalformedMessage: If the payload cannot be written as JSON. ``part`` is the name that
        the error uses for the payload.
    """
    try:
        text = json.dumps(
            payload, cls=encoder, ensure_ascii=False, separators=(",", ":"), allow_nan=False
        )
    except ValueError:
        raise MalformedMessage(part, "is not JSON: it contains NaN or Infinity") from None
    except TypeError, RecursionError:
        raise MalformedMessage(part, "is not JSON") from None
    # An unpaired surrogate cannot be encoded as UTF-8, so write it as a JSON escape again.
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


def _text(name: str, value: object) -> str:
    if name in _FORWARDABLE and isinstance(value, (bytes, bytearray)):
        return value.decode(errors="backslashreplace")  # some clients send binary ids
    try:
        text = _plain_text(value)
    except TypeError as error:
        raise MalformedMessage(name, f"is of type {error}") from None
    if name in _FORWARDABLE:
        return text
    if "\0" in text:
        raise MalformedMessage(name, "contains a NUL character")
    if _SURROGATE.search(text):
        # JSON can escape unpaired surrogates, but databases and other transports refuse them.
        raise MalformedMessage(name, "contains a lone surrogate, which is not valid Unicode")
    return text


def _plain_text(value: object) -> str:
    """Convert a value to text as the CloudEvents type system specifies."""
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        return str(int(value))
    if isinstance(value, Decimal):
        return str(value)
    if isinstance(value, float) and math.isfinite(value):
        # Go and JavaScript clients send integers as floats.
        return str(int(value)) if value.is_integer() and abs(value) < 2**53 else repr(value)
    if isinstance(value, datetime):
        return _rfc3339(value)
    if isinstance(value, (bytes, bytearray)):
        try:
            return value.decode()
        except UnicodeDecodeError:
            raise TypeError("bytes, and not UTF-8") from None
    raise TypeError(type(value).__name__)


def _rfc3339(time: datetime) -> str:
    aware = time if time.tzinfo is not None else time.replace(tzinfo=UTC)
    return aware.astimezone(UTC).isoformat().removesuffix("+00:00") + "Z"


def _topic(texts: Mapping[str, str]) -> str:
    text = texts.get("type", "")
    if not text:
        raise MalformedMessage("type", "is missing")
    if len(text) > _LONGEST_TYPE:
        raise MalformedMessage("type", f"is longer than {_LONGEST_TYPE} characters")
    return text


def _fitted_attribute(texts: Mapping[str, str], name: str) -> str:
    text = texts.get(name, "")
    return fitted(text, _FORWARDABLE[name]) if text else ""


@lru_cache(maxsize=64)
def _schema_version(text: str | None) -> int:
    if text is None:
        return 1
    if not _VERSION.match(text) or not 1 <= int(text) <= 32_767:
        raise MalformedMessage("schemaversion", "is not a number from 1 to 32,767")
    return int(text)


def _sequence(text: str | None) -> int | None:
    if text is None:
        return None
    if not _SEQUENCE.match(text) or not -(2**63) <= int(text) < 2**63:
        raise MalformedMessage("sequence", "is not a 64-bit number")
    return int(text)


def _time(text: str | None) -> datetime | None:
    if text is None:
        return None
    written = text.upper()  # RFC 3339 allows "t" and "z"
    last = _LEAP_SECOND.sub("59", written)
    try:
        time = datetime.fromisoformat(last)
        # Python cannot represent a leap second, so use the start of the next second.
        if last != written:
            time += timedelta(seconds=1)
    except ValueError, OverflowError:
        raise MalformedMessage("time", "is not an RFC 3339 time") from None
    if time.tzinfo is None:
        raise MalformedMessage("time", "has no offset from UTC")
    return time
