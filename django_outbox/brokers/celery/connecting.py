"""Open connections to Celery's broker that never wait forever."""

from __future__ import annotations

from typing import Any, Final

#: The timeout for opening a connection, in seconds.
CONNECT_TIMEOUT: Final = 4


def connection_with_timeout(app: Any, seconds: float, **options: Any) -> Any:
    """Return a new kombu connection that waits at most ``seconds`` for an answer of Redis or SQS.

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
        connect_timeout=CONNECT_TIMEOUT, transport_options=timeouts | options
    )


def limit_amqp_waits(connection: Any, seconds: float) -> None:
    """Make a connection to RabbitMQ wait at most ``seconds`` for an answer. This opens the connection.

    The option ``read_timeout`` is not enough. The kernel applies it, so gevent's sockets ignore it.
    """
    if connection.transport.driver_name == "py-amqp":
        # Opening a channel waits for an answer too, so it must come later.
        connection.ensure_connection(max_retries=1).connection.sock.settimeout(seconds)
