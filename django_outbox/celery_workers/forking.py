"""Let a worker's pool fork only while none of this package's background jobs is running."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, Final

from celery import bootsteps

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.log import logger
from django_outbox.foundation.background.agenda import agenda

#: The seconds for which the event loop waits for the jobs, and after which it tries again.
_MOMENT: Final = 0.02
#: The seconds after which a fork that is still waiting is logged.
_WARN_AFTER: Final = 30.0


class ForksSafely(bootsteps.Step):
    """A Celery bootstep that postpones the start of a pool process until the background jobs have paused."""

    requires = ("celery.worker.components:Pool",)

    def create(self, worker: Any) -> None:
        self._worker, self._has_warned = worker, False
        self._timer: Any = None
        compat.guard_forks(worker.pool, self._fork)

    def _fork(self, fork: Callable[[], object], retry: Callable[[], object] | None) -> None:
        while not agenda.pause(_MOMENT):
            self._warn_if_late()
            if retry:
                if self._timer:
                    self._timer.cancel()
                self._timer = self._worker.timer.call_after(_MOMENT, retry)
                return
        try:
            self._has_warned = False
            fork()
        finally:
            agenda.resume()

    def _warn_if_late(self) -> None:
        if agenda.fork_delay() > _WARN_AFTER and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "The pool cannot start a process, because one of these threads is waiting for a server: %s.",
                ", ".join(it.name for it in threading.enumerate() if it.name.startswith("outbox")),
                extra={"event": "fork_delayed"},
            )
