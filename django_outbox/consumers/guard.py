"""Call a handler so that nothing it leaves behind affects the next handler.

The handler gets its time limit. Afterwards, the transactions that it has left open are rolled back,
and autocommit, the language, the time zone and the handlers of the stop signals are restored.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import tzinfo
from pathlib import Path
from typing import Any, Final, NoReturn

from django.core.cache import caches
from django.db import Error as DatabaseError
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils import timezone, translation

from django_outbox.conf import outbox_settings
from django_outbox.consumers.cut_statements import NoticingCutStatements
from django_outbox.consumers.options import AttemptOptions
from django_outbox.consumers.registry import Consumer
from django_outbox.consumers.replies import checking_replies
from django_outbox.consumers.sessions import CheckedBeforeUse, note_failure
from django_outbox.databases import compat, set_to
from django_outbox.databases.errors import lost_connection
from django_outbox.databases.features import is_in_this_process, uses_sql
from django_outbox.databases.interrupting import (
    has_open_transaction,
    is_autocommit_off,
    labelled_statements,
)
from django_outbox.encryption.subjects import refuses_blanks
from django_outbox.exceptions import (
    HandlerInterrupted,
    PostponeMessage,
    RejectMessage,
    TransactionMisused,
    is_interrupt,
)
from django_outbox.foundation.background import register_at_fork
from django_outbox.messages import Message
from django_outbox.runtime.limits import Call, process, running_in
from django_outbox.runtime.stop import is_in_celery, is_in_command, log_handlers

_REENTRANT_LOCK: Final = type(threading.RLock())
_LEFT_OPEN: Final = (
    "the handler left a transaction open on the database {!r}, so it was rolled back."
    " Commit it, or use transaction.atomic()"
)
_CLOSED: Final = (
    "the handler closed its connection to the database {!r} inside a transaction."
    ' Remove calls such as close_old_connections(), or give the consumer mode="seen"'
)


def time_limit(consumer: Consumer, messages: Sequence[Message] = ()) -> float | None:
    """Return the seconds for which one call of the consumer's handler may run, or None for no limit."""
    first = messages[0] if messages else None
    return _limit_in(consumer.options_for(first))


def _limit_in(options: AttemptOptions) -> float | None:
    limit = options.timeout or outbox_settings().consumers.timeout
    return limit.total_seconds() if limit else None


@contextmanager
def restoring_state(
    consumer: Consumer,
    messages: Sequence[Message],
    on_abandon: Callable[[Exception], None] | None = None,
    options: AttemptOptions | None = None,
) -> Iterator[Call]:
    """Yield the ``Call`` with which to invoke the consumer's handler, and clean up after it.

    ``on_abandon`` is called in another thread if the handler ignores its interruption.
    ``options`` are the consumer's options for these messages, if the caller has them.

    :raises TransactionMisused: The handler left a transaction open, or closed the connection inside one.
    """
    __traceback_hide__ = True
    pid = os.getpid()
    language = translation.get_language()
    zone = timezone.get_current_timezone()
    known = list(filter(uses_sql, connections.all(initialized_only=True)))
    depths = {connection: compat.transaction_depth(connection) for connection in known}
    for connection in known:
        compat.forget_rollback_cause(connection)
    limit = _limit_in(options) if options else time_limit(consumer, messages)
    call = Call(consumer.name, messages, limit, known)
    if on_abandon:
        # If calls are nested, only the outermost one can be interrupted.
        outermost = running_in(call.thread) or call
        outermost.on_abandon = on_abandon
    signals = _stop_handlers()
    try:
        labelling = labelled_statements() if call.limit else nullcontext()
        replies = checking_replies(consumer)
        with (
            CheckedBeforeUse(known),
            labelling,
            set_to(refuses_blanks, True),
            replies,
            NoticingCutStatements(),
        ):
            yield call
    except BaseException as error:
        if os.getpid() != pid:
            _exit_child(error)
        note_failure()
        closed = _closed_in_transaction(call)
        _clean_up(call, depths, language, zone)
        if is_interrupt(error) and (process.is_owned or is_in_command() or is_in_celery.get()):
            # The command handles Ctrl-C itself, so this is a failure of the handler.
            raise HandlerInterrupted().with_traceback(error.__traceback__) from error
        is_symptom = isinstance(error, DatabaseError) or lost_connection(error)
        if closed and is_symptom and not isinstance(error, RejectMessage | PostponeMessage):
            raise TransactionMisused(_CLOSED.format(closed[0].alias)) from error
        raise
    finally:
        _restore_handlers(signals)
    if os.getpid() != pid:
        _exit_child(SystemExit(0))
    closed = _closed_in_transaction(call)
    left_open = _clean_up(call, depths, language, zone)
    for connection in closed:
        if depths.get(connection):
            raise TransactionMisused(_CLOSED.format(connection.alias))
    if left_open:
        raise TransactionMisused(_LEFT_OPEN.format(left_open))


def _closed_in_transaction(call: Call) -> list[BaseDatabaseWrapper]:
    """Return the connections that the handler has closed inside a transaction, and clear their flag."""
    return list(filter(compat.take_closed_in_transaction, call.connections))


def _stop_handlers() -> dict[signal.Signals, Any]:
    """Return the handlers of the signals that stop a worker, if this thread can change them."""
    if threading.current_thread() is not threading.main_thread():
        return {}
    return {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}


def _restore_handlers(handlers: dict[signal.Signals, Any]) -> None:
    for number, handler in handlers.items():
        # None stands for a handler that was not installed from Python.
        if handler is not None and signal.getsignal(number) is not handler:
            signal.signal(number, handler)


def _clean_up(
    call: Call, depths: dict[BaseDatabaseWrapper, int | None], language: str | None, zone: tzinfo
) -> str:
    """Restore the thread's state. Return the alias on which a transaction was left open, if any."""
    if call.error:
        _repair_after_interruption()
    if translation.get_language() != language:
        translation.deactivate()
        if translation.get_language() != language:
            if language:
                translation.activate(language)
            else:
                translation.deactivate_all()
    if timezone.get_current_timezone() is not zone:
        timezone.deactivate()
        if timezone.get_current_timezone() is not zone:
            timezone.activate(zone)
    left_open = ""
    for connection in call.connections:
        depth_if_new = 0 if connection.settings_dict["AUTOCOMMIT"] else None
        depth = depths.get(connection, depth_if_new)
        is_ours = connection in depths or connection in connections.all(initialized_only=True)
        if depth is not None and is_ours and _roll_back(connection, depth, call):
            left_open = connection.alias
    return left_open


def _repair_after_interruption() -> None:
    """Release the log handlers that this thread has locked, and close its connections to caches.

    The interruption may have left a cache's reply unread, which the next request would receive.
    """
    for handler in log_handlers():
        with suppress(RuntimeError):  # This thread does not hold the lock.
            while isinstance(handler.lock, _REENTRANT_LOCK):
                handler.lock.release()
    with suppress(Exception):
        caches.close_all()


def _roll_back(connection: BaseDatabaseWrapper, depth: int, call: Call) -> bool:
    """Roll back what the handler has opened beyond ``depth`` blocks, and return whether it had any."""
    had_blocks = compat.leave_atomic_blocks(connection, depth)
    if depth or connection.connection is None:
        return had_blocks
    is_open = has_open_transaction(connection)
    # An interruption may have left the driver in the middle of a statement.
    if is_open or call.error or is_autocommit_off(connection):
        with suppress(DatabaseError):
            connection.rollback()
            connection.set_autocommit(True)
        with suppress(DatabaseError):
            connection.close()
    return had_blocks or is_open


def _exit_child(error: BaseException) -> NoReturn:
    """End a process that the handler has forked, because it would otherwise go on as a second worker."""
    code = error.code if isinstance(error, SystemExit) else 1
    if not isinstance(error, SystemExit):
        traceback.print_tb(error.__traceback__)
    with suppress(Exception):
        sys.stdout.flush()
    if code is None:
        code = 0
    elif not isinstance(code, int):
        code = 1
    os._exit(code)


#: In a forked process, the parent's connections. They are kept so that the driver never closes them.
_inherited: list[object] = []
_forking = threading.local()


def _before_fork() -> None:
    _forking.call = running_in(threading.get_ident())


def _in_child() -> None:
    """Make a process that a handler has forked open its own connections, if it needs any."""
    if not _forking.call:
        return
    for connection in _forking.call.connections:
        if is_in_this_process(connection):
            continue
        driver = compat.disown(connection)
        _inherited.append(driver)
        # This copy of the socket would keep the worker's transaction open if the worker is killed.
        # Errors are ignored, because the connection may have no socket.
        with suppress(Exception), Path(os.devnull).open("rb") as null_device:
            os.dup2(null_device.fileno(), compat.socket_of(driver), inheritable=False)


register_at_fork(before=_before_fork, after_in_child=_in_child)
