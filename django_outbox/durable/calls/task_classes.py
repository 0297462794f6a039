"""Task classes that adapt ``delay_on_commit``, ``retry`` and ``replace`` to the outbox.

This module can be imported before Django has its settings.

Each task gets such a class as its last base when it is registered. Requiring ``OutboxTask`` would
leave out other packages' classes, and patching ``DjangoTask`` would change apps that do not use the
outbox. Recognising a retry by the call stack would fail silently after a rename in Celery, and
Celery's first message protocol lacks the header ``retries``.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

from celery import Task
from celery.contrib.django.task import DjangoTask
from django.db import transaction

from django_outbox.brokers.celery.state import resending, uses_outbox
from django_outbox.databases import database_for, outbox_alias
from django_outbox.exceptions import ImproperlyConfiguredOutbox

_LOCKING_PACKAGES: Final = ("celery_once", "celery_singleton")


class _RetriesDirectly(Task):  # type: ignore[type-arg] # generic in the stubs only
    """A task class whose ``retry()`` and ``replace()`` bypass the outbox.

    Both methods end the task with an exception, which could roll back an outbox row that they had
    written. Also, a task that retries because the database is down cannot write a row, and Celery
    drops a task whose retry fails.
    """

    def retry(self, *args: Any, **kwargs: Any) -> Any:
        """Retry the task, sending the new message directly to the broker."""
        with _resending_for(self):
            return super().retry(*args, **kwargs)

    def replace(self, *args: Any, **kwargs: Any) -> Any:
        """Replace the task, sending the new message directly to the broker."""
        with _resending_for(self):
            return super().replace(*args, **kwargs)


def _resending_for(task: Any) -> AbstractContextManager[None]:
    # In eager mode, the replacement task runs inside replace(), and the tasks that it calls must
    # still go through the outbox.
    is_running = task.app.current_worker_task is not None and not task.request.is_eager
    return resending() if is_running else nullcontext()


class OutboxTask(DjangoTask, _RetriesDirectly):  # type: ignore[type-arg] # generic in the stubs only
    """The base class of tasks in an app that uses the outbox.

    Its ``delay_on_commit`` writes the task message to the outbox in the open transaction, instead
    of waiting for the commit.
    """

    abstract = True

    def delay_on_commit(self, *args: Any, **kwargs: Any) -> Any:
        """Queue the task so that it runs only if the current transaction commits.

        If the call goes through the outbox, it is stored now and its ``AsyncResult`` is returned. As
        in Celery, the task waits for the earlier ``on_commit`` callbacks, and gets the values that its
        arguments have then.

        Otherwise, None is returned, and the call is sent as in Celery: after the commit, or
        immediately if no transaction is open. Outside a transaction,
        ``OUTBOX["CELERY"]["OUTSIDE_TRANSACTION"]`` applies, as it does to ``delay``.
        """
        if _is_stored_now(self):
            from django_outbox.durable.calls.commit_order import storing_for_commit

            with storing_for_commit(args, kwargs, is_callers=False):
                return self.delay(*args, **kwargs)
        return super().delay_on_commit(*args, **kwargs)

    def apply_async_on_commit(self, *args: Any, **kwargs: Any) -> Any:
        """Queue the task like ``delay_on_commit``, but with the arguments of ``apply_async``."""
        if _is_stored_now(self):
            from django_outbox.durable.calls.commit_order import storing_for_commit

            given = dict(zip(("args", "kwargs"), args, strict=False)) | kwargs
            with storing_for_commit(given.get("args"), given.get("kwargs"), is_callers=True):
                return self.apply_async(*args, **kwargs)
        return super().apply_async_on_commit(*args, **kwargs)


class _LocksOutsideTransactions(Task):  # type: ignore[type-arg] # generic in the stubs only
    """The first base of a task whose class takes a lock when it is called."""

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        """Refuse a call that a rollback would remove, because its lock would stay and drop later calls."""
        from django_outbox.producer.placement import has_transaction

        if has_transaction(transaction.get_connection(outbox_alias())) and _would_be_stored(self):
            raise ImproperlyConfiguredOutbox(
                f"The task {self.name!r} takes a lock that a rollback would not release, so it cannot be"
                " called in a transaction. Call it from an on_commit callback, or list it in"
                " OUTBOX['CELERY']['EXCLUDE']."
            )
        return super().apply_async(*args, **kwargs)


def is_for_outbox(app: Any, task: str) -> bool:
    """Return whether ``DURABLE`` covers the task, or its app sends all calls through the outbox."""
    if uses_outbox(app):
        return True
    from django_outbox.durable.matching import is_stored

    return is_stored(app, task)


def _is_stored_now(task: Any) -> bool:
    """Return whether ``delay_on_commit`` should store the call in the outbox now."""
    return not takes_a_lock(task) and _would_be_stored(task)


def _would_be_stored(task: Any) -> bool:
    """Return whether a call would now be stored in the outbox.

    The result is False if the call would bypass the outbox. It is also False if the caller's
    transaction is in another database than the outbox, because the relay could then send the task
    before the caller commits.
    """
    if task.app.conf.task_always_eager or not is_for_outbox(task.app, task.name):
        return False
    from django_outbox.databases.event_loops import is_async
    from django_outbox.durable.calls.bypass import reason_to_bypass
    from django_outbox.durable.matching import is_durable

    is_in_transaction = database_for(outbox_alias()).is_in_transaction
    if transaction.get_connection().in_atomic_block and not is_in_transaction:
        return False  # The caller's transaction is in another database than the outbox.
    # Without a transaction, Django's on_commit() would connect, and raise while the database is down.
    # It also refuses async code, which cannot see the transaction of the view that has started it.
    is_durable_call = is_durable(task.app, task.name) and not is_async()
    return reason_to_bypass(task.app, str(task.name), is_durable=is_durable_call) is None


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


def takes_a_lock(task: Any) -> bool:
    """Return whether the task's class is from a package that takes a lock when the task is called."""
    return any(cls.__module__.partition(".")[0] in _LOCKING_PACKAGES for cls in type(task).__mro__)


def adapt(task: Any) -> None:
    """Give a task that has a custom base class the behaviour of ``OutboxTask``.

    The added class comes after the task's own classes, so their methods run first and reach the
    added ones through ``super()``. A class that overrides ``delay`` or ``apply_async`` keeps
    Celery's ``delay_on_commit``, because a rollback would not undo the override's side effects. The
    check W073 reports such a class.
    """
    if takes_a_lock(task) and not isinstance(task, _LocksOutsideTransactions):
        rebase(task, _LocksOutsideTransactions, type(task))
    if not isinstance(task, Task) or isinstance(task, _RetriesDirectly):
        return
    is_safe = isinstance(task, DjangoTask) and not acts_when_called(task)
    rebase(task, type(task), OutboxTask if is_safe else _RetriesDirectly)


def rebase(task: Any, *bases: type) -> None:
    """Give the task a new class with these bases, under the name of its present class."""
    cls = type(task)
    names = {name: getattr(cls, name) for name in ("__module__", "__qualname__", "__doc__")}
    task.__class__ = type(cls.__name__, bases, names)
