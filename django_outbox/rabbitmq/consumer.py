"""The RabbitMQ consumer that ``manage.py outbox_consume`` runs.

One thread runs the handlers, and the connection's I/O thread sends heartbeats and acks. A delivery
is acknowledged after its handler's transaction commits. A failed message goes to a wait queue and
is redelivered later, or goes to the dead-letter queue with the reason. It does not block later
messages unless the queue is ordered.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, assert_never

from pika.spec import ACCESS_REFUSED

from django_outbox.amqp import DEBEZIUM_HEARTBEAT_PREFIX, from_amqp
from django_outbox.conf import outbox_settings
from django_outbox.consumers.headers import failed_attempts, has_poison_mark, still_to_wait
from django_outbox.consumers.policy import (
    Ack,
    Disposition,
    GiveUp,
    Postpone,
    Prefetch,
    RetryLater,
)
from django_outbox.consumers.receiver import (
    Received,
    Receiver,
    Stop,
    consumers_of,
    readable,
    refuse_too_large,
    takers,
)
from django_outbox.consumers.registry import Consumer
from django_outbox.databases.connecting import refresh_all
from django_outbox.exceptions import ImproperlyConfiguredOutbox, MalformedMessage
from django_outbox.log_repeats import counting_repeats
from django_outbox.policies import retry_delay
from django_outbox.rabbitmq.connection import CloseReason
from django_outbox.rabbitmq.options import ConnectionOptions
from django_outbox.rabbitmq.retries import Republisher, first_routing_key
from django_outbox.rabbitmq.subscription import Delivery, Subscription
from django_outbox.rabbitmq.topology import (
    WHERE,
    Topology,
    configured_connection,
    topology,
)

logger = logging.getLogger("django_outbox.consumers.rabbitmq")

#: Seconds to wait for more messages when a batch is not full.
_LINGER: Final = 0.02
#: The number of deliveries that are parsed together, although they are handled one at a time.
#: Parsing each one between two transactions is much slower, because the CPU caches are cold.
_READ_AHEAD: Final = 25
#: A message that was redelivered this many times is suspected of crashing its consumer.
_POISON_REDELIVERIES: Final = 2


@dataclass(frozen=True, slots=True)
class ConsumerOptions:
    """The queues, consumers and prefetch limit of one ``outbox_consume`` process."""

    queues: tuple[str, ...]
    """The queue names. A partitioned queue can be given by its name without a partition number."""
    consumers: tuple[Consumer, ...]
    topology: Topology
    connection: ConnectionOptions
    prefetch: int = 100
    """The maximum number of unacknowledged deliveries for each queue."""

    @property
    def consumed(self) -> tuple[str, ...]:
        """The names of the queues to subscribe to, with each partition listed separately."""
        names: list[str] = []
        for name in self.queues:
            queue = self.topology.work_queue(name)
            names += queue.names if name == queue.name else (name,)
        return tuple(names)


def read_consumer_options(
    queues: Sequence[str],
    names: Sequence[str] = (),
    prefetch: int = 100,
    *,
    publisher: str = "",
) -> ConsumerOptions:
    """Return the options for consuming these queues. If ``names`` is empty, all consumers of the
    queues are used.

    :raises ImproperlyConfiguredOutbox: If a setting is invalid or no consumer is declared.
    :raises UnknownConsumer: If no consumer has one of the given names.
    """
    connection, known = configured_connection(publisher), topology(publisher)
    if not 1 <= prefetch <= 65_535:
        raise ImproperlyConfiguredOutbox("The prefetch must be between 1 and 65,535.")
    consumers = consumers_of([known.work_queue(queue) for queue in queues], names, WHERE)
    return ConsumerOptions(tuple(queues), consumers, known, connection, prefetch)


class QueueConsumer(Receiver[Delivery]):
    """Receives messages from RabbitMQ queues, runs their handlers and acknowledges them."""

    too_long = (
        "RabbitMQ waits {:g} s for an ack (consumer_timeout), and then requeues the message and"
        " disconnects the consumer. Make the handler faster, or increase both consumer_timeout"
        " and OUTBOX['CONSUMERS']['CONSUMER_TIMEOUT']."
    )

    def __init__(
        self, options: ConsumerOptions, on_turn: Callable[[], object] = lambda: None
    ) -> None:
        super().__init__(options.consumers, WHERE, on_turn)
        self._options = options
        self._queues = {name: options.topology.work_queue(name) for name in options.consumed}
        self._lanes = {name: name for name, queue in self._queues.items() if queue.is_ordered}
        self._read_ahead: dict[int, Received[Delivery]] = {}
        """The messages parsed in advance in this loop iteration, keyed by delivery tag."""
        self._republisher = Republisher(options.connection, options.topology)
        self._has_received = False
        self._is_disconnected = False
        self._has_reduced = False
        self._must_resubscribe = False
        wanted = max(options.prefetch, 2 * self.batch)
        self._prefetch = Prefetch(wanted, len(options.consumed), self.timeout)

    @property
    def source(self) -> str:
        """The names of the consumed queues and partitions, separated by commas."""
        return ", ".join(self._options.consumed)

    @counting_repeats()
    def run(self, stop: Stop) -> None:
        """Receive and handle messages until ``stop`` is set."""
        self.stop = stop
        self.notice_lost_databases()
        failures = 0
        while not stop.is_set:
            subscription = self.subscribe()
            try:
                self._serve(subscription)
                lost = subscription.close_reason
            finally:
                subscription.close()
            if stop.wait(0):
                break
            if lost is None:
                continue  # subscribe again with a different prefetch limit
            reason = lost.text
            if subscription.obstacle:
                at = " or ".join(map(str, self._options.connection.addresses))
                reason = _advice(at, subscription.obstacle)
                if not self._has_received:
                    raise ImproperlyConfiguredOutbox(reason)
            failures = 1 if subscription.was_receiving else failures + 1
            self._is_disconnected = True
            delay = retry_delay(failures, outbox_settings().outage).total_seconds()
            logger.warning(
                "Receiving ended: %s. Connecting again in %.1f s.",
                reason.rstrip("."),
                delay,
                extra={"event": "receiving_ended", "reason": reason},
            )
            self.on_turn()
            stop.wait(delay)
        self._republisher.close()

    def subscribe(self) -> Subscription:
        """Create and return a subscription to the queues, which connects in the background."""
        self._choose_prefetch()
        self._must_resubscribe = False
        self._read_ahead.clear()  # delivery tags restart on a new channel
        consumed = self._options.consumed
        queues = self._queues.values()
        needed = {queue.dead_letter_queue for queue in queues}
        needed |= {name for queue in queues for _, name in queue.wait_queues}
        self._subscription = Subscription(
            self._options.connection,
            consumed,
            prefetch=self._prefetch.size,
            needed_exchanges=(self._options.topology.dead_letter_exchange,),
            needed_queues=sorted(needed),
        )
        return self._subscription

    def _choose_prefetch(self) -> None:
        before, self._prefetch.size = self._prefetch.size, self._prefetch.fitting
        if self._prefetch.size < before and not self._has_reduced:
            self._has_reduced = True
            logger.warning(
                "Handling a message takes %.2f s, and RabbitMQ waits only %g s for an ack."
                " Reducing the prefetch limit per queue from %d to %d, so that prefetched"
                " messages do not time out.",
                self._prefetch.seconds,
                self.timeout,
                before,
                self._prefetch.size,
                extra={"event": "prefetch_reduced", "prefetch": self._prefetch.size},
            )

    def _serve(self, subscription: Subscription) -> None:
        while self.should_continue():
            self.on_turn()
            self._turn(subscription)
            if subscription.was_receiving:
                self._has_received = True
                if self._is_disconnected:
                    logger.warning("Receiving again.", extra={"event": "receiving_again"})
                    self._is_disconnected = False
        self._republisher.try_again(now=True)
        self._republisher.forget()
        self.waiting.clear()  # the broker delivers them again

    def _turn(self, subscription: Subscription) -> None:
        """Handle the available deliveries, waiting briefly if there are none."""
        self._catch_up()
        limit, linger = (self.batch, _LINGER) if self.batch > 1 else (_READ_AHEAD, 0.0)
        taken = subscription.take(limit, self.longest_idle, linger)
        deliveries = [each for each in taken if not _ack_if_heartbeat(each)]
        if not taken:
            refresh_all()
        elif self.batch > 1:
            self.handle(deliveries)
        else:
            self._handle_singly(deliveries)

    def _handle_singly(self, deliveries: Sequence[Delivery]) -> None:
        for delivery in deliveries:
            # The error is raised again when this delivery is handled.
            with suppress(MalformedMessage):
                self._read_ahead[delivery.tag] = self.read(delivery)
        for delivery in deliveries:
            self.handle([delivery])
            self._catch_up()
        self._read_ahead.clear()

    def _catch_up(self) -> None:
        """Resend unconfirmed retries and dead letters, and resume paused partitions, when due."""
        self._republisher.try_again()
        if self.waiting:
            self.resume_due_lanes()

    def should_continue(self) -> bool:
        """Return False if the consumer must stop, reconnect or change its prefetch limit.

        The caller then skips its remaining deliveries. The result stays False until the consumer
        subscribes again, because later deliveries would otherwise overtake the skipped ones.
        """
        subscription = self._subscription
        if self._prefetch.needs_resize(subscription.unacked):
            self._must_resubscribe = True
        return not (self.stop.is_set or subscription.is_closed or self._must_resubscribe)

    def flush(self) -> None:
        """Send the pending acks now.

        If the ack of a retried delivery were lost, both the original and its copy would be
        delivered.
        """
        self._subscription.flush()

    def record_duration(self, seconds: float, messages: int) -> None:
        """Record the handling time, which determines the prefetch limit."""
        self._prefetch.record_duration(seconds, messages)

    def lane_of(self, delivery: Delivery) -> str | None:
        """Return the delivery's queue name if that queue is a partition, and otherwise None."""
        return self._lanes.get(delivery.queue)

    def read(self, delivery: Delivery) -> Received[Delivery]:
        """Parse a delivery, and return its message together with the matching consumers."""
        if received := self._read_ahead.pop(delivery.tag, None):
            return received
        refuse_too_large(delivery.body)
        if delivery.properties.fault:
            raise MalformedMessage("message:", delivery.properties.fault)
        headers, queue = delivery.headers, self._queues[delivery.queue]
        message = readable(
            from_amqp(
                delivery.properties,
                delivery.body,
                routing_key=first_routing_key(delivery),
                attempt=failed_attempts(headers) + 1,
            )
        )
        return Received(
            delivery,
            queue,
            message,
            queue.readers(takers(self.consumers, message.topic)),
            may_be_poison=may_be_poison(delivery),
            # If the queue was partitioned after this retry began, the remaining delay is dropped.
            remaining_delay=timedelta(0) if queue.is_ordered else still_to_wait(headers),
        )

    def defer(self, received: Received[Delivery]) -> None:
        """Send a message to a wait queue again, because its delay has not fully elapsed."""
        self.settle(
            received.delivery,
            Postpone(received.remaining_delay, ""),
            received.message.attempt,
            may_be_poison=received.may_be_poison,
        )

    def settle(
        self,
        delivery: Delivery,
        disposition: Disposition,
        attempt: int,
        *,
        may_be_poison: bool = False,
    ) -> None:
        """Acknowledge, retry or dead-letter a delivery.

        For a retry or a dead letter, the ack is sent only after the broker has confirmed the copy.
        """
        match disposition:
            case Ack():
                delivery.ack()
            case RetryLater(delay):
                self._republisher.retry(delivery, delay, attempt, may_be_poison=may_be_poison)
            case Postpone(delay):
                self._republisher.retry(delivery, delay, attempt - 1, may_be_poison=may_be_poison)
            case GiveUp(reason):
                self._republisher.dead_letter(delivery, reason)
            case _ as never:
                assert_never(never)


def may_be_poison(delivery: Delivery) -> bool:
    """Return whether the delivery's history suggests that it crashed a consumer process."""
    headers = delivery.headers
    if has_poison_mark(headers):
        return True
    # From RabbitMQ 4.3, x-delivery-count excludes redeliveries caused by consumer_timeout.
    returned = headers.get("x-acquired-count", headers.get("x-delivery-count"))
    if isinstance(returned, int):
        return returned >= _POISON_REDELIVERIES
    return delivery.redelivered  # classic queues do not count deliveries


def _advice(at: str, obstacle: CloseReason) -> str:
    if obstacle.code == ACCESS_REFUSED:
        return (
            f"RabbitMQ at {at} does not let outbox_consume read its queue: {obstacle.text}. Give"
            " this user the permission to read the queue."
        )
    return (
        f"RabbitMQ at {at} says: {obstacle.text}. Define the queue in OUTBOX['TOPOLOGY'] and run"
        " manage.py outbox_topology, which also creates the queues and exchanges for retries and"
        " dead letters."
    )


def _ack_if_heartbeat(delivery: Delivery) -> bool:
    """Acknowledge the delivery if it is a Debezium heartbeat, and return whether it was one."""
    is_heartbeat = delivery.routing_key.startswith(DEBEZIUM_HEARTBEAT_PREFIX)
    if is_heartbeat:
        delivery.ack()
    return is_heartbeat
