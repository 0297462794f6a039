"""Keep the place of a received event that the reader could not store, so that later ones wait for it.

Such an event is a dead letter outside the outbox. Each of its consumers gets a *placeholder*: a dead
delivery that has no message, and blocks the aggregate as any other does. If the dead letter is requeued and
stored, its delivery takes the placeholder's position. If it is discarded, so is the placeholder. Should the
event then arrive again, the placeholder becomes its discarded delivery, which an operator can restore.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple
from uuid import UUID, uuid5

from django.db.models import Q, QuerySet

from django_outbox.causes import Cause
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.fan_out import new_deliveries, ordering_key_of
from django_outbox.deliveries.table import NewDelivery
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages import Message
from django_outbox.models import Delivery, Destination, DestinationKind, Status

_REASON: Final = "it keeps the place of the dead letter {} of the queue {!r}, which was not stored"
#: Filters for the placeholders among deliveries.
IS_DEAD: Final = Q(status=Status.DEAD, last_cause=Cause.NOT_STORED.value)
IS_DISCARDED: Final = Q(status=Status.DISCARDED, last_cause=Cause.NOT_STORED.value)


class Letter(NamedTuple):
    """A dead letter of a queue that the durable inbox reads."""

    id: UUID
    topic: str
    queue: str
    consumer: str = ""
    """The consumer that a Celery message names. A plain CloudEvent is for all consumers of its topic."""
    is_clash: bool = False


class Placeholders:
    """The placeholders in one outbox, for the reader of a queue."""

    def __init__(self, alias: str, letter_ids: Container[UUID]) -> None:
        """``letter_ids`` has the queue's dead letters, which get placeholders if they are discarded."""
        self._alias = alias
        self._letter_ids = letter_ids
        self._rows = Delivery.objects.using(alias)
        self._store = store_for(alias)
        self._ids: set[UUID] | None = None
        """Their message ids. Nobody else adds any, except for ``letter_ids``, so they are read once."""

    def add(self, event: Message, consumers: Collection[int], letter_id: UUID, queue: str) -> None:
        """Block the event's aggregate for these consumers, unless its route lets later events pass."""
        blank = replace(event, id=id_for(letter_id), body="{}")
        deliveries = new_deliveries([(blank, consumers)], self._alias)
        rows = [row for row in deliveries if row.blocks_when_dead]
        if not rows:
            return

        def insert() -> None:
            added = self._rows.filter(message_id=blank.id)
            with self._store.timed_transaction():
                self._store.insert(rows)
                self._store.mark_dead(added, _REASON.format(letter_id, queue), Cause.NOT_STORED)

        self._store.database.retrying(insert)
        self._known_ids().add(blank.id)

    def exist_for(self, event: Message) -> bool:
        """Return whether the event may have placeholders. This runs a query only the first time."""
        return event.id in self._letter_ids or self.were_added(event.id)

    def were_added(self, letter_id: UUID) -> bool:
        """Return whether the dead letter is known to have placeholders."""
        known = self._known_ids()
        return bool(known) and id_for(letter_id) in known

    def keep_discard(self, event: Message, deliveries: Iterable[NewDelivery]) -> None:
        """Turn the event's discarded placeholders into these deliveries, just before they are inserted."""
        own = self._rows.filter(IS_DISCARDED, message_id=id_for(event.id))
        for row in deliveries:
            # Another event may have the same id.
            is_same = Q(ordering_key=None, topic=row.topic)
            if row.ordering_key is not None:
                is_same |= Q(ordering_key=row.ordering_key)
            self._store.give_message(own.filter(is_same, destination_id=row.destination_id), row)

    def fill(self, event: Message, row_ids: Collection[UUID], consumer: str) -> None:
        """Move the deliveries of an event that is now stored to the positions of its placeholders.

        Until then they are blocked, so this needs no common transaction with their creation.

        :param row_ids: The ids under which the event may be stored.
        :param consumer: The consumer that a Celery message names, or an empty string.
        """
        key = ordering_key_of(event)
        own = self._rows.filter(IS_DEAD, message_id=id_for(event.id), ordering_key=key)
        if consumer:
            own = own.filter(destination__name=consumer)
        deliveries = self._rows.filter(message_id__in=row_ids)
        for placeholder in own:
            self._store.take_position(deliveries, placeholder)
        self._store.delete(own)  # Their consumers have had the event, or no longer want it.

    def _known_ids(self) -> set[UUID]:
        if self._ids is None:
            rows = self._rows.filter(IS_DEAD | IS_DISCARDED).values_list("message_id", flat=True)
            self._ids = self._store.database.retrying(lambda: set(rows.all()))
        return self._ids


def release(alias: str, letters: Iterable[Letter]) -> None:
    """Let the events go on that wait for these dead letters, whose consumers have handled them."""
    if has_deliveries(alias):
        for letter in letters:
            store_for(alias).delete(_of_letter(alias, letter).filter(IS_DEAD))


def discard(alias: str, letters: Iterable[Letter], reason: str = "") -> None:
    """Let the events go on that wait for these dead letters, and keep the discard for their return."""
    if not has_deliveries(alias):
        return
    store = store_for(alias)
    subscribers = store.subscribers(DestinationKind.CONSUMER)

    def mark(letter: Letter) -> None:
        ids = _ids_of(alias, letter.consumer) if letter.consumer else subscribers(letter.topic)
        own = _of_letter(alias, letter)
        # An event that blocks nothing has no placeholders yet.
        rows = [
            NewDelivery(it, id_for(letter.id), letter.topic, 0, "", 0, None, False) for it in ids
        ]
        with store.timed_transaction():
            store.insert(rows)
            store.mark_dead(own, _REASON.format(letter.id, letter.queue), Cause.NOT_STORED)
            store.discard(own, reason)
        store.unblock_after(own)

    for letter in letters:
        if letter.is_clash:  # Its id is that of another event, which nobody has discarded.
            release(alias, [letter])
        else:
            store.database.retrying(partial(mark, letter))


def id_for(letter_id: UUID) -> UUID:
    """Return the message id of a dead letter's placeholders. It is stored, so it must never change."""
    return uuid5(letter_id, "placeholder")


def _of_letter(alias: str, letter: Letter) -> QuerySet[Delivery]:
    rows = Delivery.objects.using(alias).filter(message_id=id_for(letter.id))
    return rows.filter(destination__in=_ids_of(alias, letter.consumer)) if letter.consumer else rows


def _ids_of(alias: str, consumer: str) -> list[int]:
    named = Destination.objects.using(alias).filter(kind=DestinationKind.CONSUMER, name=consumer)
    return list(named.values_list("id", flat=True))
