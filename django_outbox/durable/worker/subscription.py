"""Ask RabbitMQ for fewer messages while slots of the pool are reserved for calls from their rows.

RabbitMQ sends the next message as soon as the worker acknowledges one, so the request must come first.

- If Celery's prefetch limit applies to the channel, it is lowered by the number of reserved slots.
- A limit cannot be 0, so the worker unsubscribes while all of its slots are reserved, if that does no harm.

If neither is possible, no slot may be reserved. A limit that applies to each subscription cannot be
changed, and Celery uses one with quorum queues and with RabbitMQ 4.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django_outbox.durable import compat
from django_outbox.durable.worker.slots import Slots
from django_outbox.parts import has_celery_publisher


class Subscription:
    """A worker's subscription to its queues, until it reconnects."""

    def __init__(self, consumer: Any, slots: Slots, count_reserved: Callable[[], int]) -> None:
        self._consumer = consumer
        self._reader = consumer.task_consumer
        self._limit = consumer.qos
        self._slots = slots
        self._count_reserved = count_reserved
        self._reserved = 0
        """The number of reserved slots that the broker's settings reflect."""
        self._is_per_channel = False
        """Celery's event loop sets its limit before it receives a message, which reveals this."""
        self._is_updating = False
        self._is_suspended = False
        compat.before_each_ack(self._reader, self.update)
        compat.adjust_prefetch_limit(self._reader, self._adjusted)

    def can_reserve(self) -> bool:
        """Return whether the broker can be kept from sending a message for one more slot."""
        if self._count_reserved() + 1 < self._all_slots():
            return self._is_per_channel
        return self._may_suspend()

    def update(self) -> None:
        """Tell the broker if the number of reserved slots has changed. Call this in the event loop."""
        # While the worker waits for an answer, it receives messages and may acknowledge them.
        if self._is_updating:
            return
        self._is_updating = True
        try:
            # A worker that is stopping ends its subscription itself, and may have lost its broker.
            while self._reserved != self._count_reserved() and self._slots.is_open():
                self._reserved = self._count_reserved()
                self._tell_broker()
        finally:
            self._is_updating = False

    def _tell_broker(self) -> None:
        compat.send_prefetch_limit(self._limit)
        if self._reserved < self._all_slots():
            self._resume()
        elif self._may_suspend():
            self._is_suspended = True
            self._reader.cancel()

    def _all_slots(self) -> int:
        return compat.pool_size(self._consumer.pool) + self._slots.growth()

    def _adjusted(self, limit: int, is_per_channel: bool) -> int:
        self._is_per_channel = is_per_channel
        if is_per_channel:
            return max(limit - self._reserved, 1)
        if self._is_suspended:
            # The next subscription keeps its limit, so that must not include messages with an ETA.
            return int(self._consumer.initial_prefetch_count)
        return limit

    def _may_suspend(self) -> bool:
        if has_celery_publisher():  # The status would report that nobody consumes the events.
            return False
        return not any(_needs_its_consumer(queue) for queue in self._reader.queues)

    def _resume(self) -> None:
        if self._is_suspended:
            self._is_suspended = False
            self._reader.consume()


def _needs_its_consumer(queue: Any) -> bool:
    """Return whether the queue could be deleted without its consumer, or pass its order to another."""
    if queue.no_declare:  # Its arguments are unknown. The queues of events are declared elsewhere.
        return True
    arguments = queue.queue_arguments or {}
    if arguments.get("x-expires") or arguments.get("x-single-active-consumer"):
        return True
    return bool(queue.auto_delete or queue.expires)
