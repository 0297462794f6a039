"""A worker process's side of the supervisor: how it is forked, what it reports, and how it ends."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from time import sleep
from typing import Any, Final

from django.core.management.base import CommandError
from django.db import connections

from django_outbox.conf import outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.runtime.stop import STOP_SIGNALS, Stop, signal_handlers

#: The seconds between two reports to the supervisor.
_INTERVAL: Final = 0.5


def fork(run: Callable[[], int]) -> int:
    """Start a process that calls ``run`` and exits with the code that it returns. Return its id.

    SIGTERM and SIGINT are blocked in the new process, until it has handlers for them.
    """
    connections.close_all()  # The project may have used them while it was imported.
    _flush()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        if pid := os.fork():
            return pid
        code = 1
        try:
            code = run()
        except BaseException:
            traceback.print_exc()
        finally:
            _flush()
            os._exit(code)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # It may be closed, or None.
            stream.flush()


class Parent:
    """The supervisor, as a worker process sees it."""

    def __init__(
        self,
        pid: int,
        channel: socket.socket,
        *,
        replaces_at_once: bool,
        snapshot: Callable[[], Any] | None,
    ) -> None:
        self.stop = Stop()
        """Set when this process must take no new work. The supervisor then starts the next one."""
        self.replaces_at_once = replaces_at_once
        """Whether this process may take its time to finish its handlers, beside its replacement.

        It is False if many processes are already doing that.
        """
        self._pid, self._channel, self._snapshot = pid, channel, snapshot
        self._sending = threading.Lock()
        self._has_left = False

    def run(self, work: Callable[[Parent], object]) -> int:
        """Call ``work`` while a thread reports to the supervisor, and return the exit code."""
        handlers = {
            # A second SIGTERM changes nothing, because the process manager may send one too.
            signal.SIGTERM: lambda number, frame: self.stop.set("SIGTERM"),
            # A terminal sends this to all processes, and the supervisor acts on it. Programs that a
            # handler starts would inherit SIG_IGN.
            signal.SIGINT: lambda number, frame: None,
        }
        with signal_handlers(handlers):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
            threading.Thread(target=self._watch, name="outbox supervisor", daemon=True).start()
            try:
                work(self)
            except CommandError as error:
                if isinstance(error.__cause__, ImproperlyConfiguredOutbox):
                    self._send(error=str(error))
                else:
                    sys.stderr.write(f"CommandError: {error}\n")
                return error.returncode
            finally:
                self._report()
                connections.close_all()
                signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        return 0

    def _watch(self) -> None:
        while os.getppid() == self._pid:
            self._report()
            if self.stop.is_set:
                sleep(_INTERVAL)
            else:
                self.stop.wait(_INTERVAL)
        self.stop.set("the end of its supervisor")
        # Nobody is left who would kill this process if a handler does not return.
        sleep(outbox_settings().shutdown_timeout.total_seconds())
        os._exit(1)

    def _report(self) -> None:
        # After an error, the process is replaced when it has ended, and with a delay.
        if self.stop.is_set and not self.stop.is_error and not self._has_left:
            self._has_left = True
            self._send(leaving=self.stop.reason)
        if self._snapshot:
            with suppress(Exception):  # A collector of the project has failed.
                self._send(metrics=self._snapshot())

    def _send(self, **report: Any) -> None:
        with self._sending, suppress(OSError):  # The supervisor has ended.
            self._channel.sendall(json.dumps(report).encode() + b"\n")
