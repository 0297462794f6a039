"""Use the database for a caller that cannot: async code, or code whose transaction has failed.

The caller waits for a thread that all callers of the process share. The thread keeps its connection
from one call to the next, and ends when it is idle.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import Empty, Queue
from typing import Any, Final, TypeVar

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.context import start_detached
from django_outbox.databases import compat, database_for, outbox_alias
from django_outbox.databases.connecting import may_have_ended
from django_outbox.databases.event_loops import hiding_event_loop
from django_outbox.databases.features import uses_sql
from django_outbox.orm.tenancy import same_tenant

T = TypeVar("T")

#: The seconds for which an idle connection is kept. PostgreSQL waits five seconds for other sessions
#: before it refuses to drop a test database.
_KEPT_FOR: Final = 3.0
#: The seconds for which a caller waits. Behind PgBouncer, the callers themselves may hold all connections.
_PATIENCE: Final = 10.0


class SideConnectionBusy(DatabaseError):
    """The caller has stopped waiting for the side connection. Its work may still run."""


def is_async() -> bool:
    """Return whether Django refuses this thread's queries, because it runs an event loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return not os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE")


def cannot_connect() -> bool:
    """Return whether the caller is async, or would have to take a connection from Django's pool.

    An executor's thread would never give that back, and the requests that wait for it may hold them all.
    While the database is down, the pool also makes each caller wait for its timeout.
    """
    if is_async():
        return True
    database = database_for(outbox_alias())
    own = database.connection
    needs_pool = own.connection is None and own.settings_dict["OPTIONS"].get("pool")
    return bool(needs_pool) and not database.is_in_transaction


def outside_event_loop(work: Callable[[], T]) -> T:
    """Return ``work()``, which runs on the side connection if the caller is async."""
    return on_side_connection(work) if is_async() else work()


def on_usable_connection(read: Callable[[], T]) -> T:
    """Return ``read()``, which runs on the side connection if the caller's own accepts no query."""
    if cannot_connect() or database_for(outbox_alias()).must_roll_back:
        return on_side_connection(read)
    return read()


def on_side_connection(work: Callable[[], T], may_leave: Callable[[], bool] = lambda: True) -> T:
    """Return ``work()``, which runs in the caller's context and tenant, but outside its transaction.

    :raises SideConnectionBusy: That takes too long, and ``may_leave()`` returns True.
    """
    __traceback_hide__ = True
    in_same_tenant = same_tenant()
    original = connections[outbox_alias()]

    def in_thread() -> T:
        _thread.connect_like(original)
        with in_same_tenant():
            return work()

    answer = _thread.submit(partial(copy_context().run, in_thread))
    if not wait([answer], _PATIENCE).done and may_leave():
        raise SideConnectionBusy
    return answer.result()


class _SharedThread:
    def __init__(self) -> None:
        self._kept: Any = None
        self._inherited: list[object] = []
        self.forget()

    def forget(self) -> None:
        """Start from scratch, as a forked process must. It may not close its parent's connection."""
        self._inherited.append(self._kept)
        self._kept = None
        self._jobs: Queue[tuple[Callable[[], Any], Future[Any]]] = Queue()
        self._lock = threading.Lock()
        self._is_running = False

    def submit(self, work: Callable[[], T]) -> Future[T]:
        answer: Future[T] = Future()
        with self._lock:
            if not self._is_running:
                start_detached(threading.Thread(target=self._run, name="outbox calls", daemon=True))
                self._is_running = True
            self._jobs.put((work, answer))
        return answer

    def connect_like(self, original: Any) -> None:
        """Give the thread a connection to the same database, unless it still has a working one."""
        if not uses_sql(original):
            return  # MongoDB's client has its own pool.
        # The waiting callers may hold all connections of Django's pool.
        options = {
            key: it for key, it in original.settings_dict["OPTIONS"].items() if key != "pool"
        }
        settings = {**original.settings_dict, "OPTIONS": options, "AUTOCOMMIT": True}
        kept = self._kept
        if (
            kept is None
            or (kept.alias, kept.settings_dict) != (original.alias, settings)
            or compat.had_errors(kept)
            or may_have_ended(kept.connection)
        ):
            _close_all()
            connections[original.alias] = self._kept = type(original)(settings, original.alias)

    @hiding_event_loop()  # Under gevent, this thread is a greenlet, and would see the caller's loop.
    def _run(self) -> None:
        while True:
            try:
                self._answer(*self._jobs.get(timeout=_KEPT_FOR))
            except Empty:
                self._kept = None
                _close_all()
                with self._lock:
                    if self._jobs.empty():
                        self._is_running = False
                        return

    def _answer(self, work: Callable[[], Any], answer: Future[Any]) -> None:
        try:
            answer.set_result(work())
        except BaseException as error:  # It is raised in the caller.
            answer.set_exception(error)
        _close_all(except_for=self._kept)


def _close_all(except_for: object = None) -> None:
    with suppress(Exception):  # If the thread ended, its callers would wait forever.
        for connection in connections.all(initialized_only=True):
            if connection is not except_for:
                del connections[connection.alias]
                with suppress(DatabaseError):
                    connection.close()


_thread: Final = _SharedThread()
if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_thread.forget)
