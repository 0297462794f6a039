"""What the workers tell each other about their queues, through ``QueueProgress`` and ``AnnouncedLane``.

For the calls that it leaves in their rows, a worker sends a wake-up, which reaches an idle worker. A busy
worker would receive that too late, so the lane is also announced in a row that workers read about once a
second. A survey of the deliveries would need no such row, but costs more while a snapshot is open.
"""

from __future__ import annotations

from datetime import timedelta
from math import ceil

from django_outbox.context import fitted
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow, as_aware, as_moment, as_parameter
from django_outbox.deliveries.store import LaneKey
from django_outbox.models import AnnouncedLane, QueueProgress

_LANE_KEY = ("destination_id", "queue", "niceness", "limited_task")


def store_progress(alias: str, queue: str, priority: int, sent_at: float) -> None:
    """Tell the other workers that a message which was sent at this Unix time has passed through the queue."""
    database = database_for(alias)
    queue = fitted(queue)
    time = as_parameter(as_aware(ceil(sent_at * 1e6)), database.connection)
    row = QueueProgress.objects.using(alias).filter(queue=queue, priority=priority)
    if not row.filter(passed_until__lt=time).update(passed_until=time) and not row.exists():
        database.insert_missing([QueueProgress(queue=queue, priority=priority, passed_until=time)])


def read_progress(alias: str, queue: str, priority: int) -> float:
    """Return the latest time that ``store_progress()`` was given, or 0."""
    row = QueueProgress.objects.using(alias).filter(queue=fitted(queue), priority=priority).first()
    return as_moment(row.passed_until, database_for(alias).connection).timestamp() if row else 0.0


def announce_lane(alias: str, lane: LaneKey) -> None:
    """Tell the other workers that the lane has limited or ordered calls which may start."""
    key = dict(zip(_LANE_KEY, lane, strict=True))
    if not AnnouncedLane.objects.using(alias).filter(**key).update(announced_at=DatabaseNow()):
        database_for(alias).insert_missing([AnnouncedLane(**key)])


def announced_lanes(alias: str, within: timedelta) -> list[LaneKey]:
    """Return the lanes that ``announce_lane()`` has recently been given."""
    recent = AnnouncedLane.objects.using(alias).filter(announced_at__gte=DatabaseNow() - within)
    return list(recent.values_list(*_LANE_KEY))
