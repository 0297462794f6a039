"""Retry, discard or restore the deliveries that an operator selects for one consumer."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from uuid import UUID

from django.db.models import Exists, OuterRef, Q, QuerySet

from django_outbox.causes import Cause
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.lifecycle import (
    State,
    is_cancelled,
    is_discardable,
    is_waiting_for_retry,
)
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import OutboxError
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.models import (
    Delivery,
    DeliveryStatus,
    Destination,
    DestinationKind,
    OutboxMessage,
    Status,
)
from django_outbox.operations.audit_trail import note_changes
from django_outbox.operations.messages.changes import (
    DISCARD,
    RESTORE,
    Action,
    Changed,
    discard_line,
    id_chunks,
)
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.task_names import is_call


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


def applies_to(action: Action) -> Q:
    """Return a filter for the deliveries that ``REQUEUE``, ``DISCARD`` or ``RESTORE`` changes."""
    if action is RESTORE:
        is_final = is_cancelled() | Q(last_cause__in=(Cause.STOPPED, Cause.EXPIRED))
        return State.DISCARDED.condition & ~is_final
    return is_discardable() if action is DISCARD else State.DEAD.condition | is_waiting_for_retry()


def was_interrupted() -> Q:
    """Return a filter for the dead and discarded calls that may already have had their effect."""
    return Q(
        is_call(),
        status__in=(DeliveryStatus.DEAD, DeliveryStatus.DISCARDED),
        last_cause__in=(Cause.CRASHED, Cause.TIMED_OUT),
    )


def _revoked_retries(alias: str, ids: Sequence[int]) -> QuerySet[Delivery]:
    """Return the revoked calls among these that were tried before. A restore can cancel their revoke."""
    rows = Delivery.objects.using(alias)
    tried = rows.filter(is_call(DURABLE_CONSUMER), id__in=ids).exclude(
        started_at=None, last_cause=""
    )
    requeues = dict(tried.values_list("message_id", "requeues"))
    calls = OutboxMessage.objects.using(alias).filter(message_id__in=list(requeues))
    marks = calls.values_list("message_id", "payload__revoked")
    return rows.filter(
        message_id__in=[key for key, mark in marks if (mark or 0) > (requeues[key] or 0)]
    )


def change_deliveries(
    action: Action,
    selected: QuerySet[Delivery],
    ids: Sequence[int],
    reason: str,
    record: Callable[[int], object] = lambda changed: None,
) -> int:
    """Requeue or discard those of the ``selected`` deliveries that have these ids, in one transaction.

    A requeue makes waiting deliveries due now. Return the number of changed deliveries, with which
    ``record`` is called inside the transaction.
    """
    store, rows = store_for(selected.db), selected.filter(applies_to(action), id__in=ids)

    def named() -> Iterator[tuple[UUID, str]]:
        yield from rows.values_list("message_id", "destination__name")

    def change() -> int:
        with store.database.transaction():
            note_changes(action.name, named())
            if action is DISCARD:
                changed = store.discard(rows, discard_line(reason))
                store.make_discard_final(_revoked_retries(selected.db, ids))
            elif action is RESTORE:
                changed = store.undo_discard(rows)
            else:
                changed = store.retry_now(rows) + store.requeue(rows)
            record(changed)
            return changed

    changed = store.database.retrying(change)
    store.unblock_after(Delivery.objects.filter(id__in=ids))
    return changed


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
        return self._matching().filter(applies_to(self.action))

    def running(self) -> int:
        """Return how many selected deliveries cannot be discarded because their handler is running."""
        return (
            self._matching().filter(State.STARTED.condition).count()
            if self.action is DISCARD
            else 0
        )

    def apply(self, reason: str, progress: Callable[[int], object]) -> Changed:
        """Apply the action in chunks, and call ``progress`` with the number changed after each."""
        rows, changed = self.changeable(), 0
        for ids in id_chunks(rows):
            changed += change_deliveries(self.action, rows, ids, reason)
            progress(changed)
        return Changed(changed, self.running())

    def _matching(self) -> QuerySet[Delivery]:
        selection, alias = self.selection, outbox_alias()
        statuses = [DeliveryStatus.DEAD] * (Status.DEAD in selection.statuses)
        statuses += [DeliveryStatus.DISCARDED] * (Status.DISCARDED in selection.statuses)
        if Status.PENDING in selection.statuses:
            statuses += [DeliveryStatus.PENDING, DeliveryStatus.BLOCKED]
        own = Selection(
            topics=selection.topics,
            tasks=selection.tasks,
            error=selection.error,
            is_for_undo=selection.is_for_undo,
            message_ids=selection.message_ids,
        )
        found: Q = own.delivery_filter(alias)
        of_message = replace(
            selection,
            statuses=frozenset(),
            topics=(),
            tasks=(),
            error="",
            is_for_undo=False,
            message_ids=(),
        )
        if of_message != Selection():
            found &= Q(Exists(of_message.messages().filter(message_id=OuterRef("message_id"))))
        rows = Delivery.objects.using(alias)
        return rows.filter(found, destination__in=self.consumers, status__in=statuses)
