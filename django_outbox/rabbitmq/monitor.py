"""Read the length and the number of consumers of RabbitMQ's queues, over a connection that stays open."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from pika.spec import NOT_FOUND

from django_outbox.publishers.broker import QueueDepth
from django_outbox.rabbitmq import quiet_pika
from django_outbox.rabbitmq.connection import CloseReason
from django_outbox.rabbitmq.options import ConnectionOptions
from django_outbox.rabbitmq.topology import AskingConnection, Topology, WorkQueue


class RabbitMQMonitor:
    """The ``QueueMonitor`` for the queues in ``OUTBOX["TOPOLOGY"]``.

    AMQP reports only the messages that are ready. Those that a consumer has prefetched are not counted.
    """

    transport = "rabbitmq"

    def __init__(self, topology: Topology, options: ConnectionOptions) -> None:
        self._topology, self._options = topology, options
        self._connection: AskingConnection | None = None
        own = {each.dead_letter_queue: each.name for each in topology.queues}
        self.queues = [QueueDepth(own.get(dead, ""), dead) for dead in topology.dead_letter_queues]

    @quiet_pika()
    def read(self) -> list[QueueDepth]:
        """Return the figures of each queue, or raise ``BrokerUnavailable``."""
        if self._connection is None or self._connection.is_closed:
            self._connection = AskingConnection(self._options, "monitor")
        found = []
        for depth in self.queues:
            if depth.name:
                depth = _depth(self._connection, depth, self._topology.work_queue(depth.name))
            found.append(replace(depth, dead=_total(self._connection, [depth.dead_letter_queue])))
        return found

    @quiet_pika()
    def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            self._connection.close()


def _depth(connection: AskingConnection, depth: QueueDepth, queue: WorkQueue) -> QueueDepth:
    counts = _counts(connection, queue.names)
    if isinstance(counts, CloseReason):
        problem = "the queue does not exist" if counts.code == NOT_FOUND else counts.text
        return replace(depth, problem=problem)
    return replace(
        depth,
        backlog=sum(messages for messages, _ in counts),
        retrying=None
        if queue.is_ordered
        else _total(connection, [name for _, name in queue.wait_queues]),
        # A partition without a consumer is not served, whatever the others have.
        attached=min(consumers for _, consumers in counts),
    )


def _total(connection: AskingConnection, names: Sequence[str]) -> int | None:
    counts = _counts(connection, names)
    return None if isinstance(counts, CloseReason) else sum(messages for messages, _ in counts)


def _counts(
    connection: AskingConnection, names: Sequence[str]
) -> list[tuple[int, int]] | CloseReason:
    """Return the number of messages and of consumers of each queue, or the reason for the first refusal."""

    def ask(name: str) -> tuple[int, int] | CloseReason:
        answer = connection.ask(
            lambda channel, done: channel.queue_declare(name, passive=True, callback=done)
        )
        if isinstance(answer, CloseReason):
            return answer
        return answer.method.message_count, answer.method.consumer_count

    counts = []
    for name in names:
        count = ask(name)
        if isinstance(count, CloseReason):
            return count
        counts.append(count)
    return counts
