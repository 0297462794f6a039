"""Let code without a transaction of its own add a write to that of the handler which has started it.

Django gives async code and other threads their own connections, so their writes would survive the
handler's rollback. They leave the write with the handler, which makes it just before it commits.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import ContextVar

from django_outbox.databases import Database, compat
from django_outbox.encryption.tenancy import same_tenant


class _Write:
    """Is kept among the ``on_commit`` callbacks, so that Django drops it with a savepoint."""

    def __init__(self, owner: Joinable, write: Callable[[], object]) -> None:
        self.owner, self.write = owner, write
        self.in_tenant = same_tenant()

    def __call__(self) -> None:
        """Do nothing, because the write has been made by now."""


class Joinable:
    """A block in an open transaction that ``join()`` can add writes to."""

    def __init__(self, database: Database) -> None:
        self._database, self._connection = database, database.connection
        self._lock = threading.Lock()
        self._is_open = True

    def __enter__(self) -> None:
        self._token = _current.set(self)

    def __exit__(self, kind: object, *details: object) -> None:
        __traceback_hide__ = True
        _current.reset(self._token)
        with self._lock:  # A copy of the context can outlive the block.
            self._is_open = False
        for each in compat.functions_on_commit(self._connection) if kind is None else ():
            if (
                isinstance(each, _Write)
                and each.owner is self
                and not self._database.must_roll_back
            ):
                with each.in_tenant():
                    each.write()

    def add(self, alias: str, write: Callable[[], object]) -> bool:
        """Keep the write until the block ends, and return whether that is possible."""
        with self._lock:
            if is_possible := self._is_open and alias == self._database.alias:
                self._connection.on_commit(_Write(self, write))
        return is_possible


_current: ContextVar[Joinable | None] = ContextVar("django_outbox_joinable", default=None)


def join(alias: str, write: Callable[[], object]) -> bool:
    """Leave ``write`` with the handler that has a transaction in this database. Return False if none has."""
    block = _current.get()
    return block is not None and block.add(alias, write)
