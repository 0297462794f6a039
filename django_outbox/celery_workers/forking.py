"""Let a worker's pool fork only while none of this package's background jobs is running.

While a job is running, the worker returns to Celery's event loop and tries again. Ordinary jobs do not
start meanwhile, so the fork cannot starve. databases/watchdog.py ends their slow statements, but
SQLite, MongoDB and key providers have only their own timeouts.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, Final

from celery import bootsteps

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.log import logger
from django_outbox.foundation.background.agenda import agenda

#: The seconds for which the event loop waits for the jobs, and after which it tries again.
_WAIT: Final = 0.02
#: The seconds after which a fork that is still waiting is logged.
_WARN_AFTER: Final = 30.0


class ForksSafely(bootsteps.Step):
    """A Celery bootstep that postpones the start of a pool process until the background jobs have paused."""

    requires = ("celery.worker.components:Pool",)

    def create(self, worker: Any) -> None:
        self._worker = worker
        self._has_warned = False
        self._timer: Any = None
        compat.guard_forks(worker.pool, self._fork)

    def _fork(self, fork: Callable[[], object], retry: Callable[[], object] | None) -> None:
        while not agenda.pause(_WAIT):
            self._warn_if_late()
            if retry:
                if self._timer:
                    self._timer.cancel()
                self._timer = self._worker.timer.call_after(_WAIT, retry)
                return
        try:
            self._has_warned = False
            fork()
        finally:
            agenda.resume()

    def _warn_if_late(self) -> None:
        if agenda.fork_delay() > _WARN_AFTER and not self._has_warned:
            self._has_warned = True
            names = [thread.name for thread in threading.enumerate()]
            logger.warning(
                "The pool cannot start a process, because one of these threads is waiting for a server: %s.",
                ", ".join(name for name in names if name.startswith("outbox")),
                extra={"event": "fork_delayed"},
            )
