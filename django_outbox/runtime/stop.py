"""Ask the loops of a process to stop, and send what it has buffered before it ends."""

from __future__ import annotations

import logging
import os
import selectors
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from math import inf
from pathlib import Path
from time import monotonic
from typing import Any, Final

from django_outbox.foundation.background import register_at_fork
from django_outbox.runtime import compat
from django_outbox.runtime.ticker import Ticker

#: The exit code after a second signal.
EXIT_AT_ONCE: Final = 130
#: Signals within this many seconds of the first count as one. A process manager may signal all processes
#: of a service, while a wrapper such as ``uv run`` also passes its own signal on.
SAME_SIGNAL: Final = 1.0
#: The seconds for which a process that ends waits for ``flush()``.
FLUSH_TIMEOUT: Final = 5.0
#: Seconds between two checks of whether the parent process is still running.
_PARENT_INTERVAL: Final = 0.25
STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
#: Whether a Celery worker is running the handlers. Like our commands, it handles the stop signals itself.
is_in_celery: Final = ContextVar("django_outbox_in_celery", default=False)


class StopFlag:
    """A flag that asks a relay or a worker to stop. Threads can sleep until it is set.

    ``set()`` takes no lock, because it may run in a signal handler that has interrupted ``wait()``.
    """

    def __init__(self) -> None:
        self.reason = ""
        """Why the stop was requested. It is empty until ``set()`` is called."""
        self.asked_at = inf
        """The monotonic time at which the stop was requested."""
        self.is_error = False
        """Whether the stop was requested because a part of the process has failed."""
        self._reading, self._writing = socket.socketpair()  # Windows cannot wait for a pipe.

    @property
    def is_set(self) -> bool:
        """Return whether a stop has been requested."""
        return self.reason != ""

    def set(self, reason: str = "stop") -> None:
        """Request a stop. It is safe to call this in a signal handler and from any thread.

        :param reason: A non-empty description of the request, for the log.
        """
        if not self.reason:
            self.asked_at = monotonic()
            self.reason = reason
            with suppress(OSError):  # It has been closed.
                self._writing.send(b"x")

    def fail(self, reason: str) -> None:
        """Request a stop because of an error, unless one has been requested already."""
        if not self.reason:
            self.is_error = True
        self.set(reason)

    def wait(self, seconds: float) -> bool:
        """Sleep until a stop is requested or the timeout has passed.

        :param seconds: The timeout.
        :returns: Whether a stop has been requested.
        """
        with selectors.DefaultSelector() as selector:
            selector.register(self._reading, selectors.EVENT_READ)
            return bool(selector.select(max(seconds, 0.0)))

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable when a stop is requested."""
        return self._reading.fileno()

    def close(self) -> None:
        """Close the sockets."""
        self._reading.close()
        self._writing.close()

    __del__ = close


@contextmanager
def stop_on_signals(before_exit: Callable[[], object] = lambda: None) -> Iterator[StopFlag]:
    """Yield a ``StopFlag`` that SIGTERM and SIGINT set. A later signal ends the process immediately.

    ``before_exit`` is called just before that. Only the main thread can handle signals, so in other
    threads no signal sets the ``StopFlag``.
    """
    stop = StopFlag()
    first = inf  # The time of the first signal.

    def handle(number: int, frame: object) -> None:
        nonlocal first  # The flag may also be set for other reasons, such as recycling.
        first = min(first, monotonic())
        if monotonic() > first + SAME_SIGNAL:
            before_exit()
            os._exit(EXIT_AT_ONCE)
        stop.set(signal.Signals(number).name)

    is_main = threading.current_thread() is threading.main_thread()
    handlers = dict.fromkeys(STOP_SIGNALS, handle) if is_main else {}
    with closing(stop), signal_handlers(handlers):
        yield stop


@contextmanager
def stop_with_parent(pid: int) -> Iterator[StopFlag]:
    """Yield a ``StopFlag`` that is set on SIGTERM or when the parent process ``pid`` ends.

    A second SIGTERM is ignored, because both the process manager and the parent may send one.
    SIGINT is ignored too: a terminal sends it to the whole process group, and the parent handles
    it. Call this function in the main thread.
    """
    stop = StopFlag()

    def watch() -> None:
        # On Windows, the parent may be a virtual environment's launcher, and its id never changes.
        if sys.platform != "win32" and os.getppid() != pid:
            stop.set("the end of its parent process")

    handlers = {
        signal.SIGTERM: lambda number, frame: stop.set("SIGTERM"),
        signal.SIGINT: lambda number, frame: None,  # A handler's programs would inherit SIG_IGN.
    }
    with closing(stop), signal_handlers(handlers), Ticker("outbox parent", watch, _PARENT_INTERVAL):
        yield stop


def kill_session(leader: int) -> None:
    """Kill the processes in the session that ``leader`` has started. If that is this process, it is last.

    Programs such as ``timeout`` move to a process group of their own. Only Linux can list those.
    """
    groups = set()
    for folder in Path("/proc").glob("[0-9]*"):
        pid = int(folder.name)
        with suppress(OSError):
            if os.getsid(pid) == leader:
                groups.add(os.getpgid(pid))
    for group in (*groups - {leader}, leader):
        with suppress(ProcessLookupError, PermissionError):  # macOS denies it for zombies.
            os.killpg(group, signal.SIGKILL)


#: Both ends of the pipe that ``kill_group_on_death()`` has opened.
_tripwire: list[int] = []


def kill_group_on_death() -> None:
    """Make Linux kill this process's group if this process ends without calling ``spare_group()``.

    That ends the programs of a worker that dies when its supervisor is already gone. Linux signals the
    owner of one end of a pipe when the other end is closed.
    """
    if sys.platform == "linux":
        import fcntl

        with suppress(OSError):  # Some sandboxes do not support it.
            _tripwire.extend(os.pipe())
            for end in _tripwire:
                fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpgrp())
                fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
                fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)


def spare_group() -> None:
    """Undo ``kill_group_on_death()``."""
    for end in _tripwire:
        import fcntl

        with suppress(OSError):
            fcntl.fcntl(end, fcntl.F_SETFL, 0)


def flush() -> None:
    """Send the buffered output, log records, Sentry events and OpenTelemetry data, and end process pools.

    Call this before ``os._exit()``. It does not run the ``atexit`` functions, because a forked process
    has inherited those of its parent, which may delete shared files. A step that hangs or fails does
    not hold up the others.
    """

    def attempt(module: str, step: Callable[[Any], object]) -> None:
        with suppress(Exception):  # Usually the library is not loaded or not configured.
            step(sys.modules[module])

    steps: dict[str, Callable[[Any], object]] = {
        "sys": _flush_streams,
        "logging": lambda _: logging.shutdown(),
        "sentry_sdk": lambda sentry: sentry.flush(FLUSH_TIMEOUT),
        "opentelemetry.trace": lambda api: api.get_tracer_provider().force_flush(),
        "opentelemetry._logs": lambda api: api.get_logger_provider().force_flush(),
        "opentelemetry.metrics": lambda api: api.get_meter_provider().force_flush(),
        "concurrent.futures.process": compat.shut_down_executors,
        "multiprocessing": _end_daemonic_children,
    }
    threads = [
        threading.Thread(target=attempt, args=(module, step), daemon=True)
        for module, step in steps.items()
    ]
    deadline = monotonic() + FLUSH_TIMEOUT
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - monotonic(), 0))


def _flush_streams(_module: Any) -> None:
    sys.stdout.flush()
    sys.stderr.flush()


def _end_daemonic_children(multiprocessing: Any) -> None:
    for child in multiprocessing.active_children():
        # The list includes children of the supervisor, which are in another session.
        with suppress(OSError):
            if child.daemon and os.getsid(child.pid) == os.getsid(0):
                child.terminate()


def flush_output() -> None:
    """Flush the standard streams and the log handlers."""
    for output in (*log_handlers(), sys.stdout, sys.stderr):
        with suppress(Exception):  # It may be closed, or None.
            output.flush()


def log_handlers() -> list[logging.Handler]:
    """Return the handlers of all loggers."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    return [handler for logger in loggers for handler in getattr(logger, "handlers", ())]


#: The handlers that each open ``signal_handlers()`` block has replaced, outermost first.
_replaced: list[dict[signal.Signals, Any]] = []
_forking = threading.local()


@contextmanager
def signal_handlers(handlers: Mapping[signal.Signals, Any]) -> Iterator[None]:
    """Use these signal handlers in the block. A process that is forked meanwhile does not inherit them."""
    previous = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    if previous:
        _replaced.append(previous)
    try:
        yield
    finally:
        if previous and _replaced:
            _restore(_replaced.pop())


def is_in_command() -> bool:
    """Return whether this process runs a command that handles the stop signals."""
    return bool(_replaced)


def _restore(handlers: Mapping[signal.Signals, Any]) -> None:
    for number, handler in handlers.items():
        signal.signal(number, signal.SIG_DFL if handler is None else handler)


def _before_fork() -> None:
    # Python discards a signal that reaches the child before _in_child() has run.
    if _replaced:
        _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    else:
        _forking.mask = None


def _after_fork() -> None:
    mask = getattr(_forking, "mask", None)
    if mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _in_child() -> None:
    while _tripwire:  # A copy would keep the pipe open.
        os.close(_tripwire.pop())
    while _replaced:
        _restore(_replaced.pop())
    _after_fork()


register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)


class StopAfter(StopFlag):
    """A ``StopFlag`` that is also set once its time is over."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._ends = monotonic() + seconds

    @property
    def is_set(self) -> bool:
        return super().is_set or monotonic() > self._ends
