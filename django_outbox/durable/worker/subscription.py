"""Ask RabbitMQ for fewer messages while slots of the pool are reserved for calls from their rows.

RabbitMQ sends the next message as soon as the worker acknowledges one, so the request must come first.

- If Celery's prefetch limit applies to the channel, it is lowered by the number of reserved slots.
- A limit cannot be 0, so the worker unsubscribes while all of its slots are reserved.

A limit that applies to each subscription cannot be changed. Celery uses one with quorum queues and with
RabbitMQ 4. For each reserved slot, one message then waits for the worker's next free slot.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django_outbox.durable import compat
from django_outbox.durable.worker.slots import Slots


class Subscription:
    """A worker's subscription to its queues, until it reconnects. Only its event loop may use it."""

    def __init__(self, consumer: Any, slots: Slots, count_reserved: Callable[[], int]) -> None:
        self._pool = consumer.pool
        self._reader = consumer.task_consumer
        self._limit = consumer.qos
        self._slots = slots
        self._count_reserved = count_reserved
        self._reserved = 0
        """The number of reserved slots that the broker's settings reflect."""
        self._is_suspended = False
        compat.before_each_ack(self._reader, self.update)
        compat.adjust_channel_limit(self._reader, self._lowered)

    def update(self) -> None:
        """Tell the broker if the number of reserved slots has changed."""
        reserved = self._count_reserved()
        if reserved == self._reserved:
            return
        self._reserved = reserved
        compat.send_prefetch_limit(self._limit)
        if not self._slots.is_open():  # Celery ends the subscription itself.
            return
        if reserved >= compat.pool_size(self._pool) + self._slots.growth():
            self._suspend()
        else:
            self._resume()

    def _lowered(self, limit: int) -> int:
        return max(limit - self._reserved, 1)

    def _suspend(self) -> None:
        if not any(_is_deleted_if_unused(queue) for queue in self._reader.queues):
            self._is_suspended = True
            self._reader.cancel()

    def _resume(self) -> None:
        if self._is_suspended:
            self._is_suspended = False
            self._reader.consume()


def _is_deleted_if_unused(queue: Any) -> bool:
    arguments = queue.queue_arguments or {}
    return bool(queue.auto_delete or queue.expires or arguments.get("x-expires"))
