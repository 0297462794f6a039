"""Interrupt a handler from another thread, for example at its time limit.

The main thread is interrupted with a signal, which also ends a sleep or a wait for a socket. Other
threads get an asynchronous exception, which Python raises only when they run Python code again. In
both cases, the handler's running query is cancelled. For a handler that still does not return, see
stuck.py.

To interrupt a handler for another reason, find it with ``running_calls()`` and pass the exception
that should become its outcome to ``Call.interrupt()``.

A thread or process for each call would slow down every message. The signal is SIGURG, because
programs ignore it by default, whereas handlers and test runners use SIGALRM.
"""

from __future__ import annotations

import ctypes
import faulthandler
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from math import inf
from pathlib import PurePath
from time import monotonic, sleep
from types import FrameType, TracebackType
from typing import Any, Final, NoReturn

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from django_outbox.context import start_detached
from django_outbox.databases.features import uses_sql
from django_outbox.databases.interrupting import cancel_statement, sever
from django_outbox.exceptions import (
    HandlerInterrupted,
    PostponeMessage,
    TimeLimitExceeded,
    is_interrupt,
)
from django_outbox.foundation.background import register_at_fork
from django_outbox.foundation.logs import raised_at
from django_outbox.messages import Message
from django_outbox.runtime.board import Board, Flag
from django_outbox.runtime.stop import StopFlag, flush, kill_session, spare_group

#: The seconds in which an interrupted handler must return.
GRACE = 3.0
#: The seconds between two checks of the running handlers.
_TICK: Final = 0.05
#: By default, a process ignores this signal, and hardly any program uses it. Windows lacks it.
_SIGNAL: Final = getattr(signal, "SIGURG", None)


class ProcessReplaced(PostponeMessage):
    """The handler was interrupted, because another one is stuck and their process must end."""

    def __init__(self) -> None:
        super().__init__(timedelta(seconds=1), "its process is being replaced")


class Call:
    """One call of a handler, which other threads can interrupt."""

    def __init__(
        self,
        consumer: str,
        messages: Sequence[Message],
        limit: float | None,
        connections: list[BaseDatabaseWrapper],
    ) -> None:
        self.consumer = consumer
        self.messages = messages
        self.limit = limit
        self.connections = connections
        """The connections that the handler may be using."""
        self.began = monotonic()
        self.deadline = inf if limit is None else self.began + limit
        self._is_trusted = False
        self.error: Exception | None = None
        """Once the call has been interrupted, the exception that replaces its outcome."""
        self.is_committed = False
        """Whether the call runs the ``on_commit`` callbacks of a handler that has succeeded."""
        self.on_interrupt: Callable[[], None] | None = None
        """Stops what the handler is waiting for. It is called in another thread."""
        self.awaiting: Any = None
        """The coroutine that runs in another thread while the handler waits for it."""
        self.on_abandon: Callable[[Exception], None] | None = None
        """Stores ``error`` in place of a handler that does not return. It is called in another thread."""
        self.thread = threading.get_ident()
        self._lock = threading.Lock()
        self._is_inside = False
        self._is_abandoned = False
        self._awaits_signal = False
        self._interrupted_at = inf
        self._cancelling: threading.Thread | None = None

    def invoke[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Return ``function(*arguments)``, or raise ``error`` if the call was interrupted.

        If this thread is already in a call, only the outer one can be interrupted.
        """
        __traceback_hide__ = True
        if self.thread in process.calls:
            return function(*arguments)
        try:
            try:
                self._is_inside = True
                process.add(self)
                returned = function(*arguments)
            finally:
                self._leave()
        except BaseException as raised:
            self._leave()  # The interruption may have arrived during the first call.
            if self.error is None or is_interrupt(raised):
                raise
        if self.error is not None:
            raise self.error
        return returned

    def _leave(self) -> None:
        with self._lock:
            self._is_inside = False
            self._awaits_signal = False
        process.calls.pop(self.thread, None)
        if process.board:
            process.board.remove(self.thread)
        if self._is_abandoned:
            # Another thread has taken this one's work over, and the process is about to exit.
            threading.Event().wait()
        if self._cancelling:
            sleep(0)  # An asynchronous exception that is still pending is raised here.
            self._cancelling.join(GRACE)  # It must not cancel a later statement.

    def allow(self, limit: float | None) -> None:
        """Let the call run for ``limit`` seconds, or forever, whatever the settings for consumers say."""
        self.limit = limit
        self._is_trusted = True
        self.deadline = inf if limit is None else self.began + limit

    def is_overdue(self, seconds: float) -> bool:
        """Return whether the call has run for longer than ``seconds``, and is not within a limit of its own."""
        if self._is_trusted:
            return False
        now = monotonic()
        is_within_own_limit = now < self.deadline + GRACE < inf
        return now > self.began + seconds and not is_within_own_limit

    def time_out(self, why: str, error: Exception | None = None) -> None:
        """Interrupt the handler with ``error`` or a ``TimeLimitExceeded``, which says why, and where it was."""
        error = (error or TimeLimitExceeded()).with_traceback(self._stack())
        place = raised_at(error, 2)
        function = ""
        for frame, line in traceback.walk_tb(error.__traceback__):
            if place.endswith(f"{PurePath(frame.f_code.co_filename).name}:{line}"):
                function = f" in {frame.f_code.co_name}()"
        error.args = (f"interrupted at {place or 'its end'}{function}, {why}",)
        self.interrupt(error)

    def interrupt(self, error: Exception) -> None:
        """Interrupt the handler and make ``invoke()`` raise ``error``. Only the first call has an effect."""
        with self._lock:
            if not self._is_inside or self.error is not None:
                return
            self._interrupted_at = monotonic()
            self.error = error
            if process.stop:  # This comes first, because the interruption may damage the process.
                process.set(Flag.MUST_END)
                process.stop.set("an interrupted handler")
            if process.takes_signal(self.thread):
                self._awaits_signal = True
                self._signal()
            else:
                thread = ctypes.c_ulong(self.thread)
                exception = ctypes.py_object(HandlerInterrupted)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, exception)
            self._cancelling = _in_background(self._cancel_work)

    def abandon_if_stuck(self) -> bool:
        """Give up on the handler if it has ignored its interruption, and return whether it has.

        Its transactions are then rolled back, and its thread never returns from ``invoke()``.
        """
        with self._lock:
            is_late = monotonic() > self._interrupted_at + GRACE
            if not is_late or not self._is_inside or self._is_abandoned:
                return False
            self._is_abandoned = True
            self.deadline = inf
        return True

    def sever_connections(self) -> None:
        """Roll back the transactions of an abandoned handler."""
        for connection in self.connections:
            sever(connection)

    def _cancel_work(self) -> None:
        if self.on_interrupt:
            self.on_interrupt()
        for connection in self.connections:
            cancel_statement(connection)

    def _signal(self) -> None:
        if self._awaits_signal and _SIGNAL:
            signal.pthread_kill(self.thread, _SIGNAL)

    def _stack(self) -> TracebackType | None:
        """Return the handler's current frames as a traceback, without those of this package."""
        frame: FrameType | None = sys._current_frames().get(self.thread)
        frames = []
        while frame is not None and frame.f_code is not Call.invoke.__code__:
            frames.append(frame)
            frame = frame.f_back
        # This thread's frames are the inner ones, because it runs the calls of sync_to_async().
        frames += reversed(list(_frames_of(self.awaiting)))
        stack = None
        for frame in frames:
            if not frame.f_globals.get("__name__", "").startswith("django_outbox."):
                stack = TracebackType(stack, frame, frame.f_lasti, frame.f_lineno or 0)
        return stack


def _frames_of(coroutine: Any) -> Iterator[FrameType]:
    """Yield the frames of a coroutine and of those that it awaits, the outermost first."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await


def running_in(thread: int) -> Call | None:
    """Return the call that the thread with this identifier is in, if any."""
    return process.calls.get(thread)


def running_calls() -> list[Call]:
    """Return the calls of all threads."""
    return list(process.calls.values())


class _Process:
    """The running calls of this process, and the thread that interrupts them at their limits."""

    def __init__(self) -> None:
        self._has_handler: bool | None = None
        self.is_shutdown: Callable[[BaseException], bool] = lambda error: False
        """Returns whether the worker's shutdown has raised an exception. A Celery worker replaces it."""
        self.forget()

    def forget(self) -> None:
        """Start from scratch, as a forked process must."""
        self.calls: dict[int, Call] = {}
        self.is_owned = False
        """Whether a command is running its workers in this process, and may end it."""
        self.board: Board | None = None
        """What the process shares with its supervisor, if it has one."""
        self.stop: StopFlag | None = None
        """If the process must be replaced after any interruption, the flag that stops its work."""
        self._lock = threading.Lock()
        self._is_running = False
        self._fuse = inf

    @contextmanager
    def owned(self) -> Iterator[None]:
        """In the block, end the process if a handler is past its limit and lets no other thread run.

        That happens in compiled code that keeps the interpreter's lock, such as a regular expression.
        The stack of each thread is then written to the standard error stream.
        """
        self.is_owned = True
        try:
            yield
        finally:
            self.is_owned = False
            self.set_fuse()

    def exit(self, code: int) -> NoReturn:
        """Flush what is buffered, and end the process without waiting for its threads."""
        try:
            flush()
        finally:
            is_orphan = self.board and self.board.supervisor != os.getppid()
            if is_orphan and (code or self.has(Flag.MUST_END)):
                kill_session(os.getpid())  # The supervisor would have ended its programs.
            spare_group()
            os._exit(code)

    def has(self, flag: Flag) -> bool:
        """Return whether the process has a supervisor, and the flag is set."""
        return bool(self.board and self.board.values[flag])

    def set(self, flag: Flag) -> None:
        """Set the flag for the supervisor, if there is one."""
        if self.board:
            self.board.values[flag] = 1

    def add(self, call: Call) -> None:
        self.calls[call.thread] = call
        if self.board:
            self.board.add(call.thread, call.began, call.deadline)
        if self._has_handler is None and call.thread == threading.main_thread().ident:
            self._has_handler = False
            # If the project has a handler of its own for this signal, it is kept.
            if _SIGNAL and signal.getsignal(_SIGNAL) == signal.SIG_DFL:
                with suppress(ValueError):  # This is not the main interpreter.
                    signal.signal(_SIGNAL, self._on_signal)
                    self._has_handler = True
        if call.limit is not None or self._fuse < inf:
            self.set_fuse()
            with self._lock:
                if not self._is_running:
                    _in_background(self._run)
                    self._is_running = True

    def takes_signal(self, thread: int) -> bool:
        is_ours = _SIGNAL is not None and signal.getsignal(_SIGNAL) == self._on_signal
        return is_ours and thread == threading.main_thread().ident

    def _on_signal(self, number: int, frame: object) -> None:
        call = self.calls.get(threading.get_ident())
        if call and call._awaits_signal:
            call._awaits_signal = False
            raise HandlerInterrupted

    def _run(self) -> None:
        while True:
            sleep(_TICK)
            for call in running_calls():
                if call.error is None and monotonic() > call.deadline:
                    call.time_out(f"after its time limit of {call.limit:g} s")
                else:
                    call._signal()  # A signal that arrives just before a sleep does not end it.
            self.set_fuse()
            with self._lock:
                if all(call.deadline == inf for call in running_calls()) and self._fuse == inf:
                    self._is_running = False
                    return

    def set_fuse(self) -> None:
        """Schedule the exit of a frozen process. ``faulthandler``'s timer needs no interpreter lock."""
        with self._lock:
            now = monotonic()
            due = inf
            if self.is_owned:
                first = min((call.deadline for call in running_calls()), default=inf)
                due = max(first, now) + 2 * GRACE
            if due == self._fuse or abs(due - self._fuse) < GRACE / 3:
                return
            self._fuse = due
            if due == inf:
                faulthandler.cancel_dump_traceback_later()
            else:
                faulthandler.dump_traceback_later(due - now, file=2, exit=True)


def _in_background(work: Callable[[], object]) -> threading.Thread:
    thread = threading.Thread(target=work, name="outbox time limit", daemon=True)
    start_detached(thread)
    return thread


def _note_connection(connection: BaseDatabaseWrapper, **kwargs: Any) -> None:
    call = running_in(threading.get_ident())
    if call and connection not in call.connections and uses_sql(connection):
        call.connections.append(connection)


process: Final = _Process()
connection_created.connect(_note_connection)
register_at_fork(after_in_child=process.forget)
