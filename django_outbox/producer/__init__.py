"""Write events to the outbox, in the same transaction as the business change.

An event is validated (producer/validation.py), its personal fields are encrypted (event_types/sealing.py),
and one INSERT writes its row (databases/). An invalid event is refused before any statement runs,
so the caller's transaction stays usable. Only an event with a ``Replace`` or ``Unique`` key needs
more statements (waiting.py). Nothing has to run after the commit.
"""

from __future__ import annotations

import json
import os
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, fields, replace
from datetime import datetime, timedelta
from itertools import chain, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, NoReturn, TypeAlias, cast, overload
from uuid import UUID

from django.db import DatabaseError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.asyncio import async_unsafe

from django_outbox.conf import outbox_settings
from django_outbox.context import current_context
from django_outbox.databases import Database, compat, database_for, outbox_alias
from django_outbox.databases.base import BYTES_PER_STATEMENT, ROWS_PER_STATEMENT, NewMessage
from django_outbox.encryption.exceptions import SubjectErased
from django_outbox.encryption.subjects import Subject
from django_outbox.encryption.wrapper import WRAPPER
from django_outbox.event_types.adapters import EventInstance, plain_payload
from django_outbox.event_types.registry import EventType
from django_outbox.event_types.sensitive_fields import Mark
from django_outbox.exceptions import (
    DuplicateMessageId,
    EffectUndone,
    InvalidIdentifier,
    InvalidPayload,
    InvalidSchedule,
    MessageTooLarge,
    NoRoute,
    NotInTransaction,
    RefusedMessage,
)
from django_outbox.keys import Key
from django_outbox.messages import HeaderValue
from django_outbox.messages.routing import DJANGO_TASKS, EVENT_KINDS, Kind, niceness_of
from django_outbox.models import OutboxMessage, Status
from django_outbox.observers import carried_headers, is_observed
from django_outbox.producer.cancelling import write_with_key
from django_outbox.producer.validation import (
    AGGREGATE_TYPE_LENGTH,
    Aggregate,
    aggregate_of,
    byte_length,
    check_class,
    check_marks,
    check_payload,
    check_sealed,
    default_version,
    due_of,
    event_type_of,
    headers_of,
    identifier_of,
    json_text,
    message_id_of,
    refuse_oversized,
    schema_version_of,
    sequence_of,
    topic_of,
    topic_of_class,
    write_json,
)
from django_outbox.signals import message_enqueued
from django_outbox.tenants import (
    TENANT_HEADER,
    enqueuing_tenant,
    own_id,
    scoped_name,
    sharing_tenant,
)

if TYPE_CHECKING:
    from django_outbox.encryption.crypto import SubjectSecret

try:
    from uuid import uuid7 as uuid7  # type: ignore[attr-defined,unused-ignore]
except ImportError:
    from uuid_utils.compat import uuid7 as uuid7

__all__ = ["Event", "enqueue", "enqueue_many"]


class _NoPayload:
    def __repr__(self) -> str:
        return "<the first argument>"


_NO_PAYLOAD: Any = _NoPayload()


def _named_by_class(instance: object) -> tuple[str, Any]:
    """Return the topic and the payload of an event that was given as one argument."""
    __traceback_hide__ = True
    if isinstance(instance, str):
        raise TypeError(
            "The payload is missing. Pass a topic and a payload, or an instance of an event type."
        )
    return topic_of_class(type(instance)), instance


@dataclass(frozen=True, slots=True, init=False)
class Event:
    """One event for ``enqueue_many``: ``Event(topic, payload, …)`` or ``Event(instance, …)``.

    It takes the same arguments as ``enqueue``, except ``key`` and ``on_conflict``. ``repr()`` omits
    the payload, the headers and the ids that may contain personal data.
    """

    topic: str
    payload: Any = field(repr=False)
    aggregate: Aggregate = field(default=None, repr=False, kw_only=True)
    sequence: int | None = field(default=None, kw_only=True)
    message_id: UUID | str | None = field(default=None, kw_only=True)
    headers: Mapping[str, HeaderValue] | None = field(default=None, repr=False, kw_only=True)
    correlation_id: str | UUID = field(default="", repr=False, kw_only=True)
    causation_id: str | UUID = field(default="", repr=False, kw_only=True)
    available_at: datetime | None = field(default=None, kw_only=True)
    delay: timedelta | float | None = field(default=None, kw_only=True)
    schema_version: int = field(default=1, kw_only=True)

    def __init__(
        self,
        topic: str | EventInstance,
        payload: Any = _NO_PAYLOAD,
        *,
        aggregate: Aggregate = None,
        sequence: int | None = None,
        message_id: UUID | str | None = None,
        headers: Mapping[str, HeaderValue] | None = None,
        correlation_id: str | UUID = "",
        causation_id: str | UUID = "",
        available_at: datetime | None = None,
        delay: timedelta | float | None = None,
        schema_version: int | None = None,
    ) -> None:
        __traceback_hide__ = True
        if payload is _NO_PAYLOAD:
            topic, payload = _named_by_class(topic)
        if schema_version is None:
            schema_version = _version_of(topic, payload)
        assign = object.__setattr__
        assign(self, "topic", topic)
        assign(self, "payload", payload)
        assign(self, "aggregate", aggregate)
        assign(self, "sequence", sequence)
        assign(self, "message_id", message_id)
        assign(self, "headers", headers)
        assign(self, "correlation_id", correlation_id)
        assign(self, "causation_id", causation_id)
        assign(self, "available_at", available_at)
        assign(self, "delay", delay)
        assign(self, "schema_version", schema_version)


def _version_of(topic: Any, payload: Any) -> int:
    __traceback_hide__ = True
    return 1 if type(payload) is dict else default_version(topic, type(payload))


OnConflict = Literal["raise", "ignore"]


@overload
def enqueue(
    topic: str,
    payload: Any,
    *,
    aggregate: Aggregate = None,
    sequence: int | None = None,
    message_id: UUID | str | None = None,
    headers: Mapping[str, HeaderValue] | None = None,
    correlation_id: str | UUID = "",
    causation_id: str | UUID = "",
    available_at: datetime | None = None,
    delay: timedelta | float | None = None,
    schema_version: int | None = None,
    key: Key | None = None,
    on_conflict: Literal["raise"] = "raise",
) -> OutboxMessage: ...


@overload
def enqueue(
    topic: str,
    payload: Any,
    *,
    aggregate: Aggregate = None,
    sequence: int | None = None,
    message_id: UUID | str | None = None,
    headers: Mapping[str, HeaderValue] | None = None,
    correlation_id: str | UUID = "",
    causation_id: str | UUID = "",
    available_at: datetime | None = None,
    delay: timedelta | float | None = None,
    schema_version: int | None = None,
    key: Key | None = None,
    on_conflict: OnConflict,
) -> OutboxMessage | None: ...


@overload
def enqueue(
    topic: EventInstance,
    *,
    aggregate: Aggregate = None,
    sequence: int | None = None,
    message_id: UUID | str | None = None,
    headers: Mapping[str, HeaderValue] | None = None,
    correlation_id: str | UUID = "",
    causation_id: str | UUID = "",
    available_at: datetime | None = None,
    delay: timedelta | float | None = None,
    schema_version: int | None = None,
    key: Key | None = None,
    on_conflict: Literal["raise"] = "raise",
) -> OutboxMessage: ...


@overload
def enqueue(
    topic: EventInstance,
    *,
    aggregate: Aggregate = None,
    sequence: int | None = None,
    message_id: UUID | str | None = None,
    headers: Mapping[str, HeaderValue] | None = None,
    correlation_id: str | UUID = "",
    causation_id: str | UUID = "",
    available_at: datetime | None = None,
    delay: timedelta | float | None = None,
    schema_version: int | None = None,
    key: Key | None = None,
    on_conflict: OnConflict,
) -> OutboxMessage | None: ...


def enqueue(
    topic: str | EventInstance,
    payload: Any = _NO_PAYLOAD,
    *,
    aggregate: Aggregate = None,
    sequence: int | None = None,
    message_id: UUID | str | None = None,
    headers: Mapping[str, HeaderValue] | None = None,
    correlation_id: str | UUID = "",
    causation_id: str | UUID = "",
    available_at: datetime | None = None,
    delay: timedelta | float | None = None,
    schema_version: int | None = None,
    key: Key | None = None,
    on_conflict: OnConflict = "raise",
) -> OutboxMessage | None:
    """Write one event to the outbox in the current transaction.

    Pass a topic and a payload, or only an instance of a class that is registered with
    ``@event_type``. The class of an instance determines the topic and ``schema_version``, and
    arguments that contradict it are refused.

    :param topic: Words separated by dots, such as ``"invoice.issued"``, or an instance of an event
        type.
    :param payload: A value that can be stored as JSON, or an instance of an event type.
    :param aggregate: The object that the event is about, as a saved model instance or a ``(type,
        id)`` pair. By default, the events of one aggregate are published in order.
    :param sequence: The aggregate's version number, 0 or more.
    :param message_id: The event's unique id. The default is a new UUID of version 7.
    :param headers: Strings, numbers, booleans or None to send with the event, for example
        ``traceparent`` and ``tracestate``.
    :param correlation_id: The id that connects all work caused by one request. In a handler, it
        defaults to the correlation id of the message being handled.
    :param causation_id: The id of the event's cause. In a handler, it defaults to the id of the
        message being handled.
    :param available_at: An aware datetime before which the event is not sent.
    :param delay: How long to wait before the event is sent, as a ``timedelta`` or in seconds. It
        cannot be combined with ``available_at``.
    :param schema_version: The version of the payload's schema. The default is the version of the
        payload's class, or else 1.
    :param key: ``Replace(name)`` to replace the message that is waiting with the same key, or
        ``Unique(name)`` to drop this event if one is waiting. The ``key_outcome`` attribute of the
        result says what happened.
    :param on_conflict: What to do if ``message_id`` is already in the outbox: ``"raise"`` or
        ``"ignore"``.
    :returns: The saved ``OutboxMessage``, or the waiting one if ``Unique`` dropped this event. None
        if the message id already exists and ``on_conflict`` is ``"ignore"``.
    :raises NotInTransaction: No transaction is open on the outbox's database.
    :raises DuplicateMessageId: The message id already exists and ``on_conflict`` is ``"raise"``.
    :raises RefusedMessage: An argument is invalid. The error names it. No event was written, and
        the transaction can continue.
    :raises SubjectErased: The event has personal data of an erased person. No event was written.
    """
    __traceback_hide__ = True
    _check_on_conflict(on_conflict)
    if payload is _NO_PAYLOAD:
        topic, payload = _named_by_class(topic)
    topic = topic_of(topic)
    if schema_version is None:
        schema_version = _version_of(topic, payload)
    database = require_transaction(topic)
    prepared = _prepared(
        database.alias,
        topic,
        payload,
        aggregate,
        sequence,
        message_id,
        headers,
        correlation_id,
        causation_id,
        available_at,
        delay,
        schema_version,
    )
    return _write_one(database, prepared, on_conflict, key)


@overload
def enqueue_many(
    events: Iterable[Event | EventInstance],
    *,
    on_conflict: OnConflict = "raise",
    returning: Literal["rows"] = "rows",
) -> list[OutboxMessage]: ...


@overload
def enqueue_many(
    events: Iterable[Event | EventInstance],
    *,
    on_conflict: OnConflict = "raise",
    returning: Literal["count"],
) -> int: ...


def enqueue_many(
    events: Iterable[Event | EventInstance],
    *,
    on_conflict: OnConflict = "raise",
    returning: Literal["rows", "count"] = "rows",
) -> list[OutboxMessage] | int:
    """Write any number of events to the outbox in the current transaction.

    One statement writes up to 1,000 events or 4 MiB. If one event is refused, none is written.

    A generator is consumed while earlier events are being written. If this function raises,
    database changes that the generator made may be rolled back too, so let the exception end the
    transaction.

    :param events: ``Event`` objects. An instance of a registered event type can be passed directly
        if it needs no options.
    :param on_conflict: What to do with an event whose message id is already in the outbox:
        ``"raise"``, or ``"ignore"`` to skip it.
    :param returning: ``"rows"`` or ``"count"``. With ``"count"`` no rows are kept, so memory use
        stays constant for a generator, and ``message_enqueued`` is sent after each statement.
    :returns: The rows that were written, or their number. The rows are in the order given, which is
        also the order of their primary keys.
    :raises NotInTransaction: No transaction is open on the outbox's database.
    :raises RefusedMessage: An event is invalid, or its message id already exists and
        ``on_conflict`` is ``"raise"``.
    """
    __traceback_hide__ = True
    if returning not in ("rows", "count"):
        raise ValueError(f"returning must be 'rows' or 'count', not {returning!r}.")
    keeps_rows = returning == "rows"
    checked = _as_events(events)
    first = next(checked, None)
    if first is None:
        return [] if keeps_rows else 0
    _check_on_conflict(on_conflict)
    database = require_transaction(first.topic)
    batches = _batches(chain([first], checked), database.alias)
    begun = list(islice(batches, 2))
    # A savepoint is needed if an error can be raised after some rows were written. That can happen
    # if there are several statements, or if one of the caller's message ids already exists.
    brings_ids = any(not row.is_fresh for row, _ in begun[0])
    needs_savepoint = len(begun) > 1 or (brings_ids and on_conflict == "raise")
    kept: list[OutboxMessage] = []
    count = 0
    with database.savepoint() if needs_savepoint else nullcontext():
        for batch in chain(begun, batches):
            written = _insert(database, batch, on_conflict)
            count += len(written)
            if keeps_rows:
                kept += written
            else:
                _send_enqueued(database, written)
    _send_enqueued(database, kept)
    return kept if keeps_rows else count


def _as_events(items: Iterable[Event | EventInstance]) -> Iterator[Event]:
    """Yield each item as an ``Event`` with a valid topic."""
    __traceback_hide__ = True
    for position, item in enumerate(items):
        try:
            event = item if isinstance(item, Event) else Event(item)
            topic = topic_of(event.topic)
        except RefusedMessage as refused:
            refused.position = position
            raise
        yield event if topic is event.topic else replace(event, topic=topic)


def _check_on_conflict(on_conflict: OnConflict) -> None:
    if on_conflict not in ("raise", "ignore"):
        raise ValueError(f"on_conflict must be 'raise' or 'ignore', not {on_conflict!r}.")


def require_transaction(topic: str) -> Database:
    """Return the outbox's database, or raise ``NotInTransaction`` if it has no open transaction.

    ``topic`` is used only in the error message. In async code, which never has a transaction, the
    error is Django's ``SynchronousOnlyOperation`` instead.
    """
    database = database_for(outbox_alias())
    if not database.is_in_transaction:
        _refuse(database, topic)
    return database


@async_unsafe(
    "enqueue cannot be called from async code, because Django's transactions are synchronous. Use"
    " sync_to_async to call the function that opens transaction.atomic()."
)
def _refuse(database: Database, topic: str) -> NoReturn:
    in_on_commit = _runs_commit_hooks(database.connection)
    raise NotInTransaction(
        topic, database.alias, in_on_commit=in_on_commit, atomic=database.atomic_name
    )


def _runs_commit_hooks(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the caller is an ``on_commit`` callback of this connection.

    This inspects the stack, which is acceptable because it only runs before an error is raised.
    Django has a flag for the same purpose, but the flag stays set after a callback has raised.
    """
    hooks = getattr(BaseDatabaseWrapper.run_and_clear_commit_hooks, "__code__", None)
    return any(
        frame.f_code is hooks and frame.f_locals.get("self") is connection
        for frame, _ in traceback.walk_stack(None)
    )


_NO_DELAY = timedelta(0)
_PENDING, _PUBLISHED = Status.PENDING.value, Status.PUBLISHED.value
_EVENT, _DEBEZIUM = Kind.EVENT.value, Kind.DEBEZIUM.value
_TASKS = f"{DJANGO_TASKS}."
_PUBLISHED_AT_ONCE = (
    "Debezium publishes this topic immediately, so it cannot be delayed. Remove this argument, or set"
    " 'published_by': 'relay' in the topic's route."
)

#: The JSON text of a payload contains this string if the payload has an encrypted field.
_SEALED = f'"{WRAPPER}"'

#: The fields of an event, in the order in which ``_prepared`` takes them.
_FIELDS = attrgetter(*(each.name for each in fields(Event)))

_Prepared: TypeAlias = tuple[NewMessage, OutboxMessage]
"""A validated event: the row to insert, and the ``OutboxMessage`` that the caller receives."""


class _Unsealed(NamedTuple):
    """An event of ``enqueue_many`` whose personal fields are not encrypted yet.

    They need the encryption key of the person whom the event is about. These keys are fetched for a
    whole batch at once.
    """

    event_type: EventType
    text: str
    subject: Subject


def _batches(events: Iterable[Event], alias: str) -> Iterator[list[_Prepared]]:
    """Prepare the events, and yield them in batches that each fit into one statement."""
    __traceback_hide__ = True
    batch: list[_Prepared] = []
    unsealed: dict[int, _Unsealed] = {}
    size = 0
    for position, event in enumerate(events):
        later: list[_Unsealed] = []
        try:
            prepared = _prepared(alias, *_FIELDS(event), later=later)
        except RefusedMessage as refused:
            refused.position = position
            raise
        size += prepared[0].size
        if batch and (len(batch) == ROWS_PER_STATEMENT or size > BYTES_PER_STATEMENT):
            yield _with_subject_keys(batch, unsealed, alias)
            batch, unsealed, size = [], {}, prepared[0].size
        if later:
            unsealed[len(batch)] = later[0]
        batch.append(prepared)
    yield _with_subject_keys(batch, unsealed, alias)


def _with_subject_keys(
    batch: list[_Prepared], unsealed: Mapping[int, _Unsealed], alias: str
) -> list[_Prepared]:
    """Encrypt the events of a batch that need a person's own key, and return the batch.

    ``unsealed`` has these events by their position in the batch. All keys are fetched at once.
    """
    __traceback_hide__ = True
    if not unsealed:
        return batch
    from django_outbox.encryption.subjects import keys as subject_keys
    from django_outbox.event_types.sealing import seal_members

    keys = subject_keys.secrets_for_writing({each.subject for each in unsealed.values()}, alias)
    for position, (event_type, text, subject) in unsealed.items():
        row, message = batch[position]
        if (key := keys[subject]) is None:
            raise subject_keys.erased_error(subject, event_type.topic)
        message.payload = json.loads(text)
        seal_members(event_type, message.payload, row.message_id, alias, key)
        batch[position] = row._replace(payload=write_json(message.payload)), message
    return batch


def _prepared(
    alias: str,
    topic: str,
    payload: Any,
    aggregate: Aggregate,
    sequence: int | None,
    message_id: UUID | str | None,
    headers: Mapping[str, HeaderValue] | None,
    correlation_id: str | UUID,
    causation_id: str | UUID,
    available_at: datetime | None,
    delay: timedelta | float | None,
    schema_version: int,
    *,
    later: list[_Unsealed] | None = None,
) -> _Prepared:
    """Validate and encrypt an event, and return the row to insert and its ``OutboxMessage``.

    Raise a ``RefusedMessage`` for the first invalid field. This runs in every transaction that
    enqueues, so it avoids function calls for arguments that were not given.

    If ``later`` is given and the event needs the encryption key of the person whom it is about, the
    event is appended to that list. The row then has its final size, but the caller must encrypt its
    payload again with the real key.
    """
    __traceback_hide__ = True
    settings = outbox_settings()
    route = settings.routes.route_for(topic)
    if route is None or route.kind not in EVENT_KINDS:
        patterns = [each.pattern for each in settings.routes.of_kind(*EVENT_KINDS).routes]
        raise NoRoute(
            topic,
            "topic",
            "no pattern of OUTBOX['ROUTES'] matches it, so no publisher would ever send it. Add a route,"
            f" or use a topic that matches one of {patterns}.",
        )
    schema_version = schema_version_of(topic, schema_version)
    if type(payload) is not dict:
        check_class(topic, schema_version, type(payload))
    identity = uuid7() if message_id is None else message_id_of(topic, message_id)
    aggregate_type, aggregate_id = aggregate_of(topic, aggregate)
    if (tenant := enqueuing_tenant()) is not None:
        headers = {**headers_of(topic, headers)[0], TENANT_HEADER: tenant}
        if message_id is not None:
            identity = stored_message_id(identity)
        if aggregate_id:
            aggregate_type = stored_aggregate_type(topic, aggregate_type)
    if sequence is not None:
        sequence = sequence_of(topic, sequence)
    due, wait = None, _NO_DELAY
    if available_at is not None or delay is not None:
        if route.kind is Kind.DEBEZIUM:
            field = "delay" if available_at is None else "available_at"
            raise InvalidSchedule(topic, field, _PUBLISHED_AT_ONCE)
        due, wait = due_of(topic, available_at, delay)
    if is_observed():
        headers = carried_headers(topic, identity, headers)
    own_headers, headers_text = headers_of(topic, headers) if headers else ({}, "{}")
    handling = current_context()
    correlation, causation = handling.correlation_id, handling.causation_id
    if correlation_id:
        correlation = identifier_of(topic, "correlation_id", correlation_id)
    if causation_id:
        causation = identifier_of(topic, "causation_id", causation_id)

    event_type = event_type_of(topic, schema_version)
    if event_type is None:
        text = json_text(topic, payload, is_event=True, limit=settings.max_message_bytes)
        index_tag = ""
        if _SEALED in text:
            check_sealed(topic, identity, json.loads(text))
    else:
        payload, text, index_tag = _sealed(
            event_type, payload, identity, aggregate_id, sequence, alias, later
        )
    size = byte_length(text) + byte_length(headers_text)
    if size > settings.max_message_bytes:
        raise MessageTooLarge(topic, size, settings.max_message_bytes)

    row = NewMessage(
        identity,
        topic,
        schema_version,
        aggregate_type,
        aggregate_id,
        sequence,
        text,
        headers_text,
        correlation,
        causation,
        size,
        index_tag,
        _DEBEZIUM if route.kind is Kind.DEBEZIUM else _EVENT,
        niceness_of(payload) if topic.startswith(_TASKS) else None,
        available_at=due,
        delay=wait,
        is_fresh=message_id is None,
    )
    return row, _instance(row, payload, own_headers, alias)


def stored_message_id(given: UUID) -> UUID:
    """Return the id under which a message is stored, given the id that the caller chose.

    That is the same id, unless the active tenant shares the outbox table with other tenants. The id
    is then derived from the tenant too, because two tenants may choose the same id.
    """
    return own_id(given, sharing_tenant(OutboxMessage))


def stored_aggregate_type(topic: str, given: str) -> str:
    """Return the aggregate type as it is stored: ``given``, or ``given@tenant`` in a shared outbox.

    The tenant's name keeps one tenant's messages from blocking those of another tenant. Raise
    ``InvalidIdentifier`` if the result is too long. ``topic`` is used only in that error.
    """
    stored = scoped_name(given, sharing_tenant(OutboxMessage))
    if len(stored) > AGGREGATE_TYPE_LENGTH:
        most = AGGREGATE_TYPE_LENGTH - len(stored) + len(given)
        reason = f"may have at most {most} characters, because the tenant's name is appended."
        raise InvalidIdentifier(topic, "aggregate type", reason)
    return stored


def _sealed(
    event_type: EventType,
    payload: Any,
    message_id: UUID,
    aggregate_id: str,
    sequence: int | None,
    alias: str,
    later: list[_Unsealed] | None,
) -> tuple[Any, str, str]:
    """Validate the payload of a registered event type, and encrypt its personal fields.

    Return the payload as it will be stored, its JSON text and its blind index tag, which is empty
    if there is none. ``later`` is passed to ``_subject_key()``.
    """
    __traceback_hide__ = True
    given = payload
    if type(payload) is not dict:
        refuse_oversized(event_type.topic, payload)
    try:
        payload = plain_payload(payload, event_type.sensitive_fields.protect)
    except ValueError as error:
        raise InvalidPayload(event_type.topic, "payload", str(error)) from None
    limit = outbox_settings().max_message_bytes
    text = json_text(event_type.topic, payload, is_event=True, limit=limit)
    if event_type.subject is not None:
        _refuse_erased(event_type, payload)
    # Work on a decoded copy. Its dates are strings, and encrypting it leaves the caller's data alone.
    tree = json.loads(text)
    if _SEALED in text:
        check_sealed(event_type.topic, message_id, tree, is_copy=payload is not given)
    check_payload(event_type, tree, aggregate_id, sequence)
    if payload is not given and type(given) is not event_type.definition:
        check_marks(event_type, type(given), tree)
    if not (event_type.has_personal or event_type.index_by or event_type.subject):
        return payload, text, ""
    from django_outbox.event_types.sealing import tag_of

    index_tag = tag_of(event_type, tree, alias) if event_type.index_by else ""
    key = None
    if event_type.subject is not None and (
        index_tag or any(event_type.sensitive_fields.members(tree, Mark.SENSITIVE))
    ):
        key = _subject_key(event_type, tree, text, alias, later)
    if not event_type.has_personal:
        return payload, text, index_tag
    from django_outbox.event_types.sealing import seal_members

    seal_members(event_type, tree, message_id, alias, key)
    # The plaintext is already validated. Encryption adds one level, and MAX_DEPTH leaves room for it.
    return tree, write_json(tree), index_tag


def _refuse_erased(event_type: EventType, payload: Any) -> None:
    __traceback_hide__ = True
    from django_outbox.event_types.sealing import erased_members

    if any(erased_members(payload)):
        raise SubjectErased("the payload has a value of an erased person.", place=event_type.topic)


def _subject_key(
    event_type: EventType, tree: Any, text: str, alias: str, later: list[_Unsealed] | None
) -> SubjectSecret:
    """Return the encryption key of the person whom the event is about.

    ``tree`` is the payload as parsed JSON, ``text`` is the payload as JSON text, and ``alias`` is
    the outbox's database.

    If ``later`` is a list, add the event to it and return a random placeholder key instead. The
    caller encrypts the event again once it has fetched the real key.
    """
    __traceback_hide__ = True
    from django_outbox.event_types.sealing import subject_in

    subject = subject_in(event_type, tree)
    if subject is None:
        reason = (
            "has personal data, so the field that its event type names in subject= must hold an"
            " integer or a text of at most 200 characters."
        )
        raise InvalidPayload(event_type.topic, "payload", reason)
    if later is not None:
        from django_outbox.encryption.crypto import KEY_ID_LENGTH, SubjectSecret

        later.append(_Unsealed(event_type, text, subject))
        return SubjectSecret("0" * KEY_ID_LENGTH, os.urandom(32))
    from django_outbox.encryption.subjects import keys as subject_keys

    key = subject_keys.secrets_for_writing([subject], alias)[subject]
    if key is None:
        raise subject_keys.erased_error(subject, event_type.topic)
    return key


def _instance(
    row: NewMessage, payload: Any, headers: dict[str, HeaderValue], alias: str
) -> OutboxMessage:
    """Build the model instance for a row, without the values that the database generates.

    ``Model.__init__`` is bypassed, because it would take longer than everything else here. The
    attributes are assigned one by one, so that Python shares their names between instances. That
    needs a third of the memory of a separate dict for each instance.
    """
    message = OutboxMessage.__new__(OutboxMessage)
    message._state = compat.loaded_state(alias)
    message.message_id = row.message_id
    message.topic = row.topic
    message.schema_version = row.schema_version
    message.aggregate_type = row.aggregate_type
    message.aggregate_id = row.aggregate_id
    message.sequence = row.sequence
    message.payload = payload
    message.headers = headers
    message.correlation_id = row.correlation_id
    message.causation_id = row.causation_id
    message.size = row.size
    message.status = _PUBLISHED if row.kind == _DEBEZIUM else _PENDING
    message.attempts = 0
    message.lease_token = None
    message.lease_expires_at = None
    message.leased_by = ""
    message.published_at = None
    message.last_error = message.last_cause = ""
    message.requeued_at = message.replayed_at = None
    message.unroutable_since = None
    message.index_tag = row.index_tag
    message.kind = row.kind
    message.niceness = row.niceness
    return message


def insert(
    database: Database,
    row: NewMessage,
    payload: Any,
    headers: dict[str, HeaderValue],
    key: Key | None = None,
    expires_first: Callable[[OutboxMessage], bool] | None = None,
) -> OutboxMessage:
    """Write a row that is not an event, such as a Celery task, without validating it.

    A transaction must be open. ``payload`` and ``headers`` are the decoded values of the row's JSON
    texts, which receivers of ``message_enqueued`` need. If ``key`` is a ``Unique`` and a message
    with that key is waiting, no row is written and the waiting message is returned. The waiting
    message is replaced instead if ``expires_first`` returns True for it.
    """
    prepared = row, _instance(row, payload, headers, database.alias)
    return cast("OutboxMessage", _write_one(database, prepared, "raise", key, expires_first))


def _write_one(
    database: Database,
    prepared: _Prepared,
    on_conflict: OnConflict,
    key: Key | None,
    expires_first: Callable[[OutboxMessage], bool] | None = None,
) -> OutboxMessage | None:
    """Write one message, send the ``message_enqueued`` signal, and return the saved message.

    Nothing is written or sent in two cases. If a ``Unique`` key drops the message, return the
    message that is waiting under that key. If ``on_conflict`` is ``"ignore"`` and the message id
    exists, return None.
    """
    __traceback_hide__ = True
    row, instance = prepared

    def write(row: NewMessage) -> OutboxMessage | None:
        return instance if _insert(database, [(row, instance)], on_conflict) else None

    message = (
        write(row) if key is None else write_with_key(database, row, key, write, expires_first)
    )
    if message is instance:
        _send_enqueued(database, [instance])
    return message


def _insert(
    database: Database, prepared: Sequence[_Prepared], on_conflict: OnConflict
) -> list[OutboxMessage]:
    inserted = database.insert_messages([row for row, _ in prepared])
    written = []
    captured = []
    for row, message in prepared:
        # If an id occurs twice, only its first event was written, so the id is removed here.
        found = inserted.pop(row.message_id, None)
        if found is not None:
            message.id, message.available_at, message.created_at = found
            written.append(message)
            if row.kind == _DEBEZIUM:
                message.published_at = message.created_at
                captured.append(message.id)
        elif on_conflict == "raise":
            raise DuplicateMessageId(row.topic, row.message_id)
    if captured:
        database.capture(captured)
    return written


def _send_enqueued(database: Database, written: list[OutboxMessage]) -> None:
    # Most projects have no receivers, and checking the list is cheaper than sending the signal.
    if not written or not message_enqueued.receivers:
        return
    answers = message_enqueued.send_robust(sender=OutboxMessage, messages=written)
    # A failed statement in a receiver may have aborted the transaction. The commit would not raise.
    database.refuse_undone(None)
    failed = any(isinstance(answer, DatabaseError) for _receiver, answer in answers)
    # After a deadlock, MySQL continues in a new transaction, which does not contain our rows.
    if failed and not OutboxMessage.objects.using(database.alias).filter(pk=written[0].pk).exists():
        raise EffectUndone(database.alias)
