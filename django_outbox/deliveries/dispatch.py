"""Decide which deliveries a worker claims next, how many it claims, and when it polls again."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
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
from django_outbox.deliveries.fan_out import TASK_CONSUMER as TASK_CONSUMER
from django_outbox.deliveries.fan_out import stored_queue
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.lanes import LaneFinder
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.limits import Limiter, is_limited, offset_of
from django_outbox.deliveries.outages import Services
from django_outbox.deliveries.store import DeliveryStore, Lane
from django_outbox.messages.policies import listening_interval
from django_outbox.pauses.state import INTERVAL, PauseWatch
from django_outbox.runtime.liveness import Progress

#: A claim takes as many deliveries as the consumer is expected to handle in this many seconds.
CLAIM_SECONDS: Final = 0.2
#: The maximum number of deliveries in one claim, unless the consumer takes larger batches.
MOST_ROWS: Final = 200
#: A claim takes at most this many times the number of deliveries that the consumer has handled so
#: far in this process. Claims therefore start small, while the handler's speed is unknown.
_GROWTH: Final = 4
#: The approximate number of recent deliveries in the average handler time.
_WINDOW: Final = 20
#: If notifications wake a process but other processes claim the deliveries first, it ignores
#: notifications for some seconds. The index is the number of such wake-ups in a row. Otherwise every
#: message would make every idle process query the database.
_IGNORE_NOTIFICATIONS_FOR: Final = (0.0, 0.0, 0.0, 0.02, 0.08, 0.25)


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


class ClaimObserver:
    """Is told when other processes could help. Only workers that must wake each other need that."""

    def claimed(self, claim: Claim) -> None:
        """Note that the claim's deliveries are about to be handled."""

    def held_up(self, claim: Claim, seconds: float) -> None:
        """Note that a handler has been running for ``seconds``. Another thread repeats this call."""

    def released(self, claim: Claim) -> None:
        """Note that another thread has given back deliveries that waited behind a slow handler."""


class Claimer:
    """Claims deliveries for the threads of one process.

    One thread at a time claims or waits for work, so a process has one listening connection and polls
    once, however many threads it has. Consumers share the threads' time equally.
    """

    def __init__(
        self,
        store: DeliveryStore,
        consumers: Iterable[Consumer],
        task_queues: Collection[str] = (),
        pauses: PauseWatch | None = None,
    ) -> None:
        """Prepare to claim deliveries for these consumers.

        If ``task_queues`` is not empty, Django tasks are claimed only from those queues. ``pauses`` is
        a cache that the claimer shares with other loops of its process.
        """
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
        """Whether the workers will stop as soon as no delivery is due, instead of waiting for more.
        """
        self.observer = ClaimObserver()
        self.starts_at_once = True
        """Whether a claim may also mark its first delivery, or its whole batch, as started.

        That is right only if the handler is called at once, and not if a thread may have to wait
        for another thread's handler first.
        """
        self._postponed: dict[int, float] = {}
        """The monotonic time at which each delivery was first postponed, by id, while
        ``is_draining`` is set.
        """
        self.crash_retry_lock = threading.Lock()
        """A lock that a thread holds while it retries a delivery that was running when a process
        crashed.

        One crash interrupts the deliveries of all threads. Retrying them one at a time shows which
        of them caused it.
        """
        self._claim_lock = threading.Lock()
        self._progress = Progress()
        self._are_stored = False
        self.pauses = pauses or PauseWatch(store.database.alias)
        self.gate = DeliveryGate(store, self.pauses)
        self._lane_finder = LaneFinder(store, self._serves, listening_interval(self._longest, inf))
        self._topic_pauses: tuple[int, ...] = ()
        self._futile_wake_ups, self._ignores_until = 0, 0.0
        self._is_moving = False
        """Whether the last attempt to claim changed the due time of deliveries, because their topic
        was paused or resumed. If so, another attempt may find more work at once.
        """
        self._least_used = 0.0
        self._served: dict[tuple[int, str, int], float] = {}
        """The monotonic time of the last claim for each destination id, task queue and limited task.

        The queue that has waited longest is served first.
        """
        self.lanes: Sequence[Lane] = ()
        """The lanes that had pending deliveries at the last survey, or that ``expect()`` has named."""
        self.next_lanes: list[Lane] = []
        """The lanes from which the next claims can take deliveries without another survey, in order."""
        self._claimed_in_vain: set[int] = set()
        """The ids of the consumers whose last claim got nothing."""
        self._surveyed_at = 0.0
        """The monotonic time at which the database was last asked which consumers have work."""
        self._query_at = 0.0
        """The monotonic time at which to query for due deliveries again, unless a wake-up comes
        earlier.
        """
        self._interval = self._shortest
        self._listener: WorkListener | None = None
        self._listener_checked_at = 0.0
        """The monotonic time at which the connection that listens for new deliveries was last
        checked.
        """
        self._wake_sockets: tuple[socket.socket, socket.socket] | None = None
        """A socket pair through which ``wake_up()`` wakes the thread that is waiting for deliveries.

        It is created when a thread first waits.
        """

    def store_consumers(self) -> None:
        """Save the consumers' names and topic patterns in the database, so that relays create
        deliveries.

        Only the first successful call writes anything.
        """
        if not self._are_stored:
            store_consumers(using=self.store.database.alias)
            self._are_stored = True

    def claim(self, limit: int, timeout: float, skip: Collection[str] = ()) -> Claim | None:
        """Claim up to ``limit`` due deliveries of one consumer, or return None if none were claimed.

        Paused consumers and those named in ``skip`` are left out. The method waits up to
        ``timeout`` seconds for a delivery to become due, and may return None sooner. With a timeout
        of 0 it always queries the database, so None then means that nothing can be claimed now.
        """
        until = monotonic() + timeout
        if not timeout:
            self.wake_up()
        if not self._claim_lock.acquire(timeout=timeout or -1):
            return None
        try:
            # Watch this thread's progress. If it hangs, the threads that wait for the lock would
            # otherwise keep reporting that the process is alive.
            with self._progress.expected():
                self.store_consumers()
                if timeout and not self._wait(until):
                    return None
                names = [name for name in self.consumers if name not in skip]
                is_exact = self.is_draining or not timeout
                while (
                    (claim := self._claim(limit, names, is_exact)) is None
                    and self._is_moving
                    and not timeout
                ):
                    pass
                return claim
        finally:
            self._claim_lock.release()

    def expect(self, receivers: Mapping[int, str]) -> None:
        """Claim from these consumers next without a survey, because they have just got deliveries.

        ``receivers`` has their names by id. If the last claim for one of them got nothing, it may be
        waiting for a limit or an outage, which a survey finds out more cheaply than another claim.
        """
        if self._claimed_in_vain.isdisjoint(receivers):
            lanes = [Lane(pk, name, "", 0, 0.0) for pk, name in receivers.items()]
            self.lanes = self.next_lanes = self._in_fair_order(list(filter(self._serves, lanes)))
            self._surveyed_at = monotonic()

    def postponement(self, delivery: ClaimedDelivery, delay: timedelta) -> timedelta:
        """Return for how long to postpone a delivery whose handler has asked for ``delay``.

        This is normally ``delay`` itself. If the workers run only until nothing is due
        (``is_draining``), repeated postponements become longer, because short ones could keep the
        workers running forever.
        """
        if not self.is_draining:
            return delay
        now = monotonic()
        since = now - self._postponed.setdefault(delivery.id, now)
        return max(delay, timedelta(seconds=1 + 2 * since)) if since else delay

    def finish(self, claim: Claim) -> None:
        """Note that a thread has finished with a claim, and so may have made other deliveries due."""
        ordered = [each.id for each in claim.deliveries if each.ordering_key is not None]
        self._lane_finder.look_again(claim.lane, min(ordered, default=None))
        self.wake_up()

    def wake_up(self) -> None:
        """Wake the thread that is waiting for deliveries, so that it queries the database at once.

        Any thread may call this.
        """
        self._query_at = 0.0
        if self._wake_sockets and self._claim_lock.locked():
            with suppress(OSError):  # It is full or closed.
                self._wake_sockets[1].send(b"x")

    def close(self) -> None:
        """Close the connection that listens for new deliveries. No thread may be claiming at the
        time.
        """
        for each in (self._listener, *(self._wake_sockets or ())):
            if each is not None:
                each.close()
        self._listener, self._wake_sockets, self._query_at = None, None, 0.0
        self._lane_finder.is_listening = False

    def _wait(self, until: float) -> bool:
        """Sleep until the next poll or a wake-up, but no later than the monotonic time ``until``.

        Return whether the caller should now query for due deliveries.
        """
        if self._wake_sockets is None:
            self._wake_sockets = socket.socketpair()
            for each in self._wake_sockets:
                each.settimeout(0)
            self._listener = self.store.listener()
        wake_socket, now = self._wake_sockets[0], monotonic()
        until, is_ignoring = min(self._query_at, until), now < self._ignores_until
        if until > now and (self._listener is None or is_ignoring):
            if is_ignoring:
                until = min(until, self._ignores_until)
            select([wake_socket], [], [], until - now)
        elif until > now and self._listener is not None:
            self._listener.wait(until - now, wake_socket.fileno())
        is_woken = is_notified = self._read_notifications()
        with suppress(BlockingIOError):
            is_woken |= bool(wake_socket.recv(4096))
        if not is_woken and monotonic() < self._query_at:
            return False
        self._futile_wake_ups += is_notified
        # A listener that loses its connection reports a notification that names no lane.
        is_trusted = self._lane_finder.is_listening and not self._lane_finder.is_unsure
        is_checked = is_trusted and (is_notified or now < self._listener_checked_at + self._longest)
        if self._listener is not None and not is_checked:
            self._lane_finder.is_listening = self._listener.prepare()
            self._listener_checked_at = now
            # Notifications may have arrived with the answer to the listener's query.
            self._read_notifications()
        return True

    def _read_notifications(self) -> bool:
        """Pass new notifications to the lane finder, and return whether any concerns this process."""
        if self._listener is None:
            return False
        return self._lane_finder.note_notifications(self._listener.take_payloads())

    def _claim(self, limit: int, names: Sequence[str], is_exact: bool) -> Claim | None:
        """Claim from the lane that is to be served next, or return None if no lane has due deliveries.

        With ``is_exact``, all lanes are read first, and not only those that are known to have work.
        """
        self._query_at = 0.0  # It stays so if a statement fails or a claim succeeds.
        paused = self.pauses.current()
        names = [name for name in names if name not in paused.consumers]
        known, self.next_lanes = [each for each in self.next_lanes if each.name in names], []
        # An old survey would keep consumers waiting whose deliveries have become due since.
        if monotonic() < self._surveyed_at + CLAIM_SECONDS and (
            claim := self._claim_first(known, limit)
        ):
            return claim
        self._is_moving = self.gate.catch_up()
        self._surveyed_at = monotonic()
        if is_exact or self._is_moving or paused.topic_pauses != self._topic_pauses:
            self._topic_pauses = paused.topic_pauses
            self._lane_finder.forget()
        # If other processes have recently been quicker, a survey is cheaper than a claim that finds nothing.
        announced = self._lane_finder.announced(names) if self._futile_wake_ups <= 1 else None
        if announced and (claim := self._claim_first(self._in_fair_order([announced]), limit)):
            return claim
        self.lanes = lanes = self._lane_finder.lanes(names)
        due = self._in_fair_order([each for each in lanes if each.due_in <= 0])
        if claim := self._claim_first(due, limit):
            return claim
        self._ignores_until = (
            monotonic()
            + _IGNORE_NOTIFICATIONS_FOR[
                min(self._futile_wake_ups, len(_IGNORE_NOTIFICATIONS_FOR) - 1)
            ]
        )
        self.store.database.require_primary()
        seconds = 0.0 if self._is_moving else self._seconds_to_wait(lanes)
        # Neither the end of a pause nor the end of a lock wakes anybody.
        if paused.consumers or paused.topic_pauses or self.gate.is_behind:
            seconds = min(seconds, INTERVAL)
        self._query_at = monotonic() + seconds
        return None

    def _claim_first(self, lanes: Sequence[Lane], limit: int) -> Claim | None:
        """Claim from the first of these lanes that has anything, and note which lanes come next."""
        for position, lane in enumerate(lanes):
            others = list(lanes[position + 1 :])
            limiter = Limiter(self.store, self.consumers[lane.name], lane)
            claim = self._claim_from(lane, limit, limiter, others)
            if limiter.has_diverted:  # There is a new lane, which may come before the others.
                self._lane_finder.forget()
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

    def _seconds_to_wait(self, lanes: Sequence[Lane]) -> float:
        interval, self._interval = self._interval, min(2 * self._interval, self._longest)
        if self._lane_finder.is_listening:
            interval = self._lane_finder.seconds_to_survey
        for lane in lanes:
            if lane.due_in > 0:
                interval = min(interval, lane.due_in)
            else:  # Nothing could be claimed, so another transaction has locked the due deliveries.
                interval = min(interval, self._shortest)
        return interval

    def _serves(self, lane: Lane) -> bool:
        is_narrowed = self._task_queues and lane.name == TASK_CONSUMER
        return lane.name in self.consumers and (not is_narrowed or lane.queue in self._task_queues)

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
        size = self._settings.batch_bytes
        lease = Lease.new(self._settings.lease, self._name)
        if is_limited(consumer, lane):
            rows = min(consumer.batch or 1, rows)
            may_wait = all(is_limited(self.consumers[each.name], each) for each in others)
            claimed = limiter.claim(rows, size, lease, may_wait=may_wait)
        else:
            claim = self._claim_method(consumer)
            claimed = limiter.admit(self.gate, claim(lane, rows, size, lease))
        services = Services(self.store, consumer, lane.destination_id)
        claimed = services.admit(self.gate, self.gate.admit(lane, claimed))
        if not claimed:
            limiter.give_back()
            self._claimed_in_vain.add(lane.destination_id)
            return None
        self._claimed_in_vain.discard(lane.destination_id)
        self._interval, self._futile_wake_ups, self._ignores_until = self._shortest, 0, 0.0
        self._served[lane.destination_id, lane.queue, offset_of(lane)] = began
        # The other threads must not all choose this consumer before its handler has been timed.
        self.paces[lane.name].used += CLAIM_SECONDS / 100 + limiter.seconds_to_start
        is_full = len(claimed) >= rows or limiter.has_diverted
        heads = [each for each in claimed if each.has_successor and not each.was_interrupted]
        # A successor runs while it is still blocked, so a requeued task could take its lock meanwhile.
        if (
            heads
            and len(claimed) < rows
            and lane.name != TASK_CONSUMER
            and not services.is_down("")
        ):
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
