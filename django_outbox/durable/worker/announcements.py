"""What the workers tell each other about their queues, through the table ``WakeUpCount``.

For the calls that it leaves in their rows, a worker sends a wake-up, which reaches an idle worker. A busy
worker would receive that too late, so the lane is also announced in a row that workers read about once a
second. A survey of the deliveries would need no such row, but costs more while a snapshot is open.
"""

from __future__ import annotations

from datetime import timedelta
from math import ceil
from typing import Final

from django_outbox.celery_workers.turns import row_of, take_turn
from django_outbox.context import fitted
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow, as_aware, as_moment, as_parameter
from django_outbox.deliveries.store import LaneKey
from django_outbox.models import WakeUpCount

_WAITING: Final = "waiting "


def store_progress(alias: str, queue: str, priority: int, sent_at: float) -> None:
    """Tell the other workers that a message which was sent at this Unix time has passed through the queue."""
    database = database_for(alias)
    name = f"progress {priority} {queue}"
    time = as_parameter(as_aware(ceil(sent_at * 1e6)), database.connection)
    row = row_of(alias, name)
    if not row.filter(sent_at__lt=time).update(sent_at=time) and not row.exists():
        database.insert_missing([WakeUpCount(job=fitted(name, 255), sent_at=time)])


def read_progress(alias: str, queue: str, priority: int) -> float:
    """Return the latest time that ``store_progress()`` was given, or 0."""
    row = row_of(alias, f"progress {priority} {queue}").first()
    return as_moment(row.sent_at, database_for(alias).connection).timestamp() if row else 0.0


def announce_lane(alias: str, lane: LaneKey) -> None:
    """Tell the other workers that the lane has limited or ordered calls which may start."""
    destination_id, queue, niceness = lane
    take_turn(alias, f"{_WAITING}{destination_id} {niceness} {queue}", timedelta(0))


def announced_lanes(alias: str, within: timedelta) -> list[LaneKey]:
    """Return the lanes that ``announce_lane()`` has recently been given."""
    rows = WakeUpCount.objects.using(alias).filter(job__startswith=_WAITING)
    lanes = []
    for name in rows.filter(sent_at__gte=DatabaseNow() - within).values_list("job", flat=True):
        destination_id, niceness, queue = name.removeprefix(_WAITING).split(" ", 2)
        lanes.append((int(destination_id), queue, int(niceness)))
    return lanes
