"""What the keeper of a worker needs in addition for durable calls, which it must settle before it stops."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from time import monotonic, sleep
from typing import NamedTuple
from uuid import UUID

from django_outbox.celery_workers.keeper import LAST_JOBS, Keeper, is_outage
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.foundation.background.agenda import AgendaJob


class CallKeeper(Keeper):
    """A keeper that also stores the outcomes of the calls that the pool cannot end itself."""

    def __init__(self, pool: str, count: Callable[..., None]) -> None:
        super().__init__()
        self.pool = pool
        """The kind of the worker's pool, such as ``prefork``."""
        self.count = count
        """Is given the outbox, task, cause, reason and seconds of each attempt, for the dashboard."""
        self.unsettled: set[UUID] = set()
        """The lease tokens of the finished runs whose outcomes wait for the database."""
        self._endings: dict[OutboxTable, JobSeries] = {}

    def endings(self, outbox: OutboxTable) -> JobSeries:
        """Return the series of the jobs that end the outbox's calls outside the pool."""
        return self._endings.setdefault(outbox, JobSeries(partial(self.run_in_outbox, outbox)))

    def wait_until_settled(self, seconds: float) -> None:
        """Wait up to ``seconds`` until the outcomes of all finished runs are stored."""
        ends = monotonic() + seconds
        while self.unsettled and monotonic() < ends:
            sleep(0.1)

    def stop(self, seconds: float = LAST_JOBS) -> None:
        """Let the calls end that are ending, and use the rest of the time for the other jobs."""
        self.consumer = None
        ends = monotonic() + seconds
        while self._is_ending_calls() and monotonic() < ends:
            self._run_steps()  # Celery's main loop has ended.
            sleep(0.005)
        super().stop(ends - monotonic())

    def _is_ending_calls(self) -> bool:
        return any(series.is_busy for series in self._endings.copy().values())


class _Job(NamedTuple):
    run: AgendaJob
    on_failure: Callable[[], object]


class JobSeries:
    """Runs jobs of the keeper one after another, although a job may continue in Celery's main loop.

    Any thread may add a job. One that must be repeated joins the end of the series.
    """

    def __init__(self, schedule: Callable[..., None]) -> None:
        """``schedule`` is ``Keeper.run_in_outbox()`` for one outbox. A job is repeated after an outage."""
        self._schedule = schedule
        self._jobs = deque[_Job]()
        self._running: _Job | None = None
        self._is_paused = False

    @property
    def is_busy(self) -> bool:
        """Whether a job is waiting or has not ended."""
        return bool(self._jobs) or self._running is not None or self._is_paused

    def add(
        self, job: AgendaJob, *, on_failure: Callable[[], object], is_next: bool = False
    ) -> None:
        """Run the job after the others, or before them if it ``is_next``.

        ``on_failure`` means the same as in ``Keeper.run_in_outbox()``.
        """
        if is_next:
            self._jobs.appendleft(_Job(job, on_failure))
        else:
            self._jobs.append(_Job(job, on_failure))
        self._plan()

    def pause(self) -> None:
        """Start no further job until ``resume()``. Only the running job may call this."""
        self._is_paused = True

    def resume(self) -> None:
        """Continue with the next job."""
        self._is_paused = False
        self._plan()

    def _plan(self) -> None:
        self._schedule(self._run_next, key=self, on_failure=self._drop_failed)

    def _take_next(self) -> _Job | None:
        if self._jobs and not self._is_paused:
            self._running = self._jobs[0]  # The series must not seem idle in between.
            self._running = self._jobs.popleft()
        return self._running

    def _run_next(self) -> float | None:
        job = self._take_next()
        if job is None:
            return None
        try:
            after = job.run()
        except Exception as error:
            if is_outage(error):
                self._jobs.append(job)
                self._running = None
            raise
        if after is not None:
            again = partial(self.add, job.run, on_failure=job.on_failure)
            self._schedule(again, after, on_failure=job.on_failure)
        self._running = None
        return 0.0 if self._jobs else None

    def _drop_failed(self) -> None:
        """Drop the job that has failed, or else the one for which the outbox could not be served."""
        if job := self._running or self._take_next():
            self._running = None
            job.on_failure()
            self._plan()
