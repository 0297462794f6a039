"""Forward deliveries to publishers, for routes that name several of them.

Such a route gives each broker its own delivery of a message. This module presents those deliveries to the relay
as ordinary batches, so that they get the same threads, circuit breakers and retry decisions as outbox rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from math import inf
from time import monotonic
from uuid import UUID

from django.db import Error as DatabaseError

from django_outbox.causes import Cause
from django_outbox.conf import OutboxSettings
from django_outbox.databases import Database
from django_outbox.databases.claims import Lease
from django_outbox.databases.connecting import temporary_connection
from django_outbox.databases.errors import is_unmigrated
from django_outbox.databases.features import uses_sql
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.lanes import LaneFinder
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.store import DeliveryStore, Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages.batches import (
    Batch,
    Claimed,
    Dead,
    Expired,
    Limits,
    Published,
    Retry,
    Settlement,
)
from django_outbox.messages.routing import DJANGO_TASKS, Routes, fitting_topic
from django_outbox.models import Destination, DestinationKind, Status
from django_outbox.models.paused import INTERVAL, PauseWatch
from django_outbox.publishers.base import Publisher, creates_deliveries
from django_outbox.relay.outcomes import Totals, report, write_through_outage
from django_outbox.relay.policy import BatchSize
from django_outbox.relay.publish import InFlightBatch
from django_outbox.tenants import in_served_outbox

_MESSAGE_GONE = "the message is no longer in the outbox"
_ALIASES_KEPT = 60.0


class Forwarder:
    """Claims and settles the deliveries whose destination is a publisher."""

    def __init__(
        self,
        database: Database,
        settings: OutboxSettings,
        publishers: Mapping[str, Publisher],
        limits: Limits,
        leased_by: str,
    ) -> None:
        self._database = database
        self._limits = limits
        self._leased_by = leased_by
        self._routes = settings.routes.matching(limits.topics)
        self._publishers = publishers
        self._poll = settings.poll_interval[0].total_seconds()
        self._batch_size = BatchSize(limits.rows, limits.lease.total_seconds())
        self._aliases: set[str] | None = None
        self._aliases_expire = 0.0
        self._held: dict[UUID, dict[int, ClaimedDelivery]] = {}
        """The deliveries that are being published, by lease token and then by delivery id."""
        self._lane_of: dict[UUID, Lane] = {}
        self._alone = Counter[str]()
        """For each publisher, how many of its next claims must take only one delivery.

        After a relay crash, deliveries are sent one by one to find out which of them caused it.
        """
        self._looks_at = 0.0
        self._due_at = inf
        self.pauses = PauseWatch(database.alias)
        self._topic_pauses: tuple[int, ...] = ()
        self.is_exact = True
        """Whether each ``claim()`` must find every due delivery, because there may be no later one."""
        self.has_parked = False
        """Whether the last ``claim()`` moved deliveries of paused topics out of the way.

        If so, claiming again at once may find other deliveries.
        """

    def look_again(self) -> None:
        """Make the next ``claim`` ask the database, because deliveries may have become due."""
        self._looks_at = 0.0

    def use(self, routes: Routes) -> None:
        """Follow these routes from now on."""
        self._routes = routes.matching(self._limits.topics)
        self._aliases_expire = 0.0

    def serve(self, alias: str) -> None:
        """Look for the deliveries that this publisher is about to get, although its route may have no other."""
        if not creates_deliveries(self._publishers[alias]):
            self.aliases().add(alias)
            self._lane_finder.forget()
            self.look_again()

    def expect(self, target: str | None) -> None:
        """Note that messages were given to a route's ``target``, which may have created deliveries."""
        if not self._aliases:
            return
        names: set[str] = set()
        for route in self._routes.routes:
            if route.is_fanned_out and route.target == target:
                names.update(route.publishers)
        self._lane_finder.expect(names & self._aliases)

    def seconds_to_look(self) -> float:
        """Return how many seconds an idle relay may sleep until the next known delivery is due.

        The result is at least the shortest poll interval, and is infinity if no delivery is known.
        """
        return max(self._due_at - monotonic(), self._poll)

    @property
    def is_serving(self) -> bool:
        """Return whether a publisher is known to get deliveries, without asking the database."""
        return bool(self._aliases)

    def holds(self, batch: Batch) -> bool:
        """Return whether the batch consists of deliveries, as opposed to outbox rows."""
        return batch.token in self._held

    def claim(self, unavailable: Collection[str]) -> Iterator[tuple[str, Batch]]:
        """Claim due deliveries, and yield an (alias, batch) pair for each publisher that has some.

        Each publisher gets at most one batch, and those in ``unavailable`` get none.

        The caller must send each batch before it asks for the next.
        """
        self.has_parked = False
        aliases = self.aliases()
        if not aliases or monotonic() < self._looks_at:
            return
        self._looks_at = monotonic() + self._poll
        topic_pauses = self.pauses.current().topic_pauses
        is_moving = self._gate.catch_up()
        if is_moving:
            self.look_again()
        if self.is_exact or is_moving or topic_pauses != self._topic_pauses:
            self._topic_pauses = topic_pauses
            self._lane_finder.forget()
        with in_served_outbox():
            lanes = self._lanes(aliases - set(unavailable))
        latest = INTERVAL if self._gate.is_behind else inf
        if self._lane_finder.was_partial and not aliases.issubset(unavailable):
            latest = min(latest, self._lane_finder.seconds_to_survey)
        self._due_at = monotonic() + min([latest, *(lane.due_in for lane in lanes)])
        served = set[str]()
        for lane in lanes:
            if lane.due_in > 0 or lane.name in served:
                continue
            batch = self._claim_lane(lane)
            if batch:
                served.add(lane.name)
                self.look_again()
                yield lane.name, batch

    def aliases(self) -> set[str]:
        """Return the aliases of the publishers for which this relay has to look for deliveries.

        These are the publishers of every route that has more than one publisher, and those that got
        deliveries under earlier settings. Publishers that themselves create deliveries are left
        out. The result is cached for a minute, after which it includes those of a relay that has died.
        """
        if self._aliases is None or monotonic() > self._aliases_expire:
            self._aliases = self._find_aliases() | (self._aliases or set())
            self._aliases_expire = monotonic() + _ALIASES_KEPT
        return self._aliases

    def _find_aliases(self) -> set[str]:
        if not uses_sql(self._database.connection):
            return set()
        routed = {
            alias
            for alias in self._routes.publishers
            if not creates_deliveries(self._publishers[alias])
        }
        stored = Destination.objects.using(self._database.alias).filter(
            kind=DestinationKind.PUBLISHER
        )
        try:
            names = set(stored.values_list("name", flat=True))
        except DatabaseError as error:
            if not is_unmigrated(error):
                raise
            names = set()
        for route in self._routes.routes:
            if route.is_fanned_out:
                names.update(route.publishers)
        return names & routed

    @property
    def _store(self) -> DeliveryStore:
        return store_for(self._database.alias)

    @cached_property
    def _gate(self) -> DeliveryGate:
        return DeliveryGate(self._store, self.pauses)

    @cached_property
    def _lane_finder(self) -> LaneFinder:
        return LaneFinder(self._store, self._serves, 0.0, kind=DestinationKind.PUBLISHER)

    def _lanes(self, aliases: Collection[str]) -> list[Lane]:
        """Return the groups of pending deliveries for these publishers, the most urgent first.

        A group, or ``Lane``, has the deliveries with the same publisher, task queue and priority.
        """
        if not aliases:
            return []
        # Asking for all of them avoids a full survey whenever one becomes available again.
        lanes = [lane for lane in self._lane_finder.lanes(self.aliases()) if lane.name in aliases]
        return sorted(lanes, key=lambda lane: (lane.niceness, lane.due_in))

    def _serves(self, lane: Lane) -> bool:
        """Return whether this relay may publish this group of deliveries.

        That depends on the group's task queue and on the relay's options ``--tasks`` and
        ``--no-tasks``.
        """
        if not lane.queue:
            return not self._limits.by_priority
        return fitting_topic(DJANGO_TASKS, lane.queue, "task") in self._limits.topics

    def _claim_lane(self, lane: Lane) -> Batch | None:
        """Claim due deliveries of one publisher, task queue and priority, and mark them as started.

        Return them as a batch, or return None if there is nothing to send.
        """
        store = self._store
        gate = self._gate
        alias = lane.name
        while not self._waits_for_single_delivery(alias):
            began = monotonic()
            lease = Lease.new(self._limits.lease, self._leased_by)
            is_alone = self._alone[alias] > 0
            rows = 1
            if not is_alone:
                rows = self._batch_size.rows(self._publishers.keys() - {alias})
            claimed = store.claim(lane, rows, self._limits.bytes, lease)
            if not is_alone and any(delivery.was_interrupted for delivery in claimed):
                # A relay died with these. Sending them one by one shows which, if any, was the cause.
                gate.release(claimed)
                self._alone[alias] = len(claimed)
                continue
            if is_alone:
                self._alone[alias] -= 1
            claimed += self._successors(lane, claimed, rows, lease)
            claimed = gate.admit(lane, claimed)
            if gate.has_parked:
                self.has_parked = True
                self.look_again()
            gone = [delivery for delivery in claimed if delivery.message is None]
            if not gone:
                return self._start(lane, claimed, began)
            for delivery in gone:
                store.end(delivery, Status.DEAD, delivery.failures, _MESSAGE_GONE)
            gate.release(claimed)  # The rest may have to wait for these dead deliveries.
            self._lane_finder.forget()
        return None

    def _waits_for_single_delivery(self, alias: str) -> bool:
        """Return whether the publisher's deliveries are sent one by one, and one is in flight."""
        if not self._alone[alias]:
            return False
        return any(lane.name == alias for lane in self._lane_of.values())

    def _successors(
        self, lane: Lane, claimed: Sequence[ClaimedDelivery], rows: int, lease: Lease
    ) -> list[ClaimedDelivery]:
        heads = [delivery for delivery in claimed if delivery.has_successor]
        room = self._limits.bytes - sum(
            len(delivery.message.body) for delivery in claimed if delivery.message
        )
        if not heads or len(claimed) >= rows or room <= 0:
            return []
        return self._store.claim_successors(lane, heads, rows - len(claimed), room, lease)

    def _start(self, lane: Lane, claimed: list[ClaimedDelivery], began: float) -> Batch | None:
        started = self._gate.start(claimed)
        if not started:
            return None
        rows = []
        for delivery in started:
            message = delivery.message
            if message is None:
                continue
            attempts = delivery.failures + 1
            if delivery.unroutable_for is not None:
                attempts += 1  # Claimed.charged expects an extra attempt on an unroutable row.
            size = len(message.body)
            rows.append(Claimed(delivery.id, attempts, size, message, delivery.unroutable_for))
        token = started[0].token
        self._held[token] = {delivery.id: delivery for delivery in started}
        self._lane_of[token] = lane
        return Batch(token, tuple(rows), self._limits.lease, began)

    def prolong(self, batch: Batch, waiting: Set[int]) -> Batch:
        """Extend the lease of a batch of deliveries, and release those whose ids are in ``waiting``.

        Return the batch without the released deliveries, or the unchanged batch if the database is
        down.
        """
        held = self._held[batch.token]
        now = monotonic()
        kept = tuple(row for row in batch.claimed if row.row_id not in waiting)
        with suppress(DatabaseError), temporary_connection(self._database.alias):
            self._store.extend(list(held.values()), batch.lease.total_seconds())
            self._gate.release(held[row_id] for row_id in waiting)
            return replace(batch, claimed=kept, prolonged=now)
        return batch

    def settle(
        self,
        part: InFlightBatch,
        decided: Mapping[int, Settlement],
        pause: Callable[[float], bool],
    ) -> Totals:
        """Store the outcomes of a batch of deliveries, report the failures, and return the counts.

        ``decided`` has the outcomes by delivery id. If the database is down, ``pause`` is called to
        sleep between tries. It returns False to stop trying.
        """
        batch = part.batch
        held = self._held.pop(batch.token)
        lane = self._lane_of.pop(batch.token)
        alias = lane.name
        ordered = [delivery.id for delivery in held.values() if delivery.ordering_key is not None]
        self._lane_finder.look_again(lane, min(ordered, default=None))
        self._batch_size.record(alias, part.receipts.values(), batch.started, monotonic())
        with_alias = dict(decided)
        for row_id, outcome in decided.items():
            if isinstance(outcome, Retry | Dead):
                reason = f"publisher {alias!r}: {outcome.reason}"
                with_alias[row_id] = replace(outcome, reason=reason)

        def write() -> set[int]:
            with self._database.transaction():
                kept = decided.keys() & self._store.still_leased(list(held.values()), lock=True)
                self._write([(held[row_id], decided[row_id]) for row_id in sorted(kept)])
            return decided.keys() - kept

        lost = write_through_outage(
            self._database, batch, lambda: self._database.retrying(write), pause
        )
        return report(batch, with_alias, lost, is_forwarded=True)

    def _write(self, outcomes: Sequence[tuple[ClaimedDelivery, Settlement]]) -> None:
        store = self._store
        done = []
        released = []
        for delivery, settlement in outcomes:
            match settlement:
                case Published():
                    done.append(delivery)
                case Retry():
                    is_free = settlement.refund or settlement.keeps_position
                    attempts = delivery.failures
                    if settlement.is_charged and not is_free:
                        attempts += 1
                    store.retry(
                        delivery,
                        settlement.delay,
                        attempts,
                        settlement.reason,
                        settlement.last_cause,
                        is_unroutable=not settlement.is_charged,
                    )
                case Dead():
                    attempts = delivery.failures
                    if settlement.cause != Cause.ABANDONED.value:
                        attempts += 1
                    store.end(
                        delivery,
                        Status.DEAD,
                        attempts,
                        settlement.reason,
                        settlement.last_cause,
                    )
                case Expired():
                    store.end(
                        delivery,
                        Status.DISCARDED,
                        delivery.failures,
                        "expired",
                        Cause.EXPIRED,
                    )
                case _:
                    released.append(delivery)
        if done:
            store.finish(done)
        store.release(released)
