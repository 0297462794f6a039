"""Park and restore the deliveries that a topic already had when it was paused.

Only the first delivery of an aggregate is pending, so a parked delivery blocks the later ones without more work.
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
    """Return the deliveries that are parked."""
    return Delivery.objects.using(alias).filter(is_parked(), status=DeliveryStatus.PENDING)


def park_deliveries(database: Database, lane: Q) -> int:
    """Park the deliveries of paused topics among the first due ones of a lane. Return their number."""
    due = Delivery.objects.using(database.alias).filter(lane, is_movable(parks=True))

    def park() -> int:
        with database.transaction() as cursor, locked_pauses(database) as paused:
            database.walk_indexes(cursor)
            first = due.order_by("available_at", "id").values_list("id", "topic")[:CHUNK]
            ids = [pk for pk, topic in first if topic in paused.topics]
            return _move(database, ids, parks=True)

    return database.retrying(park)


def restore_deliveries(database: Database, paused: TopicSelection) -> int:
    """Restore some parked deliveries whose topic is no longer paused, in the open transaction. Return their number."""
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
