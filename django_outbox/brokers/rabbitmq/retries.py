"""Republish a received message to a wait queue or to the dead-letter queue.

The original is acknowledged only after the broker has confirmed the copy. A message can therefore
briefly exist twice, but is never lost.

A requeued message would be redelivered immediately, an unacknowledged one would occupy a prefetch
slot, and the delayed message plugin stores messages on only one node. Dead letters are copies too,
because a rejection cannot carry a reason.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Final
from uuid import UUID, uuid4

from django_outbox.brokers.rabbitmq.frames import Outgoing
from django_outbox.brokers.rabbitmq.options import ConnectionOptions
from django_outbox.brokers.rabbitmq.publisher import ConfirmingPublisher, RabbitMQOptions
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.brokers.rabbitmq.topology import Topology
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.amqp import BUCKETS, OWN_PREFIX, is_broker_header
from django_outbox.publishers.base import Outcome
from django_outbox.transports import SourceUnavailable
from django_outbox.transports.headers import (
    ATTEMPTS,
    EXCHANGE,
    POISON,
    ROUTING_KEY,
    STILL_TO_WAIT,
    dead_letter_headers,
    first_routing_key,
)

logger = get_logger("django_outbox.brokers.rabbitmq")

#: Seconds to wait for the broker to confirm a copy.
CONFIRM_TIMEOUT: Final = 10.0


class Republisher:
    """Retries or dead-letters received messages, by publishing a copy and acknowledging the original.

    If RabbitMQ refuses the copy itself, for example because of its size, the original is rejected
    and goes to the dead-letter exchange. After any other failure, the original stays unacknowledged
    and ``SourceUnavailable`` is raised.

    Only the handler thread may use this object. It has its own connection, because a broker that is
    low on memory stops reading from publishing connections, and the acks of other messages must
    still arrive.
    """

    def __init__(self, connection: ConnectionOptions, topology: Topology) -> None:
        self._topology = topology
        options = RabbitMQOptions(connection, confirm_timeout=CONFIRM_TIMEOUT)
        self._publisher = ConfirmingPublisher("retries", options)

    def retry(
        self,
        delivery: AmqpDelivery,
        delay: timedelta,
        attempts: int,
        *,
        may_be_poison: bool = False,
    ) -> None:
        """Schedule the message for redelivery after ``delay``.

        The message is moved to a wait queue, from which RabbitMQ returns it when it expires.
        ``attempts`` is the number of failed attempts to record in its headers. ``may_be_poison``
        also records that the message may have crashed a consumer process.
        """
        wait = self._topology.work_queue(delivery.queue).wait_for(delay)
        headers: dict[str, str | int] = {ATTEMPTS: attempts}
        if wait.left:
            headers[STILL_TO_WAIT] = wait.left
        if may_be_poison:
            headers[POISON] = 1
        self._republish(delivery, copy_of(delivery, "", wait.queue, headers, str(wait.time)))

    def dead_letter(self, delivery: AmqpDelivery, reason: str, cause: str = "") -> None:
        """Move the message to the dead-letter queue, with the reason in its headers."""
        headers = dead_letter_headers(reason, delivery.queue, cause)
        key = self._topology.work_queue(delivery.queue).name
        exchange = self._topology.dead_letter_exchange
        self._republish(delivery, copy_of(delivery, exchange, key, headers))

    def close(self) -> None:
        """Close the connection on which messages are republished for a retry or as dead letters."""
        self._publisher.close()

    def _republish(self, delivery: AmqpDelivery, copy: Outgoing) -> None:
        (receipt,) = self._publisher.send([copy])
        if receipt.outcome is Outcome.CONFIRMED:
            delivery.ack()
        elif receipt.outcome is Outcome.REJECTED and not receipt.is_unroutable:
            # This happens, for example, if the headers fill a frame and leave no room for the
            # reason.
            logger.error(
                "Rejecting a message from %r without recording a reason, because its copy was"
                " refused: %s",
                delivery.queue,
                receipt.reason,
                extra={
                    "event": "delivery_rejected",
                    "queue": delivery.queue,
                    "reason": receipt.reason,
                },
            )
            delivery.reject()
        else:
            raise SourceUnavailable(
                f"publishing to a wait queue or dead-letter queue failed: {receipt.reason}"
            )


def copy_of(
    delivery: AmqpDelivery,
    exchange: str,
    routing_key: str,
    added: Mapping[str, str | int],
    expiration: str = "",
) -> Outgoing:
    """Return a copy of a received message, addressed to ``exchange`` with ``routing_key``.

    The broker's headers and this library's earlier retry headers are removed. The headers in
    ``added`` are added, and so are two that record the original exchange and routing key.
    ``expiration`` is the copy's lifetime in milliseconds, or "" for no limit.
    """
    first_exchange = delivery.headers.get(EXCHANGE)
    if not isinstance(first_exchange, str):
        first_exchange = delivery.exchange
    headers = {**added, ROUTING_KEY: first_routing_key(delivery), EXCHANGE: first_exchange}
    # The broker's headers must be removed. If x-death were kept, RabbitMQ would treat a second pass
    # through a wait queue as a cycle and drop the message.
    properties = delivery.properties.copied(
        without=lambda name: name in headers or _is_replaced(name),
        added=headers,
        expiration=expiration,
    )
    try:
        # This is the id that the broker reports if it returns the copy.
        message_id = UUID(str(delivery.properties.message_id))
    except ValueError:
        message_id = uuid4()
    return Outgoing(message_id, exchange, routing_key, properties, delivery.body)


def _is_replaced(header: str) -> bool:
    return is_broker_header(header) or (header.startswith(OWN_PREFIX) and header not in BUCKETS)
