"""Replay the events that the durable inbox has stored.

Such an event has no route and stays published, so a replay renews its deliveries at once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from uuid import UUID

from django_outbox.consumers.registry import REACTION_SUFFIX
from django_outbox.databases import lifecycle
from django_outbox.deliveries.recovery.rules import Verb
from django_outbox.deliveries.replay import deliver_again
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages.routing import Kind
from django_outbox.models import (
    Delivery,
    Destination,
    DestinationKind,
    OutboxMessage,
    OutboxMessageQuerySet,
)
from django_outbox.operations.messages.loading import in_parts


def destinations_of_received(ids: Collection[UUID], using: str) -> dict[UUID, list[Destination]]:
    """Return the destinations that a replay to all consumers concerns, for each of these received events.

    A CloudEvent goes to all matching consumers, and a Celery message only to those that have had it. An
    event that waits for its first consumer, or was discarded while it waited, stays at that destination.
    """
    if not ids:
        return {}
    kinds = (DestinationKind.CONSUMER, DestinationKind.UNHANDLED)
    stored = Destination.objects.using(using).filter(kind__in=kinds)
    by_id = {each.pk: each for each in stored.exclude(name__endswith=REACTION_SUFFIX)}
    by_name = {each.name: each.pk for each in by_id.values() if _is_consumer(each)}
    subscribers = store_for(using).subscribers(DestinationKind.CONSUMER)
    earlier = defaultdict[UUID, set[int]](set)
    deliveries = Delivery.objects.using(using).filter(message_id__in=ids, destination__in=by_id)
    for message_id, pk in deliveries.values_list("message_id", "destination_id"):
        earlier[message_id].add(pk)
    found: dict[UUID, list[Destination]] = {each: [] for each in ids}
    rows = _received(ids, using).values_list("message_id", "topic", "named_consumer")
    for message_id, topic, named in rows:
        own = earlier[message_id]
        if named in by_name:  # Its delivery may have been pruned.
            own.add(by_name[named])
        elif named is None and all(_is_consumer(by_id[pk]) for pk in own):
            # A consumer without patterns has had the event because a duplicate named it.
            own = {pk for pk in own if not by_id[pk].patterns} | set(subscribers(topic))
        found[message_id] = [by_id[pk] for pk in sorted(own & by_id.keys())]
    return found


def had_by(name: str, ids: Collection[UUID], using: str) -> set[UUID]:
    """Return the ids of those received events that name this consumer, or have a delivery to it."""
    named = _received(ids, using).filter(named_consumer=name)
    deliveries = Delivery.objects.using(using).filter(
        message_id__in=ids, destination__kind=DestinationKind.CONSUMER, destination__name=name
    )
    return {
        *named.values_list("message_id", flat=True),
        *deliveries.values_list("message_id", flat=True),
    }


def replay_received(ids: Collection[UUID], using: str) -> int:
    """Renew the deliveries of these received events, and return how many events have any."""
    by_consumer = defaultdict[int, list[UUID]](list)
    replayed = []
    for message_id, destinations in destinations_of_received(ids, using).items():
        for each in filter(_is_consumer, destinations):
            by_consumer[each.pk].append(message_id)
        if destinations:
            replayed.append(message_id)
    # This locks the events before any destination, as a reader does. MySQL updates only along the primary key.
    pks = list(_received(replayed, using).values_list("id", flat=True))
    number = lifecycle.note_replay(OutboxMessage.objects.using(using).filter(id__in=pks))
    for pk, own in sorted(by_consumer.items()):
        for messages in in_parts(_received(own, using)):
            deliver_again(messages, pk, using, verb=Verb.REPLAY)
    return number


def _received(ids: Collection[UUID], using: str) -> OutboxMessageQuerySet:
    rows = OutboxMessage.objects.using(using).filter(kind=Kind.RECEIVED, message_id__in=ids)
    return rows.exclude(event_id=None)  # A reversed migration has dropped its source.


def _is_consumer(destination: Destination) -> bool:
    return destination.kind == DestinationKind.CONSUMER
