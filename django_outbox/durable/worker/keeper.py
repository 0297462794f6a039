"""What the keeper of a worker needs in addition for durable calls, which it must settle before it stops."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from time import monotonic, sleep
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


class JobSeries:
    """Runs jobs of the keeper one after another, although a job may continue in Celery's main loop.

    Any thread may add a job. One that must be repeated joins the end of the series.
    """

    def __init__(self, schedule: Callable[..., None]) -> None:
        """``schedule`` is ``Keeper.run_in_outbox()`` for one outbox. A job is repeated after an outage."""
        self._schedule = schedule
        self._jobs = deque[AgendaJob]()
        self._is_running = False
        self._is_paused = False

    @property
    def is_busy(self) -> bool:
        """Whether a job is waiting or has not ended."""
        return bool(self._jobs) or self._is_running or self._is_paused

    def add(self, job: AgendaJob, *, is_next: bool = False) -> None:
        """Run the job after the others, or before them if it ``is_next``."""
        if is_next:
            self._jobs.appendleft(job)
        else:
            self._jobs.append(job)
        self._schedule(self._run_next, key=self)

    def pause(self) -> None:
        """Start no further job until ``resume()``. Only the running job may call this."""
        self._is_paused = True

    def resume(self) -> None:
        """Continue with the next job."""
        self._is_paused = False
        self._schedule(self._run_next, key=self)

    def _run_next(self) -> float | None:
        if self._is_paused or not self._jobs:
            return None
        self._is_running = True
        job = self._jobs.popleft()
        try:
            after = job()
            if after is not None:
                self._schedule(partial(self.add, job), after)
        except Exception as error:
            if is_outage(error):
                self._jobs.append(job)
            else:
                self._schedule(self._run_next, key=self)
            raise
        finally:
            self._is_running = False
        return 0.0 if self._jobs else None
