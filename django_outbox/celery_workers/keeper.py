"""The keeper, which does the database work of a Celery worker's main process in the background.

It renews the worker's leases, stores what only the main process knows, and looks for due work. Its jobs
share the process's few connections. Each database has its own tracks, so that an outage of one does not
delay the others, and leases have their own, so that a slow search does not delay them.

Most jobs are added with ``run_in_outbox()``. A job that needs no database is added with ``set_timer()``,
and one that chooses its connections itself with ``run_on_track()``. ``in_main_loop()`` leads back to Celery.
"""

from __future__ import annotations

import socket
from collections import defaultdict, deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

from django.db import Error as DatabaseError

from django_outbox.brokers.celery.log import logger
from django_outbox.databases.connection_cache import in_background, shared_connection
from django_outbox.databases.errors import describe_error, is_transient, is_unmigrated
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.leases import Leases
from django_outbox.foundation.background.agenda import AgendaJob, Track, agenda
from django_outbox.foundation.orm.tenancy import UnknownTenant
from django_outbox.observers import untraced
from django_outbox.runtime.ticker import log_failed_job

#: The seconds after which a job is repeated if its database was unavailable.
_AGAIN: Final = 0.5
#: The seconds between two warnings about the same database.
_WARN_EVERY: Final = 60.0
#: The seconds for which a worker that stops waits for the jobs that are due.
LAST_JOBS: Final = 5.0


class Keeper:
    """Runs jobs for one worker. Any thread may add them."""

    def __init__(self) -> None:
        self.consumer: Any = None
        """The part of the worker that receives messages, or None while it is not connected."""
        self.leases = Leases()
        self.failed_at = defaultdict[str, float](lambda: -inf)
        """The monotonic time at which each database was last unavailable."""
        self._warned_at = defaultdict[str, float](lambda: -inf)
        self._tracks: set[Track] = set()
        self._is_stopped = False
        self._for_main_loop = deque[Callable[[], object]]()
        self._bell: tuple[socket.socket, socket.socket] | None = None
        """The reading and the writing end of a socket that wakes Celery's event loop."""

    def run_in_outbox(
        self,
        outbox: OutboxTable,
        job: AgendaJob,
        after: float = 0.0,
        key: Hashable = None,
        *,
        on_failure: Callable[[], object] | None = None,
        is_urgent: bool = False,
    ) -> None:
        """Run the job with a connection to the outbox, and repeat it while the database is unavailable.

        :param after: The seconds to wait first.
        :param key: Of the outbox's waiting jobs with the same key, only the earliest runs.
        :param on_failure: Is called in the keeper's thread if the job is dropped, because of any error
            but an outage. The job may not have begun, so end here what must not outlive it, such as a lease.
        :param is_urgent: Pass True for a quick job that must be punctual. It runs beside the others.
        """

        def work() -> float | None:
            try:
                return self._serve(outbox, job, is_urgent=is_urgent)
            except BaseException as error:
                if on_failure and not is_outage(error):
                    on_failure()
                raise

        if key is not None:
            key = (outbox, key)
        track = "leases" if is_urgent else "keeper"
        self.run_on_track(track, outbox.database, work, after, key)

    def set_timer(self, seconds: float, job: AgendaJob, key: Hashable = None) -> None:
        """Run a job after this many seconds. It must wait for no server, so that all timers are punctual."""
        self.run_on_track("timers", "", job, seconds, key)

    def run_on_track(
        self, name: str, alias: str, job: AgendaJob, after: float, key: Hashable
    ) -> None:
        """Run a job on the named track of this database, without giving it a connection."""
        if self._is_stopped:
            return
        track = Track(name, (self, alias), is_urgent=name == "leases")
        self._tracks.add(track)
        agenda.plan(partial(self._guarded, alias, job), after, key, track)

    def _serve(self, outbox: OutboxTable, job: AgendaJob, *, is_urgent: bool) -> float | None:
        if not is_urgent and monotonic() < self.failed_at[outbox.database] + _AGAIN / 2:
            return _AGAIN  # One job is enough to find out whether the database is back.
        with shared_connection(outbox.database, is_urgent=is_urgent), outbox.served():
            return job()

    def _guarded(self, alias: str, job: AgendaJob) -> float | None:
        try:
            with untraced(), in_background():
                return job()
        except UnknownTenant:
            return None  # It has been deleted.
        except Exception as error:
            if is_outage(error):
                now = monotonic()
                self.failed_at[alias] = now
                if now > self._warned_at[alias] + _WARN_EVERY:
                    self._warned_at[alias] = now
                    log_unavailable(alias, error)
                return _AGAIN
            log_failed_job("outbox keeper", error)  # The next tick finds its work again.
            return None

    # The way back to Celery.

    def connect(self, consumer: Any) -> None:
        """Note that the worker has connected to its broker. Call this in Celery's main thread."""
        if consumer.hub:
            self._bell = self._bell or socket.socketpair()
            for end in self._bell:
                end.setblocking(False)
            consumer.hub.add_reader(self._bell[0], self._run_steps)
        self.consumer = consumer
        self._wake_main_loop()  # Steps may have waited for the connection.

    def in_main_loop(self, step: Callable[[], object]) -> None:
        """Call ``step`` where Celery's own timers run, as soon as the worker is connected."""
        self._for_main_loop.append(step)
        self._wake_main_loop()

    def _wake_main_loop(self) -> None:
        if self._bell:
            with suppress(OSError):  # It is already ringing, or the worker has stopped.
                self._bell[1].send(b"x")
        elif consumer := self.consumer:
            consumer.timer.call_after(0, self._run_steps)

    def _run_steps(self) -> None:
        if self._bell:
            with suppress(OSError):
                self._bell[0].recv(65536)
        # In the solo pool, a step can run a task. Steps that are added meanwhile wait for the broker's messages.
        for _ in range(len(self._for_main_loop)):
            if self._for_main_loop:
                self._for_main_loop.popleft()()

    def stop(self, seconds: float = LAST_JOBS) -> None:
        """Wait up to ``seconds`` for the jobs that are due, and drop the others."""
        self.consumer = None
        self._is_stopped = True
        ends = monotonic() + max(seconds, _AGAIN)
        for track in self._tracks.copy():
            agenda.finish(track, ends - monotonic())
            agenda.cancel(track)
        self.leases.clear()
        self._run_steps()
        if self._bell:
            for end in self._bell:
                end.close()


def is_outage(error: BaseException) -> bool:
    """Return whether a job that has raised this error will succeed once its database is back."""
    return isinstance(error, DatabaseError) and (is_transient(error) or is_unmigrated(error))


def log_unavailable(alias: str, error: Exception) -> None:
    """Log that the outbox in this database cannot be served now."""
    logger.warning(
        "The outbox in the database %r is unavailable (%s). %s",
        alias,
        describe_error(error),
        "Run migrate." if is_unmigrated(error) else "Work continues when it is back or unlocked.",
        extra={"event": "database_away", "database": alias},
    )
