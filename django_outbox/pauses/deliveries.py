"""Hide the existing deliveries of a paused topic from claims, and restore them after the pause.

A delivery is hidden, or *parked*, by moving its due time far into the future. Later deliveries of
its aggregate are already blocked by it, so they need no change.
"""

from __future__ import annotations

from collections.abc import Collection

from django.db.models import Q

from django_outbox.databases import Database
from django_outbox.databases.parking import is_parked, shifted
from django_outbox.models import Delivery, DeliveryQuerySet, DeliveryStatus
from django_outbox.pauses.messages import CHUNK
from django_outbox.pauses.state import is_movable, lock_matching, locked_pauses
from django_outbox.routing import TopicSelection, pattern_regex


def parked_deliveries(alias: str) -> DeliveryQuerySet:
    """Return the pending deliveries whose due time a pause has moved far into the future."""
    return Delivery.objects.using(alias).filter(is_parked(), status=DeliveryStatus.PENDING)


def park_deliveries(database: Database, lane: Q) -> int:
    """Hide due deliveries of paused topics from workers, and return how many were hidden.

    Their due time is moved far into the future. One call inspects only the first ``CHUNK`` due
    deliveries that match ``lane``, which is a filter for one destination, task queue and priority.
    """
    due = Delivery.objects.using(database.alias).filter(lane, is_movable(parks=True))

    def park() -> int:
        with database.transaction() as cursor, locked_pauses(database) as paused:
            database.walk_indexes(cursor)
            first = due.order_by("available_at", "id").values_list("id", "topic")[:CHUNK]
            ids = [pk for pk, topic in first if topic in paused.topics]
            return _move(database, ids, parks=True)

    return database.retrying(park)


def restore_deliveries(database: Database, paused: TopicSelection) -> int:
    """Restore the due time of deliveries that a pause has hidden, if their topic is not in ``paused``.

    One call restores at most ``CHUNK`` deliveries, and returns their number. A transaction must be
    open.
    """
    if database.vendor == "mongodb":
        return 0
    rows = parked_deliveries(database.alias)
    for pattern, _ in paused.rules:
        rows = rows.exclude(topic__regex=pattern_regex(pattern))
    rows = rows.order_by("destination_id", "queue", "niceness", "available_at")
    return _move(database, list(rows.values_list("id", flat=True)[:CHUNK]), parks=False)


def _move(database: Database, ids: Collection[int], *, parks: bool) -> int:
    if not ids:
        return 0
    rows = lock_matching(Delivery.objects.using(database.alias), ids, is_movable(parks=parks))
    return rows.update(available_at=shifted(database.alias, parks=parks))
