"""The behaviour that the tasks of an app need if their calls go through the outbox.

This module can be imported before Django has its settings.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

from celery import Task
from celery.contrib.django.task import DjangoTask
from django.db import transaction
from kombu.utils.imports import symbol_by_name

from django_outbox.celery.state import resending


class _RetriesDirectly(Task):  # type: ignore[type-arg] # generic in the stubs only
    """A task class whose ``retry()`` and ``replace()`` bypass the outbox.

    Both methods end the task with an exception, which could roll back an outbox row that they had
    written. Also, a task that retries because the database is down cannot write a row, and Celery
    drops a task whose retry fails.
    """

    def retry(self, *args: Any, **kwargs: Any) -> Any:
        """Retry the task as Celery does."""
        with _resending_for(self):
            return super().retry(*args, **kwargs)

    def replace(self, *args: Any, **kwargs: Any) -> Any:
        """Replace the task as Celery does."""
        with _resending_for(self):
            return super().replace(*args, **kwargs)


def _resending_for(task: Any) -> AbstractContextManager[None]:
    # An eager replacement runs inside replace(), and its own calls are ordinary ones.
    is_running = task.app.current_worker_task is not None and not task.request.is_eager
    return resending() if is_running else nullcontext()


class OutboxTask(DjangoTask, _RetriesDirectly):  # type: ignore[type-arg] # generic in the stubs only
    """The base class of tasks whose ``delay_on_commit`` stores the call in the open transaction."""

    abstract = True

    def delay_on_commit(self, *args: Any, **kwargs: Any) -> Any:
        """Call ``delay`` now if the outbox stores the call, and otherwise after the commit."""
        if _is_stored_now(self):
            return self.delay(*args, **kwargs)
        return super().delay_on_commit(*args, **kwargs)

    def apply_async_on_commit(self, *args: Any, **kwargs: Any) -> Any:
        """Call ``apply_async`` now if the outbox stores the call, and otherwise after the commit."""
        if _is_stored_now(self):
            return self.apply_async(*args, **kwargs)
        return super().apply_async_on_commit(*args, **kwargs)


def uses_outbox(app: Any) -> bool:
    """Return whether the app sends its task calls through the outbox."""
    return getattr(symbol_by_name(app.amqp_cls), "sends_through_outbox", False)


def _is_stored_now(task: Any) -> bool:
    """Return whether a task call made now would be stored in the outbox.

    The result is False if the caller's transaction is in another database than the outbox, because
    the relay could then send the task before the caller commits.
    """
    if task.app.conf.task_always_eager or not uses_outbox(task.app):
        return False
    from django_outbox.celery.bypass import reason_to_bypass
    from django_outbox.databases import database_for, outbox_alias

    is_in_transaction = database_for(outbox_alias()).is_in_transaction
    if transaction.get_connection().in_atomic_block and not is_in_transaction:
        return False  # The caller's transaction is in another database than the outbox.
    return reason_to_bypass(task.app, str(task.name)) is None


def acts_when_called(task: Any) -> bool:
    """Return whether the task's class overrides ``delay`` or ``apply_async``.

    Such a class may have side effects when the task is called, such as taking a lock.
    """
    return any(
        name in vars(cls)
        for cls in type(task).__mro__
        if cls not in DjangoTask.__mro__
        for name in ("delay", "apply_async")
    )


def adapt(task: Any) -> None:
    """Add the outbox's task methods to a task that has a custom base class.

    The added class comes after the task's own classes, so their methods run first and reach the
    added ones through ``super()``. A class that overrides ``delay`` or ``apply_async`` keeps
    Celery's ``delay_on_commit``, because a rollback would not undo the override's side effects. The
    check W073 reports such a class.
    """
    if not isinstance(task, Task) or isinstance(task, _RetriesDirectly):
        return
    is_safe = isinstance(task, DjangoTask) and not acts_when_called(task)
    cls: Any = type(task)
    names = {name: getattr(cls, name) for name in ("__module__", "__qualname__", "__doc__")}
    task.__class__ = type(cls.__name__, (cls, OutboxTask if is_safe else _RetriesDirectly), names)
