"""Let code without a transaction of its own add a write to that of the handler which has started it.

Django gives other threads their own connections, so their writes would survive the handler's rollback.
They leave the write with the handler, which makes it just before it commits. A savepoint does not undo
such a write, because the savepoint may belong to another coroutine.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar

from django_outbox.databases import Database
from django_outbox.foundation.orm.tenancy import same_tenant

_Write = Callable[[], object]


class Joinable:
    """A block in an open transaction that ``join()`` can add writes to."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._lock = threading.Lock()
        self._writes: list[tuple[Callable[[], AbstractContextManager[object]], _Write]] = []
        self.thread: int | None = None
        """The thread that is in the block. A copy of the context can outlive that."""

    def __enter__(self) -> None:
        self._token = _current.set(self)
        self.thread = threading.get_ident()

    def __exit__(self, kind: object, *details: object) -> None:
        __traceback_hide__ = True
        _current.reset(self._token)
        with self._lock:
            self.thread = None
        if self._writes and kind is None and not self._database.must_roll_back:
            for in_tenant, write in self._writes:
                with in_tenant():
                    write()

    def add(self, alias: str, write: _Write) -> bool:
        """Keep the write until the block ends, and return whether that is possible."""
        with self._lock:
            if is_possible := self.thread is not None and alias == self._database.alias:
                self._writes.append((same_tenant(), write))
        return is_possible


_current: ContextVar[Joinable | None] = ContextVar("django_outbox_joinable", default=None)


def is_handlers_thread() -> bool:
    """Return whether this thread has a handler's transaction, even if an event loop hides it."""
    block = _current.get()
    return block is not None and block.thread == threading.get_ident()


def join(alias: str, write: _Write) -> bool:
    """Leave ``write`` with the handler that has a transaction in this database. Return False if none has."""
    block = _current.get()
    return block is not None and block.add(alias, write)
