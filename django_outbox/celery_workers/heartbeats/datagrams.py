"""The socket through which a pool's processes report to the worker's main process."""

from __future__ import annotations

import socket
from typing import Final

from django_outbox.logs.text import SHOWN_ERROR_LENGTH, shortened

DATAGRAM_BYTES: Final = 8192


def fitting_error(text: str) -> str:
    """Shorten an error so that its datagram fits, even if JSON escapes every character."""
    return shortened(text, SHOWN_ERROR_LENGTH if text.isascii() and text.isprintable() else 200)


def datagram_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected datagram sockets. Windows has them only for UDP."""
    if hasattr(socket, "AF_UNIX"):
        return socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    reading, writing = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
    reading.bind(("127.0.0.1", 0))
    writing.connect(reading.getsockname())
    reading.connect(writing.getsockname())
    return reading, writing
