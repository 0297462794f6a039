"""Repeat a job in the background, such as renewing a lease or writing a heartbeat.

By default, each job has a track of its own, so a slow job never delays another one.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from math import inf
from typing import Any, Final, Self

from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.logs import class_name, raised_at
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.observers import untraced

logger = get_logger("django_outbox.consumers")

#: The seconds after which a job without an interval is repeated if its first call fails.
_AFTER_ERROR: Final = 1.0


class Ticker:
    """A context manager that calls a job regularly while its block runs."""

    def __init__(
        self,
        name: str,
        job: Callable[[], float | None],
        interval: float,
        *,
        last: Callable[[], object] | None = None,
        timeout: float = inf,
        track: Track | None = None,
    ) -> None:
        """Prepare to call ``job`` every ``interval`` seconds. It may return a new interval.

        With an interval of 0, the job is called at least once and at once. If it raises
        an exception, that is logged, and it is still called again. At the end, ``last`` is called
        in the background too, and the caller waits up to ``timeout`` seconds for that.
        """
        self._name = name
        self._job = job
        self._interval = interval
        self._last = last
        self._timeout = timeout
        self._shares_track = track is not None
        self._track = track or Track(name.removeprefix("outbox "), object(), is_urgent=True)
        self._is_due = interval == 0
        self._is_ending = False
        self._process: int | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def start(self) -> None:
        """Begin to call the job. A ticker can be started only once."""
        self._process = os.getpid()
        agenda.plan(self._tick, self._interval, self, self._track)

    def stop(self) -> None:
        """Stop calling the job, and wait for the end of its current call."""
        if self._process != os.getpid():
            return
        self._is_ending = True
        if self._is_due or self._last or self._shares_track:
            agenda.plan(self._tick, 0, self, self._track)
        else:  # This needs no thread, and the relay does it after every batch.
            agenda.cancel(self._track)
        agenda.finish(self._track, self._timeout)

    def _tick(self) -> float | None:
        if self._is_due or not self._is_ending:
            self._is_due = False
            new_interval = call_logged(self._name, self._job)
            self._interval = new_interval or self._interval or _AFTER_ERROR
        if not self._is_ending:
            return self._interval
        last = self._last
        if last:
            self._last = None
            call_logged(self._name, last)
        return None


def call_logged(name: str, job: Callable[[], Any]) -> Any:
    """Return the result of a background job, or log its exception and return None."""
    try:
        with untraced():
            return job()
    except Exception as error:
        log_failed_job(name, error)
        return None


def log_failed_job(name: str, error: Exception) -> None:
    """Log an unexpected exception of a background job, without its text."""
    logger.error(
        "The background job %r raised %s at %s. Its work will be tried again.",
        name,
        class_name(error),
        raised_at(error),
        extra={"event": "job_failed", "error": class_name(error)},
    )
