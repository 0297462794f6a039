"""Decide when a process has reached its limit of messages or memory, and should be replaced.

The replacement starts while the old process finishes its handlers, so the host needs memory for both.
"""

from __future__ import annotations

import mmap
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from django_outbox.transports.base import Stop
    from django_outbox.transports.worker import Worker

#: The seconds for which free threads first wait for the running handlers, before they work on.
PATIENCE = 2.0
#: The minimum number of seconds between two measurements of the process's memory.
_MEASURE_EVERY: Final = 0.01


@dataclass(slots=True)
class Quota:
    """The limits after which a process is recycled."""

    messages: int | None = None
    megabytes: int | None = None
    least_messages: int = 0
    """How many messages a process handles before its memory counts."""
    is_replaced_at_once: bool = False
    """Whether a supervisor starts the next process as soon as this one takes no new work."""
    reached: str = ""
    """A description of the limit that has been reached, or an empty string."""
    _measured_count: int = 0
    _measured_at: float = -inf

    @property
    def has_limits(self) -> bool:
        """Return whether there is any limit."""
        return self.messages is not None or self.megabytes is not None

    def is_used(self, count: int) -> bool:
        """Return whether a process that has handled ``count`` messages has reached a limit.

        Memory is measured only after a message, so even a limit that is too low lets work proceed.
        """
        if self.reached:
            return True
        if self.messages is not None and count >= self.messages:
            self.reached = f"the limit of {self.messages} messages"
        elif self.megabytes is not None and count > self._measured_count:
            if count < self.least_messages or monotonic() < self._measured_at + _MEASURE_EVERY:
                return False
            self._measured_count = count
            self._measured_at = monotonic()
            if _resident_bytes() > self.megabytes * 2**20:
                self.reached = f"the limit of {self.megabytes} MB of memory"
        return bool(self.reached)


def _resident_bytes() -> int:
    """Return the process's resident memory. Without Linux's /proc, return its highest value so far."""
    with suppress(OSError):
        pages = int(Path("/proc/self/statm").read_bytes().split()[1])
        return pages * mmap.PAGESIZE
    import resource  # Windows does not have it.

    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


@dataclass(frozen=True, slots=True)
class Until:
    """A stop flag that is set when ``stop`` is, or when ``is_over()`` returns True."""

    stop: Stop
    is_over: Callable[[], bool]

    @property
    def is_set(self) -> bool:
        """Return whether the worker should return."""
        return self.stop.is_set or self.is_over()

    def wait(self, seconds: float) -> bool:
        """Sleep for ``seconds`` or until ``stop`` is set. Return whether the worker should return."""
        return self.stop.wait(seconds) or self.is_set


@dataclass(slots=True)
class Recycling:
    """Keeps the free threads working while a long handler prevents the process from exiting.

    A thread whose worker has returned waits for the others. If that takes too long, it works on
    until their handlers have ended, and then waits again. Each wait may take twice as long as the
    previous one, so a process whose handlers are all long exits too.
    """

    stop: Stop
    working: set[Worker]
    _awaited: set[Worker] = field(default_factory=set)
    _patience: float = field(default_factory=lambda: PATIENCE)
    _waiting_since: float = inf
    _changed: threading.Condition = field(default_factory=threading.Condition)

    def wait_for_others(self, worker: Worker) -> Until | None:
        """Wait until a worker that has returned should run again, and return its stop flag.

        Return None when the process can exit.
        """
        with self._changed:
            self.working.discard(worker)
            self._awaited.discard(worker)
            self._changed.notify_all()
            while self.working and not self.stop.is_set:
                if (
                    awaited := self._awaited
                ):  # The attribute may be replaced before the flag is read.
                    self.working.add(worker)
                    return Until(self.stop, lambda: not awaited)
                self._waiting_since = min(self._waiting_since, monotonic())
                busy: set[Worker] = set()
                if monotonic() > self._waiting_since + self._patience:
                    busy = {other for other in self.working if other.is_in_handler}
                if busy:
                    self._awaited = busy
                    self._waiting_since = inf
                    self._patience *= 2
                else:
                    self._changed.wait(0.1)
        return None
