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
from django_outbox.deliveries.limits import Limiter, is_limited
from django_outbox.deliveries.outages import Services
from django_outbox.deliveries.store import DeliveryStore, Lane
from django_outbox.messages.routing import TASK_CONSUMER as TASK_CONSUMER
from django_outbox.models.paused import PauseWatch

#: A claim takes as many deliveries as the consumer is expected to handle in this many seconds.
#: A larger claim would keep work from other workers, and delay higher priorities.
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
    next. Simple turns would give a slow handler nearly all of the time.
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
    queues = {stored_queue(name) for name in task_queues}

    def serves(lane: Lane) -> bool:
        is_narrowed = queues and lane.runs_tasks
        return lane.name in names and (not is_narrowed or lane.queue in queues)

    return serves


class ClaimObserver:
    """Receives the progress of claims, so that a Celery worker can wake others when they could help.

    This base class does nothing.
    """

    def claimed(self, claim: Claim) -> None:
        """Note that the claim's deliveries are about to be handled."""

    def held_up(self, claim: Claim, seconds: float) -> None:
        """Note that a handler has been running for ``seconds``. Another thread repeats this call."""

    def released(self, claim: Claim) -> None:
        """Note that another thread has given back deliveries that waited behind a slow handler."""


class Claimer:
    """Claims deliveries from the lanes that its finder knows. Consumers share the time equally.

    It never waits for work, and only one thread may use it. ``PollingClaimer`` can wait, and can be
    shared between threads.
    """

    def __init__(
        self,
        store: DeliveryStore,
        consumers: Iterable[Consumer],
        finder: Finder,
        pauses: PauseWatch | None = None,
    ) -> None:
        """``pauses`` is a cache that the claimer shares with other loops of its process."""
        self.store = store
        self.finder = finder
        self.consumers = {consumer.name: consumer for consumer in consumers}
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
        self.expected: Lane | None = None
        """The only lane that can have a due delivery, which the next claim tries without a survey."""
        self._surveyed_at = 0.0
        """The monotonic time at which the database was last asked which consumers have work."""
        self._topic_pauses: tuple[int, ...] = ()
        self._is_moving = False
        """Whether the last attempt to claim changed the due time of deliveries, because their topic
        was paused or resumed. If so, another attempt may find more work at once.
        """
        self._least_used = 0.0
        self._served: dict[tuple[int, str, str], float] = {}
        """The monotonic time of the last claim for each destination id, task queue and limited task.

        The queue that has waited longest is served first.
        """

    def claim(self, limit: int, timeout: float = 0.0, skip: Collection[str] = ()) -> Claim | None:
        """Claim up to ``limit`` due deliveries of one consumer, or return None if none can be claimed.

        Paused consumers and those named in ``skip`` are left out. ``timeout`` is for subclasses that wait.
        """
        claim = self._claim(limit, skip)
        while claim is None and self._is_moving:
            claim = self._claim(limit, skip)
        return claim

    def postponement(self, delivery: ClaimedDelivery, delay: timedelta) -> timedelta:
        """Return for how long to postpone a delivery whose handler has asked for ``delay``."""
        return delay

    def finish(self, claim: Claim) -> None:
        """Note that a thread has finished with a claim, and so may have made other deliveries due."""
        ordered = [
            delivery.id for delivery in claim.deliveries if delivery.ordering_key is not None
        ]
        self.finder.look_again(claim.lane, min(ordered, default=None))
        self.wake_up()

    def wake_up(self) -> None:
        """Tell a thread that waits for work to query the database. This class has no such thread."""

    def _claim(self, limit: int, skip: Collection[str]) -> Claim | None:
        """Claim from the lane that is to be served next, or return None if no lane has due deliveries."""
        paused = self.pauses.current()
        names = self.consumers.keys() - skip - paused.consumers
        known = [lane for lane in self.next_lanes if lane.name in names]
        self.next_lanes = []
        # An old survey would keep consumers waiting whose deliveries have become due since.
        is_fresh = monotonic() < self._surveyed_at + CLAIM_SECONDS
        if is_fresh:
            claim = self._claim_first(known, limit)
            if claim:
                return claim
        self._is_moving = self.gate.catch_up()
        self._surveyed_at = monotonic()
        if self._is_moving or paused.topic_pauses != self._topic_pauses:
            self._topic_pauses = paused.topic_pauses
            self.finder.forget()
        return self._survey_and_claim(names, limit)

    def _survey_and_claim(self, names: Collection[str], limit: int) -> Claim | None:
        expected = self.expected
        self.expected = None
        if expected and expected.name in names and not self._is_moving:
            self.lanes = [expected]
            if claim := self._claim_first(self._in_fair_order([expected]), limit):
                return claim
        self.lanes = self.finder.lanes(names)
        due = [lane for lane in self.lanes if lane.due_in <= 0]
        return self._claim_first(self._in_fair_order(due), limit)

    def _claim_first(self, lanes: Sequence[Lane], limit: int) -> Claim | None:
        """Claim from the first of these lanes that has anything, and note which lanes come next."""
        refused = set[tuple[int, str]]()
        for position, lane in enumerate(lanes):
            quota = (lane.destination_id, lane.limited_task)
            # If the limit allowed a start by now, a less urgent lane would get it.
            if quota in refused:
                continue
            others = list(lanes[position + 1 :])
            limiter = Limiter(self.store, self.consumers[lane.name], lane)
            claim = self._claim_from(lane, limit, limiter, others)
            if limiter.has_diverted:  # There is a new lane, which may come before the others.
                self.finder.forget()
                self._served[lane.destination_id, lane.queue, ""] = monotonic()
                self.paces[lane.name].used += CLAIM_SECONDS
                self._is_moving = True
                return claim
            if claim is None:
                self._is_moving |= self.gate.has_parked or limiter.is_refused
                if limiter.is_refused:
                    refused.add(quota)
                continue
            if claim.is_full:
                self.next_lanes = []
                if claim.consumer.batch and not others:
                    self.next_lanes.append(lane)
            elif not any(delivery.has_successor for delivery in claim.deliveries):
                # This lane is now empty, so a survey would find only the others.
                self.next_lanes = others
            return claim
        return None

    def _in_fair_order(self, lanes: list[Lane]) -> list[Lane]:
        """Sort the groups of due deliveries into the order in which to serve them.

        The consumer whose handler has had the least time comes first. Within a consumer, a higher
        priority comes first, and then the task queue that was served longest ago.
        """
        paces = [self.paces[lane.name] for lane in lanes]
        for pace in paces:  # An idle consumer does not save up time.
            pace.used = max(pace.used, self._least_used)
        self._least_used = min((pace.used for pace in paces), default=self._least_used)
        return sorted(
            lanes,
            key=lambda lane: (
                self.paces[lane.name].used,
                lane.niceness,
                self._served.get((lane.destination_id, lane.queue, lane.limited_task), 0.0),
                lane.limited_task,
            ),
        )

    def _claim_from(
        self, lane: Lane, limit: int, limiter: Limiter, others: Sequence[Lane]
    ) -> Claim | None:
        """Claim deliveries of this lane. ``others`` are the due lanes that would come next."""
        consumer = self.consumers[lane.name]
        began = monotonic()
        rows = min(consumer.batch or self.paces[lane.name].rows, limit)
        settings = outbox_settings()
        size = settings.batch_bytes
        holder = f"{socket.gethostname()}:{os.getpid()}"
        lease = Lease.new(settings.lease, holder, takes_over=not self.gives_grace)
        if is_limited(consumer, lane):
            rows = min(consumer.batch or 1, rows)
            may_wait = all(is_limited(self.consumers[other.name], other) for other in others)
            claimed = limiter.claim(
                partial(self.store.claim, lane, rows, size, lease), may_wait=may_wait
            )
        else:
            claim = self._claim_method(consumer)
            claimed = limiter.admit(self.gate, claim(lane, rows, size, lease))
        services = Services(self.store, consumer, lane.destination_id)
        claimed = self.gate.admit(lane, claimed)
        claimed = services.admit(self.gate, claimed)
        if not claimed:
            limiter.give_back()
            return None
        self._served[lane.destination_id, lane.queue, lane.limited_task] = began
        # The other threads must not all choose this consumer before its handler has been timed.
        self.paces[lane.name].used += CLAIM_SECONDS / 100 + limiter.seconds_to_start
        is_full = len(claimed) >= rows or limiter.has_diverted
        # Tasks claim no successors. A successor runs while its row is still blocked, so a requeued task
        # could take its lock meanwhile.
        if len(claimed) < rows and not lane.runs_tasks and not services.is_down(""):
            claimed += self._claim_successors(lane, claimed, rows, size, lease)
        # This keeps each aggregate's order, because an interrupted delivery is never claimed as a successor.
        claimed.sort(key=_crash_rank)
        return Claim(consumer, claimed, began, lane, services, limiter, is_full)

    def _claim_successors(
        self, lane: Lane, claimed: list[ClaimedDelivery], rows: int, size: int, lease: Lease
    ) -> list[ClaimedDelivery]:
        """Claim later deliveries of the same aggregates, up to a total of ``rows`` and ``size`` bytes."""
        heads = [head for head in claimed if head.has_successor and not head.was_interrupted]
        if not heads:
            return []
        used = sum(len(delivery.message.body) for delivery in claimed if delivery.message)
        if used >= size:
            return []
        more = self.store.claim_successors(lane, heads, rows - len(claimed), size - used, lease)
        return self.gate.admit(lane, more)

    def _claim_method(self, consumer: Consumer) -> Callable[..., list[ClaimedDelivery]]:
        """Return the store's method that claims for a consumer without limits in the fewest commits."""
        # During a pause or an outage, some of the claimed deliveries may have to be given back.
        if not self.starts_at_once or not self.pauses.paused.topics.is_nothing:
            return self.store.claim
        if consumer.batch:
            return self.store.claim_batch
        if consumer.outage_on or consumer.has_outages_by_topic:
            return self.store.claim
        return self.store.claim_and_start


def _crash_rank(delivery: ClaimedDelivery) -> int:
    """Return a sort key that puts last the deliveries which were running during a crash.

    They may cause another crash. The one with the most failures is the last of all.
    """
    return delivery.failures + 1 if delivery.was_interrupted else 0
