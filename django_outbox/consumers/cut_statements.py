"""Tell a connection that a pool's time limit has broken from one that an outage has broken.

Celery raises its soft time limit inside the driver if a statement is running, which leaves the connection
unusable. If the handler catches or wraps that exception, what follows looks like a lost connection. That
would count no attempt, so the slow handler would be repeated without end.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final
from weakref import WeakSet

from django.db import Error as DatabaseError
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases import compat, opened
from django_outbox.databases.errors import lost_connection
from django_outbox.databases.interrupting import is_ended_by_interruptions, is_in_mid_statement
from django_outbox.exceptions import (
    HandlerStopped,
    PostponeMessage,
    RejectMessage,
    RetryMessage,
    TimeLimitExceeded,
)
from django_outbox.foundation.logs import class_name
from django_outbox.runtime.limits import process

#: The exceptions with which Celery's pools end a task. Their packages may not be installed.
_POOLS_TIME_LIMITS: Final = ("SoftTimeLimitExceeded", "gevent.timeout.Timeout")
#: The exceptions that say what happens to the message, besides Celery's.
_DECIDED: Final = (RejectMessage, PostponeMessage, RetryMessage, TimeLimitExceeded, HandlerStopped)
_CUT: Final = "the time limit interrupted a query, so the database connection became unusable"
#: The connections that a time limit has closed. MySQL's drivers leave no other trace of that.
_closed: Final[WeakSet[BaseDatabaseWrapper]] = WeakSet()


def is_pools_time_limit(error: BaseException) -> bool:
    """Return whether one of Celery's pools has raised this error, because a task took too long."""
    return class_name(error).endswith(_POOLS_TIME_LIMITS)


class NoticingCutStatements:
    """The block around a handler, which raises ``TimeLimitExceeded`` if such a connection has failed it."""

    def __enter__(self) -> None:
        opened.prepare_all(_watch)
        if _closed:  # An ordinary task of this thread has met its limit.
            _closed.difference_update(connections.all(initialized_only=True))

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        __traceback_hide__ = True
        has_failed = False
        for connection in connections.all(initialized_only=True):
            if connection not in _closed and not is_in_mid_statement(connection):
                continue
            _closed.discard(connection)
            if compat.in_atomic_block(connection):
                has_failed = True
            else:
                has_failed |= error is not None and lost_connection(error)
                with suppress(DatabaseError):
                    connection.close()
        if has_failed and (error is None or _is_symptom(error)):
            raise TimeLimitExceeded(_CUT) from error


def _is_symptom(error: BaseException) -> bool:
    is_of_celery = any(each.__module__ == "celery.exceptions" for each in type(error).__mro__)
    is_decided = is_of_celery or isinstance(error, _DECIDED) or is_pools_time_limit(error)
    return isinstance(error, Exception) and not is_decided and not process.is_shutdown(error)


def _watch(connection: BaseDatabaseWrapper) -> None:
    if is_ended_by_interruptions(connection):
        opened.wrap(connection, _noticing)


def _noticing(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
    """Run the statement, and note if a time limit ends its connection. This is an execute wrapper."""
    __traceback_hide__ = True
    try:
        return execute(sql, params, many, context)
    except BaseException as error:
        if is_pools_time_limit(error) and compat.is_dead(context["connection"], error):
            _closed.add(context["connection"])
            error.__context__ = None  # This may be the driver's error about a lost connection.
        raise
