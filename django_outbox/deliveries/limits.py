"""Enforce ``max_concurrency``, ``max_rate`` and ``PostponeConsumer`` in the claims of all workers.

The workers share one ``Quota`` row for each consumer or task. A limited claim locks it, and takes the
deliveries for one call of the handler. It then stores in ``not_before`` when another claim may succeed.
Surveys report the lane as not due until then, so waiting neither reads nor writes the backlog.

A rate is enforced from the time of the last start. With a bucket of tokens, a quiet time would save
up a burst of calls.

Django tasks share their lanes, so the fan-out gives a limited task lanes of its own, by storing its name in
``Delivery.limited_task``. If the limit or the postponement came later, the claim that meets its deliveries
*diverts* them there.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from time import monotonic, sleep
from typing import Any, Final

from django.db import Error as DatabaseError
from django.db.models import QuerySet

from django_outbox.consumers.limits import NO_LIMITS, SharedLimits
from django_outbox.consumers.registry import Consumer
from django_outbox.databases.clock import DatabaseNow, as_moment, as_parameter, read_clock
from django_outbox.databases.errors import is_void_plan
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.lifecycle import ClaimedDelivery, ids_of
from django_outbox.deliveries.store import DeliveryStore, Lane
from django_outbox.foundation.orm.inserting import unless_stored
from django_outbox.messages import Message
from django_outbox.models import Delivery, Quota

#: A claim may come this long before its start, and then sleeps. Otherwise the delay of every
#: wake-up would be added to the interval.
EARLY = timedelta(seconds=0.06)
#: How often the places are counted while all are taken, in case a worker has died.
RECOUNT = timedelta(seconds=1)
#: A claim is tried at least this often, so that a deployment with a higher rate takes effect.
_RETHINK: Final = timedelta(seconds=30)
#: A rate counts as reached if two starts are at most this many intervals apart.
_PUNCTUAL: Final = 1.25
#: For this long after a ``PostponeConsumer``, the interval grows by ``_CAUTION``. A 429 within the
#: rate shows that the requests arrive less evenly than the usual margin allows.
_CAUTIOUS_FOR: Final = timedelta(minutes=5)
#: A share of the interval, or of a second if the interval is longer.
_CAUTION: Final = 0.1
#: The weight of the latest call in ``Quota.seconds``.
_WEIGHT: Final = 0.2


def task_name(call: Any) -> str:
    """Return the value of ``Quota.task`` for the payload of a Django task."""
    return str(call.get("task") if isinstance(call, dict) else None)[:255]


def create_quota(store: DeliveryStore, destination_id: int, task: str) -> None:
    """Create the row of a consumer or a task, unless another worker has just done so."""
    rows = Quota.objects.using(store.database.alias)

    def insert() -> None:
        with store.database.transaction():
            rows.create(destination_id=destination_id, task=task)

    with unless_stored(rows.filter(destination_id=destination_id, task=task)):
        store.database.retrying(insert)


def is_limited(consumer: Consumer, lane: Lane) -> bool:
    """Return whether the lane's deliveries must be claimed with ``Limiter.claim()``."""
    return bool(consumer.options_for(None).limits or lane.limited_task)


def limits_of(quota: Quota) -> SharedLimits:
    """Return the limits that the latest claim has applied."""
    return SharedLimits(quota.max_concurrency, quota.max_rate or None)


def governs_any(quota: Quota) -> bool:
    """Return whether a task's own lanes have open deliveries. Without a limit, new calls go elsewhere."""
    rows = Delivery.objects.using(quota._state.db).open()
    return rows.filter(destination_id=quota.destination_id, limited_task=quota.task).exists()


def taken_places(quota: Quota) -> dict[str, list[int]]:
    """Return those of the quota's places whose claim still has a lease.

    A *place* is one of the ``max_concurrency`` calls that may run at once. It is stored as the token
    of a claim, with the ids of that claim's deliveries.
    """
    ids = [pk for claimed_ids in quota.places.values() for pk in claimed_ids]
    rows = Delivery.objects.using(quota._state.db).filter(pk__in=ids)
    leased = rows.filter(lease_expires_at__gt=DatabaseNow()).values_list("lease_token", flat=True)
    tokens = {token.hex for token in leased if token}
    return {token: own for token, own in quota.places.items() if token in tokens}


class Limiter:
    """Applies the limits to one claim. It makes no query unless something is limited or postponed."""

    def __init__(self, store: DeliveryStore, consumer: Consumer, lane: Lane) -> None:
        self._store = store
        self._consumer = consumer
        self._lane = lane
        self._limits = NO_LIMITS
        self._token = ""
        self._starts_at = 0.0
        """The monotonic time at which the handler may be called."""
        self._previous_start: datetime | None = None
        """``Quota.started_at`` before this claim."""
        self._own_start: datetime | None = None
        """``Quota.started_at`` after this claim."""
        self.is_holding = False
        """Whether a handler of this claim has raised ``PostponeConsumer``."""
        self.is_refused = False
        """Whether a limit has refused the claim, so that another survey tells when to try again."""
        self.has_diverted = False
        """Whether ``admit()`` has moved deliveries to other lanes, which only a full survey finds."""

    def claim(
        self, lease: Callable[[], list[ClaimedDelivery]], *, may_wait: bool
    ) -> list[ClaimedDelivery]:
        """Return what ``lease()`` has claimed for one call of the handler, or nothing if a limit has been reached.

        Unless the worker ``may_wait``, nothing is claimed ahead of its start.
        """
        early = EARLY if may_wait else timedelta(0)
        recheck: Callable[[], None] | None = None

        def take(quota: Quota, now: datetime) -> list[ClaimedDelivery]:
            nonlocal recheck
            recheck = None  # The transaction may be repeated.
            self._limits = NO_LIMITS
            began = monotonic()
            is_too_early = early < self._next_start(quota, now) - now <= EARLY
            if is_too_early or now < self._moment(quota.not_before):
                self.is_refused = True
                return []
            quota.places = taken_places(quota)
            # Only its message tells the limits of a task, so the claim comes before the decision.
            claimed = lease()
            if not claimed:
                return []
            message = claimed[0].message
            before = limits_of(quota)
            self._adopt_limits(quota, message)
            start = self._next_start(quota, now)
            must_wait = _is_full(quota) or start > now + early
            if must_wait or (quota.started_at and limits_of(quota) != before):
                recheck = self._recheck_of(message)
            if must_wait or recheck:
                self._store.release(claimed)
                claimed = []
            else:
                self._starts_at = began + (start - now).total_seconds()
                self._occupy(quota, claimed, start)
            self._set_not_before(quota, now)
            self.is_refused = not claimed and now < self._moment(quota.not_before)
            return claimed

        try:
            claimed = self._change(self._lane.limited_task, take)
        except DatabaseError as error:
            if not is_void_plan(error):
                raise
            # The store no longer prepares the statement.
            claimed = self._change(self._lane.limited_task, take)
        if recheck:
            recheck()
        return claimed

    def _adopt_limits(self, quota: Quota, message: Message | None) -> None:
        limits = self._consumer.options_for(message).limits
        quota.max_concurrency = limits.max_concurrency
        quota.max_rate = limits.max_rate or ""

    def _recheck_of(self, message: Message | None) -> Callable[[], None] | None:
        """Return a function that replaces a task's stored limits with those of the deployed code.

        Return None if they are already known. The function imports the task outside a counted
        attempt, so it is only for limits that keep a task waiting or differ from those of the last claim.
        """
        find_loader = self._consumer.options_loader
        if not message or not find_loader:
            return None
        load = find_loader(message)
        if not load:
            return None

        def correct(quota: Quota, now: datetime) -> None:
            self._adopt_limits(quota, message)
            self._set_not_before(quota, now)

        def resolve() -> None:
            load()
            self._change(self._lane.limited_task, correct)
            self.is_refused = True

        return resolve

    def admit(self, gate: DeliveryGate, claimed: list[ClaimedDelivery]) -> list[ClaimedDelivery]:
        """Return the deliveries of an ordinary claim that no limit concerns, and give back the others."""
        is_held = any(delivery.may_be_held for delivery in claimed)
        if self._consumer.has_outages_by_topic:
            return self._admit_tasks(gate, claimed, may_be_held=is_held)
        if claimed and claimed[0].was_limited:  # The status would still name the removed limit.
            with suppress(DatabaseError):  # The next claim tries again.
                self._change("", lambda quota, now: self._adopt_limits(quota, None))
        if is_held:
            gate.release(claimed)
            self.is_refused = True
            return []
        return claimed

    def _admit_tasks(
        self, gate: DeliveryGate, claimed: list[ClaimedDelivery], *, may_be_held: bool
    ) -> list[ClaimedDelivery]:
        """Divert the calls of limited or postponed tasks to their own lanes, and return the other calls."""
        held: set[str] = set()
        if may_be_held:
            held = {quota.task for quota in self._rows().filter(held_until__gt=DatabaseNow())}
        examples = {call.message.topic: call.message for call in claimed if call.message}
        for topic, message in examples.items():
            task = self._task_of(message)
            if task in held or self._consumer.options_for(message).limits:
                own = [call for call in claimed if call.message and call.message.topic == topic]
                gate.release(own)
                moved = self._store.divert(self._lane.condition, topic, task)
                self.has_diverted |= moved > 0
                claimed = [call for call in claimed if call not in own]
        return claimed

    @property
    def seconds_to_start(self) -> float:
        """The time for which ``wait()`` would sleep, which is at most ``EARLY``."""
        return max(self._starts_at - monotonic(), 0.0)

    def wait(self) -> None:
        """Sleep until the handler may be called."""
        if seconds := self.seconds_to_start:
            sleep(seconds)

    def finish(self) -> None:
        """Free the claim's place, after its results were stored."""

        def free(quota: Quota, now: datetime) -> None:
            seconds = monotonic() - self._starts_at
            weight = _WEIGHT if quota.seconds else 1
            quota.seconds += (seconds - quota.seconds) * weight
            self._free(quota, now)

        if self._limits.max_concurrency:
            self._change(self._lane.limited_task, free)

    def give_back(self) -> None:
        """Free the claim's place and its start, because its handler will not be called."""

        def free(quota: Quota, now: datetime) -> None:
            if quota.started_at and self._moment(quota.started_at) == self._own_start:
                quota.started_at = self._previous_start
            self._free(quota, now)

        if self._limits:
            self._change(self._lane.limited_task, free)

    def hold(self, message: Message, delay: timedelta) -> None:
        """Let no worker claim for the message's consumer or task during ``delay``."""

        def extend(quota: Quota, now: datetime) -> None:
            if quota.held_until is None or self._moment(quota.held_until) < now + delay:
                quota.held_until = self._stored(now + delay)
                quota.not_before = quota.held_until

        if not self.is_holding:  # Each message of a batch has the same result.
            self._change(self._task_of(message), extend)
            self.is_holding = True

    def _occupy(self, quota: Quota, claimed: list[ClaimedDelivery], start: datetime) -> None:
        """Store in the quota that the claim starts at this time, and takes a place."""
        self._limits = limits_of(quota)
        self._token = claimed[0].token.hex
        self._previous_start = quota.started_at
        self._own_start = start
        if quota.started_at:
            gap = (start - self._moment(quota.started_at)).total_seconds()
            if gap < self._interval(quota, start) * _PUNCTUAL:
                quota.reached_at = self._stored(start)
        quota.started_at = self._stored(start)
        if quota.max_concurrency:
            quota.places = {**quota.places, self._token: ids_of(claimed)}

    def _free(self, quota: Quota, now: datetime) -> None:
        quota.places = {token: ids for token, ids in quota.places.items() if token != self._token}
        self._set_not_before(quota, now)

    def _next_start(self, quota: Quota, now: datetime) -> datetime:
        if quota.started_at is None:
            return now
        interval = timedelta(seconds=self._interval(quota, now))
        return max(self._moment(quota.started_at) + interval, now)

    def _interval(self, quota: Quota, now: datetime) -> float:
        interval = limits_of(quota).interval
        if quota.held_until and now < self._moment(quota.held_until) + _CAUTIOUS_FOR:
            interval += _CAUTION * min(interval, 1)
        return interval

    def _set_not_before(self, quota: Quota, now: datetime) -> None:
        times = [min(self._next_start(quota, now) - EARLY, now + _RETHINK)]
        if _is_full(quota):
            times.append(now + RECOUNT)
            quota.reached_at = self._stored(now)
        if quota.held_until:
            times.append(self._moment(quota.held_until))
        quota.not_before = self._stored(max(times))

    def _task_of(self, message: Message) -> str:
        return task_name(message.payload) if self._consumer.has_outages_by_topic else ""

    def _change[T](self, task: str, change: Callable[[Quota, datetime], T]) -> T:
        """Lock the quota's row, call ``change`` with it and the database's time, and save it."""
        database = self._store.database

        def locked() -> T:
            with self._store.claiming():
                quota = self._rows().select_for_update().get(task=task)
                before = dict(vars(quota))
                result = change(quota, read_clock(database.alias))
                changed = [name for name, value in before.items() if getattr(quota, name) != value]
                quota.save(using=database.alias, update_fields=changed)
                return result

        try:
            return database.retrying(locked)
        except Quota.DoesNotExist:
            create_quota(self._store, self._lane.destination_id, task)
            return database.retrying(locked)

    def _rows(self) -> QuerySet[Quota]:
        rows = Quota.objects.using(self._store.database.alias)
        return rows.filter(destination_id=self._lane.destination_id)

    def _moment(self, stored: datetime) -> datetime:
        return as_moment(stored, self._store.database.connection)

    def _stored(self, time: datetime) -> Any:
        return as_parameter(time, self._store.database.connection)


def _is_full(quota: Quota) -> bool:
    return quota.max_concurrency is not None and len(quota.places) >= quota.max_concurrency
