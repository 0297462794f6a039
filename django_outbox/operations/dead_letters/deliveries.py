"""List, requeue and discard the dead deliveries of the database transport as dead letters."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from uuid import UUID

from django.db import connections
from django.db.models import Count, QuerySet

from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import as_moment
from django_outbox.deliveries.loading import messages_of
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import Message
from django_outbox.models import Delivery, Destination, DestinationKind, OutboxMessage
from django_outbox.operations.dead_letters.actions import (
    GROUPS,
    FoundLetters,
    chunks_of,
    groups_of,
    log_change,
    page_of,
)
from django_outbox.operations.messages.changes import CHUNK, DISCARD, REQUEUE
from django_outbox.operations.messages.deliveries import operable_destinations
from django_outbox.operations.messages.delivery_lists import filtered
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.selected.base import Consent
from django_outbox.operations.selected.deliveries import SelectedDeliveries
from django_outbox.transports.dead_letters import DeadLetter, Decision, Visit


@dataclass(frozen=True)
class DeadDeliveries:
    """Gives the commands access to dead deliveries, as if they were in dead-letter
    queues.

    Each consumer or publisher has one such queue, with a name like ``consumer:ledger``.
    """

    alias: str
    destinations: dict[str, int]
    """The id of each ``Destination``, keyed by a queue name such as ``consumer:ledger``."""

    @classmethod
    def stored_in(cls, alias: str) -> DeadDeliveries:
        """Return a ``DeadDeliveries`` for all consumers and publishers that are stored in this
        database.

        It has no queues if the database has no table of deliveries.
        """
        # Nothing is attempted there, and its name is that of a broker's queue.
        stored = operable_destinations(alias).exclude(kind=DestinationKind.UNHANDLED)
        return cls(alias, {queue_of(each): each.id for each in stored})

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the names of all queues of dead deliveries, or only of those in ``names``.

        A name may be given in full, as in ``consumer:ledger``, or as ``ledger`` alone.
        """
        return tuple(
            queue
            for queue in self.destinations
            if not names or queue in names or queue.partition(":")[2] in names
        )

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the number of dead deliveries in each queue."""
        ids = [self.destinations[queue] for queue in queues]
        dead = Delivery.objects.using(self.alias).dead().filter(destination_id__in=ids)
        numbers = dict(dead.values_list("destination_id").annotate(Count("id")))
        return {queue: numbers.get(self.destinations[queue], 0) for queue in queues}

    def find(
        self,
        queue: str,
        selection: Selection,
        *,
        with_bodies: bool = False,
        asks_inboxes: bool = False,
    ) -> FoundLetters:
        """Return one page of the matching dead deliveries, and count all of them by topic and reason."""
        matching = self.matching(queue, selection)
        forgotten = 0
        if asks_inboxes:
            consent = replace(Consent.implied_by(selection), forgotten=Include.NONE)
            forgotten = SelectedDeliveries(REQUEUE, matching, consent).forgotten().count()
            matching = matching.exclude(consent.leaves_out(REQUEUE.verb))
        rows, next_after = page_of(matching, selection)
        messages: dict[UUID, Message] = {}
        if with_bodies:
            stored = OutboxMessage.objects.using(self.alias)
            wanted = stored.filter(message_id__in=[row.message_id for row in rows])
            messages = {each.id: each for each in messages_of(wanted)}
        groups = groups_of(matching, error="last_error", dead_at="finished_at")
        total = sum(each.number for each in groups) if len(groups) < GROUPS else matching.count()
        return FoundLetters(
            queue,
            tuple(_letter(row, messages.get(row.message_id)) for row in rows),
            Visit(total, seen=total, forgotten=forgotten),
            groups=groups,
            matching=total,
            next_after=next_after,
        )

    def change(
        self,
        queue: str,
        selection: Selection,
        decision: Decision,
        *,
        reason: str = "",
        progress: Callable[[int], object] = lambda seen: None,
        seconds: float | None = None,
        include: Include | None = None,
    ) -> Visit:
        """Requeue or discard the matching dead deliveries, oldest first, and return the counts.

        They are changed in chunks, each in its own transaction. After each chunk, ``progress`` is
        called with the number of deliveries read so far. No further chunk starts once ``seconds``
        have passed. Only a publisher's deliveries can be skipped as forgotten.
        """
        visit = Visit(total=0, last=selection.after)
        consent = Consent.implied_by(selection)
        consent = replace(consent, forgotten=include or consent.forgotten)
        action = REQUEUE if decision is Decision.REQUEUE else DISCARD
        dead = SelectedDeliveries(action, Delivery.objects.using(self.alias).dead(), consent)
        for ids in chunks_of(self.matching(queue, selection), CHUNK, visit, seconds):
            done = dead.change(ids, reason)
            visit.forgotten += done.forgotten
            if action is REQUEUE:
                visit.requeued += done.changed
            else:
                visit.discarded += done.changed
            progress(visit.seen)
        log_change(queue, visit, reason)
        return visit

    def everywhere(self, selection: Selection, queues: Sequence[str] = ()) -> QuerySet[Delivery]:
        """Return the matching dead deliveries in these queues, or by default in all."""
        ids = [self.destinations[each] for each in queues or self.destinations]
        dead = Delivery.objects.using(self.alias).dead()
        return filtered(dead.filter(destination_id__in=ids), selection)

    def matching(self, queue: str, selection: Selection) -> QuerySet[Delivery]:
        """Return the dead deliveries in this queue that match the selection's filters."""
        return self.everywhere(selection, [queue])


def queue_of(destination: Destination) -> str:
    """Return the queue name under which a destination's dead deliveries appear, such as
    ``consumer:ledger``.
    """
    return f"{destination.kind}:{destination.name}"


def _letter(delivery: Delivery, message: Message | None) -> DeadLetter:
    connection = connections[delivery._state.db or outbox_alias()]
    return DeadLetter(
        id=delivery.message_id,
        topic=delivery.topic,
        reason=delivery.last_error,
        queue="",
        given_up_at=delivery.finished_at and as_moment(delivery.finished_at, connection),
        cause=delivery.last_cause,
        headers={},
        body=b"" if message is None else message.body.encode(),
        decode=partial(_existing, message),
        is_delivery=True,
    )


def _existing(message: Message | None, _body: bytes) -> Message:
    if message is None:
        raise MalformedMessage("message", "is no longer in the outbox")
    return message
