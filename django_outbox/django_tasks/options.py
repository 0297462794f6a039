"""The attempts, retry delays and time limit of one task, from its decorator and from the settings.

Workers read them from their own code and settings, so a change also applies to waiting tasks.
"""

from __future__ import annotations

import difflib
import sys
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from functools import cache
from typing import Any, Final, TypeVar

from django.core.signals import setting_changed
from django.dispatch import receiver
from django.utils.module_loading import import_string

from django_outbox.conf import OPTIONS_BY_TASK, task_backends
from django_outbox.consumers.options import AttemptOptions, Exceptions
from django_outbox.consumers.retry_schedules import Schedule
from django_outbox.django_tasks.compat import is_task
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages import Message

T = TypeVar("T")

_ATTRIBUTE: Final = "django_outbox_options"
_NAMES: Final = ("max_attempts", "retry", "timeout", "retry_on", "fail_on")
_NONE: Final = AttemptOptions()
_EXAMPLE: Final = 'For example: {"shop.tasks.charge": {"max_attempts": 3, "timeout": 30}}.'


def task_options(
    *,
    max_attempts: int | None = None,
    retry: Schedule | None = None,
    timeout: float | timedelta | None = None,
    retry_on: Exceptions | None = None,
    fail_on: Exceptions | None = None,
) -> Callable[[T], T]:
    """Give a Django task its own attempts, retry delays and time limit.

    Put this decorator below ``@task``. The options mean the same as those of ``@consumer``. Backends
    other than ``OutboxBackend`` ignore them.

    :param max_attempts: How many times the task is tried before it fails, from 1 to 32,000. The
        default is one more than the number of delays in ``retry``, or else the number in the settings.
    :param retry: The delays between the attempts, as a list of seconds or ``timedelta`` objects of
        up to 30 days each. If ``max_attempts`` allows more retries, the last delay repeats.
    :param timeout: The time limit for one attempt, in seconds or as a ``timedelta``. The default is
        ``OUTBOX["CONSUMERS"]["TIMEOUT"]``.
    :param retry_on: An exception class or a list of them. If it is set, any other exception makes
        the task fail at once. Outages, crashes and time limits are still retried.
    :param fail_on: The exceptions that make the task fail at once. If both options name a base class
        of an exception, the nearer one decides.
    :returns: A decorator that returns the same function.
    :raises ImproperlyConfiguredOutbox: An option is invalid.
    """
    try:
        options = AttemptOptions.read(max_attempts, retry, timeout, retry_on, fail_on)
    except ValueError as error:
        raise ImproperlyConfiguredOutbox(f"@task_options: {error}") from None

    def decorate(function: T) -> T:
        marks = marks_of(function)
        marks[_ATTRIBUTE] = options.over(marks.get(_ATTRIBUTE, _NONE))
        return function

    return decorate


def marks_of(function: object) -> dict[str, Any]:
    """Return the attributes of a task's function, whether a decorator is above or below ``@task``."""
    return vars(function.func if is_task(function) else function)


def options_for(task: object, path: str, backend: str) -> AttemptOptions:
    """Return the options of the task with this import path. The settings override its decorator."""
    return _overridden(marks_of(task).get(_ATTRIBUTE, _NONE), path, backend)


def options_of_message(message: Message) -> AttemptOptions:
    """Return the options of the task that the message names. This never raises an exception.

    No module is imported, because that could crash the process outside of a counted attempt. Until
    the module is imported, the number of attempts is the one that was stored by ``enqueue()``. A new
    process needs it to decide about a task that has crashed the previous one.
    """
    try:
        payload = message.payload
        path, backend = payload["task"], payload["backend"]
        module, _, name = path.rpartition(".")
        if is_task(task := getattr(sys.modules.get(module), name, None)):
            return options_for(task, path, backend)
        return _overridden(AttemptOptions.read(payload.get("max_attempts")), path, backend)
    except Exception:  # The message is malformed, which its attempt reports.
        return _NONE


def _overridden(declared: AttemptOptions, path: str, backend: str) -> AttemptOptions:
    configured = _configured().get((backend, path))
    return configured.over(declared) if configured else declared


@cache
def _configured() -> dict[tuple[str, str], AttemptOptions]:
    """Return the valid options in the settings, by backend alias and import path."""
    found = {}
    for alias, path, written in _entries():
        try:
            found[alias, path] = _read(written)
        except ValueError:  # A system check reports it.
            continue
    return found


@receiver(setting_changed)
def _forget(*, setting: str, **kwargs: Any) -> None:
    if setting == "TASKS":
        _configured.cache_clear()


def setting_problems() -> Iterator[tuple[str, str]]:
    """Yield a (problem, hint) pair for each invalid entry of ``TASK_OPTIONS``. This imports the tasks."""
    for alias, path, written in _entries():
        where = f"TASKS[{alias!r}]['OPTIONS'][{OPTIONS_BY_TASK!r}][{path!r}]"
        try:
            _read(written)
        except ValueError as error:
            yield f"{where}: {error}", _EXAMPLE
        try:
            task = import_string(str(path))
        except (ImportError, ValueError) as error:
            yield f"{where} names no task: {error}", "Use the import path of the task's function."
            continue
        if not is_task(task):
            yield f"{where} is not a task.", "Name a function that is decorated with @task."
        elif task.module_path != path:
            yield f"{where} is not where the task is defined.", f"Use {task.module_path!r}."


def _entries() -> Iterator[tuple[str, str, object]]:
    for alias, options in task_backends().items():
        by_task = options.get(OPTIONS_BY_TASK) if isinstance(options, Mapping) else None
        if isinstance(by_task, Mapping):
            yield from ((alias, path, written) for path, written in by_task.items())


def _read(written: object) -> AttemptOptions:
    if not isinstance(written, Mapping):
        raise ValueError(f"the options must be a dict, but their type is {type(written).__name__}.")
    for name in written:
        if name not in _NAMES:
            known = difflib.get_close_matches(str(name).lower(), _NAMES, n=1) or _NAMES
            raise ValueError(f"{name!r} is not an option. Use {' or '.join(map(repr, known))}.")
    return AttemptOptions.read(**written)
