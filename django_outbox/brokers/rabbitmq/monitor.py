"""Read the length and the number of consumers of RabbitMQ's queues, over a connection that stays open."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from pika import spec

from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.options import ConnectionOptions
from django_outbox.brokers.rabbitmq.topology import AskingConnection, Topology
from django_outbox.logs.pika import quiet_pika
from django_outbox.publishers.broker import QueueDepth


class RabbitMQMonitor:
    """Reads the message and consumer counts of RabbitMQ queues.

    It covers the queues in ``OUTBOX["TOPOLOGY"]``, and any others that the argument ``unlisted``
    names. Messages that a consumer has prefetched are not counted, because AMQP does not report
    them.
    """

    transport = "rabbitmq"

    def __init__(
        self, topology: Topology, options: ConnectionOptions, unlisted: Sequence[str]
    ) -> None:
        self._topology, self._options = topology, options
        self._connection: AskingConnection | None = None
        own = {each.dead_letter_queue: each.name for each in topology.queues}
        self.queues = [QueueDepth(own.get(dead, ""), dead) for dead in topology.dead_letter_queues]
        self.queues += map(QueueDepth, unlisted)

    @quiet_pika()
    def read(self) -> list[QueueDepth]:
        """Return the message and consumer counts of each queue.

        :raises BrokerUnavailable: If RabbitMQ cannot be reached.
        """
        if self._connection is None or self._connection.is_closed:
            self._connection = AskingConnection(self._options, "monitor")
        return [self._depth(self._connection, each) for each in self.queues]

    @quiet_pika()
    def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            self._connection.close()

    def _depth(self, connection: AskingConnection, depth: QueueDepth) -> QueueDepth:
        if depth.dead_letter_queue:
            depth = replace(depth, dead=_total(connection, [depth.dead_letter_queue]))
        if not depth.name:
            return depth
        queue = self._topology.queue_of(depth.name)
        counts = _counts(connection, queue.names if queue else [depth.name])
        if isinstance(counts, CloseReason):
            if counts.code == spec.NOT_FOUND:
                return replace(depth, problem="the queue does not exist", is_missing=True)
            return replace(depth, problem=counts.text)
        waits = [name for _, name in queue.wait_queues] if queue else []
        return replace(
            depth,
            backlog=sum(messages for messages, _ in counts),
            retrying=_total(connection, waits) if waits else None,
            # Report the minimum, because one partition without a consumer is enough to leave
            # messages unhandled.
            attached=min(consumers for _, consumers in counts),
        )


def _total(connection: AskingConnection, names: Sequence[str]) -> int | None:
    counts = _counts(connection, names)
    return None if isinstance(counts, CloseReason) else sum(messages for messages, _ in counts)


def _counts(
    connection: AskingConnection, names: Sequence[str]
) -> list[tuple[int, int]] | CloseReason:
    """Return a (messages, consumers) pair of counts for each named queue.

    If RabbitMQ refuses to report on a queue, return its reason instead of the list.
    """
    counts = []
    for name in names:
        answer = connection.ask_for_queue(name, passive=True)
        if isinstance(answer, CloseReason):
            return answer
        counts.append((answer.method.message_count, answer.method.consumer_count))
    return counts
