"""RabbitMQ as a ``Source``: subscribe to queues, and acknowledge, retry or dead-letter their messages.

The worker's thread runs the handlers, and the connection's I/O thread sends heartbeats and acks. A
failed message goes to a wait queue, and so does not block later messages unless its queue is ordered.

While the node of a classic queue is down, a worker that reads that queue also stops reading its others.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from time import monotonic
from typing import Any, Final

from pika import spec

from django_outbox.brokers.celery.events.format import from_task_message, is_from_celery
from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.dead_letters import dead_letter_id
from django_outbox.brokers.rabbitmq.options import ConnectionOptions
from django_outbox.brokers.rabbitmq.retries import Republisher
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery, Subscription
from django_outbox.brokers.rabbitmq.topology import (
    WHERE,
    Exchange,
    Queue,
    Topology,
    configured_connection,
    declare_wait_queues,
    left_unpartitioned,
    topology,
)
from django_outbox.conf import outbox_settings
from django_outbox.consumers.policy import Prefetch
from django_outbox.consumers.registry import Consumer
from django_outbox.exceptions import ImproperlyConfiguredOutbox, MalformedMessage
from django_outbox.foundation.logs import message_count_text
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.messages.amqp import DEBEZIUM_HEARTBEAT_PREFIX, from_amqp
from django_outbox.publishers.broker import BrokerUnavailable
from django_outbox.transports import (
    Incoming,
    Source,
    SourceMisconfigured,
    SourceUnavailable,
    Worker,
)
from django_outbox.transports.headers import (
    failed_attempts,
    first_routing_key,
    has_poison_mark,
    still_to_wait,
)
from django_outbox.transports.queues import consumers_of
from django_outbox.transports.sizes import refuse_oversized
from django_outbox.transports.wire import require_json

logger = get_logger("django_outbox.consumers.rabbitmq")

#: RabbitMQ does not tell a consumer that a queue is empty. The queues are assumed to be empty if no
#: message arrives for this many seconds.
_DRAINED_AFTER: Final = 1.0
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
    queues: Sequence[str], names: Sequence[str], prefetch: int = 100, *, publisher: str = ""
) -> ConsumerOptions:
    """Return the ``ConsumerOptions`` for consuming these queues.

    ``names`` lists the consumers to run. If it is empty, all consumers of the queues are run.
    ``publisher`` is the alias of the publisher whose connection to use, or "" for the connection of
    ``OUTBOX["TOPOLOGY"]``.

    :raises ImproperlyConfiguredOutbox: If a setting or ``prefetch`` is invalid, or a queue has no
        consumer to run.
    :raises UnknownConsumer: If one of the names is not that of a declared consumer.
    """
    connection, known = configured_connection(publisher), topology(publisher)
    if not 1 <= prefetch <= 65_535:
        raise ImproperlyConfiguredOutbox("The prefetch must be between 1 and 65,535.")
    consumers = consumers_of([known.work_queue(queue) for queue in queues], names, WHERE)
    return ConsumerOptions(tuple(queues), consumers, known, connection, prefetch)


def create_worker(options: ConsumerOptions, on_turn: Callable[[], object] = lambda: None) -> Worker:
    """Return a worker that runs the consumers on the queues. It does not connect yet.

    The worker calls ``on_turn`` between messages and regularly while it is idle.
    """
    return Worker(RabbitMQSource(options), options.consumers, on_turn=on_turn)


class RabbitMQSource(Source):
    """The ``Source`` through which a worker receives messages from RabbitMQ queues.

    It uses one connection for all queues. The ``handle`` of each ``Incoming`` message is its AMQP
    ``AmqpDelivery``.
    """

    logger = logger
    settings_path = WHERE
    transport = "rabbitmq"
    timeout_advice = (
        "RabbitMQ waits {:g} s for an ack (consumer_timeout), and then requeues the message and"
        " disconnects the consumer. Make the handler faster, or increase both consumer_timeout"
        " and OUTBOX['CONSUMERS']['CONSUMER_TIMEOUT']."
    )

    def __init__(self, options: ConsumerOptions) -> None:
        batch = max((each.batch or 1 for each in options.consumers), default=1)
        self.name = ", ".join(options.consumed)
        self.queues = {name: options.topology.work_queue(name) for name in options.consumed}
        self.fetch_size = batch if batch > 1 else _READ_AHEAD
        self._linger = _LINGER if batch > 1 else 0.0
        self._options = options
        self._ordering_keys = {name: name for name, each in self.queues.items() if each.is_ordered}
        self._republisher = Republisher(options.connection, options.topology)
        self._timeout = outbox_settings().consumers.consumer_timeout.total_seconds()
        self._prefetch = Prefetch(max(options.prefetch, 2 * batch), len(self.queues), self._timeout)
        self._subscription: Subscription | None = None
        self._skipped: frozenset[str] = frozenset()
        self._has_received = False
        self._has_reduced = False
        self._must_resubscribe = False
        self._silent_since = 0.0
        # A worker binds its topics whenever it starts, because repeating a binding changes nothing.
        self._to_bind = [
            (queue.name, binding)
            for queue in {each.name: each for each in self.queues.values()}.values()
            for binding in options.topology.topic_bindings(queue)
        ]
        """The bindings of the queues' topics, until the first subscription has declared them."""
        self.bindings: Mapping[tuple[str, str], bool] = {}
        """For each (queue, topic pattern) that this source has tried to bind, whether it could."""

    @property
    def unacknowledged(self) -> int:
        """Return how many delivered messages are not settled yet. Any thread may read this."""
        subscription = self._subscription
        return subscription.unacked if subscription and not subscription.is_closed else 0

    def fetch(self, limit: int, timeout: float) -> Sequence[Incoming]:
        """Return up to ``limit`` received messages, waiting up to ``timeout`` seconds for the
        first.

        If the source is not subscribed to its queues, it subscribes first.
        """
        self.keep_alive(idle=False)
        if self._must_resubscribe:
            self._unsubscribe()
        subscription = self._subscription or self._subscribe()
        was_receiving = subscription.was_receiving
        taken = [] if subscription.is_closed else subscription.take(limit, timeout, self._linger)
        if self._to_bind and subscription.was_receiving:
            self.bindings = {
                (queue, each.key): each not in subscription.refused for queue, each in self._to_bind
            }
            self._to_bind = []
        if taken or not was_receiving:
            self._silent_since = monotonic()
        if (ended := subscription.close_reason) is None:
            return [self._incoming(each) for each in taken]
        self._unsubscribe()
        if not subscription.obstacle:
            raise SourceUnavailable(ended.text)
        at = " or ".join(map(str, self._options.connection.addresses))
        error = SourceUnavailable if self._has_received else SourceMisconfigured
        raise error(_advice(at, subscription.obstacle))

    def _incoming(self, delivery: AmqpDelivery) -> Incoming:
        headers, key = delivery.headers, self._ordering_keys.get(delivery.queue)
        # If the queue was partitioned after this retry began, the remaining delay is dropped.
        due_at = None
        if not key and (delay := still_to_wait(headers)):
            due_at = datetime.now(UTC) + delay
        return Incoming(
            handle=delivery,
            body=delivery.body,
            headers=headers,
            queue=delivery.queue,
            consumer=self._consumer_named_in(headers),
            failures=failed_attempts(headers),
            redelivered=may_be_poison(delivery),
            ordering_key=key,
            due_at=due_at,
        )

    def _consumer_named_in(self, headers: Mapping[str, Any]) -> str | None:
        """Return the consumer of the task that a Celery message names, or None for a plain CloudEvent."""
        if not is_from_celery(headers):
            return None
        task = str(headers["task"])
        return next((it.name for it in self._options.consumers if it.task_name == task), task)

    def decode(self, item: Incoming) -> Message | None:
        """Parse the received AMQP message into a ``Message``, or return None for a Debezium
        heartbeat.
        """
        delivery: AmqpDelivery = item.handle
        if delivery.routing_key.startswith(DEBEZIUM_HEARTBEAT_PREFIX):
            return None
        refuse_oversized(item.headers, item.body)
        if delivery.properties.fault:
            raise MalformedMessage("message:", delivery.properties.fault)
        if item.consumer is not None:
            task_id = str(item.headers["id"])
            return require_json(from_task_message(item.headers, item.body, item.consumer, task_id))
        key, attempt = first_routing_key(delivery), item.failures + 1
        message = from_amqp(delivery.properties, item.body, routing_key=key, attempt=attempt)
        return require_json(message)

    def id_of(self, item: Incoming) -> str:
        """Return the id under which the message would be listed as a dead letter."""
        return dead_letter_id(item.handle)

    def ack(self, item: Incoming) -> None:
        """Acknowledge the message. Acks are collected for up to 50 ms and sent together."""
        item.handle.ack()

    def retry(self, item: Incoming, delay: timedelta, *, failures: int) -> None:
        """Schedule the message for redelivery after ``delay``.

        The message is copied to a queue in which it waits, and the original is acknowledged once
        the copy is confirmed. ``failures`` is the number of failed attempts to record in the copy.

        A long delay takes several stays in a wait queue. If the message arrived before it was due,
        it waits for the rest of its earlier delay, and ``delay`` is ignored.
        """
        if item.due_at and item.due_at > datetime.now(UTC):
            delay = still_to_wait(item.headers)  # This is the next step of a long delay.
        self._republisher.retry(item.handle, delay, failures, may_be_poison=item.redelivered)

    def dead_letter(self, item: Incoming, reason: str) -> None:
        """Move the message to the dead-letter queue.

        The original is acknowledged only after RabbitMQ has confirmed the copy.
        """
        self._republisher.dead_letter(item.handle, reason, item.cause)

    def is_lost(self, item: Incoming) -> bool:
        """Return whether the message can no longer be acknowledged, so that it must not be handled.

        This is the case if the subscription that received it has ended or is about to be replaced.
        RabbitMQ then redelivers the message.
        """
        subscription: Subscription = item.handle.subscription
        is_replaced = self._must_resubscribe or subscription is not self._subscription
        return is_replaced or subscription.is_closed

    def is_connected(self) -> bool:
        """Return whether the source has a subscription to its queues that RabbitMQ has accepted."""
        return self._subscription is not None and self._subscription.was_receiving

    def begin_pass(self) -> None:
        """Prefetch only one message per queue if a queue is ordered.

        Otherwise each pass that ends behind a failed message would return the prefetched messages
        to RabbitMQ, until they reach their delivery limit without ever being tried.
        """
        if self._ordering_keys:
            self._prefetch = Prefetch(1, len(self.queues), self._timeout)
            self._linger = 0.0

    def is_drained(self) -> bool:
        """Return whether the queues seem empty: the source is connected and was idle for a second."""
        return self.is_connected() and monotonic() - self._silent_since >= _DRAINED_AFTER

    def flush(self) -> None:
        """Send the collected acks now.

        The worker calls this before it handles a message that may crash the process. A crash would
        lose unsent acks, and a message that ``retry()`` has copied would then be delivered twice.
        """
        if self._subscription:
            self._subscription.flush()

    def record_duration(self, seconds: float, messages: int) -> None:
        """Record that handling ``messages`` messages took ``seconds``, to adjust the prefetch
        limit.
        """
        self._prefetch.record_duration(seconds, messages)
        # Nothing is delivered while the prefetch limit is reached.
        self._silent_since = monotonic()

    def keep_alive(self, *, idle: bool) -> None:
        """Make the next ``fetch()`` resubscribe if the prefetch limit is too high or too low for
        the speed of the handlers.

        Resubscribing returns the prefetched messages to RabbitMQ, so that they do not exceed its
        ``consumer_timeout`` behind slow handlers. Until that ``fetch()``, the worker skips them. A
        planned resubscription is never cancelled, because later messages would then overtake the
        skipped ones. Do nothing if ``idle`` is true.
        """
        subscription = self._subscription
        if subscription and not idle and self._prefetch.needs_resize(subscription.unacked):
            self._must_resubscribe = True

    def skip_queues(self, names: frozenset[str]) -> None:
        """Stop receiving from the named queues, which are paused, and receive from all others.

        All prefetched messages are returned to RabbitMQ, including those of the other queues. The
        next ``fetch()`` subscribes to the other queues again.
        """
        self._skipped = names
        self._unsubscribe()

    def close(self) -> None:
        """Send the collected acks and disconnect. RabbitMQ redelivers the unsettled messages."""
        self._unsubscribe()
        self._republisher.close()

    def _reset_counts(self, subscription: Subscription) -> None:
        """Replace the prefetched messages that have been returned before with copies.

        Each restart and each pause returns them, so they would reach the delivery limit without being tried.
        """
        for each in subscription.unsettled.copy().values():
            returned = each.headers.get("x-delivery-count")
            is_at_risk = isinstance(returned, int) and returned >= _POISON_REDELIVERIES
            if is_at_risk and each.queue not in self._ordering_keys:
                delay, attempts = still_to_wait(each.headers), failed_attempts(each.headers)
                self._republisher.retry(each, delay, attempts, may_be_poison=True)

    def _subscribe(self) -> Subscription:
        self._choose_prefetch()
        if not self._has_received:
            self._refuse_to_overtake()
        queues = self.queues.values()
        for queue in map(self._options.topology.work_queue, self.queues):
            # outbox_topology creates no wait queues for the durable inbox.
            if queue.name in outbox_settings().celery.receive_from:
                with suppress(BrokerUnavailable):  # The subscription reports it.
                    declare_wait_queues(queue, self._options.connection)
        needed = {queue.dead_letter_queue for queue in queues}
        needed |= {name for queue in queues for _, name in queue.wait_queues}
        dead_letters = Exchange(self._options.topology.dead_letter_exchange, "direct")
        self._subscription = Subscription(
            self._options.connection,
            [name for name in self._options.consumed if name not in self._skipped],
            prefetch=self._prefetch.size,
            needed=[dead_letters, *map(Queue, sorted(needed))],
            bindings=[binding for _, binding in self._to_bind],
        )
        return self._subscription

    def _refuse_to_overtake(self) -> None:
        """Refuse to read partitions while earlier events wait in the queue that they have replaced."""
        for queue in {it.name for it in self.queues.values()}.difference(self.queues):
            try:
                number = left_unpartitioned(queue, self._options.connection)
            except BrokerUnavailable as error:
                raise SourceUnavailable(str(error)) from None
            if number:
                raise SourceMisconfigured(
                    f"The queue {queue!r} has partitions now, but its former queue of that name still"
                    f" has {message_count_text(number)}, which nothing would read. Move them to the partitions"
                    " and delete that queue, as docs/howto/rabbitmq.md describes."
                )

    def _unsubscribe(self) -> None:
        if self._subscription:
            self._has_received |= self._subscription.was_receiving
            if not self._subscription.is_closed:
                with suppress(SourceUnavailable):
                    self._reset_counts(self._subscription)
            self._subscription.close()
        self._subscription, self._must_resubscribe = None, False

    def _choose_prefetch(self) -> None:
        before, self._prefetch.size = self._prefetch.size, self._prefetch.fitting
        if self._prefetch.size < before and not self._has_reduced:
            self._has_reduced = True
            logger.warning(
                "Handling a message takes %.2f s, and RabbitMQ waits only %g s for an ack."
                " Reducing the prefetch limit per queue from %d to %d, so that prefetched"
                " messages do not time out.",
                self._prefetch.seconds,
                self._timeout,
                before,
                self._prefetch.size,
                extra={"event": "prefetch_reduced", "prefetch": self._prefetch.size},
            )


def may_be_poison(delivery: AmqpDelivery) -> bool:
    """Return whether the message was redelivered so often that it may have crashed a consumer
    process.

    That takes two redeliveries on a quorum queue, and one on a classic queue, which does not count
    them. When such a message is retried, its copy gets a header for which this also returns True.
    """
    headers = delivery.headers
    if has_poison_mark(headers):
        return True
    # From RabbitMQ 4.3, x-delivery-count excludes redeliveries caused by consumer_timeout.
    returned = headers.get("x-acquired-count", headers.get("x-delivery-count"))
    if isinstance(returned, int):
        return returned >= _POISON_REDELIVERIES
    return delivery.redelivered  # classic queues do not count deliveries


def _advice(at: str, obstacle: CloseReason) -> str:
    if obstacle.code == spec.ACCESS_REFUSED:
        return (
            f"RabbitMQ at {at} does not let outbox_consume read its queue: {obstacle.text}. Give"
            " this user the permission to read the queue."
        )
    return (
        f"RabbitMQ at {at} says: {obstacle.text}. Define the queue in OUTBOX['TOPOLOGY'] and run"
        " manage.py outbox_topology, which also creates the queues and exchanges for retries and"
        " dead letters."
    )
