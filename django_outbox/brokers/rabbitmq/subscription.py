"""Receive deliveries from RabbitMQ queues over one channel, and pass them to another thread.

The I/O thread sends heartbeats and acks while a handler runs. Only deliveries marked as done are
acknowledged. When the connection ends, the broker redelivers all others.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any, Final, NamedTuple

from pika import exceptions
from pika.channel import Channel
from pika.spec import ACCESS_REFUSED

from django_outbox.brokers.rabbitmq.connection import CloseReason, refusal
from django_outbox.brokers.rabbitmq.frames import RawDelivery, RawProperties, parse_properties
from django_outbox.brokers.rabbitmq.nodes import ClusterConnection
from django_outbox.brokers.rabbitmq.options import ConnectionOptions
from django_outbox.brokers.rabbitmq.topology import Binding, Item, Queue, send_declaration

_NAME: Final = "django_outbox consumer"
#: Seconds for which acks are collected. They are sent earlier if they reach half the prefetch
#: limit.
_GATHER: Final = 0.05
#: Seconds that ``flush`` waits for the broker.
_FLUSH_TIMEOUT: Final = 2.0


class AmqpDelivery(NamedTuple):
    """A message received from the broker, with the subscription that can acknowledge it."""

    subscription: Subscription
    tag: int
    queue: str
    exchange: str
    routing_key: str
    redelivered: bool
    properties: RawProperties
    body: bytes

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.tag} from {self.queue!r}>"

    @property
    def headers(self) -> Mapping[str, Any]:
        """The message's headers."""
        return self.properties.headers

    def ack(self) -> None:
        """Acknowledge the delivery. This has no effect if the connection has closed."""
        self.subscription.ack(self.tag)

    def reject(self) -> None:
        """Reject the delivery, so the broker sends it unchanged to the dead-letter exchange."""
        self.subscription.reject(self.tag)


class AckWindow:
    """Tracks the unacknowledged deliveries of one channel. It performs no I/O."""

    def __init__(self) -> None:
        self._is_done: dict[int, bool] = {}
        """For each unacknowledged delivery tag, in ascending order, whether its handling has
        finished.
        """
        self._done = 0

    def __len__(self) -> int:
        """Return the number of deliveries that are neither acknowledged nor rejected."""
        return len(self._is_done)

    def received(self, tag: int) -> None:
        """Record that a delivery has arrived."""
        self._is_done[tag] = False

    def done(self, tag: int) -> int:
        """Mark a delivery as done, and return the number of acks that are waiting to be sent."""
        if self._is_done.get(tag) is False:
            self._is_done[tag] = True
            self._done += 1
        return self._done

    def gone(self, tag: int) -> None:
        """Forget a delivery that was rejected and therefore needs no ack."""
        self._done -= self._is_done.pop(tag, False)

    def take(self) -> list[tuple[int, bool]]:
        """Remove the deliveries that are marked as done, and return the acks to send for them.

        Each ack is a (delivery tag, multiple) pair, in which ``multiple`` means that it covers all
        earlier tags too. One ack covers everything before the first unfinished delivery. Each
        finished delivery after that gets its own ack.
        """
        leading_done = list(takewhile(self._is_done.__getitem__, self._is_done))
        done = [tag for tag, is_done in self._is_done.items() if is_done] if self._done else []
        for tag in done:
            del self._is_done[tag]
        self._done = 0
        acks = [(leading_done[-1], len(leading_done) > 1)] if leading_done else []
        return acks + [(tag, False) for tag in done[len(leading_done) :]]


class Subscription(ClusterConnection):
    """A connection that consumes from queues.

    It connects on construction and cannot be reopened.
    """

    def __init__(
        self,
        options: ConnectionOptions,
        queues: Sequence[str],
        *,
        prefetch: int,
        needed: Sequence[Item] = (),
        bindings: Sequence[Binding] = (),
    ) -> None:
        """Connect and subscribe, with a limit of ``prefetch`` unacknowledged deliveries per queue.

        Consuming starts only if ``queues`` and the ``needed`` exchanges and queues all exist.
        The latter are only checked, not consumed from. Any that the RabbitMQ user has no
        permission to inspect are assumed to exist.

        The ``bindings`` are declared first. Consuming starts even if RabbitMQ refuses them.
        """
        self.refused: list[Binding] = []
        """The bindings that RabbitMQ has refused. The list is complete once ``was_receiving`` is true."""
        self._unbound = deque(bindings)
        self.obstacle: CloseReason | None = None
        """RabbitMQ's error if the subscription failed for a reason that an operator must fix, or
        None.

        Either a queue or exchange is missing, or the user may not read a queue.
        """
        self._queues = {f"{_NAME} {number}": queue for number, queue in enumerate(queues)}
        """The queue names, keyed by consumer tag."""
        self._prefetch = prefetch
        self._unchecked = deque[Item]([*needed, *map(Queue, queues)])
        """The exchanges and queues that remain to be checked. The first is being checked now."""
        self._deliveries: SimpleQueue[AmqpDelivery | None] = SimpleQueue()
        self.unsettled: dict[int, AmqpDelivery] = {}
        """The deliveries that are neither done nor rejected, by tag. Copy it before iterating."""
        self._acks = threading.Lock()  # guards the window and the flag
        self._window = AckWindow()
        self._is_flush_scheduled = False
        self._channel: Any = None
        self._has_begun = threading.Event()
        super().__init__(options, _NAME, self._on_delivery)

    @property
    def was_receiving(self) -> bool:
        """Whether the needed exchanges and queues were found and RabbitMQ accepted the
        subscription.
        """
        return self._has_begun.is_set()

    @property
    def unacked(self) -> int:
        """The number of deliveries that have not been acknowledged yet."""
        return len(self._window)

    def take(self, limit: int, timeout: float, linger: float = 0.0) -> list[AmqpDelivery]:
        """Return up to ``limit`` deliveries, or an empty list if none arrives within ``timeout``.

        After the first delivery, wait up to ``linger`` seconds for more.
        """
        taken: list[AmqpDelivery] = []
        until = monotonic() + timeout
        while len(taken) < limit:
            try:
                delivery = self._deliveries.get(timeout=max(until - monotonic(), 0))
            except Empty:
                break
            if delivery is None:
                break
            taken.append(delivery)
            if len(taken) == 1:
                until = monotonic() + linger
        return taken

    def ack(self, tag: int) -> None:
        """Mark the delivery with this tag as done, so that it is acknowledged shortly.

        Acks are collected for up to 50 ms, because each send wakes the I/O thread, which takes the
        GIL from the handler thread.
        """
        self.unsettled.pop(tag, None)
        with self._acks:
            is_urgent = self._window.done(tag) == max(self._prefetch // 2, 1)
            is_scheduled, self._is_flush_scheduled = self._is_flush_scheduled, True
        if is_urgent:
            self.call(self._flush)
        elif not is_scheduled:
            self.call(self._flush_soon)

    def flush(self) -> bool:
        """Send the pending acks now, wait briefly, and return whether the broker has read them."""
        is_read = threading.Event()
        self.call(partial(self._flush_and_ask, is_read))
        return not self.is_closed and is_read.wait(_FLUSH_TIMEOUT)

    def reject(self, tag: int) -> None:
        """Reject a delivery without requeueing it."""
        self.unsettled.pop(tag, None)
        self.call(partial(self._reject, tag))

    def close(self, *, wait: bool = True) -> None:
        """Send the pending acks and close the connection.

        The broker returns unacknowledged messages to their original position in the queue.
        """
        self.call(self._flush)
        super().close(wait=wait)

    # The methods below run only in the I/O thread.

    def on_closed(self, reason: CloseReason) -> None:
        """Wake the thread that is waiting for a delivery."""
        self._deliveries.put(None)

    def on_open(self) -> None:
        """Open the channel. This runs again after RabbitMQ has closed it to refuse a declaration."""
        if self.pika.is_open:
            self._channel = self.pika.channel(on_open_callback=lambda _: self._check_next())
            self._channel.add_on_close_callback(self._on_lost)
            self._channel.add_on_cancel_callback(self._on_cancelled)

    def _check_next(self) -> None:
        """Ask RabbitMQ whether the next exchange or queue in ``_unchecked`` exists.

        If none is left, declare the next binding. After the last one, set the prefetch limit and
        start consuming.
        """
        if self._unchecked:
            send_declaration(self._channel, self._unchecked[0], True, self._on_declared)
        elif self._unbound:
            send_declaration(self._channel, self._unbound[0], False, self._on_declared)
        else:
            self._channel.basic_qos(prefetch_count=self._prefetch, callback=self._consume)

    def _on_declared(self, frame: Any) -> None:
        (self._unchecked or self._unbound).popleft()
        self._check_next()

    def _consume(self, frame: Any) -> None:
        for tag in self._queues:
            self._consume_as(tag)

    def _consume_as(self, tag: str) -> None:
        # Call the method on the class, because opentelemetry-instrumentation-pika replaces it on
        # each channel instance.
        Channel.basic_consume(
            self._channel,
            self._queues[tag],
            _never_called,
            consumer_tag=tag,
            arguments=self._consumer_arguments(),
            callback=self._on_consuming,
        )

    def _consumer_arguments(self) -> dict[str, Any]:
        return {}

    def _on_consuming(self, frame: Any) -> None:
        self._has_begun.set()

    def _on_delivery(self, raw: RawDelivery) -> None:
        with self._acks:
            self._window.received(raw.delivery_tag)
        delivery = self.unsettled[raw.delivery_tag] = AmqpDelivery(
            self,
            raw.delivery_tag,
            self._queues[raw.consumer_tag],
            raw.exchange,
            raw.routing_key,
            raw.redelivered,
            parse_properties(raw.properties),
            raw.body,
        )
        self._deliveries.put(delivery)

    def _on_cancelled(self, frame: Any) -> None:
        # From RabbitMQ 4.3, a quorum queue also cancels a consumer that does not acknowledge in
        # time.
        reason = "its queue was deleted or has moved, or an ack took longer than consumer_timeout"
        self.cut(CloseReason(f"the broker cancelled the consumer: {reason}"))

    def _on_lost(self, channel: Any, error: BaseException) -> None:
        if not isinstance(error, exceptions.ChannelClosedByBroker):
            return  # the connection has ended, and on_closed reports why
        if self._unchecked and error.reply_code == ACCESS_REFUSED:
            # RabbitMQ 4 answers a passive declare only if the user has a permission on the
            # resource. Versions 4.2.6 and 4.3.0 require the configure permission.
            self._unchecked.popleft()
            self.loop.call_later(0, self.on_open)
            return
        if not self._unchecked and self._unbound:
            self.refused.append(self._unbound.popleft())
            self.loop.call_later(0, self.on_open)
            return
        reason = refusal(error)
        # The same code is used if another client consumes the queue exclusively, which is
        # temporary.
        is_forbidden = reason.code == ACCESS_REFUSED and not reason.text.endswith(
            "in exclusive use"
        )
        if (self._unchecked and reason.is_missing) or is_forbidden:
            self.obstacle = reason
        text = f"the broker closed the channel: {reason.text}"
        self.cut(CloseReason(text, code=reason.code))

    def _flush_soon(self) -> None:
        if not self.is_closed:
            self.loop.call_later(_GATHER, self._flush)

    def _flush(self) -> None:
        with self._acks:
            self._is_flush_scheduled = False
            acks = self._window.take()
        # Acks fail on a closing channel, and the broker then redelivers the messages.
        with suppress(exceptions.AMQPError):
            for tag, multiple in acks:
                self._channel.basic_ack(tag, multiple)

    def _flush_and_ask(self, is_read: threading.Event) -> None:
        self._flush()
        # The broker does not answer acks. This request changes nothing, but its answer shows that
        # the broker has read the earlier acks.
        with suppress(exceptions.AMQPError):
            self._channel.basic_qos(prefetch_count=self._prefetch, callback=lambda _: is_read.set())

    def _reject(self, tag: int) -> None:
        with self._acks:
            self._window.gone(tag)
        with suppress(exceptions.AMQPError):
            self._channel.basic_reject(tag, requeue=False)


def _never_called(*arguments: Any) -> None:
    """Do nothing. pika requires this callback but never calls it: frames.py decodes messages."""
