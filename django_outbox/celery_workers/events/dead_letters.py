"""A Celery worker extension that moves dead letters from the broker into the database."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from celery import bootsteps

from django_outbox.operations.dead_letters.mover import moving_in_background
from django_outbox.runtime.stop import StopFlag


class MovesDeadLetters(bootsteps.StartStopStep):
    """A Celery bootstep that moves dead letters from the broker into the database.

    The work is done by a thread of the worker's main process, and only if the setting
    ``DEAD_LETTERS_IN`` is ``"table"``.
    """

    requires = ("celery.worker.components:Pool",)

    def create(self, worker: Any) -> None:
        self._running = ExitStack()

    def start(self, worker: Any) -> None:
        stop = StopFlag()
        self._running.callback(stop.close)
        self._running.enter_context(moving_in_background(stop))

    def stop(self, worker: Any) -> None:
        self._running.close()

    def terminate(self, parent: Any) -> None:
        self._running.close()
