"""The keeper's work for the calls of one outbox: offer them in time, and find those that were lost.

The claim stops duplicates, so a good guess is enough. An envelope counts as lost if its call is still
unclaimed although its queue has been empty for a tick, or although a *marker* has arrived that was sent
after it. Workers move ``Delivery.offered_at`` forward for the envelopes that they have prefetched.

A worker with a full gevent, eventlet or solo pool does not read its socket, so it cannot know what RabbitMQ
has sent to it. While such a queue has any worker, only a marker therefore shows a loss.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final
from uuid import UUID

from django.db.models import Q, QuerySet

from django_outbox.brokers.celery.log import logger
from django_outbox.celery_workers.turns import take_turn
from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import as_aware, as_microseconds, read_clock
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.limits import RECOUNT
from django_outbox.deliveries.store import FRONT_CALLS, Lane, LaneKey
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.envelopes import send_marker
from django_outbox.durable.worker.announcements import announced_lanes
from django_outbox.durable.worker.lengths import is_drained, length_of
from django_outbox.durable.worker.offering import MAY_START, Offering
from django_outbox.durable.worker.taking import Taker, Taking
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.models import Delivery, SharedJob
from django_outbox.models.paused import PauseWatch
from django_outbox.tenants import in_served_outbox

#: The most deliveries that one step changes.
_BATCH: Final = 5000
#: How many calls a first marker may declare lost although their queue is long enough to hold them.
#: Their caller may still have been sending.
_DOUBTFUL: Final = 100
#: The longest pause between two tries for the same call, and between two markers in a queue that is too short.
_LONGEST_PAUSE: Final = timedelta(minutes=2)


class Recovery:
    """Only the keeper's thread for the outbox's database may use this object."""

    def __init__(self, reception: Taker, outbox: OutboxTable) -> None:
        self._outbox = outbox
        self._store = store_for(outbox.database)
        self._rows = Delivery.objects.using(outbox.database)
        self._later = partial(reception.keeper.run_in_outbox, outbox)
        self._pauses = PauseWatch(outbox.database)
        self._taking = Taking(reception, outbox, self.watch)
        self._offering = Offering(outbox, self._pauses, self._taking)
        self._watched: dict[LaneKey, Lane] = {}
        self._losses: dict[LaneKey, tuple[int, int]] = {}
        """For each lane, the first call that was last found missing, and how often in a row."""

    # Offering calls in time.

    def watch(self, lanes: Iterable[Lane]) -> None:
        """Offer the calls of these lanes now, and those that may start before the next tick at their time."""
        for lane in lanes:
            known = self._watched.get(lane.key, lane)
            self._watched[lane.key] = lane._replace(due_since=min(lane.due_since, known.due_since))
            self._later(partial(self._offer, lane.key), 0, ("offer", lane.key))

    def follow(self, message_ids: Collection[UUID]) -> None:
        """Watch the lanes of these calls and of their successors, because something has happened to them."""
        rows = self._rows.filter(message_id__in=message_ids, destination__name=DURABLE_CONSUMER)
        for each in rows.only(
            "destination_id",
            "queue",
            "niceness",
            "limited_task",
            "available_at",
            "finished_at",
            "may_unblock",
        ):
            # The end of an outage makes the calls due that it has held back.
            since = as_microseconds(self._offering.moment(each.finished_at or each.available_at))
            lanes = [
                Lane(
                    each.destination_id,
                    DURABLE_CONSUMER,
                    each.queue,
                    each.niceness,
                    0.0,
                    since,
                    each.limited_task,
                )
            ]
            if each.may_unblock:
                unblocked = self._store.unblock({each.destination_id: each.id})
                lanes += self._store.lanes_of(unblocked, {each.destination_id: DURABLE_CONSUMER})
            self.watch(lanes)

    def look(self) -> None:
        """Watch the lanes in which other workers have left calls. Their wake-ups wait behind the backlog."""
        if not self._taking.is_possible():
            return
        with in_served_outbox():
            announced = announced_lanes(self._outbox.database, RECOUNT * 3)
        for destination_id, queue, niceness, task in announced:
            if self._taking.reads(queue):
                self.watch([Lane(destination_id, DURABLE_CONSUMER, queue, niceness, 0.0, 0, task)])

    def _offer(self, key: LaneKey) -> float | None:
        lane = self._watched.get(key)
        if lane and (again := self._offering.offer(lane)):
            self._watched[key] = again
            return again.due_in
        self._watched.pop(key, None)
        return None

    # Finding what was lost.

    def examine(self, lanes: Sequence[Lane]) -> None:
        """Look for lost envelopes in the lanes that a search has found."""
        self._pauses.forget()
        self.watch(lanes)
        for lane in lanes:
            now = read_clock(self._outbox.database)
            if offers := self._store.offers_in_front(lane, now):
                job = partial(self._suspect, lane, now, now - offers[0], len(offers))
                self._later(job, 0, ("suspect", lane.key))

    def _suspect(self, lane: Lane, now: datetime, age: timedelta, offers: int) -> None:
        tick = outbox_settings().celery.tick
        length = length_of(lane.queue)
        if length == 0:
            # If the same call is lost again and again, something swallows the envelopes.
            repeats = min(max(self._losses.get(lane.key, (0, 0))[1] - 2, 0), 10)
            pause = min(tick * 2**repeats, max(_LONGEST_PAUSE, tick)).total_seconds()
            self._later(partial(self._recover_if_empty, lane, now), pause, ("empty", lane.key))
        elif age > tick * 0.9:
            self._mark(lane, now, _marker_pause(age, offers, length))

    def _recover_if_empty(self, lane: Lane, before: datetime) -> None:
        if not self._store.offers_in_front(lane, before):
            self._losses.pop(lane.key, None)
        elif is_drained(lane.queue):
            self._recover(lane, before)
        else:
            self._mark(lane, before, timedelta(0))

    def _mark(self, lane: Lane, before: datetime, pause: timedelta) -> None:
        """Send a marker, unless any keeper has just sent one. The pause grows with the backlog's age."""
        pause = max(pause, outbox_settings().celery.tick)
        job = SharedJob.FIND_LOST_CALLS
        if take_turn(
            self._outbox.database,
            job,
            pause,
            queue=lane.queue,
            niceness=lane.niceness,
            task=lane.limited_task,
        ):
            self._send_marker(lane, before, is_second=False)

    def _send_marker(self, lane: Lane, before: datetime, *, is_second: bool) -> None:
        fields = [lane.destination_id, lane.queue, lane.niceness, lane.due_since]
        fields += [as_microseconds(before), is_second, lane.limited_task]
        send_marker(self._outbox, lane.queue, lane.niceness, fields)

    def note_marker(self, fields: Sequence[Any]) -> None:
        """Offer the calls again whose envelopes should have arrived before this marker."""
        destination, queue, niceness, since, sent_at, is_second, *limited_task = fields
        lane = Lane(destination, DURABLE_CONSUMER, queue, niceness, 0.0, since, *limited_task)
        before = as_aware(sent_at)
        if not self._store.offers_in_front(lane, before):
            return
        missing = most = self._offered(lane, before).count()
        if missing > _DOUBTFUL and not is_second:
            most = max(missing - (length_of(queue) or 0), _DOUBTFUL)
        if most < missing:
            self._send_marker(lane, before, is_second=True)
        self._recover(lane, before, most)

    def _recover(self, lane: Lane, before: datetime, most: int = 2**62) -> None:
        """Forget the oldest offers that were made before this time, so that they are made again."""
        rows = self._offered(lane, before)[: min(most, _BATCH)]
        is_old = Q(offered_at__lte=self._offering.stored(before))
        if not (lost := self._store.update_unlocked(rows, is_old, offered_at=None)):
            return
        first, repeats = self._losses.get(lane.key, (0, 0))
        self._losses[lane.key] = min(lost), repeats + 1 if first == min(lost) else 1
        logger.info(
            "The queue %r seems to have lost the messages of %d durable calls, so they are sent again.",
            lane.queue,
            len(lost),
            extra={"event": "calls_sent_again", "queue": lane.queue, "count": len(lost)},
        )
        self.watch([lane])
        self._later(partial(self._recover, lane, before, most - len(lost)), 0)

    def _offered(self, lane: Lane, before: datetime) -> QuerySet[Delivery]:
        """Return the unclaimed calls that were both due and offered before this time.

        This can read the whole lane, so use it only once an envelope is missing.
        """
        time = self._offering.stored(before)
        rows = self._store.pending_in(lane)
        return rows.filter(MAY_START, offered_at__lte=time, available_at__lte=time)


def _marker_pause(age: timedelta, offers: int, length: int | None) -> timedelta:
    """Return the time between two markers, which is shorter if the queue is too short for the offers."""
    if length is None:
        return age / 2
    if length >= FRONT_CALLS:  # The offers are not counted that far, so it may be too short.
        return min(age / 2, _LONGEST_PAUSE * length / FRONT_CALLS)
    return min(age / 4, _LONGEST_PAUSE) if length < offers else age / 2
