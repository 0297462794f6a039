"""Notice that a worker has created a queue that had existed before, so its messages may be lost."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from time import monotonic

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.rabbitmq.topology import (
    Item,
    Queue,
    Topology,
    WorkQueue,
    configured_connection,
    declare,
)
from django_outbox.publishers.broker import Finding, State

_THERE = (State.EXISTS, State.CONFLICT, State.CREATED)


class WatchedQueue:
    """Declares one work queue for a worker, and tells its first creation from a later one."""

    def __init__(self, topology: Topology, queue: WorkQueue) -> None:
        self.queue = queue
        self.topology = replace(topology, queues=(queue,))
        self._has_existed = False
        self._recreated_at: float | None = None

    @property
    def recreated_ago(self) -> float | None:
        """The seconds since this worker has created the queue again, or None if it has not."""
        return None if self._recreated_at is None else round(monotonic() - self._recreated_at, 3)

    def declare(self, *, dry_run: bool = False) -> list[Finding[Item]]:
        """Create what the queue needs, and return the result for each item.

        :raises BrokerUnavailable: If RabbitMQ is unreachable.
        """
        connection, names = configured_connection(), self.queue.names
        if not (self._has_existed or dry_run):
            # Wait queues are created after their queue, so they show that it was there.
            traces = [*names, *(name for _, name in self.queue.wait_queues)]
            before = list(declare(self.topology, connection, dry_run=True))
            self._has_existed = _has_any(before, traces, _THERE)
        findings = list(declare(self.topology, connection, dry_run=dry_run))
        if self._has_existed and _has_any(findings, names, [State.CREATED]):
            self._recreated_at = monotonic()
            logger.error(
                "The queue %r was deleted, and this worker has created it again. If it had messages,"
                " replay them in the service that publishes them.",
                self.queue.name,
                extra={"event": "queue_recreated", "queue": self.queue.name},
            )
        self._has_existed |= _has_any(findings, names, _THERE)
        return findings


def _has_any(
    findings: Iterable[Finding[Item]], names: Collection[str], states: Collection[State]
) -> bool:
    return any(
        isinstance(each.item, Queue) and each.item.name in names and each.state in states
        for each in findings
    )
