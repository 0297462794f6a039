"""Let a handler run while no other handler of the process does, so that a crash can be blamed on
its message.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final, NamedTuple

from django_outbox.conf import outbox_settings

#: A handler is considered slow once it has run for this many seconds.
SLOW_AFTER: Final = 2.0
#: The seconds after which a waiting thread checks again whether a handler has become slow.
_CHECK_INTERVAL: Final = 0.25


class _Turn(NamedTuple):
    name: str
    began: float
    is_alone: bool


class Turns:
    """Decides when each worker thread of a process may call a handler. That permission is called a
    *turn*.

    Normally a thread never waits. But a crash interrupts the handlers of all threads, and counts
    against all their messages. If one more crash would dead-letter a message, its handler therefore
    runs while no other handler does. Threads do not wait for a handler that has run for longer than
    ``CONSUMER_TIMEOUT``.
    """

    def __init__(self) -> None:
        self._timeout = outbox_settings().consumers.consumer_timeout.total_seconds()
        self._changed = threading.Condition()
        self._running: dict[int, _Turn] = {}
        self._waiting = 0
        """The number of threads that are waiting to run alone."""
        self._slow: set[str] = set()
        """The names whose handlers have been slow while a thread was waiting to run alone."""

    def begin(self, name: str, *, alone: bool) -> None:
        """Wait until this thread may call a handler of the consumer ``name``, and record it as
        running one.

        With ``alone``, wait until no other thread is running a handler, and make the others wait
        until ``end()``. An earlier ``begin()`` of this thread is ended first.
        """
        with self._changed:
            self.end()
            if alone:
                self._waiting += 1
            try:
                while not self._may_begin(name, alone=alone):
                    self._changed.wait(_CHECK_INTERVAL)
            finally:
                if alone:
                    self._waiting -= 1
            if not self._waiting:
                self._slow.clear()
            self._running[threading.get_ident()] = _Turn(name, monotonic(), alone)

    def end(self, thread: int | None = None) -> None:
        """Record that this thread is no longer running a handler, and wake the threads that wait
        for that.

        Do nothing if the thread has not called ``begin()``. ``thread`` identifies another thread,
        which cannot call this itself.
        """
        with self._changed:
            if self._running.pop(thread or threading.get_ident(), None):
                self._changed.notify_all()

    @contextmanager
    def taking(self, name: str, *, alone: bool) -> Iterator[None]:
        """Wait until this thread may call a handler of the consumer ``name``, and record it as
        running one during the block.

        With ``alone``, no other thread of the process starts a handler during the block.
        """
        self.begin(name, alone=alone)
        try:
            yield
        finally:
            self.end()

    def _may_begin(self, name: str, *, alone: bool) -> bool:
        now = monotonic()
        turns = [turn for turn in self._running.values() if now - turn.began < self._timeout]
        if alone or any(turn.is_alone for turn in turns):
            return not turns
        if not self._waiting:
            return True
        # The waiting thread cannot begin before a slow handler returns, so fast consumers continue.
        slow = {turn.name for turn in turns if now - turn.began > SLOW_AFTER}
        self._slow |= slow
        return bool(slow) and name not in self._slow
