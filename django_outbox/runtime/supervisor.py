"""The supervisor, which forks worker processes, replaces those that leave, and kills those that linger.

It runs no handler, has one thread and never connects to a database or a broker. A child therefore
inherits no held lock and no connection. It reads the deadlines of the handlers from shared memory, so it
can end a child that no longer reports.

It forks, because a forked process is ready at once and has the settings of a program that uses
``call_command()``. A forked process also answers each metrics scrape, because the multiprocess mode
of ``prometheus_client`` would need a writable folder and an environment variable.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from time import monotonic
from typing import Any, Final, Protocol

from django.core.management.base import CommandError
from django.db import connections

from django_outbox.conf import outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.runtime import limits
from django_outbox.runtime.board import Board, Flag
from django_outbox.runtime.child import Child
from django_outbox.runtime.stop import (
    FLUSH_TIMEOUT,
    STOP_SIGNALS,
    StopFlag,
    flush_output,
    kill_session,
)

logger = get_logger("django_outbox.consumers")

#: The longest wait, in seconds, before the supervisor looks for children that have ended.
_INTERVAL: Final = 0.1
#: The seconds before a child is replaced after its first crash.
FIRST_DELAY = 0.1
#: The seconds before a child is replaced after many crashes in a row.
LONGEST_DELAY = 10.0
#: A child that has run for this many seconds ends a series of crashes.
_STABLE_AFTER: Final = 10.0
#: How many children for each of ``--processes`` may finish their handlers beside their replacements
#: when they are recycled.
_MOST_RECYCLED: Final = 2
#: How many handlers may run outside the worker threads, for example in a relay.
_OTHER_HANDLERS: Final = 16


class Metrics(Protocol):
    """A port that serves the metrics of all children."""

    listener: socket.socket

    def snapshot(self) -> Any:
        """Return the metrics of the calling process as JSON data."""

    def update(self, pid: int, snapshot: Any) -> None:
        """Store the latest snapshot of a child."""

    def retire(self, pid: int) -> None:
        """Add the counts of a child that has ended to the totals."""

    def answer(self, connection: socket.socket) -> None:
        """Answer one HTTP request."""


@dataclass(slots=True)
class _Slot:
    """One of the ``--processes`` places, which a new child takes when the previous one leaves."""

    pid: int | None = None
    start_at: float = 0.0
    delay: float = 0.0


@dataclass(slots=True, eq=False)
class _Process:
    pid: int
    channel: socket.socket
    board: Board
    began: float
    unread: bytes = b""
    lingered: float = 0.0
    """For how many seconds it has kept running although it must end and has no healthy handler."""


class Supervisor:
    """Keeps a number of child processes running."""

    #: How many requests for metrics are answered at once.
    _MOST_SCRAPES = 4
    #: The seconds that one request for metrics may take.
    _SCRAPE_TIMEOUT = 30

    def __init__(
        self,
        processes: int,
        threads: int,
        work: Callable[[Child], object],
        metrics: Metrics | None = None,
        *,
        has_leases: bool,
    ) -> None:
        """Prepare to call ``work`` in each child. It must return soon after ``Child.stop`` is set.

        ``has_leases`` says that a child can keep its message beyond ``CONSUMER_TIMEOUT``.
        """
        settings = outbox_settings()
        self._threads = threads
        self._work = work
        self._metrics = metrics
        self.outboxes = 1
        """The number of outboxes that a child serves, each with that many threads."""
        self._has_leases = has_leases
        self._longest_call = settings.consumers.consumer_timeout.total_seconds()
        self._patience = (
            settings.shutdown_timeout.total_seconds() + 2 * limits.GRACE + FLUSH_TIMEOUT
        )
        # With this many, the leaving children run at least as many handlers as there are threads.
        self._most = processes * (1 + max(threads, _MOST_RECYCLED + 1))
        self._slots = [_Slot() for _ in range(processes)]
        self._children: dict[int, _Process] = {}
        self._scrapes: set[int] = set()
        self._error = ""
        self._is_full = False

    def run(self, stop: StopFlag) -> None:
        """Supervise until ``stop`` is set, and return when all children have finished their handlers.

        :raises CommandError: A child has found a mistake in the setup, which a restart cannot fix.
        """
        if signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN:  # The exit codes would be lost.
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        try:
            while not stop.is_set and not self._error:
                self._fill_slots(stop)
                self._unblock()
                self._attend(stop)
        finally:
            stop.set()
            for pid in (*self._children, *self._scrapes):
                os.kill(pid, signal.SIGTERM)
            while self._children or self._scrapes:
                self._attend(stop)
        if self._error:
            # With this cause, the command prints the error's line breaks instead of escaping them.
            raise CommandError(self._error) from ImproperlyConfiguredOutbox(self._error)

    def kill(self) -> None:
        """End all children and their programs at once."""
        for pid in (*self._children, *self._scrapes):
            _kill(pid)

    def _fill_slots(self, stop: StopFlag) -> None:
        was_full = self._is_full
        has_empty_slot = any(not slot.pid for slot in self._slots)
        self._is_full = has_empty_slot and len(self._children) >= self._most
        if self._is_full and not was_full:
            logger.warning(
                "No process is started until one of the %d existing ones has finished its handlers."
                " Run the long handlers in a command of their own, with --consumers or --tasks.",
                len(self._children),
                extra={"event": "process_limit_reached"},
            )
        for slot in self._slots:
            has_room = len(self._children) < self._most and not stop.is_set
            if slot.pid is None and monotonic() >= slot.start_at and has_room:
                try:
                    slot.pid = self._start()
                except OSError as error:  # The machine is out of memory or of processes.
                    self._back_off(slot, f"could not be started ({error.strerror})")

    def _start(self) -> int:
        occupied = [slot for slot in self._slots if slot.pid is not None]
        leaving = len(self._children) - len(occupied)
        ours, theirs = socket.socketpair()
        board = Board((self._threads + _OTHER_HANDLERS) * self.outboxes)
        snapshot = self._metrics.snapshot if self._metrics else None
        may_linger = leaving < _MOST_RECYCLED * len(self._slots)
        child = Child(theirs, board, snapshot, may_linger)

        def run() -> None:
            ours.close()
            child.run(self._work)

        with theirs:
            pid = self._fork(run)
        ours.setblocking(False)
        self._children[pid] = _Process(pid, ours, board, monotonic())
        logger.info("Started process %d.", pid, extra={"event": "process_started", "pid": pid})
        return pid

    def _fork(self, run: Callable[[], None]) -> int:
        """Start a process that calls ``run`` with SIGTERM and SIGINT blocked, and return its id."""
        connections.close_all()  # The project may have used them while it was imported.
        flush_output()  # Each child would write what is buffered again.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        try:
            pid = os.fork()
            if pid:
                return pid
            try:
                for child in self._children.values():
                    child.channel.close()
                if self._metrics:
                    self._metrics.listener.close()
                run()
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(1)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _unblock(self) -> None:
        """Make room for other work if every thread is in a handler that has outlasted ``CONSUMER_TIMEOUT``.

        If there is only one such handler, it continues beside a new process. Otherwise all are interrupted.
        """
        began_before = monotonic() - self._longest_call
        overdue: dict[_Process, int] = {}  # How many such handlers each child has.
        for child in self._children.values():
            if not child.board.values[Flag.MUST_END]:
                handlers = child.board.handlers()
                overdue[child] = sum(began < began_before and end == inf for began, end in handlers)
        working = [child for child in self._children.values() if self._slot_of(child)]
        if len(working) < len(self._slots) and len(self._children) < self._most:
            return
        if any(overdue.get(child, 0) < self._threads for child in working):
            return
        for child, number in overdue.items():
            if not number:
                continue
            if sum(overdue.values()) > 1:
                child.board.values[Flag.MUST_END] = 1
            elif self._has_leases and working:
                child.board.values[Flag.KEEPS_LEASES] = 1
            else:
                continue
            os.kill(child.pid, signal.SIGTERM)
            self._vacate(child, "a handler that runs for longer than CONSUMER_TIMEOUT")

    def _enforce(self, child: _Process, seconds: float) -> None:
        """Kill a child that must end, or has missed a time limit, soon after its last healthy handler."""
        now = monotonic()
        handlers = child.board.handlers()
        ends = [end if end < inf else began + self._longest_call for began, end in handlers]
        must_end = child.board.values[Flag.MUST_END] or any(end < now for _, end in handlers)
        if must_end and max(ends, default=0) < now:
            child.lingered += seconds
        else:
            child.lingered = 0
        if child.lingered > self._patience:
            child.lingered = -inf
            _kill(child.pid)
            logger.error(
                "Killed process %d, because it has not ended after an interruption.",
                child.pid,
                extra={"event": "process_killed", "pid": child.pid},
            )

    def _attend(self, stop: StopFlag) -> None:
        """Wait briefly, and then deal with the children's reports and exits, and with a scrape."""
        poll = select.poll()
        for child in self._children.values():
            if child.channel.fileno() >= 0:
                poll.register(child.channel, select.POLLIN)
        may_scrape = not stop.is_set and len(self._scrapes) < self._MOST_SCRAPES
        if self._metrics and may_scrape:
            poll.register(self._metrics.listener, select.POLLIN)
        began = monotonic()
        poll.poll(_INTERVAL * 1000)
        # If the whole machine was suspended meanwhile, the children have not had that time.
        waited = min(monotonic() - began, 2 * _INTERVAL)
        codes = _reap()
        for child in list(self._children.values()):
            self._read(child)
            if child.board.values[Flag.MUST_END]:
                self._vacate(child, "an interrupted handler")
            if child.pid in codes:
                self._bury(child, codes[child.pid], is_stopping=stop.is_set)
            else:
                self._enforce(child, waited)
        self._scrapes -= codes.keys()
        if self._metrics and may_scrape:
            self._answer_scrape(self._metrics)

    def _read(self, child: _Process) -> None:
        with suppress(OSError):  # There is nothing more to read.
            while data := child.channel.recv(1 << 16):
                child.unread += data
            child.channel.close()
        *lines, child.unread = child.unread.split(b"\n")
        for report in map(json.loads, lines):
            if self._metrics and "metrics" in report:
                self._metrics.update(child.pid, report["metrics"])
            self._error = self._error or report.get("error", "")
            if "leaving" in report:
                self._vacate(child, report["leaving"])

    def _vacate(self, child: _Process, reason: str) -> None:
        """Free the child's slot for a replacement, while the child finishes its handlers."""
        slot = self._slot_of(child)
        if slot:
            slot.pid = None
            slot.delay = 0.0
            logger.info(
                "Process %d takes no new work, because of %s.",
                child.pid,
                reason,
                extra={"event": "process_leaving", "pid": child.pid},
            )

    def _bury(self, child: _Process, code: int, *, is_stopping: bool) -> None:
        """Clean up after a child that has ended, and delay its replacement if it ended unexpectedly."""
        del self._children[child.pid]
        if code or child.board.values[Flag.MUST_END]:
            kill_session(child.pid)
        child.channel.close()
        if self._metrics:
            self._metrics.retire(child.pid)
        slot = self._slot_of(child)
        if slot is None or is_stopping or self._error:
            return
        slot.pid = None
        if monotonic() > child.began + _STABLE_AFTER:
            slot.delay = 0.0
        how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
        self._back_off(slot, f"with the id {child.pid} {how}")

    def _back_off(self, slot: _Slot, what: str) -> None:
        slot.delay = min(max(2 * slot.delay, FIRST_DELAY), LONGEST_DELAY)
        slot.start_at = monotonic() + slot.delay
        logger.error(
            "A worker process %s. Starting another in %.1f s.",
            what,
            slot.delay,
            extra={"event": "process_died"},
        )

    def _slot_of(self, child: _Process) -> _Slot | None:
        return next((slot for slot in self._slots if slot.pid == child.pid), None)

    def _answer_scrape(self, metrics: Metrics) -> None:
        """Answer a waiting request in a process of its own, because it reads the database."""

        def answer() -> None:
            for number in (signal.SIGALRM, signal.SIGTERM, signal.SIGINT):
                signal.signal(number, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, ())
            signal.alarm(self._SCRAPE_TIMEOUT)  # SIGALRM ends this process if the scrape hangs.
            metrics.answer(connection)
            os._exit(0)

        with suppress(OSError):  # Usually, no request is waiting.
            connection, _ = metrics.listener.accept()
            with connection:
                self._scrapes.add(self._fork(answer))


def _kill(pid: int) -> None:
    with suppress(ProcessLookupError):  # A signal handler may run just after it was reaped.
        os.kill(pid, signal.SIGKILL)  # A new child does not have its session yet.
    kill_session(pid)


def _reap() -> dict[int, int]:
    """Return the exit code of each child that has ended, which is negative after a signal.

    As process 1 of a container, the supervisor also inherits every process whose parent has ended.
    """
    codes = {}
    with suppress(ChildProcessError):
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                break
            codes[pid] = os.waitstatus_to_exitcode(status)
    return codes
