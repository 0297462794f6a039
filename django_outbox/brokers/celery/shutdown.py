"""Tell a cold shutdown from a handler's own failure, so that a deployment counts no attempt.

The prefork pool ends a process with the same signal at a shutdown and at a task's hard time limit.
Only the time that the task has run tells them apart.
"""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import Any, Final

from celery import signals

from django_outbox.brokers.celery import compat
from django_outbox.logs import class_name
from django_outbox.runtime.limits import process

#: The pool's timer for a time limit may have started this many seconds before the task.
_HEAD_START: Final = 1.0


class _Shutdown:
    def __init__(self, default_limit: float | None) -> None:
        self._default_limit = default_limit
        self._deadline = inf

    def note_start(self, sender: Any, **kwargs: Any) -> None:
        if not sender.request.is_eager:
            of_call, _ = sender.request.timelimit or (None, None)
            limit = of_call or sender.time_limit or self._default_limit or inf
            self._deadline = monotonic() + limit - _HEAD_START

    def has_raised(self, error: BaseException) -> bool:
        if isinstance(error, SystemExit) and compat.has_exit_signal():
            return monotonic() < self._deadline
        return class_name(error) == "greenlet.GreenletExit" or compat.is_from_cold_shutdown(error)


def recognise_shutdowns(worker: Any) -> None:
    """Make this worker's processes postpone a message whose handler is ended by a shutdown."""
    shutdown = _Shutdown(worker.time_limit)
    signals.task_prerun.connect(shutdown.note_start)
    process.is_shutdown = shutdown.has_raised
