"""Offer the calls that may start and have no envelope: to this worker if it takes them, or else to their queue.

These calls have waited for their order, a limit, a pause or a long countdown, or they were requeued, or
their envelope was lost. ``Delivery.offered_at`` is NULL for them. A claim resets it to NULL.

A partial index lists them, because a sweep of the backlog would find them later as the backlog grows.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from math import inf
from time import time
from typing import Any, Final, NamedTuple

from django.db.models import OuterRef, Q, Subquery

from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.sender import is_behind
from django_outbox.celery_workers.turns import take_turn
from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import (
    DatabaseNow,
    as_microseconds,
    as_moment,
    as_parameter,
    read_clock,
)
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries import conditions
from django_outbox.deliveries.limits import EARLY, RECOUNT, create_quota, limits_of, taken_places
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.broker_options import groups_of
from django_outbox.durable.consumer import options_of_task
from django_outbox.durable.envelopes import LARGEST_COPY, Envelope, send_envelope
from django_outbox.durable.worker.readers import readers_of
from django_outbox.durable.worker.taking import Taking, TiedCall, Ways, wake_for_lane
from django_outbox.durable.worker.tickets import Ticket
from django_outbox.messages.routing import DURABLE_CONSUMER, DURABLE_TASKS
from django_outbox.models import Delivery, OutboxMessage, Quota, SharedJob
from django_outbox.models.paused import PauseWatch
from django_outbox.tenants import in_served_outbox

#: A filter for the calls that an envelope could start.
MAY_START: Final = Q(conditions.DUE, is_running=False)
_BATCH: Final = 200
#: The seconds after which a lane is read again if its calls were locked, or the sender was behind.
_SOON: Final = 0.1


class _Allowance(NamedTuple):
    calls: int
    wait: float
    """The seconds until further calls may be offered."""


class Offering:
    """Offers the calls of one outbox. Any thread may use it, inside ``OutboxTable.served()``."""

    def __init__(
        self, outbox: OutboxTable, pauses: PauseWatch, taking: Taking | None = None
    ) -> None:
        self._taking = taking
        self._outbox = outbox
        self._pauses = pauses
        self._store = store_for(outbox.database)
        self._rows = Delivery.objects.using(outbox.database)
        self._messages = OutboxMessage.objects.using(outbox.database)

    def offer_due(self, lanes: Iterable[Lane]) -> None:
        """Offer all calls of these lanes that are due now."""
        for lane in lanes:
            rest: Lane | None = lane
            while rest and rest.due_in <= 0:
                rest = self.offer(rest)

    def offer(self, lane: Lane) -> Lane | None:
        """Offer one batch of the lane's calls.

        Return the lane if there is more to do before the next tick. Its ``due_in`` says when.
        """
        paused = self._pauses.current()
        tick = outbox_settings().celery.tick
        if DURABLE_CONSUMER in paused.consumers:
            return None
        if is_behind():
            return lane._replace(due_in=_SOON)
        if lane.limited_task:  # Earlier calls may still be waiting for the limit.
            lane = lane._replace(due_since=0)
        now = read_clock(self._outbox.database)
        found = self._store.unoffered_calls(lane, now + tick * 1.5, _BATCH)
        if any(at <= now and topic in paused.topics for _, at, topic in found) and self._store.park(
            lane.condition
        ):
            return lane._replace(due_in=0.0)
        due = [pk for pk, at, topic in found if at <= now and topic not in paused.topics]
        allowed = _BATCH
        wait = 0.0
        if due and lane.limited_task:
            allowed, wait = self._allowance(lane, now)
        sent, left = self._hand_out(lane, due[:allowed])
        if left and not sent:
            return lane._replace(due_in=RECOUNT.total_seconds())
        if len(due) > allowed:
            return lane._replace(due_in=wait) if wait < tick.total_seconds() * 1.5 else None
        if sent < len(due):
            return lane._replace(due_in=_SOON if sent else RECOUNT.total_seconds())
        later = [at for _, at, _ in found if at > now]
        if not later and len(found) < _BATCH:
            return None
        at = later[0] if later else found[-1][1]
        seconds = max((at - now).total_seconds(), 0.0 if sent else _SOON)
        return lane._replace(due_in=seconds, due_since=as_microseconds(at))

    def _allowance(self, lane: Lane, now: datetime) -> _Allowance:
        """Return what a limited lane may be offered now.

        This only keeps the queue short. The claim enforces the limits.
        """
        quotas = Quota.objects.using(self._outbox.database).filter(
            destination_id=lane.destination_id
        )
        quota = quotas.filter(task=lane.limited_task).first()
        if quota is None:
            create_quota(self._store, lane.destination_id, lane.limited_task)
            quota = quotas.get(task=lane.limited_task)
            now = read_clock(
                self._outbox.database
            )  # The row's not_before is the time of its creation.
        recount = RECOUNT.total_seconds()
        if (wait := (self.moment(quota.not_before) - now).total_seconds()) > 0:
            if self._taking and quota.max_rate:
                self._taking.await_rate(lane, wait)
            return _Allowance(0, wait)
        task = project_app().tasks.get(quota.task)
        limits = options_of_task(task).limits if task else limits_of(quota)
        with self._store.claiming():
            front = (
                self._store.pending_in(lane).filter(MAY_START).values_list("offered_at", flat=True)
            )
            offers = sum(map(bool, front[: 2 * _BATCH]))
        places = limits.max_concurrency
        calls = (places - len(taken_places(quota)) if places else _BATCH) - offers
        if calls <= 0 or not limits.interval:
            return _Allowance(max(calls, 0), recount)
        # They arrive unevenly, and one that is too early is refused. So they leave at up to twice the rate.
        pause = max(timedelta(seconds=limits.interval / 2), EARLY)
        has_turn = take_turn(
            self._outbox.database,
            SharedJob.OFFER_AT_RATE,
            pause,
            queue=lane.queue,
            niceness=lane.niceness,
            task=lane.limited_task,
        )
        together = 1 + int(EARLY.total_seconds() / limits.interval)
        calls = min(calls, together) if has_turn or not offers else 0
        return _Allowance(calls, pause.total_seconds())

    def _hand_out(self, lane: Lane, ids: Sequence[int]) -> tuple[int, int]:
        """Offer the deliveries that may start. Return how many were offered, and how many wait for a worker."""
        tied = self._tied_calls(lane, ids) if ids else []
        if tied and not self._may_be_taken(lane.queue):
            tied = []
        if self._taking:
            ways = self._taking.choose_ways(lane, tied)
        else:
            ways = Ways({}, [each.pk for each in tied])
            if tied:
                wake_for_lane(self._outbox, lane)
        left = set(ways.left)
        return self._send(lane, [pk for pk in ids if pk not in left], ways.taken), len(left)

    def _may_be_taken(self, queue: str) -> bool:
        """Return whether calls can wait for a worker of the queue. One that cannot take them sends envelopes."""
        if self._taking and self._taking.reads(queue):
            return self._taking.is_possible()
        with in_served_outbox():
            return any(readers_of(self._outbox.database, queue))

    def _tied_calls(self, lane: Lane, ids: Sequence[int]) -> list[TiedCall]:
        """Return the limited and ordered ones among these deliveries, in the same order."""
        rows = self._rows.filter(id__in=ids)
        if not lane.limited_task:
            rows = rows.exclude(ordering_key=None)
        made = self._messages.filter(message_id=OuterRef("message_id")).values("created_at")
        calls = {}
        for pk, topic, created_at in rows.values_list("id", "topic", Subquery(made[:1])):
            made_at = self.moment(created_at).timestamp() if created_at else inf
            # If a call is dated ahead of this host's clock, no wake-up could show that it has queued.
            if made_at < time():
                calls[pk] = TiedCall(pk, topic.removeprefix(f"{DURABLE_TASKS}."), made_at)
        return [calls[pk] for pk in ids if pk in calls]

    def _send(self, lane: Lane, ids: Sequence[int], tickets: Mapping[int, Ticket]) -> int:
        """Mark the deliveries as offered, unless another process is doing so, and return their number.

        Those that have no ticket get an envelope.
        """
        if not ids:
            return 0
        rows = self._rows.filter(id__in=ids)
        unoffered = Q(MAY_START, offered_at=None)
        marked = self._store.update_unlocked(rows, unoffered, offered_at=DatabaseNow())
        for pk, envelope, size, group in self._envelopes(lane, marked):
            if not (self._taking and pk in tickets and self._taking.take(tickets[pk], envelope)):
                send_envelope(self._outbox, envelope, size, group=group)
        return len(marked)

    def _envelopes(
        self, lane: Lane, ids: Sequence[int]
    ) -> Iterator[tuple[int, Envelope, int, str]]:
        """Yield the id and the envelope of each delivery in order, with its size and its message group."""
        rows = self._rows.filter(id__in=ids).order_by("available_at", "id")
        calls = list(
            rows.values_list("message_id", "topic", "attempts", "requeues", "ordering_key", "id")
        )
        keys = [each[0] for each in calls]
        messages = self._messages.filter(message_id__in=keys)
        origins = {
            key: (task_id, self.moment(made).timestamp())
            for key, task_id, made in messages.values_list(
                "message_id", "correlation_id", "created_at"
            )
        }
        small = messages.filter(size__lte=LARGEST_COPY)
        copies = {
            each[0]: each[1:]
            for each in small.values_list("message_id", "payload", "headers", "size")
        }
        groups = groups_of(self._outbox.database, set(keys) - copies.keys())
        for key, topic, attempts, requeues, ordering_key, pk in calls:
            payload, headers, size = copies.get(key, (None, {}, 0))
            task_id, made_at = origins.get(key, ("", 0.0))
            is_tied = ordering_key is not None or lane.limited_task
            envelope = Envelope(
                key.hex, topic, lane.queue, lane.niceness, payload, headers, attempts, requeues or 0
            )
            envelope = envelope._replace(task_id=task_id, made_at=made_at if is_tied else 0.0)
            yield pk, envelope, size, groups.get(key, "")

    def moment(self, stored: datetime) -> datetime:
        """Convert a time that was read from the database."""
        return as_moment(stored, self._store.database.connection)

    def stored(self, time: datetime) -> Any:
        """Convert a time for a filter."""
        return as_parameter(time, self._store.database.connection)
