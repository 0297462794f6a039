"""Know whether every loop of this process is making progress.

A process may run a relay, workers and a webhook sender. It is not alive if one of them hangs, even
though the others could keep updating its liveness file.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final

from django.conf import settings as django_settings
from django.db import connections

from django_outbox.conf import outbox_settings
from django_outbox.runtime.stop import is_in_command

#: A loop iteration may always take this many seconds, because a healthy relay reports that rarely.
_SHORTEST: Final = 30.0

_running: set[Progress] = set()


class Progress:
    """The time by which one loop must finish its current iteration."""

    def __init__(self) -> None:
        settings = outbox_settings()
        self._allowed = max(max(settings.lease, settings.breaker_cap).total_seconds(), _SHORTEST)
        self.deadline = 0.0

    def beat(self) -> None:
        """Record that the loop has finished an iteration, or is waiting for a handler that may run."""
        self.deadline = monotonic() + self._allowed
        forget_queries()

    @contextmanager
    def expected(self) -> Iterator[None]:
        """Make the process count as hanging if the block goes on for too long without ``beat()``."""
        self.beat()
        _running.add(self)
        try:
            yield
        finally:
            _running.discard(self)


def forget_queries() -> None:
    """In a long-running command, empty the query log that Django keeps for this thread with ``DEBUG``."""
    if django_settings.DEBUG and is_in_command():
        for connection in connections.all(initialized_only=True):
            if not connection.force_debug_cursor:  # A test is counting the queries.
                connection.queries_log.clear()


def is_hanging() -> bool:
    """Return whether a loop of this process has missed its deadline."""
    now = monotonic()
    return any(now > progress.deadline for progress in _running.copy())
