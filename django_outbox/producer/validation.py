"""Check that an event's topic, ids, headers and payload work with every database and broker.

The checks run in the caller's transaction, before anything is written.
"""

from __future__ import annotations

import difflib
import json
import math
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Any
from uuid import UUID

from django.conf import settings
from django.core.exceptions import ValidationError
from django.db.models import IntegerField, Model, UUIDField
from django.utils import timezone
from django.utils.datastructures import MultiValueDict

from django_outbox.conf import outbox_settings
from django_outbox.context import current_context
from django_outbox.databases.row_locks import table_of
from django_outbox.encryption.wrapper import WRAPPER
from django_outbox.event_types.adapters import field_values, unprotected_field
from django_outbox.event_types.nested_models import is_model, is_secret, nested_instances
from django_outbox.event_types.registry import (
    EventType,
    all_event_types,
    event_types_of,
    find_event_type,
    latest_version,
    marking_event_types,
)
from django_outbox.event_types.schemas import member_at, unescape_step
from django_outbox.event_types.sealed_member import SealedMember
from django_outbox.event_types.sensitive_fields import Mark
from django_outbox.event_types.sizes import SizeEstimate, TooDeep
from django_outbox.event_types.undeclared_fields import is_meant, undeclared_fields
from django_outbox.event_types.untyped_topics import personal_fields
from django_outbox.exceptions import (
    InvalidHeader,
    InvalidIdentifier,
    InvalidMessageId,
    InvalidPayload,
    InvalidPriority,
    InvalidSchedule,
    InvalidSchemaVersion,
    InvalidSequence,
    InvalidTopic,
    MessageTooLarge,
    UnknownTopic,
)
from django_outbox.foundation.libraries.json_encoder import ExactJSONEncoder
from django_outbox.messages import HIGHEST_PRIORITY, PRIORITY_HEADER, HeaderValue
from django_outbox.messages.amqp import HEADERS_BYTES, SHORT_STRING_BYTES, headers_problem
from django_outbox.messages.routing import DJANGO_TASKS, form_problem

# The arguments of ``enqueue``.
#
# Each function takes the caller's value and returns the value to store, or raises the field's
# subclass of ``RefusedMessage``. The error names the field and the rule, but never the value.

#: The object that an event is about: a saved model instance, or a (type, id) pair.
type Aggregate = Model | tuple[str, str | int | UUID] | None

AGGREGATE_TYPE_LENGTH = 100
#: A longer delay is probably a mistake, such as milliseconds instead of seconds or ``datetime.max``.
LONGEST_DELAY = timedelta(days=36_525)
_EARLIEST = datetime(1970, 1, 1, tzinfo=UTC)
_LARGEST_SEQUENCE = 2**63 - 1
_LARGEST_VERSION = 2**15 - 1
_NIL = UUID(int=0)

# CloudEvents 1.0 allows no control characters in strings.
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def _is_in_handler() -> bool:
    """Return whether a handler is running, which may be forwarding another service's values."""
    return current_context().consumer != ""


def topic_of(topic: object) -> str:
    """Return the topic as a plain string.

    Raise ``InvalidTopic`` unless it consists of words separated by dots and has at most 255 bytes.
    """
    if not isinstance(topic, str):
        raise InvalidTopic("…", "topic", f"must be a string, not {type(topic).__name__}.")
    plain = _exact_text(topic)
    is_short = len(plain) <= SHORT_STRING_BYTES  # Only short topics may enter the cache.
    problem = _topic_problem(plain) if is_short else _too_long(plain)
    if problem is not None:
        shown = plain if is_short and plain.isprintable() else "…"
        raise InvalidTopic(shown, "topic", problem)
    return plain


@lru_cache(maxsize=4096)
def _topic_problem(topic: str) -> str | None:
    return form_problem(topic) or _too_long(topic)


def topic_of_class(kind: type[Any]) -> str:
    """Return the topic for which this event class is registered.

    Raise ``UnknownTopic`` if there is none, and ``InvalidTopic`` if there are several.
    """
    topics = sorted({event_type.topic for event_type in event_types_of(kind)})
    if len(topics) == 1:
        return topics[0]
    if topics:
        raise InvalidTopic(
            "…",
            "topic",
            f"{kind.__name__} is registered for several topics ({', '.join(topics)}). Pass the topic"
            " before the instance.",
        )
    if issubclass(kind, type):
        raise InvalidTopic("…", "topic", "is a class. Pass an instance of it.")
    raise UnknownTopic(
        "…",
        "topic",
        f"{kind.__name__} is not registered as an event type. Decorate it with @event_type in an app's"
        " events.py, or pass a topic and a payload.",
    )


def default_version(topic: str, kind: type[Any]) -> int:
    """Return the schema version for which this class is registered under the topic, or else 1."""
    for event_type in event_types_of(kind):
        if event_type.topic == topic:
            return event_type.version
    return 1


def check_class(topic: str, version: int, kind: type[Any]) -> None:
    """Check that the payload's class ``kind`` is registered for this topic and version.

    Raise ``InvalidTopic`` or ``InvalidSchemaVersion`` if it is registered only for another topic or
    version. A class that is not registered as an event type at all is accepted.
    """
    event_types = event_types_of(kind)
    if not event_types:
        return
    versions = [event_type.version for event_type in event_types if event_type.topic == topic]
    if version in versions:
        return
    if versions:
        raise InvalidSchemaVersion(
            topic,
            "schema_version",
            f"is {version}, but {kind.__name__} is version {versions[0]}. Leave schema_version out,"
            f" or pass an instance of the class of version {version}.",
        )
    raise InvalidTopic(
        topic,
        "topic",
        f"{kind.__name__} is the event type of {event_types[0].topic!r}. Leave the topic out, or register the"
        " class for this topic as well.",
    )


def schema_version_of(topic: str, version: int) -> int:
    """Return the version if it is an integer from 1 to 32,767, or raise ``InvalidSchemaVersion``."""
    if not _is_integer(version) or not 1 <= version <= _LARGEST_VERSION:
        raise InvalidSchemaVersion(
            topic, "schema_version", f"must be a whole number from 1 to {_LARGEST_VERSION:,}."
        )
    return version


def message_id_of(topic: str, message_id: UUID | str) -> UUID:
    """Return the caller's message id as a UUID.

    Raise ``InvalidMessageId``, which names ``topic``, if the id is not a UUID or is the nil UUID.
    """
    try:
        parsed = message_id if isinstance(message_id, UUID) else UUID(message_id)
    except ValueError, TypeError, AttributeError:
        parsed = None
    if parsed is None:
        raise InvalidMessageId(
            topic, "message_id", "must be a UUID, or a string that contains one."
        )
    if parsed == _NIL:
        raise InvalidMessageId(
            topic, "message_id", "must not be the nil UUID. Omit it to get a new id."
        )
    return parsed


def aggregate_of(topic: str, aggregate: Aggregate) -> tuple[str, str]:
    """Return the aggregate's type and id as strings. Both are empty if ``aggregate`` is None.

    The type of a model instance is its label, such as ``billing.invoice``. Raise
    ``InvalidIdentifier``, which names ``topic``, if the aggregate is invalid or not saved.
    """
    if aggregate is None:
        return "", ""
    if isinstance(aggregate, Model):
        aggregate_type, aggregate_id = _of_instance(topic, aggregate)
    elif isinstance(aggregate, tuple) and len(aggregate) == 2:
        aggregate_type, aggregate_id = aggregate
    else:
        raise InvalidIdentifier(
            topic, "aggregate", "must be a model instance or a pair: (type, id)."
        )
    type_text = identifier_of(topic, "aggregate type", aggregate_type)
    if len(type_text) > AGGREGATE_TYPE_LENGTH:
        raise InvalidIdentifier(
            topic, "aggregate type", f"may have at most {AGGREGATE_TYPE_LENGTH} characters."
        )
    id_text = identifier_of(topic, "aggregate id", aggregate_id)
    if type_text and id_text:
        return type_text, id_text
    # A handler may forward another service's event, which can have an id without a type, or neither.
    if type_text or not _is_in_handler():
        raise InvalidIdentifier(
            topic,
            "aggregate",
            "type and id must not be empty. Omit aggregate if order does not matter.",
        )
    return type_text, id_text


def _of_instance(topic: str, instance: Model) -> tuple[str, Any]:
    if instance.pk is None and not instance._state.adding:
        raise InvalidIdentifier(
            topic,
            "aggregate",
            "has no primary key any more, probably because it was deleted. Enqueue the event before"
            " you call delete(), in the same transaction.",
        )
    if instance.pk is None:
        raise InvalidIdentifier(
            topic, "aggregate", "has no primary key yet: save it before you enqueue its event."
        )
    # One row is one aggregate, whether it is loaded as a proxy, a parent or a child, and however its
    # key was spelt.
    field = table_of(instance.__class__).field
    pk = instance.pk
    if isinstance(pk, str) and isinstance(field, UUIDField | IntegerField):
        with suppress(ValidationError):
            pk = field.to_python(pk)
    return field.model._meta.label_lower, pk


def _is_object_id(value: object) -> bool:
    """Return whether the value is a MongoDB ``ObjectId``, without importing ``bson``."""
    return isinstance(value, getattr(sys.modules.get("bson"), "ObjectId", ()))


def identifier_of(topic: str, field: str, value: str | int | UUID) -> str:
    """Return an id, such as an aggregate id or a correlation id, as a string.

    Raise ``InvalidIdentifier`` if it has an unsupported type, more than 255 bytes or control
    characters. ``topic`` and ``field`` are used only in that error.
    """
    if isinstance(value, str):
        text = _exact_text(value)
    elif _is_integer(value) or isinstance(value, UUID) or _is_object_id(value):
        text = str(value)
    else:
        kind = type(value).__name__
        raise InvalidIdentifier(
            topic,
            field,
            f"must be a string, a whole number or a UUID, not {kind}. Convert it to a string. For"
            " a model with another kind of primary key, pass aggregate=(type, id).",
        )
    if len(text) <= SHORT_STRING_BYTES and text.isascii() and text.isprintable():
        return text
    if _CONTROL.search(text, 0, SHORT_STRING_BYTES):
        raise InvalidIdentifier(topic, field, "must not contain control characters.")
    problem = _too_long(text)
    if problem is not None:
        raise InvalidIdentifier(topic, field, problem)
    return text


def sequence_of(topic: str, sequence: int | None) -> int | None:
    """Return the sequence if it is None or an integer from 0 to 2^63 - 1, or raise ``InvalidSequence``.

    While a handler runs, a negative number is accepted too, because the handler may be forwarding
    it.
    """
    if sequence is None:
        return None
    smallest = -_LARGEST_SEQUENCE if _is_in_handler() else 0
    if not _is_integer(sequence) or not smallest <= sequence <= _LARGEST_SEQUENCE:
        raise InvalidSequence(topic, "sequence", "must be a whole number from 0 to 2^63 - 1.")
    return int(sequence)


def with_priority(
    topic: str, headers: Mapping[str, HeaderValue] | None, priority: int
) -> Mapping[str, HeaderValue] | None:
    """Return the headers with that of the priority, unless it is 0, or raise ``InvalidPriority``."""
    if not _is_integer(priority) or abs(priority) > HIGHEST_PRIORITY:
        reason = "must be a whole number from -100 to 100. Higher numbers are handled first."
        raise InvalidPriority(topic, "priority", reason)
    if not priority:
        return headers
    own_headers, _ = headers_of(topic, headers)
    return {**own_headers, PRIORITY_HEADER: int(priority)}


def headers_of(
    topic: str, headers: Mapping[str, HeaderValue] | None
) -> tuple[dict[str, HeaderValue], str]:
    """Return a validated copy of the caller's headers, and its JSON text.

    Floats are converted to strings, because AMQP clients truncate them. They are not refused, so
    that a handler can forward the headers of a message that it received. Raise ``InvalidHeader``,
    which names ``topic``, if the headers cannot be sent.
    """
    if not headers:
        return {}, "{}"
    if not isinstance(headers, Mapping):
        raise InvalidHeader(topic, "headers", "must be a dict of names and plain values.")
    if len(headers) > HEADERS_BYTES:
        reason = (
            f"there are {len(headers):,} headers, but their total size is limited to"
            f" {HEADERS_BYTES:,} bytes."
        )
        raise InvalidHeader(topic, "headers", reason)
    copied: dict[str, HeaderValue] = {}
    for name, value in headers.items():
        if isinstance(value, float):
            copied[name] = str(value)
        else:
            copied[name] = value
    problem = headers_problem(copied)
    if problem is not None:
        raise InvalidHeader(topic, "headers", f"{problem}.")
    return copied, json.dumps(copied, ensure_ascii=False)


def due_of(
    topic: str, available_at: datetime | None, delay: timedelta | float | None
) -> tuple[datetime | None, timedelta]:
    """Validate the scheduling arguments of ``enqueue``, and return ``(available_at, delay)``.

    An argument that was not given is returned as None or as a zero delay, respectively. Raise
    ``InvalidSchedule``, which names ``topic``, if both are given or one is invalid.
    """
    if available_at is None and delay is None:
        return None, timedelta(0)
    if available_at is not None and delay is not None:
        raise InvalidSchedule(
            topic, "available_at", "cannot be combined with delay. Pass only one of them."
        )
    if available_at is not None:
        return _time_of(topic, available_at), timedelta(0)
    return None, _delay_of(topic, delay)


def _time_of(topic: str, available_at: datetime) -> datetime:
    is_naive = isinstance(available_at, datetime) and timezone.is_naive(available_at)
    if is_naive and not settings.USE_TZ:  # Like Django's fields, assume the default time zone.
        available_at = timezone.make_aware(available_at, timezone.get_default_timezone())
    elif is_naive or not isinstance(available_at, datetime):
        raise InvalidSchedule(
            topic, "available_at", "must be a datetime with a time zone, such as timezone.now()."
        )
    # Compare without converting, because datetime.max overflows in a time zone west of UTC.
    latest = datetime.now(UTC) + LONGEST_DELAY
    if not _EARLIEST <= available_at <= latest:
        raise InvalidSchedule(
            topic, "available_at", "must be after 1970 and at most a hundred years ahead."
        )
    return available_at


def _delay_of(topic: str, delay: timedelta | float | None) -> timedelta:
    longest = LONGEST_DELAY.total_seconds()
    if isinstance(delay, timedelta) and timedelta(0) <= delay <= LONGEST_DELAY:
        return delay
    # NaN fails both comparisons, so it is refused too.
    if isinstance(delay, int | float) and not isinstance(delay, bool) and 0 <= delay <= longest:
        return timedelta(seconds=delay)
    raise InvalidSchedule(
        topic,
        "delay",
        "must be a timedelta or a number of seconds, not negative and at most a hundred years.",
    )


def _exact_text(text: str) -> str:
    # A member of a str Enum is a string, but str() and some drivers write its name.
    return text if type(text) is str else str.__str__(text)


def _is_integer(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _too_long(text: str) -> str | None:
    try:
        size = byte_length(text)
    except UnicodeEncodeError:
        size = None
    if size is None:
        return "must be valid Unicode, but it contains half of a surrogate pair."
    if size > SHORT_STRING_BYTES:
        return f"is {size:,} bytes long; AMQP allows at most {SHORT_STRING_BYTES}."
    return None


# The payload.
#
# The limits are the same on every database, so a payload that works on SQLite also works in
# production. Errors name the path in the payload, but never a value. Error pages show local
# variables, so functions that hold a payload set ``__traceback_hide__``, which makes Django and
# Sentry hide their frames.

#: How deeply objects and lists may be nested. MariaDB allows 31 levels, and one of them is reserved
#: for the wrapper of an encrypted field.
MAX_DEPTH = 30

#: A payload of up to this many bytes is serialised even if it seems to be too large, so that the
#: error can give its exact size.
_ALWAYS_MEASURED = 4096

#: The topics without an event type that this package enqueues itself.
_OWN_PREFIXES = (f"{DJANGO_TASKS}.", "webhook-endpoint.")

_CONTAINERS = (dict, list, tuple)
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,39}")


def event_type_of(topic: str, schema_version: int) -> EventType | None:
    """Return the event type that is registered for this topic and version, or None if the topic has none.

    Raise ``InvalidSchemaVersion`` if only other versions of the topic are registered. With
    ``REQUIRE_EVENT_TYPES``, raise ``UnknownTopic`` instead of returning None, except for Django
    tasks.
    """
    event_type = find_event_type(topic, schema_version)
    if event_type is not None:
        return event_type
    newest = latest_version(topic)
    if newest is not None:
        # Without an event type for this version, personal fields would be sent in plaintext.
        raise InvalidSchemaVersion(
            topic,
            "schema_version",
            f"{schema_version} is not registered, but {newest} is. Pass enqueue(…,"
            f" schema_version={newest}), or register this version as well.",
        )
    if outbox_settings().require_event_types and not topic.startswith(f"{DJANGO_TASKS}."):
        topics = {registered.topic for registered in all_event_types()}
        close = difflib.get_close_matches(topic, topics, n=1)
        guess = f" Did you mean {close[0]!r}?" if close else ""
        raise UnknownTopic(
            topic,
            "topic",
            f"no event type is registered for version {schema_version}, and"
            f" OUTBOX['REQUIRE_EVENT_TYPES'] is on. Register one in an app's events.py.{guess}",
        )
    return None


def check_untyped_payload(topic: str, text: str) -> None:
    """Raise ``UnknownTopic`` if an event without an event type has a field that an event type marks."""
    __traceback_hide__ = True
    marking = marking_event_types()
    if not marking or topic.startswith(_OWN_PREFIXES):
        return
    for _, field, event_type in personal_fields(topic, text, marking):
        raise UnknownTopic(
            topic,
            "topic",
            f"has no event type, so {field} would be sent in plaintext, although the event type of"
            f" {event_type.topic!r} marks it as personal. If the topic is not misspelt, register it with"
            " @event_type, and mark its personal fields. If it has none, schema = {} is enough.",
        )


def check_annotations(event_type: EventType, given: Any, tree: Any) -> None:
    """Raise ``InvalidPayload`` if a class in the payload marks a field as personal but the event type does not.

    That field would otherwise be stored in plaintext. ``given`` is the caller's instance, and ``tree``
    is the payload, decoded from its JSON text.
    """
    __traceback_hide__ = True
    instances = list(nested_instances(given, tree))
    if type(given) is not event_type.definition:
        instances.insert(0, (given, tree, ""))
    for instance, value, pointer in instances:
        kind = type(instance)
        if is_secret(instance):
            _check_secret(event_type, instance.get_secret_value(), value, pointer)
        elif path := unprotected_field(kind, value, event_type.sensitive_fields.protect, pointer):
            name = event_type.definition.__name__
            advice = f"Mark it in {name}, or register {kind.__name__} as an event type of its own."
            if pointer:
                advice = (
                    f"In {name}, declare the field that holds it with the type {kind.__name__}."
                )
            raise InvalidPayload(
                event_type.topic,
                "payload",
                f"{kind.__name__} marks {path} as personal and the event type does not, so it would be"
                f" sent in plaintext. {advice}",
            )


def _check_secret(event_type: EventType, secret: Any, written: Any, pointer: str) -> None:
    """Refuse a serializer that writes a whole secret. It may write a part, such as the last digits."""
    __traceback_hide__ = True
    if isinstance(secret, bytes):
        secret = secret.decode(errors="replace")
    if secret and written == secret and not event_type.sensitive_fields.protect(pointer):
        path = "/".join(_shown(unescape_step(step)) for step in pointer.split("/")[1:])
        raise InvalidPayload(
            event_type.topic,
            "payload",
            f"a serializer writes the secret /{path}, so it would be sent in plaintext. Remove the"
            ' serializer, which enqueue() does not need, or mark the field with "x-gdpr-sensitive".',
        )


def check_declared(event_type: EventType, given: Any, tree: Any) -> None:
    """Raise ``InvalidPayload`` if a valid payload has an undeclared field, which may be a misspelt personal one."""
    __traceback_hide__ = True
    fields = event_type.sensitive_fields

    def may_add(value: Any) -> bool:
        """The event type's own model cannot misspell a field, but its serializer can copy one."""
        __traceback_hide__ = True
        if type(given) is not event_type.definition or not is_model(given):
            return False
        added = "\n".join(_texts_in(value))
        marked = [field.value for field in fields.members(tree, Mark.SENSITIVE)]
        return not any(text in added for text in _texts_in(marked) if len(text) > 2)

    for container, key in undeclared_fields(fields.root, tree, event_type.aliases, may_add):
        if key is None:
            raise InvalidPayload(
                event_type.topic,
                "payload",
                f"{container or 'it'} is not the array or object whose contents the schema marks, so it"
                ' would be sent in plaintext. If that is meant, list its type under "type".',
            )
        step = key if isinstance(key, int) else _shown(key)
        raise InvalidPayload(
            event_type.topic,
            "payload",
            f"{container}/{step} is not in the schema, so it would be sent in plaintext beside marked"
            " fields. Use the name or alias that the schema has, or declare the field in"
            f" {event_type.definition.__name__}. To allow any other field, give its object"
            ' "additionalProperties": True, or extra="allow" in pydantic.',
        )


def _texts_in(value: Any) -> list[str]:
    __traceback_hide__ = True
    if isinstance(value, dict):
        return _texts_in(list(value.values()))
    if isinstance(value, list):
        return [text for item in value for text in _texts_in(item)]
    return [] if value is None or isinstance(value, bool) else [str(value).casefold()]


def check_marked_elsewhere(event_type: EventType, text: str, tree: Any) -> None:
    """Raise ``InvalidPayload`` if a payload has an undeclared field that another event type or version marks."""
    __traceback_hide__ = True
    topic = event_type.topic
    if not (marking := marking_event_types()) or topic.startswith(_OWN_PREFIXES):
        return
    for pointer, field, other in personal_fields(topic, text, marking):
        is_other_version = other.topic == topic and other is not event_type
        if not is_meant(
            event_type.sensitive_fields.root, tree, pointer, must_declare=is_other_version
        ):
            raise InvalidPayload(
                topic,
                "payload",
                f"{field} is not in the schema of version {event_type.version} at this place, so it would"
                f" be sent in plaintext, although version {other.version} of {other.topic!r} marks it as"
                " personal. Check the topic and schema_version, or declare the field in"
                f" {event_type.definition.__name__}.",
            )


def check_payload(
    event_type: EventType, tree: Any, aggregate_id: str, sequence: int | None
) -> None:
    """Validate a payload against its event type. ``tree`` is the payload, decoded from JSON.

    Raise ``InvalidPayload`` if it does not match the schema. If the event type names a payload
    field as the aggregate id or the sequence, that field must equal ``aggregate_id`` or
    ``sequence``. Otherwise raise ``InvalidIdentifier`` or ``InvalidSequence``, respectively.
    """
    __traceback_hide__ = True
    topic = event_type.topic
    fields = event_type.sensitive_fields
    problems = [
        f"{field.shown} must not be sent at all" for field in fields.members(tree, Mark.FORBIDDEN)
    ]
    problems += map(str, event_type.clear.violations(tree))
    if problems:
        raise InvalidPayload(topic, "payload", "; ".join(problems) + ".")
    # If the payload contains the aggregate id or the sequence, the caller must pass them too.
    # Without an aggregate the event is unordered, and without a sequence consumers cannot tell
    # whether it is outdated.
    pointer = event_type.aggregate_id
    if pointer:
        id_in_payload = member_at(tree, pointer)
        if id_in_payload is None:
            id_in_payload = ""
        if str(id_in_payload) != aggregate_id:
            reason = _differs("aggregate", pointer, is_given=bool(aggregate_id))
            raise InvalidIdentifier(topic, "aggregate id", reason)
    pointer = event_type.sequence
    if pointer and member_at(tree, pointer) != sequence:
        reason = _differs("sequence", pointer, is_given=sequence is not None)
        raise InvalidSequence(topic, "sequence", reason)


def _differs(argument: str, pointer: str, *, is_given: bool) -> str:
    if is_given:
        return f"differs from the value at {pointer} in the payload. Pass that value."
    return f"is missing, but the payload has it at {pointer}. Pass enqueue(…, {argument}=…)."


def check_encrypted_fields(
    topic: str, message_id: UUID, tree: Any, *, is_copy: bool = False
) -> None:
    """Refuse a payload with a field that another service has encrypted for a different event.

    Raise ``InvalidPayload`` for such a field. ``topic`` and ``message_id`` identify the new event,
    and ``tree`` is its payload, decoded from its JSON text. ``is_copy`` says that the caller passed
    an instance of an event class as the payload. If it did not and the project has no keyring,
    nothing is checked, because the project may be forwarding fields that its consumers can decrypt.

    Only encrypted fields that are plain dicts are found here. ``json_text()`` refuses
    ``SealedMember`` objects.
    """
    __traceback_hide__ = True
    from django_outbox.encryption.conf import DEFAULT, encryption_settings

    if not is_copy and DEFAULT not in encryption_settings().providers:
        return
    from django_outbox.encryption.jwe import member_kid
    from django_outbox.event_types.sealing import find_encrypted_fields, is_foreign

    for field in find_encrypted_fields(tree):
        if is_foreign(field, topic, message_id):
            location = _location(_path_of(field.pointer))
            kid = member_kid(field.value[WRAPPER])
            raise InvalidPayload(
                topic, "payload", location + _encrypted_elsewhere(kid, "another service")
            )


def _path_of(pointer: str) -> tuple[Any, ...]:
    """Return the steps of a JSON pointer, in which numbers are taken for list indexes."""
    path: list[Any] = []
    for step in map(unescape_step, pointer.split("/")[1:]):
        if step.isdecimal():
            path.append(_Position(step))
        else:
            path.append(step)
    return tuple(path)


def _encrypted_elsewhere(kid: str | None, owner: str) -> str:
    return (
        f"is encrypted with the key {kid!r} of {owner}, which this project does not have. It can only"
        " be decrypted as part of its original event. Remove the field, or get the key: see"
        ' OUTBOX_ENCRYPTION["TOPIC_KEYS"].'
    )


def _has_valid_structure(topic: str, payload: Any, limit: int | None) -> bool:
    """Return whether all dict keys in the payload are strings and it is at most ``MAX_DEPTH`` deep.

    Raise ``MessageTooLarge`` if the payload is far larger than ``limit`` bytes.
    """
    __traceback_hide__ = True
    estimate = SizeEstimate()
    return _is_shallow(topic, estimate, payload, limit, MAX_DEPTH) and estimate.keeps_its_shape


def refuse_oversized(topic: str, value: Any) -> None:
    """Check the size of an event instance or of a task's arguments, before they are converted to JSON.

    Raise ``MessageTooLarge`` if the value is far larger than ``MAX_MESSAGE_BYTES``, and
    ``InvalidPayload`` if it is nested far too deeply or contains a ``SealedMember`` or a ``QueryDict``.
    """
    __traceback_hide__ = True
    fields_of = field_values(value.__class__)
    estimate = SizeEstimate(fields_of)
    # Allow more levels here, because some instances add none in JSON, such as pydantic's RootModel.
    if not _is_shallow(topic, estimate, value, outbox_settings().max_message_bytes, 2 * MAX_DEPTH):
        raise InvalidPayload(topic, "payload", _TOO_DEEP)
    if estimate.keeps_its_shape:
        return
    for path, part in _values_with_paths(value, fields_of=fields_of):
        if isinstance(part, SealedMember):
            reason = _encrypted_elsewhere(part.kid, repr(part.source))
            raise InvalidPayload(topic, "payload", _location(path) + reason)
        if isinstance(part, MultiValueDict):
            raise InvalidPayload(topic, "payload", _location(path) + _SEVERAL_VALUES)


def _is_shallow(
    topic: str, estimate: SizeEstimate, value: Any, limit: int | None, levels: int
) -> bool:
    """Return whether the value is nested at most ``levels`` deep.

    Raises ``MessageTooLarge`` if the value is far larger than ``limit``.
    """
    __traceback_hide__ = True
    # Near the limit only the stored text is reliable, because encrypted fields are stored compactly.
    budget = sys.maxsize if limit is None else 2 * limit + _ALWAYS_MEASURED
    try:
        remaining = estimate.remaining(value, budget, levels)
    except TooDeep:
        return False
    if remaining < 0 and limit is not None:
        raise MessageTooLarge(topic, budget - remaining, limit, is_exact=False)
    return True


def json_text(topic: str, payload: Any, *, is_event: bool = False, limit: int | None = None) -> str:
    """Return the payload as JSON text, or raise ``InvalidPayload`` if it cannot be stored.

    If ``is_event`` is true and a handler is running, characters that databases cannot store are
    replaced with U+FFFD instead, because the handler may be forwarding them. A payload that is far
    larger than ``limit`` bytes raises ``MessageTooLarge`` without being serialised.
    """
    __traceback_hide__ = True
    text = None
    try:
        if _has_valid_structure(topic, payload, limit):
            text = write_json(payload)
    except TypeError, ValueError, RecursionError, OverflowError:
        text = None
    # Raise outside the except block, because the original error may contain the value.
    if text is None:
        raise InvalidPayload(topic, "payload", next(_problems(payload), _TOO_DEEP))
    if _may_be_unstorable(text):
        if is_event and _is_in_handler():
            return _ESCAPE.sub(_storable, _SURROGATE.sub(_REPLACEMENT, text))
        problem = next(_problems(json.loads(text)), None)
        if problem is not None:
            raise InvalidPayload(topic, "payload", problem)
    return text


def storage_problem(text: str) -> str | None:
    """Return why this valid JSON from another service cannot be stored as a payload, or None if it can."""
    __traceback_hide__ = True
    payload = json.loads(text)
    # Its fields are already encrypted, so it may use the level that is reserved for that.
    if not _is_shallow("", SizeEstimate(), payload, None, MAX_DEPTH + 1):
        return f"it is nested more than {MAX_DEPTH + 1} levels deep."
    if _may_be_unstorable(write_json(payload)):
        return next(_problems(payload), None)
    return None


_REPLACEMENT = "\N{REPLACEMENT CHARACTER}"
_SURROGATE = re.compile("[\ud800-\udfff]")
_ESCAPE = re.compile(r"\\(u0000|.)")


def _storable(escape: re.Match[str]) -> str:
    return _REPLACEMENT if escape[1] == "u0000" else escape[0]


def byte_length(text: str) -> int:
    """Return the size of the text in bytes, encoded as UTF-8."""
    return len(text) if text.isascii() else len(text.encode())


class _Encoder(ExactJSONEncoder):
    """The encoder of payloads, which also refuses ``Decimal("NaN")`` and accepts an ObjectId."""

    def default(self, o: Any) -> Any:
        if isinstance(o, Decimal) and not o.is_finite():
            raise ValueError("not a number")
        return str(o) if _is_object_id(o) else super().default(o)


# The default separators are those that jsonb writes, so the text has the size of the stored value.
write_json = _Encoder(ensure_ascii=False, allow_nan=False).encode


def _may_be_unstorable(text: str) -> bool:
    """Return whether this JSON may contain an escaped NUL or an unpaired surrogate."""
    try:
        byte_length(text)
    except UnicodeEncodeError:
        return True
    return "\\u0000" in text  # or a literal backslash before 'u0000'


_SEVERAL_VALUES = (
    "a QueryDict can have several values for one key. Pass its .dict() for the last value of each key,"
    " or dict(….lists()) for all."
)
_TOO_DEEP = (
    f"is nested more than {MAX_DEPTH} levels deep, or contains itself. MariaDB cannot store"
    " deeper JSON. Convert the inner part to a string with json.dumps()."
)


def _problems(payload: Any) -> Iterator[str]:
    """Yield each reason to refuse the payload, with its path. Stop if it is nested too deeply."""
    for path, value in _values_with_paths(payload):
        if len(path) >= MAX_DEPTH and isinstance(value, _CONTAINERS):
            return
        reason = _reason(path, value)
        if reason is not None:
            yield _location(path) + reason


def _reason(path: tuple[Any, ...], value: Any) -> str | None:
    if path and not isinstance(path[-1], str | _Position):
        kind = type(path[-1]).__name__
        return f"a key is of type {kind}. JSON keys must be strings. Convert it with str(key)."
    if isinstance(value, SealedMember):
        return _encrypted_elsewhere(value.kid, repr(value.source))
    if isinstance(value, MultiValueDict):
        return _SEVERAL_VALUES
    # Check the value and the key under which it is stored.
    for string in (*path[-1:], value):
        if isinstance(string, str) and "\0" in string:
            return "a NUL character (U+0000) cannot be stored in a database."
        if isinstance(string, str) and _SURROGATE.search(string):
            return "half of a surrogate pair cannot be encoded as UTF-8."
    if isinstance(value, _CONTAINERS):
        return None
    if isinstance(value, float) and not math.isfinite(value):
        return "NaN and Infinity are not JSON."
    if isinstance(value, Decimal) and not value.is_finite():
        return "NaN and Infinity are not JSON."
    try:
        write_json(value)
    except TypeError, ValueError, RecursionError, OverflowError:
        advice = " Pass its get_secret_value()." if hasattr(value, "get_secret_value") else ""
        return f"a value of type {type(value).__name__} cannot be written as JSON.{advice}"
    return None


class _Position(int):
    """A list index in a path. The class distinguishes it from an int that is a dict key."""


def _values_with_paths(
    value: Any,
    path: tuple[Any, ...] = (),
    fields_of: Callable[[Any], Mapping[str, Any]] = lambda _: {},
) -> Iterator[tuple[tuple[Any, ...], Any]]:
    yield path, value
    if isinstance(value, list | tuple):
        for position, item in enumerate(value):
            yield from _values_with_paths(item, (*path, _Position(position)), fields_of)
    else:
        fields = value if isinstance(value, dict) else fields_of(value)
        for key, item in fields.items():
            yield from _values_with_paths(item, (*path, key), fields_of)


def _location(path: tuple[Any, ...]) -> str:
    """Return the start of an error message that names a path in the payload, such as ``at /items/0:``.

    The result is empty for an empty path. Unusual dict keys are masked, because they may contain
    personal data.
    """
    if not path:
        return ""
    return "at " + "".join(f"/{_shown(step)}" for step in path) + ": "


def _shown(step: Any) -> str:
    if isinstance(step, _Position):
        return str(int(step))
    return step if isinstance(step, str) and _NAME.fullmatch(step) else "*"
