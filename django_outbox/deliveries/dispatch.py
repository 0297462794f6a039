"""Decide which deliveries a worker claims next, how many, and when to look again."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from math import inf
from select import select
from time import monotonic
from typing import Final

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import Consumer
from django_outbox.databases.base import WorkListener
from django_outbox.databases.claims import Lease
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.fan_out import stored_queue
from django_outbox.deliveries.pausing import DeliveryGate
from django_outbox.deliveries.store import ClaimedDelivery, DeliveryStore, Lane
from django_outbox.models import DestinationKind
from django_outbox.pauses.state import INTERVAL, PauseWatch

#: The name of the consumer that runs Django tasks.
TASK_CONSUMER: Final = "django-tasks"
#: A claim takes as many deliveries as the consumer is expected to handle in this many seconds.
SLICE: Final = 0.1
#: The most deliveries in one claim, unless the consumer takes larger batches.
MOST_ROWS: Final = 200
#: A claim is at most this many times larger than the number of deliveries that have been timed.
_GROWTH: Final = 4
#: The approximate number of recent deliveries in the average handler time.
_WINDOW: Final = 20


@dataclass(slots=True)
class Pace:
    """How much time one consumer takes in this process."""

    used: float = 0.0
    """The seconds that its handler has run. The consumer with the lowest value is served first."""
    seconds: float = 0.0
    """The recent average for one delivery."""
    timed: int = 0

    def record(self, seconds: float, deliveries: int) -> None:
        """Note that the handler took this long for this many deliveries."""
        self.used += seconds
        self.timed += deliveries
        weight = min(deliveries / min(self.timed, _WINDOW), 1.0)
        self.seconds += (seconds / deliveries - self.seconds) * weight

    @property
    def rows(self) -> int:
        """Return how many deliveries to claim for a handler that takes one at a time."""
        fitting = int(SLICE / self.seconds) if self.seconds else MOST_ROWS
        return max(1, min(fitting, _GROWTH * self.timed, MOST_ROWS))


@dataclass(frozen=True, slots=True)
class Claim:
    """Deliveries of one consumer under one lease, in the order in which to handle them."""

    consumer: Consumer
    deliveries: Sequence[ClaimedDelivery]
    began: float
    """The monotonic time just before the claim."""


class Dispatcher:
    """Claims deliveries for the threads of one process.

    One thread at a time claims or waits for work, so a process has one listening connection and polls
    once, however many threads it has. Consumers share the threads' time equally.
    """

    def __init__(
        self,
        store: DeliveryStore,
        consumers: Iterable[Consumer],
        task_queues: Collection[str] = (),
    ) -> None:
        """Take the consumers to serve, and the queues of Django tasks to serve if not all of them."""
        self.store = store
        self.consumers = {each.name: each for each in consumers}
        self.paces = {name: Pace() for name in self.consumers}
        self._task_queues = {stored_queue(each) for each in task_queues}
        self._settings = outbox_settings()
        self._shortest, self._longest = (
            each.total_seconds() for each in self._settings.poll_interval
        )
        self._name = f"{socket.gethostname()}:{os.getpid()}"
        self.is_draining = False
        """Whether the workers are to end once nothing is due."""
        self._postponed: dict[int, float] = {}
        """When each delivery was first postponed while draining."""
        self.suspect_turn = threading.Lock()
        """Held while a thread runs a delivery whose last attempt ended with its process.

        All threads' deliveries are interrupted by one crash. Running them one by one shows which one caused it.
        """
        self._turn = threading.Lock()
        self._are_stored = False
        self.pauses = PauseWatch(store.database.alias)
        self._gate = DeliveryGate(store, self.pauses)
        self._is_moving = False
        """Whether the last search parked or restored deliveries because of a pause, so that there may be more."""
        self._least_used = 0.0
        self._served: dict[tuple[int, str], float] = {}
        """When each destination's task queue was last claimed from."""
        self._look_at = 0.0
        """The monotonic time of the next survey, unless something wakes the process earlier."""
        self._interval = self._shortest
        self._listener: WorkListener | None = None
        self._is_listening = False
        self._checked = 0.0
        """When the listener's connection was last opened or tested."""
        self._bell: tuple[socket.socket, socket.socket] | None = None
        """Wakes the thread that waits. It is created, like the listener, by the first wait."""

    def store_consumers(self) -> None:
        """Store this process's consumers and their patterns, unless that has been done."""
        if not self._are_stored:
            store_consumers(using=self.store.database.alias)
            self._are_stored = True

    def claim(self, limit: int, timeout: float, skip: Collection[str] = ()) -> Claim | None:
        """Claim deliveries of a consumer that is not in ``skip``, waiting up to ``timeout`` seconds for some.

        With a timeout of 0, None proves that nothing could be claimed.
        """
        until = monotonic() + timeout
        if not timeout:
            self.ring()
        if not self._turn.acquire(timeout=timeout or -1):
            return None
        try:
            self.store_consumers()
            if timeout and not self._wait(until):
                return None
            names = [name for name in self.consumers if name not in skip]
            while (claim := self._claim(limit, names)) is None and self._is_moving and not timeout:
                pass
            return claim
        finally:
            self._turn.release()

    def postponement(self, delivery: ClaimedDelivery, delay: timedelta) -> timedelta:
        """Return for how long to postpone a delivery whose handler has asked for this delay.

        While draining, a repeated postponement is lengthened, because short ones could keep the drain from ending.
        """
        if not self.is_draining:
            return delay
        now = monotonic()
        since = now - self._postponed.setdefault(delivery.id, now)
        return max(delay, timedelta(seconds=1 + 2 * since)) if since else delay

    def ring(self) -> None:
        """Make the next thread look for work at once. Any thread may call this."""
        self._look_at = 0.0
        if self._bell and self._turn.locked():
            with suppress(OSError):  # It is full or closed.
                self._bell[1].send(b"x")

    def close(self) -> None:
        """Close the listening connection. No thread may be claiming."""
        for each in (self._listener, *(self._bell or ())):
            if each is not None:
                each.close()
        self._listener, self._bell, self._is_listening, self._look_at = None, None, False, 0.0

    def _wait(self, until: float) -> bool:
        """Sleep until it is time to look for work, or at most until ``until``. Return whether it is time."""
        if self._bell is None:
            self._bell = socket.socketpair()
            for each in self._bell:
                each.settimeout(0)
            self._listener = self.store.listener()
        bell, now = self._bell[0], monotonic()
        is_woken = False
        if (seconds := min(self._look_at, until) - now) > 0:
            if self._listener is None:
                select([bell], [], [], seconds)
            else:
                is_woken = self._listener.wait(seconds, bell.fileno())
        is_notified = is_woken
        with suppress(BlockingIOError):
            is_woken |= bool(bell.recv(4096))
        if not is_woken and monotonic() < self._look_at:
            return False
        is_checked = self._is_listening and (is_notified or now < self._checked + self._longest)
        if self._listener is not None and not is_checked:
            self._is_listening, self._checked = self._listener.prepare(), now
        return True

    def _claim(self, limit: int, names: Sequence[str]) -> Claim | None:
        self._look_at = 0.0  # It stays so if a statement fails or a claim succeeds.
        paused = self.pauses.current()
        names = [name for name in names if name not in paused.consumers]
        is_moving = self._gate.restore()
        survey = self.store.survey(DestinationKind.CONSUMER, names)
        has_more = False
        if survey.to_unblock:
            has_more = any([self.store.unblock(each) for each in survey.to_unblock])  # noqa: C419 - all must run
            survey = self.store.survey(DestinationKind.CONSUMER, names)
        lanes = [each for each in survey.lanes if self._serves(each)]
        for lane in self._in_turn([each for each in lanes if each.due_in <= 0]):
            if claim := self._claim_from(lane, limit):
                self._interval = self._shortest
                return claim
            is_moving |= self._gate.has_parked
        if has_more:
            return self._claim(limit, names)
        self._is_moving = is_moving
        seconds = 0.0 if is_moving else self._seconds_to_wait(lanes)
        if paused.consumers or paused.topic_pauses:  # The end of a pause wakes nobody.
            seconds = min(seconds, INTERVAL)
        self._look_at = monotonic() + seconds
        return None

    def _seconds_to_wait(self, lanes: Sequence[Lane]) -> float:
        interval, self._interval = self._interval, min(2 * self._interval, self._longest)
        if self._listener is not None:
            interval = self._longest if self._is_listening else interval
        # A lane that is due although nothing could be claimed is locked by another transaction.
        due = min(
            (each.due_in if each.due_in > 0 else self._shortest for each in lanes), default=inf
        )
        return min(interval, due)

    def _serves(self, lane: Lane) -> bool:
        is_limited = self._task_queues and lane.name == TASK_CONSUMER
        return not is_limited or lane.queue in self._task_queues

    def _in_turn(self, lanes: list[Lane]) -> list[Lane]:
        """Sort the lanes: first the consumer that has had the least time, then the highest priority."""
        paces = [self.paces[each.name] for each in lanes]
        for pace in paces:  # An idle consumer does not save up time.
            pace.used = max(pace.used, self._least_used)
        self._least_used = min((each.used for each in paces), default=self._least_used)
        return sorted(
            lanes,
            key=lambda lane: (
                self.paces[lane.name].used,
                lane.niceness,
                self._served.get((lane.destination_id, lane.queue), 0.0),
            ),
        )

    def _claim_from(self, lane: Lane, limit: int) -> Claim | None:
        consumer, began = self.consumers[lane.name], monotonic()
        rows, size = (
            min(consumer.batch or self.paces[lane.name].rows, limit),
            self._settings.batch_bytes,
        )
        lease = Lease.new(self._settings.lease, self._name)
        claimed = self._gate.admit(lane, self.store.claim(lane, rows, size, lease))
        if not claimed:
            return None
        self._served[lane.destination_id, lane.queue] = began
        # The other threads must not all choose this consumer before its handler has been timed.
        self.paces[lane.name].used += SLICE / 100
        heads = [each for each in claimed if each.has_successor and not each.was_interrupted]
        if heads and len(claimed) < rows:
            size -= sum(len(each.message.body) for each in claimed if each.message)
            if size > 0:
                more = self.store.claim_successors(lane, heads, rows - len(claimed), size, lease)
                claimed += self._gate.admit(lane, more)
        # What may kill the process comes last, and the most likely cause comes last of all.
        claimed.sort(key=lambda each: each.was_interrupted * (each.failures + 1))
        return Claim(consumer, claimed, began)
