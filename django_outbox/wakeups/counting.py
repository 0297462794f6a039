"""Limit the wake-ups of one job that wait in Celery's queue.

Wake-ups are numbered. A row of ``WakeUpCount`` has the highest number that was sent, and the highest
that has arrived at a worker. A lost wake-up therefore stops counting as soon as a later one arrives.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Final

from django.db import connections

from django_outbox.brokers.celery.names import TICK
from django_outbox.brokers.celery.wakeups.jobs import Job
from django_outbox.context import fitted
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow, as_moment
from django_outbox.models import WakeUpCount

#: How many wake-ups of one job may wait. With two, one that a busy worker has prefetched does not
#: leave the other workers idle.
MAX_WAITING: Final = 2
#: The longest time after which wake-ups that have not arrived are taken for lost, in seconds.
_LONGEST_PATIENCE: Final = 300.0


def may_send(waiting: int, since_last: timedelta) -> bool:
    """Return whether to send another wake-up.

    ``waiting`` wake-ups have not arrived yet, and the last one was sent ``since_last`` ago. They may
    be lost, or may only be in a long queue, so the time before the next one doubles with each.
    """
    patience = (TICK - 1) * 2 ** min(waiting - MAX_WAITING, 10)
    return waiting < MAX_WAITING or since_last.total_seconds() > min(patience, _LONGEST_PATIENCE)


def reserve(job: Job, *, is_forced: bool = False, unless_within: float = 0.0) -> int | None:
    """Count a wake-up as sent and return its number, or return None if none must be sent.

    With ``is_forced``, the waiting wake-ups are ignored. None is also returned if the last
    wake-up was sent less than ``unless_within`` seconds ago.
    """
    row = _row_of(job)
    counts = (
        row.annotate(now=DatabaseNow()).values_list("sent", "arrived", "sent_at", "now").first()
    )
    if counts is None:
        database_for(job.database).insert_missing([WakeUpCount(job=_key(job))])
        sent = 0
    else:
        sent, arrived, *times = counts
        sent_at, now = (as_moment(each, connections[job.database]) for each in times)
        if unless_within and (now - sent_at).total_seconds() < unless_within:
            return None
        if not is_forced and not may_send(sent - arrived, now - sent_at):
            return None
    return sent + 1 if row.filter(sent=sent).update(sent=sent + 1, sent_at=DatabaseNow()) else None


def note_arrival(job: Job, number: int) -> None:
    """Record that the wake-up with this number no longer waits, and neither do those before it."""
    # A higher number than was sent comes from before a restore, or from another database.
    _row_of(job).filter(arrived__lt=number, sent__gte=number).update(arrived=number)


def _row_of(job: Job) -> Any:
    return WakeUpCount.objects.using(job.database).filter(job=_key(job))


def _key(job: Job) -> str:
    return fitted(job.own_route, 255)
