"""The heartbeat of a Celery worker, and the socket through which its pool reports to it.

The main process writes it, because it holds the connection to the broker and outlives the pool's processes.
"""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final

from celery import bootsteps
from celery.worker.components import Pool

from django_outbox.background.agenda import agenda
from django_outbox.brokers.celery.spawning import inherit
from django_outbox.consumers.activity import Activity
from django_outbox.consumers.heartbeat import heartbeat
from django_outbox.logs.text import SHOWN_ERROR_LENGTH, shortened
from django_outbox.runtime.ticker import call_logged

DATAGRAM_BYTES: Final = 8192
#: The socket to the worker's main process, or None outside a worker.
_to_worker: socket.socket | None = None


def report(kind: str, *arguments: object) -> None:
    """Call the main process's receiver for this kind. If the socket's buffer is full, the report is lost."""
    if _to_worker is not None:
        with suppress(OSError):
            _to_worker.send(json.dumps([kind, arguments], default=str).encode())


def _report_to(writing: socket.socket) -> None:
    global _to_worker
    _to_worker = writing
    writing.setblocking(False)


class WritesHeartbeats(bootsteps.StartStopStep):
    """A Celery bootstep that writes the activities which other steps add to ``worker.outbox_heartbeats``."""

    requires = (Pool,)  # Celery resolves no path in a step that it finds only through another.

    def create(self, worker: Any) -> None:
        """Open the socket before the pool starts, so that its processes inherit it."""
        worker.outbox_heartbeats = self
        self.receivers: dict[str, Callable[..., object]] = {}
        self.until_stop = ExitStack()
        self._beating: dict[Activity, ExitStack] = {}
        self._is_connected, self._lock = False, threading.Lock()
        self._reading, self._writing = datagram_pair()
        self._reading.settimeout(None)  # The project may have set a default timeout.
        self._thread = threading.Thread(target=self._read, name="outbox reports", daemon=True)
        inherit(_report_to, self._writing)

    def start(self, worker: Any) -> None:
        self._thread.start()

    def stop(self, worker: Any) -> None:
        with self._writing, suppress(OSError, RuntimeError):  # It may not have started.
            self._writing.send(b"null")
            self._thread.join(1)
        self.until_stop.close()
        for each in list(self._beating):
            self.remove(each)

    def terminate(self, worker: Any) -> None:
        self.stop(worker)

    def add(self, activity: Activity) -> None:
        """Include the activity in the heartbeat of the outbox that is being served."""
        with self._lock:
            activity.set_connected(self._is_connected)
            self._beating.setdefault(activity, ExitStack()).enter_context(heartbeat(activity))

    def remove(self, activity: Activity) -> None:
        """Write the activity for the last time."""
        self._beating.pop(activity).close()

    def set_connected(self, is_connected: bool) -> None:
        """Note whether the worker is connected to its broker."""
        with self._lock:
            self._is_connected = is_connected
            for each in list(self._beating):
                each.set_connected(is_connected)

    def _read(self) -> None:
        with self._reading:
            while received := json.loads(self._reading.recv(DATAGRAM_BYTES)):
                kind, arguments = received
                with agenda.working():
                    call_logged(kind, partial(self.receivers[kind], *arguments))


def datagram_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected datagram sockets. Windows has them only for UDP."""
    if hasattr(socket, "AF_UNIX"):
        return socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    reading, writing = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
    reading.bind(("127.0.0.1", 0))
    writing.connect(reading.getsockname())
    reading.connect(writing.getsockname())
    return reading, writing


def fitting_error(text: str) -> str:
    """Shorten an error so that its datagram fits, even if JSON escapes every character."""
    return shortened(text, SHOWN_ERROR_LENGTH if text.isascii() and text.isprintable() else 200)
