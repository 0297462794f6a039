"""The few connections on which a Celery worker's process claims calls, renews leases and stores outcomes.

All threads share them, so their number does not grow with the worker's concurrency. Tasks never get
them, so nothing that a task does to its own session can keep its outcome from being stored.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from math import inf
from pathlib import Path
from time import monotonic, sleep
from typing import Final

from django.db import Error as DatabaseError
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.conf import outbox_settings
from django_outbox.context import start_detached
from django_outbox.databases import compat
from django_outbox.databases.connecting import may_have_ended, own_connection
from django_outbox.databases.event_loops import hiding_event_loop
from django_outbox.databases.sessions import SESSIONS

#: The seconds after which an unused connection is closed.
_IDLE: Final = 10.0
#: The seconds for which no further connection is opened after the server has refused one.
_AFTER_REFUSAL: Final = 1.0


class _Pool:
    """The connections to one database."""

    def __init__(self, alias: str, limit: int) -> None:
        self._alias, self._limit = alias, limit
        self.members: set[BaseDatabaseWrapper] = set()
        self._idle: dict[BaseDatabaseWrapper, float] = {}
        """The unused members, each with the monotonic time of its last use."""
        self._changed = threading.Condition()
        self._urgent, self._refused_at, self._has_thread = 0, -inf, False

    def take(self, *, is_urgent: bool) -> BaseDatabaseWrapper:
        """Return an open connection. If the server is full, wait for one that another thread has."""
        while True:
            connection = self._reserve(is_urgent)
            try:
                if connection.connection is not None and may_have_ended(connection.connection):
                    connection.close()
                connection.ensure_connection()
            except BaseException as error:
                self._refused_at = monotonic()
                self.drop(connection)
                has_others = any(each.connection is not None for each in list(self.members))
                if not (has_others and isinstance(error, DatabaseError)):
                    raise
            else:
                return connection

    def _reserve(self, is_urgent: bool) -> BaseDatabaseWrapper:
        def has_turn() -> bool:
            limit = 1 if monotonic() < self._refused_at + _AFTER_REFUSAL else self._limit
            return (is_urgent or not self._urgent) and bool(self._idle or len(self.members) < limit)

        with self._changed:
            self._urgent += is_urgent
            try:
                while not has_turn():
                    self._changed.wait(_AFTER_REFUSAL)
            finally:
                self._urgent -= is_urgent
            if self._idle:
                return self._idle.popitem()[0]
            connection = own_connection(self._alias)
            connection.inc_thread_sharing()
            self.members.add(connection)
            return connection

    def give_back(self, connection: BaseDatabaseWrapper) -> None:
        with self._changed:
            self._idle[connection] = monotonic()
            self._notify()
            if not self._has_thread:
                work = self._close_idle
                with suppress(RuntimeError):  # No thread can be started during the shutdown.
                    start_detached(threading.Thread(target=work, name="outbox idle", daemon=True))
                    self._has_thread = True

    def drop(self, connection: BaseDatabaseWrapper) -> None:
        try:
            with suppress(DatabaseError), hiding_event_loop():
                connection.close()
        finally:
            with self._changed:
                self.members.discard(connection)
                self._notify()

    def _notify(self) -> None:
        if self._urgent:
            self._changed.notify_all()
        else:
            self._changed.notify()

    def close_unused_since(self, time: float) -> None:
        with self._changed:
            unused = [each for each, used_at in self._idle.items() if used_at < time]
            for each in unused:
                del self._idle[each]
        for each in unused:
            self.drop(each)

    def _close_idle(self) -> None:
        while True:
            with self._changed:
                if not self.members:
                    self._has_thread = False
                    return
                first = min(self._idle.values(), default=monotonic())
            sleep(max(first + _IDLE - monotonic(), 0.0))
            self.close_unused_since(monotonic() - _IDLE)


_pools: Final[dict[str, _Pool]] = {}
#: The most connections to each database, or 0 if ``share_connections()`` has not been called.
_limit = 0
#: In a forked process, the parent's connections. They are kept so that the driver never closes them.
_inherited: Final[list[object]] = []


def share_connections(limit: int) -> None:
    """Let this process have ``limit`` such connections to each database. Zero closes them."""
    global _limit
    _limit = limit
    while _pools:
        _pools.popitem()[1].close_unused_since(inf)


def are_shared() -> bool:
    """Return whether this process belongs to a Celery worker, and so has such connections."""
    return _limit > 0


@contextmanager
def bookkeeping(alias: str, *, is_urgent: bool = False) -> Iterator[None]:
    """Give this thread one of the shared connections during the block. Urgent blocks wait the least.

    On SQLite and MongoDB, the block uses the thread's own connection.
    """
    with hiding_event_loop():
        own = connections[alias]
        pool = _pools.get(alias) or _pools.setdefault(alias, _Pool(alias, _limit or 1))
        if own.vendor not in SESSIONS or own in pool.members:
            yield
            return
        connections[alias] = shared = pool.take(is_urgent=is_urgent)
        is_kept = False
        try:
            yield
            is_kept = outbox_settings().celery.keep_connections and not compat.had_errors(shared)
        finally:
            connections[alias] = own
            (pool.give_back if is_kept and _pools.get(alias) is pool else pool.drop)(shared)


def bookkeeping_in_worker(alias: str, *, is_urgent: bool = False) -> AbstractContextManager[None]:
    """Return ``bookkeeping()`` in a Celery worker. In other processes, the thread keeps its connection."""
    return bookkeeping(alias, is_urgent=is_urgent) if are_shared() else nullcontext()


def _in_child() -> None:
    """Leave the parent's connections alone. A copy of a socket would keep its session alive."""
    global _limit
    _limit = min(_limit, 1)
    while _pools:
        for each in _pools.popitem()[1].members:
            _inherited.append(driver := compat.disown(each))
            with suppress(Exception), Path(os.devnull).open("rb") as nothing:  # It may be closed.
                os.dup2(nothing.fileno(), compat.socket_of(driver), inheritable=False)


if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_in_child)
