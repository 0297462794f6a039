"""The supervisor, which forks worker processes and replaces those that end.

It runs no handler, has one thread and never connects to a database or a broker. A child therefore
inherits no held lock and no connection.
"""

from __future__ import annotations

import json
import logging
import os
import select
import signal
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, Final, Protocol

from django.core.management.base import CommandError

from django_outbox.runtime.child import Parent, fork
from django_outbox.runtime.stop import Stop

logger = logging.getLogger("django_outbox.consumers")

#: The longest wait, in seconds, before the supervisor looks for children that have ended.
_INTERVAL: Final = 0.1
#: The seconds before a child is replaced after the first crash, and after many in a row.
FIRST_DELAY, LONGEST_DELAY = 0.1, 10.0
#: A child that has run for this many seconds ends a series of crashes.
_STABLE_AFTER: Final = 10.0
#: How many children for each of ``--processes`` may finish their handlers beside their replacements.
_MOST_LEAVING: Final = 2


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


@dataclass(slots=True)
class _Child:
    pid: int
    channel: socket.socket
    began: float
    unread: bytes = b""


class Supervisor:
    """Keeps a number of child processes running."""

    #: How many requests for metrics are answered at once, and the seconds that each may take.
    _MOST_SCRAPES, _SCRAPE_TIMEOUT = 4, 30

    def __init__(
        self, processes: int, work: Callable[[Parent], object], metrics: Metrics | None = None
    ) -> None:
        """Prepare to call ``work`` in each child. It must return soon after ``Parent.stop`` is set."""
        self._work, self._metrics = work, metrics
        self._slots = [_Slot() for _ in range(processes)]
        self._children: dict[int, _Child] = {}
        self._scrapes: set[int] = set()
        self._error = ""

    def run(self, stop: Stop) -> None:
        """Supervise until ``stop`` is set, and return when all children have finished their handlers.

        :raises CommandError: A child has found a mistake in the setup, which a restart cannot fix.
        """
        try:
            while not stop.is_set and not self._error:
                self._fill_slots(stop)
                self._attend(stop)
        finally:
            stop.set()
            self._signal(signal.SIGTERM)
            while self._children or self._scrapes:
                self._attend(stop)
        if self._error:
            raise CommandError(self._error)

    def kill(self) -> None:
        """End all children at once."""
        self._signal(signal.SIGKILL)

    def _signal(self, number: int) -> None:
        for pid in (*self._children, *self._scrapes):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def _fill_slots(self, stop: Stop) -> None:
        for slot in self._slots:
            if slot.pid is None and monotonic() >= slot.start_at and not stop.is_set:
                try:
                    slot.pid = self._start()
                except OSError as error:  # The machine is out of memory or of processes.
                    self._back_off(slot, f"could not be started ({error.strerror})")

    def _start(self) -> int:
        leaving = len(self._children) - sum(each.pid is not None for each in self._slots)
        ours, theirs = socket.socketpair()
        parent = partial(
            Parent,
            os.getpid(),
            theirs,
            replaces_at_once=leaving < _MOST_LEAVING * len(self._slots),
            snapshot=self._metrics.snapshot if self._metrics else None,
        )

        def run() -> int:
            ours.close()
            self._close_inherited()
            return parent().run(self._work)

        with theirs:
            pid = fork(run)
        ours.setblocking(False)
        self._children[pid] = _Child(pid, ours, monotonic())
        logger.info("Started process %d.", pid, extra={"event": "process_started", "pid": pid})
        return pid

    def _close_inherited(self) -> None:
        for child in self._children.values():
            child.channel.close()
        if self._metrics:
            self._metrics.listener.close()

    def _attend(self, stop: Stop) -> None:
        """Wait briefly, and then deal with the children's reports and exits, and with a scrape."""
        poll = select.poll()
        for child in self._children.values():
            if child.channel.fileno() >= 0:
                poll.register(child.channel, select.POLLIN)
        may_scrape = not stop.is_set and len(self._scrapes) < self._MOST_SCRAPES
        if self._metrics and may_scrape:
            poll.register(self._metrics.listener, select.POLLIN)
        poll.poll(_INTERVAL * 1000)
        for child in list(self._children.values()):
            code = _exit_code(child.pid)
            self._read(child)
            if code is not None:
                self._bury(child, code, is_stopping=stop.is_set)
        self._scrapes = {pid for pid in self._scrapes if _exit_code(pid) is None}
        if self._metrics and may_scrape:
            self._answer_scrape(self._metrics)

    def _read(self, child: _Child) -> None:
        with suppress(OSError):  # There is nothing more to read.
            while data := child.channel.recv(1 << 16):
                child.unread += data
            child.channel.close()
        *lines, child.unread = child.unread.split(b"\n")
        for report in map(json.loads, lines):
            if self._metrics and "metrics" in report:
                self._metrics.update(child.pid, report["metrics"])
            self._error = self._error or report.get("error", "")
            if "leaving" in report and (slot := self._slot_of(child)):
                slot.pid, slot.delay = None, 0.0
                logger.info(
                    "Process %d takes no new work, because of %s.",
                    child.pid,
                    report["leaving"],
                    extra={"event": "process_leaving", "pid": child.pid},
                )

    def _bury(self, child: _Child, code: int, *, is_stopping: bool) -> None:
        del self._children[child.pid]
        child.channel.close()
        if self._metrics:
            self._metrics.retire(child.pid)
        if (slot := self._slot_of(child)) is None or is_stopping or self._error:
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

    def _slot_of(self, child: _Child) -> _Slot | None:
        return next((each for each in self._slots if each.pid == child.pid), None)

    def _answer_scrape(self, metrics: Metrics) -> None:
        """Answer a waiting request in a process of its own, because it reads the database."""

        def answer() -> int:
            self._close_inherited()
            for number in (signal.SIGALRM, signal.SIGTERM, signal.SIGINT):
                signal.signal(number, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, ())
            signal.alarm(self._SCRAPE_TIMEOUT)
            metrics.answer(connection)
            return 0

        with suppress(OSError):  # Usually, no request is waiting.
            connection, _ = metrics.listener.accept()
            with connection:
                self._scrapes.add(fork(answer))


def _exit_code(pid: int) -> int | None:
    """Return a child's exit code, which is negative after a signal, or None if it is still running."""
    ended, status = os.waitpid(pid, os.WNOHANG)
    return os.waitstatus_to_exitcode(status) if ended else None
