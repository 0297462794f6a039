"""What a worker knows about the messages that wait in its queues of the broker."""

from __future__ import annotations

import threading
from enum import Enum, auto
from functools import cached_property
from time import monotonic
from typing import Any, Final, NamedTuple

from django_outbox.brokers.celery.compat import queue_of_message
from django_outbox.brokers.celery.connecting import abandon, connect
from django_outbox.brokers.celery.project import project_app
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.durable import compat
from django_outbox.durable.queues import urgency_on

#: The seconds for which the broker may take to answer, and for which an unused connection is kept.
_TIMEOUT: Final = 4.0
_IDLE: Final = 10.0


class Route(NamedTuple):
    """A queue and a priority. Messages that agree in both arrive in order."""

    queue: str
    niceness: int
    """On every broker, a message with a lower niceness goes first."""

    @property
    def priority(self) -> int:
        """The priority as the broker has it."""
        return abs(self.niceness)


class Progress:
    """How far the workers have got in each route. It tells whether a call has waited for its queue."""

    def __init__(self) -> None:
        self._reached: dict[Route, float] = {}

    def reach(self, route: Route, sent_at: float) -> None:
        """Note that a message which was sent at this Unix time has started in some worker."""
        self._reached[route] = max(sent_at, self.reached(route))

    def reached(self, route: Route) -> float:
        """Return the latest time that ``reach()`` was given, or 0."""
        return self._reached.get(route, 0.0)


class Backlog(Enum):
    """What waits in the broker, as far as it concerns a call."""

    NONE = auto()
    """No message of the call's route, so its envelope would lose no place."""
    OWN = auto()
    """Only messages that the call may pass."""
    OTHER_QUEUE = auto()
    """Also messages in another queue of this worker, with which the call's queue takes turns."""
    URGENT = auto()
    """Also messages that must start before the call."""
    MIXED = auto()
    """Messages that may have any priority, because RabbitMQ does not count by priority."""


class Queues:
    """The queues that one worker reads. Any thread may use it."""

    def __init__(self, keeper: Keeper) -> None:
        self._keeper = keeper
        self._lock = threading.Lock()
        self._connection: Any = None
        self._used_at = 0.0

    @cached_property
    def driver(self) -> str:
        """The kind of the broker, such as ``redis`` or ``amqp``."""
        return str(project_app().connection_for_write().transport.driver_type)

    @property
    def names(self) -> list[str]:
        """The queues from which the worker takes messages. There are none while it is not connected."""
        return compat.queues_of(self._keeper.consumer)

    def route(self, queue: str, priority: object) -> Route:
        """Return the route of a message that has this priority in the broker."""
        return Route(queue, -urgency_on(self.driver, priority))

    def route_of_request(self, request: Any) -> Route:
        """Return the route on which Celery's request has arrived."""
        names = self.names
        if len(names) > 1:
            names = [queue_of_message(self._keeper.consumer, request.message)]
        return self.route(names[0] if names else "", request.delivery_info.get("priority"))

    def backlog(self, route: Route) -> Backlog:
        """Ask the broker what waits beside a call. Without an answer, return ``NONE``."""
        with self._lock:
            self._used_at = monotonic()
            try:
                return self._measure(route)
            except Exception:
                # The broker is down, the queue is missing, or the user lacks the permission.
                self._disconnect()
                return Backlog.NONE

    def _measure(self, route: Route) -> Backlog:
        if self._connection is None:
            self._connection = connect(project_app(), _TIMEOUT)
            self._keeper.run_on_track("broker", "", self._close_if_idle, _IDLE, "close")
        urgent, equal = compat.count_by_priority(self._connection, route.queue, route.priority)
        if not equal:
            return Backlog.NONE
        if urgent:
            return Backlog.URGENT
        if route.priority < self._highest_priority(route.queue):
            return Backlog.MIXED
        return self._beside_other_queues(route)

    def _beside_other_queues(self, route: Route) -> Backlog:
        backlog = Backlog.OWN
        order = self._fixed_order()
        for other in set(self.names) - {route.queue}:
            urgent, equal = compat.count_by_priority(self._connection, other, route.priority)
            if urgent:
                return Backlog.URGENT
            if equal and order is None:
                backlog = Backlog.OTHER_QUEUE
            elif equal and order and order.index(other) < order.index(route.queue):
                return Backlog.URGENT
        return backlog

    def _fixed_order(self) -> list[str] | None:
        """Return the order in which Redis serves the worker's queues, or None if they take turns."""
        options = project_app().conf.broker_transport_options
        strategy = options.get("queue_order_strategy", "round_robin")
        if self.driver != "redis" or strategy == "round_robin":
            return None
        return compat.order_of_queues(self._keeper.consumer)

    def _highest_priority(self, name: str) -> int:
        """Return the highest priority of a queue of RabbitMQ, or 0 for any other queue."""
        queue = project_app().amqp.queues.get(name)
        if queue is None or self.driver != "amqp":
            return 0
        arguments = queue.queue_arguments or {}
        return int(queue.max_priority or arguments.get("x-max-priority") or 0)

    def _close_if_idle(self) -> float | None:
        with self._lock:
            seconds = self._used_at + _IDLE - monotonic()
            if seconds > 0:
                return seconds
            self._disconnect()
            return None

    def _disconnect(self) -> None:
        abandon(self._connection)
        self._connection = None
