"""Run jobs of the keeper one after another, although a job may continue in Celery's main loop."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from django_outbox.foundation.background.agenda import AgendaJob


class JobSeries:
    """Any thread may add a job. One that must be repeated joins the end of the series."""

    def __init__(
        self, schedule: Callable[..., None], is_outage: Callable[[Exception], bool]
    ) -> None:
        """``schedule`` is ``Keeper.run_in_outbox()`` for one outbox. A job is repeated after an outage."""
        self._schedule = schedule
        self._is_outage = is_outage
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
            if self._is_outage(error):
                self._jobs.append(job)
            else:
                self._schedule(self._run_next, key=self)
            raise
        finally:
            self._is_running = False
        return 0.0 if self._jobs else None
