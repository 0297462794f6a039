"""Track which webhook endpoints have due deliveries, and which sender has leased each endpoint.

``Destination.due_at`` says when an endpoint next has work, so that a sender need not read the
deliveries of idle endpoints. Whoever creates or requeues deliveries calls ``mark_due`` afterwards,
and a sender computes the column again when it releases the endpoint. Both lock the destination's
row, so a new delivery is seen by at least one of them.

A project's transaction may lock an ``Endpoint`` row for any length of time, so relays and senders
never wait for that row. They wait for the ``Destination`` row, which only their own short
transactions lock.

One sender leases a whole endpoint, and keeps its rate and concurrency limits in memory. A shared
counter would cost a locked write for every request, and need repair after a crash. The cost is that
an endpoint cannot receive more than one process can send.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime, timedelta
from math import ceil
from typing import Final

from django.db.models import Case, Exists, F, OuterRef, Q, QuerySet, Subquery, When
from django.db.models.expressions import Combinable

from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.rows import ROWS_PER_STATEMENT, chunks
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, Destination, Status
from django_outbox.webhooks.outgoing.models import KIND, Attempt, Endpoint, EndpointState

_FREE: Final = Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow())
_HAS_NO_SENDER: Final = Q(destination__lease_expires_at=None) | Q(
    destination__lease_expires_at__lte=DatabaseNow()
)
_MAY_SEND: Final = Q(destination__not_before=None) | Q(destination__not_before__lte=DatabaseNow())
_DISABLED: Final = Q(state=EndpointState.DISABLED)
_DUE_NOW: Final = Case(When(due_at__lt=DatabaseNow(), then=F("due_at")), default=DatabaseNow())


def _pending_deliveries(endpoint_id: int | OuterRef) -> QuerySet[Delivery]:
    """Return an endpoint's pending deliveries, earliest due time first. Blocked and parked ones are left out."""
    return Delivery.objects.filter(
        destination_id=endpoint_id,
        status=Status.PENDING,
        is_paused=False,
        queue="",
        niceness=0,
        limited_task="",
    ).order_by("available_at")


#: For a queryset of endpoints or destinations: when the first pending delivery is due.
FIRST_DUE: Final = Subquery(_pending_deliveries(OuterRef("pk")).values("available_at")[:1])
_MAY_UNBLOCK: Final = Exists(
    Delivery.objects.filter(destination_id=OuterRef("pk"), may_unblock=True)
)
_ENDPOINT: Final = Endpoint.objects.filter(pk=OuterRef("pk"))


class Schedule:
    """Finds the webhook endpoints that have due deliveries, and manages the leases on them.

    It works on one database. Every method uses the calling thread's connection.
    """

    def __init__(self, alias: str | None = None) -> None:
        self._store = store_for(alias)
        self._database = self._store.database
        self._endpoints = Endpoint.objects.using(self._database.alias)
        self._destinations = Destination.objects.using(self._database.alias)

    def mark_due(self, ids: Collection[int], *, ends_wait: bool = False) -> None:
        """Mark the endpoints with these ids as due now, and wake the sending processes.

        With ``ends_wait``, the endpoints also stop waiting after a failure or for their rate limit.
        """
        wait = {"not_before": None} if ends_wait else {}

        def mark() -> None:
            with self._database.transaction():
                for chunk in chunks(sorted(ids)):
                    self._destinations.filter(pk__in=chunk).update(due_at=_DUE_NOW, **wait)
                self._store.wake_senders()

        if ids:
            self._database.retrying(mark)

    def sweep(self) -> list[int]:
        """Call ``mark_due`` for endpoints that have due deliveries but are not marked as due.

        That happens, for example, after a message is replayed. Also delete the remaining rows of
        deleted endpoints, in case the process that deleted one ended right after its commit.
        Return the ids of the endpoints that were marked.
        """
        destinations = self._destinations.filter(kind=KIND)
        with self._database.transaction() as cursor:
            self._database.walk_indexes(cursor)
            unmarked = destinations.filter(Q(due_at=None) | Q(due_at__gt=DatabaseNow()))
            found = unmarked.alias(first=FIRST_DUE).filter(
                Q(first__lte=DatabaseNow()) | Q(_MAY_UNBLOCK)
            )
            ids = list(found.values_list("pk", flat=True))
        self.mark_due(ids)
        for deleted in destinations.filter(~Exists(_ENDPOINT)).values_list("pk", flat=True):
            self.clean_up(deleted)
        return ids

    def clean_up(self, endpoint_id: int) -> None:
        """Delete the deliveries, the attempts and the destination of an endpoint, if it has been deleted."""
        destination = self._destinations.filter(~Exists(_ENDPOINT), pk=endpoint_id, kind=KIND)
        if not destination.exists():
            return
        alias = self._database.alias
        # A sender may still be recording results, and must not have to wait for one long statement.
        for rows in (
            Delivery.objects.using(alias).filter(destination_id=endpoint_id),
            Attempt.objects.using(alias).filter(endpoint_id=endpoint_id),
        ):
            ids, last = rows.order_by("id").values_list("id", flat=True), 0
            while chunk := list(ids.filter(id__gt=last)[:ROWS_PER_STATEMENT]):
                self._database.retrying(rows.filter(id__in=chunk).only("id").delete)
                last = chunk[-1]

        def delete() -> None:
            with self._database.transaction():
                # The lock keeps a fan-out from adding deliveries after they were deleted.
                locked = self._destinations.filter(pk=endpoint_id).select_for_update()
                list(locked.values_list("pk"))
                self._destinations.filter(pk=endpoint_id).delete()

        self._database.retrying(delete)

    def due(self) -> QuerySet[Endpoint]:
        """Return the endpoints that are marked as due and are not leased, longest waiting first.

        Paused endpoints are left out, and so are active ones that must wait after a failure or for
        their rate limit. Disabled endpoints are included, so that their deliveries get marked as
        dead.
        """
        waiting = self._endpoints.filter(
            _HAS_NO_SENDER, _MAY_SEND | _DISABLED, destination__due_at__lte=DatabaseNow()
        )
        return waiting.exclude(state=EndpointState.PAUSED).order_by("destination__due_at")

    def acquire(self, ids: Collection[int], lease: Lease) -> QuerySet[Endpoint]:
        """Lease those of the given endpoints that no other process has leased, and return them."""
        free = self._destinations.filter(_FREE, pk__in=ids)
        self._database.retrying(
            lambda: free.update(lease_token=lease.token, lease_expires_at=_after(lease.seconds))
        )
        return self._endpoints.filter(pk__in=ids, destination__lease_token=lease.token)

    def revisions(self, ids: Collection[int], lease: Lease) -> dict[int, int]:
        """Return ``Endpoint.revision`` by id for those of the endpoints that still have this lease.

        A sender compares the revisions to notice that an endpoint has been changed.
        """
        held = self._endpoints.filter(pk__in=ids, destination__lease_token=lease.token)
        return dict(held.values_list("pk", "revision"))

    def extend(self, ids: Collection[int], lease: Lease) -> None:
        """Renew the lease of the endpoints that still have it."""
        held = self._destinations.filter(pk__in=ids, lease_token=lease.token)
        self._database.retrying(lambda: held.update(lease_expires_at=_after(lease.seconds)))

    def release(
        self,
        waits: Mapping[int, float],
        lease: Lease,
        revisions: Mapping[int, int] | None = None,
        lanes: Sequence[Lane] = (),
    ) -> None:
        """End the lease on endpoints, and store when each of them is next due.

        ``waits`` maps each endpoint's id to the seconds for which it must not get another request.
        ``revisions`` says with which revision of each endpoint that wait was computed. The wait of an
        endpoint that has changed since is dropped, because it may belong to an old URL or rate limit.
        The endpoints in ``lanes`` are read only from their ``due_since``.
        """

        def release() -> None:
            with self._database.transaction() as cursor:
                self._database.walk_indexes(cursor)
                # All rows are locked first, in the same order as by the fan-out.
                rows = self._destinations.filter(pk__in=waits).select_for_update().order_by("pk")
                tokens = list(rows.values_list("pk", "lease_token"))
                held = {each: wait for each, wait in waits.items() if wait > 0}
                for pk, revision in self.revisions(held if revisions else (), lease).items():
                    if revisions and revision != revisions[pk]:
                        del held[pk]
                self._hold_back(held)
                ids = [pk for pk, token in tokens if token == lease.token]
                skipping = [each for each in lanes if each.destination_id in ids]
                others = set(ids) - {each.destination_id for each in skipping}
                for due_at, same in [*self._next_due(others).items(), *self._due_in(skipping)]:
                    self._destinations.filter(pk__in=same).update(
                        due_at=due_at, lease_token=None, lease_expires_at=None
                    )

        self._database.retrying(release)

    def _hold_back(self, waits: Mapping[int, float]) -> None:
        by_wait = defaultdict(list)
        for endpoint_id, wait in waits.items():
            # Similar waits share a statement.
            by_wait[ceil(wait * 10) / 10 if wait > 0.5 else wait].append(endpoint_id)
        for wait, ids in by_wait.items():
            self._destinations.filter(pk__in=ids).update(not_before=_after(wait))

    def _due_in(self, lanes: Sequence[Lane]) -> list[tuple[Combinable | None, list[int]]]:
        """Return the same as ``_next_due()`` does, as pairs, for active endpoints that have a cursor."""
        found = self._store.survey_from(lanes, with_leased=True)[0] if lanes else []
        due = {each.destination_id: _after(max(each.due_in, 0)) for each in found}
        return [(due.get(each.destination_id), [each.destination_id]) for each in lanes]

    def _next_due(self, ids: Collection[int]) -> dict[datetime | None, list[int]]:
        """Return the ids of the endpoints, grouped by the time at which a sender should next work on them.

        The time is None for an endpoint that has no work left. An endpoint whose deliveries are already due gets
        the current time. Senders take the endpoint with the earliest time first, so other endpoints that are
        waiting are served before that endpoint is served again.
        """
        columns = ("pk", "state", FIRST_DUE, _MAY_UNBLOCK, DatabaseNow())
        grouped = defaultdict(list)
        for pk, state, first, may_unblock, now in self._endpoints.filter(pk__in=ids).values_list(
            *columns
        ):
            # The retries of a disabled endpoint are recorded as missed without waiting for them.
            is_due = may_unblock or (first and state == EndpointState.DISABLED)
            grouped[now if is_due else first and max(first, now)].append(pk)
        return grouped


def _after(seconds: float) -> Combinable:
    return DatabaseNow() + timedelta(seconds=seconds)
