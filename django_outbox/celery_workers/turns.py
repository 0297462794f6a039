"""Let the workers take turns at a job, through the rows of ``JobTurn``."""

from __future__ import annotations

from datetime import timedelta

from django_outbox.context import fitted
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import JobTurn, SharedJob


def take_turn(
    alias: str,
    job: SharedJob,
    interval: timedelta,
    *,
    code_checksum: int = 0,
    runner: str = "",
    queue: str = "",
    niceness: int = 0,
    task: str = "",
) -> bool:
    """Return True to only one of the processes that ask about this job during each ``interval``.

    The keyword arguments say what the job is done for. Each combination has its own turns.
    """
    key = {
        "job": job.value,
        "code_checksum": code_checksum,
        "runner": fitted(runner, 100),
        "queue": fitted(queue),
        "niceness": niceness,
        "task": fitted(task),
    }
    row = JobTurn.objects.using(alias).filter(**key)
    if row.filter(taken_at__lte=DatabaseNow() - interval).update(taken_at=DatabaseNow()):
        return True
    is_new = not row.exists()
    if is_new:
        database_for(alias).insert_missing([JobTurn(**key)])
    return is_new
