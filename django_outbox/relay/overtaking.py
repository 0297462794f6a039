"""Choose the messages that the relay publishes before an older backlog: urgent ones, and recent commits."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from django.db.models import OuterRef, Q, Subquery
from django.db.models.functions import Coalesce

from django_outbox.databases import Database
from django_outbox.databases.clock import as_moment
from django_outbox.databases.features import uses_sql
from django_outbox.messages.batches import Limits
from django_outbox.models import OutboxMessage, Status

#: No index has the events of the default priority, so only this many of the newest rows are inspected.
_NEWEST_ROWS: Final = 1000


def more_urgent(database: Database, priority: int, rows: int) -> list[int]:
    """Return the ids of up to ``rows`` due messages whose priority is higher than this one."""
    if not uses_sql(database.connection):
        return []
    due = OutboxMessage.objects.using(database.alias).due()
    urgent = due.filter(niceness__lt=-priority).order_by("niceness", "available_at", "id")
    newest = due.order_by("-available_at", "-id").values_list("id", "niceness")
    with database.transaction() as cursor:
        database.walk_indexes(cursor)
        ids = list(urgent.values_list("id", flat=True)[:rows])
        if priority < 0:
            ids += sorted(pk for pk, niceness in newest[:_NEWEST_ROWS] if niceness is None)
    return ids[:rows]


def overtaking(database: Database, limits: Limits, ids: Collection[int]) -> Limits | None:
    """Return the limits of a claim for those of these rows that may go first, or None if none may.

    A message may not overtake a pending message of its own aggregate.
    """
    if not uses_sql(database.connection):
        return None
    rows = OutboxMessage.objects.using(database.alias).order_by()
    earlier = rows.filter(
        Q(id__lt=OuterRef("id")) | Q(available_at__lt=OuterRef("available_at")),
        ~Q(aggregate_id=""),
        ~Q(id__in=ids),
        status=Status.PENDING,
        aggregate_type=OuterRef("aggregate_type"),
    ).values("id")
    fresh = earlier.filter(attempts=0)
    busy = earlier.filter(attempts__gt=0)
    same = OuterRef("aggregate_id")
    if database.dialect.indexes_busy_aggregates:
        # Each half has its own index. With a range, no other index has the requested order.
        fresh = fresh.filter(aggregate_id__range=(same, same)).order_by(
            "aggregate_id", "aggregate_type"
        )
        busy = busy.filter(aggregate_id__range=(same, same)).order_by("aggregate_id", "id")
    else:
        fresh = fresh.filter(aggregate_id=same)
        busy = busy.filter(aggregate_id=same)
    found = rows.filter(id__in=ids).annotate(
        earlier=Coalesce(Subquery(fresh[:1]), Subquery(busy[:1]))
    )
    columns = ("id", "status", "available_at", "aggregate_type", "aggregate_id", "earlier")
    with database.transaction() as cursor:
        database.walk_indexes(cursor)
        loaded = list(found.values_list(*columns, named=True))
    pending = [row for row in loaded if row.status == Status.PENDING]
    waiting = {(row.aggregate_type, row.aggregate_id) for row in pending if row.earlier}
    free = [row for row in pending if (row.aggregate_type, row.aggregate_id) not in waiting]
    if not free:
        return None
    since = as_moment(min(row.available_at for row in free), database.connection)
    return replace(limits, only=tuple(row.id for row in free), due_since=since)
