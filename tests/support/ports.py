"""Ports for servers that a test starts itself."""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import cycle, islice

#: The system gives higher ports to outgoing connections, which could take one before its server starts.
_BLOCKS = range(20_000, 31_000, 250)


def free_port() -> int:
    """Return an unused port that no other test process will choose, even while its server is down."""
    for port in islice(_own_ports(), _BLOCKS.step):
        with socket.socket() as sock, suppress(OSError):
            sock.bind(("127.0.0.1", port))
            return port
    raise OSError("All ports of this test process are in use.")


@cache
def _own_ports() -> Iterator[int]:
    """Reserve a block of ports, by holding its first port until this process ends."""
    for first in random.Random().sample(_BLOCKS, len(_BLOCKS)):
        with socket.socket() as sock, suppress(OSError):
            sock.bind(("127.0.0.1", first))
            sock.detach()
            return cycle(range(first + 1, first + _BLOCKS.step))
    raise OSError("Other test processes have reserved all ports.")


def listens(port: int, host: str = "127.0.0.1") -> bool:
    """Whether somebody takes connections there."""
    try:
        with socket.create_connection((host, port), timeout=2):
            return True
    except OSError:
        return False
