"""Find out what a running Celery worker reads and holds, for its heartbeats."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.events.redis_dead_letters import queue_of_delivery


class Reading:
    """Observes the connection of one worker to its broker. Call ``update()`` once for each heartbeat."""

    def __init__(self) -> None:
        self.consumer: Any = None
        """Celery's consumer object, or None while the worker is not connected."""
        self.consumed: set[str] | None = None
        """The queues that the worker reads, which an operator can change. None if it is not connected."""
        self.held: Counter[str] = Counter()
        """On Redis, how many messages of each queue the worker has held since the previous update."""
        self._tags: set[str] = set()

    def update(self, names: Mapping[str, str]) -> None:
        """Inspect the worker. ``names`` maps the name of a queue to the name that is reported."""
        consumer = self.consumer
        if consumer is None:
            self.consumed = None
            return
        self.consumed = {names.get(each, each) for each in compat.consumed_queues(consumer)}
        messages = compat.held_messages(consumer)
        self.held = Counter(
            queue_of_delivery(consumer.app, messages[tag].delivery_info)
            for tag in self._tags & messages.keys()
        )
        self._tags = set(messages)

    def of_queue(self, queue: str) -> dict[str, Any]:
        """Return the fields that a heartbeat's report on this queue gets."""
        is_cancelled = self.consumed is not None and queue not in self.consumed
        return {"is_cancelled": is_cancelled, "prefetched": self.held[queue]}
