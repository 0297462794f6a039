"""Run a job for a short slice of time, in one call of a Celery task.

After its slice, a call sends another wake-up if more is due. Other tasks then get their turn, and Celery's
cost for a call is shared by many messages. The loops are kept between calls, because they have
measured how fast their handlers are.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext
from dataclasses import asdict
from functools import cache, partial
from math import inf
from time import monotonic, sleep, time
from typing import Any, Final

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.brokers.celery.jobs import Job, Work, task_of, travels_like_relay
from django_outbox.brokers.celery.names import TICK
from django_outbox.brokers.celery.presence import report_attempts
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.sender import flush_wake_ups, wake_in_background
from django_outbox.brokers.celery.state import count_repeats, is_worker_or_beat, until_shutdown
from django_outbox.brokers.celery.task import is_delivery, is_from_pool
from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.consumers.registry import consumer_named, is_registered
from django_outbox.databases import database_for
from django_outbox.databases.errors import is_transient, is_unmigrated
from django_outbox.databases.outboxes import Outbox, all_outboxes, listed_aliases
from django_outbox.deliveries.dispatch import Claimer
from django_outbox.deliveries.runners import runner_named
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.encryption.tenancy import UnknownTenant
from django_outbox.history.recorder import Recorder, recording, recording_in
from django_outbox.logs import class_name
from django_outbox.logs.safety import get_logger
from django_outbox.operations.monitoring.measuring import measure
from django_outbox.operations.prune import prune
from django_outbox.relay.health import TaskHeartbeat, WakeUpHeartbeat
from django_outbox.relay.loop import Relay
from django_outbox.relay.settle import Totals
from django_outbox.relay.threads import mail_relays, without_mail
from django_outbox.runtime.stop import Stop
from django_outbox.runtime.threads import start_thread
from django_outbox.runtime.ticker import Ticker
from django_outbox.runtime.visiting import take_turns
from django_outbox.signals import consumer_failed
from django_outbox.tenants import claiming, current_tenant
from django_outbox.transports import SourceUnavailable, Worker
from django_outbox.wakeups import counting
from django_outbox.wakeups.waking import Waker, wake_when_due

logger = get_logger("django_outbox.contrib.celery")

#: The seconds after which a call starts no further handler.
SLICE: Final = 0.5
#: The slice of a call that has long waited in its queue, and of the webhook sender, which keeps
#: connections open.
_LONG_SLICE: Final = 5.0
#: The slice of a consumer that runs in the relay's call. Its handler must take less on average.
_QUICK: Final = 0.05
#: The seconds between two writes of the history, which happen only if there is a new minute to add.
_HISTORY_INTERVAL: Final = 10.0

#: How often, and for how many seconds, a process tries to release its deliveries after an outage.
_RELEASE_INTERVAL: Final = 0.5
_LONGEST_OUTAGE: Final = 3600.0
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
    """Return the slice of a call that has waited for this many seconds, and has this time limit.

    Behind a long queue, calls are rare, so each must do more. A handler that starts at the end of a
    slice still has nine tenths of the time limit.
    """
    return min(max(SLICE, waited / 10), _LONG_SLICE, (time_limit or inf) / 10)


def receive(task: Any, wake_up: Mapping[str, Any]) -> None:
    """Run the job of a wake-up that ``task`` has received. Ignore it if this code cannot."""
    if not celery_app_path() or wake_up["work"] not in list(Work):
        return
    if is_delivery(task.request):
        _prepare_process()
    where = {name: wake_up[name] for name in ("database", "tenant", "name", "queue")}
    limits = (*(task.request.timelimit or ()), task.soft_time_limit, task.time_limit)
    seconds = slice_for(time() - wake_up["sent_at"], min(filter(None, limits), default=None))
    run_job(Job(Work(wake_up["work"]), **where), wake_up["number"], seconds)


def run_job(job: Job, number: int, seconds: float) -> None:
    """Work on the job for about ``seconds``. ``number`` is that of its wake-up, or 0."""
    if job.work is Work.START:
        _visit_each("start", _resume, _LONGEST_START)
        return
    if number:
        _arrived[job] = max(number, _arrived.get(job, 0))
    with _opened(job) as outbox:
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


def _resume(outbox: _Outbox) -> None:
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

    def relay(outbox: _Outbox) -> None:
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

    def work(outbox: _Outbox) -> None:
        reports.append(asdict(prune(max_seconds=max(min(ends - monotonic(), share), SLICE))))

    _visit_each("prune", work, max_seconds, patience=share + _PATIENCE)
    return reports[0] if reports else {}


def _visit_each(
    purpose: str, work: Callable[[_Outbox], object], seconds: float, patience: float = _PATIENCE
) -> None:
    """Call ``work`` for each outbox that is available. Start on no tenant's outbox after ``seconds``."""
    ends = monotonic() + seconds

    def visit(each: Outbox) -> None:
        if each.tenant is None or monotonic() < ends:
            with _opened(Job(Work.RELAY, *each), is_probe=True) as outbox:
                if outbox:
                    work(outbox)

    take_turns(purpose, all_outboxes(), visit, patience if is_worker_or_beat() else seconds)


@contextmanager
def _opened(job: Job, *, is_probe: bool = False) -> Iterator[_Outbox | None]:
    """Yield the loops of the job's outbox, or None if it cannot be served now.

    An outage is logged and not raised, so that it does not hold up the other outboxes. With several
    of them, only ``is_probe`` tries the database again soon afterwards.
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


_outboxes: dict[Job, _Outbox] = {}


def _outbox_of(job: Job) -> _Outbox:
    relay = job.on_same_outbox(Work.RELAY)
    found = _outboxes.get(relay)
    if found is None or found.settings is not outbox_settings():
        found = _outboxes[relay] = _Outbox(relay)
    return found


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


class _Outbox:
    """The loops that this process keeps for one outbox. Each serves one thread at a time."""

    def __init__(self, relay: Job) -> None:
        self.settings = outbox_settings()
        self.waker = Waker(relay)
        self.recorder = Recorder(relay.database)
        self._relay, self._database = relay, database_for(relay.database)
        self._idle = defaultdict[object, list[Any]](list)

    def run(self, job: Job, seconds: float) -> None:
        if job.work is Work.RELAY:
            self.run_relay(seconds, runs_quick=True)
        elif job.work is Work.MAIL:
            self._send_mail(job, seconds)
        elif job.work is Work.RUNNER:
            self._run_runner(job)
        elif is_registered(job.name):  # Otherwise, only workers with newer code have the consumer.
            with self._borrowed(job, partial(_ConsumerLoop, job, self.waker)) as loop:
                loop.run(seconds)

    def run_relay(
        self, seconds: float, *, is_tick: bool = False, runs_quick: bool = False
    ) -> Totals:
        """Publish for about ``seconds``, and wake the jobs that this has given work.

        With ``runs_quick``, run one quick consumer here instead. That needs the task's own thread.
        """
        create = partial(
            Relay,
            self._database,
            without_mail(self.settings),
            runs_schedules=is_tick,
            task_heartbeat=TaskHeartbeat if is_tick else WakeUpHeartbeat,
        )
        began = monotonic()
        with self._borrowed((self._relay, is_tick), create) as relay:
            totals: Totals = relay.publish_due(seconds)
        is_cut_short = monotonic() > began + seconds
        quick = None
        if totals.published and not is_tick:
            due = [job for job, wait in self.waker.waits().items() if wait <= 0]
            if runs_quick and not is_cut_short:
                quick = next(filter(self._is_quick, due), None)
            for job in due:
                if job != quick:
                    self.waker.wake(job)
            self.waker.wake_runners()
        if totals.claimed and is_cut_short:
            self.waker.wake(self._relay)
        if quick:
            self.run(quick, _QUICK)
        return totals

    def _is_quick(self, job: Job) -> bool:
        """Return whether the relay's call may run this consumer itself, which saves a wake-up."""
        return any(loop.is_quick for loop in self._idle.get(job, [])[-1:])

    def _send_mail(self, job: Job, seconds: float) -> None:
        create = partial(mail_relays, self._database, self.settings, is_task=True)
        has_more = False
        with self._borrowed(job, create) as relays:
            for relay in relays:
                began = monotonic()
                totals = relay.publish_due(seconds)
                has_more |= bool(totals.published) and monotonic() > began + seconds
        if has_more:
            self.waker.wake(job)

    def _run_runner(self, job: Job) -> None:
        create = partial(runner_named, job.name, job.database)
        with self._borrowed(job, create) as runner, closing(_Slice(_LONG_SLICE)) as stop:
            if runner and runner.run_due(stop) and stop.is_set:
                self.waker.wake(job)

    @contextmanager
    def _borrowed(self, key: object, create: Callable[[], Any]) -> Iterator[Any]:
        """Yield an idle loop or a new one. After an exception, the loop is not used again."""
        try:
            loop = self._idle[key].pop()
        except IndexError:
            loop = create()
        yield loop
        self._idle[key].append(loop)


class _Slice(Stop):
    """A ``Stop`` that is also set once its time is over, and ``has_progress`` returns True."""

    def __init__(self, seconds: float, has_progress: Callable[[], object] = lambda: True) -> None:
        super().__init__()
        self._ends, self._has_progress = monotonic() + seconds, has_progress

    @property
    def is_set(self) -> bool:
        late = monotonic() - self._ends
        return super().is_set or (late > 0 and (bool(self._has_progress()) or late > _LONG_SLICE))


class _ConsumerLoop:
    """A worker for the deliveries of one consumer, or of one queue of Django tasks."""

    def __init__(self, job: Job, waker: Waker) -> None:
        self._job, self._waker = job, waker
        consumers = [consumer_named(job.name)]
        claimer = Claimer(store_for(job.database), consumers, [job.queue] if job.queue else ())
        claimer.on_surplus = self._wake_another
        self._worker = Worker(DatabaseSource(claimer), consumers)
        [self._reported] = self._worker.activity.reports()
        # Celery's rate limit counts calls.
        self._most = 1 if getattr(task_of(job), "rate_limit", None) else None
        self._pace, self._gate = claimer.paces[job.name], claimer.gate
        # One handler runs all Django tasks, so its pace says nothing about the next one.
        self._suits_relay = not job.queue and travels_like_relay(project_app(), job)

    @property
    def is_quick(self) -> bool:
        """Return whether the handler has been fast, and may run wherever the relay does."""
        return self._suits_relay and self._pace.timed > 0 and self._pace.seconds < _QUICK

    def run(self, seconds: float) -> None:
        worker = self._worker
        ending: list[BaseException] = []
        thread = threading.get_ident()

        def note_failure(error: BaseException, **kwargs: Any) -> None:
            is_own = threading.get_ident() == thread
            if is_own and not isinstance(error, Exception) and is_from_pool(error):
                ending.append(error)
                stop.set("the pool")

        consumer_failed.connect(note_failure)
        try:
            with closing(_Slice(seconds, lambda: worker.count)) as stop:
                worker.run(stop, max_messages=self._most, until_empty=True)
                is_cut_short = stop.is_set or worker.count == self._most
        finally:
            consumer_failed.disconnect(note_failure)
            if self._gate.has_unreleased:
                self._release_later()
            before, [self._reported] = self._reported, worker.activity.reports()
            report_attempts(Outbox(self._job.database, self._job.tenant), before, self._reported)
        if ending:  # The attempt is stored, and the pool may now end the call or the process.
            raise ending[0]
        wait = self._waker.waits([self._job.name]).get(self._job, inf)
        # Without progress, the due deliveries are locked, and another wake-up would only spin.
        if wait <= 0 and (worker.count or is_cut_short):
            self._waker.wake(self._job)
        wake_when_due({self._job: wait})

    def _release_later(self) -> None:
        """Give back the deliveries that an outage has left leased, in a thread, once the database answers.

        Otherwise they would wait for the end of their lease, and count as interrupted by a crash.
        """
        ends = monotonic() + _LONGEST_OUTAGE

        def wait(seconds: float) -> bool:
            sleep(seconds)
            return monotonic() > ends

        def release() -> None:
            while self._gate.has_unreleased and not wait(_RELEASE_INTERVAL):
                try:
                    with claiming():
                        if self._gate.release():
                            wake_in_background(self._job)
                except DatabaseError:  # The tasks report the outage.
                    connections.close_all()

        start_thread(release, "outbox release", wait)

    def _wake_another(self) -> None:
        """Wake another process if due deliveries are left for it."""
        if self._waker.waits([self._job.name]).get(self._job, inf) <= 0:
            self._waker.wake(self._job)
