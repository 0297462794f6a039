"""Every use of an undocumented part of pika.

Each use has a canary test in tests/unit/test_pika_compat.py, which fails when pika changes.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final

from pika import spec
from pika.adapters.select_connection import IOLoop
from pika.adapters.utils.nbio_interface import (
    AbstractIOReference,
    AbstractStreamProtocol,
    AbstractStreamTransport,
)
from pika.adapters.utils.selector_ioloop_adapter import SelectorIOServicesAdapter

from django_outbox.brokers.rabbitmq.frames import DeliveryReader, RawDelivery
from django_outbox.foundation.background.agenda import Track, agenda


def on_close_ok(connection: Any, callback: Callable[[], object]) -> None:
    """Call ``callback`` when the broker answers with ``Connection.CloseOk``.

    Use this when you write the ``Connection.Close`` frame yourself instead of calling pika's
    ``close()``.
    """
    connection.callbacks.add(0, spec.Connection.CloseOk, lambda *_: callback())


def bytes_received(connection: Any) -> int:
    """Return how many bytes the connection has received."""
    count: int = connection.bytes_received
    return count


def wrapped_errors(error: BaseException) -> list[BaseException]:
    """Return the errors that one of pika's errors wraps, the most relevant first."""
    # The connection workflow keeps its causes in attributes, and other errors keep them in their arguments.
    tried = getattr(error, "exceptions", ())
    found = (getattr(error, "exception", None), *reversed(tried), *error.args)
    return [each for each in found if isinstance(each, BaseException)]


def is_connect_timeout(error: BaseException) -> bool:
    """Return whether the error is a timeout of pika's connector. These have no common base class."""
    return "Timeout" in type(error).__name__


# The classes below sit between pika's connection and its plain or TLS transport. They exist because
# pika makes one system call per frame (three for a small message), and drops the connection when it
# cannot parse a header. The cost is our own framing code, and pika's unstable custom_ioloop interface.

#: Writes are kept small, because pika's transport copies the remainder after each partial send.
_PIECE_BYTES: Final = 64 * 1024


class IOServices(SelectorIOServicesAdapter):
    """pika's I/O services, extended so that all data of a connection passes through a ``_Stream``.

    The stream combines small writes and decodes received messages itself, which is faster than
    pika.
    """

    def __init__(self, loop: IOLoop, on_delivery: Callable[[RawDelivery], object] | None) -> None:
        super().__init__(loop)
        self.stream: _Stream | None = None
        """The ``_Stream`` adapter of the most recent connection, or None before the first
        connection.
        """
        self._on_delivery = on_delivery

    def getaddrinfo(self, host: str, port: int, on_done: Any, *_: int, **options: int) -> Any:
        """Look up an address in a job, because a fork would not wait for pika's own thread."""

        def look_up() -> None:
            try:
                found: object = socket.getaddrinfo(host, port, type=options["socktype"])
            except Exception as error:
                found = error
            self.add_callback_threadsafe(lambda: None if handle.cancelled() else on_done(found))

        handle = Future[None]()
        agenda.plan(look_up, track=Track("addresses", handle, is_urgent=True))
        return handle

    def create_streaming_connection(
        self,
        protocol_factory: Callable[[], AbstractStreamProtocol],
        sock: socket.socket,
        on_done: Callable[[Any], None],
        ssl_context: ssl.SSLContext | None = None,
        server_hostname: str | None = None,
    ) -> AbstractIOReference:
        """Create a connection as pika does, but through a ``_Stream``.

        On success, ``on_done`` receives (transport, protocol).
        """

        def make_stream() -> _Stream:
            reader = DeliveryReader(self._on_delivery) if self._on_delivery else None
            self.stream = _Stream(protocol_factory(), reader, self)
            return self.stream

        def done(result: Any) -> None:
            on_done((result[0], result[1].protocol) if isinstance(result, tuple) else result)

        return super().create_streaming_connection(
            make_stream, sock, done, ssl_context, server_hostname
        )


class _Stream(AbstractStreamProtocol, AbstractStreamTransport):
    """An adapter that sits between pika's connection and pika's transport.

    It combines all writes from one event loop iteration, and extracts message deliveries from the
    received data before pika parses it.
    """

    def __init__(
        self, protocol: AbstractStreamProtocol, reader: DeliveryReader | None, io: IOServices
    ) -> None:
        self.protocol = protocol
        self._reader = reader
        self._io = io
        self._transport: AbstractStreamTransport | None = None
        self._gathered: list[bytes] = []
        self._size = 0
        self._cut: ConnectionAbortedError | None = None

    def connection_made(self, transport: AbstractStreamTransport) -> None:
        self._transport = transport
        self.protocol.connection_made(self)

    def data_received(self, data: bytes) -> None:
        self.protocol.data_received(self._reader(data) if self._reader else data)

    def eof_received(self) -> bool | None:
        keep: bool | None = self.protocol.eof_received()
        return keep

    def connection_lost(self, error: BaseException | None) -> None:
        self._transport = None
        # If the error is None, pika assumes that it closed the connection itself and asserts that
        # it knows why.
        self.protocol.connection_lost(error or self._cut)

    def write(self, data: bytes) -> None:
        if not self._gathered:
            self._io.call_later(0, self._flush)
        self._gathered.append(data)
        self._size += len(data)
        if self._size >= _PIECE_BYTES:
            self._flush()

    def _flush(self) -> None:
        if self._gathered:
            piece = b"".join(self._gathered)
            self._gathered.clear()
            self._size = 0
            if self._transport:
                self._transport.write(piece)

    def get_write_buffer_size(self) -> int:
        waiting: int = self._transport.get_write_buffer_size() if self._transport else 0
        return self._size + waiting

    def get_protocol(self) -> AbstractStreamProtocol:
        return self.protocol

    def cut(self) -> None:
        """Abort the connection, and report it to pika as a lost connection."""
        self._cut = ConnectionAbortedError("cut by this process")
        self.abort()

    def abort(self) -> None:
        self._gathered.clear()
        self._size = 0
        if self._transport:
            self._transport.abort()
