"""Tasks as a project has them."""

from __future__ import annotations

import os
import signal
import sys
from typing import Any

from django.db import connection

from django_outbox.django_tasks import non_atomic
from django_outbox.exceptions import RejectMessage
from tests.support.tasks import TaskContext, TaskResultStatus, task, task_backends
from tests.testapp.models import LedgerEntry


class Refused(Exception):
    """What a task raises."""


@task
def book(account: str, amount: int = 0) -> int:
    """Write to the database, and return how many rows of the account there are."""
    LedgerEntry.objects.create(account=account, amount=amount)
    return LedgerEntry.objects.filter(account=account).count()


@task
async def book_async(account: str) -> None:
    await LedgerEntry.objects.acreate(account=account)


@task
def book_and_fail(account: str) -> None:
    LedgerEntry.objects.create(account=account)
    raise Refused(account)


@task
def reject(account: str) -> None:
    raise RejectMessage("no such account")


@task
def leave() -> None:
    sys.exit("bye")


@task
def kill_the_worker() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@task
def return_an_object() -> Any:
    return object()


@task(takes_context=True)
def describe(context: TaskContext[..., Any], key: str) -> dict[str, Any]:
    return {"id": context.task_result.id, "attempt": context.attempt, "key": key}


@task(takes_context=True)
def own_status(context: TaskContext[..., Any]) -> str:
    return str(task_backends["default"].get_result(context.task_result.id).status)


@task(takes_context=True)
def lose_the_connection_once(context: TaskContext[..., Any]) -> None:
    """On PostgreSQL: end this session from within."""
    if context.attempt == 1:
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")


@task
@non_atomic
def charge(account: str) -> bool:
    """Call another system, as it were. Returns whether a transaction was open."""
    LedgerEntry.objects.create(account=account)
    return connection.in_atomic_block


@task
@non_atomic
def charge_and_return_an_object(account: str) -> Any:
    LedgerEntry.objects.create(account=account)
    return object()


@task
@non_atomic
def charge_and_fail(account: str) -> None:
    LedgerEntry.objects.create(account=account)
    raise Refused(account)


def _undecorated() -> None: ...


renamed = task(_undecorated)

READY, FAILED = TaskResultStatus.READY, TaskResultStatus.FAILED
SUCCESSFUL, RUNNING = TaskResultStatus.SUCCESSFUL, TaskResultStatus.RUNNING
