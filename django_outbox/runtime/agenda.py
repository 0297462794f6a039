"""A thread that runs jobs at their times, in a process that may fork."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Hashable
from contextlib import suppress
from heapq import heappop, heappush
from itertools import count
from math import inf
from time import monotonic, sleep
from typing import Final, TypeAlias

from django_outbox.context import start_detached

#: A job returns the seconds after which it must run again, or None. It must not raise.
AgendaJob: TypeAlias = Callable[[], float | None]

#: A fork waits for a running job until the job has taken this many seconds.
_LONGEST_WAIT: Final = 0.5
#: When the running job of each thread began.
_began: Final[dict[int, float]] = {}


class Agenda:
    """Runs one job at a time. Any thread may add jobs, which never blocks."""

    def __init__(self, name: str) -> None:
        self._changed = threading.Condition()
        self._jobs: dict[Hashable, tuple[float, AgendaJob]] = {}
        self._queue: list[tuple[float, int, Hashable]] = []
        self._numbers, self._ends_at = count(), inf
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        with suppress(RuntimeError):  # No thread can be started during the shutdown.
            start_detached(self._thread)

    def add(self, job: AgendaJob, after: float = 0.0, key: Hashable = None) -> None:
        """Run the job in ``after`` seconds. Of the waiting jobs with one key, only the earliest is kept."""
        due_at, key = monotonic() + after, object() if key is None else key
        with self._changed:
            if key not in self._jobs or due_at < self._jobs[key][0]:
                self._jobs[key] = due_at, job
                heappush(self._queue, (due_at, next(self._numbers), key))
                self._changed.notify()

    def stop(self) -> None:
        """End the thread after the jobs that are due now."""
        with self._changed:
            self._ends_at = monotonic()
            self._changed.notify()

    def join(self, seconds: float) -> None:
        """Wait for the end of the thread."""
        if self._thread.is_alive():
            self._thread.join(max(seconds, 0.0))

    def _run(self) -> None:
        while taken := self._take():
            key, job = taken
            _began[threading.get_ident()] = monotonic()
            try:
                again = job()
            finally:
                _began.pop(threading.get_ident(), None)
            if again is not None:
                self.add(job, again, key)
            sleep(0)  # Under gevent, nothing else could run otherwise.

    def _take(self) -> tuple[Hashable, AgendaJob] | None:
        with self._changed:
            while (due_at := self._queue[0][0] if self._queue else inf) <= self._ends_at:
                if (seconds := due_at - monotonic()) > 0:
                    self._changed.wait(seconds if self._queue else None)
                    continue
                _, _, key = heappop(self._queue)
                if key in self._jobs and self._jobs[key][0] == due_at:
                    return key, self._jobs.pop(key)[1]
            return None


def _before_fork() -> None:
    """Let running jobs end, because the child would inherit their locks, such as that of an import.

    A job that takes longer is waiting for a server, and the fork does not wait with it.
    """
    ends = monotonic() + _LONGEST_WAIT
    while monotonic() < min(max(_began.copy().values(), default=-inf) + _LONGEST_WAIT, ends):
        sleep(0.001)


if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(before=_before_fork, after_in_child=_began.clear)
