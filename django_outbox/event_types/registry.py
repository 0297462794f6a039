"""The registry of event types and upcasters (functions that convert a payload to the next version).

A schema is compiled when it is registered, so an invalid schema is reported when the project starts
rather than when the first event is enqueued.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache
from typing import Any, Literal

from django_outbox.encryption.normalisers import unknown
from django_outbox.encryption.subjects import TopicSubject, declaration, topic_subjects
from django_outbox.event_types.adapters import (
    aliases_of,
    has_schema,
    plain_payload,
    refuse_annotations_beside_schema,
    refuse_overridden_annotations,
    schema_of,
)
from django_outbox.event_types.schemas import CompiledSchema, Schema
from django_outbox.event_types.sealed_member import BodyEncoder
from django_outbox.event_types.sensitive_fields import Mark, SensitiveFields
from django_outbox.exceptions import InvalidReceivedPayload, OutboxError, UnknownSchemaVersion
from django_outbox.messages.routing import form_problem
lazy from django_outbox.event_types.model_schemas import compile_for_model

#: The schema of an encrypted field: an object that wraps a JWE in compact form (RFC 7516).
SEALED_MEMBER: Schema = {
    "type": "object",
    "properties": {"$jwe": {"type": "string", "pattern": r"^[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+){4}$"}},
    "required": ["$jwe"],
    "additionalProperties": False,
}
#: The plaintext values that are accepted in a stored message where an encrypted ``SecretStr`` is
#: expected: pydantic's asterisks, an empty string, or None. They reveal nothing.
UNSEALED_SECRETS = ("**********", "", None)
_SEALED_SECRET: Schema = {"anyOf": [SEALED_MEMBER, {"enum": list(UNSEALED_SECRETS)}]}


class InvalidEventType(ValueError):
    """Raised if ``@event_type`` or ``@upcasts`` cannot register a class or function.

    The message names the topic, the version and the reason.
    """

    def __init__(self, topic: str, version: int, reason: str) -> None:
        super().__init__(f"event type {topic!r} version {version}: {reason}")

    __reduce__ = OutboxError.__reduce__


@dataclass(frozen=True, slots=True, eq=False)
class EventType:
    """A registered event type: one version of a topic, with its class and payload validators."""

    topic: str
    version: int
    definition: type[Any]
    schema: Schema = field(repr=False)
    sensitive_fields: SensitiveFields = field(repr=False)
    clear: CompiledSchema = field(repr=False)
    """The validator for the plaintext payload, which producers write and handlers read."""
    wire: CompiledSchema = field(repr=False)
    """The validator for the stored and sent payload, whose personal fields are encrypted."""
    aliases: Mapping[str, Set[str]] = field(repr=False)
    """The other names that the class has for its fields, each with the field's names in the schema."""
    index_by: str = ""
    """The JSON pointer of the field used to search for a person's messages, or an empty string."""
    index_normalisers: tuple[str, ...] = ()
    """The names of the normalisers that are applied to the ``index_by`` value before comparison."""
    aggregate_id: str = ""
    """The JSON pointer of the field that contains the aggregate's id, or an empty string."""
    sequence: str = ""
    """The JSON pointer of the field that contains the aggregate's sequence, or an empty string."""
    subject: TopicSubject | None = None
    """The ``subject=`` option, which says which payload field identifies the person, or None."""

    @property
    def has_personal(self) -> bool:
        """Whether the schema marks any field as personal, so that the field is encrypted."""
        return self.sensitive_fields.any(Mark.SENSITIVE)

    @property
    def description(self) -> str:
        """The schema's description, or else the first paragraph of the class's docstring."""
        docstring = (self.definition.__doc__ or "").strip()
        return str(self.schema.get("description") or docstring.partition("\n\n")[0])


_registered: dict[tuple[str, int], EventType] = {}
_latest: dict[str, int] = {}


def event_type[Definition: type[Any]](
    topic: str,
    *,
    version: int = 1,
    index_by: str = "",
    index_normalisers: Sequence[str] = ("strip", "nfkc", "casefold"),
    aggregate_id: str = "",
    sequence: str = "",
    subject: tuple[str, str] | None = None,
    encrypt_with: Literal["subject", "topic"] = "subject",
) -> Callable[[Definition], Definition]:
    """Return a class decorator that registers the class as the payload definition of a topic.

    The class must be a pydantic model, a msgspec Struct or a dataclass, or have a ``schema``
    attribute that contains a JSON Schema (draft 2020-12). A field that the schema marks with
    ``"x-gdpr-sensitive": true`` is encrypted. A payload is rejected if it contains a field that is
    marked with ``"x-gdpr-forbidden": true``.

    ``index_by``, ``aggregate_id`` and ``sequence`` are JSON pointers (RFC 6901) into the payload,
    such as ``"/customer/email"``.

    :param topic: The topic that the class describes.
    :param version: The schema version, from 1 to 32,767.
    :param index_by: The field by which you can search for the messages about a person.
    :param index_normalisers: The names of the functions in ``encryption.normalisers`` that are
        applied to the ``index_by`` value before it is compared.
    :param aggregate_id: The field that contains the aggregate's id. It cannot be a personal field,
        because the id is sent in plaintext.
    :param sequence: The field that contains the aggregate's sequence number. It cannot be a
        personal field, because the number is sent in plaintext.
    :param subject: The person whom the personal fields belong to, as a kind and the JSON pointer of
        the person's id, such as ``("customer", "/customer_uid")``. ``erase()`` then makes these
        fields unreadable.
    :param encrypt_with: The key for the personal fields of an event that names its ``subject``. Use
        ``"topic"`` if other services must decrypt them, because a person's key is never exported.
    :returns: A decorator that returns the class unchanged.
    :raises InvalidEventType: If the schema or an argument is invalid, or if another class is
        already registered for this topic and version.
    """

    def register(definition: Definition) -> Definition:
        pointers: Any = {"index_by": index_by, "aggregate_id": aggregate_id, "sequence": sequence}
        try:
            made = _make(topic, version, definition)
            for name, pointer in pointers.items():
                _check_pointer(made.sensitive_fields, name, pointer)
            if wrong := unknown(normalisers := tuple(index_normalisers)):
                raise ValueError(f"index_normalisers contains the unknown normaliser {wrong[0]!r}.")
            made = replace(made, index_normalisers=normalisers, **pointers)
            if subject is not None:
                made = _with_subject(made, subject, encrypt_with)
            known = _registered.get((topic, version))
            if known is not None and _path(known.definition) != _path(definition):
                raise ValueError(f"is already registered by {_path(known.definition)}.")
        except ValueError as error:
            raise InvalidEventType(topic, version, str(error)) from None
        _registered[topic, version] = made
        topic_subjects.pop((topic, version), None)
        if made.index_by:
            from django_outbox.encryption.conf import require_index  # Few projects need it.

            require_index()
        if made.subject is not None:
            from django_outbox.encryption import patches  # Few projects need it.

            patches.use("events with a subject")
            topic_subjects[topic, version] = made.subject
        _latest[topic] = max(version, _latest.get(topic, 0))
        _event_types_of.cache_clear()
        marking_event_types.cache_clear()
        return definition

    return register


def find_event_type(topic: str, version: int) -> EventType | None:
    """Return the event type for this topic and version, or None if it is not registered."""
    return _registered.get((topic, version))


def event_types_of(kind: Any) -> tuple[EventType, ...]:
    """Return the event types that a class is registered as, ordered by topic and version.

    A class that is not registered counts as its nearest registered base class. If it has none, the
    result is empty.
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
    """Return the topic's highest registered version, or None if the topic is not registered."""
    return _latest.get(topic)


def registered_topics() -> list[str]:
    """Return the topics that have an event type, in alphabetical order."""
    return sorted(_latest)


def all_event_types() -> list[EventType]:
    """Return all registered event types, ordered by topic and version."""
    return [_registered[key] for key in sorted(_registered)]


@cache
def marking_event_types() -> tuple[EventType, ...]:
    """Return the event types that have a personal or forbidden field."""
    return tuple(each for each in all_event_types() if each.sensitive_fields.root.marks_below)


def _make(topic: str, version: int, definition: type[Any]) -> EventType:
    """Compile the class's schema, and return an event type without options."""
    if type(version) is not int or not 1 <= version <= 32_767:
        raise ValueError("the version must be a whole number from 1 to 32,767.")
    if problem := form_problem(topic):
        raise ValueError(f"the topic {problem}")
    schema = schema_of(definition)
    compiled: Callable[[Schema], CompiledSchema]
    if has_schema(definition):
        compiled, sealed_secret = CompiledSchema, SEALED_MEMBER
    else:
        compiled, sealed_secret = compile_for_model, _SEALED_SECRET
    clear = compiled(schema)
    fields = SensitiveFields(schema)
    if has_schema(definition):
        refuse_annotations_beside_schema(definition, fields)
    else:
        with suppress(NameError):  # A base class may have unresolvable type hints.
            refuse_overridden_annotations(definition, set())
    wire = compiled(fields.wire_schema(SEALED_MEMBER, sealed_secret))
    return EventType(
        topic, version, definition, schema, fields, clear, wire, aliases_of(definition)
    )


def _with_subject(made: EventType, subject: object, encrypt_with: str) -> EventType:
    kind, pointer = declaration(subject, "/customer_uid")
    if made.sensitive_fields.protect(pointer):
        raise ValueError(
            f"subject={pointer!r} is marked as personal, but a subject's id is stored in"
            " plaintext and is never erased. Use an id that says nothing about the person."
        )
    _check_pointer(made.sensitive_fields, "subject", pointer)
    if encrypt_with not in ("subject", "topic"):
        raise ValueError('encrypt_with must be "subject" or "topic".')
    return replace(made, subject=TopicSubject(kind, pointer, encrypt_with == "subject"))


def _check_pointer(fields: SensitiveFields, name: str, pointer: str) -> None:
    if not pointer:
        return
    if not (pointer.startswith("/") and fields.describe(pointer)):
        raise ValueError(
            f"{name}={pointer!r} does not point to a field in the schema. Use a JSON pointer"
            " such as '/customer/id'."
        )
    if name == "index_by" and fields.cover(pointer, Mark.FORBIDDEN):
        raise ValueError(f"{name}={pointer!r} is marked {Mark.FORBIDDEN}.")
    if name != "index_by" and fields.cover(pointer, Mark.SENSITIVE):
        raise ValueError(
            f"{name}={pointer!r} is marked {Mark.SENSITIVE}, but the values that order"
            " messages are sent in plaintext. Use a field that contains no personal data."
        )


# Upcasters convert an old payload, one version at a time, for a consumer that expects a newer one.

#: A function that converts a payload from one version to the next.
Upcaster = Callable[[Any], Any]

_upcasters: dict[tuple[str, int], Upcaster] = {}


def upcasts[Function: Upcaster](topic: str, version: int) -> Callable[[Function], Function]:
    """Return a decorator that registers a function to convert payloads to the next version.

    The function receives the payload, in which the fields that the consumer can decrypt are already
    decrypted. It may modify the payload. It must return the payload for ``version + 1``, either as
    JSON-compatible objects or as an instance of that version's class.

    :param topic: The topic whose payloads the function converts.
    :param version: The version that the function converts from.
    :returns: A decorator that returns the function unchanged.
    :raises InvalidEventType: If another upcaster is already registered for this topic and version.
    """

    def register(function: Function) -> Function:
        known = _upcasters.get((topic, version))
        if known is not None and _path(known) != _path(function):
            raise InvalidEventType(topic, version, f"already has an upcaster, {_path(known)}.")
        _upcasters[topic, version] = function
        return function

    return register


def upcast(topic: str, version: int, payload: Any) -> tuple[int, Any]:
    """Run the topic's ``@upcasts`` functions on a payload, and return the new version and payload.

    Upcasting stops early at a registered version that has no upcaster, because a handler may deal
    with several versions itself. The payload of an unregistered topic is returned unchanged.
    Exceptions from an upcaster are not caught.

    :raises UnknownSchemaVersion: If a version is not registered and has no upcaster.
    """
    __traceback_hide__ = True
    received, newest = version, _latest.get(topic, version)
    while version < newest:
        step = _upcasters.get((topic, version))
        if step is None:
            if find_event_type(topic, version) is None:
                raise UnknownSchemaVersion(topic, received, newest)
            break
        version, payload = _upcast_result(topic, version, step, step(payload))
    return version, payload


def version_after_upcasting(topic: str, version: int) -> int:
    """Return the version that a message of ``version`` has after the ``@upcasts`` functions ran.

    This assumes that each function advances by one version. Without an upcaster for ``version``,
    the result is ``version`` itself.
    """
    while version < _latest.get(topic, 0) and (topic, version) in _upcasters:
        version += 1
    return version


def _upcast_result(topic: str, version: int, step: Upcaster, result: Any) -> tuple[int, Any]:
    """Return the schema version and the JSON form of ``result``, which the upcaster ``step`` returned.

    ``version`` is the version that ``step`` converted from. The new version is ``version + 1``,
    unless ``result`` is an instance of an event type's class, which then determines the version.
    """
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
        text = json.dumps(plain_payload(result), cls=BodyEncoder, allow_nan=False)
    except TypeError, ValueError, RecursionError:
        text = ""  # The error is not chained, because it may quote a value.
    if not text:
        reason = f"the upcaster {_path(step)} returned a value that cannot be written as JSON"
        raise InvalidReceivedPayload(topic, reached, reason)
    return reached, json.loads(text)


def _path(registered: type[Any] | Upcaster) -> str:
    return f"{getattr(registered, '__module__', '?')}.{getattr(registered, '__qualname__', '?')}"
