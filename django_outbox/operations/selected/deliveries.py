"""Selected deliveries of the database transport."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final
from uuid import UUID

from django.db.models import Count, Exists, OuterRef, Q, QuerySet
from django.db.models.functions import Substr

from django_outbox.databases import database_for, outbox_alias
from django_outbox.deliveries import conditions
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, Destination, Status
from django_outbox.operations.audit_trail import note_changes
from django_outbox.operations.messages.changes import DISCARD, RESTORE, Action, Changed, id_chunks
from django_outbox.operations.messages.deliveries import applies_to, recall_successes
from django_outbox.operations.messages.forgotten import Include, forgotten_deliveries
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.selected.audience import Audience
from django_outbox.operations.selected.base import Consent, Group, OnProgress, Preview

#: The number of leading characters of an error by which a preview groups deliveries.
_HEAD: Final = 100
#: The statuses of deliveries that each status of a selection stands for.
_STATUSES: Final = {
    Status.PENDING: (Status.PENDING, Status.BLOCKED),
    Status.DEAD: (Status.DEAD,),
    Status.DISCARDED: (Status.DISCARDED,),
}


@dataclass(frozen=True)
class SelectedDeliveries:
    """A requeue, a discard or a restore of the deliveries in ``rows``."""

    action: Action
    rows: QuerySet[Delivery]
    consent: Consent
    is_counted: bool = False
    """Whether the action applied to all ``rows`` a moment ago, so that a preview must count them all."""

    @classmethod
    def matching(
        cls,
        action: Action,
        selection: Selection,
        destinations: QuerySet[Destination] | list[Destination],
    ) -> SelectedDeliveries:
        """Select the deliveries to these destinations that match a command's filters.

        The status and the error are those of the delivery, and the other filters apply to its message.
        """
        own = Selection(
            topics=selection.topics,
            tasks=selection.tasks,
            error=selection.error,
            is_for_undo=selection.is_for_undo,
            message_ids=selection.message_ids,
        )
        of_message = replace(
            selection,
            statuses=frozenset(),
            topics=(),
            tasks=(),
            error="",
            is_for_undo=False,
            message_ids=(),
        )
        statuses = [each for status in sorted(selection.statuses) for each in _STATUSES[status]]
        rows = Delivery.objects.using(outbox_alias()).filter(
            own.delivery_filter(outbox_alias()), destination__in=destinations, status__in=statuses
        )
        if of_message != Selection():
            messages = of_message.messages().filter(message_id=OuterRef("message_id"))
            rows = rows.filter(Exists(messages))
        return cls(action, rows, Consent.implied_by(selection))

    def applicable(self) -> QuerySet[Delivery]:
        """Return the deliveries that the action would change if the operator accepted every risk."""
        return self.rows if self.is_counted else self.rows.filter(applies_to(self.action))

    def changeable(self) -> QuerySet[Delivery]:
        """Return the deliveries that the action changes."""
        return self._accepted().exclude(self._is_forgotten())

    def forgotten(self) -> QuerySet[Delivery]:
        """Return the deliveries that are skipped because another service may have forgotten them."""
        return self._accepted().filter(self._is_forgotten())

    def untouched(self) -> Counter[str]:
        """Count by topic the messages whose deliveries are all left out, for lack of consent."""
        is_left_out = self.consent.leaves_out(self.action.verb) | self._is_forgotten()
        topics = dict(self.applicable().filter(is_left_out).values_list("message_id", "topic"))
        if topics:
            for message_id in self.changeable().values_list("message_id", flat=True):
                topics.pop(message_id, None)
        return Counter(topics.values())

    def preview(self, audience: Audience) -> Preview:
        """Count what ``apply()`` would change and skip."""
        audience.add_deliveries(self.action.verb, self.changeable())
        return self.count()

    def count(self) -> Preview:
        """Return the numbers of ``preview()``."""
        groups = Counter[Group]()
        rows = self.changeable().annotate(head=Substr("last_error", 1, _HEAD)).order_by()
        counted = rows.values_list("status", "topic", "head").annotate(Count("id"))
        for status, topic, error, number in counted.iterator():
            groups[Group(status, topic, error.partition("\n")[0].strip())] += number
        return Preview(Changed(groups.total()) + self._skipped(), groups)

    def message_ids(self) -> set[UUID]:
        """Return the ids of the messages whose deliveries the action changes, or counts as skipped."""
        rows = self.applicable()
        if self.action is DISCARD:
            rows |= self.rows.filter(conditions.STARTED)
        return set(rows.values_list("message_id", flat=True))

    def apply(self, reason: str, progress: OnProgress) -> Changed:
        """Change the deliveries, with one transaction for each chunk."""
        changed = 0
        for ids in self._id_chunks():
            changed += self.change(ids, reason).changed
            progress(changed, changed)
        return Changed(changed) + self._skipped()

    def change(
        self,
        ids: Sequence[int],
        reason: str,
        record: Callable[[Changed], object] = lambda done: None,
    ) -> Changed:
        """Change those of the deliveries that have these ids, in one transaction.

        A requeue makes waiting deliveries due now. ``record`` gets the result inside the transaction.
        """
        chunk = replace(self, rows=self.rows.filter(id__in=ids))
        rows = chunk.changeable()
        forgotten = chunk.forgotten().count()
        store = store_for(rows.db)

        def change() -> Changed:
            with store.database.transaction():
                if self.action is not DISCARD:  # Wait for a transaction that is revoking one.
                    locked = Delivery.objects.using(rows.db).filter(id__in=ids).select_for_update()
                    list(locked.order_by("id").values_list("id"))
                places = rows.values_list("message_id", "destination__name")
                note_changes(self.action.verb.value, places)
                if self.action is DISCARD:
                    recall_successes(rows)
                    changed = store.discard_replays(rows, reason) + store.discard(rows, reason)
                elif self.action is RESTORE:
                    changed = store.undo_discard(rows)
                else:
                    changed = store.retry_now(rows) + store.requeue(rows)
                done = Changed(changed, forgotten=forgotten)
                record(done)
                return done

        done = store.database.retrying(change)
        store.unblock_after(Delivery.objects.filter(id__in=ids))
        return done

    def _id_chunks(self) -> Iterator[list[int]]:
        chunks = id_chunks(self.changeable())
        while True:
            with database_for(self.rows.db).reading_many():
                ids = next(chunks, None)
            if ids is None:
                return
            yield ids

    def _accepted(self) -> QuerySet[Delivery]:
        return self.applicable().exclude(self.consent.leaves_out(self.action.verb))

    def _is_forgotten(self) -> Q:
        if self.action is DISCARD or self.consent.forgotten is not Include.NONE:
            return Q(pk__in=[])
        return forgotten_deliveries(self.applicable())

    def _skipped(self) -> Changed:
        if self.action is DISCARD:
            return Changed(running=self.rows.filter(conditions.STARTED).count())
        return Changed(forgotten=self.forgotten().count())
