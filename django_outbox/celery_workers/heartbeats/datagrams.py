"""The socket through which a worker's pool reports to the heartbeat in its main process."""

from __future__ import annotations

import json
import socket
from contextlib import suppress
from typing import Final

from django_outbox.foundation.logs.text import SHOWN_ERROR_LENGTH, shortened

DATAGRAM_BYTES: Final = 8192
#: The socket to the worker's main process, or None outside a worker.
_to_worker: socket.socket | None = None


def report(kind: str, *arguments: object) -> None:
    """Call the main process's receiver for this kind. If the socket's buffer is full, the report is lost."""
    if _to_worker is not None:
        with suppress(OSError):
            _to_worker.send(json.dumps([kind, arguments], default=str).encode())


def report_to(writing: socket.socket) -> None:
    """Send this process's reports through this socket."""
    global _to_worker
    _to_worker = writing
    writing.setblocking(False)


def datagram_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected datagram sockets. Windows has them only for UDP."""
    if hasattr(socket, "AF_UNIX"):
        return socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    reading = socket.socket(type=socket.SOCK_DGRAM)
    writing = socket.socket(type=socket.SOCK_DGRAM)
    reading.bind(("127.0.0.1", 0))
    writing.connect(reading.getsockname())
    reading.connect(writing.getsockname())
    return reading, writing


def fitting_error(text: str) -> str:
    """Shorten an error so that its datagram fits, even if JSON escapes every character."""
    if text.isascii() and text.isprintable():
        return shortened(text, SHOWN_ERROR_LENGTH)
    return shortened(text, 200)
