"""Repeat a job in the background, such as renewing a lease or writing a heartbeat.

Each job has a thread of its own, so a slow job never delays another one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final, Self

from django_outbox.context import start_detached
from django_outbox.logs import class_name, raised_at
from django_outbox.logs.safety import get_logger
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
        timeout: float | None = None,
    ) -> None:
        """Prepare to call ``job`` every ``interval`` seconds. It may return a new interval.

        With an interval of 0, the job is called at least once and at once. If it raises
        an exception, that is logged, and it is still called again. At the end, the thread calls
        ``last``, and the caller waits up to ``timeout`` seconds for the thread.
        """
        self._name, self._job, self._interval = name, job, interval
        self._last, self._timeout = last, timeout
        self._ending = threading.Event()
        self._thread: threading.Thread | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def start(self, start_thread: Callable[..., threading.Thread] | None = None) -> None:
        """Start the thread unless it is running. Pass ``threads.start_thread`` if it needs the tenant."""
        if self._thread and self._thread.is_alive():
            return
        self._ending.clear()
        if start_thread:
            self._thread = start_thread(self._run, self._name, self._ending.wait)
        else:
            self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
            start_detached(self._thread)

    def stop(self) -> None:
        """End the thread, and wait for it."""
        self._ending.set()
        if self._thread:
            self._thread.join(self._timeout)

    def _run(self) -> None:
        with untraced():
            self._repeat()

    def _repeat(self) -> None:
        is_due, seconds = self._interval == 0, self._interval or _AFTER_ERROR
        while is_due or not self._ending.wait(min(seconds, threading.TIMEOUT_MAX)):
            is_due = False
            try:
                seconds = self._job() or seconds
            except Exception as error:
                logger.error(
                    "The background job %r raised %s at %s. It will run again.",
                    self._name,
                    class_name(error),
                    raised_at(error),
                    extra={"event": "job_failed", "error": class_name(error)},
                )
        if self._last:
            self._last()
