"""Tell a cold shutdown from a handler's own failure, so that a deployment counts no attempt.

A pool process gets the same signal at a shutdown, at a hard time limit, and from a tool that watches its
memory. If the others did not count, the message would be repeated forever. So the worker's main process
tells its children when it is being stopped.

The cost is that a handler which always causes a cold shutdown of its whole worker is repeated until
somebody discards its event.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

from billiard.connection import Pipe
from celery import signals

from django_outbox.brokers.celery import compat
from django_outbox.foundation.logs import class_name
from django_outbox.runtime.limits import process

#: The pool's timer for a time limit may have started this many seconds before the task.
_HEAD_START: Final = 1.0
#: If all processes are signalled together, the main process may notice this many seconds later.
_LAG: Final = 0.5


class Shutdown:
    """The state of one worker. Each of its processes has a copy."""

    def __init__(self, default_limit: float | None) -> None:
        self._default_limit = default_limit
        self._deadline = inf
        self._is_signalled = False
        # Nobody reads from the pipe, so every process sees that it is no longer empty.
        self._stopping, self._announcing = Pipe(duplex=False)

    def watch_signals(self, **kwargs: Any) -> None:
        """Wrap Celery's signal handlers, which end the tasks before ``worker_shutting_down``."""
        for name in ("SIGINT", "SIGQUIT", "SIGTERM"):
            number = getattr(signal, name, None)
            if number and callable(handler := signal.getsignal(number)):
                with suppress(ValueError):  # The worker is embedded in a thread.
                    signal.signal(number, partial(self._on_signal, handler))

    def _on_signal(self, handler: Callable[..., object], *args: Any) -> None:
        self._is_signalled = True
        self._announcing.send_bytes(b"stop")
        handler(*args)

    def note_start(self, sender: Any, **kwargs: Any) -> None:
        """Note when the task's hard time limit ends."""
        request = sender.request
        if not request.is_eager:
            of_call, _ = request.timelimit or (None, None)
            limit = of_call or sender.time_limit or self._default_limit or inf
            self._deadline = monotonic() + limit - _HEAD_START

    def has_raised(self, error: BaseException) -> bool:
        """Return whether a shutdown has caused this error."""
        if isinstance(error, SystemExit) and compat.has_exit_signal():
            return monotonic() < self._deadline and bool(self._stopping.poll(_LAG))
        if class_name(error) == "greenlet.GreenletExit":
            return self._is_signalled
        return compat.is_from_cold_shutdown(error)


def recognise_shutdowns(shutdown: Shutdown) -> None:
    """Make this process postpone a message whose handler is ended by a shutdown."""
    signals.task_prerun.connect(shutdown.note_start)
    process.is_shutdown = shutdown.has_raised
