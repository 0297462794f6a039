"""Send wake-ups from a background thread, so that a commit never waits for the broker.

The thread has no database connection. It merges the pending wake-ups of each job. While Celery's queue
is long, it sends none, so that they do not pile up while the workers are down. If it drops a wake-up,
the relay task that beat starts finds the work.
"""

from __future__ import annotations

import atexit
import os
import threading
from contextlib import suppress
from math import inf
from time import monotonic, sleep
from typing import Any, Final

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.names import TICK
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Job, queue_of, send_wake_up
from django_outbox.logs import class_name
from django_outbox.logs.safety import get_logger

logger = get_logger("django_outbox.contrib.celery")

#: The minimum number of seconds between two wake-ups. The commits in between share one.
_SPACING: Final = 0.02
#: The queue's length is read after this many wake-ups. Above ``_LONG_QUEUE`` messages, it is read
#: again every ``_LONG_QUEUE_WAIT`` seconds, and nothing is sent until it is shorter.
_MEASURE_EVERY: Final = 5
_LONG_QUEUE: Final = 10
_LONG_QUEUE_WAIT: Final = 0.25
#: The seconds without a wake-up after which the thread closes its connection and ends.
_IDLE: Final = 60.0
#: The seconds for which a process that exits waits for its last wake-up.
_EXIT_TIMEOUT: Final = 2.0


class _Sender:
    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Start from scratch, as a forked process must. The parent's connection is left alone."""
        self._changed = threading.Condition()
        self._due: dict[Job, float] = {}
        """The monotonic time at which each waiting wake-up became or becomes due."""
        self._is_running = self._is_sending = self._is_failing = self._is_queue_long = False
        self._app: Any = None
        self._connection: Any = None
        self._sent = 0

    def wake(self, job: Job, after: float) -> None:
        with self._changed:
            self._due[job] = min(self._due.get(job, inf), monotonic() + after)
            if not self._is_running:
                threading.Thread(target=self._run, name="outbox wake-ups", daemon=True).start()
                self._is_running = True
            self._changed.notify_all()

    def flush(self) -> None:
        def is_done() -> bool:
            is_idle = not self._is_sending and min(self._due.values(), default=inf) > monotonic()
            return is_idle or self._is_failing or self._is_queue_long

        with self._changed:
            self._changed.wait_for(is_done, _EXIT_TIMEOUT)

    def _run(self) -> None:
        while jobs := self._take():
            for job, due_at in jobs.items():
                if not self._try_to_send(job) and monotonic() < due_at + TICK:
                    with self._changed:
                        self._due[job] = due_at
            with self._changed:
                self._is_sending = False
                self._changed.notify_all()
            if self._is_queue_long or self._is_failing:
                sleep(_LONG_QUEUE_WAIT)
            else:
                sleep(_SPACING)

    def _take(self) -> dict[Job, float]:
        """Wait for due wake-ups and return them. Return none if the thread must end."""
        ends = monotonic() + _IDLE
        with self._changed:
            while (first := min(self._due.values(), default=ends)) > monotonic():
                self._changed.wait(first - monotonic())
            now = monotonic()
            jobs = {job: self._due.pop(job) for job, at in list(self._due.items()) if at <= now}
            self._is_sending = self._is_running = bool(jobs)
            if jobs:
                return jobs
            connection, self._connection = self._connection, None
        _close(connection)
        return {}

    def _try_to_send(self, job: Job) -> bool:
        """Send the job's wake-up unless its queue is long, and return whether it was sent."""
        was_connected = self._connection is not None
        try:
            app = project_app()
            if self._connection is None or app is not self._app:  # A test may replace the app.
                _close(self._connection)
                self._app, self._connection = app, app.connection_for_write()
            if self._is_queue_long and self._measure(app, job):
                return False
            send_wake_up(app, job, connection=self._connection)
            self._is_failing, self._sent = False, self._sent + 1
        except Exception as error:  # Each kombu transport raises its own errors.
            _close(self._connection)
            self._connection = None
            if was_connected:  # The broker may only have closed an idle connection.
                return self._try_to_send(job)
            if not self._is_failing:
                log_failure(error)
            self._is_failing = True
            return False
        if self._sent % _MEASURE_EVERY == 0:
            self._measure(app, job)
        return True

    def _measure(self, app: Any, job: Job) -> bool:
        """Note and return whether the job's queue is long."""
        self._is_queue_long = False
        # The broker's user may lack the permission. If the broker is down, the next send reports it.
        with suppress(Exception):
            length = compat.queue_length(self._connection, queue_of(app, job))
            self._is_queue_long = length > _LONG_QUEUE
        return self._is_queue_long


def _close(connection: Any) -> None:
    if connection is not None:
        with suppress(Exception):
            connection.collect()


def log_failure(error: Exception) -> None:
    """Log that a wake-up could not be sent."""
    logger.warning(
        "Celery's workers could not be woken (%s). No message is lost: they find the work at the next"
        " run of the relay task.",
        class_name(error.__cause__ or error),
        extra={"event": "wake_up_failed", "error": class_name(error)},
    )


def wake_in_background(job: Job, after: float = 0.0) -> None:
    """Make the background thread wake the job in ``after`` seconds. This neither blocks nor raises."""
    with suppress(RuntimeError):  # No thread can be started, for example during the shutdown.
        _sender.wake(job, after)


def flush_wake_ups() -> None:
    """Wait briefly until the wake-ups that are due have been sent, because the process is ending."""
    _sender.flush()


_sender: Final = _Sender()
atexit.register(flush_wake_ups)
if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_sender.forget)
