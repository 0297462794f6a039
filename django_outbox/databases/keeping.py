"""Keep a database connection from one short call to the next, in a process that also runs other code.

Celery closes Django's connections around every task, and connecting costs more than handling an event.
So between two calls, the driver's connection is taken away from Django. If other code needs the
database meanwhile, the kept connection is closed before Django opens a new one. A process therefore
has one connection to a database, and other code never gets a session that a handler has used.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from time import monotonic, sleep
from typing import Any, Final
from weakref import WeakSet

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.context import start_detached
from django_outbox.databases import compat
from django_outbox.databases.connecting import may_have_ended, refresh
from django_outbox.databases.sessions import SESSIONS
from django_outbox.databases.watchdog import watching


@contextmanager
def borrowed_connection(alias: str, keep_for: float = 0.0) -> Iterator[None]:
    """Let the watchdog guard this thread's connection during the block, and keep it afterwards.

    The connection is closed when no block has asked for it for ``keep_for`` seconds. A block with the
    default uses a kept connection without prolonging its life.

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
    kept_until = _kept.give_back(connection) if may_keep else 0.0
    try:
        _borrowed.add(connection)
        with watching(connection):
            if kept_until:
                refresh(connection)
            yield
    finally:
        _borrowed.discard(connection)
    if may_keep and (keep_for or kept_until) and _is_reusable(connection):
        _kept.take(connection, max(kept_until, monotonic() + keep_for))


def watched_connection(alias: str) -> AbstractContextManager[None]:
    """Let the watchdog guard this thread's connection during the block, without giving it a kept one."""
    connection = connections[alias]
    return watching(connection) if connection.vendor in SESSIONS else nullcontext()


def close_kept_connections() -> None:
    """Close the kept connections, because the process is ending."""
    _kept.close_until(float("inf"))


def _is_reusable(connection: BaseDatabaseWrapper) -> bool:
    is_idle = compat.transaction_depth(connection) == 0
    return connection.connection is not None and is_idle and not compat.had_errors(connection)


class _Kept:
    """The driver's connections that this process keeps, and the thread that closes idle ones."""

    def __init__(self) -> None:
        self._drivers: dict[BaseDatabaseWrapper, tuple[Any, float]] = {}
        self._inherited: list[object] = []
        self._prepared: WeakSet[BaseDatabaseWrapper] = WeakSet()
        self.forget()

    def forget(self) -> None:
        """Start from scratch, as a forked process must. It may not close its parent's connections."""
        self._inherited += self._drivers.values()
        self._drivers, self._lock, self._has_thread = {}, threading.Lock(), False

    def take(self, connection: BaseDatabaseWrapper, until: float) -> None:
        if connection not in self._prepared:
            self._prepared.add(connection)
            compat.wrap_method(connection, "connect", partial(self._replace, connection))
        with self._lock:
            if not self._has_thread:
                work = self._close_idle
                start_detached(threading.Thread(target=work, name="outbox keeping", daemon=True))
                self._has_thread = True
            self._drivers[connection] = compat.disown(connection), until

    def give_back(self, connection: BaseDatabaseWrapper) -> float:
        """Return the time until which the connection was kept, or 0 if Django must open a new one."""
        with self._lock:
            driver, until = self._drivers.pop(connection, (None, 0.0))
        if driver is None or may_have_ended(driver):
            _close(driver)
            return 0.0
        connection.connection = driver
        return until

    def close_until(self, time: float) -> None:
        with self._lock:
            for connection, (driver, until) in list(self._drivers.items()):
                if until <= time:
                    del self._drivers[connection]
                    _close(driver)

    def _replace(self, connection: BaseDatabaseWrapper, connect: Callable[[], None]) -> None:
        with self._lock:
            _close(self._drivers.pop(connection, (None,))[0])
        connect()

    def _close_idle(self) -> None:
        while True:
            with self._lock:
                if not self._drivers:
                    self._has_thread = False
                    return
                first = min(until for _, until in self._drivers.values())
            sleep(max(first - monotonic(), 0.0))
            self.close_until(monotonic())


def _close(driver: Any) -> None:
    if driver is not None:
        with suppress(Exception):  # Each driver raises its own error if it is already closed.
            driver.close()


_borrowed: Final[WeakSet[BaseDatabaseWrapper]] = WeakSet()
_kept: Final = _Kept()
if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_kept.forget)
