"""Open connections to Celery's broker that never wait forever, and do not pile up during an alarm.

RabbitMQ stops reading a connection that publishes during an alarm, so it would not notice its closing.
A process therefore keeps that socket, and publishes nothing more until RabbitMQ writes to it again.
Waiting on the connection instead would delay the pool's forks. The socket is replaced after 15 minutes.
"""

from __future__ import annotations

import selectors
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from time import monotonic
from typing import Any, Final

from amqp.exceptions import AMQPError

#: The timeout for opening a connection, in seconds.
CONNECT_TIMEOUT: Final = 4
#: The seconds after which a blocked connection is given up, because its node may have frozen.
_LONGEST_BLOCK: Final = 900.0

#: For each app, its blocked socket and when to give that up. Nobody reads it, so children share it.
_blocked: Final[dict[Any, tuple[socket.socket, float]]] = {}


class BrokerBlocked(Exception):
    """RabbitMQ accepts no messages, because it is short of memory or disk space."""


def connection_with_timeout(app: Any, seconds: float, url: Any = None, **options: Any) -> Any:
    """Return an unopened kombu connection that waits at most ``seconds`` for an answer of Redis or SQS.

    ``options`` are further transport options.
    """
    timeouts = {
        "socket_timeout": seconds,
        "socket_connect_timeout": CONNECT_TIMEOUT,
        "max_retries": 1,
        "client-config": {  # SQS. By default, boto3 tries five times for a minute each.
            "connect_timeout": CONNECT_TIMEOUT,
            "read_timeout": seconds,
            "retries": {"total_max_attempts": 1},
            **app.conf.broker_transport_options.get("client-config", {}),
        },
    }
    return app.connection_for_write(
        url, connect_timeout=CONNECT_TIMEOUT, transport_options=timeouts | options
    )


def connect(app: Any, seconds: float, url: Any = None) -> Any:
    """Return an open connection that waits at most ``seconds`` for an answer. Each URL is tried once.

    Publishing on it may raise ``BrokerBlocked``. After any error, pass it to ``abandon()``.
    """
    connection = connection_with_timeout(app, seconds, url, confirm_publish=False, heartbeat=0)
    connection.ensure_connection(
        max_retries=len(connection.alt[1:]), reraise_as_library_errors=False
    )
    if connection.transport.driver_name == "py-amqp":
        sock = connection.connection.sock
        sock.settimeout(seconds)  # gevent's sockets ignore the option read_timeout.
        # With py-amqp's value, Linux ends a blocked connection one second after its buffer is full.
        with suppress(AttributeError, OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
        connection.connection.on_blocked = partial(_on_blocked, app, sock)
    return connection


def _on_blocked(app: Any, sock: socket.socket, reason: str) -> None:
    _blocked[app] = sock, monotonic() + _LONGEST_BLOCK
    raise BrokerBlocked


def refuse_if_blocked(app: Any) -> None:
    """Raise ``BrokerBlocked`` if RabbitMQ is still blocking a connection. Call this before publishing."""
    sock, until = _blocked.get(app, (None, 0.0))
    if sock is not None:
        with suppress(OSError, ValueError), selectors.DefaultSelector() as selector:
            selector.register(sock, selectors.EVENT_READ)
            if monotonic() < until and not selector.select(0):
                raise BrokerBlocked
        _blocked.pop(app, None)
        sock.close()


def abandon(connection: Any) -> None:
    """Close the connection without waiting for an answer, unless it is None or blocked."""
    with suppress(Exception):
        if connection.transport.driver_name == "py-amqp" and connection.connected:
            blocked = [sock for sock, _ in _blocked.copy().values()]
            if connection.connection.sock in blocked:
                return
            # After a write has timed out, this reads RabbitMQ's notice and raises BrokerBlocked.
            with suppress(OSError, AMQPError):
                connection.drain_events(timeout=0)
        connection.collect()


@contextmanager
def connected(app: Any, seconds: float) -> Iterator[Any]:
    """Yield a connection as from ``connect()``, and close it afterwards."""
    connection = connect(app, seconds)
    try:
        yield connection
        connection.release()
    finally:
        abandon(connection)
