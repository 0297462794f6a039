"""End a process in which a handler has ignored its interruption, because no thread can be killed.

Another thread records the handler's failure. The process takes no new work, lets its other handlers
finish, and exits. All of that needs a process that still works. If it does not, only a supervisor
can end it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from time import monotonic
from typing import Final

from django_outbox.conf import outbox_settings
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.runtime.board import Flag
from django_outbox.runtime.limits import Call, ProcessReplaced, process, running_in
from django_outbox.runtime.stop import StopFlag
from django_outbox.runtime.threads import give_up_on, join_workers, start_thread
from django_outbox.runtime.ticker import call_logged

logger = get_logger("django_outbox.consumers")

#: The seconds between two checks of the workers.
_INTERVAL: Final = 0.2
#: The seconds for which the process waits until the failure of a stuck handler has been recorded.
_RECORDING_TIMEOUT: Final = 15.0
_REASON: Final = "a handler that could not be interrupted"


class HandlerStuck(OutboxError):
    """The process must exit, because one of its threads is stuck in a handler."""


class StuckHandlers:
    """Watches the worker threads of a process, and takes over from those that are stuck."""

    def __init__(self, stop: StopFlag) -> None:
        settings = outbox_settings()
        self._stop = stop
        self._shutdown = settings.shutdown_timeout.total_seconds()
        self._longest_call = settings.consumers.consumer_timeout.total_seconds()
        self.workers: dict[threading.Thread, tuple[Callable[[], object], Callable[[Call], None]]]
        """Two functions for each worker thread, which adds and removes its own entry.

        The first reports that the thread is alive. The second finishes its work if it is stuck.
        """
        self.workers = {}
        self._is_main_stuck = False
        self._stuck_since = inf

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch during the block. If a handler got stuck, raise ``HandlerStuck`` unless supervised."""
        main = threading.current_thread()
        ended = threading.Event()

        def watch() -> None:
            while not ended.wait(_INTERVAL):
                call_logged("outbox handlers", partial(self._look, main))

        thread = start_thread(watch, "outbox handlers", ended.wait)
        try:
            with process.owned():
                yield
        finally:
            ended.set()
            thread.join()
        if self._stuck_since < inf and process.board is None:
            raise HandlerStuck(f"Stopped by {_REASON}. Restart the command.")

    def _look(self, main: threading.Thread) -> None:
        for thread, (report_alive, finish) in list(self.workers.items()):
            call = running_in(thread.ident or 0)
            if call is None:
                continue
            if call.abandon_if_stuck():
                self._take_over(call, finish)
                if thread is main:
                    self._is_main_stuck = True
                del self.workers[thread]
                give_up_on(thread)
            elif self._stuck_since < inf or process.has(Flag.MUST_END):
                self._hurry(call)
            elif monotonic() < call.deadline < inf:
                report_alive()  # A handler within its time limit counts as progress.
        if self._is_main_stuck and not self.workers:
            join_workers(self._shutdown)
            process.exit(1)

    def _hurry(self, call: Call) -> None:
        """Interrupt a handler that delays the replacement of this process for too long."""
        if call.is_overdue(self._longest_call):
            call.time_out("after CONSUMER_TIMEOUT, because its process is being replaced")
        # Without a supervisor, all work waits until this process has ended.
        elif process.board is None and monotonic() > self._stuck_since + self._shutdown:
            call.interrupt(ProcessReplaced())

    def _take_over(self, call: Call, finish: Callable[[Call], None]) -> None:
        def record() -> None:
            call.sever_connections()
            logger.error(
                "%s has not returned after its interruption (%s). This process will exit.",
                call.consumer,
                call.error,
                extra={"event": "handler_stuck", "consumer": call.consumer},
            )
            finish(call)

        self._stuck_since = min(self._stuck_since, monotonic())
        start_thread(record, "outbox stuck").join(_RECORDING_TIMEOUT)
        self._stop.set(_REASON)  # Only now, so that the next process finds the failure recorded.
        process.set(Flag.MUST_END)
