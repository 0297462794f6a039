"""A backend for Django's tasks framework that stores tasks in the outbox.

``my_task.enqueue(…)`` then commits with the surrounding transaction. A module that defines tasks
may be imported before the models are loaded, so code that needs models is imported lazily.

``apps.py`` registers ``checks``, the consumer in ``running``, and ``kind``, which answers the core's
questions about a task.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django_outbox.conf import LOCAL_PUBLISHER, outbox_settings
from django_outbox.django_tasks.compat import (
    default_framework,
    framework_of,
    framework_of_backend,
)
from django_outbox.django_tasks.conf import task_backend_options
from django_outbox.django_tasks.locks import PUBLISHERS_WITH_LOCKS
from django_outbox.django_tasks.options import marks_of, task_options, with_expiry
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.startup.installation import check_app_is_installed
from django_outbox.keys import Key, KeyedResult, KeyOutcome
from django_outbox.messages.routing import DJANGO_TASKS, Kind, fitting_topic
from django_outbox.parts import should_encrypt

if TYPE_CHECKING:
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import Task, TaskResult
else:
    BaseTaskBackend = default_framework().backend_class

__all__ = ["OutboxBackend", "enqueue_with_key", "non_atomic", "task_options", "with_expiry"]

#: The publishers that use no broker, including the one that replaces them in tests.
_NO_BROKER = (LOCAL_PUBLISHER, *PUBLISHERS_WITH_LOCKS)


class _TaskClass:
    """The attribute ``task_class``: the class of the framework whose ``@task`` is asking."""

    def __get__(self, backend: OutboxBackend | None, owner: type) -> Any:
        return framework_of_backend(backend).task_class


class _AcceptingPriorities:
    """A view of a backend for which the framework's validation accepts a priority."""

    supports_priority = True

    def __init__(self, backend: OutboxBackend) -> None:
        self._backend = backend

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)


class OutboxBackend(BaseTaskBackend):
    """A backend for Django's tasks that enqueues each task in the current transaction.

    Use it with ``TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}``.
    If the project has a keyring, arguments and return values are encrypted in the database and on
    the broker, unless the option ``SEAL`` is False.
    ``TASK_OPTIONS`` sets the arguments of ``task_options()`` for tasks that other apps declare.
    ``LOCK_SECRET`` is the key with which the names of locks are hashed.

    ``supports_priority`` is False if all of the backend's ``QUEUES`` are routed to a broker. If ``QUEUES``
    is empty, the route of the queue ``default`` decides.

    ``BACKEND`` can name a subclass, which can set ``task_class`` and read its own ``OPTIONS`` from
    ``self.options``. Its module is imported when Django starts.

    The ``errors`` of a result have the exception class and the code location of each failed
    attempt. In a return value, keys that are numbers become strings. Tasks of Django and of its
    backport can share one backend, and each sends the signals of its own package.
    """

    supports_defer = True
    supports_async_task = True
    task_class: Any = _TaskClass()

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self.options = params.get("OPTIONS", {})  # The backport sets it only since version 0.9.
        self.seal, self._problems = task_backend_options(alias, self.options)

    @property
    def supports_priority(self) -> bool:  # type: ignore[override] # an attribute elsewhere
        """Return whether this backend runs tasks in the order of their priority.

        It does if at least one task queue is routed to the local or the database publisher. Brokers
        ignore priorities, but a task that has one is still accepted.
        """
        try:
            settings = outbox_settings()
        except ImproperlyConfiguredOutbox:
            return True  # A system check reports the error after the task modules are loaded.
        routes = (
            settings.routes.route_for(fitting_topic(DJANGO_TASKS, queue, "task"))
            for queue in self.queues or ["default"]
        )
        return any(
            route.kind is Kind.EVENT and settings.publishers[alias].backend in _NO_BROKER
            for route in filter(None, routes)
            for alias in route.publishers
        )

    @property
    def supports_get_result(self) -> bool:  # type: ignore[override] # an attribute elsewhere
        """Return whether ``get_result()`` works, which is true unless published messages are not kept."""
        return outbox_settings().retention.published != timedelta(0)

    def validate_task(self, task: Task[..., Any]) -> None:
        """Check the task as its framework does, but accept a priority that has no effect.

        Tasks are validated when they are declared. If a priority were refused, changing a route
        would make the task's module fail to import, in workers too.
        """
        framework = framework_of(task)
        if not isinstance(task.run_after, datetime | None):
            raise framework.invalid_task(
                f"run_after must be a datetime, but its type is {type(task.run_after).__name__}."
                " To delay a task, use run_after=timezone.now() + timedelta(…)."
            )
        framework.backend_class.validate_task(_AcceptingPriorities(self), task)

    def enqueue[**P, R](
        self, task: Task[P, R], args: list[Any], kwargs: dict[str, Any]
    ) -> TaskResult[P, R]:
        """Write a task message in the current transaction, or in a new one if none is open.

        :param task: The task to run.
        :param args: The task's positional arguments.
        :param kwargs: The task's keyword arguments.
        :returns: A ``TaskResult`` with the status ``READY``.
        :raises RefusedMessage: The message could never be delivered, so it was not written.
        """
        __traceback_hide__ = True
        return self._enqueue(task, args, kwargs, None).result

    def _enqueue[**P, R](
        self,
        task: Task[P, R],
        args: Any,
        kwargs: Any,
        key: Key | None,
        headers: dict[str, str] | None = None,
        given_id: UUID | None = None,
    ) -> KeyedResult[TaskResult[P, R]]:
        __traceback_hide__ = True
        from django_outbox.django_tasks.enqueuing import enqueue_task

        self.validate_task(task)
        if self._problems:
            raise ImproperlyConfiguredOutbox(" ".join(self._problems[0]))
        seal = should_encrypt(self.seal)
        return enqueue_task(
            self, task, args, kwargs, seal=seal, key=key, headers=headers, given_id=given_id
        )

    def check(self, **kwargs: Any) -> list[Any]:
        """Report if ``django_outbox`` is not in ``INSTALLED_APPS``, because its checks then do not run."""
        return check_app_is_installed(f"TASKS[{self.alias!r}] sends tasks through the outbox")

    def get_result(self, result_id: str) -> TaskResult[..., Any]:
        """Return the current result of a task.

        :param result_id: The ``id`` of the ``TaskResult`` that ``enqueue()`` returned.
        :returns: A ``TaskResult`` with the task's current status.
        :raises TaskResultDoesNotExist: The id is unknown, or the task message has been pruned.
        """
        from django_outbox.django_tasks.results import find_result

        return find_result(result_id, framework_of_backend(self))

    def save_metadata(self, result_id: str, metadata: dict[str, Any]) -> None:
        """Refuse to store metadata, which only version 0.11 of the backport has."""
        raise NotImplementedError(
            "OutboxBackend does not store the metadata of tasks, because Django's tasks have none."
            " Store it in a model of your own."
        )


def enqueue_with_key[**P, R](
    task: Task[P, R], key: Key, /, *args: P.args, **kwargs: P.kwargs
) -> KeyedResult[TaskResult[P, R]]:
    """Enqueue a Django task with a ``Replace`` or ``Unique`` key.

    If a task with the same key is still waiting, ``Replace`` replaces it and ``Unique`` drops the
    new task. The task is written in the current transaction, or in a new one if none is open.

    Django's immediate and dummy backends, which tests use, ignore the key.

    :param task: The task. Use ``task.using(run_after=…)`` to delay it.
    :param key: A ``Replace`` or a ``Unique``.
    :param args: The task's positional arguments.
    :param kwargs: The task's keyword arguments.
    :returns: A ``KeyedResult`` with the ``TaskResult`` of the task that will run, and with the
        ``KeyOutcome``, which says, for example, whether another task was replaced.
    :raises ImproperlyConfiguredOutbox: The task uses the backend of another package.
    :raises RefusedMessage: The key or the arguments cannot be used. No message was written.
    """
    __traceback_hide__ = True
    backend = task.get_backend()
    if isinstance(backend, OutboxBackend):
        return backend._enqueue(task, args, kwargs, key)
    if framework_of(task).is_for_tests(backend):
        return KeyedResult(task.enqueue(*args, **kwargs), KeyOutcome.NEW)
    raise ImproperlyConfiguredOutbox(
        f"The task {task.module_path} cannot have a key, because TASKS[{backend.alias!r}] is not"
        " django_outbox.django_tasks.OutboxBackend. Use a backend of that class for this task."
    )


def non_atomic[F: Callable[..., Any]](function: F) -> F:
    """Make a task run without a transaction, for example because it calls other systems.

    Put this decorator below ``@task``. The task may run again if it raises an exception, or if its
    worker dies before the result is stored.

    :param function: The task's function.
    :returns: The same function, marked as non-atomic.
    """
    marks_of(function)["django_outbox_non_atomic"] = True
    return function
