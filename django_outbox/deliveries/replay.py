"""Replay messages on the database transport.

A message has at most one delivery for each destination, so its finished deliveries have to be
deleted or reset before it can be delivered again.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.databases import database_for
from django_outbox.deliveries.fan_out import fan_out
from django_outbox.deliveries.lifecycle import is_cancelled
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages import Message
from django_outbox.models import (
    Delivery,
    DeliveryQuerySet,
    DeliveryStatus,
    Destination,
    DestinationKind,
    OutboxMessage,
)


def clear_for_replay(message_ids: Collection[UUID], using: str) -> None:
    """Delete or reset the messages' finished deliveries, so that a replay delivers them again.

    Dead deliveries are reset, and done or discarded ones are deleted. Deliveries that were stopped,
    or discarded before their first attempt, are left unchanged. Only deliveries to consumers and to
    publishers are affected, and not those to webhook endpoints.
    """
    kinds = (DestinationKind.CONSUMER, DestinationKind.PUBLISHER)
    ids = list(Destination.objects.using(using).filter(kind__in=kinds).values_list("id", flat=True))
    if ids:
        rows = Delivery.objects.using(using).filter(message_id__in=message_ids, destination__in=ids)
        rows = rows.exclude(status=DeliveryStatus.DISCARDED, last_cause=Cause.STOPPED)
        _clear(rows.exclude(status=DeliveryStatus.DISCARDED, started_at=None))


def deliver_again(messages: Sequence[Message], destination_id: int, using: str) -> set[UUID]:
    """Replay the messages to one destination, by giving it a new or reset delivery of each.

    An unfinished delivery is left unchanged. Messages that have been cancelled or are no longer in
    the outbox are skipped. Return the ids of the messages that are still in the outbox.
    """
    database = database_for(using)

    def deliver() -> set[UUID]:
        with database.transaction():
            # The lock keeps pruning from deleting a message before its new delivery is committed.
            stored = OutboxMessage.objects.using(using).select_for_update()
            wanted = stored.filter(message_id__in=[each.id for each in messages])
            found = set(wanted.values_list("message_id", flat=True))
            ids = found - set(wanted.filter(is_cancelled()).values_list("message_id", flat=True))
            deliveries = Delivery.objects.using(using)
            _clear(deliveries.filter(message_id__in=ids, destination=destination_id))
            fan_out(((each, [destination_id]) for each in messages if each.id in ids), using=using)
            return found

    return database.retrying(deliver)


def _clear(deliveries: DeliveryQuerySet) -> None:
    # Finished deliveries are created anew, so that they are in order with those that were pruned or never
    # existed. A dead one keeps its place, because later deliveries may be waiting for it.
    store_for(deliveries.db).delete(deliveries.exclude(status=DeliveryStatus.DEAD))
    store_for(deliveries.db).reset(deliveries)
