"""List the deliveries of one consumer, task or publisher.

The lists contain what ``monitoring/tallies.py`` counts, and are read in the order of an index.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final

from django.db import connections
from django.db.models import Exists, OuterRef, Q, QuerySet

from django_outbox.databases import database_for
from django_outbox.databases.bounded import ScalarQuery
from django_outbox.databases.clock import as_moment, as_parameter
from django_outbox.deliveries import conditions
from django_outbox.foundation.orm.reading_once import read_once
from django_outbox.models import Delivery, Status
from django_outbox.models.deliveries import LANE_ORDER
from django_outbox.operations.messages.faults import with_fault
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import delivery_rank
from django_outbox.operations.monitoring.tallies import STATES, deliveries_of

#: The lists of finished deliveries, which are not counted, by the names that URLs use.
FINISHED: Final = {"handled": conditions.DONE, "discarded": conditions.DISCARDED}
#: The states whose deliveries are grouped by their failure. A retry that is due counts as due.
FAILED: Final = ("retrying", "dead", "due")
#: How many retrying or due deliveries are inspected to group their failures.
GROUPED = 1_000
#: How many of the latest finished deliveries, of all destinations, are searched for one list.
SEARCHED = 50_000


def filtered(rows: QuerySet[Delivery], filters: Selection) -> QuerySet[Delivery]:
    """Keep the deliveries that match the filters. Their times are those at which they became dead."""
    rows = rows.filter(replace(filters, error="").delivery_filter(rows.db))
    if filters.error and filters.is_for_undo:
        rows = rows.filter(filters.has_error())
    elif error := filters.error:
        # Groups are named after the exception, which the last error of a ``RejectMessage`` omits.
        is_raised = Q(fault__istartswith=f"{error}\n") | Q(fault__icontains=f".{error}\n")
        rows = with_fault(rows).filter(filters.has_error() | is_raised)
    if filters.aggregate_type or filters.aggregate_id:
        own = Selection(aggregate_type=filters.aggregate_type, aggregate_id=filters.aggregate_id)
        rows = rows.filter(Exists(own.messages().filter(message_id=OuterRef("message_id"))))
    if filters.location:
        rows = with_fault(rows).filter(fault__endswith=f"\n{filters.location}")
    return rows


@dataclass(frozen=True, slots=True)
class DeliveryList:
    """The deliveries of one consumer, task or publisher that are in one state."""

    kind: str
    name: str
    state: str
    """A key of ``DELIVERY_STATES``, or an empty string for all states."""
    filters: Selection = field(default_factory=Selection)

    def rows(self) -> QuerySet[Delivery]:
        """Return the deliveries in this state that match the filters, unordered."""
        rows = deliveries_of(self.kind, self.name, self.state if self.state in STATES else None)
        if self.state in FINISHED:
            rows = rows.filter(FINISHED[self.state])
        return filtered(rows, self.filters)

    def in_order(self) -> QuerySet[Delivery]:
        """Return ``rows()`` with the next to run, or the latest to finish, first."""
        rows = self.rows()
        if self.state == "dead":
            return rows.order_by("-id")
        if self.state == "blocked":
            return rows.filter(ordering_key__isnull=False).order_by("ordering_key", "status", "id")
        if self.state not in FINISHED:
            return rows.order_by(*LANE_ORDER)
        # No index lists the finished deliveries of one destination.
        if oldest := _oldest_searched(rows.db)[self.state]:
            rows = rows.filter(finished_at__gte=oldest)
        return rows.order_by("-finished_at")


@read_once
def _oldest_searched(alias: str) -> dict[str, datetime | None]:
    """Return where the search ends for each list in ``FINISHED``, or None if it reads all deliveries."""
    queries = []
    for condition in FINISHED.values():
        latest = Delivery.objects.using(alias).filter(condition).order_by("-finished_at")
        last = latest.values("finished_at")[SEARCHED : SEARCHED + 1]
        queries.append(ScalarQuery(last, is_value=True))
    _now, *times = database_for(alias).scalars(queries)
    connection = connections[alias]
    return {
        name: time and as_parameter(as_moment(time, connection), connection)
        for name, time in zip(FINISHED, times, strict=True)
    }


def blockers_of(deliveries: Iterable[Delivery]) -> dict[int, Delivery]:
    """Map the id of each blocked delivery to the delivery that its aggregate is waiting for.

    That one is annotated with its ``rank``. A delivery is left out if the one before it has just
    finished.
    """
    blocked = [each for each in deliveries if each.status == Status.BLOCKED]
    if not blocked:
        return {}
    candidates = Delivery.objects.using(blocked[0]._state.db).filter(
        Q(status=Status.PENDING) | Q(status=Status.DEAD, blocks_when_dead=True),
        destination_id__in={each.destination_id for each in blocked},
        ordering_key__in={each.ordering_key for each in blocked},
    )
    found: dict[int, Delivery] = {}
    for first in candidates.annotate(rank=delivery_rank()).order_by("id"):
        for each in blocked:
            is_same = (each.destination_id, each.ordering_key) == (
                first.destination_id,
                first.ordering_key,
            )
            if is_same and (first.id < each.id or first.status == Status.PENDING):
                found.setdefault(each.id, first)
    return found
