"""Prune in the background of a relay or a worker, so that a project needs no cron job."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from time import monotonic
from typing import TYPE_CHECKING, Final

from django.db import connections

from django_outbox.databases import serving
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.operations.prune import prune

if TYPE_CHECKING:
    from django_outbox.runtime.stop import StopFlag

logger = get_logger("django_outbox.operations.prune")

#: The seconds between two steps if nothing is left to delete, or if another process is pruning.
INTERVAL: Final = 60.0
#: The number of chunks that one step deletes from each table.
CHUNKS_PER_STEP: Final = 5
#: A step that finds nothing more to do is followed by a pause of at least this many times its
#: duration. That matters if there are many tenants.
_IDLE_FACTOR: Final = 20


class _Stopped(Exception):
    """Raised between two chunks, to end pruning when the process is stopping."""


class Pruner:
    """A ``Runner`` that deletes expired rows in small steps, each of which visits every table.

    Any number of processes may run one, because ``prune()`` lets only one of them work on a database
    at a time.
    """

    def __init__(self, alias: str | None = None) -> None:
        """Prepare to prune like ``outbox_prune``, whose option ``--database`` is ``alias``."""
        self._alias = alias
        self._has_run = False

    def run(self, stop: StopFlag) -> None:
        """Prune until ``stop`` is set. Failures are logged and retried."""
        while not stop.is_set:
            began, has_more = monotonic(), False
            try:
                has_more = self._step(stop)
            except Exception as error:  # No failure here may stop the relay or the consumers.
                logger.warning(
                    "Pruning failed (%s), and will be tried again. Run outbox_prune for details.",
                    class_name(error),
                    extra={"event": "prune_failed", "error": class_name(error)},
                )
            finally:
                connections.close_all()
            took = monotonic() - began
            # Even with a backlog, the database is left alone for half of the time.
            stop.wait(took if has_more else max(INTERVAL, _IDLE_FACTOR * took))

    def run_due(self, stop: StopFlag) -> int:
        """Delete all expired rows at the first call. Return 0, because no message is attempted."""
        while not self._has_run and not stop.is_set:
            self._has_run = not self._step(stop)
        return 0

    def _step(self, stop: StopFlag) -> bool:
        """Delete a few chunks from each table, and return whether expired rows may remain."""

        def end_if_stopping(deleted: int) -> None:
            if stop.is_set:
                raise _Stopped

        with suppress(_Stopped), serving(self._alias) if self._alias else nullcontext():
            return not prune(max_chunks=CHUNKS_PER_STEP, progress=end_if_stopping).is_complete
        return False
