"""Keep a replay in order with the later events of its aggregates, and skip what those have passed.

An event is later if its row in the outbox has a higher id. That is also the order in which a replay sends.

If the relay is behind, the replay creates the deliveries of a long aggregate itself. Otherwise, each
batch would have to read the aggregate's pending events to keep their order.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping
from functools import cache, partial
from uuid import UUID

from django.db.models import Count, Max, OuterRef, Q, QuerySet
from django.utils.translation import ngettext

from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import remembered
from django_outbox.databases.bounded import has_none
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.destinations import stored_consumers
from django_outbox.deliveries.fan_out import ordering_key_of
from django_outbox.deliveries.recovery.rules import Verb, may
from django_outbox.deliveries.recovery.stages import IS_CALL
from django_outbox.deliveries.replay import deliver_again
from django_outbox.deliveries.replay_places import keys_with_later
from django_outbox.deliveries.store import of_message
from django_outbox.deliveries.vendors import store_for
from django_outbox.foundation.orm.tables import has_table
from django_outbox.foundation.orm.transactions import on_commit
from django_outbox.messages import Message
from django_outbox.messages.routing import Kind
from django_outbox.models import (
    AuditedMessage,
    Delivery,
    Destination,
    DestinationKind,
    OutboxMessage,
    OutboxMessageQuerySet,
)
from django_outbox.operations.audit_trail import RESENT
from django_outbox.operations.messages.forgotten import (
    Skipped,
    consumer_or_default,
    gets_deliveries,
    without_bodies,
)
from django_outbox.operations.messages.last_runs import last_runs
from django_outbox.operations.messages.loading import in_parts
from django_outbox.operations.messages.received_replays import destinations_of_received
from django_outbox.operations.messages.replay_memory import LONG, seen_at
from django_outbox.operations.receivers import publishers_of

#: PostgreSQL has one index for the aggregates of each of these two groups.
_IS_PENDING = Q(status="pending", attempts=0) | Q(status="pending", attempts__gt=0)
_IS_NEW = Q(replayed_at=None)

#: The type and the id of an aggregate.
type _Aggregate = tuple[str, str]


def deliver_ahead(rows: OutboxMessageQuerySet) -> None:
    """Give the events of a replay to all consumers their deliveries now, if later events are waiting.

    ``rows`` is a chunk that has just become pending. A relay would put it behind those events. An aggregate
    with many pending events gets its deliveries in any case, or each later chunk would have to read them.
    """
    using = rows.db
    events = _ordered_events(rows)
    by_consumer = _by_consumer(events, using)
    keys = {pk: key for pk, it in events.items() if (key := ordering_key_of(it)) is not None}
    unknown = {
        _aggregate_of(message)
        for destination_id, own in by_consumer.items()
        for pk, message in own.items()
        if keys[pk] not in seen_at(destination_id).ahead
    }
    last_new, lengths = _pending_beside(events, unknown, using)
    for destination_id, own in sorted(by_consumer.items()):
        ahead = seen_at(destination_id).ahead
        unchecked = {pk: message for pk, message in own.items() if keys[pk] not in ahead}
        firsts = {keys[pk]: pk for pk in sorted(unchecked, reverse=True)}
        waiting = keys_with_later(destination_id, firsts, using) if firsts else set()
        long = {keys[pk] for pk, it in unchecked.items() if lengths[_aggregate_of(it)] >= LONG}
        behind = {
            _aggregate_of(message)
            for pk, message in unchecked.items()
            if keys[pk] in waiting or keys[pk] in long or pk < last_new[_aggregate_of(message)]
        }
        # This includes earlier chunks, which this one would otherwise pass.
        missing = _undelivered(behind, destination_id, using)
        _deliver({*missing, *(own.keys() - unchecked)}, destination_id, using)
        if long:
            on_commit(partial(ahead.update, long), using)


def _pending_beside(
    events: Mapping[int, Message], aggregates: Collection[_Aggregate], using: str
) -> tuple[Counter[_Aggregate], Counter[_Aggregate]]:
    """Describe the aggregates' pending messages, apart from these events.

    Return the primary key of the last one that is not a replay, or 0, and their number.
    """
    last_new = Counter[_Aggregate]()
    lengths = Counter[_Aggregate]()
    groups = _pending_of(aggregates, using).values_list("aggregate_type", "aggregate_id")
    last = Max("id", filter=_IS_NEW)  # On MySQL, Django 5.2 refuses 0 as the default of an id.
    for type_, id_, pk, number in groups.annotate(last=last, number=Count("id")):
        last_new[type_, id_] = pk or 0
        lengths[type_, id_] = number
    lengths.subtract(map(_aggregate_of, events.values()))
    return last_new, lengths


def deliver_owed(skipped: Skipped, using: str) -> None:
    """Give the skipped messages of a replay to all consumers to the destinations in ``skipped.owed``.

    The replayed events of the same aggregates that wait for a relay go with them, which keeps the order.
    """
    messages = OutboxMessage.objects.using(using)
    for destination_id, ids in sorted(skipped.owed.items()):
        owed = messages.filter(message_id__in=ids)
        aggregates = set(map(_aggregate_of, _ordered_events(owed).values()))
        missing = _undelivered(aggregates, destination_id, using)
        _deliver({*missing, *owed.values_list("id", flat=True)}, destination_id, using)


def _pending_of(aggregates: Collection[_Aggregate], using: str) -> OutboxMessageQuerySet:
    """Return the pending messages with the ids of these aggregates, whatever their type is."""
    rows = OutboxMessage.objects.using(using).exclude(aggregate_id="").order_by()
    return rows.filter(_IS_PENDING, aggregate_id__in={id_ for _type, id_ in aggregates})


def _undelivered(aggregates: Collection[_Aggregate], destination_id: int, using: str) -> list[int]:
    """Return the primary keys of the aggregates' pending replays that the destination gets, but lacks so far."""
    own = Delivery.objects.filter(destination_id=destination_id, message_id=OuterRef("message_id"))
    rows = _pending_of(aggregates, using).filter(~_IS_NEW, has_none(own))
    found: list[int] = []
    for pks in chunks(list(rows.values_list("id", flat=True))):
        events = _ordered_events(OutboxMessage.objects.using(using).filter(id__in=pks))
        events = {pk: it for pk, it in events.items() if _aggregate_of(it) in aggregates}
        places = _by_consumer(events, using) | _by_publisher(events, using)
        found += places.get(destination_id, ())
    return found


def _deliver(pks: Collection[int], destination_id: int, using: str) -> None:
    for chunk in chunks(sorted(pks)):
        for messages in in_parts(OutboxMessage.objects.using(using).filter(id__in=chunk)):
            deliver_again(messages, destination_id, using, verb=Verb.REPLAY)


def _aggregate_of(message: Message) -> _Aggregate:
    return message.aggregate_type, message.aggregate_id


def _aggregate_ids(events: Mapping[int, Message]) -> dict[int, str]:
    """Return the aggregate id for the ordering key of each event."""
    return {key: it.aggregate_id for it in events.values() if (key := ordering_key_of(it))}


def _ordered_events(rows: OutboxMessageQuerySet) -> dict[int, Message]:
    """Return the events whose deliveries are ordered, without their bodies, by primary key."""
    kinds = (Kind.EVENT, Kind.INCOMING_WEBHOOK, Kind.RECEIVED)
    # A Django task has the kind of an event, but its aggregate is only a lock.
    rows = rows.filter(kind__in=kinds).exclude(IS_CALL.where).exclude(aggregate_id="")
    pks = dict(rows.values_list("message_id", "id"))
    return {
        pks[message.id]: message
        for message, _ in without_bodies(rows)
        if message.id in pks and ordering_key_of(message) is not None
    }


def _by_consumer(own: Mapping[int, Message], using: str) -> dict[int, dict[int, Message]]:
    """Group the project's own events by the ids of the consumers that get deliveries of them."""
    subscribers = store_for(using).subscribers(DestinationKind.CONSUMER)
    is_delivered = cache(gets_deliveries)
    found = defaultdict[int, dict[int, Message]](dict)
    for pk, message in own.items():
        if is_delivered(message.topic):
            for destination_id in subscribers(message.topic):
                found[destination_id][pk] = message
    return found


def _by_publisher(own: Mapping[int, Message], using: str) -> dict[int, dict[int, Message]]:
    """Group the project's own events by the ids of the publishers that get deliveries of them."""
    stored = Destination.objects.using(using).filter(kind=DestinationKind.PUBLISHER)
    aliases = cache(publishers_of)
    return {
        each.pk: {pk: it for pk, it in own.items() if each.name in aliases(it.topic)}
        for each in stored
    }


# What has already run. Deliveries that have been pruned are not seen.


def passed_text(number: int) -> str:
    """Return the warning about messages that a requeue runs out of order."""
    text = ngettext(
        "Later events of the same aggregate have already passed %(number)s of these messages,"
        " so it will be handled out of order.",
        "Later events of the same aggregate have already passed %(number)s of these messages,"
        " so they will be handled out of order.",
        number,
    )
    return text % {"number": f"{number:,}"}


def out_of_order_text(number: int) -> str:
    """Return the number of messages that a replay skips to keep the order, with the reason."""
    text = ngettext(
        "%d message that would run out of order, because a consumer or queue has already had a later"
        " event of its aggregate.",
        "%d messages that would run out of order, because a consumer or queue has already had later"
        " events of their aggregates.",
        number,
    )
    return text % number


def count_passed(deliveries: QuerySet[Delivery]) -> int:
    """Count the deliveries of whose aggregate a later one has succeeded or is running."""
    columns = ("destination_id", of_message("id"), of_message("aggregate_id"), "ordering_key")
    by_destination = defaultdict[int, list[tuple[int, str, int]]](list)
    for destination_id, pk, aggregate, key in deliveries.exclude(ordering_key=None).values_list(
        *columns
    ):
        if pk is not None and key is not None:
            by_destination[destination_id].append((pk, aggregate, key))
    number = 0
    for destination_id, rows in by_destination.items():
        for part in chunks(sorted(rows, key=lambda row: row[1])):
            aggregates = {key: aggregate for _, aggregate, key in part}
            last = last_runs(destination_id, aggregates, min(part)[0], deliveries.db)
            number += sum(pk < last.get(key, 0) for pk, _, key in part)
    return number


def passed_among(
    rows: OutboxMessageQuerySet,
    consumer: Destination,
    verb: Verb,
    forced: OutboxMessageQuerySet | None = None,
) -> set[UUID]:
    """Return the ids of the events in a chunk that a replay would run after a later one of their aggregate.

    ``forced`` has all messages of a forced replay. If the latest event runs again too, the order is right.
    """
    if consumer_or_default(consumer.name).drop_stale:  # It drops the earlier event by itself.
        rows = rows.filter(sequence=None)
    events = _run_again(rows, consumer, verb, is_forced=forced is not None)
    if not events:
        return set()
    last = last_runs(consumer.pk, _aggregate_ids(events), min(events), rows.db)
    again = set(events)  # Without force, this needs an inbox that has lost the event.
    if forced is not None:
        running = Delivery.objects.running().filter(
            destination=consumer, message_id=OuterRef("message_id")
        )
        renewed = forced.filter(has_none(running), id__in=last.values())
        again.update(renewed.values_list("id", flat=True))
    last = {key: pk for key, pk in last.items() if pk not in again}
    return {it.id for pk, it in events.items() if pk < last.get(ordering_key_of(it), 0)}


def passed_at_publisher(
    rows: OutboxMessageQuerySet,
    publisher: Destination,
    takes: Callable[[str], bool] = lambda topic: True,
    *,
    is_new: bool = False,
) -> set[UUID]:
    """Return the ids of the events in a chunk that a publisher has never sent, although it has sent a later one.

    Only later events with a topic that the receiver ``takes`` count. An event that was sent before is
    never passed, because the broker may have lost it. A route with one publisher leaves no delivery, so an event
    that does not record its publishers counts as sent, unless the operator says that the receiver ``is_new``.
    """
    same = {"message_id": OuterRef("message_id")}
    rows = rows.filter(has_none(Delivery.objects.filter(destination=publisher, **same)))
    if has_table(AuditedMessage, rows.db):
        tasks = outbox_settings().publishers[publisher.name].options.get("TASKS")
        names = [publisher.name, *(tasks.values() if isinstance(tasks, Mapping) else ())]
        resent = AuditedMessage.objects.filter(change=RESENT, place__in=names, **same)
        rows = rows.filter(has_none(resent))
    unsent = [
        pk
        for pk, routed_to in rows.values_list("id", "routed_to")
        if (publisher.name not in json.loads(routed_to) if routed_to else is_new)
    ]
    events = _ordered_events(rows.filter(id__in=unsent))
    if not events:
        return set()
    last = last_runs(publisher.pk, _aggregate_ids(events), min(events), rows.db, takes)
    return {it.id for pk, it in events.items() if pk < last.get(ordering_key_of(it), 0)}


def _run_again(
    rows: OutboxMessageQuerySet, consumer: Destination, verb: Verb, *, is_forced: bool = False
) -> dict[int, Message]:
    """Return the ordered events for which a replay would call the consumer's handler, by primary key."""
    events = _ordered_events(rows)
    ids = [message.id for message in events.values()]
    own = Delivery.objects.using(rows.db).filter(destination=consumer, message_id__in=ids)
    skipped = set(own.exclude(may(verb, Delivery)).values_list("message_id", flat=True))
    if not is_forced:
        skipped |= remembered(consumer_or_default(consumer.name), list(events.values()))
    return {pk: message for pk, message in events.items() if message.id not in skipped}


def skip_passed(rows: OutboxMessageQuerySet, skipped: Skipped) -> None:
    """Add the events to ``skipped`` that a replay to all consumers would run out of order at one of them.

    The same goes for a publisher that has never sent them. Their other consumers and publishers still get them.
    """
    using = rows.db
    ids = defaultdict[int, set[UUID]](set)
    sent = rows.published().exclude(message_id__in=skipped.ids)
    own = _ordered_events(sent.exclude(kind=Kind.RECEIVED))
    for destination_id, events in _by_consumer(own, using).items():
        ids[destination_id].update(message.id for message in events.values())
    received = sent.filter(kind=Kind.RECEIVED).exclude(aggregate_id="")
    received_ids = list(received.values_list("message_id", flat=True))
    for message_id, destinations in destinations_of_received(received_ids, using).items():
        for destination in destinations:
            ids[destination.pk].add(message_id)
    for destination_id, owed in skipped.owed.items():
        ids[destination_id].update(owed)
    messages = OutboxMessage.objects.using(using)
    consumers = list(stored_consumers(using).filter(pk__in=list(ids)))
    passed_at = {
        each.pk: passed_among(messages.filter(message_id__in=ids[each.pk]), each, Verb.REPLAY)
        for each in consumers
    }
    by_publisher = {pk: events for pk, events in _by_publisher(own, using).items() if events}
    for each in Destination.objects.using(using).filter(pk__in=list(by_publisher)):
        its_rows = messages.filter(id__in=list(by_publisher[each.pk]))
        passed_at[each.pk] = passed_at_publisher(its_rows, each)
    skipped.passed = {each for its in passed_at.values() for each in its}
    if not skipped.passed:
        return
    for destination_id, events in by_publisher.items():
        in_order = skipped.passed - passed_at[destination_id]
        skipped.owed[destination_id] += [it.id for it in events.values() if it.id in in_order]
    for each in consumers:
        in_order = (ids[each.pk] & skipped.passed) - passed_at[each.pk]
        needed = _run_again(messages.filter(message_id__in=in_order), each, Verb.REPLAY)
        others = [it for it in skipped.owed[each.pk] if it not in skipped.passed]
        skipped.owed[each.pk] = [*others, *(message.id for message in needed.values())]
    # Each message is counted for one reason.
    skipped.forgotten -= skipped.passed
    skipped.discarded -= skipped.passed
