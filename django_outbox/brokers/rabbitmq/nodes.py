"""Choose a working node of a RabbitMQ cluster, and leave a node that stops working.

A frozen node accepts connections and says nothing. A node that is cut off from its cluster answers
as usual, but it confirms and delivers nothing, and reports old queue lengths.

Each URL must lead to one node. A load balancer in front of the cluster must instead remove a node that
is cut off, and close that node's connections. Comparing the nodes' queue lengths would not reveal such
a node, because the numbers change all the time.

Only a write shows that a node is cut off. The management API would need a plugin, a port and a
permission.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import contextmanager
from dataclasses import dataclass, replace
from math import inf
from time import monotonic, sleep
from typing import Any, Final

from pika import spec

from django_outbox.brokers.rabbitmq.connection import (
    CloseReason,
    Connection,
    RequestConnection,
    log_next_host,
)
from django_outbox.brokers.rabbitmq.options import ConnectionOptions
from django_outbox.context import start_detached
from django_outbox.foundation.background.agenda import agenda
from django_outbox.foundation.logs.safety import get_logger

logger = get_logger("django_outbox.brokers.rabbitmq")

#: The name of the exchange in the check. No such exchange exists.
PROBE: Final = "django_outbox.probe"
#: Seconds between two checks of the node that a connection uses, and seconds that a check may take.
_WATCH_INTERVAL, _WATCH_TIMEOUT = 5.0, 5.0
#: Seconds between two looks at the checks that are running.
_POLL: Final = 0.005


class NodeCheck(RequestConnection):
    """A connection to one node, which checks whether the node reaches the majority of its cluster.

    The check removes a binding that does not exist. This changes nothing, but the node can only
    answer once the majority has agreed. After 30 seconds without a majority, RabbitMQ closes the
    connection, so the check must not share a connection with messages.
    """

    def __init__(self, options: ConnectionOptions, name: str) -> None:
        """Connect to the only address in ``options``, and start the first check."""
        (self.node,) = options.addresses
        self.opened_at = inf
        self.is_forbidden = False
        """Whether the user lacks the permission for the check. Any answer then counts as a pass."""
        super().__init__(options, name)
        self._check = self.request(_unbind)

    @property
    def has_passed(self) -> bool:
        """Whether the node has passed the latest check."""
        if not self._check.done():
            return False
        answer = self._check.result()
        if not isinstance(answer, CloseReason):
            return True
        self.is_forbidden |= answer.code == spec.ACCESS_REFUSED
        return not self.is_closed and bool(answer.code)

    @property
    def problem(self) -> str:
        """Why the node has not passed the latest check."""
        if self.close_reason:
            return self.close_reason.text
        if self.opened_at == inf:
            return f"{self.node}: no answer in time"
        return f"{self.node}: the node is cut off from the majority of its cluster, or is very slow"

    def passes_again(self, timeout: float) -> bool:
        """Repeat the check, and return whether the node passes it within ``timeout`` seconds."""
        # RabbitMQ logs an error for each request that it refuses.
        self._check = self.request(_ping if self.is_forbidden else _unbind)
        wait([self._check], timeout)
        return self.has_passed

    def on_open(self) -> None:
        """Record when the first check was sent."""
        self.opened_at = monotonic()


def _unbind(channel: Any, done: Callable[[Any], None]) -> None:
    channel.exchange_unbind(PROBE, PROBE, PROBE, callback=done)


def _ping(channel: Any, done: Callable[[Any], None]) -> None:
    channel.basic_qos(prefetch_count=1, callback=done)


@dataclass(frozen=True, slots=True)
class NodeSearch:
    """The result of looking for a working node."""

    found: NodeCheck | None
    """The open connection to the first node that passed the check. The caller must close it."""
    problems: dict[int, str]
    """Why each other node that was tried did not pass, by its position among the addresses."""
    answered: frozenset[int]
    """The positions of the nodes that at least accepted the connection."""


def find_node(
    options: ConnectionOptions, name: str, *, head_start: float, patience: float, timeout: float
) -> NodeSearch:
    """Check the nodes in the order of their addresses, until one passes.

    :param head_start: The seconds after which the next node is checked too. An earlier node can
        still pass after that.
    :param patience: The seconds that a node which has accepted the connection has for its answer.
    :param timeout: The seconds after which the search ends in any case.
    """
    checks: list[NodeCheck] = []
    untried = options.for_each_address()
    ends, next_starts = monotonic() + timeout, 0.0
    while not (found := next((each for each in checks if each.has_passed), None)):
        now = monotonic()
        have_failed = all(each.is_closed or now > each.opened_at + patience for each in checks)
        if now > ends or (have_failed and not untried):
            break
        if untried and (have_failed or checks[-1].is_closed or now >= next_starts):
            checks.append(NodeCheck(untried.pop(0), name))
            next_starts = now + head_start
        sleep(_POLL)
    others = {number: each for number, each in enumerate(checks) if each is not found}
    search = NodeSearch(
        found,
        {number: each.problem for number, each in others.items()},
        frozenset(number for number, each in others.items() if each.opened_at < inf),
    )
    for each in others.values():
        each.abort()
    return search


class ClusterConnection(Connection):
    """A connection that prefers a working node if it has several addresses.

    A second connection keeps checking that node. If the node fails the check while another one
    passes it, this connection is closed, so that its owner connects again. If no node passes, it
    stays, because a node without a majority can still serve its own classic queues.
    """

    @contextmanager
    def choosing(self, options: ConnectionOptions, name: str) -> Iterator[ConnectionOptions]:
        """Yield the options with the best address first, and watch the node until the block ends."""
        if len(options.addresses) == 1:
            yield options
            return
        search = _search(options, name)
        best = search.found.node if search.found else None

        def rank(number: int) -> tuple[bool, bool, bool]:
            is_best = options.addresses[number] == best
            return not is_best, number not in search.answered, number in search.problems

        if search.found and self.is_logged:
            for problem in search.problems.values():
                log_next_host(problem)
            if search.found.is_forbidden:
                _log_forbidden()
        order = sorted(range(len(options.addresses)), key=rank)
        has_ended = threading.Event()
        start_detached(
            threading.Thread(
                target=self._watch,
                args=(options, name, search.found, has_ended),
                name=f"outbox {name} watch",
                daemon=True,
            )
        )
        try:
            yield replace(options, addresses=tuple(options.addresses[each] for each in order))
        finally:
            has_ended.set()
            if search.found:
                search.found.close()

    def _watch(
        self,
        options: ConnectionOptions,
        name: str,
        check: NodeCheck | None,
        has_ended: threading.Event,
    ) -> None:
        while not has_ended.wait(_WATCH_INTERVAL):
            own = self.address
            if own is None:
                continue
            if check and check.node == own and check.passes_again(_WATCH_TIMEOUT):
                continue
            if check:
                check.abort()
            if has_ended.is_set():
                return
            search = _search(options.starting_with(own), name)
            check = search.found
            if check and check.node != own:
                self.abort(CloseReason(search.problems[0]))
                break
        if check:
            check.close()


def _search(options: ConnectionOptions, name: str) -> NodeSearch:
    """Look for a working node, and leave half of ``STACK_TIMEOUT`` for connecting to it."""
    timeout = options.connect_timeout / 2
    head_start = timeout / len(options.addresses)
    return find_node(
        options, f"{name} (check)", head_start=head_start, patience=timeout, timeout=timeout
    )


@agenda.working()
def _log_forbidden() -> None:
    logger.warning(
        "This process cannot tell whether its RabbitMQ node is cut off from the cluster. Give its"
        " user the permissions to write and to read %r.",
        PROBE,
        extra={"event": "node_check_refused"},
    )
