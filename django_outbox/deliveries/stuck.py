"""End a process in which a handler has ignored its interruption, because no thread can be killed.

Another thread records the handler's failure. The process takes no new work, lets its other handlers
finish, and exits. The supervisor or the user's process manager starts the next one.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from functools import partial
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Final

from django_outbox.conf import outbox_settings
from django_outbox.exceptions import OutboxError, PostponeMessage
from django_outbox.runtime.limits import Call, exiting_when_frozen, running_in
from django_outbox.runtime.threads import give_up_on, join_workers, start_thread

if TYPE_CHECKING:
    from django_outbox.runtime.stop import Stop
    from django_outbox.transports import Worker

logger = logging.getLogger("django_outbox.consumers")

#: The seconds between two looks at the workers.
_INTERVAL: Final = 0.2
#: The seconds for which the process waits until the failure of a stuck handler has been recorded.
_RECORDING_TIMEOUT: Final = 15.0
_REASON: Final = "a handler that could not be interrupted"


class HandlerStuck(OutboxError):
    """The process must exit, because one of its threads is stuck in a handler."""


class Warden:
    """Watches the worker threads of a process, and takes over from those that are stuck."""

    def __init__(
        self,
        stop: Stop,
        around_thread: Callable[[], AbstractContextManager[object]],
        *,
        is_replaced_at_once: bool,
    ) -> None:
        """Prepare to watch. Each thread that uses a worker runs inside ``around_thread()``.

        If another process takes over at once, the other handlers get up to ``CONSUMER_TIMEOUT`` to
        finish. Otherwise all work waits for them, so they get only ``SHUTDOWN_TIMEOUT``.
        """
        settings = outbox_settings()
        self._stop, self._around_thread = stop, around_thread
        self._shutdown = settings.shutdown_timeout.total_seconds()
        self._patience = inf if is_replaced_at_once else self._shutdown
        self._longest_call = settings.consumers.consumer_timeout.total_seconds()
        self._workers: dict[threading.Thread, Worker] = {}
        self._caller = threading.current_thread()
        self._is_caller_stuck = False
        self._stuck_since = inf
        self._done = threading.Event()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch during the block, and raise ``HandlerStuck`` after it if a handler got stuck."""
        thread = start_thread(self._watch, "outbox warden", self._done.wait)
        try:
            with exiting_when_frozen():
                yield
        finally:
            self._done.set()
            thread.join()
        if self._stuck_since < inf:
            raise HandlerStuck(f"Stopped by {_REASON}. Restart the command.")

    @contextmanager
    def running(self, worker: Worker) -> Iterator[None]:
        """Record that this thread runs the worker during the block."""
        self._workers[threading.current_thread()] = worker
        try:
            yield
        finally:
            del self._workers[threading.current_thread()]

    def _watch(self) -> None:
        while not self._done.wait(_INTERVAL):
            for thread, worker in list(self._workers.items()):
                call = running_in(thread.ident or 0)
                if call and call.abandon_if_stuck():
                    self._take_over(thread, worker, call)
                elif call and self._stuck_since < inf:
                    self._hurry(call)
                elif call and monotonic() < call.deadline < inf:
                    worker.on_turn()  # A handler within its time limit counts as progress.
            if self._is_caller_stuck and not self._workers:
                join_workers(self._shutdown)
                os._exit(1)

    def _hurry(self, call: Call) -> None:
        if call.is_overdue(self._longest_call):
            call.time_out("after CONSUMER_TIMEOUT, because its process is being replaced")
        elif monotonic() > self._stuck_since + self._patience:
            call.interrupt(PostponeMessage(timedelta(seconds=1), "its process is being replaced"))

    def _take_over(self, thread: threading.Thread, worker: Worker, call: Call) -> None:
        self._stuck_since = min(self._stuck_since, monotonic())
        logger.error(
            "%s has not returned after its interruption (%s). This process will exit.",
            call.consumer,
            call.error,
            extra={"event": "handler_stuck", "consumer": call.consumer},
        )
        start_thread(partial(self._record, worker, call), "outbox stuck").join(_RECORDING_TIMEOUT)
        self._stop.set(_REASON)  # Only now, so that the next process finds the failure recorded.
        self._is_caller_stuck |= thread is self._caller
        del self._workers[thread]
        give_up_on(thread)

    def _record(self, worker: Worker, call: Call) -> None:
        call.sever_connections()
        with self._around_thread():
            if call.on_abandon and call.error:
                with suppress(Exception):  # The worker must record the failure in any case.
                    call.on_abandon(call.error)
            worker.finish_for(call)
