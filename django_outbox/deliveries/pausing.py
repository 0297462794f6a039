"""Keep workers and relays from handling the deliveries of paused topics."""

from __future__ import annotations

from django.db.models import Q

from django_outbox.deliveries.store import ClaimedDelivery, DeliveryStore, Lane
from django_outbox.pauses.deliveries import park_deliveries, restore_deliveries
from django_outbox.pauses.state import PauseWatch, locked_pauses


class DeliveryGate:
    """Applies the pauses of topics to the deliveries that one dispatcher or relay claims."""

    def __init__(self, store: DeliveryStore, watch: PauseWatch) -> None:
        self._store, self._watch = store, watch
        self._restored_after: tuple[int, ...] = ()
        self.has_parked = False
        """Whether the last ``admit()`` moved paused deliveries out of the way of later claims.

        If so, claiming again at once may find other deliveries.
        """

    def admit(self, lane: Lane, claimed: list[ClaimedDelivery]) -> list[ClaimedDelivery]:
        """Return the claimed deliveries that may be handled, leaving out those of paused topics.

        The deliveries of paused topics, and later ones of the same aggregates, are released.

        ``lane`` is the destination, task queue and priority from which they were claimed. If any
        delivery was released, a limited number of that lane's paused deliveries get a due time in
        the far future, so that later claims skip them during the pause.
        """
        self.has_parked = False
        topics = self._watch.paused.topics
        if topics.is_nothing:
            return claimed
        held: list[ClaimedDelivery] = []
        blocked = set[int | None]()
        for each in sorted(claimed, key=lambda each: each.id):
            if each.ordering_key in blocked or (each.message and each.message.topic in topics):
                held.append(each)
                blocked |= {each.ordering_key} - {None}
        if not held:
            return claimed
        self._store.release(held)
        where = Q(destination_id=lane.destination_id, queue=lane.queue, niceness=lane.niceness)
        self.has_parked = park_deliveries(self._store.database, where) > 0
        return [each for each in claimed if each not in held]

    def restore(self) -> bool:
        """Make a chunk of paused deliveries due again if their pause has ended.

        Return whether any delivery was restored.
        """
        ended, database = self._watch.paused.ended, self._store.database
        if not ended or ended == self._restored_after:
            return False

        def restore() -> int:
            with database.transaction() as cursor, locked_pauses(database) as paused:
                database.walk_indexes(cursor)
                return restore_deliveries(database, paused.topics)

        if database.retrying(restore):
            return True
        self._restored_after = ended
        return False
