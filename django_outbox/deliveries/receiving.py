"""Store the events of other services, and give them deliveries. This is the durable inbox's table side.

A received event is a row of the outbox that is published from the start, so no relay ever claims it. Its
deliveries are created in the same transaction. If no consumer handles its topic, it gets a delivery to the
queue's destination of the kind ``unhandled``, where it waits for one. Once its topic has a consumer, a tick or
the reader moves it there. The reader does so before it stores anything new, which keeps the order.
See docs/decisions/durable-inbox.md.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias
from uuid import UUID

from django.db import IntegrityError
from django.db.backends.utils import CursorWrapper

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import MAX_NAME
from django_outbox.context import fitted
from django_outbox.databases.clock import as_microseconds, read_clock
from django_outbox.databases.lifecycle import WITHOUT_RELAY
from django_outbox.databases.mysql_json import json_value
from django_outbox.deliveries.destinations import database_publishers, store_destinations
from django_outbox.deliveries.fan_out import fan_out
from django_outbox.deliveries.former_ids import was_recorded
from django_outbox.deliveries.loading import messages_of
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages import Message
from django_outbox.messages.received import as_stored, spare_id
from django_outbox.messages.routing import Kind
from django_outbox.models import (
    Delivery,
    DeliveryStatus,
    Destination,
    DestinationKind,
    OutboxMessage,
)
from django_outbox.tenants import tenant_of

#: The most waiting events that one transaction gives to their consumers.
RELEASE_ROWS = 200

#: A function that returns the names of a topic's consumers, by the ids of their destinations.
_Subscribers: TypeAlias = Callable[[str], Mapping[int, str]]


@dataclass(frozen=True, slots=True)
class Arrival:
    """An event that has arrived from a broker."""

    message: Message
    """The message that a handler gets, except that its personal fields are still encrypted."""
    queue: str
    consumer: str = ""
    """The consumer of the task that a Celery message names. It is empty for a plain CloudEvent."""
    former: Message | None = None
    """For a whole CloudEvent without its content type, the message as 0.9.0 has read it."""


class DurableInbox:
    """The received events of one outbox. Use it inside ``serving()``, from one thread at a time."""

    def __init__(
        self, alias: str, wake: Callable[[Sequence[Lane]], object] = lambda lanes: None
    ) -> None:
        """``wake`` is called with the lanes that have got deliveries, after each commit."""
        self._store = store_for(alias)
        self._database = self._store.database
        self._alias = alias
        self._wake = wake
        self._released_for: _Subscribers | None = None
        """The store's cached lookup of consumers, as it was when a check last found no event to release.

        The store replaces that object when the consumers change, and only then is another check needed.
        """

    def store(self, arrivals: Sequence[Arrival]) -> bool:
        """Store the events with their deliveries, in this order and in one transaction.

        A duplicate changes nothing, except that a task that it names gets a delivery if it has none.

        Return False and store nothing if older events are waiting for a consumer that now exists, because
        the new events would overtake them. Each call delivers some of the older events, so call it again.
        """
        __traceback_hide__ = True
        subscribers = self._store.subscribers(DestinationKind.CONSUMER)
        # The function stays the same object for as long as the stored consumers do not change.
        if subscribers is not self._released_for and self._release(subscribers):
            return False
        self._released_for = subscribers
        arrivals = [
            each
            for each in arrivals
            if not (each.former and was_recorded(each.former, self._alias))
        ]

        def write() -> list[Lane]:
            __traceback_hide__ = True
            with self._store.timed_transaction() as cursor:
                return self._write(cursor, arrivals, subscribers)

        lanes = self._database.retrying(write)
        self._wake(lanes)
        return True

    def release_waiting(self) -> bool:
        """Give some waiting events to the consumers that now handle them. Return whether more may wait."""
        return self._release(self._store.subscribers(DestinationKind.CONSUMER))

    def _write(
        self, cursor: CursorWrapper, arrivals: Sequence[Arrival], subscribers: _Subscribers
    ) -> list[Lane]:
        __traceback_hide__ = True
        owners = self._lock_owners([arrival.message for arrival in arrivals])
        destinations = _Destinations(self._alias, subscribers)
        new_rows: list[dict[str, Any]] = []
        deliveries: list[tuple[Message, list[int]]] = []
        for arrival in arrivals:
            message = arrival.message
            row_id = _row_id(message, owners)
            is_new = row_id not in owners
            if is_new:
                owners[row_id] = _owner_of(message)
                new_rows.append(_columns_of(arrival, row_id))
            elif not arrival.consumer:
                continue
            loaded = _as_loaded(message, row_id)
            consumer_ids = destinations.consumers_of(arrival)
            if consumer_ids:
                deliveries.append((loaded, consumer_ids))
            elif not _drops_unhandled(message.topic):
                # It needs no ordering key to wait, because _release() goes by the order of the rows.
                unordered = replace(loaded, aggregate_id="")
                deliveries.append((unordered, [destinations.unhandled_of(arrival.queue)]))
        if new_rows:
            self._insert(cursor, new_rows)
        lanes = self._deliver(deliveries, destinations.consumers)
        destinations.refuse_removed()
        return lanes

    def _lock_owners(self, messages: Sequence[Message]) -> dict[UUID, _Owner | None]:
        """Lock the rows with the ids that these events may get, and return each row's topic and tenant.

        The value is None for a message that this project has enqueued itself.
        """
        ids = [message.id for message in messages] + [_spare_id_of(message) for message in messages]
        rows = OutboxMessage.objects.using(self._alias).filter(message_id__in=ids)
        # The lock keeps pruning from deleting an event before its new delivery is committed.
        locked = rows.select_for_update().only("message_id", "kind", "topic", "headers").order_by()
        owners: dict[UUID, _Owner | None] = {}
        for row in locked:
            owners[row.message_id] = _owner_of(row) if row.kind == Kind.RECEIVED else None
        return owners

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
        cursor.execute(sql, params)

    def _deliver(
        self, deliveries: Sequence[tuple[Message, list[int]]], consumers: Mapping[int, str]
    ) -> list[Lane]:
        """Create the deliveries, and return the lanes of the ``consumers``, which are given by id."""
        if not deliveries:
            return []
        since = as_microseconds(read_clock(self._alias))
        fan_out(deliveries, using=self._alias)
        return [Lane(pk, name, "", 0, 0.0, since) for pk, name in consumers.items()]

    def _release(self, subscribers: _Subscribers) -> bool:
        """Move the first waiting events that have a consumer. Return whether there were any."""
        unhandled = Destination.objects.using(self._alias).filter(kind=DestinationKind.UNHANDLED)
        queues = list(unhandled.values_list("id", flat=True))
        waiting = Delivery.objects.using(self._alias).filter(
            destination__in=queues, status=DeliveryStatus.PENDING
        )
        topics = waiting.order_by().values_list("topic", flat=True).distinct()
        handled = [topic for topic in topics if subscribers(topic)]
        if not handled:
            return False

        def move() -> list[Lane]:
            with self._store.timed_transaction():
                taken = self._store.take_waiting(
                    queues, waiting.filter(topic__in=handled), RELEASE_ROWS
                )
                rows = OutboxMessage.objects.using(self._alias).filter(message_id__in=taken)
                deliveries: list[tuple[Message, list[int]]] = []
                consumers: dict[int, str] = {}
                for message in messages_of(rows.order_by("id")):
                    consumers |= subscribers(message.topic)
                    deliveries.append((message, list(subscribers(message.topic))))
                return self._deliver(deliveries, consumers)

        lanes = self._database.retrying(move)
        self._wake(lanes)
        return True


class _Destinations:
    """Finds the destinations of the events in one transaction."""

    def __init__(self, alias: str, subscribers: _Subscribers) -> None:
        self._alias = alias
        self._subscribers = subscribers
        self._ids: dict[tuple[str, str], int] = {}
        self.consumers: dict[int, str] = {}
        """The names of the consumers that were found, by id."""

    def consumers_of(self, arrival: Arrival) -> list[int]:
        """Return the ids of the consumers that get a delivery of the event."""
        if arrival.consumer:
            # A task that no worker knows yet gets its deliveries all the same, and they wait for it.
            found = {self._id_of(DestinationKind.CONSUMER, arrival.consumer): arrival.consumer}
        else:
            found = dict(self._subscribers(arrival.message.topic))
        self.consumers |= found
        return list(found)

    def unhandled_of(self, queue: str) -> int:
        """Return the id of the destination at which the queue's events wait for a consumer."""
        return self._id_of(DestinationKind.UNHANDLED, fitted(queue, MAX_NAME))

    def refuse_removed(self) -> None:
        """Raise ``IntegrityError`` if an operator has just removed the only destination of an event.

        Its delivery was then skipped. The next attempt to store the event creates the destination again.
        """
        rows = Destination.objects.using(self._alias).filter(pk__in=self._ids.values())
        locked = list(rows.select_for_update().order_by("id").values_list("id"))
        if len(locked) < len(self._ids):
            raise IntegrityError("A consumer was removed while its events were being stored.")

    def _id_of(self, kind: str, name: str) -> int:
        if (kind, name) not in self._ids:
            [stored] = store_destinations(kind, {name: ()}, using=self._alias)
            self._ids[kind, name] = stored.id
        return self._ids[kind, name]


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
_Owner: TypeAlias = tuple[str, str | None]


def _owner_of(message: Message | OutboxMessage) -> _Owner:
    return message.topic, tenant_of(message)


def _spare_id_of(message: Message) -> UUID:
    return spare_id(message.id, *_owner_of(message))


def _row_id(message: Message, owners: Mapping[UUID, _Owner | None]) -> UUID:
    """Return the id under which the event is stored, or is to be stored."""
    spare = _spare_id_of(message)
    is_taken = message.id in owners and owners[message.id] != _owner_of(message)
    return spare if is_taken or spare in owners else message.id


def _event_time_of(message: Message) -> str | None:
    return message.created_at.isoformat() if message.created_at else None


def _as_loaded(message: Message, row_id: UUID) -> Message:
    """Return the message as it will be loaded from its row."""
    with_row_id = replace(message, id=row_id)
    return as_stored(with_row_id, message.event_id, message.source, _event_time_of(message))


def _columns_of(arrival: Arrival, row_id: UUID) -> dict[str, Any]:
    __traceback_hide__ = True
    message = arrival.message
    headers = json.dumps(dict(message.headers), ensure_ascii=False)
    return {
        "message_id": row_id.hex,
        "kind": Kind.RECEIVED.value,
        "topic": message.topic,
        "schema_version": message.schema_version,
        "aggregate_type": message.aggregate_type,
        "aggregate_id": message.aggregate_id,
        "sequence": message.sequence,
        "payload": message.body,
        "headers": headers,
        "correlation_id": message.correlation_id,
        "causation_id": message.causation_id,
        "size": len(message.body.encode()) + len(headers.encode()),
        "source": message.source,
        "event_id": message.event_id,
        "event_time": _event_time_of(message),
        "named_consumer": arrival.consumer or None,
    }
