"""Keep a replay in order with the later events of its aggregates, and find those that have already run.

An event is later if its row in the outbox has a higher id. That is also the order in which a replay sends.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from functools import cache
from uuid import UUID

from django.db.models import Case, Max, OuterRef, Q, QuerySet, Subquery, When
from django.utils.translation import ngettext

from django_outbox.consumers.inbox import remembered
from django_outbox.databases.bounded import has_none
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.destinations import stored_consumers
from django_outbox.deliveries.fan_out import ordering_key_of
from django_outbox.deliveries.lifecycle import State
from django_outbox.deliveries.recovery.rules import Verb, may
from django_outbox.deliveries.recovery.stages import IS_CALL
from django_outbox.deliveries.replay import deliver_again
from django_outbox.deliveries.store import of_message
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages import Message
from django_outbox.messages.routing import Kind
from django_outbox.models import (
    Delivery,
    Destination,
    DestinationKind,
    OutboxMessage,
    OutboxMessageQuerySet,
)
from django_outbox.operations.messages.forgotten import (
    Skipped,
    consumer_or_default,
    gets_deliveries,
    without_bodies,
)
from django_outbox.operations.messages.loading import in_parts
from django_outbox.operations.messages.received_replays import destinations_of_received

#: PostgreSQL has one index for the aggregates of each of these two groups.
_IS_PENDING = Q(status="pending", attempts=0) | Q(status="pending", attempts__gt=0)
_HAS_RUN = State.DONE.condition | State.STARTED.condition | ~Q(succeeded_at=None)


def deliver_ahead(rows: OutboxMessageQuerySet) -> None:
    """Give the events of a replay to all consumers their deliveries now, if later events are waiting.

    ``rows`` is a chunk that has just become pending. A relay would put it behind those events.
    """
    using = rows.db
    events = _ordered_events(rows)
    if not events:
        return
    aggregates = {message.aggregate_id for message in events.values()}
    pending = OutboxMessage.objects.using(using).exclude(aggregate_id="")
    pending = pending.filter(_IS_PENDING, aggregate_id__in=aggregates).order_by()
    new = pending.filter(replayed_at=None).values_list("aggregate_type", "aggregate_id")
    last_new = {(type_, id_): pk for type_, id_, pk in new.annotate(Max("id"))}
    store = store_for(using)
    for destination_id, own in sorted(_by_consumer(events, using).items()):
        firsts = {ordering_key_of(own[pk]): pk for pk in sorted(own, reverse=True)}
        waiting = store.later_than(destination_id, {it: pk for it, pk in firsts.items() if it})
        behind = {
            _aggregate_of(message)
            for pk, message in own.items()
            if ordering_key_of(message) in waiting or pk < last_new.get(_aggregate_of(message), 0)
        }
        if behind:
            # This includes earlier chunks, which this one would otherwise pass.
            _deliver_missing(pending.exclude(replayed_at=None), behind, destination_id)


def _deliver_missing(
    rows: OutboxMessageQuerySet, aggregates: Collection[tuple[str, str]], destination_id: int
) -> None:
    own = Delivery.objects.filter(destination_id=destination_id, message_id=OuterRef("message_id"))
    events = _ordered_events(rows.filter(has_none(own)))
    events = {pk: message for pk, message in events.items() if _aggregate_of(message) in aggregates}
    for pks in chunks(sorted(_by_consumer(events, rows.db)[destination_id])):
        for messages in in_parts(OutboxMessage.objects.using(rows.db).filter(id__in=pks)):
            deliver_again(messages, destination_id, rows.db, verb=Verb.REPLAY)


def _aggregate_of(message: Message) -> tuple[str, str]:
    return message.aggregate_type, message.aggregate_id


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


# What has already run. Deliveries that have been pruned are not seen.


def passed_text(number: int) -> str:
    """Return the warning about messages that a requeue or a replay runs out of order."""
    text = ngettext(
        "Later events of the same aggregate have already passed %(number)s of these messages,"
        " so it will be handled out of order.",
        "Later events of the same aggregate have already passed %(number)s of these messages,"
        " so they will be handled out of order.",
        number,
    )
    return text % {"number": f"{number:,}"}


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
            pks, aggregates, _ = zip(*part, strict=True)
            last = _last_run(destination_id, set(aggregates), min(pks), deliveries.db)
            number += sum(pk < last.get(key, 0) for pk, _, key in part)
    return number


def passed_among(
    rows: OutboxMessageQuerySet,
    consumer: Destination,
    verb: Verb,
    forced: OutboxMessageQuerySet | None = None,
) -> set[UUID]:
    """Return the ids of the events in a chunk that a replay runs after a later one of their aggregate.

    ``forced`` has all messages of a forced replay. If the latest event runs again too, the order is right.
    """
    events = _ordered_events(rows)
    ids = [message.id for message in events.values()]
    own = Delivery.objects.using(rows.db).filter(destination=consumer, message_id__in=ids)
    skipped = set(own.exclude(may(verb, Delivery)).values_list("message_id", flat=True))
    if forced is None:
        skipped |= remembered(consumer_or_default(consumer.name), list(events.values()))
    events = {pk: message for pk, message in events.items() if message.id not in skipped}
    if not events:
        return set()
    aggregates = {message.aggregate_id for message in events.values()}
    last = _last_run(consumer.pk, aggregates, min(events), rows.db)
    if forced is not None:
        running = Delivery.objects.running().filter(
            destination=consumer, message_id=OuterRef("message_id")
        )
        renewed = forced.filter(has_none(running), id__in=last.values())
        again = set(renewed.values_list("id", flat=True))
        last = {key: pk for key, pk in last.items() if pk not in again}
    return {it.id for pk, it in events.items() if pk < last.get(ordering_key_of(it), 0)}


def passed_anywhere(rows: OutboxMessageQuerySet, skipped: Skipped) -> set[UUID]:
    """Return the result of ``passed_among()`` for a replay to all consumers."""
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
    passed: set[UUID] = set()
    for consumer in stored_consumers(using).filter(pk__in=list(ids)):
        its = OutboxMessage.objects.using(using).filter(message_id__in=ids[consumer.pk])
        passed |= passed_among(its, consumer, Verb.REPLAY)
    return passed


def _last_run(
    destination_id: int, aggregates: Collection[str], after: int, using: str
) -> dict[int | None, int]:
    """Return, by ordering key, the primary key of the last message that has succeeded or is running there.

    No index lists the done deliveries of an aggregate, so this starts from the aggregates' messages.
    """
    own = Delivery.objects.filter(destination_id=destination_id, message_id=OuterRef("message_id"))
    key = Subquery(own.values_list(Case(When(_HAS_RUN, then="ordering_key")))[:1])
    # The exclusions are the condition of the partial index.
    settled = OutboxMessage.objects.using(using).exclude(status="pending").exclude(aggregate_id="")
    later = settled.filter(aggregate_id__in=aggregates, id__gt=after).order_by()
    last = dict(later.annotate(key=key).values_list("key").annotate(Max("id")))
    last.pop(None, None)
    return last
