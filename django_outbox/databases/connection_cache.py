"""Keep database connections from one short use to the next, in a process that also runs other code.

Celery closes Django's connections around every task, and connecting costs more than handling an event.
So between two uses, the driver's connection is taken away from Django. A task never gets such a session.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from math import inf
from pathlib import Path
from time import monotonic
from typing import Any, Final
from weakref import WeakSet

from django.db import Error as DatabaseError
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.conf import outbox_settings
from django_outbox.databases import compat, main_alias
from django_outbox.databases.connecting import (
    copy_of,
    may_have_ended,
    own_connection,
    refresh,
    without_pools,
)
from django_outbox.databases.event_loops import hiding_event_loop
from django_outbox.databases.sessions import SESSIONS
from django_outbox.databases.watchdog import watching
from django_outbox.foundation.background import register_at_fork
from django_outbox.foundation.background.agenda import agenda
from django_outbox.foundation.orm.tenancy import as_tenant, configured

#: The seconds for which a shared connection may be idle, in a Celery worker and elsewhere.
#: PostgreSQL waits five seconds for other sessions before it refuses to drop a test database.
_IDLE_IN_WORKER = 10.0
_IDLE = 3.0
#: The seconds for which no further connection is opened after the server has refused one.
_AFTER_REFUSAL: Final = 1.0

#: The driver's connection of each idle connection, and the monotonic time at which to close it.
#: Whoever removes an entry owns the driver's connection, so no lock is needed.
_kept: Final[dict[BaseDatabaseWrapper, tuple[Any, float]]] = {}
_borrowed = WeakSet[BaseDatabaseWrapper]()
_prepared = WeakSet[BaseDatabaseWrapper]()
_pools: Final[dict[Hashable, _Pool]] = {}
#: The most shared connections to each database, or 0 outside a Celery worker.
_limit = 0
#: In a forked process, the parent's connections. They are kept so that the driver never closes them.
_inherited: Final[list[object]] = []


def _keep(connection: BaseDatabaseWrapper, until: float) -> bool:
    is_idle = connection.connection is not None and compat.transaction_depth(connection) == 0
    if not is_idle or compat.had_errors(connection):
        return False
    _kept[connection] = compat.disown(connection), until
    agenda.plan(_close_idle, until - monotonic(), _close_idle)
    return True


def _reuse(connection: BaseDatabaseWrapper) -> float:
    """Return the time until which the connection was kept, or 0 if Django must open a new one."""
    connection.connection, until = _kept.pop(connection, (None, 0.0))
    if until and not may_have_ended(connection.connection):
        return until
    with suppress(DatabaseError):
        connection.close()
    return 0.0


def _discard(connection: BaseDatabaseWrapper) -> None:
    with suppress(Exception):  # Each driver raises its own error if it is already closed.
        _kept.pop(connection)[0].close()


def _close_idle() -> float | None:
    for connection, (_, until) in _kept.copy().items():
        if until <= monotonic():
            _discard(connection)
    return min((until - monotonic() for _, until in _kept.copy().values()), default=None)


def close_kept_connections() -> None:
    """Close the idle connections, because the worker or its process is ending."""
    for connection in _kept.copy():
        _discard(connection)


# The connection on which handlers run.


@contextmanager
def borrowed_connection(alias: str, keep_for: float = 0.0) -> Iterator[None]:
    """Let the watchdog guard this thread's connection during the block, and keep it afterwards.

    It is closed before other code connects, or when no block has asked for it for ``keep_for`` seconds.
    A block with the default uses a kept connection without prolonging its life.

    Only the main thread keeps connections. One that belongs to Django's pool is not kept, and neither
    is one that was already open, because the project then reuses its connections itself.
    """
    connection = connections[alias]
    if connection.vendor not in SESSIONS or connection in _borrowed:
        yield
        return
    may_keep = (
        connection.connection is None
        and not connection.settings_dict["OPTIONS"].get("pool")
        and threading.current_thread() is threading.main_thread()
    )
    kept_until = _reuse(connection) if may_keep and connection in _kept else 0.0
    try:
        _borrowed.add(connection)
        with watching(connection):
            if kept_until:
                refresh(connection)
            yield
    finally:
        _borrowed.discard(connection)
    if may_keep and (keep_for or kept_until):
        if connection not in _prepared:
            _prepared.add(connection)
            compat.wrap_method(connection, "connect", partial(_replace, connection))
        _keep(connection, max(kept_until, monotonic() + keep_for))


def _replace(connection: BaseDatabaseWrapper, connect: Callable[[], None]) -> None:
    _discard(connection)
    connect()


def watched_connection(alias: str) -> AbstractContextManager[None]:
    """Let the watchdog guard this thread's connection during the block, without giving it a kept one."""
    connection = connections[alias]
    return watching(connection) if connection.vendor in SESSIONS else nullcontext()


# The connections on which all threads claim calls, renew leases and store outcomes.


class _Pool:
    """Limits the connections to one database, so that their number does not grow with the concurrency."""

    def __init__(self) -> None:
        self.members: set[BaseDatabaseWrapper] = set()
        self._idle: list[BaseDatabaseWrapper] = []
        self._changed = threading.Condition()
        self._limit = _limit or 1
        self._urgent = 0
        self._refused_at = -inf

    def take(self, like: BaseDatabaseWrapper, *, is_urgent: bool) -> BaseDatabaseWrapper:
        """Return an open connection. If the server is full, wait for one that another thread has."""
        while True:
            connection = self._reserve(like, is_urgent)
            try:
                if not _reuse(connection):
                    connection.ensure_connection()
            except BaseException as error:
                self._refused_at = monotonic()
                self.give_back(connection, may_keep=False)
                members = list(self.members)
                has_others = any(member.connection or member in _kept for member in members)
                if not (has_others and isinstance(error, DatabaseError)):
                    raise
            else:
                return connection

    def _reserve(self, like: BaseDatabaseWrapper, is_urgent: bool) -> BaseDatabaseWrapper:
        def has_turn() -> bool:
            most = 1 if monotonic() < self._refused_at + _AFTER_REFUSAL else limit
            return (is_urgent or not self._urgent) and bool(self._idle or len(self.members) < most)

        limit = self._limit
        with self._changed:
            self._urgent += is_urgent
            try:
                while not self._changed.wait_for(has_turn, _AFTER_REFUSAL):
                    limit = self._limit + is_urgent  # A renewal must not wait for slow queries.
            finally:
                self._urgent -= is_urgent
            if self._idle:
                return self._idle.pop()
            connection = copy_of(like)
            self.members.add(connection)
            connection.inc_thread_sharing()
            return connection

    def give_back(self, connection: BaseDatabaseWrapper, *, may_keep: bool) -> None:
        seconds = _IDLE_IN_WORKER if _limit else _IDLE
        until = monotonic() + seconds
        is_kept = False
        try:
            is_kept = may_keep and len(self.members) <= self._limit and _keep(connection, until)
            if not is_kept:
                with suppress(DatabaseError):
                    connection.close()
        finally:
            with self._changed:
                if is_kept:
                    self._idle.append(connection)
                else:
                    self.members.discard(connection)
                if self._urgent:  # Only an urgent thread may go on, and it may be any of them.
                    self._changed.notify_all()
                else:
                    self._changed.notify()


def share_connections(limit: int) -> None:
    """Let this process have ``limit`` shared connections to each database, and close its idle ones."""
    global _limit
    _limit = limit
    _pools.clear()
    close_kept_connections()


def are_shared() -> bool:
    """Return whether this process belongs to a Celery worker."""
    return _limit > 0


@contextmanager
def shared_connection(alias: str, *, is_urgent: bool = False, group: str = "") -> Iterator[None]:
    """Give this thread one of the shared connections during the block. Urgent blocks wait the least.

    Each ``group`` has its own connections. On SQLite and MongoDB, the block uses the thread's own.
    """
    with hiding_event_loop():
        own = connections[alias]
        # A test runner changes the database of an alias.
        key = (alias, group, *map(own.settings_dict.get, ("HOST", "PORT", "NAME", "USER")))
        pool = _pools.get(key) or _pools.setdefault(key, _Pool())
        if own.vendor not in SESSIONS or own in pool.members:
            yield
            return
        shared = pool.take(own, is_urgent=is_urgent)
        connections[alias] = shared
        may_keep = False
        try:
            yield
            may_keep = outbox_settings().celery.keep_connections and _pools.get(key) is pool
        finally:
            connections[alias] = own
            pool.give_back(shared, may_keep=may_keep)


def tenants_connection() -> AbstractContextManager[None]:
    """Return a block in which a background job can look up the tenants, if the project has any."""
    if configured():
        return shared_connection(main_alias())
    return nullcontext()


@contextmanager
def brief_connection(alias: str, tenant: str | None) -> Iterator[None]:
    """Replace this background thread's connection for one write, and activate the tenant.

    A Celery worker lends a shared connection, and other processes open one. Both bypass Django's pool,
    which the handlers may have exhausted and which must not be opened before a fork.
    """
    connections[alias] = own_connection(alias)
    lent = shared_connection(alias) if are_shared() else nullcontext()
    with in_background(), lent, as_tenant(tenant):
        yield


@contextmanager
def in_background() -> Iterator[None]:
    """Let a job of the agenda query any database. Under gevent, it would see the loop of any task."""
    with hiding_event_loop(), without_pools():
        try:
            yield
        finally:
            connections.close_all()


def _in_child() -> None:
    """Leave the parent's connections alone. A copy of a socket would keep its session alive."""
    drivers = [compat.disown(member) for pool in _pools.values() for member in pool.members]
    drivers += [_kept.pop(connection)[0] for connection in _kept.copy()]
    _inherited.extend(drivers)
    for driver in drivers:
        with suppress(Exception), Path(os.devnull).open("rb") as nothing:  # It may be closed.
            os.dup2(nothing.fileno(), compat.socket_of(driver), inheritable=False)
    share_connections(min(_limit, 1))


register_at_fork(after_in_child=_in_child)
