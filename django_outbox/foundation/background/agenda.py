"""Run the background jobs of this process at their times, but never during a fork.

The jobs of one track run one after the other, and tracks do not wait for each other. A track has a thread
only while one of its jobs runs, and Django's connections in that thread are closed after the job.

A child inherits every lock that is held during its fork, and nothing would release it. So a fork waits
for the running jobs, and new jobs wait for the fork.

A child cannot reset an inherited lock of SQLite, OpenSSL or an import. Nor can it exit if it was
forked during a job, because it may hang earlier, in another library's fork handler. Waiting inside
the fork would freeze Celery's event loop, and with it the broker's heartbeats and the time limits.
A separate process for the jobs would load Django once more, and need a protocol for every held
call.

The cost is that a slow job delays the replacement of a process, so every job must limit its waits.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import partial
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import Final, NamedTuple

from django.db import connections

from django_outbox.foundation.background import register_at_fork

#: A job returns the seconds after which it must run again, or None. It must not raise.
type AgendaJob = Callable[[], float | None]

#: freezegun would replace a plain reference with a clock that differs from thread to thread.
#: A frozen test may also be the first to import this module.
monotonic: Final[Callable[[], float]] = partial(
    getattr(sys.modules.get("freezegun.api"), "real_monotonic", time.monotonic)
)
#: The most threads that wait for jobs, and the seconds for which they do so if none is planned.
#: A waiting thread also checks the jobs this often, so it need not be woken for a later one.
_SPARE, _LINGER = 2, 1.0
#: For this many seconds, a fork lets the jobs go first that were due before it.
_HEAD_START: Final = 0.1
#: The seconds after which a postponed fork loses its turn, unless it asks again.
_TURN: Final = 0.5
#: A fork that cannot be postponed waits until each running job has taken this many seconds.
_LONGEST_WAIT: Final = 2.0


class Track(NamedTuple):
    """Names a series of jobs that run one at a time."""

    name: str
    of: Hashable = None
    """What tells tracks of one name apart, such as the alias of a database."""
    is_urgent: bool = False
    """Whether its jobs also start while a fork is waiting for another job."""


#: The track for the jobs that never wait for a server.
CHORES: Final = Track("chores", is_urgent=True)


class _Agenda:
    def __init__(self) -> None:
        self._forget()
        register_at_fork(
            before=self._before_fork, after_in_parent=self.resume, after_in_child=self._forget
        )

    def _forget(self) -> None:
        self._lock = threading.RLock()
        self._planned, self._calmer = (threading.Condition(self._lock) for _ in range(2))
        self._jobs: dict[tuple[Track, Hashable], tuple[float, AgendaJob]] = {}
        self._queues: dict[Track, list[tuple[float, int, Hashable]]] = {}
        self._numbers, self._spare = count(), set[object]()
        self._busy: dict[Track, bool] = {}
        """The tracks with a running job, and whether that job may be repeated."""
        self._working: dict[int, float] = {}
        """When each thread began the work that it is doing."""
        self._forking: list[int] = []
        self._wanted_until = -inf
        self.fork_wanted_at = -inf
        """The monotonic time at which the latest fork began to wait."""

    def plan(
        self, job: AgendaJob, after: float = 0.0, key: Hashable = None, track: Track = CHORES
    ) -> bool:
        """Run the job in ``after`` seconds. Of a track's waiting jobs with one key, the earliest is kept.

        Return False if it must wait for a thread, because none can be started.
        """
        with self._lock:
            self._add(job, after, object() if key is None else key, track)
        return self._provide_thread()

    def run(self, name: str, job: Callable[[], None], seconds: float) -> None:
        """Run the job at once, and wait up to ``seconds`` for it. After that, it goes on alone."""
        self.plan(job, track=(track := Track(name, object(), is_urgent=True)))
        self.finish(track, seconds)

    def _add(self, job: AgendaJob, after: float, key: Hashable, track: Track) -> None:
        if (due_at := monotonic() + after) < self._jobs.get((track, key), (inf,))[0]:
            # In the other order, a time limit between these lines would block the key forever.
            heappush(self._queues.setdefault(track, []), (due_at, next(self._numbers), key))
            self._jobs[track, key] = due_at, job
            if track not in self._busy and after < _LINGER:
                self._planned.notify()

    def _first_due(self, track: Track) -> float:
        """Return the time of the track's first job, and drop the entries before it that have no job."""
        while queue := self._queues.get(track):
            due_at, _, key = queue[0]
            if self._jobs.get((track, key), (inf,))[0] == due_at:
                return due_at
            heappop(queue)
        self._queues.pop(track, None)
        return inf

    def cancel(self, track: Track) -> None:
        """Drop the track's waiting jobs, and do not repeat its running one."""
        with self._lock:
            if track in self._busy:
                self._busy[track] = False
            for _, _, key in self._queues.get(track, ()):
                self._jobs.pop((track, key), None)
            self._queues.pop(track, None)
            self._planned.notify_all()

    def finish(self, track: Track, seconds: float = inf) -> bool:
        """Wait up to ``seconds`` for the track's running and due jobs, and return whether they have ended."""
        now = monotonic()

        def is_done() -> bool:
            return track not in self._busy and self._first_due(track) > now

        if not self._provide_thread() and track not in self._busy:
            seconds = min(seconds, _LONGEST_WAIT if self._busy else 0)
        with self._lock:
            return self._calmer.wait_for(is_done, None if seconds == inf else seconds)

    def _provide_thread(self) -> bool:
        thread = None
        try:
            with self._lock:
                if self._spare or self._queues.keys() <= self._busy.keys():
                    return True
                thread = threading.Thread(target=self._run, name="outbox", daemon=True)
                self._spare.add(thread)
            Context().run(thread.start)  # It must not keep the user or the trace of a request.
        except BaseException as error:  # A time limit may interrupt the caller.
            self._spare.discard(thread)
            if not isinstance(error, RuntimeError):  # No thread can start during the shutdown.
                raise
            return False
        return True

    def _run(self) -> None:
        thread = threading.current_thread()
        try:
            while self._run_next(thread):
                if "greenlet" in sys.modules:
                    time.sleep(0)  # Under gevent or eventlet, nothing else could run otherwise.
        finally:
            with self._lock:
                self._spare.discard(thread)
                self._planned.notify()
            self._provide_thread()

    def _run_next(self, thread: threading.Thread) -> bool:
        ends, again = monotonic() + _LINGER, None
        with self._lock:
            while not isinstance(track := self._next(), Track):
                # One more stays briefly, or each job that plans another would start a new thread.
                has_lingered = monotonic() >= ends
                most = _SPARE if has_lingered else _SPARE + 1
                if len(self._spare) > most or (has_lingered and not self._queues):
                    return False
                self._planned.wait(min(track, _LINGER))
            _, _, key = heappop(self._queues[track])
            _, job = self._jobs.pop((track, key))
            self._first_due(track)
            self._spare.discard(thread)
            self._busy[track] = True
            self._working[threading.get_ident()] = monotonic()
            if isinstance(following := self._next(), Track) or following < _LINGER:
                self._planned.notify()  # Another thread must wait for that job now.
        try:
            self._provide_thread()
            thread.name = f"outbox {track.name}"
            again = Context().run(job)
        finally:
            _forget_connections()
            thread.name = "outbox"
            with self._lock:
                if self._busy.pop(track, False) and again is not None:
                    self._add(job, again, key, track)
                self._spare.add(thread)
                self._end_work()
        return True

    def _next(self) -> Track | float:
        """Return a track whose first job may start, or else the seconds after which to look again."""
        now, seconds = monotonic(), inf
        for track in list(self._queues):
            if track not in self._busy:
                due_at = self._first_due(track)
                if due_at <= now and self._may_start(track.is_urgent, due_at):
                    return track
                seconds = min(seconds, due_at - now if due_at > now else _HEAD_START)
        return seconds

    def _may_start(self, is_urgent: bool, due_at: float) -> bool:
        now = monotonic()
        return not self._forking and (
            now > self._wanted_until
            or (is_urgent and bool(self._working))
            or (due_at < self.fork_wanted_at and now < self.fork_wanted_at + _HEAD_START)
        )

    def _end_work(self) -> None:
        self._working.pop(threading.get_ident(), None)
        self._calmer.notify_all()

    @contextmanager
    def working(self) -> Iterator[None]:
        """Treat the block as an urgent job. This is for work that needs a thread of its own."""
        thread, now = threading.get_ident(), monotonic()
        if thread in self._working or thread in self._forking:
            yield
            return
        try:
            with self._lock:
                while not self._may_start(True, now):
                    self._calmer.wait(_HEAD_START)
                self._working[thread] = monotonic()
            yield
        finally:
            with self._lock:
                self._end_work()

    # Forks.

    def pause(self, seconds: float) -> bool:
        """Wait up to ``seconds`` until no job runs, and return whether that is so.

        If it is, none starts before ``resume()``. If not, the caller keeps its turn by asking again soon.
        """
        thread = threading.get_ident()

        def is_quiet() -> bool:
            return self._working.keys() <= {thread} and not isinstance(self._next(), Track)

        with self._lock:
            if (now := monotonic()) > self._wanted_until:
                self.fork_wanted_at = now
            self._wanted_until = now + seconds + _TURN
            if is_paused := self._calmer.wait_for(is_quiet, seconds):
                self._forking.append(thread)
            return is_paused

    def resume(self) -> None:
        """Let jobs start again."""
        with self._lock:
            if threading.get_ident() in self._forking:
                self._forking.remove(threading.get_ident())
            self._wanted_until = -inf
            self._planned.notify()
            self._calmer.notify_all()

    def fork_delay(self) -> float:
        """Return the seconds for which a fork has been waiting. A long job should end early for it."""
        now = monotonic()
        return now - self.fork_wanted_at if now < self._wanted_until else 0.0

    def _before_fork(self) -> None:
        ends = max(self._working.copy().values(), default=monotonic()) + _LONGEST_WAIT
        while not self.pause(_HEAD_START) and monotonic() < ends:
            pass


def _forget_connections() -> None:
    with suppress(Exception):  # Django may have no settings yet.
        for connection in connections.all(initialized_only=True):
            del connections[connection.alias]
            connection.close()


agenda: Final = _Agenda()
