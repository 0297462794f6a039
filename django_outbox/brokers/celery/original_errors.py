"""Give the hooks of a consumer task the exception that its handler has raised.

Celery logs and stores the exception with which a task ends, and its text may contain personal data. A
consumer task therefore ends with a substitute, and only its hooks get the original.

This module can be imported before Django has its settings.
"""

from __future__ import annotations

import inspect
from typing import Any

from billiard.einfo import ExceptionInfo

from django_outbox.brokers.celery import compat


def exception_info(error: BaseException) -> Any:
    """Return the ``einfo`` argument of a hook for this exception."""
    if error.__traceback__ is None:
        try:
            raise error
        except BaseException:  # ExceptionInfo needs a traceback.
            return ExceptionInfo()
    details: Any = (type(error), error, error.__traceback__)
    return ExceptionInfo(details)


def pass_original_errors(task_class: Any) -> None:
    """Make the class's own hooks receive ``request.outbox_error`` in place of Celery's exception."""
    for name, position in (("on_failure", 0), ("on_retry", 0), ("after_return", 1)):
        hook = inspect.getattr_static(task_class, name)
        if compat.is_overridden(task_class, name) and not isinstance(hook, _Hook):
            setattr(task_class, name, _Hook(hook, position))


class _Hook:
    """A method that replaces the exception at ``position``, and the ``einfo`` at the end."""

    def __init__(self, hook: Any, position: int) -> None:
        self._hook, self._position = hook, position

    def __get__(self, task: Any, owner: type | None = None) -> Any:
        hook = self._hook.__get__(task, owner) if hasattr(self._hook, "__get__") else self._hook
        if task is None:
            return hook

        def call(*args: Any, **kwargs: Any) -> Any:
            error, at = getattr(task.request, "outbox_error", None), self._position
            if error is None or kwargs:
                return hook(*args, **kwargs)
            return hook(*args[:at], error, *args[at + 1 : -1], exception_info(error))

        return call
