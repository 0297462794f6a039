"""Take running deliveries from dead workers, but first give living ones time to renew their leases.

An outage of the database ends every lease. The process that would take over may not have noticed the
outage, so the grace period begins when it sees the ended lease.

A process that has noticed the outage also waits until a third of ``LEASE`` has passed since then.
``outbox_consume --once`` does not wait.
"""

from __future__ import annotations

from datetime import timedelta
from time import monotonic

from django.db.models import Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import as_parameter, read_clock
from django_outbox.deliveries.store import DeliveryStore, Lane
from django_outbox.models import Delivery, Status

#: The seconds that a worker gets to renew a lease that has been seen to have ended. On a busy
#: machine, a worker needs several seconds to connect again.
GRACE = 12.0
#: The seconds after which a lane without ended leases may be examined again.
_AGAIN = 3.0


class EndedLeases:
    """The running deliveries of a lane whose leases have ended when this object is created."""

    def __init__(self, store: DeliveryStore, lane: Lane) -> None:
        self._store = store
        self.lane = lane
        self._seen_at = read_clock(store.database.alias)
        self.found = store.ended_leases(lane, self._seen_at)
        seconds = GRACE if self.found else min(_AGAIN, GRACE)
        self._grace_ends = monotonic() + seconds

    def grace_left(self, failed_at: float) -> float:
        """Return the seconds to wait, if the database was last unavailable at this monotonic time."""
        if not self.found:  # A long wait would only delay the next search.
            return self._grace_ends - monotonic()
        after_outage = max(outbox_settings().lease.total_seconds() / 3, GRACE)
        return max(self._grace_ends, failed_at + after_outage) - monotonic()

    def unrenewed(self) -> QuerySet[Delivery]:
        """Return the deliveries that nobody has renewed, settled or taken over since they were found."""
        return self._ended().filter(id__in=self.found, is_running=True)

    def take_over(self) -> bool:
        """Mark the unrenewed deliveries as interrupted, and return whether there were any."""
        keys = {key for key in self.found.values() if key is not None}
        in_same_batch = Q(self.lane.condition, ordering_key__in=keys, status=Status.BLOCKED)
        self._store.take_over(self._ended().filter(in_same_batch))
        return self._store.take_over(self.unrenewed()) > 0

    def _ended(self) -> QuerySet[Delivery]:
        database = self._store.database
        time = as_parameter(self._seen_at + timedelta(seconds=1), database.connection)
        return Delivery.objects.using(database.alias).exclude(lease_expires_at__gt=time)
