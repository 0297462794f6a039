"""Apply pauses to claimed deliveries, and start or release them.

Workers, relays and webhook senders do this before they handle a delivery. A paused delivery is
*parked*, which hides it from claims until the pause ends.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from time import monotonic
from typing import Final

from django_outbox.databases.claims import Lease
from django_outbox.deliveries.lifecycle import ClaimedDelivery, Moved
from django_outbox.deliveries.store import DeliveryStore, Lane
from django_outbox.models.paused import PauseWatch, locked_pauses

#: Seconds between two searches for deliveries that are still parked although their pause is gone,
#: for example because somebody has deleted its row.
_SEARCH_INTERVAL: Final = 60.0


class DeliveryGate:
    """Applies pauses to the deliveries that one process claims, starts them, and gives them back.

    A delivery that another transaction has locked can be neither released nor restored. The gate
    remembers that work is left, and ``catch_up()`` tries again. Any thread may release deliveries.
    """

    def __init__(self, store: DeliveryStore, watch: PauseWatch) -> None:
        self._store = store
        self._watch = watch
        self._restored_after: tuple[int, ...] = ()
        self._searches_at = 0.0
        self._lock = threading.Lock()
        self._unreleased: dict[int, ClaimedDelivery] = {}
        self.has_parked = False
        """Whether the last ``admit()`` moved paused deliveries out of the way of later claims.

        If so, claiming again at once may find other deliveries.
        """

    @property
    def has_unreleased(self) -> bool:
        """Return whether deliveries that were given up are still leased."""
        return bool(self._unreleased)

    @property
    def is_behind(self) -> bool:
        """Return whether ``catch_up()`` has work left, and so should be called again soon."""
        return bool(self._unreleased) or not self._searches_at

    def admit(self, lane: Lane, claimed: list[ClaimedDelivery]) -> list[ClaimedDelivery]:
        """Return the claimed deliveries that may be handled, leaving out those of paused topics.

        The deliveries of paused topics, and later ones of the same aggregates, are released.

        ``lane`` is the destination, task queue and priority from which they were claimed. If any
        delivery was released, a limited number of that lane's paused deliveries are parked,
        so that later claims skip them during the pause.
        """
        self.has_parked = False
        if self._unreleased:
            with self._lock:  # A webhook sender's new claim has the same token as its old one.
                for delivery in claimed:
                    self._unreleased.pop(delivery.id, None)
        topics = self._watch.paused.topics
        if topics.is_nothing:
            return claimed
        paused: list[ClaimedDelivery] = []
        blocked_keys: set[int] = set()
        for delivery in sorted(claimed, key=lambda delivery: delivery.id):
            is_paused = delivery.message and delivery.message.topic in topics
            if is_paused or delivery.ordering_key in blocked_keys:
                paused.append(delivery)
                if delivery.ordering_key is not None:
                    blocked_keys.add(delivery.ordering_key)
        if not paused:
            return claimed
        self.release(paused)
        self.has_parked = self._store.park(lane.condition) > 0
        return [delivery for delivery in claimed if delivery not in paused]

    def claim_unpaused(
        self, lane: Lane, rows: int, size: int, lease: Lease
    ) -> list[ClaimedDelivery]:
        """Claim and admit deliveries, again and again if all of them turn out to be paused."""
        while True:
            claimed = self.admit(lane, self._store.claim(lane, rows, size, lease))
            if claimed or not self.has_parked:
                return claimed

    def start(
        self, deliveries: list[ClaimedDelivery], *, is_counted: bool = True
    ) -> list[ClaimedDelivery]:
        """Return the deliveries that ``Lifecycle.start()`` has started, and release the others."""
        started = self._store.start(deliveries, is_counted=is_counted)
        if len(started) < len(deliveries):
            self.release(delivery for delivery in deliveries if not delivery.may_have_run)
        return started

    def give_up(self, deliveries: Iterable[ClaimedDelivery]) -> None:
        """Note that the next ``release()`` or ``catch_up()`` must release the deliveries."""
        with self._lock:
            self._unreleased |= {delivery.id: delivery for delivery in deliveries}

    def release(self, deliveries: Iterable[ClaimedDelivery] = ()) -> bool:
        """Release the deliveries and those that were given up earlier. Return whether any was released.

        Those that are locked, or all of them if the database raises an error, are kept for later.
        """
        self.give_up(deliveries)
        with self._lock:
            wanted = list(self._unreleased.values())
            self._unreleased = {}
        unreleased = wanted
        try:
            if wanted:
                unreleased = self._store.release(wanted)
        finally:
            with self._lock:
                self._unreleased = {
                    delivery.id: delivery for delivery in unreleased
                } | self._unreleased
        return len(unreleased) < len(wanted)

    def catch_up(self, *, is_brief: bool = False) -> bool:
        """Release what was given up, and restore some deliveries whose pause has ended.

        Call this before looking for work. Return whether any delivery was restored, in which case
        another call may restore more. If ``is_brief``, the search for deliveries whose pause is gone
        reads one row of each consumer instead of all parked ones.
        """
        self.release()
        paused = self._watch.paused
        now = monotonic()
        has_newly_ended = paused.ended not in ((), self._restored_after)
        if now < self._searches_at and not has_newly_ended:
            return False
        moved = self._restore(is_brief=is_brief and not paused.ended)
        self._restored_after = paused.ended
        self._searches_at = now + _SEARCH_INTERVAL if moved.is_complete else 0.0
        return moved.rows > 0

    def _restore(self, *, is_brief: bool) -> Moved:
        store = self._store
        database = store.database

        def restore() -> Moved:
            with database.transaction() as cursor, locked_pauses(database) as paused:
                database.walk_indexes(cursor)
                return store.restore(paused.topics)

        def is_any_parked() -> bool:
            if is_brief:
                topics = store.first_parked_topics()
                return any(topic not in self._watch.paused.topics for topic in topics)
            with database.transaction() as cursor:
                database.walk_indexes(cursor)
                return store.parked(except_for=self._watch.paused.topics).exists()

        # Look first, so that the pauses are not locked in the usual case.
        if not database.retrying(is_any_parked):
            return Moved(0, is_complete=True)
        return database.retrying(restore)
