"""Send the envelopes of the calls that may start and have none.

These calls have waited for their order, a limit, a pause or a long countdown, or they were requeued, or
their envelope was lost. ``Delivery.offered_at`` is NULL for them. A claim resets it to NULL.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any, Final

from django.db.models import Q

from django_outbox.brokers.celery.durable.broker_options import groups_of
from django_outbox.brokers.celery.durable.consumer import options_of_task
from django_outbox.brokers.celery.durable.envelopes import LARGEST_COPY, Envelope, send_envelope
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
from django_outbox.deliveries.lifecycle import State
from django_outbox.deliveries.limits import EARLY, RECOUNT, limits_of, offset_of, taken_places
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.models import Delivery, OutboxMessage, Quota
from django_outbox.pauses.state import PauseWatch

#: A filter for the calls that an envelope could start.
MAY_START: Final = Q(State.DUE.condition, is_running=False)
_BATCH: Final = 200
#: The seconds after which a lane is read again if its calls were locked, or the sender was behind.
_SOON: Final = 0.1


class Offering:
    """Offers the calls of one outbox. Any thread may use it, inside ``OutboxTable.served()``."""

    def __init__(self, outbox: OutboxTable, pauses: PauseWatch) -> None:
        self._outbox, self._pauses, self._store = outbox, pauses, store_for(outbox.database)
        self._rows = Delivery.objects.using(outbox.database)

    def offer(self, lane: Lane) -> Lane | None:
        """Offer one batch of the lane's calls.

        Return the lane if there is more to do before the next tick. Its ``due_in`` says when.
        """
        paused, tick = self._pauses.current(), outbox_settings().celery.tick
        if DURABLE_CONSUMER in paused.consumers:
            return None
        if is_behind():
            return lane._replace(due_in=_SOON)
        if offset_of(lane):  # Earlier calls may still be waiting for the limit.
            lane = lane._replace(due_since=0)
        now = read_clock(self._outbox.database)
        found = self._store.unoffered_calls(lane, now + tick * 1.5, _BATCH)
        if any(at <= now and topic in paused.topics for _, at, topic in found) and self._store.park(
            lane.condition
        ):
            return lane._replace(due_in=0.0)
        due = [pk for pk, at, topic in found if at <= now and topic not in paused.topics]
        allowed, wait = self._allowance(lane, now) if due and offset_of(lane) else (_BATCH, 0.0)
        sent = self._send(lane, due[:allowed])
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

    def _allowance(self, lane: Lane, now: datetime) -> tuple[int, float]:
        """Return how many more envelopes a limited lane may have now, and the seconds until it may get others.

        This only keeps the queue short. The claim enforces the limits.
        """
        quotas = Quota.objects.using(self._outbox.database).filter(
            destination_id=lane.destination_id
        )
        quota, recount = quotas.filter(lane_offset=offset_of(lane)).first(), RECOUNT.total_seconds()
        if quota is None:
            return 1, recount
        task = project_app().tasks.get(quota.task)
        limits = options_of_task(task).limits if task else limits_of(quota)
        with self._store.claiming():
            first = (
                self._store.pending_in(lane).filter(MAY_START).values_list("offered_at", flat=True)
            )
            offers = sum(map(bool, first[: 2 * _BATCH]))
        # In a long queue, an envelope must leave well before the rate allows its start.
        is_held = quota.held_until and now < self.moment(quota.held_until)
        sends_ahead = limits.interval and offers and not is_held
        if (wait := (self.moment(quota.not_before) - now).total_seconds()) > 0 and not sends_ahead:
            return 0, wait
        places = limits.max_concurrency
        room = (places - len(taken_places(quota)) if places else _BATCH) - offers
        if room <= 0 or not limits.interval:
            return max(room, 0), recount
        # They arrive unevenly, and one that is too early is refused. So they leave at up to twice the rate.
        pause = max(timedelta(seconds=limits.interval / 2), EARLY)
        has_turn = take_turn(self._outbox.database, f"rate {lane.niceness} {lane.queue}", pause)
        together = 1 + int(EARLY.total_seconds() / limits.interval)
        return min(room, together) if has_turn or not offers else 0, pause.total_seconds()

    def _send(self, lane: Lane, ids: Sequence[int]) -> int:
        """Mark the deliveries as offered and send their envelopes, unless another process is doing so."""
        rows, unoffered = self._rows.filter(id__in=ids), Q(MAY_START, offered_at=None)
        marked = self._store.update_unlocked(rows, unoffered, offered_at=DatabaseNow())
        rows = self._rows.filter(id__in=marked).order_by("available_at", "id")
        calls = list(rows.values_list("message_id", "topic", "attempts", "requeues"))
        messages = OutboxMessage.objects.using(self._outbox.database).filter(
            message_id__in=[each[0] for each in calls]
        )
        task_ids = dict(messages.values_list("message_id", "correlation_id"))
        messages = messages.filter(size__lte=LARGEST_COPY)
        copies = {
            each[0]: each[1:]
            for each in messages.values_list("message_id", "payload", "headers", "size")
        }
        groups = groups_of(self._outbox.database, {each[0] for each in calls} - copies.keys())
        niceness = lane.niceness - offset_of(lane)
        for key, topic, attempts, requeues in calls:
            payload, headers, size = copies.get(key, (None, {}, 0))
            envelope = Envelope(
                key.hex, topic, lane.queue, niceness, payload, headers, attempts, requeues or 0
            )
            envelope = envelope._replace(task_id=task_ids.get(key, ""))
            send_envelope(self._outbox, envelope, size, group=groups.get(key, ""))
        return len(calls)

    def moment(self, stored: datetime) -> datetime:
        """Convert a time that was read from the database."""
        return as_moment(stored, self._store.database.connection)

    def stored(self, time: datetime) -> Any:
        """Convert a time for a filter."""
        return as_parameter(time, self._store.database.connection)
