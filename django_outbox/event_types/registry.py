"""Event types by topic and version, and the upcasters between versions.

A schema is compiled at registration, so that a faulty one is found when the project starts and not when the
first event is enqueued.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, TypeVar

from django.core.serializers.json import DjangoJSONEncoder

from django_outbox.encryption.normalisers import unknown
from django_outbox.event_types.adapters import (
    has_schema,
    plain_payload,
    refuse_marks_beside_schema,
    schema_of,
)
from django_outbox.event_types.schemas import FORMATS_OF_MODELS, CompiledSchema, Schema
from django_outbox.event_types.sensitive_fields import Mark, SensitiveFields
from django_outbox.exceptions import InvalidReceivedPayload
from django_outbox.routing import form_problem

#: How a sealed member looks on the wire: a JWE in compact form (RFC 7516) in a wrapper.
SEALED_MEMBER: Schema = {
    "type": "object",
    "properties": {"$jwe": {"type": "string", "pattern": r"^[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+){4}$"}},
    "required": ["$jwe"],
    "additionalProperties": False,
}
#: What a stored message may hold in place of a sealed pydantic secret: its mask, or nothing.
UNSEALED_SECRETS = ("**********", "", None)
_SEALED_SECRET: Schema = {"anyOf": [SEALED_MEMBER, {"enum": list(UNSEALED_SECRETS)}]}

Definition = TypeVar("Definition", bound=type[Any])


class InvalidEventType(ValueError):
    """An ``@event_type`` or ``@upcasts`` that cannot be registered. Names topic, version and fault."""

    def __init__(self, topic: str, version: int, reason: str) -> None:
        super().__init__(f"event type {topic!r} version {version}: {reason}")


@dataclass(frozen=True, slots=True)
class EventType:
    """A topic in one schema version, its schema compiled."""

    topic: str
    version: int
    definition: type[Any]
    schema: Schema = field(repr=False)
    sensitive_fields: SensitiveFields = field(repr=False)
    clear: CompiledSchema = field(repr=False)
    """Validates the payload as the producer writes and the handler reads it."""
    wire: CompiledSchema = field(repr=False)
    """Validates the payload as it is stored and travels, personal members sealed."""
    index_by: str = ""
    """JSON pointer of the member by which support can find a person's messages; empty: none."""
    index_normalisers: tuple[str, ...] = ()
    """What is done to that member's value before it is compared."""
    aggregate_id: str = ""
    """JSON pointer of the member that repeats the aggregate's id; empty: none does."""
    sequence: str = ""
    """JSON pointer of the member that repeats the aggregate's sequence; empty: none does."""

    @property
    def has_personal(self) -> bool:
        """Whether any member of the payload is sealed."""
        return self.sensitive_fields.any(Mark.SENSITIVE)

    @property
    def description(self) -> str:
        """The schema's description, or else the first paragraph of the class's docstring."""
        docstring = (self.definition.__doc__ or "").strip()
        return str(self.schema.get("description") or docstring.partition("\n\n")[0])


_registered: dict[tuple[str, int], EventType] = {}
_latest: dict[str, int] = {}


def event_type(
    topic: str,
    *,
    version: int = 1,
    index_by: str = "",
    index_normalisers: Sequence[str] = ("strip", "nfkc", "casefold"),
    aggregate_id: str = "",
    sequence: str = "",
) -> Callable[[Definition], Definition]:
    """Register what the payloads of a topic look like.

    The decorated class has a ``schema`` attribute with a JSON Schema 2020-12, or is a pydantic model,
    a msgspec Struct or a dataclass. Personal members are marked ``"x-gdpr-sensitive": true`` in the
    schema and travel sealed; ``"x-gdpr-forbidden": true`` refuses a member outright.

    ``index_by``, ``aggregate_id`` and ``sequence`` are JSON pointers (RFC 6901) into the payload. What
    orders messages travels readable, so marking such a member is refused. ``index_normalisers`` name
    what is done to the indexed value before it is compared (``encryption.normalisers``). Raises
    ``InvalidEventType`` for a faulty schema and for a topic and version that another class has.
    """

    def register(definition: Definition) -> Definition:
        pointers = {"index_by": index_by, "aggregate_id": aggregate_id, "sequence": sequence}
        made = _make(topic, version, definition, pointers, tuple(index_normalisers))
        known = _registered.get((topic, version))
        if known is not None and _path(known.definition) != _path(definition):
            raise InvalidEventType(
                topic, version, f"is already registered by {_path(known.definition)}."
            )
        _registered[topic, version] = made
        _latest[topic] = max(version, _latest.get(topic, 0))
        _event_types_of.cache_clear()
        return definition

    return register


def find_event_type(topic: str, version: int) -> EventType | None:
    """The event type of this topic in this version, or None."""
    return _registered.get((topic, version))


def event_types_of(kind: Any) -> tuple[EventType, ...]:
    """Return the event types that a class is registered as, ordered by topic and version.

    A class that is not registered counts as its nearest registered base class.
    """
    return _event_types_of(kind)


@lru_cache(maxsize=1024)
def _event_types_of(kind: Any) -> tuple[EventType, ...]:
    registered = all_event_types()
    for base in kind.__mro__:
        if found := tuple(each for each in registered if each.definition is base):
            return found
    return ()


def latest_version(topic: str) -> int | None:
    """The highest registered version of the topic, or None where it is not registered."""
    return _latest.get(topic)


def all_event_types() -> list[EventType]:
    """Every registered event type, by topic and version."""
    return [_registered[key] for key in sorted(_registered)]


def forget_event_type(topic: str, version: int) -> None:
    """Take a registration back: for tests that register types of their own."""
    _registered.pop((topic, version), None)
    _event_types_of.cache_clear()
    versions = [known for other, known in _registered if other == topic]
    if versions:
        _latest[topic] = max(versions)
    else:
        _latest.pop(topic, None)


def _make(
    topic: str,
    version: int,
    definition: type[Any],
    pointers: Mapping[str, str],
    normalisers: tuple[str, ...],
) -> EventType:
    if type(version) is not int or not 1 <= version <= 32_767:
        raise InvalidEventType(topic, version, "a version is a whole number from 1 to 32,767.")
    if problem := form_problem(topic):
        raise InvalidEventType(topic, version, f"the topic {problem}")
    try:
        schema = schema_of(definition)
        formats, sealed_secret = FORMATS_OF_MODELS, _SEALED_SECRET
        if has_schema(definition):
            formats, sealed_secret = {}, SEALED_MEMBER
        clear = CompiledSchema(schema, formats)
        fields = SensitiveFields(schema)
        if has_schema(definition):
            refuse_marks_beside_schema(definition, fields)
        wire = CompiledSchema(fields.wire_schema(SEALED_MEMBER, sealed_secret), formats)
        for name, pointer in pointers.items():
            _check_pointer(fields, name, pointer)
        if wrong := unknown(normalisers):
            raise ValueError(f"index_normalisers: there is no {wrong[0]!r}.")
    except ValueError as error:
        raise InvalidEventType(topic, version, str(error)) from None
    return EventType(
        topic,
        version,
        definition,
        schema,
        fields,
        clear,
        wire,
        index_normalisers=normalisers,
        **pointers,
    )


def _check_pointer(fields: SensitiveFields, name: str, pointer: str) -> None:
    if not pointer:
        return
    if not (pointer.startswith("/") and fields.describe(pointer)):
        raise ValueError(f"{name}={pointer!r} is no member that the schema describes.")
    if name == "index_by" and fields.cover(pointer, Mark.FORBIDDEN):
        raise ValueError(f"{name}={pointer!r} is marked {Mark.FORBIDDEN}.")
    if name != "index_by" and fields.cover(pointer, Mark.SENSITIVE):
        raise ValueError(
            f"{name}={pointer!r} is marked {Mark.SENSITIVE}, but what orders messages travels"
            " readable. Use an id that says nothing about a person."
        )


# Upcasters: a consumer written for a newer version takes older payloads, one version at a time.

#: Takes a payload of one version and returns it in the next.
Upcaster = Callable[[Any], Any]
Function = TypeVar("Function", bound=Upcaster)

_upcasters: dict[tuple[str, int], Upcaster] = {}


class NoUpcaster(Exception):
    """A payload's version is not registered, and no upcaster leads on to one that is."""

    def __init__(self, topic: str, version: int) -> None:
        super().__init__(f"{topic!r}: no upcaster from version {version} to {version + 1}.")
        self.version = version


def upcasts(topic: str, version: int) -> Callable[[Function], Function]:
    """Register the step from ``version`` to ``version + 1`` of a topic.

    The function gets the payload, opened as far as the consumer may open it, and returns the payload
    of the next version, either as JSON-like objects or as an instance of that version's class. It may
    change what it is given. Raises ``InvalidEventType`` for a second upcaster of the same step.
    """

    def register(function: Function) -> Function:
        known = _upcasters.get((topic, version))
        if known is not None and _path(known) != _path(function):
            raise InvalidEventType(topic, version, f"already has an upcaster, {_path(known)}.")
        _upcasters[topic, version] = function
        return function

    return register


def upcast(topic: str, version: int, payload: Any) -> tuple[int, Any]:
    """The payload in the newest registered version, and that version.

    Goes as far as upcasters lead: a registered version without one is handed over as it is, for
    handlers that tell versions apart themselves. A topic that nobody registered comes back as it is.
    Raises ``NoUpcaster`` where the version is not registered and no step leads on; what an upcaster
    raises is passed on.
    """
    __traceback_hide__ = True
    newest = latest_version(topic)
    if newest is None:
        return version, payload
    while version < newest:
        step = _upcasters.get((topic, version))
        if step is None:
            if find_event_type(topic, version) is None:
                raise NoUpcaster(topic, version)
            break
        version, payload = _upcast_result(topic, version, step, step(payload))
    return version, payload


def version_after_upcasting(topic: str, version: int) -> int:
    """Return the version in which handlers get a message that was sent in this version."""
    while version < _latest.get(topic, 0) and (topic, version) in _upcasters:
        version += 1
    return version


def _upcast_result(topic: str, version: int, step: Upcaster, result: Any) -> tuple[int, Any]:
    """Return the version and the JSON form of what an upcaster returned. The class of an instance decides."""
    __traceback_hide__ = True
    reached = version + 1
    if own := event_types_of(result.__class__):
        later = [each.version for each in own if each.topic == topic and each.version > version]
        if not later:
            raise InvalidReceivedPayload(
                topic,
                reached,
                f"the upcaster {_path(step)} returned {type(result).__name__}, which is version"
                f" {own[0].version} of {own[0].topic!r}. Return version {reached}",
            )
        reached = later[0]
    try:
        text = json.dumps(plain_payload(result), cls=DjangoJSONEncoder, allow_nan=False)
    except (TypeError, ValueError, RecursionError):
        text = ""  # The error is not chained, because it may quote a value.
    if not text:
        reason = f"the upcaster {_path(step)} returned a value that cannot be written as JSON"
        raise InvalidReceivedPayload(topic, reached, reason)
    return reached, json.loads(text)


def forget_upcaster(topic: str, version: int) -> None:
    """Take a registration back: for tests that register upcasters of their own."""
    _upcasters.pop((topic, version), None)


def _path(registered: type[Any] | Upcaster) -> str:
    return f"{getattr(registered, '__module__', '?')}.{getattr(registered, '__qualname__', '?')}"
