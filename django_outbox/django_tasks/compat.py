"""One interface to Django's tasks framework and to its backport, the package ``django-tasks``.

Django 5.2 has only the backport. Django 6 can have both at once, because packages such as Wagtail
import the backport on every Django. Each has its own classes, signals, exceptions and backend
instances, so ask ``framework_of()`` which one a task belongs to. Nothing that is stored depends on
the framework.

This is the only module that imports either of them at run time.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import fields
from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final, TypeGuard

import django
from asgiref.sync import AsyncToSync, async_to_sync, iscoroutinefunction
from django.utils.module_loading import import_string

from django_outbox.runtime.limits import running_in

if TYPE_CHECKING:
    from django.tasks.base import Task, TaskResult

#: The statuses as they are stored in ``TaskRun.status``. They are Django's names.
READY: Final = "READY"
RUNNING: Final = "RUNNING"
FAILED: Final = "FAILED"
SUCCESSFUL: Final = "SUCCESSFUL"

_DJANGO: Final = "django.tasks"
_BACKPORT: Final = "django_tasks"


class Framework:
    """The classes and signals of ``django.tasks``, or of one version of the backport.

    Where there are two names, the second is that of an older backport.
    """

    def __init__(self, package: str) -> None:
        self.package = package
        top = import_module(package)
        errors = import_module(f"{package}.exceptions")
        self._classes = sys.modules[top.TaskResult.__module__]
        self.backends = _first(top, "task_backends", "tasks")
        self.signals = import_module(f"{package}.signals")
        self.task_started = getattr(self.signals, "task_started", None)  # Since version 0.8.
        self.backend_class = import_module(f"{package}.backends.base").BaseTaskBackend
        self.task_class = self._classes.Task
        self.invalid_task = _first(errors, "InvalidTask", "InvalidTaskError")
        self.no_result = _first(errors, "TaskResultDoesNotExist", "ResultDoesNotExist")
        utils = import_module("django.utils.json" if package == _DJANGO else f"{package}.utils")
        self.normalize_json = _first(utils, "normalize_json", "json_normalize")
        statuses = _first(top, "TaskResultStatus", "ResultStatus")
        self._statuses = {
            READY: _first(statuses, READY, "NEW"),
            RUNNING: statuses.RUNNING,
            FAILED: statuses.FAILED,
            SUCCESSFUL: _first(statuses, SUCCESSFUL, "SUCCEEDED"),
        }
        self._fields = {each.name for each in fields(top.TaskResult) if each.init}

    def is_for_tests(self, backend: object) -> bool:
        """Return whether the backend is this framework's immediate or dummy backend."""
        paths = ("immediate.ImmediateBackend", "dummy.DummyBackend")
        return any(
            isinstance(backend, import_string(f"{self.package}.backends.{path}")) for path in paths
        )

    def result(
        self, *, status: str, errors: Sequence[dict[str, str]], **values: Any
    ) -> TaskResult[..., Any]:
        """Build a ``TaskResult`` from a stored status, stored errors and Django's other fields."""
        values["status"] = self._statuses[status]
        if "metadata" in self._fields:  # Only version 0.11.
            values["metadata"] = {}
        build: Callable[..., TaskResult[..., Any]] = self._classes.TaskResult
        if "errors" in self._fields:
            values["errors"] = [self._classes.TaskError(**each) for each in errors]
            return build(**values)
        # Before version 0.8, a result has only the last error, and no list of attempts.
        result = build(**{name: values[name] for name in self._fields})
        if errors and status == FAILED:
            self.update(
                result,
                _exception_class=_exception_class(errors[-1]["exception_class_path"]),
                _traceback=errors[-1]["traceback"],
            )
        return result

    def update(self, result: TaskResult[..., Any], **values: Any) -> None:
        """Change fields of a result, which is frozen. Fields that this version lacks are skipped."""
        for name, value in values.items():
            if hasattr(result, name):
                object.__setattr__(
                    result, name, self._statuses[value] if name == "status" else value
                )

    def call(self, result: TaskResult[..., Any]) -> Any:
        """Call the result's task with its arguments, and with its context if it takes one."""
        __traceback_hide__ = True
        takes_context = getattr(result.task, "takes_context", False)  # Since version 0.8.
        context = [self._classes.TaskContext(task_result=result)] if takes_context else []
        if iscoroutinefunction(result.task.func):
            return _run_async(partial(result.task.acall, *context, *result.args, **result.kwargs))
        return result.task.call(*context, *result.args, **result.kwargs)


def _run_async(function: Callable[[], Awaitable[Any]]) -> Any:
    """Run the function like ``async_to_sync()``, but cancel it if this thread is interrupted.

    The coroutine runs in another thread, where it would otherwise go on beside its next attempt.
    """
    __traceback_hide__ = True
    started: Future[tuple[Any, Any]] = Future()
    ended: Future[None] = Future()
    once = threading.Lock()
    call = running_in(threading.get_ident())

    async def run() -> Any:
        __traceback_hide__ = True
        if not started.set_running_or_notify_cancel():
            return None
        started.set_result(
            (asyncio.current_task(), getattr(AsyncToSync.executors, "current", None))
        )
        try:
            coroutine = function()
            if call:
                call.awaiting = coroutine
            return await coroutine
        finally:
            ended.set_result(None)

    def cancel() -> None:
        # A second cancellation would interrupt the coroutine's finally blocks.
        if not started.cancel() and once.acquire(blocking=False):
            running, _ = started.result()
            with suppress(RuntimeError):  # The coroutine has just ended, and its loop is closed.
                running.get_loop().call_soon_threadsafe(running.cancel)

    # Only the main thread notices an interruption while it waits.
    if call:
        call.on_interrupt = cancel
    try:
        return async_to_sync(run)()
    finally:
        if not started.cancel() and not ended.done():
            cancel()
            _, executor = started.result()
            # Its finally blocks may use sync_to_async(), whose calls only this thread can run.
            # asgiref has no public way to go on running them.
            if executor is not None:
                executor.run_until_future(ended)
            ended.result()


def default_framework() -> Framework:
    """Return Django's framework, or the backport if this Django has none.

    :raises ImportError: There is neither.
    """
    if django.VERSION >= (6, 0):
        return _framework(_DJANGO)
    if find_spec(_BACKPORT) is None:
        raise ImportError(
            "django_outbox.django_tasks requires Django 6.0 or later, or the package django-tasks,"
            f" but only Django {django.get_version()} is installed. Run `pip install django-tasks`."
        )
    return _framework(_BACKPORT)


def framework_of(task: object) -> Framework:
    """Return the framework that a task was declared with."""
    default = default_framework()
    return default if isinstance(task, default.task_class) else _backport() or default


def framework_of_backend(backend: object) -> Framework:
    """Return the framework that has created this backend instance, in this thread."""
    backport = _backport()
    if backport and any(each is backend for each in backport.backends.all(initialized_only=True)):
        return backport
    return default_framework()


def is_task(thing: object) -> TypeGuard[Task[..., Any]]:
    """Return whether the object is a task of either framework."""
    return isinstance(thing, framework_of(thing).task_class)


def _backport() -> Framework | None:
    """Return the backport if the project uses it. It is never imported for a project that does not."""
    return _framework(_BACKPORT) if f"{_BACKPORT}.backends.base" in sys.modules else None


_framework = cache(Framework)


def _first(owner: object, name: str, older: str) -> Any:
    return getattr(owner, name if hasattr(owner, name) else older)


def _exception_class(path: str) -> Any:
    try:
        return import_string(path)
    except ImportError:
        return Exception
