"""Give a handler the database sessions that a plain Celery task would have, although workers keep theirs.

A rollback does not undo everything. A lock of the session stays, and its ``finally`` block cannot
release it in an aborted transaction. So a worker ends its sessions after a failure. And a connection
that has been open since before the handler began may be gone by the time of its first query.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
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
from django_outbox.databases.watchdog import is_watched
from django_outbox.foundation.orm.tenancy import UnknownTenant
from django_outbox.runtime.limits import running_in
from django_outbox.runtime.stop import is_in_command
from django_outbox.tenants import restoring_tenant

#: If a handler has not used a connection for this many seconds, the server is asked whether it still
#: works. A firewall that drops an idle connection tells nobody.
LONG_IDLE = 1.0

_spoiled: Final[WeakSet[BaseDatabaseWrapper]] = WeakSet()
#: The connections that a running handler has not used yet, with the monotonic time at which it began.
_unused: Final[WeakKeyDictionary[BaseDatabaseWrapper, float]] = WeakKeyDictionary()
_wrapped: Final[WeakSet[BaseDatabaseWrapper]] = WeakSet()


def note_failure() -> None:
    """Note that a project's code or its transaction has failed in this thread's sessions."""
    _spoiled.update(each for each in connections.all(initialized_only=True) if uses_sql(each))


def end_spoiled_sessions() -> None:
    """End the sessions of which ``note_failure()`` was told. Call this between two attempts.

    Only a worker does so. A view, a test or a handler that processes messages may have locks and
    cursors of its own.
    """
    if not _spoiled or running_in(threading.get_ident()):
        return
    own = connections.all(initialized_only=True)
    spoiled = [each for each in own if each in _spoiled]
    _spoiled.difference_update(spoiled)
    if is_in_command() or any(map(is_watched, own)):
        _end(filter(_is_idle, spoiled))


@contextmanager
def checked_before_use(known: Iterable[BaseDatabaseWrapper]) -> Iterator[None]:
    """Replace each of these connections that has ended before the block's first use of it.

    The block has nothing in that session yet, so nothing is lost. One that it never uses is checked
    at its end, or the handler would be blamed for the loss.
    """
    idle = [
        each for each in known if uses_sql(each) and not is_in_this_process(each) and _is_idle(each)
    ]
    for each in idle:
        if each not in _wrapped:
            _wrapped.add(each)
            compat.before_each_use(each, partial(_replace_if_ended, each))
        _unused.setdefault(each, monotonic())
    try:
        yield
    finally:
        for each in idle:
            _replace_if_ended(each)


def _replace_if_ended(connection: BaseDatabaseWrapper) -> None:
    since = _unused.pop(connection, None)
    if since is not None and _is_idle(connection):
        is_suspect = monotonic() > since + LONG_IDLE or may_have_ended(connection.connection)
        if is_suspect and not connection.is_usable():
            _end([connection])


def _is_idle(connection: BaseDatabaseWrapper) -> bool:
    return connection.connection is not None and compat.transaction_depth(connection) == 0


def _end(spoiled: Iterable[BaseDatabaseWrapper]) -> None:
    for each in spoiled:
        end_session(each)
        # Activate the tenant again, because it may have been a setting of the session.
        with suppress(DatabaseError, UnknownTenant), restoring_tenant():
            pass
