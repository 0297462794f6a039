"""Read the status line of an answer before the HTTP parser sees it.

aiohttp reports no status if anything that arrives with it is malformed, such as a long header or a
miscounted body. The receiver has processed the event all the same, and must not get it again.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import Final, cast

_VERSION: Final = b"HTTP/1."
#: Any number of interim answers, such as 103 Early Hints, and then the final status.
_STATUS: Final = re.compile(
    rb"\s*+(?:HTTP/1\.\d +1\d\d[^\n]*+\n(?:[^\r\n][^\n]*+\n)*\r?\n)*HTTP/1\.\d +([2-9]\d\d)\s"
)
#: The search for a status line ends after this many bytes.
_MOST_BYTES: Final = 16 * 1024


class StatusLineReader(asyncio.Protocol):
    """Passes everything on to a connection's own protocol, and reports the status of each answer."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        self._report: Callable[[int], None] | None = None
        self._received = b""
        self._skips_leftovers = False

    @classmethod
    def watch(cls, transport: asyncio.BaseTransport, report: Callable[[int], None]) -> None:
        """Call ``report`` with the status of the next answer on this connection."""
        reader = transport.get_protocol()
        if isinstance(reader, cls):
            # The surplus of the previous answer's body may still arrive, and would spoil this answer.
            reader._skips_leftovers = True
        else:
            reader = cls(cast("asyncio.Protocol", reader))
            transport.set_protocol(reader)
        reader._report, reader._received = report, b""

    def data_received(self, data: bytes) -> None:
        if self._report is not None:
            self._received += data
            if self._skips_leftovers:
                if (start := self._received.find(_VERSION)) < 0:
                    self._received = self._received[-len(_VERSION) :]
                    return
                data = self._received = self._received[start:]
                self._skips_leftovers = False
            if found := _STATUS.match(self._received):
                self._report(int(found[1]))
            if found or len(self._received) > _MOST_BYTES:
                self._report, self._received = None, b""
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()
