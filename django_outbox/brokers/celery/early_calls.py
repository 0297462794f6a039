"""Warn if a handler calls a Celery task before its transaction has committed.

The task then runs even if the attempt fails, and again for each retry.

This module can be imported before Django has its settings.
"""

from __future__ import annotations

import traceback
import warnings
from inspect import currentframe
from typing import Any, Final

from celery import signals

from django_outbox.brokers.celery.state import is_worker_or_beat
from django_outbox.context import uncommitted_consumer
from django_outbox.databases.event_loops import is_async
from django_outbox.foundation.logs.safety import get_logger

logger = get_logger("django_outbox.consumers.celery")

#: The packages, and the methods of a project's own task class, through which a call is sent.
_PACKAGES: Final = frozenset({"celery", "django", "django_outbox", "sentry_sdk", "ddtrace"})
_SENDING: Final = frozenset({"delay", "apply_async", "send_task"})
_TEXT: Final = (
    "%s calls the task %s at %s:%d before its transaction has committed. The task runs even if the"
    " attempt fails, and again for each retry. %s"
)
_ADVICE: Final = "Use delay_on_commit() or transaction.on_commit(), or enqueue an event."
_ADVICE_FOR_REPLACE: Final = "Instead of replace(), call transaction.on_commit(signature.delay)."
_ADVICE_FOR_ASYNC: Final = (
    "Use async_to_sync() and, inside it, sync_to_async(task.delay_on_commit)."
)
#: The task, file and line of each call about which this process has warned.
_warned: set[tuple[str, str, int]] = set()


def watch_calls() -> None:
    """Warn about such calls from now on."""
    signals.before_task_publish.connect(_on_publish)
    signals.task_prerun.connect(_on_start)


def _on_publish(sender: str, **kwargs: Any) -> None:
    if consumer := uncommitted_consumer.get():
        _warn(consumer, sender)


def _on_start(sender: Any, **kwargs: Any) -> None:
    """Notice a call with ``task_always_eager``, which publishes nothing."""
    if consumer := uncommitted_consumer.get():
        _warn(consumer, sender.name)


def _warn(consumer: str, task: str) -> None:
    if (call := _early_call()) is None:
        return
    place, advice = call
    if is_async():
        advice = _ADVICE_FOR_ASYNC
    if (task, *place) in _warned:
        return
    _warned.add((task, *place))
    details = consumer, task, *place, advice
    # Without the path, a handler's second place would be suppressed as a repetition of its first.
    extra = {"event": "task_called_early", "consumer": consumer, "path": f"{place[0]}:{place[1]}"}
    logger.warning(_TEXT, *details, extra=extra)
    if not is_worker_or_beat():  # Test runners hide the log of a test that passes.
        warning = RuntimeWarning(_TEXT % details)
        try:
            warnings.warn_explicit(warning, RuntimeWarning, *place)
        except RuntimeWarning:  # Warnings are errors, but Celery would swallow this one.
            warnings.showwarning(warning, RuntimeWarning, *place)


def _early_call() -> tuple[tuple[str, int], str] | None:
    """Return the place of the project's call and the advice, or None for ``retry()`` and ``apply()``."""
    passed: set[str] = set()
    for frame, line in traceback.walk_stack(currentframe()):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in _PACKAGES and frame.f_code.co_name not in _SENDING:
            is_early = passed & {*_SENDING, "replace"} and "retry" not in passed
            advice = _ADVICE_FOR_REPLACE if "replace" in passed else _ADVICE
            return ((frame.f_code.co_filename, line), advice) if is_early else None
        passed.add(frame.f_code.co_name)
    return None
