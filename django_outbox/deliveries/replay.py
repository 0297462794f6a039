"""Replay messages on the database transport.

A message has at most one delivery for each destination, so its finished deliveries have to be
deleted or reset before it can be delivered again.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any
from uuid import UUID

from django.db.models import Case, Q, QuerySet, When

from django_outbox.databases import database_for
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.fan_out import fan_out
from django_outbox.deliveries.lifecycle import LAST_SUCCESS
from django_outbox.deliveries.recovery.rules import Verb, may
from django_outbox.deliveries.recovery.stages import IS_CALL, Stage, in_stage
from django_outbox.deliveries.replay_places import keep_order
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages import Message
from django_outbox.messages.routing import DURABLE_TASKS
from django_outbox.models import (
    Delivery,
    DeliveryQuerySet,
    Destination,
    DestinationKind,
    OutboxMessage,
    Status,
)

_IS_DURABLE = Q(topic__startswith=f"{DURABLE_TASKS}.")


def clear_for_replay(message_ids: Collection[UUID], using: str) -> None:
    """Delete or reset the messages' finished deliveries, so that a replay delivers them again.

    Dead deliveries are reset, and done ones are deleted. Discarded deliveries are left unchanged.
    Only deliveries to consumers and to publishers are affected, and not those to webhook endpoints.
    """
    kinds = (DestinationKind.CONSUMER, DestinationKind.PUBLISHER)
    ids = list(Destination.objects.using(using).filter(kind__in=kinds).values_list("id", flat=True))
    if ids:
        rows = Delivery.objects.using(using).filter(message_id__in=message_ids, destination__in=ids)
        _clear(rows, Verb.REPLAY)


def deliver_again(
    messages: Sequence[Message], destination_id: int, using: str, *, verb: Verb = Verb.REPLAY_ONE
) -> set[UUID]:
    """Replay the messages to one destination, by giving it a new or reset delivery of each.

    An unfinished or discarded delivery is left unchanged. Messages that have been withdrawn or are no longer in
    the outbox are skipped. The messages must be in the order of the outbox, and go before the later
    events of their aggregates that are waiting or dead. Return the ids of the messages that are still in the outbox.
    ``verb`` decides which finished deliveries are renewed.
    """
    database = database_for(using)
    store = store_for(using)

    def deliver() -> set[UUID]:
        with database.transaction():
            # The lock keeps pruning from deleting a message before its new delivery is committed.
            stored = OutboxMessage.objects.using(using).select_for_update()
            wanted = stored.filter(message_id__in=[message.id for message in messages])
            found = set(wanted.values_list("message_id", flat=True))
            is_withdrawn = in_stage(OutboxMessage, Stage.WITHDRAWN)
            ids = found.difference(_ids_where(wanted, is_withdrawn, "message_id"))
            own = Delivery.objects.using(using).filter(
                message_id__in=ids, destination=destination_id
            )
            last_successes = dict(own.values_list("message_id", LAST_SUCCESS))
            _clear(own, verb)
            kept = list(own.values_list("pk", flat=True))
            pairs = [(message, [destination_id]) for message in messages if message.id in ids]
            fan_out(pairs, using=using)
            new_ids = list(own.exclude(pk__in=kept).values_list("pk", flat=True))
            new = Delivery.objects.using(using).filter(pk__in=new_ids)
            store.note_successes(new, {key: time for key, time in last_successes.items() if time})
            store.note_requeued(new.filter(_IS_DURABLE))
            keep_order(new.exclude(IS_CALL.where), destination_id)
            return found

    return database.retrying(deliver)


def _clear(deliveries: DeliveryQuerySet, verb: Verb) -> None:
    # Finished deliveries are created anew, so that they are in order with those that were pruned or never
    # existed. A dead one keeps its place, because later deliveries may be waiting for it. That of a durable
    # call is kept too, because its number of requeues decides about the call's expiry and revoke.
    is_kept = Q(status=Status.DEAD) | _IS_DURABLE
    store = store_for(deliveries.db)
    store.delete_by_id(_ids_where(deliveries, may(verb, Delivery) & ~is_kept))
    for chunk in chunks(_ids_where(deliveries, may(verb, Delivery))):
        store.reset(Delivery.objects.filter(store.database.has_pk_in(chunk)))


def _ids_where(rows: QuerySet[Any], condition: Q, column: str = "id") -> list[Any]:
    # In a WHERE clause, a status could make the database read all rows that have it, for each batch.
    matches = Case(When(condition, then=True), default=False)
    return sorted(id_ for id_, is_so in rows.values_list(column, matches) if is_so)
