"""Wait for deliveries in a process that runs nothing else: listen for notifications, and poll."""

from __future__ import annotations

import socket
import threading
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from math import inf
from select import select
from time import monotonic
from typing import Final

from django.db import Error as DatabaseError

from django_outbox.conf import outbox_settings
from django_outbox.consumers.ownership import require_ownership
from django_outbox.consumers.registry import Consumer
from django_outbox.databases.listening import WorkListener
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.dispatch import Claim, Claimer, lanes_served
from django_outbox.deliveries.grace import EndedLeases
from django_outbox.deliveries.lanes import LaneFinder
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.limits import is_limited
from django_outbox.deliveries.store import DeliveryStore, Lane, LaneKey
from django_outbox.messages.policies import listening_interval
from django_outbox.models.paused import INTERVAL
from django_outbox.runtime.liveness import Progress

#: If notifications wake a process but other processes claim the deliveries first, it ignores
#: notifications for some seconds. The index is the number of such wake-ups in a row. Otherwise every
#: message would make every idle process query the database.
_IGNORE_NOTIFICATIONS_FOR: Final = (0.0, 0.0, 0.0, 0.02, 0.08, 0.25)


class PollingClaimer(Claimer):
    """Claims deliveries for the threads of one process, and lets them wait for more.

    One thread at a time claims or waits for work, so a process has one listening connection and polls
    once, however many threads it has.
    """

    finder: LaneFinder

    def __init__(
        self, store: DeliveryStore, consumers: Iterable[Consumer], task_queues: Collection[str] = ()
    ) -> None:
        """If ``task_queues`` is not empty, Django tasks are claimed only from those queues."""
        shortest, longest = outbox_settings().poll_interval
        self._shortest = shortest.total_seconds()
        self._longest = longest.total_seconds()
        consumers = list(consumers)
        serves = lanes_served({consumer.name for consumer in consumers}, task_queues)
        finder = LaneFinder(store, serves, listening_interval(self._longest, inf))
        super().__init__(store, consumers, finder)
        self.is_draining = False
        """Whether the workers will stop as soon as no delivery is due, instead of waiting for more."""
        self._is_exact = False
        """Whether the running call of ``claim()`` must read all lanes from their beginning."""
        self._postponed: dict[int, float] = {}
        """The monotonic time at which each delivery was first postponed while draining, by id."""
        self._ended: dict[LaneKey, EndedLeases] = {}
        self._failed_at = -inf
        """The monotonic time at which the database's last outage ended. It is infinite during one."""
        self._claim_lock = threading.Lock()
        self._progress = Progress()
        self._are_stored = False
        self._futile_wake_ups = 0
        """The number of notifications since the last claim that found a delivery."""
        self._ignores_until = 0.0
        """The monotonic time until which notifications do not end a wait."""
        self._query_at = 0.0
        """The monotonic time of the next query for due deliveries, unless a wake-up comes earlier."""
        self._interval = self._shortest
        self._listener: WorkListener | None = None
        self._listener_checked_at = 0.0
        """The monotonic time at which the listening connection was last checked."""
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
            require_ownership(self.store.database.alias)
            store_consumers(using=self.store.database.alias)
            self._are_stored = True

    def claim(self, limit: int, timeout: float = 0.0, skip: Collection[str] = ()) -> Claim | None:
        """Claim like ``Claimer.claim()``, but wait up to ``timeout`` seconds for a due delivery.

        The method may return None sooner. With a timeout of 0 it always queries the database, so None
        then means that nothing can be claimed now.
        """
        until = monotonic() + timeout
        if not timeout:
            self.wake_up()
        if not self._claim_lock.acquire(timeout=timeout or -1):  # -1 waits without a limit.
            return None
        try:
            # Watch this thread's progress. If it hangs, the threads that wait for the lock would
            # otherwise keep reporting that the process is alive.
            with self._progress.expected():
                self.store_consumers()
                self._is_exact = self.is_draining or not timeout
                if not timeout:
                    return super().claim(limit, timeout, skip)
                if not self._wait(until):
                    return None
                return self._claim(limit, skip)
        except DatabaseError:
            self._failed_at = inf
            raise
        finally:
            self._claim_lock.release()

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
        if not since:  # This is its first postponement.
            return delay
        return max(delay, timedelta(seconds=1 + 2 * since))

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
        if self._listener is not None:
            self._listener.close()
        if self._wake_sockets is not None:
            for wake_socket in self._wake_sockets:
                wake_socket.close()
        self._listener = None
        self._wake_sockets = None
        self._query_at = 0.0
        self.finder.is_listening = False

    def _wait(self, until: float) -> bool:
        """Sleep until the next poll or a wake-up, but no later than the monotonic time ``until``.

        Return whether the caller should now query for due deliveries.
        """
        if self._wake_sockets is None:
            self._wake_sockets = socket.socketpair()
            for end in self._wake_sockets:
                end.settimeout(0)
            self._listener = self.store.listener()
        wake_socket = self._wake_sockets[0]
        now = monotonic()
        until = min(self._query_at, until)
        if until > now:
            if now < self._ignores_until:
                select([wake_socket], [], [], min(until, self._ignores_until) - now)
            elif self._listener is None:
                select([wake_socket], [], [], until - now)
            else:
                self._listener.wait(until - now, wake_socket.fileno())
        is_notified = self._read_notifications()
        is_woken = is_notified
        with suppress(BlockingIOError):
            is_woken |= bool(wake_socket.recv(4096))
        if not is_woken and monotonic() < self._query_at:
            return False
        if is_notified:
            self._futile_wake_ups += 1  # A successful claim resets this.
        # A listener that loses its connection reports a notification that names no lane.
        is_trusted = self.finder.is_listening and not self.finder.is_unsure
        is_checked = is_trusted and (is_notified or now < self._listener_checked_at + self._longest)
        if self._listener is not None and not is_checked:
            self.finder.is_listening = self._listener.prepare()
            self._listener_checked_at = now
            # Notifications may have arrived with the answer to the listener's query.
            self._read_notifications()
        return True

    def _read_notifications(self) -> bool:
        """Pass new notifications to the lane finder, and return whether any concerns this process."""
        if self._listener is None:
            return False
        return self.finder.note_notifications(self._listener.take_payloads())

    def _claim(self, limit: int, skip: Collection[str]) -> Claim | None:
        """Claim, and decide when to query the database again."""
        self._query_at = 0.0  # It stays so if a statement fails or a claim succeeds.
        if self.gives_grace:
            self._take_over()
        claim = super()._claim(limit, skip)
        self._failed_at = min(self._failed_at, monotonic())
        if claim:
            self._interval = self._shortest
            self._futile_wake_ups = 0
            self._ignores_until = 0.0
            return claim
        futile = min(self._futile_wake_ups, len(_IGNORE_NOTIFICATIONS_FOR) - 1)
        self._ignores_until = monotonic() + _IGNORE_NOTIFICATIONS_FOR[futile]
        self.store.database.require_primary()
        seconds = 0.0 if self._is_moving else self._seconds_to_wait(self.lanes)
        # Neither the end of a pause nor the end of a lock wakes anybody.
        paused = self.pauses.paused
        if paused.consumers or paused.topic_pauses or self.gate.is_behind:
            seconds = min(seconds, INTERVAL)
        self._query_at = monotonic() + seconds
        return None

    def _take_over(self) -> None:
        """Look for dead workers in the lanes whose first delivery is late, but not during a grace period."""
        for lane in self.lanes:
            # A limit hides for how long the delivery has been due.
            is_late = lane.due_in < -1 or is_limited(self.consumers[lane.name], lane)
            ended = self._ended.get(lane.key)
            if is_late and (ended is None or ended.grace_left(self._failed_at) <= 0):
                if ended and ended.take_over():
                    self.finder.forget()
                self._ended[lane.key] = EndedLeases(self.store, lane)

    def _survey_and_claim(self, names: Collection[str], limit: int) -> Claim | None:
        if self._is_exact:
            self.finder.forget()
        # If other processes have recently been quicker, a survey is cheaper than a claim that finds nothing.
        announced = None
        if self._futile_wake_ups <= 1:
            announced = self.finder.announced(names)
        if announced:
            claim = self._claim_first(self._in_fair_order([announced]), limit)
            if claim:
                return claim
        return super()._survey_and_claim(names, limit)

    def _seconds_to_wait(self, lanes: Sequence[Lane]) -> float:
        interval = self._interval
        self._interval = min(2 * interval, self._longest)
        if self.finder.is_listening:
            interval = self.finder.seconds_to_survey
        for lane in lanes:
            if lane.due_in > 0:
                interval = min(interval, lane.due_in)
            else:  # Nothing could be claimed, so another transaction has locked the due deliveries.
                interval = min(interval, self._shortest)
        return interval
