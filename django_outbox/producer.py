"""Write events into the outbox, in the transaction of the business change: both exist or neither does.

An event is validated (validation.py), its personal members are sealed (event_types/sealing.py), and one
INSERT writes its row (databases/). Nothing is sent to the database for an event that is refused, and the
caller's transaction stays usable. No second query, no work after commit.
"""

from __future__ import annotations

import json
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, fields, replace
from datetime import datetime, timedelta
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Literal, NoReturn, TypeAlias, cast, overload
from uuid import UUID

from django.db import DatabaseError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.asyncio import async_unsafe

from django_outbox.conf import outbox_settings
from django_outbox.context import current_context
from django_outbox.databases import Database, compat, database_for, outbox_alias
from django_outbox.databases.base import BYTES_PER_STATEMENT, ROWS_PER_STATEMENT, NewMessage
from django_outbox.encryption.jwe import WRAPPER
from django_outbox.event_types.adapters import EventInstance, plain_payload
from django_outbox.event_types.registry import EventType
from django_outbox.event_types.sealing import seal_members, tag_of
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
from django_outbox.models import OutboxMessage, Status
from django_outbox.observers import carried_headers, is_observed
from django_outbox.routing import DJANGO_TASKS, EVENT_KINDS, Kind
from django_outbox.signals import message_enqueued
from django_outbox.tenants import (
    TENANT_HEADER,
    current_tenant,
    scoped_id,
    scoped_name,
    sharing_tenant,
)
from django_outbox.validation import (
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
    niceness_of,
    refuse_oversized,
    schema_version_of,
    sequence_of,
    topic_of,
    topic_of_class,
    write_json,
)
from django_outbox.waiting import write_with_key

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

    The arguments are those of ``enqueue``.
    ``repr`` shows neither payload nor ids.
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
    """Write one event in the current transaction and return its row.

    Pass a topic and a payload, or only an instance of a class that is registered with ``@event_type``. The
    class of an instance decides its topic and ``schema_version``, and arguments that contradict it are
    refused. Any other payload is version 1 unless ``schema_version`` is given.

    ``aggregate``: whose event it is, a saved model instance or ``(type, id)``; order is kept within
    it. ``sequence``: the aggregate's version, 0 or more. ``message_id``: the event's identity, a
    UUIDv7 (RFC 9562) unless given. ``headers``: plain values that travel along, ``traceparent`` and
    ``tracestate`` among them. ``correlation_id``, ``causation_id``: taken from the message that is
    being handled, if any, unless given. ``available_at`` (aware) or ``delay`` (timedelta, or
    seconds): not sent before. ``on_conflict="ignore"``: returns None where the message id is already
    in the outbox, instead of raising ``DuplicateMessageId``.

    Raises ``NotInTransaction`` outside of ``atomic()``, and a ``RefusedMessage`` that names the field
    for what could never be delivered. Nothing is written then, and the transaction can go on.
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
    """Write any number of events in the current transaction: one statement per thousand, or per 4 MiB.

    Each item is an ``Event``, or an instance of a registered class if it needs no options.

    Returns their rows in the order given, which is also the order of their ids. With
    ``on_conflict="ignore"`` events whose message id is already in the outbox are left out of it.
    Raises what ``enqueue`` raises; then none of the events is written.

    ``returning="count"``: returns how many were written and keeps no rows, so that memory does not grow
    with the number of a generator's events. ``message_enqueued`` is then sent after each statement.

    Events are taken from a generator while others are being written. Let an error end the transaction
    then: what the generator itself wrote may be undone as well.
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
    # One statement writes all of its rows or none. Where one of several is refused, or a message id that
    # was brought along is known, the savepoint takes back what was written before.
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
    """The database that outbox rows go to, which has a transaction open.

    Raises ``NotInTransaction`` where it has none, and Django's ``SynchronousOnlyOperation`` in a
    coroutine, which never has one.
    """
    database = database_for(outbox_alias())
    if not database.is_in_transaction:
        _refuse(database, topic)
    return database


@async_unsafe(
    "enqueue writes in the transaction of the business change, which is synchronous: call the"
    " function that opens transaction.atomic() through sync_to_async."
)
def _refuse(database: Database, topic: str) -> NoReturn:
    in_on_commit = _runs_commit_hooks(database.connection)
    raise NotInTransaction(
        topic, database.alias, in_on_commit=in_on_commit, atomic=database.atomic_name
    )


def _runs_commit_hooks(connection: BaseDatabaseWrapper) -> bool:
    """Whether the caller is an ``on_commit`` callback of this connection.

    Read off the stack, on the way to an error: Django has a flag for it, but a callback that raised
    leaves it set.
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
    "Debezium publishes this topic, and does so at once. Leave it out, or have a relay publish the topic:"
    " 'published_by': 'relay' in its route."
)

#: In the text of each payload that holds a sealed member.
_SEALED = f'"{WRAPPER}"'

#: The fields of an event, in the order in which ``_prepared`` takes them.
_FIELDS = attrgetter(*(each.name for each in fields(Event)))

_Prepared: TypeAlias = tuple[NewMessage, OutboxMessage]
"""The row to be written, and the instance that the caller gets for it."""


def _batches(events: Iterable[Event], alias: str) -> Iterator[list[_Prepared]]:
    """The events in pieces of what one statement writes."""
    batch: list[_Prepared] = []
    size = 0
    for position, event in enumerate(events):
        try:
            prepared = _prepared(alias, *_FIELDS(event))
        except RefusedMessage as refused:
            refused.position = position
            raise
        size += prepared[0].size
        if batch and (len(batch) == ROWS_PER_STATEMENT or size > BYTES_PER_STATEMENT):
            yield batch
            batch, size = [], prepared[0].size
        batch.append(prepared)
    yield batch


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
) -> _Prepared:
    """An event, valid and sealed. Raises the ``RefusedMessage`` of the first field that is wrong.

    On the path of every business transaction that enqueues: what is absent from an event costs no call.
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
    if (tenant := current_tenant()) is not None:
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
            event_type, payload, identity, aggregate_id, sequence, alias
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
    """Return the id under which a caller's id is stored: tenants that share the outbox may choose equal ids."""
    return scoped_id(given, sharing_tenant(OutboxMessage))


def stored_aggregate_type(topic: str, given: str) -> str:
    """Return the aggregate type as it is stored, so that one tenant's aggregate never blocks another's."""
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
) -> tuple[Any, str, str]:
    """The payload of a registered topic as it will be stored, its JSON text, and its index tag."""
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
    # As JSON reads it back: dates are strings in it, and sealing does not touch the caller's objects.
    tree = json.loads(text)
    if _SEALED in text:
        check_sealed(event_type.topic, message_id, tree, is_copy=payload is not given)
    check_payload(event_type, tree, aggregate_id, sequence)
    if payload is not given and type(given) is not event_type.definition:
        check_marks(event_type, type(given), tree)
    index_tag = tag_of(event_type, tree, alias) if event_type.index_by else ""
    if not event_type.has_personal:
        return payload, text, index_tag
    seal_members(event_type, tree, message_id, alias)
    # The clear text has passed every test; a wrapper is one level more, which MAX_DEPTH leaves.
    return tree, write_json(tree), index_tag


def _instance(
    row: NewMessage, payload: Any, headers: dict[str, HeaderValue], alias: str
) -> OutboxMessage:
    """The row as if it had been read back, but for what the database fills in.

    Past ``Model.__init__``, which costs more than all else here. Attribute by attribute, so that Python
    keeps the names once for all instances: a third of the memory that a dict for each would take.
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
    message.last_error = ""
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
) -> OutboxMessage:
    """Write a row that is no event, as it is, in the current transaction.

    ``payload`` and ``headers`` are what its texts say, for receivers of ``message_enqueued``.
    """
    prepared = row, _instance(row, payload, headers, database.alias)
    return cast("OutboxMessage", _write_one(database, prepared, "raise", key))


def _write_one(
    database: Database, prepared: _Prepared, on_conflict: OnConflict, key: Key | None
) -> OutboxMessage | None:
    """Write one message, unless its key drops it, and send ``message_enqueued`` if it was written."""
    __traceback_hide__ = True
    row, instance = prepared

    def write(row: NewMessage) -> OutboxMessage | None:
        return instance if _insert(database, [(row, instance)], on_conflict) else None

    message = write(row) if key is None else write_with_key(database, row, key, write)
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
        # pop: of an id that stands twice, the first event was written.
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
    # The list of receivers is empty in most projects, and looking at it costs nothing.
    if not written or not message_enqueued.receivers:
        return
    answers = message_enqueued.send_robust(sender=OutboxMessage, messages=written)
    # A receiver's failed statement may have undone the transaction, and its commit would say nothing.
    database.refuse_undone(None)
    failed = any(isinstance(answer, DatabaseError) for _receiver, answer in answers)
    # After a deadlock MySQL goes on in another one, in which the rows are not.
    if failed and not OutboxMessage.objects.using(database.alias).filter(pk=written[0].pk).exists():
        raise EffectUndone(database.alias)
