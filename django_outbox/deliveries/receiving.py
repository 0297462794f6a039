"""Store the events of other services, and give them deliveries. This is the durable inbox's table side.

A received event is a row of the outbox that is published from the start, so no relay ever claims it. Its
deliveries are created in the same transaction. If no consumer handles its topic, it gets a delivery to the
queue's destination of the kind ``unhandled``, where it waits for one. Once its topic has a consumer, a tick or
the reader moves it there, as handover.py describes. See docs/decisions/durable-inbox.md.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple
from uuid import UUID

from django.db import IntegrityError
from django.db.backends.utils import CursorWrapper

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import MAX_NAME
from django_outbox.context import fitted
from django_outbox.databases.clock import as_microseconds, read_clock
from django_outbox.databases.features import size_limit
from django_outbox.databases.lifecycle import WITHOUT_RELAY
from django_outbox.databases.mysql_json import json_value
from django_outbox.databases.rows import sized_chunks
from django_outbox.deliveries.destinations import database_publishers, store_destinations
from django_outbox.deliveries.duplicates import require_duplicate
from django_outbox.deliveries.fan_out import lanes_with, new_deliveries, ordering_key_of
from django_outbox.deliveries.former_ids import was_recorded
from django_outbox.deliveries.handover import Handover, Subscribers, waiting_delivery
from django_outbox.deliveries.lifecycle import INSERT_ROWS
from django_outbox.deliveries.loading import messages_of
from django_outbox.deliveries.placeholders import Placeholders
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.table import NewDelivery
from django_outbox.deliveries.vendors import PostgreSQLStore, store_for
from django_outbox.event_types.call_arguments import encrypted_argument, is_call
from django_outbox.exceptions import MessageTooLarge
from django_outbox.messages import Message, original_id
from django_outbox.messages.received import as_stored, spare_id
from django_outbox.messages.routing import Kind
from django_outbox.models import (
    Delivery,
    Destination,
    DestinationKind,
    OutboxMessage,
)
from django_outbox.parts import has_keyring
from django_outbox.tenants import tenant_of

#: The most waiting events that one transaction gives to their consumers.
RELEASE_ROWS = 200
#: The bytes of the rows in one INSERT, which escaping may double. A larger event is inserted alone.
_STATEMENT_BYTES = 256 * 1024
#: The bytes that a row is assumed to have beside its payload and headers.
_OTHER_COLUMNS = 1024


@dataclass(frozen=True, slots=True)
class Arrival:
    """An event that has arrived from a broker."""

    message: Message
    """The message that a handler gets, except that its personal fields are still encrypted."""
    queue: str
    consumer: str = ""
    """The consumer of the task that a Celery message names. It is empty for a plain CloudEvent."""
    former: Message | None = None
    """For a whole CloudEvent without its content type, the message with the envelope as its payload."""


class _Rows(NamedTuple):
    """What storing some events inserts."""

    events: list[dict[str, Any]]
    by_event: list[tuple[Message, list[NewDelivery]]]

    @property
    def deliveries(self) -> list[NewDelivery]:
        return [row for _, rows in self.by_event for row in rows]


class _MustWait(Exception):
    """An event would overtake waiting ones, and cannot wait behind them."""


class DurableInbox:
    """The received events of one outbox. Use it inside ``serving()``, from one thread at a time."""

    def __init__(
        self,
        alias: str,
        wake: Callable[[Sequence[Lane]], object] = lambda lanes: None,
        letter_ids: Container[UUID] = (),
    ) -> None:
        """``wake`` is called with the lanes that have got deliveries, after each commit.

        The reader keeps the ids of its queue's dead letters in ``letter_ids``.
        """
        self._store = store_for(alias)
        self._database = self._store.database
        self._alias = alias
        self._wake = wake
        self._handover = Handover(self._store, lambda topic: {})
        self._placeholders = Placeholders(alias, letter_ids)
        self._is_handed_over = False
        """Whether no event waits for a consumer that exists. That lasts until the consumers change."""
        self._consumer_ids: dict[str, int] = {}
        """The consumers that Celery messages have named since the consumers last changed."""

    def store(self, arrivals: Sequence[Arrival]) -> bool:
        """Store the events with their deliveries, in this order and in one transaction.

        A duplicate changes nothing, except that a task that it names gets a delivery if it has none.

        While older events are waiting for a consumer that now exists, each call hands some of them over.
        A new event of an aggregate waits behind them if it has such a consumer too. If it is a Celery
        message or was a dead letter, it cannot do so. Nothing is stored then and the result is False, so
        call this again.

        :raises ClashingEvent: If a different event has the id and topic of one of them.
        :raises MessageTooLarge: If one of the events exceeds the database's limit for a statement.
        """
        __traceback_hide__ = True
        subscribers = self._subscribers()
        behind: set[int] = set()
        if not self._is_handed_over and self._move_some():
            behind = self._database.retrying(self._handover.behind)
        self._is_handed_over = not behind
        arrivals = [
            each
            for each in arrivals
            if not (each.former and was_recorded(each.former, self._alias))
        ]
        returned = [each for each in arrivals if self._placeholders.exist_for(each.message)]
        if returned and behind:  # A handover knows nothing of placeholders.
            return False
        destinations = partial(_Destinations, self._alias, subscribers, behind)
        try:
            lanes = None
            if not returned:
                lanes = self._write_new(arrivals, destinations(self._consumer_ids))
            if lanes is None:
                lanes = self._database.retrying(lambda: self._write(arrivals, destinations({})))
        except _MustWait:
            return False
        for arrival in returned:
            forms = [self._as_delivered(arrival)]
            if arrival.consumer and arrival.message.source == outbox_settings().source:
                forms.append(arrival.message)  # An own event may have been pruned meanwhile.
            for event in forms:
                self._placeholders.fill(event, _possible_ids([arrival]), arrival.consumer)
        self._wake(lanes)
        return True

    def has_place(self, letter_id: UUID) -> bool:
        """Return whether ``keep_place()`` is known to have been called for this dead letter."""
        return self._placeholders.were_added(letter_id)

    def keep_place(self, refused: Arrival, letter_id: UUID, *, is_new: bool = True) -> None:
        """Let the later events of its aggregate wait for an event that is or becomes this dead letter."""
        event = self._as_delivered(refused)
        consumers = list(self._subscribers()(event.topic))
        if refused.consumer:
            named: dict[str, tuple[str, ...]] = {refused.consumer: ()}
            [stored] = store_destinations(DestinationKind.CONSUMER, named, using=self._alias)
            consumers = [stored.id]
        if not is_new:  # The event may have been stored since.
            served = Delivery.objects.using(self._alias).filter(
                message_id__in=_possible_ids([refused]), ordering_key=ordering_key_of(event)
            )
            consumers = list({*consumers} - {*served.values_list("destination_id", flat=True)})
        self._placeholders.add(event, consumers, letter_id, refused.queue)

    def release_waiting(self) -> bool:
        """Give some waiting events to the consumers that now handle them. Return whether more may wait.

        Repeat the call on the same object, which remembers what is left.
        """
        self._subscribers()
        return self._move_some()

    def _subscribers(self) -> Subscribers:
        subscribers = self._store.subscribers(DestinationKind.CONSUMER)
        # The function stays the same object for as long as the stored consumers do not change.
        if subscribers is not self._handover.subscribers:
            self._handover = Handover(self._store, subscribers)
            self._is_handed_over = False
            self._consumer_ids = {}
        return subscribers

    def _as_delivered(self, arrival: Arrival) -> Message:
        """Return the event with the id of its dead letter, and the ordering key of its deliveries."""
        __traceback_hide__ = True
        message = arrival.message
        if arrival.consumer and _keeps_published():
            own_id = original_id(message, outbox_settings().source)
            rows = OutboxMessage.objects.using(self._alias).filter(message_id=own_id)
            stored = self._database.retrying(lambda: {it.id: it for it in messages_of(rows.all())})
            if own := _own_event(message, stored):
                return replace(own, id=message.id)
        return _as_loaded(message, message.id)

    def _move_some(self) -> bool:
        if not (self._handover.has_begun or self._database.retrying(self._handover.behind)):
            return False
        self._wake(self._handover.move(RELEASE_ROWS))
        return True

    def _write_new(
        self, arrivals: Sequence[Arrival], destinations: _Destinations
    ) -> list[Lane] | None:
        """Store the events in one round trip, or return None. That is possible if no row has their ids."""
        __traceback_hide__ = True
        if not isinstance(self._store, PostgreSQLStore) or self._database.is_in_transaction:
            return None
        rows = _rows_for(arrivals, {}, destinations, self._alias)
        if not rows.events or len(rows.deliveries) > INSERT_ROWS:
            return None
        since = self._store.insert_received(rows.events, rows.deliveries, _possible_ids(arrivals))
        return None if since is None else destinations.lanes(rows, since)

    def _write(self, arrivals: Sequence[Arrival], destinations: _Destinations) -> list[Lane]:
        __traceback_hide__ = True
        with self._store.timed_transaction() as cursor:
            rows = _rows_for(arrivals, self._lock_stored(arrivals), destinations, self._alias)
            for chunk in sized_chunks(rows.events, _size_of, _STATEMENT_BYTES):
                self._insert(cursor, chunk)
            if not rows.deliveries:
                return []
            since = as_microseconds(read_clock(self._alias))
            for event, deliveries in rows.by_event:
                if self._placeholders.exist_for(event):
                    self._placeholders.keep_discard(event, deliveries)
            self._store.insert(rows.deliveries)
            destinations.refuse_removed()
        return destinations.lanes(rows, since)

    def _lock_stored(self, arrivals: Sequence[Arrival]) -> dict[UUID, Message]:
        """Lock the rows with the ids that these events may have, and return their messages by those ids."""
        __traceback_hide__ = True
        ids = _possible_ids(arrivals)
        rows = OutboxMessage.objects.using(self._alias).filter(message_id__in=ids).order_by()
        # The lock keeps pruning from deleting an event before its new delivery is committed.
        return {message.id: message for message in messages_of(rows.select_for_update())}

    def _insert(self, cursor: CursorWrapper, rows: Sequence[dict[str, Any]]) -> None:
        """Insert the rows. If another transaction has just taken an id, raise ``IntegrityError``."""
        __traceback_hide__ = True
        database = self._database
        published = WITHOUT_RELAY.format(now=database.dialect.now)
        values: list[str] = []
        params: list[Any] = []
        for row in rows:
            payload, payload_params = json_value(database.connection, row.pop("payload"))
            values.append(f"({'%s, ' * len(row)}{payload}, {published})")
            params += [*row.values(), *payload_params]
        columns = ", ".join(map(database.quote, [*rows[0], "payload", "status", "published_at"]))
        sql = f"INSERT INTO {database.table} ({columns}) VALUES {', '.join(values)}"
        if _size_of(rows[0]) > _STATEMENT_BYTES:
            # Two more characters stand for the quotes of each value.
            self._refuse_too_large(rows[0]["topic"], "  ".join([sql, *map(str, params)]))
        cursor.execute(sql, params)

    def _refuse_too_large(self, topic: str, statement: str) -> None:
        """Raise ``MessageTooLarge`` for a statement that would make the server drop the connection."""
        __traceback_hide__ = True
        if measured := size_limit(self._database.connection, statement):
            size, limit, setting = measured
            if size >= limit:
                raise MessageTooLarge(topic, size, limit, setting=setting)


def _rows_for(
    arrivals: Sequence[Arrival],
    stored: dict[UUID, Message],
    destinations: _Destinations,
    alias: str,
) -> _Rows:
    """Return the rows to insert. ``stored`` has the messages of the ids that are taken."""
    __traceback_hide__ = True
    rows = _Rows([], [])
    for arrival in arrivals:
        message = arrival.message
        row_id = _row_id(message, stored)
        loaded = _as_loaded(message, row_id)
        if earlier := stored.get(row_id) or _own_event(message, stored):
            require_duplicate(message, earlier)
        if earlier and not earlier.is_received and arrival.consumer and _keeps_published():
            loaded = earlier  # The project has sent it to its own task, so it needs no second row.
        elif row_id not in stored:
            stored[row_id] = loaded
            rows.events.append(_columns_of(arrival, row_id, alias))
        elif not arrival.consumer:
            continue
        rows.by_event.append((message, destinations.deliveries_of(arrival, loaded)))
    return rows


class _Destinations:
    """Finds the destinations of the events in one transaction."""

    def __init__(
        self, alias: str, subscribers: Subscribers, behind: set[int], consumer_ids: dict[str, int]
    ) -> None:
        """``behind`` has the consumers for which older events are waiting. ``consumer_ids`` is a cache."""
        self._alias = alias
        self._subscribers = subscribers
        self._behind = set(behind)
        self._ids: dict[str, dict[str, int]] = {
            DestinationKind.CONSUMER: consumer_ids,
            DestinationKind.UNHANDLED: {},
        }
        self._consumers: dict[int, str] = {}
        """The names of the consumers that get deliveries, by id."""

    def deliveries_of(self, arrival: Arrival, loaded: Message) -> list[NewDelivery]:
        """Return the deliveries of the next event. ``loaded`` is its message as its row will have it."""
        __traceback_hide__ = True
        if arrival.consumer:
            # A task that no worker knows yet gets its deliveries all the same, and they wait for it.
            found = {self._id_of(DestinationKind.CONSUMER, arrival.consumer): arrival.consumer}
        else:
            found = dict(self._subscribers(loaded.topic))
        would_overtake = loaded.is_ordered and not self._behind.isdisjoint(found)
        if found and not would_overtake:
            self._consumers |= found
            return new_deliveries([(loaded, found)], self._alias)
        if arrival.consumer:  # A handover goes by the topic.
            raise _MustWait
        if not found and _drops_unhandled(loaded.topic):
            return []
        self._behind.update(found)
        unhandled_id = self._id_of(DestinationKind.UNHANDLED, fitted(arrival.queue, MAX_NAME))
        return [waiting_delivery(loaded, unhandled_id)]

    def lanes(self, rows: _Rows, since: int) -> list[Lane]:
        """Return the lanes of the consumers that have got deliveries at this time, in microseconds."""
        return lanes_with(rows.deliveries, self._consumers, since=since)

    def refuse_removed(self) -> None:
        """Raise ``IntegrityError`` if an operator has just removed the only destination of an event.

        Its delivery was then skipped. The next attempt to store the event creates the destination again.
        """
        ids = [pk for by_name in self._ids.values() for pk in by_name.values()]
        rows = Destination.objects.using(self._alias).filter(pk__in=ids)
        locked = list(rows.select_for_update().order_by("id").values_list("id"))
        if len(locked) < len(ids):
            raise IntegrityError("A consumer was removed while its events were being stored.")

    def _id_of(self, kind: str, name: str) -> int:
        if name not in self._ids[kind]:
            [stored] = store_destinations(kind, {name: ()}, using=self._alias)
            self._ids[kind][name] = stored.id
        return self._ids[kind][name]


def _keeps_published() -> bool:
    return outbox_settings().retention.published != timedelta(0)


def _drops_unhandled(topic: str) -> bool:
    """Return whether the project would drop its own event of this topic, if no consumer handled it."""
    settings = outbox_settings()
    route = settings.routes.route_for(topic)
    if route is None:
        return False
    aliases = set(route.publishers).intersection(database_publishers())
    choices = {settings.publishers[alias].options.get("WITHOUT_CONSUMER") for alias in aliases}
    return choices == {"confirm"}


# The id of a row. It is the event's own id, unless a different event has that one. This happens if a
# service replies with the id of the cause, or if two tenants choose the same id.

#: The topic and the tenant, which tell events with the same id apart.
type _Owner = tuple[str, str | None]


def _owner_of(message: Message) -> _Owner:
    return message.topic, tenant_of(message)


def _spare_id_of(message: Message) -> UUID:
    return spare_id(message.id, *_owner_of(message))


def _possible_ids(arrivals: Sequence[Arrival]) -> list[UUID]:
    source = outbox_settings().source
    ids: set[UUID] = set()
    for arrival in arrivals:
        message = arrival.message
        ids |= {message.id, _spare_id_of(message), original_id(message, source)}
    return list(ids)


def _row_id(message: Message, stored: Mapping[UUID, Message]) -> UUID:
    """Return the id under which the event is stored, or is to be stored."""
    spare = _spare_id_of(message)
    other = stored.get(message.id)
    is_taken = other and not (other.is_received and _owner_of(other) == _owner_of(message))
    return spare if is_taken or spare in stored else message.id


def _own_event(message: Message, stored: Mapping[UUID, Message]) -> Message | None:
    """Return this project's own event that the consumers' inboxes cannot tell from the received one."""
    own = stored.get(original_id(message, outbox_settings().source))
    if own is None or own.is_received or own.identified().id != message.id:
        return None
    return own if _owner_of(own) == _owner_of(message) else None


def _event_time_of(message: Message) -> str | None:
    return message.created_at.isoformat() if message.created_at else None


def _as_loaded(message: Message, row_id: UUID) -> Message:
    """Return the message as it will be loaded from its row."""
    with_row_id = replace(message, id=row_id)
    return as_stored(with_row_id, message.event_id, message.source, _event_time_of(message))


def _size_of(columns: Mapping[str, Any]) -> int:
    """Return the approximate bytes of an event's row."""
    return int(columns["size"]) + _OTHER_COLUMNS


def _columns_of(arrival: Arrival, row_id: UUID, alias: str) -> dict[str, Any]:
    __traceback_hide__ = True
    message = arrival.message
    body = message.body
    if is_call(message.topic, message.source, arrival.consumer) and has_keyring():
        body = json.dumps(
            encrypted_argument(body, message.topic, message.canonical_event_id, alias)
        )
    headers = json.dumps(dict(message.headers), ensure_ascii=False)
    return {
        "message_id": row_id.hex,
        "kind": Kind.RECEIVED.value,
        "topic": message.topic,
        "schema_version": message.schema_version,
        "aggregate_type": message.aggregate_type,
        "aggregate_id": message.aggregate_id,
        "sequence": message.sequence,
        "payload": body,
        "headers": headers,
        "correlation_id": message.correlation_id,
        "causation_id": message.causation_id,
        "size": len(body.encode()) + len(headers.encode()),
        "source": message.source,
        "event_id": message.event_id,
        "event_time": _event_time_of(message),
        "named_consumer": arrival.consumer or None,
    }
