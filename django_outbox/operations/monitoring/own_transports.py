"""Read the backlog of the transports that users write."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from django_outbox.operations.dead_letters.own_transports import dead_letter_queue_of
from django_outbox.publishers.broker import QueueDepth
from django_outbox.transports import HasQueues, Measurable, Requeueable


class OwnMonitor:
    """A ``QueueMonitor`` for a publisher that names its queues."""

    def __init__(self, alias: str, publisher: HasQueues) -> None:
        self.transport: str = getattr(publisher, "transport", alias)
        self._publisher = publisher
        has_dead = isinstance(publisher, Requeueable)
        self.queues = [
            QueueDepth(name, dead_letter_queue_of(name) if has_dead else "")
            for name in publisher.queue_names
        ]

    def read(self) -> Sequence[QueueDepth]:
        """Return each queue's backlog. Its dead letters are added later, from the table."""
        publisher = self._publisher
        return [
            replace(
                each,
                backlog=publisher.backlog(each.name) if isinstance(publisher, Measurable) else None,
                dead=0 if each.dead_letter_queue else None,
            )
            for each in self.queues
        ]

    def close(self) -> None:
        """Do nothing, because the publisher is shared, and is closed with the others."""
