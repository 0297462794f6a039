"""The keeper, which does the database work of a Celery worker's main process in the background.

It renews the worker's leases, stores what only the main process knows, and looks for due work. Its jobs
share the process's few connections. Each database has its own lanes, so that an outage of one does not
delay the others, and leases have their own, so that a slow search does not delay them.
"""

from __future__ import annotations

import socket
from collections import defaultdict, deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic, sleep
from typing import Any, Final
from uuid import UUID

from django.db import Error as DatabaseError

from django_outbox.brokers.celery.log import logger
from django_outbox.celery_workers.series import JobSeries
from django_outbox.databases.connection_cache import in_background, shared_connection
from django_outbox.databases.errors import is_transient, is_unmigrated
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.leases import Leases
from django_outbox.foundation.background.agenda import AgendaJob, Lane, agenda
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.orm.tenancy import UnknownTenant
from django_outbox.observers import untraced
from django_outbox.runtime.ticker import log_failed_job

#: The seconds after which a job is repeated if its database was unavailable.
_AGAIN: Final = 0.5
#: The seconds between two warnings about the same database.
_WARN_EVERY: Final = 60.0
#: The seconds for which a worker that stops waits for the jobs that are due.
_LAST_JOBS: Final = 5.0


class Keeper:
    """Runs jobs for one worker. Any thread may add them."""

    def __init__(self, pool: str, count: Callable[..., None]) -> None:
        self.pool = pool
        """The kind of the worker's pool, such as ``prefork``."""
        self.count = count
        """Is given the outbox, task, cause, reason and seconds of each attempt, for the dashboard."""
        self.consumer: Any = None
        """The part of the worker that receives messages, or None while it is not connected."""
        self.leases = Leases()
        self.unsettled: set[UUID] = set()
        """The lease tokens of the finished runs whose outcomes wait for the database."""
        self.failed_at = defaultdict[str, float](lambda: -inf)
        """The monotonic time at which each database was last unavailable."""
        self._warned_at = defaultdict[str, float](lambda: -inf)
        self._lanes: set[Lane] = set()
        self._endings: dict[OutboxTable, JobSeries] = {}
        self._is_stopped = False
        self._for_main_loop = deque[Callable[[], object]]()
        self._bell: tuple[socket.socket, socket.socket] | None = None

    def do(
        self, outbox: OutboxTable, job: AgendaJob, after: float = 0.0, key: Hashable = None
    ) -> None:
        """Run the job in the outbox after this many seconds, and again until its database is available.

        ``key`` is as for ``agenda.plan()``.
        """
        work = partial(self._serve, outbox, job, is_urgent=False)
        self.plan("keeper", outbox.database, work, after, key and (outbox, key))

    def do_or(self, outbox: OutboxTable, job: AgendaJob, otherwise: Callable[[], object]) -> None:
        """Do the same as ``do()``, and call ``otherwise`` in the main loop if the job has failed for good."""

        def work() -> float | None:
            try:
                return self._serve(outbox, job, is_urgent=False)
            except Exception as error:
                if not _is_outage(error):
                    self.in_main_loop(otherwise)
                raise

        self.plan("keeper", outbox.database, work, 0.0, None)

    def endings(self, outbox: OutboxTable) -> JobSeries:
        """Return the series of the jobs that end the outbox's calls outside the pool."""
        return self._endings.setdefault(outbox, JobSeries(partial(self.do, outbox), _is_outage))

    def after(self, seconds: float, job: AgendaJob, key: Hashable = None) -> None:
        """Run a job that waits for no server, so that it is punctual during an outage."""
        self.plan("timers", "", job, seconds, key)

    def tend(self, outbox: OutboxTable, job: AgendaJob, after: float, key: Hashable) -> None:
        """Do the same as ``do()`` for a quick job that must be punctual."""
        work = partial(self._serve, outbox, job, is_urgent=True)
        self.plan("leases", outbox.database, work, after, (outbox, key))

    def plan(self, name: str, alias: str, job: AgendaJob, after: float, key: Hashable) -> None:
        """Run a job that takes a connection itself, in the named lane of this database."""
        if not self._is_stopped:
            self._lanes.add(lane := Lane(name, (self, alias), is_urgent=name == "leases"))
            agenda.plan(partial(self._guarded, alias, job), after, key, lane)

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
            if _is_outage(error):
                self.failed_at[alias] = now = monotonic()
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
            for each in self._bell:
                each.setblocking(False)
            consumer.hub.add_reader(self._bell[0], self._answer)
        self.consumer = consumer
        self.in_main_loop(tuple)

    def in_main_loop(self, step: Callable[[], object]) -> None:
        """Call ``step`` where Celery's own timers run, as soon as the worker is connected."""
        self._for_main_loop.append(step)
        if self._bell:
            with suppress(OSError):  # It is already ringing, or the worker has stopped.
                self._bell[1].send(b"x")
        elif consumer := self.consumer:
            consumer.timer.call_after(0, self._answer)

    def _answer(self) -> None:
        if self._bell:
            with suppress(OSError):
                self._bell[0].recv(65536)
        # In the solo pool, a step can run a task. Steps that are added meanwhile wait for the broker's messages.
        for _ in range(len(self._for_main_loop)):
            if self._for_main_loop:
                self._for_main_loop.popleft()()

    def stop(self, patience: float) -> None:
        """Finish the jobs that are due, and drop the others. Unsettled runs get ``patience`` seconds first."""
        ends = monotonic() + patience
        while self.unsettled and monotonic() < ends:
            sleep(_AGAIN / 5)
        self.consumer, ends = None, monotonic() + _LAST_JOBS
        while any(it.is_busy for it in self._endings.copy().values()) and monotonic() < ends:
            self._answer()  # Celery's main loop has ended.
            sleep(0.005)
        self._is_stopped, ends = True, max(ends, monotonic() + _AGAIN)
        for lane in self._lanes.copy():
            agenda.finish(lane, ends - monotonic())
            agenda.cancel(lane)
        self.leases.clear()
        self._answer()
        for end in self._bell or ():
            end.close()


def _is_outage(error: Exception) -> bool:
    return isinstance(error, DatabaseError) and (is_transient(error) or is_unmigrated(error))


def log_unavailable(alias: str, error: Exception) -> None:
    """Log that the outbox in this database cannot be served now."""
    logger.warning(
        "The outbox in the database %r is unavailable (%s). %s",
        alias,
        class_name(error.__cause__ or error),
        "Run migrate." if is_unmigrated(error) else "Work continues when it is back or unlocked.",
        extra={"event": "database_away", "database": alias},
    )
