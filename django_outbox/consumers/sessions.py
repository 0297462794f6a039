"""Give each handler clean and working database sessions, although a worker keeps its connections open.

A rollback does not release a lock that belongs to the session, and the handler's ``finally`` block
cannot release it in an aborted transaction. A worker therefore ends its sessions after a failure. It
also does so if a handler has changed a role or a setting for the rest of its session on PostgreSQL.

A connection that was opened before the handler began may be dead by the time of the handler's first
query, so it is checked then.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from django.db import Error as DatabaseError
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases import compat
from django_outbox.databases.connecting import end_session, may_have_ended
from django_outbox.databases.features import is_in_this_process, uses_sql
from django_outbox.databases.guarding import spoiled_sessions
from django_outbox.databases.watchdog import is_watched
from django_outbox.foundation.orm.tenancy import UnknownTenant
from django_outbox.runtime.limits import running_in
from django_outbox.runtime.stop import is_in_command
from django_outbox.tenants import restoring_tenant

#: If a handler has not used a connection for this many seconds, the server is asked whether it still
#: works. A firewall can drop an idle connection without notifying either side.
LONG_IDLE = 1.0

#: The connections that a running handler has not used yet, with the monotonic time at which it began.
_unused: Final[WeakKeyDictionary[BaseDatabaseWrapper, float]] = WeakKeyDictionary()
_wrapped: Final[WeakSet[BaseDatabaseWrapper]] = WeakSet()


def note_failure() -> None:
    """Note that a project's code or its transaction has failed in this thread's sessions."""
    spoiled_sessions.update(filter(uses_sql, connections.all(initialized_only=True)))


def end_spoiled_sessions() -> None:
    """End the sessions that are marked as spoiled. Call this between two attempts.

    Only a worker does so. A view, a test or a handler that processes messages may have locks and
    cursors of its own.
    """
    if not spoiled_sessions or running_in(threading.get_ident()):
        return
    own = connections.all(initialized_only=True)
    spoiled = [connection for connection in own if connection in spoiled_sessions]
    spoiled_sessions.difference_update(spoiled)
    if is_in_command() or any(map(is_watched, own)):
        _end(filter(_is_idle, spoiled))


class CheckedBeforeUse:
    """Replaces each of these connections if it is dead when the block first uses it.

    The block has done nothing in that session yet, so nothing is lost. A connection that the block
    never uses is checked at its end, because the handler would otherwise be blamed for the loss.
    """

    __slots__ = ("_idle", "_known")

    def __init__(self, known: Iterable[BaseDatabaseWrapper]) -> None:
        self._known = known
        self._idle: list[BaseDatabaseWrapper] = []

    def __enter__(self) -> None:
        for connection in self._known:
            if uses_sql(connection) and not is_in_this_process(connection) and _is_idle(connection):
                self._idle.append(connection)
        for connection in self._idle:
            if connection not in _wrapped:
                _wrapped.add(connection)
                compat.before_each_use(connection, partial(_replace_if_ended, connection))
            _unused.setdefault(connection, monotonic())

    def __exit__(self, _kind: object, _error: object, _traceback: object) -> None:
        for connection in self._idle:
            _replace_if_ended(connection)


def _replace_if_ended(connection: BaseDatabaseWrapper) -> None:
    since = _unused.pop(connection, None)
    if since is None or not _is_idle(connection):
        return
    is_suspect = monotonic() > since + LONG_IDLE or may_have_ended(connection.connection)
    if is_suspect and not connection.is_usable():
        _end([connection])


def _is_idle(connection: BaseDatabaseWrapper) -> bool:
    return connection.connection is not None and compat.transaction_depth(connection) == 0


def _end(spoiled: Iterable[BaseDatabaseWrapper]) -> None:
    for connection in spoiled:
        end_session(connection)
        # Activate the tenant again, because it may have been a setting of the session.
        with suppress(DatabaseError, UnknownTenant), restoring_tenant():
            pass
