"""Receive from queues: one connection, one channel, deliveries handed to whichever thread takes them.

The I/O thread serves heartbeats and acks while a handler is at work. Nothing is acknowledged that was
not said to be done; when the connection ends, the broker delivers the rest again.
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

from django_outbox.rabbitmq.connection import CloseReason, Connection, refusal
from django_outbox.rabbitmq.frames import RawDelivery, RawProperties, parse_properties
from django_outbox.rabbitmq.options import ConnectionOptions

_NAME: Final = "django_outbox consumer"
#: Seconds for which acks are gathered, unless half of the prefetch waits for them.
_GATHER: Final = 0.05
#: Seconds that ``flush`` waits for the broker.
_FLUSH_TIMEOUT: Final = 2.0


class Delivery(NamedTuple):
    """One message as the broker handed it over."""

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

    @property
    def is_lost(self) -> bool:
        """Whether its connection has ended: the broker delivers it again."""
        return self.subscription.is_closed

    def ack(self) -> None:
        """Say that it is done with. Without effect where the connection has ended."""
        self.subscription.ack(self.tag)

    def reject(self) -> None:
        """Have the broker put it into the queue's dead-letter exchange, as it is."""
        self.subscription.reject(self.tag)


class AckWindow:
    """The deliveries of one channel that are not yet acknowledged. No socket, no clock."""

    def __init__(self) -> None:
        self._is_done: dict[int, bool] = {}
        """By delivery tag, in order: the broker numbers them upwards."""
        self._done = 0

    def __len__(self) -> int:
        """How many deliveries are neither acknowledged nor given back."""
        return len(self._is_done)

    def received(self, tag: int) -> None:
        """Note a delivery."""
        self._is_done[tag] = False

    def done(self, tag: int) -> int:
        """Note that a delivery may be acknowledged. Returns how many of them wait for their ack."""
        if self._is_done.get(tag) is False:
            self._is_done[tag] = True
            self._done += 1
        return self._done

    def gone(self, tag: int) -> None:
        """Note that a delivery was given back to the broker and needs no ack."""
        self._done -= self._is_done.pop(tag, False)

    def take(self) -> list[tuple[int, bool]]:
        """The acks to send now, as (tag, multiple).

        One ack with ``multiple`` for everything up to the first delivery that is still at work, and
        one each for what was done out of turn.
        """
        in_turn = list(takewhile(self._is_done.__getitem__, self._is_done))
        done = [tag for tag, is_done in self._is_done.items() if is_done] if self._done else []
        for tag in done:
            del self._is_done[tag]
        self._done = 0
        acks = [(in_turn[-1], len(in_turn) > 1)] if in_turn else []
        return acks + [(tag, False) for tag in done[len(in_turn) :]]


class Subscription(Connection):
    """One connection that receives from queues. Connects as soon as it is made; ends once."""

    def __init__(
        self,
        options: ConnectionOptions,
        queues: Sequence[str],
        *,
        prefetch: int,
        needed_exchanges: Sequence[str] = (),
        needed_queues: Sequence[str] = (),
    ) -> None:
        """``prefetch`` counts per queue.

        Nothing is received unless everything that is needed exists, as far as the broker tells this user.
        """
        self.obstacle: CloseReason | None = None
        """What only a person can mend, in the broker's words: something is not there, or the user may not read it."""
        self._queues = {f"{_NAME} {number}": queue for number, queue in enumerate(queues)}
        """By consumer tag."""
        self._prefetch = prefetch
        self._unchecked = deque(("exchange", name) for name in needed_exchanges)
        """What is still to be asked for: the first is the one that the broker is asked about."""
        self._unchecked += (("queue", name) for name in (*needed_queues, *queues))
        self._deliveries: SimpleQueue[Delivery | None] = SimpleQueue()
        self._acks = threading.Lock()  # guards the window and the flag
        self._window = AckWindow()
        self._is_flush_scheduled = False
        self._channel: Any = None
        self._has_begun = threading.Event()
        super().__init__(options, _NAME, self._on_delivery)

    @property
    def was_receiving(self) -> bool:
        """Whether everything needed was there and the broker has begun to deliver."""
        return self._has_begun.is_set()

    @property
    def unacked(self) -> int:
        """How many deliveries the broker waits for."""
        return len(self._window)

    def take(self, limit: int, timeout: float, linger: float = 0.0) -> list[Delivery]:
        """The next deliveries, at most ``limit``; none where nothing came within ``timeout`` seconds.

        With ``linger``, waits that many seconds for more once the first is there.
        """
        taken: list[Delivery] = []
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
        """Say that a delivery is done with; acks of a few milliseconds are sent together.

        Each wakes the I/O thread, which then takes the interpreter from the one that handles.
        """
        with self._acks:
            is_urgent = self._window.done(tag) == max(self._prefetch // 2, 1)
            is_scheduled, self._is_flush_scheduled = self._is_flush_scheduled, True
        if is_urgent:
            self.call(self._flush)
        elif not is_scheduled:
            self.call(self._flush_soon)

    def flush(self) -> None:
        """Send the gathered acks now, and wait briefly until the broker has read them."""
        is_read = threading.Event()
        self.call(partial(self._flush_and_ask, is_read))
        is_read.wait(0 if self.is_closed else _FLUSH_TIMEOUT)

    def reject(self, tag: int) -> None:
        """Reject a delivery without requeueing it."""
        self.call(partial(self._reject, tag))

    def close(self, *, wait: bool = True) -> None:
        """Send the acks that are due and end. The broker delivers the rest again, in its old place."""
        self.call(self._flush)
        super().close(wait=wait)

    # From here on: in the I/O thread only.

    def on_open(self) -> None:
        """Open the channel."""
        self._open_channel()

    def on_closed(self, reason: CloseReason) -> None:
        """Wake whoever waits for a delivery."""
        self._deliveries.put(None)

    def _open_channel(self) -> None:
        if self.pika.is_open:
            self._channel = self.pika.channel(on_open_callback=lambda _: self._check_next())
            self._channel.add_on_close_callback(self._on_lost)
            self._channel.add_on_cancel_callback(self._on_cancelled)

    def _check_next(self) -> None:
        """Ask whether the next thing that is needed exists. Where all do, begin to receive."""
        if not self._unchecked:
            self._channel.basic_qos(prefetch_count=self._prefetch, callback=self._consume)
            return
        kind, name = self._unchecked[0]
        if kind == "exchange":
            self._channel.exchange_declare(name, passive=True, callback=self._on_exists)
        else:
            self._channel.queue_declare(name, passive=True, callback=self._on_exists)

    def _on_exists(self, frame: Any) -> None:
        self._unchecked.popleft()
        self._check_next()

    def _consume(self, frame: Any) -> None:
        for tag in self._queues:
            self._consume_as(tag)

    def _consume_as(self, tag: str) -> None:
        # The class's own method: opentelemetry-instrumentation-pika replaces that of each channel.
        Channel.basic_consume(
            self._channel,
            self._queues[tag],
            _never_called,
            consumer_tag=tag,
            callback=lambda _: self._has_begun.set(),
        )

    def _on_delivery(self, raw: RawDelivery) -> None:
        with self._acks:
            self._window.received(raw.delivery_tag)
        self._deliveries.put(
            Delivery(
                self,
                raw.delivery_tag,
                self._queues[raw.consumer_tag],
                raw.exchange,
                raw.routing_key,
                raw.redelivered,
                parse_properties(raw.properties),
                raw.body,
            )
        )

    def _on_cancelled(self, frame: Any) -> None:
        # From RabbitMQ 4.3 on this is also how a quorum queue takes back what is not acknowledged in time.
        reason = "its queue was deleted or has moved, or an ack took longer than consumer_timeout"
        self.cut(CloseReason(f"the broker cancelled the consumer: {reason}"))

    def _on_lost(self, channel: Any, error: BaseException) -> None:
        if not isinstance(error, exceptions.ChannelClosedByBroker):
            return  # the connection has ended, and will say how
        if self._unchecked and error.reply_code == ACCESS_REFUSED:
            # RabbitMQ 4 tells whether something exists only to users who have a right on it; 4.2.6 and 4.3.0
            # want the right to configure it.
            self._unchecked.popleft()
            self.loop.call_later(0, self._open_channel)
            return
        reason = refusal(error)
        # Somebody's exclusive consumer is refused with the same code, and goes away by itself.
        is_forbidden = reason.code == ACCESS_REFUSED and not reason.text.endswith(
            "in exclusive use"
        )
        if self._unchecked or is_forbidden:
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
        # On a channel that is closing, acks are void: the broker delivers again.
        with suppress(exceptions.AMQPError):
            for tag, multiple in acks:
                self._channel.basic_ack(tag, multiple)

    def _flush_and_ask(self, is_read: threading.Event) -> None:
        self._flush()
        # An ack has no answer. This changes nothing, and is answered after what came before it on the channel.
        with suppress(exceptions.AMQPError):
            self._channel.basic_qos(prefetch_count=self._prefetch, callback=lambda _: is_read.set())

    def _reject(self, tag: int) -> None:
        with self._acks:
            self._window.gone(tag)
        with suppress(exceptions.AMQPError):
            self._channel.basic_reject(tag, requeue=False)


def _never_called(*arguments: Any) -> None:
    """What pika would call with a delivery, if it saw one."""
