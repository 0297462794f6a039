"""``enqueue()`` and ``enqueue_many()``, which take an event through the steps of this package."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import fields, replace
from datetime import datetime, timedelta
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Literal, Unpack, overload
from uuid import UUID

from django_outbox.databases.row_locks import AggregateRow
from django_outbox.databases.rows import BYTES_PER_STATEMENT, ROWS_PER_STATEMENT, aggregate_rows
from django_outbox.event_types.adapters import EventInstance
from django_outbox.exceptions import RefusedMessage
from django_outbox.keys import Key
from django_outbox.messages import HeaderValue
from django_outbox.models import OutboxMessage
from django_outbox.producer.draft import Draft, encrypt_again
from django_outbox.producer.event import NO_PAYLOAD, Event, EventOptions, named_by_class, version_of
from django_outbox.producer.in_tests import refuse_test_transaction
from django_outbox.producer.placement import check_aggregate, named
from django_outbox.producer.storing import (
    OnConflict,
    Prepared,
    require_transaction,
    send_enqueued,
    store,
    store_many,
)
from django_outbox.producer.validation import Aggregate, topic_of

#: The fields of an event, in the order in which ``Draft`` takes them.
_FIELDS = attrgetter(*(field.name for field in fields(Event)))


@overload
def enqueue(
    topic: str,
    payload: Any,
    *,
    on_conflict: Literal["raise"] = "raise",
    using: str | None = None,
    **options: Unpack[EventOptions],
) -> OutboxMessage: ...


@overload
def enqueue(
    topic: str,
    payload: Any,
    *,
    on_conflict: OnConflict,
    using: str | None = None,
    **options: Unpack[EventOptions],
) -> OutboxMessage | None: ...


@overload
def enqueue(
    topic: EventInstance,
    *,
    on_conflict: Literal["raise"] = "raise",
    using: str | None = None,
    **options: Unpack[EventOptions],
) -> OutboxMessage: ...


@overload
def enqueue(
    topic: EventInstance,
    *,
    on_conflict: OnConflict,
    using: str | None = None,
    **options: Unpack[EventOptions],
) -> OutboxMessage | None: ...


def enqueue(
    topic: str | EventInstance,
    payload: Any = NO_PAYLOAD,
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
    priority: int = 0,
    key: Key | None = None,
    on_conflict: OnConflict = "raise",
    using: str | None = None,
) -> OutboxMessage | None:
    """Write one event to the outbox in the current transaction.

    Pass a topic and a payload, or only an instance of a class that is registered with
    ``@event_type``. The class of an instance determines the topic and ``schema_version``, and
    arguments that contradict it are refused.

    :param topic: Words separated by dots, such as ``"invoice.issued"``, or an instance of an event
        type.
    :param payload: A value that can be stored as JSON, or an instance of an event type.
    :param aggregate: The object that the event is about, as a saved model instance or a ``(type,
        id)`` pair. By default, the events of one aggregate are published in order. For that, the
        row of a model instance is locked until the transaction ends. Nothing is locked for a pair.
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
    :param priority: A number from -100 to 100. A consumer handles the due events with the highest
        priority first, except that the events of one aggregate keep their order.
    :param key: ``Replace(name)`` to replace the message that is waiting with the same key, or
        ``Unique(name)`` to drop this event if one is waiting. The ``key_outcome`` attribute of the
        result says what happened.
    :param on_conflict: What to do if ``message_id`` is already in the outbox: ``"raise"`` or
        ``"ignore"``.
    :param using: The alias of the outbox's database, which is one of ``OUTBOX["DATABASES"]``.
    :returns: The saved ``OutboxMessage``, or the waiting one if ``Unique`` dropped this event. None
        if the message id already exists and ``on_conflict`` is ``"ignore"``.
    :raises WrongDatabase: ``using`` has no outbox, or the business change is in another database.
    :raises NotInTransaction: No transaction is open on the outbox's database.
    :raises DuplicateMessageId: The message id already exists and ``on_conflict`` is ``"raise"``.
    :raises ConflictingEvent: In a handler or task, ``"ignore"`` would drop an event that differs from
        the stored one.
    :raises RefusedMessage: An argument is invalid. The error names it. No event was written, and
        the transaction can continue.
    :raises SubjectErased: The event has personal data of an erased person. No event was written.
    """
    __traceback_hide__ = True
    _check_on_conflict(on_conflict)
    if payload is NO_PAYLOAD:
        topic, payload = named_by_class(topic)
    topic = topic_of(topic)
    if schema_version is None:
        schema_version = version_of(topic, payload)
    with named(using):
        database = require_transaction(topic)
        refuse_test_transaction(database, topic)
        check_aggregate(aggregate, database.alias)
        draft = Draft(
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
            priority,
        )
        draft.convert()
        draft.validate()
        if draft.aggregate_row is not None and (key is not None or draft.has_subject):
            # A transaction that saves first locks the row before a key, so this one must too.
            database.lock_rows([draft.aggregate_row])
            draft.aggregate_row = None
        draft.encrypt()
        return store(database, draft.finish(), on_conflict, key)


@overload
def enqueue_many(
    events: Iterable[Event | EventInstance],
    *,
    on_conflict: OnConflict = "raise",
    returning: Literal["rows"] = "rows",
    using: str | None = None,
) -> list[OutboxMessage]: ...


@overload
def enqueue_many(
    events: Iterable[Event | EventInstance],
    *,
    on_conflict: OnConflict = "raise",
    returning: Literal["count"],
    using: str | None = None,
) -> int: ...


def enqueue_many(
    events: Iterable[Event | EventInstance],
    *,
    on_conflict: OnConflict = "raise",
    returning: Literal["rows", "count"] = "rows",
    using: str | None = None,
) -> list[OutboxMessage] | int:
    """Write any number of events to the outbox in the current transaction.

    One statement writes up to 1,000 events or 4 MiB. If one event is refused, none is written.

    The rows of the aggregates are locked in the order of their primary keys. With
    ``returning="count"``, that holds only within each statement.

    A generator is consumed while earlier events are being written. If this function raises,
    database changes that the generator made may be rolled back too, so let the exception end the
    transaction.

    :param events: ``Event`` objects. An instance of a registered event type can be passed directly
        if it needs no options.
    :param on_conflict: What to do with an event whose message id is already in the outbox:
        ``"raise"``, or ``"ignore"`` to skip it.
    :param returning: ``"rows"`` or ``"count"``. With ``"count"`` no rows are kept, so memory use
        stays constant for a generator, and ``message_enqueued`` is sent after each statement.
    :param using: The alias of the outbox's database, which is one of ``OUTBOX["DATABASES"]``.
    :returns: The rows that were written, or their number. The rows are in the order given, which is
        also the order of their primary keys.
    :raises WrongDatabase: ``using`` has no outbox, or the business change is in another database.
    :raises NotInTransaction: No transaction is open on the outbox's database.
    :raises RefusedMessage: An event is invalid, or its message id already exists and
        ``on_conflict`` is ``"raise"``.
    :raises ConflictingEvent: In a handler or task, ``"ignore"`` would drop an event that differs from
        the stored one.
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
    with named(using):
        database = require_transaction(first.topic)
        refuse_test_transaction(database, first.topic)
        batches = _batches(chain([first], checked), database.alias)
        first_batches = list(islice(batches, 2))
        if keeps_rows and len(first_batches) > 1 and _rows_to_lock(first_batches):
            first_batches += batches
            database.lock_rows(_rows_to_lock(first_batches))
        # A savepoint is needed if an error can be raised after some rows were written. That can happen
        # if there are several statements, or if the caller has given message ids, whose conflicts are
        # examined after the statement.
        has_given_ids = any(not row.is_fresh for row, _ in first_batches[0])
        needs_savepoint = len(first_batches) > 1 or has_given_ids
        kept: list[OutboxMessage] = []
        count = 0
        savepoint = database.savepoint() if needs_savepoint else nullcontext()
        with savepoint:
            for batch in chain(first_batches, batches):
                written = store_many(database, batch, on_conflict)
                count += len(written)
                if keeps_rows:
                    kept += written
                else:
                    send_enqueued(database, written)
        send_enqueued(database, kept)
    return kept if keeps_rows else count


def _rows_to_lock(batches: Iterable[list[Prepared]]) -> list[AggregateRow]:
    return aggregate_rows(row for batch in batches for row, _ in batch)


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
        if topic is not event.topic:
            event = replace(event, topic=topic)
        yield event


def _check_on_conflict(on_conflict: OnConflict) -> None:
    if on_conflict not in ("raise", "ignore"):
        raise ValueError(f"on_conflict must be 'raise' or 'ignore', not {on_conflict!r}.")


def _batches(events: Iterable[Event], alias: str) -> Iterator[list[Prepared]]:
    """Prepare the events, and yield them in batches that each fit into one statement.

    The keys of the persons whom the events are about are fetched for a whole batch at once.
    """
    __traceback_hide__ = True
    batch: list[Prepared] = []
    without_key: dict[int, Draft] = {}
    size = 0
    for position, event in enumerate(events):
        check_aggregate(event.aggregate, alias)
        try:
            draft = Draft(alias, *_FIELDS(event))
            draft.convert()
            draft.validate()
            draft.encrypt(fetches_key=False)
            prepared = draft.finish()
        except RefusedMessage as refused:
            refused.position = position
            raise
        row, _ = prepared
        size += row.size
        if batch and (len(batch) == ROWS_PER_STATEMENT or size > BYTES_PER_STATEMENT):
            yield encrypt_again(batch, without_key, alias)
            batch = []
            without_key = {}
            size = row.size
        if draft.subject is not None:
            without_key[len(batch)] = draft
        batch.append(prepared)
    yield encrypt_again(batch, without_key, alias)
