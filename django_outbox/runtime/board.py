"""The memory that a worker process shares with its supervisor.

Writing to it takes no lock and no system call. It therefore costs almost nothing for each message,
and stays true when the process is deadlocked or frozen.
"""

from __future__ import annotations

import mmap
import os
from contextlib import suppress
from enum import IntEnum


class Flag(IntEnum):
    """The index of a value on the board that is 0 until somebody sets it to 1."""

    MUST_END = 0
    """The process has been interrupted, or the supervisor wants its overdue handlers to be."""
    KEEPS_LEASES = 1
    """Its replacement must not take the delivery of its long handler over."""


class Board:
    """The flags of a process, and the monotonic start and deadline of each handler that it runs."""

    def __init__(self, handlers: int) -> None:
        """Make room for this many handlers. Processes that are forked later share the memory."""
        self.supervisor = os.getpid()
        size = len(Flag) + 2 * handlers
        self.values = memoryview(mmap.mmap(-1, 8 * size)).cast("d")
        self._places = range(len(Flag), size, 2)
        self._free = list(self._places)
        self._taken: dict[int, int] = {}

    def add(self, thread: int, began: float, deadline: float) -> None:
        """Show the handler that a thread is calling, if there is room."""
        with suppress(IndexError):
            place = self._free.pop()
            self._taken[thread] = place
            self.values[place + 1] = deadline
            self.values[place] = began  # This comes last, because it makes the handler visible.

    def remove(self, thread: int) -> None:
        """Stop showing the thread's handler, if there is one."""
        place = self._taken.get(thread)
        if place:
            self.values[place] = 0
            self._free.append(self._taken.pop(thread))

    def handlers(self) -> list[tuple[float, float]]:
        """Return the start and the deadline of each handler. Without a time limit, that is infinity."""
        handlers = []
        for place in self._places:
            began = self.values[place]
            deadline = self.values[place + 1]
            # A handler may end between two reads, so a pair counts only if its start is still there.
            if began and began == self.values[place]:
                handlers.append((began, deadline))
        return handlers
