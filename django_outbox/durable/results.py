"""Refuse to wait for the result of a call that the waiting thread has not committed yet."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from django.db import connections

from django_outbox.databases import Database, compat
from django_outbox.exceptions import CallNotCommitted
from django_outbox.foundation.orm.transactions import on_commit

#: The methods of a result backend that wait for results.
_WAITING: Final = ("wait_for_pending", "iter_native")


@dataclass(frozen=True, slots=True)
class _Uncommitted:
    """An ``on_commit`` callback that only marks a call. Django drops it at a commit or a rollback."""

    task_id: str

    def __call__(self) -> None:
        pass


def note_uncommitted(database: Database, task_id: str) -> None:
    """Remember that the open transaction has stored a call with this id."""
    on_commit(_Uncommitted(task_id), database.alias)


def guard_waiting(backend: Any) -> None:
    """Make a result backend raise ``CallNotCommitted`` instead of waiting for such a call."""
    for name in _WAITING:
        method = getattr(backend, name, None)
        if method is not None and getattr(method, "func", None) is not _wait:
            setattr(backend, name, partial(_wait, method))


@contextmanager
def guarding_waits(backend: Any) -> Iterator[None]:
    """Apply ``guard_waiting()`` only during the block."""
    added = [name for name in _WAITING if name not in vars(backend)]
    guard_waiting(backend)
    try:
        yield
    finally:
        for name in added:
            vars(backend).pop(name, None)


def _wait(method: Callable[..., Any], result: Any, *args: Any, **kwargs: Any) -> Any:
    uncommitted = {
        each.task_id
        for connection in connections.all(initialized_only=True)
        for each in compat.functions_on_commit(connection)
        if isinstance(each, _Uncommitted)
    }
    for each in _with_predecessors(result) if uncommitted else ():
        if each.id in uncommitted and not each.ready():  # In a test, drain() may have run it.
            raise CallNotCommitted(each.id)
    return method(result, *args, **kwargs)


def _with_predecessors(result: Any) -> Iterator[Any]:
    """Yield the results of the single calls that must run before this result is ready."""
    pending = [result]
    while pending:
        each = pending.pop()
        if getattr(each, "parent", None) is not None:
            pending.append(each.parent)
        if hasattr(each, "results"):
            pending += each.results
        else:
            yield each
