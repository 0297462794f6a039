"""One connection to RabbitMQ: connected, served and closed by an I/O thread of its own, once.

Publishing, receiving and declaring are subclasses. The thread serves heartbeats while nothing is sent and
while a handler is at work. Every step has a time-out, and at the end ``on_closed`` is called, whatever happened.
"""

from __future__ import annotations

import logging
import re
import socket
import ssl
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import pika
from pika import exceptions, frame, spec
from pika.adapters.select_connection import IOLoop

from django_outbox.logs import Traceback, class_name
from django_outbox.publishers.base import Outcome
from django_outbox.rabbitmq import compat
from django_outbox.rabbitmq.frames import RawDelivery
from django_outbox.rabbitmq.options import ConnectionOptions, host_and_port

logger = logging.getLogger("django_outbox.brokers.rabbitmq")

#: Seconds for a goodbye in good order; then the connection is cut.
CLOSE_TIMEOUT: Final = 3.0
#: Seconds in which pika tells of a connection that was cut; then the thread ends without it.
_CUT_TIMEOUT: Final = 1.0
#: Codes that close a connection over what was sent on it (AMQP 0-9-1, 1.1), not for the broker's sake.
_FAULTS: Final = frozenset({501, 502, 503, 504, 505, 540, 541})
_GOODBYE: Final = frame.Method(0, spec.Connection.Close(200, "Normal shutdown", 0, 0)).marshal()


@dataclass(frozen=True, slots=True)
class CloseReason:
    """Why a connection or a channel was closed, or a batch of messages given up."""

    text: str
    """Holds neither a password nor a value of a message."""
    outcome: Outcome = Outcome.BROKER_DOWN
    """What it means to messages that the broker has not confirmed. REJECTED: it refused one of them."""
    code: int = 0
    """AMQP's reply code, where the broker closed it over what was sent."""


def refusal(error: exceptions.ConnectionClosed | exceptions.ChannelClosed) -> CloseReason:
    """The broker's own words, code and text, for closing something over what was sent."""
    text = f"{error.reply_code} {error.reply_text}"[:_MAX_REPLY]
    return CloseReason(text, Outcome.REJECTED, error.reply_code)


CLOSED_HERE: Final = CloseReason("closed by this process", Outcome.NOT_SENT)


class Connection:
    """One connection and its I/O thread. Connects as soon as it is made.

    A subclass sets its own attributes before it calls this ``__init__``. Its methods ``on_…`` are called in
    the I/O thread, and so is what it hands to ``call`` and to ``loop``.
    """

    def __init__(
        self,
        options: ConnectionOptions,
        name: str,
        on_delivery: Callable[[RawDelivery], object] | None = None,
    ) -> None:
        self._untried: deque[pika.ConnectionParameters] = deque()
        self.close_reason: CloseReason | None = None
        """None while the connection lives. It is not opened again: make a new one."""
        self.loop = IOLoop()
        self.pika: Any = None
        """The ``pika.SelectConnection`` to the address that is tried or in use."""
        self._timeout = options.connect_timeout
        self._io = compat.IOServices(self.loop, on_delivery)
        self._lock = threading.Lock()  # guards the calls and the close reason
        self._calls: deque[Callable[[], object]] = deque()
        self._was_opened = False
        self._reason: CloseReason | None = None
        """Why the thread is to end. The first reason counts, before what pika says of its consequences."""
        self._thread = threading.Thread(
            target=self._run, args=(options, name), name=f"outbox {name}", daemon=True
        )
        self._thread.start()

    @property
    def is_closed(self) -> bool:
        """Whether a new connection is needed."""
        return self.close_reason is not None

    def call(self, function: Callable[[], object]) -> None:
        """Have the I/O thread call the function as soon as the connection is open.

        Where the connection is closed, or closes before that, the function finds a ``close_reason``.
        """
        with self._lock:
            if self.close_reason is None:
                self._calls.append(function)
                self.loop.add_callback_threadsafe(self._make_calls)
                return
        function()

    def close(self, *, wait: bool = True) -> None:
        """Say goodbye and end. At most a few seconds; ``wait=False``: leave it to the thread."""
        with self._lock:
            if self.close_reason is None:
                self.loop.add_callback_threadsafe(self._say_goodbye)
        if wait and threading.current_thread() is not self._thread:
            self._thread.join(2 * CLOSE_TIMEOUT)

    # From here on: in the I/O thread only.

    def on_open(self) -> None:
        """The connection can be used."""

    def on_closed(self, reason: CloseReason) -> None:
        """Nothing more will come."""

    @property
    def backlog(self) -> int:
        """Bytes that wait for the socket to take them."""
        return self._io.stream.get_write_buffer_size() if self._io.stream else 0

    def write(self, frames: bytes) -> None:
        """Send whole frames, past pika, with what else is written in this turn of the loop."""
        if self._io.stream:
            self._io.stream.write(frames)

    def cut(self, reason: CloseReason) -> None:
        """Close at once, without goodbye."""
        self._reason = self._reason or reason
        self.loop.call_later(_CUT_TIMEOUT, self.loop.stop)
        if self._io.stream:
            self._io.stream.cut()

    def _run(self, options: ConnectionOptions, name: str) -> None:
        try:
            try:
                self._untried += options.parameters(name)
            except OSError as error:  # they are read for each connection, and may be being replaced
                self._reason = CloseReason(f"the TLS files cannot be used: {type(error).__name__}")
                return
            # pika has its own timers for each step except the name look-up.
            self.loop.call_later(self._timeout + 0.5, self._give_up_connecting)
            self._connect()
            self.loop.start()
        except Exception as error:
            logger.error(
                "The I/O thread of a RabbitMQ connection failed: %s.\n%s",
                class_name(error),
                Traceback(error),
                extra={"event": "unforeseen", "error": class_name(error)},
            )
            self._end(CloseReason(f"the I/O thread failed: {type(error).__name__}"))
        finally:
            self._finish(self._reason or CloseReason("the connection ended"))

    def _finish(self, reason: CloseReason) -> None:
        with self._lock:
            self.close_reason = reason
        if self._was_opened:  # else whoever asked for it says why there is none, once in an outage
            logger.info(
                "The connection to RabbitMQ ended: %s",
                reason.text,
                extra={"event": "connection_ended", "reason": reason.text},
            )
        try:
            self.on_closed(reason)
        finally:
            self._make_calls()
            self.loop.close()

    def _end(self, reason: CloseReason) -> None:
        self._reason = self._reason or reason
        self.loop.stop()

    def _make_calls(self) -> None:
        while self._calls and (self._was_opened or self.close_reason):
            self._calls.popleft()()

    def _connect(self) -> None:
        self.pika = pika.SelectConnection(
            self._untried.popleft(),
            on_open_callback=self._on_pika_open,
            on_open_error_callback=self._on_pika_open_error,
            on_close_callback=self._on_pika_close,
            custom_ioloop=self._io,
        )

    def _on_pika_open(self, connection: Any) -> None:
        self._was_opened = True
        logger.info(
            "Connected to RabbitMQ at %s",
            _address(connection),
            extra={"event": "connection_made", "host": connection.params.host},
        )
        self.on_open()
        self._make_calls()

    def _on_pika_open_error(self, connection: Any, error: BaseException) -> None:
        reason = f"{_address(connection)}: {why_lost(error)}"
        if self._untried and not self._reason:
            logger.info(
                "Trying the next host, because of %s",
                reason,
                extra={"event": "connection_failed", "reason": reason},
            )
            self.loop.call_later(0, self._connect)
        else:
            self._end(CloseReason(reason))

    def _on_pika_close(self, connection: Any, error: BaseException) -> None:
        if isinstance(error, exceptions.ConnectionClosedByBroker) and error.reply_code in _FAULTS:
            self._end(refusal(error))
        else:
            self._end(CloseReason(f"{_address(connection)}: {why_lost(error)}"))

    def _give_up_connecting(self) -> None:
        if not self._was_opened:
            reason = f"{_address(self.pika)}: no connection within {self._timeout:g} s"
            self._stop_connecting(CloseReason(reason))

    def _stop_connecting(self, reason: CloseReason) -> None:
        self._reason = self._reason or reason
        self.loop.call_later(_CUT_TIMEOUT, self.loop.stop)
        with suppress(exceptions.ConnectionWrongStateError):
            self.pika.close()

    def _say_goodbye(self) -> None:
        if self._reason:
            return
        if not self._was_opened:
            self._stop_connecting(CLOSED_HERE)
            return
        self._reason = CLOSED_HERE
        self.loop.call_later(CLOSE_TIMEOUT, lambda: self.cut(CLOSED_HERE))
        # pika's own goodbye cancels every consumer first. With a single active consumer RabbitMQ then serves
        # the next one, past what this one was given and returns only with the connection's end.
        compat.on_close_ok(self.pika, lambda: self.cut(CLOSED_HERE))
        self.write(_GOODBYE)


def _address(connection: Any) -> str:
    return host_and_port(connection.params.host, connection.params.port)


# What pika's errors mean, in words for people. No text here holds a password or a payload value.

_MAX_REPLY: Final = 300
#: How pika wraps the broker's words where a connection was refused while it opened.
_QUOTED_REPLY = re.compile(r"\((\d{3})\) (['\"])(.*?)\2")


def why_lost(error: BaseException | None) -> str:
    """Why a connection could not be made, or was lost."""
    for cause in _causes(error):
        reason = _meaning(cause)
        if reason:
            return reason
    return type(error).__name__ if error is not None else "the connection ended"


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """The error and what is wrapped in it, innermost first: that is what people can act on."""
    if error is None:
        return
    for wrapped in compat.wrapped_errors(error):
        yield from _causes(wrapped)
    yield error


def _meaning(error: BaseException) -> str:
    match error:
        case exceptions.ConnectionClosedByBroker():
            return f"the broker closed the connection: {refusal(error).text}"
        case exceptions.ProbableAuthenticationError() | exceptions.AuthenticationError():
            return f"the broker refused the user name or the password{_quoted(error)}"
        case exceptions.ProbableAccessDeniedError():
            return f"the broker refused the virtual host{_quoted(error)}"
        case exceptions.AMQPHeartbeatTimeout():
            return "no heartbeat came from the broker"
        case exceptions.ConnectionBlockedTimeout():
            return "the broker kept the connection blocked (memory or disk alarm)"
        case exceptions.IncompatibleProtocolError():
            return "what answers there does not speak AMQP 0-9-1"
        case ssl.SSLCertVerificationError():
            return f"the broker's certificate is not trusted: {error.verify_message}"
        case ssl.SSLError():
            return f"TLS failed: {error.reason or type(error).__name__}"
        case socket.gaierror():
            return "the host name cannot be resolved"
        case ConnectionRefusedError():
            return "connection refused"
        case TimeoutError() | exceptions.ConnectionOpenAborted():
            return "no answer in time"
        case OSError():
            return f"{type(error).__name__}: {error.strerror or 'the connection broke'}"
        case exceptions.StreamLostError():
            return "the connection was lost"
    if compat.is_connect_timeout(error):
        return "no answer in time"
    if type(error).__name__ == "FrameTooLargeError":  # since pika 1.5: it read text as a size
        return "what answers there does not speak AMQP 0-9-1"
    return ""


def _quoted(error: exceptions.AMQPConnectionError) -> str:
    found = _QUOTED_REPLY.search(" ".join(map(str, error.args)))
    return f": {found[1]} {found[3]}"[:_MAX_REPLY].rstrip(".") if found else ""
