"""Prune in a series of short calls of the prune task, until no expired row is left.

Beat starts a series. Each call sends the next one to the end of the queue, so other tasks run in
between. If a call is lost, beat's next call starts a new series. If two series meet in one database,
the lock of ``prune()`` ends one of them.

One long call would block a worker's process, and a fixed budget would fall behind a busy project. The cost
is that an outbox with a large backlog delays the pruning of the outboxes after it.
"""

from __future__ import annotations

from dataclasses import asdict
from math import inf
from time import monotonic, time
from typing import Any, Final

from django.db import Error as DatabaseError

from django_outbox.brokers.celery.connecting import connected, refuse_if_blocked
from django_outbox.brokers.celery.names import PRUNE_SECONDS
from django_outbox.celery_workers.passes.running import connection_to
from django_outbox.databases.errors import is_transient, is_unmigrated
from django_outbox.databases.outboxes import OutboxTable, all_outboxes
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm.tenancy import UnknownTenant
from django_outbox.operations.prune import CHUNK, Pruned, prune
from django_outbox.operations.pruner import CHUNKS_PER_STEP

logger = get_logger("django_outbox.operations.prune")

#: The seconds after which a call starts no further step, unless it has waited long in its queue.
CALL_SECONDS: Final = 1.0
#: For this many seconds after a process has continued a series, it starts no other. Beat's calls may
#: have piled up while the workers were down.
_SERIES_TIMEOUT: Final = 60.0
#: The seconds for which a call waits for an answer of the broker.
_SEND_TIMEOUT: Final = 4.0
#: The header that says where a series continues.
_HEADER: Final = "outbox_pruning"

#: The monotonic time at which this process sent the next call of a series that may not have ended.
_continued_at = -inf


def prune_and_continue(task: Any, max_seconds: float) -> dict[str, Any]:
    """Prune one outbox after the other for a slice of time, and call the task again for the rest.

    Return the report of the last step. An outbox that fails is skipped, and its error is raised last.
    """
    global _continued_at
    series = (task.request.headers or {}).get(_HEADER)
    if series is None and monotonic() < _continued_at + _SERIES_TIMEOUT:
        return asdict(Pruned(others_at_work=True))
    position, sent_at = series or (0, inf)
    longest = min(max_seconds, _time_limit(task) / 3)
    # In a long queue the calls are rare, so each must do more to keep up.
    ends = monotonic() + min(max(CALL_SECONDS, (time() - sent_at) / 4), longest)

    outboxes = sorted(all_outboxes(), key=lambda outbox: (outbox.tenant or "", outbox.database))
    report = Pruned()
    errors: list[Exception] = []
    while position < len(outboxes):
        has_more = False
        try:
            report, has_more = _step(outboxes[position], longest)
        except Exception as error:
            errors.append(error)
        if not has_more:
            position += 1
        if monotonic() >= ends:
            break

    _continued_at = -inf
    if position < len(outboxes):
        send_prune_task(task, max_seconds, position)
        _continued_at = monotonic()
    if errors:
        raise errors[0]
    return asdict(report)


def send_prune_task(task: Any, max_seconds: float = PRUNE_SECONDS, position: int = 0) -> None:
    """Send the next call on a new connection, because one of Celery's pool may have gone silent."""
    refuse_if_blocked(task.app)
    with connected(task.app, _SEND_TIMEOUT) as connection:
        task.apply_async(
            kwargs={"max_seconds": max_seconds},
            headers={_HEADER: [position, int(time())]},
            connection=connection,
            retry=False,
        )


def _time_limit(task: Any) -> float:
    """Return the lowest time limit of the running call. Before Celery 5.7, a task lacks the defaults."""
    soft = task.soft_time_limit or task.app.conf.task_soft_time_limit
    hard = task.time_limit or task.app.conf.task_time_limit
    limits = (soft, hard, *(task.request.timelimit or ()))
    return float(min(filter(None, limits), default=inf))


def _step(outbox: OutboxTable, max_seconds: float) -> tuple[Pruned, bool]:
    """Delete a few chunks from each table. Return the report, and whether another step is needed."""
    deleted: list[int] = []
    try:
        with connection_to(outbox.database), outbox.served():
            report = prune(
                max_seconds=max_seconds, max_chunks=CHUNKS_PER_STEP, progress=deleted.append
            )
    except UnknownTenant:  # It was deleted in the meantime.
        return Pruned(), False
    except DatabaseError as error:
        if not (is_transient(error) or is_unmigrated(error)):
            raise
        logger.warning(
            "Pruning the database %r failed (%s), and will be tried again. Run outbox_prune for details.",
            outbox.database,
            class_name(error),
            extra={"event": "prune_failed", "error": class_name(error)},
        )
        return Pruned(is_complete=False), False
    # A step that ran out of time before it got anywhere would be repeated forever.
    return report, not report.is_complete and (any(deleted) or report.kept >= CHUNK)
