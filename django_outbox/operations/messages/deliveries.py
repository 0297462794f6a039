"""Retry, discard or restore the deliveries that an operator selects for one consumer."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any
from uuid import UUID

from django.db.models import Exists, OuterRef, Q, QuerySet

from django_outbox.consumers.inbox import remember, remembered
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.lifecycle import (
    State,
    has_none,
    is_discardable,
    is_waiting_for_retry,
)
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import OutboxError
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
    id_chunks,
)
from django_outbox.operations.messages.forgotten import consumer_or_default, forgotten_deliveries
from django_outbox.operations.messages.loading import in_parts
from django_outbox.operations.messages.selection import Selection
from django_outbox.recovery.marks import note_for
from django_outbox.recovery.rules import Rule, Verb, may, ruled


def operable_destinations(using: str | None = None) -> QuerySet[Destination]:
    """Return the stored consumers, the publishers of routes that have several, and where unhandled events wait."""
    kinds = DestinationKind.values
    rows = Destination.objects.using(using or outbox_alias()).filter(kind__in=kinds)
    return rows.order_by("kind", "name") if has_deliveries(rows.db) else rows.none()


def option_value(kind: str, name: str) -> str:
    """Return the value of ``--consumer`` that selects this destination."""
    return name if kind == DestinationKind.CONSUMER else f"{kind}:{name}"


def consumer_named(name: str) -> Destination:
    """Return the stored consumer, or the destination for ``KIND:NAME``, or raise ``OutboxError``."""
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
    if action is DISCARD:
        return is_discardable()
    allowed = may(action.verb, Delivery)
    # A requeue would not change a delivery that is already due, or is blocked or paused.
    return (
        allowed if action is RESTORE else allowed & (State.DEAD.condition | is_waiting_for_retry())
    )


def left_out(verb: Verb, selection: Selection) -> Q:
    """Return a filter for the deliveries that a command skips, because the operator has not named them."""
    return Q(pk__in=[]) if selection.names_ids else ruled(verb, Delivery, Rule.IF_NAMED)


def recall_successes(rows: QuerySet[Delivery]) -> None:
    """Make the inboxes and these deliveries agree on what had succeeded before a replay.

    A forced replay has removed the inbox row. A replay to all consumers has deleted the delivery.
    """
    messages = OutboxMessage.objects.using(rows.db)
    replayed = messages.filter(message_id=OuterRef("message_id"), replayed_at__isnull=False)
    replays = rows.filter(~Q(succeeded_at=None) | ~has_none(replayed))
    replays = replays.filter(destination__kind=DestinationKind.CONSUMER)
    for name in set(replays.values_list("destination__name", flat=True)):
        consumer, own = consumer_or_default(name), replays.filter(destination__name=name)
        successes = dict(own.values_list("message_id", "succeeded_at"))
        # The time of the replay is the latest at which the message can have been handled.
        stored = messages.filter(message_id__in=list(successes))
        times: dict[UUID, Any] = dict(stored.values_list("message_id", "replayed_at"))
        for part in in_parts(stored):
            remember(consumer, [each for each in part if successes[each.id]])
            handled = remembered(consumer, [each for each in part if not successes[each.id]])
            store_for(rows.db).note_successes(own, {each: times[each] for each in handled})


def change_deliveries(
    action: Action,
    selected: QuerySet[Delivery],
    ids: Sequence[int],
    reason: str,
    record: Callable[[int], object] = lambda changed: None,
    *,
    include_forgotten: bool = False,
) -> int:
    """Requeue or discard those of the ``selected`` deliveries that have these ids, in one transaction.

    A requeue makes waiting deliveries due now. Return the number of changed deliveries, with which
    ``record`` is called inside the transaction. Old messages for another service are not sent again,
    unless ``include_forgotten`` is true.
    """
    store, rows = store_for(selected.db), selected.filter(applies_to(action), id__in=ids)
    if action is not DISCARD and not include_forgotten:
        rows = rows.exclude(forgotten_deliveries(rows))

    def named() -> Iterator[tuple[UUID, str]]:
        yield from rows.values_list("message_id", "destination__name")

    def change() -> int:
        with store.database.transaction():
            if action is not DISCARD:  # Wait for a transaction that is revoking one of them.
                locked = Delivery.objects.using(rows.db).filter(id__in=ids).select_for_update()
                list(locked.order_by("id").values_list("id"))
            note_changes(action.name, named())
            if action is DISCARD:
                recall_successes(rows)
                note = note_for(reason)
                changed = store.discard_replays(rows, note) + store.discard(rows, note)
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
        """Return the selected deliveries that the action changes."""
        rows = self.applicable().exclude(left_out(self.action.verb, self.selection))
        return rows.exclude(self._is_forgotten())

    def forgotten(self) -> int:
        """Return how many selected deliveries are skipped because an inbox may have forgotten them."""
        return self.applicable().filter(self._is_forgotten()).count()

    def _is_forgotten(self) -> Q:
        if self.action is DISCARD or self.selection.message_ids:
            return Q(pk__in=[])
        return forgotten_deliveries(self.applicable())

    def applicable(self) -> QuerySet[Delivery]:
        """Return ``changeable()``, and the deliveries that would have to be named."""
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
        is_named = bool(self.selection.message_ids)
        for ids in id_chunks(rows):
            changed += change_deliveries(self.action, rows, ids, reason, include_forgotten=is_named)
            progress(changed)
        return Changed(changed, self.running(), forgotten=self.forgotten())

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
