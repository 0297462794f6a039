"""A worker process's side of the supervisor: what it reports, and how it ends."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from math import inf
from time import monotonic
from typing import Any, Final

from django.core.management.base import CommandError
from django.db import connections

from django_outbox.conf import outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.runtime.board import Board
from django_outbox.runtime.limits import process
from django_outbox.runtime.stop import STOP_SIGNALS, StopFlag, kill_group_on_death, stop_with_parent
from django_outbox.runtime.ticker import Ticker

#: The seconds between two reports of the state, and between two of the metrics.
_INTERVAL: Final = 0.1
_METRICS_INTERVAL: Final = 0.5


@dataclass(slots=True)
class Child:
    """The state of a worker process, which is used inside that process."""

    channel: socket.socket
    board: Board
    snapshot: Callable[[], Any] | None
    may_linger: bool
    """Whether it may finish its handlers beside its replacement when it is recycled.

    It is False if many processes are already doing that.
    """
    stop: StopFlag = field(init=False)
    """Set when this process must take no new work. The supervisor then starts the next one."""
    _sending: threading.Lock = field(default_factory=threading.Lock)
    _has_left: bool = False
    _ends_at: float = inf

    def run(self, work: Callable[[Child], object]) -> None:
        """Call ``work`` while other threads report to the supervisor, and then end the process."""
        # The supervisor can then kill the programs that handlers start. In a mere process group, a
        # program or a debugger that reads the terminal would be suspended.
        os.setsid()
        kill_group_on_death()
        process.board = self.board
        metrics = Ticker("outbox metrics", self._send_metrics, _METRICS_INTERVAL, timeout=1)
        with (
            stop_with_parent(self.board.supervisor) as self.stop,
            Ticker("outbox supervisor", self._report, _INTERVAL),
        ):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
            code = 1
            try:
                with metrics if self.snapshot else nullcontext():
                    work(self)
                code = 0
            except CommandError as error:
                code = error.returncode
                if isinstance(error.__cause__, ImproperlyConfiguredOutbox):
                    self._send(error=str(error))
                else:
                    sys.stderr.write(f"CommandError: {error}\n")
            except BaseException:
                traceback.print_exc()
            finally:
                self._report()
                self._send_metrics()
                connections.close_all()
                process.exit(code)

    def _report(self) -> None:
        # After an error, the process is replaced when it has ended, and with a delay.
        if self.stop.is_set and not self.stop.is_error and not self._has_left:
            self._has_left = True
            self._send(leaving=self.stop.reason)
        # Nobody else would end a handler that does not return.
        if os.getppid() != self.board.supervisor:
            timeout = outbox_settings().shutdown_timeout.total_seconds()
            self._ends_at = min(self._ends_at, monotonic() + timeout)
            if monotonic() > self._ends_at:
                process.exit(1)

    def _send_metrics(self) -> None:
        if self.snapshot:
            with suppress(Exception):  # A collector of the project has failed.
                self._send(metrics=self.snapshot())

    def _send(self, **report: Any) -> None:
        with self._sending, suppress(OSError):  # The supervisor has ended.
            self.channel.sendall(json.dumps(report).encode() + b"\n")
