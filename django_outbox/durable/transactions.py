"""Say how a durable call depends on its caller's transaction, and warn if that may be a surprise.

One rollback is not reported. If the caller catches the error of a query without an inner ``atomic()``
block, PostgreSQL can roll back while Django reports a commit.
"""

from __future__ import annotations

from typing import Any
from weakref import finalize

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.state import is_for_commit
from django_outbox.context import current_context, uncommitted_consumer
from django_outbox.databases import Database, compat
from django_outbox.durable.calls.once import is_first, was_logged
from django_outbox.encryption.compat import is_in_test_case, on_commit_first
from django_outbox.foundation.orm.transactions import on_commit
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.producer.placement import runs_commit_hooks


def needs_commit(app: Any) -> bool:
    """Return whether a call that is made now must never survive a rollback.

    That is so for ``delay_on_commit()``, and for the calls of a consumer or an atomic task.
    """
    running = app.current_task, app.current_worker_task
    return (
        is_for_commit.get()
        or bool(uncommitted_consumer.get())
        or current_context().consumer not in ("", DURABLE_CONSUMER)
        or any(getattr(each, "atomic", None) is True for each in running)
    )


def watch_for_rollback(app: Any, database: Database, task: str) -> None:
    """Name the task if the call that has just been stored is rolled back."""
    connection = database.connection
    watcher = compat.first_commit_callback(connection)
    if isinstance(watcher, _UnlessCommitted) and watcher.task == task:
        return  # No rollback can undo this call without the earlier one.
    if (
        is_for_commit.get()
        or was_logged("task_rolled_back", task)
        or is_in_test_case(database.alias)
    ):
        return
    if compat.commits_at_block_end(connection):
        # If an earlier callback raises, Django drops this one too. A handler has its own first one.
        register = on_commit if needs_commit(app) else on_commit_first
        register(_UnlessCommitted(task), database.alias)


class _UnlessCommitted:
    """An ``on_commit`` callback that notices if it is dropped, because Django has no hook for rollbacks."""

    def __init__(self, task: str) -> None:
        self.task = task
        self._report = finalize(self, name_rolled_back, task)
        self._report.atexit = False

    def __call__(self) -> None:
        self._report.detach()


def name_rolled_back(task: str) -> None:
    """Log once that a call of this task has been rolled back."""
    if is_first("task_rolled_back", task):
        logger.warning(
            "A call of the durable task %r was rolled back with its transaction, and will not run. If"
            " it must survive a rollback, list the task in OUTBOX['CELERY']['EXCLUDE'], or call it"
            " outside the transaction. Otherwise, delay_on_commit() avoids this warning. This is logged"
            " once per process.",
            task,
            extra={"event": "task_rolled_back", "task": task},
        )


def name_if_called_late(task: str) -> None:
    """Log once that this task is called from an ``on_commit`` callback, if it is."""
    if runs_commit_hooks() and is_first("task_called_late", task):
        logger.warning(
            "The durable task %r is called from an on_commit callback, so a crash just after the commit"
            " loses the call. Call it inside the transaction instead. If its task class defers the call"
            " with on_commit(), remove that from the class. This is logged once per process.",
            task,
            extra={"event": "task_called_late", "task": task},
        )
