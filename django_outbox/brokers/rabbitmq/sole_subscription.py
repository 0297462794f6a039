"""Consume from a queue only while nobody else does, so that its messages arrive in order.

RabbitMQ's own means do not fit: a single active consumer needs an argument that an existing queue cannot
get, and quorum queues ignore ``exclusive``. So the subscription counts the queue's consumers. A consumer
counts for as long as it may have unacknowledged messages, and those are delivered before all new ones.

A quorum queue's count has two flaws. It includes the consumers of a lost node until that node returns. And
if the queue's leader does not answer within 250 ms, the count is zero for both consumers and messages.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Any, Final, NamedTuple

from django_outbox.brokers.rabbitmq.connection import CloseReason
from django_outbox.brokers.rabbitmq.options import Address, ConnectionOptions
from django_outbox.brokers.rabbitmq.paced_subscription import PacedSubscription

#: The seconds between two counts of the queue's consumers.
COUNT_INTERVAL: Final = 1.0
#: RabbitMQ drops a frozen process, and takes its messages back, after two to three times this many seconds.
_HEARTBEAT: Final = 20
#: The seconds after which a cluster has noticed a silent node at the latest, with the default ``net_ticktime``.
_NODE_NOTICED: Final = 75.0
#: From version 4.3, the default seconds for which a queue then keeps the messages of that node's consumers.
_MESSAGES_KEPT: Final = 60.0

#: A consumer that leaves within these seconds after this one has joined it was not lost, but has given way.
_PROBATION: Final = 5.0

#: After these seconds without a certain count, the queue has lost its leader, or this node its cluster.
_LEADERLESS: Final = 4.0
_CUT_OFF: Final = 20.0

JOINED: Final = CloseReason("another consumer has begun to read the queue")
WAS_NOT_LOST: Final = CloseReason(
    "a consumer that seemed lost was still running. Check that no copy of this project reads the queue"
)


class QueueCount(NamedTuple):
    """What RabbitMQ reports about a queue."""

    messages: int
    consumers: int

    @property
    def is_certain(self) -> bool:
        """Whether the numbers cannot be those of a quorum queue whose leader has not answered."""
        return bool(self.messages or self.consumers)


class SoleSubscription(PacedSubscription):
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
        self.count: QueueCount | None = None
        """The latest count before the subscription began to consume, or None before the first count."""
        self.lost_consumers = 0
        """How many consumers of lost nodes RabbitMQ counts beside this one."""
        self.is_consuming = False
        self.is_alone = False
        """Whether it is certain that this is the only real consumer, so that its messages may be used."""
        self._addresses = options.addresses
        self._queue = queue
        self._on_change = on_change
        self._may_begin_until = -inf
        self._probation_ends = -inf
        self._certain_at = monotonic()
        self._has_leader_since = monotonic()
        self._timer: Any = None
        super().__init__(options.with_heartbeat_up_to(_HEARTBEAT), [queue], prefetch=prefetch)

    def begin(self, deadline: float, lost_consumers: int) -> None:
        """Start consuming if a new count finds only the lost consumers before this monotonic time.

        The caller must hold a lease until then, so that no other process starts at the same moment.
        """

        def count() -> None:
            if not self.is_consuming:
                self._may_begin_until = deadline
                self.lost_consumers = lost_consumers
                self._count()

        self.call(count)

    def seconds_until_return(self) -> float:
        """Return how long RabbitMQ may keep the messages of a consumer after it was lost with its node."""
        # The other nodes notice at once if a node's process has ended, because its host then answers.
        if not self._keeps_messages() or any(map(_refuses_connections, self._addresses)):
            return _NODE_NOTICED
        return _NODE_NOTICED + _MESSAGES_KEPT

    def has_new_leader(self) -> bool:
        """Return whether the queue may still keep such messages, because each leader counts their time again."""
        return self._keeps_messages() and monotonic() < self._has_leader_since + _MESSAGES_KEPT

    def _keeps_messages(self) -> bool:
        version = re.findall(r"\d+", str(self.pika.server_properties.get("version", "")))
        return [int(part) for part in version[:2]] >= [4, 3]

    def most_returns(self) -> int:
        """Return how often a quorum queue has taken back the held message that it took back most often."""
        held = self.unsettled.copy().values()
        counts = [each.headers.get("x-delivery-count") for each in held if each.redelivered]
        return max((count for count in counts if isinstance(count, int)), default=0)

    # The methods below run only in the I/O thread.

    def on_closed(self, reason: CloseReason) -> None:
        super().on_closed(reason)
        self._on_change()

    def _consume(self, frame: Any) -> None:
        self._count()

    def _consumer_arguments(self) -> dict[str, Any]:
        # When a lost node returns, RabbitMQ briefly takes its consumers for real ones.
        return {"x-priority": self.lost_consumers} if self.lost_consumers else {}

    def _count(self) -> None:
        if self.is_closed or not self._channel.is_open:
            return
        if self._timer is not None:
            self.loop.remove_timeout(self._timer)
            self._timer = None
        was_consuming = self.is_consuming
        self._channel.queue_declare(
            self._queue,
            passive=True,
            callback=lambda frame: self._on_counted(frame.method, was_consuming=was_consuming),
        )

    def _on_counted(self, answer: Any, *, was_consuming: bool) -> None:
        count = QueueCount(answer.message_count, answer.consumer_count)
        if self._timer is None:
            self._timer = self.loop.call_later(COUNT_INTERVAL, self._count)
        if monotonic() > self._certain_at + _LEADERLESS:
            self._has_leader_since = monotonic()
        if count.is_certain:
            self._certain_at = monotonic()
        if was_consuming:
            self._check_alone(count)
        elif not self.is_consuming:
            self.count = count
            if monotonic() < self._may_begin_until and count.consumers == self.lost_consumers:
                self.is_consuming = True
                self.is_alone = count.is_certain and not self.lost_consumers
                if self.lost_consumers:
                    self._probation_ends = monotonic() + _PROBATION
                super()._consume(None)
                self._count()
            self._on_change()

    def _check_alone(self, count: QueueCount) -> None:
        others = count.consumers - 1
        if others > self.lost_consumers:
            self.cut(JOINED)
            return
        if not count.consumers:
            if self.is_alone and monotonic() > self._certain_at + _CUT_OFF:
                self.cut(CloseReason("the queue has no leader that this node can reach"))
            return
        has_one_left = others < self.lost_consumers
        self.lost_consumers = others
        if self.is_alone:
            return
        if has_one_left:
            self.cut(WAS_NOT_LOST)
        elif monotonic() >= self._probation_ends:
            self.is_alone = True
            self._on_change()

    def _has_room(self) -> bool:
        # The owner takes nothing until a count has arrived, and that comes after the messages.
        return not self.is_alone or super()._has_room()

    def _on_consuming(self, frame: Any) -> None:
        super()._on_consuming(frame)
        self._on_change()

    def _on_waiting(self) -> None:
        self._on_change()


def _refuses_connections(address: Address) -> bool:
    try:
        socket.create_connection((address.host, address.port), timeout=1).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False
