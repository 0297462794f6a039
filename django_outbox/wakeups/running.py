"""Run a job for a short slice of time, in one call of a Celery task.

If more work is due after its slice, the task sends another wake-up and returns. Other tasks can then
run, and Celery's cost for one task message is shared by many events.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import asdict
from functools import cache, partial
from math import inf
from time import monotonic, time
from typing import Any, Final

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.brokers.celery.names import TICK
from django_outbox.brokers.celery.state import (
    count_repeats,
    is_from_broker,
    is_worker_or_beat,
    until_shutdown,
)
from django_outbox.brokers.celery.wakeups.jobs import Job, Work
from django_outbox.brokers.celery.wakeups.sender import flush_wake_ups
from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.databases import database_for
from django_outbox.databases.errors import is_transient, is_unmigrated
from django_outbox.databases.outboxes import Outbox, all_outboxes, listed_aliases
from django_outbox.encryption.tenancy import UnknownTenant
from django_outbox.history.recorder import recording, recording_in
from django_outbox.logs import class_name
from django_outbox.logs.safety import get_logger
from django_outbox.operations.monitoring.measuring import measure
from django_outbox.operations.prune import prune
from django_outbox.relay.settle import Totals
from django_outbox.runtime.ticker import Ticker
from django_outbox.runtime.visiting import take_turns
from django_outbox.tenants import claiming, current_tenant
from django_outbox.transports import SourceUnavailable
from django_outbox.wakeups import counting
from django_outbox.wakeups.loops import LONG_SLICE, OutboxLoops

logger = get_logger("django_outbox.contrib.celery")

#: The seconds after which a task starts no further handler.
SLICE: Final = 0.5
#: The seconds between two writes of the history, which happen only if there is a new minute to add.
_HISTORY_INTERVAL: Final = 10.0

#: The seconds after which a tick goes on to the next database, and leaves the slow one to its thread.
_PATIENCE: Final = 2.0
#: The seconds for which a worker that has connected looks for work. The next tick finds the rest.
_LONGEST_START: Final = 60.0

#: The monotonic time until which this process ignores the wake-ups for a database that was unavailable.
_down_until: dict[str, float] = {}
#: The number of each job's last wake-up that has arrived here, until the database has recorded that.
_arrived: dict[Job, int] = {}
#: The monotonic time at which this process last finished a tick.
_ticked_at = -inf


def slice_for(waited: float, time_limit: float | None) -> float:
    """Return the seconds for which a task may start handlers.

    ``waited`` is how long its wake-up was in Celery's queue. If the queue is long, the job rarely runs,
    so each run must do more. A slice takes at most a tenth of the task's ``time_limit``, which leaves
    the rest for the last handler.
    """
    return min(max(SLICE, waited / 10), LONG_SLICE, (time_limit or inf) / 10)


def receive(task: Any, wake_up: Mapping[str, Any]) -> None:
    """Run the job of a wake-up that ``task`` has received. Ignore a kind of job that is unknown."""
    if not celery_app_path() or wake_up["work"] not in list(Work):
        return
    if is_from_broker(task.request):
        _prepare_process()
    address = {name: wake_up[name] for name in ("database", "tenant", "name", "queue")}
    limits = (*(task.request.timelimit or ()), task.soft_time_limit, task.time_limit)
    seconds = slice_for(time() - wake_up["sent_at"], min(filter(None, limits), default=None))
    run_job(Job(Work(wake_up["work"]), **address), wake_up["number"], seconds)


def run_job(job: Job, number: int, seconds: float) -> None:
    """Work on the job for about ``seconds``. ``number`` is that of its wake-up, or 0."""
    if job.work is Work.START:
        _visit_each("start", _resume, _LONGEST_START)
        return
    if number:
        _arrived[job] = max(number, _arrived.get(job, 0))
    with _serving(job) as outbox:
        if outbox:
            with recording_in(outbox.recorder):
                outbox.run(job, seconds)


def _note_arrivals(relay: Job) -> None:
    """Record the wake-ups that have arrived for this outbox, including those during an outage."""
    for job, number in list(_arrived.items()):
        if job.on_same_outbox(Work.RELAY) == relay:
            with claiming():
                counting.note_arrival(job, number)
            if _arrived.get(job) == number:
                _arrived.pop(job, None)


def _resume(outbox: OutboxLoops) -> None:
    outbox.run_relay(SLICE)
    outbox.waker.wake_all(is_forced=True)


def tick(max_seconds: float, *, measures: bool = False) -> Totals:
    """Enqueue due schedules, publish, and wake every job that has due work, on each outbox.

    With ``measures``, also record the backlogs for the charts.
    """
    global _ticked_at
    totals = Totals()
    if is_worker_or_beat():
        _prepare_process()
        if monotonic() < _ticked_at + 1:
            return totals  # The ticks have piled up while the workers were down.

    def relay(outbox: OutboxLoops) -> None:
        is_measured = measures and current_tenant() is None
        with (
            recording(measure=measure, at_once=True) if is_measured else nullcontext(),
            recording_in(outbox.recorder),
        ):
            totals.add(outbox.run_relay(min(SLICE, max_seconds), is_tick=True))
        outbox.waker.wake_all()

    _visit_each("tick", relay, max_seconds)
    _ticked_at = monotonic()
    return totals


def prune_outboxes(max_seconds: float) -> dict[str, Any]:
    """Prune the outboxes for about ``max_seconds`` in total, and return the report of the first."""
    reports: list[dict[str, Any]] = []
    share, ends = max_seconds / max(len(listed_aliases()), 1), monotonic() + max_seconds

    def work(outbox: OutboxLoops) -> None:
        reports.append(asdict(prune(max_seconds=max(min(ends - monotonic(), share), SLICE))))

    _visit_each("prune", work, max_seconds, patience=share + _PATIENCE)
    return reports[0] if reports else {}


def _visit_each(
    purpose: str, work: Callable[[OutboxLoops], object], seconds: float, patience: float = _PATIENCE
) -> None:
    """Call ``work`` for each outbox that is available.

    After ``seconds``, the remaining outboxes of tenants are skipped. In a worker, ``patience`` is how
    long to wait for one database before going on to the next.
    """
    ends = monotonic() + seconds

    def visit(each: Outbox) -> None:
        if each.tenant is None or monotonic() < ends:
            with _serving(Job(Work.RELAY, *each), is_probe=True) as outbox:
                if outbox:
                    work(outbox)

    if not is_worker_or_beat():
        patience = seconds
    take_turns(purpose, all_outboxes(), visit, patience)


@contextmanager
def _serving(job: Job, *, is_probe: bool = False) -> Iterator[OutboxLoops | None]:
    """Yield the loops of the job's outbox, or None if it cannot be served now.

    An outage is logged and not raised, so that it does not delay the other outboxes. If there are
    several, the database is then skipped until the next tick, unless ``is_probe`` is true.
    """
    is_entered = False
    try:
        is_down = not is_probe and monotonic() < _down_until.get(job.database, -inf)
        if job.database in connections and not is_down:
            if outbox_settings().databases and is_worker_or_beat():
                database_for(job.database).notice_lost_server()
            with Outbox(job.database, job.tenant).served():
                outbox = _outbox_of(job)
                outbox.waker.store_consumers()
                _note_arrivals(job.on_same_outbox(Work.RELAY))
                is_entered = True
                yield outbox
            _down_until.pop(job.database, None)
    except UnknownTenant:
        pass  # It was deleted after the wake-up was sent.
    except (DatabaseError, SourceUnavailable) as error:
        is_database = isinstance(error, DatabaseError)
        if is_database and not (is_transient(error) or is_unmigrated(error)):
            raise
        connections[job.database].close()
        if outbox_settings().databases:
            _down_until[job.database] = monotonic() + TICK
        advice = "Run migrate." if is_unmigrated(error) else "The work continues when it is back."
        logger.warning(
            "The outbox in the database %r is unavailable (%s). %s",
            job.database,
            class_name(error.__cause__ or error),
            advice,
            extra={"event": "database_away", "database": job.database},
        )
    if not is_entered:
        yield None


_outboxes: dict[Job, OutboxLoops] = {}


def _outbox_of(job: Job) -> OutboxLoops:
    relay = job.on_same_outbox(Work.RELAY)
    loops = _outboxes.get(relay)
    if loops is None or loops.settings is not outbox_settings():
        loops = _outboxes[relay] = OutboxLoops(relay)
    return loops


@cache
def _prepare_process() -> None:
    """Start the thread that writes the history. This waits for the first call, which follows any fork."""

    def write(*, is_last: bool = False) -> None:
        for each in list(_outboxes.values()):
            each.recorder.write(is_last=is_last)

    count_repeats()
    ticker = Ticker(
        "outbox history", write, _HISTORY_INTERVAL, last=partial(write, is_last=True), timeout=2
    )
    until_shutdown().enter_context(ticker)
    until_shutdown().callback(flush_wake_ups)
