"""Remember which RabbitMQ queues have existed, so that creating one again is reported as a loss.

A new broker looks like a first deployment, and a process forgets what it has seen when it ends. Only the
database can tell the difference. It has the times in ``KnownQueue`` and ``RecreatedQueue``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from django.db import connections

from django_outbox.conf import outbox_settings
from django_outbox.context import fitted
from django_outbox.databases.clock import DatabaseNow, as_moment, as_parameter, read_clock
from django_outbox.databases.outboxes import all_outboxes
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import KnownQueue, RecreatedQueue
from django_outbox.operations.monitoring.flow import QUEUE
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.publishers.broker import Finding, State

if TYPE_CHECKING:
    from django_outbox.brokers.rabbitmq.topology import WorkQueue

logger = get_logger("django_outbox.operations")

#: For how long the status reports a queue that was created again.
SHOWN_FOR: Final = timedelta(days=1)
_THERE: Final = (State.EXISTS, State.CONFLICT, State.CREATED)


@dataclass(frozen=True, slots=True)
class Sighting:
    """A queue that exists now, because a process has found or created it."""

    work_queue: str
    name: str
    """The name of the queue in RabbitMQ, which may be a partition of the work queue."""
    was_created: bool
    began_at: float
    """The monotonic time before the process asked RabbitMQ about it."""


def sightings_of(
    queue: WorkQueue, findings: Iterable[Finding[Any]], began_at: float
) -> Iterator[Sighting]:
    """Yield what the results of a declaration say about the work queue or its partitions."""
    from django_outbox.brokers.rabbitmq.topology import Queue  # It imports pika.

    for each in findings:
        if isinstance(each.item, Queue) and each.item.name in queue.names and each.state in _THERE:
            yield Sighting(queue.name, each.item.name, each.state is State.CREATED, began_at)


def note_sighting(sighting: Sighting, alias: str) -> bool:
    """Store that the queue exists. Return whether it was created although it had existed before."""
    connection = connections[alias]
    # The clock is read first, so that a slow answer cannot make ``began`` too late.
    now = read_clock(alias)
    began = now - timedelta(seconds=monotonic() - sighting.began_at)
    stored_now = as_parameter(now, connection)
    known, _ = KnownQueue.objects.using(alias).get_or_create(
        queue=fitted(sighting.name), defaults={"first_seen_at": stored_now}
    )
    # Two processes that start together may both create a new queue.
    had_existed = as_moment(known.first_seen_at, connection) < began
    if not (sighting.was_created and had_existed):
        return False
    RecreatedQueue.objects.using(alias).update_or_create(
        queue=fitted(sighting.work_queue), defaults={"recreated_at": stored_now}
    )
    return True


def note_declared(findings: Sequence[Finding[Any]], began_at: float) -> list[str]:
    """Store a command's results in each outbox, and return the work queues that had been deleted.

    A failure is only logged, because the command must work without a database.
    """
    settings = outbox_settings()
    if not findings or not (settings.topology or settings.celery.receive_from):
        return []
    from django_outbox.brokers.rabbitmq.topology import topology  # It imports pika.

    sightings = [it for each in topology().queues for it in sightings_of(each, findings, began_at)]
    if not sightings:
        return []
    deleted: set[str] = set()
    try:
        for outbox in all_outboxes():
            with outbox.served():
                if not has_table(KnownQueue, outbox.database):
                    _log_unmigrated(outbox.database)
                    continue
                for each in sightings:
                    if note_sighting(each, outbox.database):
                        deleted.add(each.work_queue)
    except Exception as error:
        for each in sightings:
            log_not_recorded(each, error)
    return sorted(deleted)


def log_not_recorded(sighting: Sighting, error: Exception) -> None:
    """Warn that ``note_sighting()`` has failed, if that may hide a loss."""
    if sighting.was_created:
        logger.warning(
            "The queue %r was created, but could not be recorded in the database (%s). If it existed"
            " before, its messages are lost, so replay them in the service that publishes them.",
            sighting.name,
            class_name(error),
            extra={"event": "queue_not_recorded", "queue": sighting.work_queue},
        )


def _log_unmigrated(alias: str) -> None:
    logger.warning(
        "The database %r is not migrated, so it cannot remember the queues. Run this command again"
        " after migrate, or a deleted queue may go unnoticed.",
        alias,
        extra={"event": "queue_not_recorded", "database": alias},
    )


def recreated_queues(stats: Stats, alias: str) -> dict[str, timedelta]:
    """Return how long ago each of the queues was created again, if that was recently."""
    names = {fitted(it.name): it.name for it in stats.flow if it.kind == QUEUE}
    rows = RecreatedQueue.objects.using(alias).filter(
        queue__in=names, recreated_at__gt=DatabaseNow() - SHOWN_FOR
    )
    return {
        names[queue]: max(stats.taken_at - as_moment(at, connections[alias]), timedelta(0))
        for queue, at in rows.values_list("queue", "recreated_at")
    }
