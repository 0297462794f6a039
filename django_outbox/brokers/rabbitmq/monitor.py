"""Read the length and the number of consumers of RabbitMQ's queues, over a connection that stays open."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import replace
from functools import partial
from typing import Any, Final

from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.nodes import NodeCheck, find_node
from django_outbox.brokers.rabbitmq.options import ConnectionOptions
from django_outbox.brokers.rabbitmq.topology import Topology, answer_of
from django_outbox.conf import outbox_settings
from django_outbox.foundation.logs.pika import quiet_pika
from django_outbox.publishers.broker import BrokerUnavailable, QueueDepth

#: Seconds after which the next node is asked too, and seconds that a node or a queue has for its
#: answer. The status waits only two seconds for the whole reading.
_HEAD_START, _PATIENCE = 0.25, 1.25
#: The number of queues that are asked at the same time, each on its own channel.
_AT_ONCE: Final = 100
_SILENT: Final = CloseReason("the queue does not answer, so its node may be down")

#: For each queue's name, its (messages, consumers) pair of counts, or the reason why it is unknown.
type Counts = Mapping[str, tuple[int, int] | CloseReason]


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
        self._connection: NodeCheck | None = None
        own = {each.dead_letter_queue: each.name for each in topology.queues}
        self.queues = [QueueDepth(own.get(dead, ""), dead) for dead in topology.dead_letter_queues]
        self.queues += map(QueueDepth, unlisted)
        stored = outbox_settings().celery.receive_from
        self._optional = {
            name for each in topology.queues if each.name in stored for _, name in each.wait_queues
        }
        """The wait queues of the durable inbox, which exist only if the queue was once read in another way."""
        self._absent: set[str] = set()
        """The optional queues that are not asked for again, because RabbitMQ logs an error each time."""

    @quiet_pika()
    def read(self) -> list[QueueDepth]:
        """Return the message and consumer counts of each queue.

        :raises BrokerUnavailable: If no node can be reached that is part of its cluster's majority.
            Any other node would report old counts.
        """
        connection = self._working_node()
        names = [name for each in self.queues for name in self._names(each)]
        counts = dict(_ask(connection, (name for name in names if name not in self._absent)))
        for name in self._optional.intersection(counts):
            answer = counts[name]
            if isinstance(answer, CloseReason) and answer.is_missing:
                self._absent.add(name)
        counts |= dict.fromkeys(self._absent, (0, 0))
        if _SILENT in counts.values():
            connection.abort()  # The unanswered channels would pile up.
            self._connection = None
        return [self._depth(counts, each) for each in self.queues]

    @quiet_pika()
    def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            self._connection.close()

    def _working_node(self) -> NodeCheck:
        options = self._options
        if self._connection is not None:
            timeout = _HEAD_START if len(options.addresses) > 1 else _PATIENCE
            if self._connection.passes_again(timeout):
                return self._connection
            self._connection.abort()
            options = options.ending_with(self._connection.node)
        timeout = options.connect_timeout + 1  # The connections report their own timeouts first.
        search = find_node(
            options, "monitor", head_start=_HEAD_START, patience=_PATIENCE, timeout=timeout
        )
        self._connection = search.found
        if search.found is None:
            problems = "; ".join(search.problems.values())
            raise BrokerUnavailable(f"No connection to RabbitMQ: {problems}")
        return search.found

    def _names(self, depth: QueueDepth) -> list[str]:
        """Return the names of all RabbitMQ queues that an entry covers."""
        queue = self._topology.queue_of(depth.name)
        own = [*queue.names, *(name for _, name in queue.wait_queues)] if queue else [depth.name]
        return [name for name in (*own, depth.dead_letter_queue) if name]

    def _depth(self, answers: Counts, depth: QueueDepth) -> QueueDepth:
        if depth.dead_letter_queue:
            depth = replace(depth, dead=_total(answers, [depth.dead_letter_queue]))
        if not depth.name:
            return depth
        queue = self._topology.queue_of(depth.name)
        counts = _counts(answers, queue.names if queue else [depth.name])
        if isinstance(counts, CloseReason):
            if counts.is_missing:
                return replace(depth, problem="the queue does not exist", is_missing=True)
            return replace(depth, problem=counts.text)
        waits = [name for _, name in queue.wait_queues] if queue else []
        return replace(
            depth,
            backlog=sum(messages for messages, _ in counts),
            retrying=_total(answers, waits) if waits else None,
            # Report the minimum, because one partition without a consumer is enough to leave
            # messages unhandled.
            attached=min(consumers for _, consumers in counts),
        )


def _ask(connection: NodeCheck, names: Iterable[str]) -> Counts:
    """Ask for the counts of the named queues, until all have answered or the answers stop.

    RabbitMQ takes up to a minute to answer for a classic queue whose node is down, so the requests
    do not wait for each other.
    """
    counts: dict[str, tuple[int, int] | CloseReason] = dict.fromkeys(names, _SILENT)
    unasked = deque(counts)
    asked: dict[Future[Any], str] = {}
    # A channel is still in use for a moment after its answer.
    most = max(min(_AT_ONCE, connection.pika.params.channel_max // 4), 1)
    while unasked or asked:
        while unasked and len(asked) < most:
            name = unasked.popleft()
            asked[connection.request(partial(_declare_passively, name))] = name
        answered, _ = wait(asked, _PATIENCE, FIRST_COMPLETED)
        if not answered:
            break
        for request in answered:
            answer = answer_of(request)
            if not isinstance(answer, CloseReason):
                answer = answer.method.message_count, answer.method.consumer_count
            counts[asked.pop(request)] = answer
    return counts


def _declare_passively(name: str, channel: Any, done: Any) -> None:
    channel.queue_declare(name, passive=True, callback=done)


def _total(answers: Counts, names: Sequence[str]) -> int | None:
    counts = _counts(answers, names)
    return None if isinstance(counts, CloseReason) else sum(messages for messages, _ in counts)


def _counts(answers: Counts, names: Sequence[str]) -> list[tuple[int, int]] | CloseReason:
    """Return a (messages, consumers) pair of counts for each named queue.

    If RabbitMQ has not reported on one of them, return the reason instead of the list.
    """
    counts = []
    for name in names:
        answer = answers[name]
        if isinstance(answer, CloseReason):
            return answer
        counts.append(answer)
    return counts
