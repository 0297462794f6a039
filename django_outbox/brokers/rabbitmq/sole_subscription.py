"""Consume from a queue only while nobody else does, so that its messages arrive in order.

RabbitMQ's own means do not fit: a single active consumer needs an argument that an existing queue cannot
get, and quorum queues ignore ``exclusive``. So the subscription counts the queue's consumers. A consumer
counts for as long as it may have unacknowledged messages, and those return to the front of the queue.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Any, Final

from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.frames import RawDelivery
from django_outbox.brokers.rabbitmq.options import ConnectionOptions
from django_outbox.brokers.rabbitmq.subscription import Subscription

#: The seconds between two counts of the queue's consumers.
COUNT_INTERVAL: Final = 1.0


class SoleSubscription(Subscription):
    """A subscription that waits for ``begin()``, and ends if another consumer joins it."""

    def __init__(
        self,
        options: ConnectionOptions,
        queue: str,
        *,
        prefetch: int,
        on_change: Callable[[], object],
    ) -> None:
        """Connect. The I/O thread calls ``on_change`` whenever the owner may have something to do."""
        self.other_consumers: int | None = None
        """The latest number of the queue's other consumers, or None before the first count."""
        self._queue = queue
        self._on_change = on_change
        self._may_begin_until = -inf
        self._is_consuming = False
        self._timer: Any = None
        super().__init__(options, [queue], prefetch=prefetch)

    def begin(self, deadline: float) -> None:
        """Start consuming if a new count finds no consumer before this monotonic time.

        The caller must hold a lease until then, so that no other process starts at the same moment.
        """

        def count() -> None:
            self._may_begin_until = deadline
            self._count()

        self.call(count)

    # The methods below run only in the I/O thread.

    def on_closed(self, reason: CloseReason) -> None:
        super().on_closed(reason)
        self._on_change()

    def _consume(self, frame: Any) -> None:
        self._count()

    def _count(self) -> None:
        if self.is_closed or not self._channel.is_open:
            return
        if self._timer is not None:
            self.loop.remove_timeout(self._timer)
            self._timer = None
        was_consuming = self._is_consuming
        self._channel.queue_declare(
            self._queue,
            passive=True,
            callback=lambda frame: self._on_counted(frame.method.consumer_count - was_consuming),
        )

    def _on_counted(self, others: int) -> None:
        self.other_consumers = max(others, 0)
        if self._is_consuming and self.other_consumers:
            self.cut(CloseReason("another consumer has begun to read the queue"))
            return
        may_begin = not self._is_consuming and monotonic() < self._may_begin_until
        if may_begin and not self.other_consumers:
            self._is_consuming = True
            super()._consume(None)
        if self._timer is None:
            self._timer = self.loop.call_later(COUNT_INTERVAL, self._count)
        self._on_change()

    def _on_delivery(self, raw: RawDelivery) -> None:
        super()._on_delivery(raw)
        self._on_change()
