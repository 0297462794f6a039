"""What Celery's tasks call: a pass for a wake-up, a tick, and pruning.

These functions choose the outbox, prepare its connection, and keep its outage from delaying the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import asdict
from functools import cache
from math import inf
from time import monotonic, time
from typing import Any, Final

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.brokers.celery.state import (
    count_repeats,
    is_from_broker,
    is_worker_or_beat,
    until_shutdown,
)
from django_outbox.brokers.celery.wakeups.jobs import LONG_SLICE, Job, WakeUp, Work
from django_outbox.brokers.celery.wakeups.sender import flush_wake_ups
from django_outbox.celery_workers.keeper import log_unavailable
from django_outbox.celery_workers.passes.answering import Passes
from django_outbox.celery_workers.passes.consuming import Budget
from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.consumers.history.recorder import Recorder, recording, recording_in, writing
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.connection_cache import borrowed_connection, close_kept_connections
from django_outbox.databases.errors import is_transient, is_unmigrated
from django_outbox.databases.event_loops import hiding_event_loop, uses_greenlets
from django_outbox.databases.outboxes import OutboxTable, all_outboxes, listed_aliases
from django_outbox.foundation.orm.tenancy import UnknownTenant
from django_outbox.observers import untraced
from django_outbox.operations.monitoring.measuring import measure
from django_outbox.operations.prune import prune
from django_outbox.relay.outcomes import Totals
from django_outbox.runtime.visiting import take_turns
from django_outbox.tenants import current_tenant
from django_outbox.transports import SourceUnavailable

#: The seconds after which a task starts no further handler.
SLICE: Final = 0.5
#: The seconds after its last wake-up for which a process keeps its connection.
_KEEP_CONNECTION: Final = 10.0
#: The seconds for which wake-ups skip one of several databases after it was unavailable.
_SKIP_DOWN: Final = 5.0
#: The seconds after which a tick goes on to the next database, and leaves the slow one to its thread.
_PATIENCE: Final = 2.0

#: The monotonic time until which this process ignores the wake-ups for a database that was unavailable.
_down_until: dict[str, float] = {}
#: The monotonic time at which this process last finished a tick.
_ticked_at = -inf


def slice_for(waited: float, time_limit: float | None) -> float:
    """Return the seconds for which a task may start handlers.

    ``waited`` is how long its wake-up was in Celery's queue. If the queue is long, the job rarely runs,
    so each run must do more. A slice takes at most a tenth of the task's ``time_limit``, which leaves
    the rest for the last handler.
    """
    return min(max(SLICE, waited / 10), LONG_SLICE, (time_limit or inf) / 10)


def patience_for(waited: float, time_limit: float | None) -> float:
    """Return the seconds for which a task may stay with a consumer that is waiting for its ``max_rate``.

    If the queue is empty, the result is about 0, because a later wake-up would arrive on time.
    """
    return min(2 * waited, LONG_SLICE, (time_limit or inf) / 10)


def receive(task: Any, kwargs: Mapping[str, Any]) -> None:
    """Make a pass for the wake-up that ``task`` has received. Ignore a kind of job that is unknown."""
    wake_up = WakeUp.read(kwargs, task.request.id)
    if not celery_app_path() or wake_up is None:
        return
    if is_from_broker(task.request):
        _prepare_process()
    waited = time() - wake_up.sent_at
    limit = _lowest_time_limit(task)
    keep_for = _KEEP_CONNECTION if outbox_settings().celery.keep_connections else 0.0
    without_event_loop = hiding_event_loop() if uses_greenlets() else nullcontext()
    with untraced(), without_event_loop, _serving(wake_up.job, keep_for=keep_for) as passes:
        if passes is None:
            return
        with recording_in(passes.recorder):
            budget = Budget(slice_for(waited, limit), patience_for(waited, limit))
            passes.answer(wake_up, budget)


def _lowest_time_limit(task: Any) -> float | None:
    limits: list[float | None] = [
        *(task.request.timelimit or ()),
        task.soft_time_limit,
        task.time_limit,
        task.app.conf.task_soft_time_limit,
        task.app.conf.task_time_limit,
    ]
    return min(filter(None, limits), default=None)


def tick(max_seconds: float, *, measures: bool = False) -> Totals:
    """Enqueue due schedules, publish, and wake every job that has due work, on each outbox.

    With ``measures``, also record the backlogs for the charts.
    """
    global _ticked_at
    totals = Totals()
    if is_worker_or_beat():
        _prepare_process()
        if monotonic() < _ticked_at + SLICE:
            return totals  # The ticks have piled up while the workers were down.

    def relay(passes: Passes) -> None:
        with ExitStack() as stack:
            if measures and current_tenant() is None:
                stack.enter_context(recording(measure=measure, at_once=True))
            stack.enter_context(recording_in(passes.recorder))
            totals.add(passes.tick(min(SLICE, max_seconds), runs_schedules=True))

    _visit_each("tick", relay, max_seconds)
    _ticked_at = monotonic()
    return totals


def prune_outboxes(max_seconds: float) -> dict[str, Any]:
    """Prune the outboxes for about ``max_seconds`` in total, and return the report of the first."""
    reports: list[dict[str, Any]] = []
    share = max_seconds / max(len(listed_aliases()), 1)
    ends = monotonic() + max_seconds

    def work(passes: Passes) -> None:
        seconds = max(min(ends - monotonic(), share), SLICE)
        reports.append(asdict(prune(max_seconds=seconds)))

    _visit_each("prune", work, max_seconds, patience=share + _PATIENCE)
    return reports[0] if reports else {}


def _visit_each(
    purpose: str, work: Callable[[Passes], object], seconds: float, patience: float = _PATIENCE
) -> None:
    """Call ``work`` for each outbox that is available.

    After ``seconds``, the remaining outboxes of tenants are skipped. In a worker, ``patience`` is how
    long to wait for one database before going on to the next.
    """
    ends = monotonic() + seconds

    def visit(outbox: OutboxTable) -> None:
        if outbox.tenant is None or monotonic() < ends:
            with _serving(Job(Work.RELAY, *outbox), is_probe=True) as passes:
                if passes:
                    work(passes)

    if not is_worker_or_beat():
        patience = seconds
    with untraced(), connection_to(outbox_alias()):  # Listing the tenants may need it.
        take_turns(purpose, all_outboxes(), visit, patience)


def connection_to(alias: str, keep_for: float = 0.0) -> AbstractContextManager[None]:
    """Return the block in which a worker uses this database. Other processes are left as they are."""
    if not is_worker_or_beat() or alias not in connections:
        return nullcontext()
    # A pool would wait long for one that is down, and delay the others.
    if outbox_settings().databases:
        database_for(alias).notice_lost_server()
    return borrowed_connection(alias, keep_for)


@contextmanager
def _serving(job: Job, *, is_probe: bool = False, keep_for: float = 0.0) -> Iterator[Passes | None]:
    """Yield the passes of the job's outbox, or None if it cannot be served now.

    An outage is logged and not raised, so that it does not delay the other outboxes. If there are
    several, the database is then skipped for a few seconds, unless ``is_probe`` is true.
    ``keep_for`` is passed to ``borrowed_connection()``.
    """
    is_entered = False
    try:
        is_down = not is_probe and monotonic() < _down_until.get(job.database, -inf)
        if job.database in connections and not is_down:
            with connection_to(job.database, keep_for), job.outbox.served():
                passes = _passes_of(job)
                passes.waker.store_consumers()
                is_entered = True
                yield passes
            _down_until.pop(job.database, None)
    except UnknownTenant:
        pass  # It was deleted after the wake-up was sent.
    except (DatabaseError, SourceUnavailable) as error:
        is_database = isinstance(error, DatabaseError)
        if is_database and not (is_transient(error) or is_unmigrated(error)):
            raise
        connections[job.database].close()
        if outbox_settings().databases:
            _down_until[job.database] = monotonic() + _SKIP_DOWN
        log_unavailable(job.database, error)
    if not is_entered:
        yield None


_outboxes: dict[Job, Passes] = {}
_recorders: dict[Job, Recorder] = {}


def _passes_of(job: Job) -> Passes:
    relay = job.on_same_outbox(Work.RELAY)
    passes = _outboxes.get(relay)
    if passes is None or passes.settings is not outbox_settings():
        passes = Passes(relay)
        _outboxes[relay] = passes
        _recorders[relay] = passes.recorder
    return passes


@cache
def _prepare_process() -> None:
    """Start the job that writes the history. This waits for the first call, which follows any fork."""
    count_repeats()
    until_shutdown().enter_context(writing(_recorders.values()))
    until_shutdown().callback(flush_wake_ups)
    until_shutdown().callback(close_kept_connections)
