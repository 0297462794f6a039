"""A single-use connection to RabbitMQ that runs in its own I/O thread.

Subclasses publish, consume and declare. The thread answers heartbeats even while the connection is
idle or a handler is running. Every step has a timeout, and ``on_closed`` is always called at the
end.
"""

from __future__ import annotations

import re
import socket
import ssl
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import pika
from pika import exceptions, frame, spec
from pika.adapters.select_connection import IOLoop

from django_outbox.brokers.rabbitmq import compat
from django_outbox.brokers.rabbitmq.frames import RawDelivery
from django_outbox.brokers.rabbitmq.options import Address, ConnectionOptions, host_and_port
from django_outbox.context import start_detached
from django_outbox.foundation.background.agenda import agenda
from django_outbox.foundation.logs import Traceback, class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.publishers.base import Outcome

logger = get_logger("django_outbox.brokers.rabbitmq")

#: Seconds allowed for closing the connection cleanly before it is aborted.
CLOSE_TIMEOUT: Final = 3.0
#: Seconds to wait for pika to report an aborted connection before the thread ends anyway.
_CUT_TIMEOUT: Final = 1.0
#: Seconds for which ``abort()`` waits for the I/O thread to end.
_ABORT_WAIT: Final = 0.05
#: Reply codes with which the broker closes a connection because of something that the client sent
#: (AMQP 0-9-1, section 1.1).
_FAULTS: Final = frozenset({501, 502, 503, 504, 505, 540, 541})
_GOODBYE: Final = frame.Method(0, spec.Connection.Close(200, "Normal shutdown", 0, 0)).marshal()


@dataclass(frozen=True, slots=True)
class CloseReason:
    """The reason why a connection or channel was closed, or a batch was abandoned."""

    text: str
    """A description that never contains a password or a value from a message."""
    outcome: Outcome = Outcome.BROKER_DOWN
    """The outcome to report for the messages that the broker had not confirmed yet.

    ``REJECTED`` means that the broker closed the connection or channel because it refused a
    message.
    """
    code: int = 0
    """The AMQP reply code, if the broker closed because of something that the client sent."""
    is_silence: bool = False
    """Whether a batch was abandoned because its confirms had stopped arriving."""

    @property
    def is_missing(self) -> bool:
        """Whether RabbitMQ says that a queue or an exchange does not exist.

        It uses the same reply code for a queue whose node is down.
        """
        return self.code == spec.NOT_FOUND and "NOT_FOUND - no " in self.text


def refusal(error: exceptions.ConnectionClosed | exceptions.ChannelClosed) -> CloseReason:
    """Return a ``CloseReason`` with the reply code and text of the broker's refusal."""
    text = f"{error.reply_code} {error.reply_text}"[:_MAX_REPLY]
    return CloseReason(text, Outcome.REJECTED, error.reply_code)


CLOSED_HERE: Final = CloseReason("closed by this process", Outcome.NOT_SENT)


class _Loop(IOLoop):
    """pika's event loop, which calls nothing during a fork."""

    def add_handler(self, fd: int, handler: Callable[..., None], events: int) -> None:
        super().add_handler(fd, agenda.working()(handler), events)

    @agenda.working()
    def process_timeouts(self) -> None:
        super().process_timeouts()


class Connection:
    """A connection with its own I/O thread, which starts connecting on construction.

    A subclass must set its attributes before it calls this ``__init__``. The ``on_*`` methods run
    in the I/O thread, as do functions passed to ``call`` or scheduled on ``loop``.
    """

    is_logged = True
    """Whether the opening and the end of the connection are logged."""

    def __init__(
        self,
        options: ConnectionOptions,
        name: str,
        on_delivery: Callable[[RawDelivery], object] | None = None,
    ) -> None:
        self._untried: deque[tuple[Address, pika.ConnectionParameters]] = deque()
        self.address: Address | None = None
        """The address to which the connection was opened, or None if it has not opened."""
        self.close_reason: CloseReason | None = None
        """Why the connection closed, or None if it has not closed. It cannot be reopened."""
        self.loop = _Loop()
        self.pika: Any = None
        """The ``pika.SelectConnection`` for the address that is currently being tried or used."""
        self._timeout = options.connect_timeout
        self._io = compat.IOServices(self.loop, on_delivery)
        self._lock = threading.Lock()  # guards the calls and the close reason
        self._calls: deque[Callable[[], object]] = deque()
        self._reason: CloseReason | None = None
        """The reason for which the I/O thread is shutting down, or None while it should keep
        running.

        The first reason is kept, because later errors from pika are only its consequences.
        """
        self._thread = threading.Thread(
            target=self._run, args=(options, name), name=f"outbox {name}", daemon=True
        )
        start_detached(self._thread)

    @property
    def is_closed(self) -> bool:
        """Whether the connection has closed and must be replaced."""
        return self.close_reason is not None

    @property
    def _was_opened(self) -> bool:
        return self.address is not None

    def call(self, function: Callable[[], object]) -> None:
        """Run the function in the I/O thread as soon as the connection is open.

        If the connection fails to open, the function is still called, with ``close_reason`` set. If
        the connection is already closed, the function runs immediately in the caller's thread.
        """
        with self._lock:
            if self.close_reason is None:
                self._calls.append(function)
                self.loop.add_callback_threadsafe(self._make_calls)
                return
        function()

    def close(self, *, wait: bool = True) -> None:
        """Close the connection cleanly, which takes at most a few seconds.

        With ``wait=False``, return immediately and let the I/O thread finish closing.
        """
        with self._lock:
            if self.close_reason is None:
                self.loop.add_callback_threadsafe(self._say_goodbye)
        if wait and threading.current_thread() is not self._thread:
            self._thread.join(2 * CLOSE_TIMEOUT)

    def abort(self, reason: CloseReason = CLOSED_HERE) -> None:
        """Drop the connection without waiting for a broker that may not answer."""

        def drop() -> None:
            if self._was_opened:
                self.cut(reason)
            else:
                self._stop_connecting(reason)

        with self._lock:
            if self.close_reason is None:
                self.loop.add_callback_threadsafe(drop)
        # pika logs the loss as an error, and the caller may be silencing it only for now.
        self._thread.join(_ABORT_WAIT)

    # The methods below run only in the I/O thread.

    def choosing(
        self, options: ConnectionOptions, name: str
    ) -> AbstractContextManager[ConnectionOptions]:
        """Return a context manager that lasts as long as the connection, and yields its options.

        A subclass can override this hook to change the order of the addresses.
        """
        return nullcontext(options)

    def on_open(self) -> None:
        """Handle the opening of the connection. Subclasses override this hook."""

    def on_closed(self, reason: CloseReason) -> None:
        """Handle the end of the connection. Subclasses override this hook."""

    @property
    def backlog(self) -> int:
        """The number of bytes that are waiting to be written to the socket."""
        return self._io.stream.get_write_buffer_size() if self._io.stream else 0

    def write(self, frames: bytes) -> None:
        """Send already encoded AMQP frames, bypassing pika.

        Small writes from one event loop iteration are combined.
        """
        if self._io.stream:
            self._io.stream.write(frames)

    def cut(self, reason: CloseReason) -> None:
        """Abort the connection immediately, without the AMQP closing handshake."""
        self._reason = self._reason or reason
        self.loop.call_later(_CUT_TIMEOUT, self.loop.stop)
        if self._io.stream:
            self._io.stream.cut()

    def _run(self, options: ConnectionOptions, name: str) -> None:
        stack = ExitStack()
        try:
            # pika has a timeout for every step except the DNS lookup.
            self.loop.call_later(self._timeout + 0.5, self._give_up_connecting)
            options = stack.enter_context(self.choosing(options, name))
            try:
                with agenda.working():
                    self._untried += zip(options.addresses, options.parameters(name), strict=True)
            # The TLS files are read for each connection, and someone may be replacing them.
            except OSError as error:
                self._reason = CloseReason(f"the TLS files cannot be used: {type(error).__name__}")
                return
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
            with stack:
                self._finish(self._reason or CloseReason("the connection ended"))

    @agenda.working()
    def _finish(self, reason: CloseReason) -> None:
        with self._lock:
            self.close_reason = reason
        # If it never opened, the caller logs the failure, once per outage.
        if self._was_opened and self.is_logged:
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

    @agenda.working()
    def _connect(self) -> None:
        address, parameters = self._untried.popleft()
        self.pika = pika.SelectConnection(
            parameters,
            on_open_callback=partial(self._on_pika_open, address),
            on_open_error_callback=self._on_pika_open_error,
            on_close_callback=self._on_pika_close,
            custom_ioloop=self._io,
        )

    def _on_pika_open(self, address: Address, connection: Any) -> None:
        self.address = address
        if self.is_logged:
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
            log_next_host(reason)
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
        # pika's close() cancels every consumer first. With a single active consumer, RabbitMQ would
        # then deliver later messages to the next consumer, before this one's unacknowledged
        # messages return to the queue. So send Connection.Close directly.
        compat.on_close_ok(self.pika, lambda: self.cut(CLOSED_HERE))
        self.write(_GOODBYE)


#: A function that sends a request on a channel, with its second argument as the callback.
type Question = Callable[[Any, Callable[[Any], None]], object]


class RequestConnection(Connection):
    """A connection that sends requests and collects their answers.

    Each request uses a new channel, because the broker closes the channel when it refuses a
    request.
    """

    # A worker opens one each minute for the history, which would read like an outage in its log.
    is_logged = False

    def __init__(self, options: ConnectionOptions, name: str) -> None:
        self._unanswered: set[Future[Any]] = set()
        super().__init__(options, name)

    def request(self, question: Question) -> Future[Any]:
        """Send a request, and return a future for the broker's answer.

        The result is a ``CloseReason`` if the broker refuses the request or the connection ends.
        """
        answer: Future[Any] = Future()
        self.call(partial(self._open_channel, question, answer))
        return answer

    def on_closed(self, reason: CloseReason) -> None:
        """Answer the open requests with the reason why the connection closed.

        RabbitMQ refuses some requests by closing the connection.
        """
        while self._unanswered:
            self._unanswered.pop().set_result(reason)

    def _open_channel(self, question: Question, answer: Future[Any]) -> None:
        if self.close_reason:
            answer.set_result(self.close_reason)
            return
        self._unanswered.add(answer)

        def resolve(result: Any) -> None:
            if answer in self._unanswered:
                self._unanswered.remove(answer)
                answer.set_result(result)

        def done(frame: Any) -> None:
            resolve(frame)
            channel.close()

        def closed(channel: Any, error: BaseException) -> None:
            if isinstance(error, exceptions.ChannelClosedByBroker):
                resolve(refusal(error))

        if self.pika.is_open:  # Otherwise on_closed() is about to be called.
            channel = self.pika.channel(on_open_callback=lambda channel: question(channel, done))
            channel.add_on_close_callback(closed)


@agenda.working()
def log_next_host(reason: str) -> None:
    """Log that one address has failed, and that the next one is used."""
    logger.info(
        "Could not connect to %s. Trying the next host.",
        reason,
        extra={"event": "connection_failed", "reason": reason},
    )


def _address(connection: Any) -> str:
    return host_and_port(connection.params.host, connection.params.port)


# Readable descriptions of pika's errors. They never contain a password or a payload value.

_MAX_REPLY: Final = 300
#: OpenSSL's codes for a certificate that lacks the host's name or its IP address.
_NAME_MISMATCHES: Final = (62, 64)
#: Matches the broker's reply inside pika's error for a connection that was refused while opening.
_QUOTED_REPLY = re.compile(r"\((\d{3})\) (['\"])(.*?)\2")


def why_lost(error: BaseException) -> str:
    """Return a readable reason why a connection failed or was lost."""
    return next(filter(None, map(_meaning, _causes(error))), type(error).__name__)


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield the error and the errors it wraps.

    The innermost comes first, because it is the most useful to the reader.
    """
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
            return "the server at this address does not speak AMQP 0-9-1"
        case ssl.SSLCertVerificationError() if error.verify_code in _NAME_MISMATCHES:
            return (
                "the broker's certificate is not trusted, because it is for another name than the"
                " URL's. Set server_hostname in broker_use_ssl or the option TLS"
            )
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
    # pika 1.5 and later raise this when they read text as a frame size.
    if type(error).__name__ == "FrameTooLargeError":
        return "the server at this address does not speak AMQP 0-9-1"
    return ""


def _quoted(error: exceptions.AMQPConnectionError) -> str:
    match = _QUOTED_REPLY.search(" ".join(map(str, error.args)))
    return f": {match[1]} {match[3]}"[:_MAX_REPLY].rstrip(".") if match else ""
