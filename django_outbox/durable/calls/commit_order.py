"""Warn if it can have mattered that ``delay_on_commit()`` has stored its call before the commit.

Celery makes the call in an ``on_commit`` callback. So it reads the arguments only then, and the task
cannot start before the earlier callbacks have succeeded. A callback in the same position checks both.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import date
from decimal import Decimal
from functools import partial
from time import monotonic
from types import NoneType
from typing import Any, Final
from uuid import UUID

from django.db import transaction
from kombu import serialization
from kombu.exceptions import KombuError

from django_outbox.brokers.celery.log import logger
from django_outbox.databases import compat
from django_outbox.durable.calls.once import is_first, was_logged
from django_outbox.encryption.compat import is_in_test_case

#: The seconds from which the earlier callbacks, taken together, count as slow.
_SLOW: Final = 0.5
_IMMUTABLE: Final = (int, str, NoneType, float, bytes, UUID, Decimal, date)


def watch_until_commit(task: Any, arguments: Iterable[Any], options: Mapping[str, Any]) -> None:
    """Watch the call that has just been stored. ``options`` are those of ``apply_async()``."""
    __traceback_hide__ = True
    connection = transaction.get_connection()  # Celery uses the default database.
    # A TestCase never commits, and may count its callbacks.
    if not connection.in_atomic_block or is_in_test_case(connection.alias):
        return
    _time_earlier_callbacks(connection, task.name, options.get("countdown") or 0)
    mutable = [each for each in arguments if not isinstance(each, _IMMUTABLE)]
    if mutable and not was_logged("task_arguments_changed", task.name):
        serializer = options.get("serializer") or task.serializer
        before = _digest(mutable, serializer)
        connection.on_commit(partial(_compare_arguments, task.name, mutable, serializer, before))


def _digest(arguments: list[Any], serializer: str) -> int | None:
    """Return a hash of the serialized arguments, or None if they cannot be serialized."""
    __traceback_hide__ = True
    try:
        return hash(serialization.dumps((arguments, {}, {}), serializer)[2])
    except KombuError, TypeError:
        return None


def _compare_arguments(task: str, values: list[Any], serializer: str, before: int | None) -> None:
    __traceback_hide__ = True
    after = _digest(values, serializer)
    # A serializer that encrypts gives another result each time.
    has_changed = after != before and after == _digest(values, serializer)
    if has_changed and is_first("task_arguments_changed", task):
        logger.warning(
            "An argument of the task %r was changed after delay_on_commit() or"
            " apply_async_on_commit(). The task gets the earlier value, whereas Celery would have"
            " sent the later one. Call the task after the last change, or pass a copy. This is logged"
            " once per process.",
            task,
            extra={"event": "task_arguments_changed", "task": task},
        )


class _Stopwatch:
    """Adds up the time of the project's callbacks in one transaction."""

    seconds = 0.0
    is_running = False
    """It stays true if a callback raises."""
    _started_at = 0.0

    def start(self) -> None:
        self.is_running, self._started_at = True, monotonic()

    def stop(self) -> None:
        self.is_running = False
        self.seconds += monotonic() - self._started_at


class _WarnIfLate:
    """The ``on_commit`` callback of one call. All of the project's callbacks before it are timed."""

    def __init__(self, task: str, countdown: float, stopwatch: _Stopwatch) -> None:
        self.task, self.countdown, self.stopwatch = task, countdown, stopwatch
        self._was_called = False

    def __del__(self) -> None:
        """Warn if Django has dropped this callback because an earlier one has raised."""
        is_skipped = self.stopwatch.is_running and not self._was_called
        if is_skipped and is_first("task_sent_despite_error", self.task):
            logger.warning(
                "The task %r runs although an on_commit callback before its delay_on_commit() or"
                " apply_async_on_commit() has raised. Celery would not have sent the call. If the task"
                " needs the callback's work, move that work into the task or before the commit. This"
                " is logged once per process.",
                self.task,
                extra={"event": "task_sent_despite_error", "task": self.task},
            )

    def __call__(self) -> None:
        self._was_called = True
        seconds = self.stopwatch.seconds
        if (
            seconds > _SLOW
            and seconds > self.countdown
            and is_first("task_may_overtake", self.task)
        ):
            logger.warning(
                "The task %r may have started before earlier on_commit callbacks had ended, which took"
                " %.1f seconds. Its delay_on_commit() or apply_async_on_commit() does not wait for"
                " them, as Celery's would. If the task needs their work, move that work into the task"
                " or before the commit. This is logged once per process.",
                self.task,
                seconds,
                extra={"event": "task_may_overtake", "task": self.task},
            )


def _time_earlier_callbacks(connection: Any, task: str, countdown: float) -> None:
    """Time the project's callbacks since the previous call. Ours do nothing that a task could need."""
    stopwatch, untimed = _Stopwatch(), []
    for position, callback in compat.latest_commit_callbacks(connection):
        if isinstance(callback, _WarnIfLate):
            stopwatch = callback.stopwatch
            break
        function = callback.func if isinstance(callback, partial) else callback
        if not str(getattr(function, "__module__", "")).startswith("django_outbox."):
            untimed.append(position)
    # They are not wrapped, because some projects look for their own callback in Django's list.
    for position in untimed:
        compat.insert_commit_callback(connection, position + 1, stopwatch.stop)
        compat.insert_commit_callback(connection, position, stopwatch.start)
    connection.on_commit(_WarnIfLate(task, countdown, stopwatch))
