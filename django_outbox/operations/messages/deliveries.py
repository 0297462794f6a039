"""Retry or discard the deliveries that an operator selects for one consumer."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from django.db.models import Exists, OuterRef, Q, QuerySet

from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.lifecycle import State, is_discardable, is_waiting_for_retry
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import OutboxError
from django_outbox.models import Delivery, DeliveryStatus, Destination, DestinationKind, Status
from django_outbox.operations.messages.changes import (
    DISCARD,
    Action,
    Changed,
    discard_line,
    id_chunks,
)
from django_outbox.operations.messages.selection import Selection


def operable_destinations(using: str | None = None) -> QuerySet[Destination]:
    """Return the stored consumers, and the publishers of routes that have several."""
    kinds = (DestinationKind.CONSUMER, DestinationKind.PUBLISHER)
    rows = Destination.objects.using(using or outbox_alias()).filter(kind__in=kinds)
    return rows.order_by("kind", "name") if has_deliveries(rows.db) else rows.none()


def option_value(kind: str, name: str) -> str:
    """Return the value of ``--consumer`` that selects this destination."""
    return name if kind == DestinationKind.CONSUMER else f"{kind}:{name}"


def consumer_named(name: str) -> Destination:
    """Return the stored consumer, or the publisher for ``publisher:ALIAS``, or raise ``OutboxError``."""
    stored = list(operable_destinations())
    for each in stored:
        if name in (option_value(each.kind, each.name), f"{each.kind}:{each.name}"):
            return each
    if not stored:
        raise OutboxError(
            "No consumer uses the database transport, so there are no deliveries. For a broker's"
            " dead letters, use outbox_dead_letters."
        )
    raise OutboxError(
        f"The database transport has no consumer {name!r}. Run outbox_consumers to list the"
        " consumers. For Django tasks, the name is 'django-tasks'. For a publisher of a route with"
        " several, it is 'publisher:ALIAS'."
    )


@dataclass(frozen=True, slots=True)
class SelectedDeliveries:
    """The deliveries that ``selection`` describes, for ``REQUEUE`` or ``DISCARD``.

    The status and the error are those of the delivery, and the other filters apply to its message.
    The status ``pending`` stands for every unfinished delivery.
    """

    action: Action
    selection: Selection
    consumers: QuerySet[Destination] | list[Destination]

    def changeable(self) -> QuerySet[Delivery]:
        """Return the selected deliveries that the action applies to."""
        if self.action is DISCARD:
            return self._matching().filter(is_discardable())
        return self._matching().filter(State.DEAD.condition | is_waiting_for_retry())

    def running(self) -> int:
        """Return how many selected deliveries cannot be discarded because their handler is running."""
        return (
            self._matching().filter(State.STARTED.condition).count()
            if self.action is DISCARD
            else 0
        )

    def apply(self, reason: str, progress: Callable[[int], object]) -> Changed:
        """Apply the action in chunks, and call ``progress`` with the number changed after each."""
        store, rows = store_for(), self.changeable()
        changed = 0
        for ids in id_chunks(rows):
            chunk = rows.filter(id__in=ids)
            if self.action is DISCARD:
                changed += store.discard(chunk, discard_line(reason))
            else:
                changed += store.retry_now(chunk) + store.requeue(chunk)
            progress(changed)
        return Changed(changed, self.running())

    def _matching(self) -> QuerySet[Delivery]:
        selection, alias = self.selection, outbox_alias()
        statuses = [DeliveryStatus.DEAD] * (Status.DEAD in selection.statuses)
        if Status.PENDING in selection.statuses:
            statuses += [DeliveryStatus.PENDING, DeliveryStatus.BLOCKED]
        own = Selection(
            topics=selection.topics, error=selection.error, message_ids=selection.message_ids
        )
        found: Q = own.common_filter(alias, time="finished_at")
        of_message = replace(selection, statuses=frozenset(), topics=(), error="", message_ids=())
        if of_message != Selection():
            found &= Q(Exists(of_message.messages().filter(message_id=OuterRef("message_id"))))
        rows = Delivery.objects.using(alias)
        return rows.filter(found, destination__in=self.consumers, status__in=statuses)
