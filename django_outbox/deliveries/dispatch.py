"""Decide which deliveries a worker claims next, and how many. polling.py waits for them."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import Final

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import Consumer
from django_outbox.databases.claims import Lease
from django_outbox.deliveries.fan_out import stored_queue
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.lanes import Finder
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.limits import Limiter, is_limited, offset_of
from django_outbox.deliveries.outages import Services
from django_outbox.deliveries.store import DeliveryStore, Lane
from django_outbox.messages.routing import TASK_CONSUMER as TASK_CONSUMER
from django_outbox.models.paused import PauseWatch

#: A claim takes as many deliveries as the consumer is expected to handle in this many seconds.
CLAIM_SECONDS: Final = 0.2
#: The maximum number of deliveries in one claim, unless the consumer takes larger batches.
MOST_ROWS: Final = 200
#: A claim takes at most this many times the number of deliveries that the consumer has handled so
#: far in this process. Claims therefore start small, while the handler's speed is unknown.
_GROWTH: Final = 4
#: The approximate number of recent deliveries in the average handler time.
_WINDOW: Final = 20


@dataclass(slots=True)
class Pace:
    """The measured speed of one consumer's handler in this process.

    It decides how many deliveries are claimed at once, and which consumer is served next.
    """

    used: float = 0.0
    """The total seconds that the consumer's handler has run. The consumer with the lowest total is
    next.
    """
    seconds: float = 0.0
    """The average number of seconds that the handler recently needed for one delivery."""
    timed: int = 0

    def record(self, seconds: float, deliveries: int) -> None:
        """Add a measurement: the handler took ``seconds`` for this number of deliveries."""
        self.used += seconds
        self.timed += deliveries
        weight = min(deliveries / min(self.timed, _WINDOW), 1.0)
        self.seconds += (seconds / deliveries - self.seconds) * weight

    @property
    def rows(self) -> int:
        """Return how many deliveries to claim at once, so that handling them takes about ``CLAIM_SECONDS``
        seconds.

        This applies to consumers without ``batch``. The result is at least 1.
        """
        fitting = int(CLAIM_SECONDS / self.seconds) if self.seconds else MOST_ROWS
        return max(1, min(fitting, _GROWTH * self.timed, MOST_ROWS))


@dataclass(frozen=True, slots=True)
class Claim:
    """The deliveries that one claim has leased for one consumer, in the order in which to handle
    them.
    """

    consumer: Consumer
    deliveries: Sequence[ClaimedDelivery]
    began: float
    """The monotonic time just before the claim."""
    lane: Lane
    services: Services
    limiter: Limiter
    is_full: bool = False
    """Whether the claim has taken as many deliveries as it wanted, so that more may be due."""


def lanes_served(names: Collection[str], task_queues: Collection[str]) -> Callable[[Lane], bool]:
    """Return a test for the lanes of these consumers.

    If ``task_queues`` is not empty, it accepts only the Django tasks of those queues.
    """
    queues = {stored_queue(each) for each in task_queues}

    def serves(lane: Lane) -> bool:
        is_narrowed = queues and lane.runs_tasks
        return lane.name in names and (not is_narrowed or lane.queue in queues)

    return serves


class ClaimObserver:
    """Is told when other processes could help. Only workers that must wake each other need that."""

    def claimed(self, claim: Claim) -> None:
        """Note that the claim's deliveries are about to be handled."""

    def held_up(self, claim: Claim, seconds: float) -> None:
        """Note that a handler has been running for ``seconds``. Another thread repeats this call."""

    def released(self, claim: Claim) -> None:
        """Note that another thread has given back deliveries that waited behind a slow handler."""


class Claimer:
    """Claims deliveries from the lanes that its finder knows. Consumers share the time equally.

    It never waits for work, and serves one thread. ``PollingClaimer`` lifts both limits.
    """

    def __init__(
        self,
        store: DeliveryStore,
        consumers: Iterable[Consumer],
        finder: Finder,
        pauses: PauseWatch | None = None,
    ) -> None:
        """``pauses`` is a cache that the claimer shares with other loops of its process."""
        self.store, self.finder = store, finder
        self.consumers = {each.name: each for each in consumers}
        self.paces = {name: Pace() for name in self.consumers}
        self.pauses = pauses or PauseWatch(store.database.alias)
        self.gate = DeliveryGate(store, self.pauses)
        self.observer = ClaimObserver()
        self.starts_at_once = True
        """Whether a claim may also mark its first delivery, or its whole batch, as started.

        That is right only if the handler is called at once, and not if a thread may have to wait
        for another thread's handler first.
        """
        self.gives_grace = False
        """Whether claims skip running deliveries whose lease has ended, and leave them to grace.py."""
        self.crash_retry_lock = threading.Lock()
        """A lock that a thread holds while it retries a delivery that was running when a process
        crashed.

        One crash interrupts the deliveries of all threads. Retrying them one at a time shows which
        of them caused it.
        """
        self.lanes: Sequence[Lane] = ()
        """The lanes that had pending deliveries at the last survey."""
        self.next_lanes: list[Lane] = []
        """The lanes from which the next claims can take deliveries without another survey, in order."""
        self._surveyed_at = 0.0
        """The monotonic time at which the database was last asked which consumers have work."""
        self._topic_pauses: tuple[int, ...] = ()
        self._is_moving = False
        """Whether the last attempt to claim changed the due time of deliveries, because their topic
        was paused or resumed. If so, another attempt may find more work at once.
        """
        self._least_used = 0.0
        self._served: dict[tuple[int, str, int], float] = {}
        """The monotonic time of the last claim for each destination id, task queue and limited task.

        The queue that has waited longest is served first.
        """

    def claim(self, limit: int, timeout: float = 0.0, skip: Collection[str] = ()) -> Claim | None:
        """Claim up to ``limit`` due deliveries of one consumer, or return None if none can be claimed.

        Paused consumers and those named in ``skip`` are left out. ``timeout`` is for subclasses that wait.
        """
        while (claim := self._claim(limit, skip)) is None and self._is_moving:
            pass
        return claim

    def postponement(self, delivery: ClaimedDelivery, delay: timedelta) -> timedelta:
        """Return for how long to postpone a delivery whose handler has asked for ``delay``."""
        return delay

    def finish(self, claim: Claim) -> None:
        """Note that a thread has finished with a claim, and so may have made other deliveries due."""
        ordered = [each.id for each in claim.deliveries if each.ordering_key is not None]
        self.finder.look_again(claim.lane, min(ordered, default=None))
        self.wake_up()

    def wake_up(self) -> None:
        """Tell a thread that waits for work to query the database. This class has no such thread."""

    def _claim(self, limit: int, skip: Collection[str]) -> Claim | None:
        """Claim from the lane that is to be served next, or return None if no lane has due deliveries."""
        paused = self.pauses.current()
        names = self.consumers.keys() - skip - paused.consumers
        known, self.next_lanes = [each for each in self.next_lanes if each.name in names], []
        # An old survey would keep consumers waiting whose deliveries have become due since.
        is_fresh = monotonic() < self._surveyed_at + CLAIM_SECONDS
        if is_fresh and (claim := self._claim_first(known, limit)):
            return claim
        self._is_moving = self.gate.catch_up()
        self._surveyed_at = monotonic()
        if self._is_moving or paused.topic_pauses != self._topic_pauses:
            self._topic_pauses = paused.topic_pauses
            self.finder.forget()
        return self._survey_and_claim(names, limit)

    def _survey_and_claim(self, names: Collection[str], limit: int) -> Claim | None:
        self.lanes = self.finder.lanes(names)
        due = [each for each in self.lanes if each.due_in <= 0]
        return self._claim_first(self._in_fair_order(due), limit)

    def _claim_first(self, lanes: Sequence[Lane], limit: int) -> Claim | None:
        """Claim from the first of these lanes that has anything, and note which lanes come next."""
        for position, lane in enumerate(lanes):
            others = list(lanes[position + 1 :])
            limiter = Limiter(self.store, self.consumers[lane.name], lane)
            claim = self._claim_from(lane, limit, limiter, others)
            if limiter.has_diverted:  # There is a new lane, which may come before the others.
                self.finder.forget()
                self._served[lane.destination_id, lane.queue, 0] = monotonic()
                self.paces[lane.name].used += CLAIM_SECONDS
                self._is_moving = True
                return claim
            if claim is None:
                self._is_moving |= self.gate.has_parked or limiter.is_refused
                continue
            if claim.is_full:
                self.next_lanes = [lane] if claim.consumer.batch and not others else []
            elif not any(each.has_successor for each in claim.deliveries):
                # This lane is now empty, so a survey would find only the others.
                self.next_lanes = others
            return claim
        return None

    def _in_fair_order(self, lanes: list[Lane]) -> list[Lane]:
        """Sort the groups of due deliveries into the order in which to serve them.

        The consumer whose handler has had the least time comes first. Within a consumer, a higher
        task priority comes first, and then the task queue that was served longest ago.
        """
        paces = [self.paces[each.name] for each in lanes]
        for pace in paces:  # An idle consumer does not save up time.
            pace.used = max(pace.used, self._least_used)
        self._least_used = min((each.used for each in paces), default=self._least_used)
        return sorted(
            lanes,
            key=lambda lane: (
                self.paces[lane.name].used,
                lane.niceness - offset_of(lane),
                self._served.get((lane.destination_id, lane.queue, offset_of(lane)), 0.0),
            ),
        )

    def _claim_from(
        self, lane: Lane, limit: int, limiter: Limiter, others: Sequence[Lane]
    ) -> Claim | None:
        """Claim deliveries of this lane. ``others`` are the due lanes that would come next."""
        consumer, began = self.consumers[lane.name], monotonic()
        rows = min(consumer.batch or self.paces[lane.name].rows, limit)
        settings = outbox_settings()
        size = settings.batch_bytes
        holder = f"{socket.gethostname()}:{os.getpid()}"
        lease = Lease.new(settings.lease, holder, takes_over=not self.gives_grace)
        if is_limited(consumer, lane):
            rows = min(consumer.batch or 1, rows)
            may_wait = all(is_limited(self.consumers[each.name], each) for each in others)
            claimed = limiter.claim(
                partial(self.store.claim, lane, rows, size, lease), may_wait=may_wait
            )
        else:
            claim = self._claim_method(consumer)
            claimed = limiter.admit(self.gate, claim(lane, rows, size, lease))
        services = Services(self.store, consumer, lane.destination_id)
        claimed = services.admit(self.gate, self.gate.admit(lane, claimed))
        if not claimed:
            limiter.give_back()
            return None
        self._served[lane.destination_id, lane.queue, offset_of(lane)] = began
        # The other threads must not all choose this consumer before its handler has been timed.
        self.paces[lane.name].used += CLAIM_SECONDS / 100 + limiter.seconds_to_start
        is_full = len(claimed) >= rows or limiter.has_diverted
        heads = [each for each in claimed if each.has_successor and not each.was_interrupted]
        # A successor runs while it is still blocked, so a requeued task could take its lock meanwhile.
        if heads and len(claimed) < rows and not lane.runs_tasks and not services.is_down(""):
            size -= sum(len(each.message.body) for each in claimed if each.message)
            if size > 0:
                more = self.store.claim_successors(lane, heads, rows - len(claimed), size, lease)
                claimed += self.gate.admit(lane, more)
        # Deliveries that were running during a crash may cause another one, so they are handled
        # last. The one with the most failures is the last of all.
        claimed.sort(key=lambda each: each.was_interrupted * (each.failures + 1))
        return Claim(consumer, claimed, began, lane, services, limiter, is_full)

    def _claim_method(self, consumer: Consumer) -> Callable[..., list[ClaimedDelivery]]:
        """Return the store's method that claims for a consumer without limits in the fewest commits."""
        claim = self.store.claim
        # During a pause or an outage, some of the claimed deliveries may have to be given back.
        if self.starts_at_once and self.pauses.paused.topics.is_nothing:
            if consumer.batch:
                claim = self.store.claim_batch
            elif not (consumer.outage_on or consumer.has_outages_by_topic):
                claim = self.store.claim_and_start
        return claim
