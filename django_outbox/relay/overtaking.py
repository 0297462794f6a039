"""Choose the messages that the relay publishes before an older backlog: urgent ones, and recent commits."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from django.db.models import OuterRef, Q, QuerySet, Subquery
from django.db.models.functions import Coalesce

from django_outbox.databases import Database
from django_outbox.databases.clock import as_moment, as_parameter, read_clock
from django_outbox.databases.features import uses_sql
from django_outbox.messages.batches import Limits
from django_outbox.models import OutboxMessage, Status
from django_outbox.models.paused import of_topics

#: How long an event may take to commit, and still be found by ``UrgentMessages``.
_LATE_COMMIT: Final = timedelta(seconds=1)


class UrgentMessages:
    """Finds the messages that are more urgent than a backlog. Create one for each backlog."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._position: datetime | None = None
        """The due time up to which it has searched for the default priority, which no index has."""

    def above(self, priority: int, limits: Limits) -> list[int]:
        """Return the ids of up to ``limits.rows`` due messages whose priority is higher than this one."""
        if not uses_sql(self._database.connection):
            return []
        due = OutboxMessage.objects.using(self._database.alias).due()
        due = due.filter(of_topics(limits.topics), of_topics(limits.reachable))
        urgent = due.filter(niceness__lt=-priority).order_by("niceness", "available_at", "id")
        with self._database.transaction() as cursor:
            self._database.walk_indexes(cursor)
            ids = list(urgent.values_list("id", flat=True)[: limits.rows])
            if priority < 0:
                ids += self._read_on(due.filter(niceness=None), limits.rows - len(ids))
        return ids

    def _read_on(self, due: QuerySet[OutboxMessage], rows: int) -> list[int]:
        """Go on from the last search, so that all searches together read the backlog about once."""
        connection = self._database.connection
        if self._position:
            due = due.filter(available_at__gte=as_parameter(self._position, connection))
        self._position = read_clock(self._database.alias) - _LATE_COMMIT
        found = list(
            due.order_by("available_at", "id").values_list("id", "available_at")[: rows + 1]
        )
        if len(found) > rows:
            _, due_at = found.pop()
            self._position = min(self._position, as_moment(due_at, connection))
        return [pk for pk, _ in found]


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
