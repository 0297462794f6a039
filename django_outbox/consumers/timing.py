"""Measure a handler's running time for the history, over the same interval as observers do."""

from __future__ import annotations

from time import monotonic

from django_outbox.consumers.policy import Processed
from django_outbox.exceptions import PostponeMessage, UnknownTask
from django_outbox.history.recorder import count_running_time
from django_outbox.observers import Consuming


class Timing:
    """A context manager that records its block, unless the messages were skipped or postponed."""

    __slots__ = ("_began", "_work")

    def __init__(self, work: Consuming) -> None:
        self._work = work

    def __enter__(self) -> None:
        self._began = monotonic()

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        work = self._work
        has_failed = error is not None and not isinstance(error, PostponeMessage | UnknownTask)
        if has_failed or Processed.HANDLED in work.processed:
            count_running_time(work.consumer, work.messages[0], monotonic() - self._began)
