"""Republish a received message: to wait for its next attempt, or into the dead-letter queue.

The copy is published with a confirm before the delivery is acknowledged, so a message is in two
places for a moment and never in none. See docs/decisions/rabbitmq.md.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Mapping
from datetime import timedelta
from time import monotonic
from typing import Final
from uuid import UUID, uuid4

from django_outbox.amqp import BUCKETS, OWN_PREFIX, is_brokers
from django_outbox.conf import outbox_settings
from django_outbox.consumers.headers import (
    ATTEMPTS,
    EXCHANGE,
    POISON,
    ROUTING_KEY,
    STILL_TO_WAIT,
    dead_letter_headers,
)
from django_outbox.consumers.receiver import log_given_up
from django_outbox.logs import messages_in_words
from django_outbox.policies import retry_delay
from django_outbox.publishers.base import Outcome
from django_outbox.rabbitmq.frames import Outgoing
from django_outbox.rabbitmq.options import ConnectionOptions
from django_outbox.rabbitmq.publisher import ConfirmingPublisher, RabbitMQOptions
from django_outbox.rabbitmq.subscription import Delivery
from django_outbox.rabbitmq.topology import Topology

logger = logging.getLogger("django_outbox.brokers.rabbitmq")

#: Seconds that the broker has for the confirm of a copy.
CONFIRM_TIMEOUT: Final = 10.0


def first_routing_key(delivery: Delivery) -> str:
    """The key that the message was first published with."""
    key = delivery.headers.get(ROUTING_KEY)
    return key if isinstance(key, str) and key else delivery.routing_key


class Republisher:
    """Republishes deliveries and acknowledges them. Without a confirm they are held and tried again.

    Belongs to the thread that handles. Its connection is its own, because a broker that runs out of memory
    stops to read from whoever publishes, and the acks of good messages must still get through. The prefetch
    bounds how many deliveries are held.
    """

    def __init__(self, connection: ConnectionOptions, topology: Topology) -> None:
        self._topology = topology
        options = RabbitMQOptions(connection, confirm_timeout=CONFIRM_TIMEOUT)
        self._publisher = ConfirmingPublisher("retries", options)
        self._held: deque[tuple[Delivery, Outgoing]] = deque()
        self._held_until = 0.0
        self._failures = 0

    def retry(
        self, delivery: Delivery, delay: timedelta, attempts: int, *, may_be_poison: bool = False
    ) -> None:
        """Have it come again after the delay, with that many attempts behind it."""
        wait = self._topology.work_queue(delivery.queue).wait_for(delay)
        headers: dict[str, str | int] = {ATTEMPTS: attempts}
        if wait.left:
            headers[STILL_TO_WAIT] = wait.left
        if may_be_poison:
            headers[POISON] = 1
        self._republish(delivery, copy_of(delivery, "", wait.queue, headers, str(wait.time)))

    def dead_letter(self, delivery: Delivery, reason: str) -> None:
        """Give it up: into the dead-letter queue, with the reason in its headers."""
        log_given_up(delivery.properties.message_id, delivery.queue, reason)
        headers = dead_letter_headers(reason, delivery.queue)
        key = self._topology.work_queue(delivery.queue).name
        exchange = self._topology.dead_letter_exchange
        self._republish(delivery, copy_of(delivery, exchange, key, headers))

    def try_again(self, *, now: bool = False) -> None:
        """Republish what is held, when its time has come or ``now``."""
        if not self._held or (monotonic() < self._held_until and not now):
            return
        for _ in range(len(self._held)):
            delivery, copy = self._held.popleft()
            if not delivery.subscription.is_closed and not self._republish(delivery, copy):
                return
        self._failures = 0

    def forget(self) -> None:
        """Let go of what is held: the broker delivers it again."""
        self._held.clear()

    def close(self) -> None:
        """Let go of the connection."""
        self._publisher.close()

    def _republish(self, delivery: Delivery, copy: Outgoing) -> bool:
        """Whether the broker has the copy, or never will."""
        (receipt,) = self._publisher.send([copy])
        if receipt.outcome is Outcome.CONFIRMED:
            delivery.ack()
            return True
        if receipt.outcome is Outcome.REJECTED and not receipt.is_unroutable:
            # Such as headers that fill a frame and have no room for a reason.
            logger.error(
                "A message from %r is rejected as is: %s",
                delivery.queue,
                receipt.reason,
                extra={
                    "event": "delivery_rejected",
                    "queue": delivery.queue,
                    "reason": receipt.reason,
                },
            )
            delivery.reject()
            return True
        self._held.append((delivery, copy))
        self._failures += 1
        delay = retry_delay(self._failures, outbox_settings().outage).total_seconds()
        self._held_until = monotonic() + delay
        logger.error(
            "%s held back unacknowledged, as no copy can be put aside: %s. Trying again in %.1f s.",
            messages_in_words(len(self._held)),
            receipt.reason,
            delay,
            extra={
                "event": "deliveries_held",
                "count": len(self._held),
                "reason": receipt.reason,
            },
        )
        return False


def copy_of(
    delivery: Delivery,
    exchange: str,
    routing_key: str,
    added: Mapping[str, str | int],
    expiration: str = "",
) -> Outgoing:
    """A copy of a received message, with these headers in place of the broker's and of our own."""
    first_exchange = delivery.headers.get(EXCHANGE)
    if not isinstance(first_exchange, str):
        first_exchange = delivery.exchange
    headers = {**added, ROUTING_KEY: first_routing_key(delivery), EXCHANGE: first_exchange}
    # Without the broker's own headers: with x-death kept, it takes the second round through a wait
    # queue for a cycle and drops the message.
    properties = delivery.properties.copied(
        without=lambda name: name in headers or _is_replaced(name),
        added=headers,
        expiration=expiration,
    )
    try:
        message_id = UUID(str(delivery.properties.message_id))  # as the broker returns it
    except ValueError:
        message_id = uuid4()
    return Outgoing(message_id, exchange, routing_key, properties, delivery.body)


def _is_replaced(header: str) -> bool:
    return is_brokers(header) or (header.startswith(OWN_PREFIX) and header not in BUCKETS)
