"""Find the jobs of one outbox that have due work, and wake Celery's workers for them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Final, NamedTuple

from django.db import connections

from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Hints, Job, WakeUp, Work, has_rate_limit
from django_outbox.brokers.celery.wakeups.routes import WakeUpRoute, route_of
from django_outbox.brokers.celery.wakeups.sender import wake_in_background
from django_outbox.celery_workers.turns import take_turn
from django_outbox.conf import outbox_settings
from django_outbox.consumers.ownership import require_ownership
from django_outbox.consumers.registry import Consumer, all_consumers, with_reactions
from django_outbox.databases.features import uses_sql
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.lanes import full_survey
from django_outbox.deliveries.runners import needed_runners
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages.routing import DURABLE_CONSUMER, Kind
from django_outbox.models import DestinationKind, OutboxMessage, SharedJob
from django_outbox.models.paused import PauseWatch
from django_outbox.tenants import in_served_outbox

#: A runner is woken at least this often, because it also has housekeeping to do.
_RUNNER_INTERVAL: Final = timedelta(seconds=30)


class _Consumers(NamedTuple):
    """The consumers of this process, and what has been worked out about them."""

    declared: list[Consumer] | None
    by_name: dict[str, Consumer]
    by_route: dict[Sequence[Any], dict[str, Consumer]]


def hints_for(lanes: Iterable[Lane], unblock_from: int | None = None) -> Hints:
    """Return the hints that name these lanes."""
    return Hints(lanes=[lane.hint for lane in lanes], unblock_from=unblock_from)


def lanes_in(hints: Hints) -> list[Lane]:
    """Return the lanes that the hints name."""
    return [Lane(*each[:4], 0.0, *each[4:]) for each in hints.lanes]


class Waker:
    """Wakes the workers for one outbox. Any thread may use it, inside ``serving()``.

    A failure of the broker is logged and not raised, because the next tick finds the work again.
    """

    def __init__(self, relay: Job, offer: Callable[[Sequence[Lane]], None] | None = None) -> None:
        """``relay`` is the job of the outbox's relay. ``offer`` gets the lanes of durable calls, if given."""
        self._relay = relay
        self._offer = offer or self._offer_due
        self.pauses = PauseWatch(relay.database)
        self._has_deliveries = uses_sql(connections[relay.database])
        self._are_stored = False
        self._routes: dict[tuple[Work, str, str], WakeUpRoute] = {}
        self._known = _Consumers(None, {}, {})
        if self._has_deliveries:
            self._store = store_for(relay.database)
            self._gate = DeliveryGate(self._store, self.pauses)

    def store_consumers(self) -> None:
        """Save this code's consumers once, so that relays create deliveries for them."""
        if self._has_deliveries and not self._are_stored:
            require_ownership(self._relay.database)
            store_consumers(using=self._relay.database)
            self._are_stored = True

    def agrees_with(self, wake_up: WakeUp) -> bool:
        """Return whether this process would have sent the wake-up on the route that it has taken."""
        job = wake_up.job
        if job.queue or not wake_up.route:  # Such a wake-up is never shared by several jobs.
            return True
        return self._route(job.work, job.name) == wake_up.route

    def consumers(self) -> Mapping[str, Consumer]:
        """Return the consumers that can get deliveries, by name, except for that of durable tasks."""
        declared = all_consumers() if self._has_deliveries else []
        if declared != self._known.declared:
            by_name = {consumer.name: consumer for consumer in with_reactions(declared)}
            by_name.pop(DURABLE_CONSUMER, None)
            self._known = _Consumers(declared, by_name, {})
        return self._known.by_name

    def consumers_of(self, wake_up: WakeUp) -> Mapping[str, Consumer]:
        """Return the consumers that may run in the wake-up's call, by name.

        These are the consumer that it names, and those whose route it has taken. So a worker never runs
        a consumer of a queue that it does not read, or under another one's time limits.
        """
        by_name = self.consumers()
        name = wake_up.job.name
        own = self._known.by_route.get(wake_up.route)
        if own is None:
            own = {
                consumer.name: consumer
                for consumer in by_name.values()
                if not consumer.runs_tasks
                and self._route(Work.CONSUMER, consumer.name) == wake_up.route
            }
            self._known.by_route[wake_up.route] = own
        if name in by_name and name not in own:
            return own | {name: by_name[name]}
        return own

    def wake(self, lanes: Iterable[Lane], unblock_from: int | None = None) -> bool:
        """Wake the route of each lane when it is due, unless the next tick comes first.

        Durable calls get their envelopes instead. Return whether any lane is due now.
        """
        soon = self.soon_due(lanes)
        durable_lanes = [lane for lane in soon if lane.is_durable]
        if durable_lanes:
            self._offer(sorted(durable_lanes, key=lambda lane: lane.niceness))
        by_route = defaultdict[WakeUpRoute, list[Lane]](list)
        for lane in soon:
            if not lane.is_durable:
                by_route[self._route(Work.CONSUMER, lane.name, lane.queue)].append(lane)
        for route_lanes in by_route.values():
            first = route_lanes[0]
            job = self.job_of(first)
            hints = hints_for(route_lanes, unblock_from)
            if first.due_in <= 0:
                wake_in_background(job, hints=hints)
            else:
                self.set_timer(job, first.due_in, hints)
        return bool(soon) and soon[0].due_in <= 0

    def wake_unpaused(self, lanes: Sequence[Lane]) -> None:
        """Wake the routes of these due lanes, except for consumers that are paused or unknown here."""
        names = self.unpaused()
        self.wake(lane for lane in lanes if lane.name in names)

    def _offer_due(self, lanes: Sequence[Lane]) -> None:
        """Send the envelopes that are due now. A keeper sends the rest."""
        from django_outbox.durable.worker.offering import Offering

        Offering(self._relay.outbox, self.pauses).offer_due(lanes)

    def set_timer(self, job: Job, seconds: float, hints: Hints) -> None:
        """Wake the job later, unless it has a rate limit, which the timers of several processes would use up."""
        if not has_rate_limit(job.name):
            wake_in_background(job, seconds, hints)

    def soon_due(self, lanes: Iterable[Lane]) -> list[Lane]:
        """Return the lanes that are due before the next tick, the earliest first."""
        tick = outbox_settings().celery.tick.total_seconds()
        return sorted((lane for lane in lanes if lane.due_in < tick), key=lambda lane: lane.due_in)

    def wake_if_due(self, lanes: Collection[Lane]) -> bool:
        """Find out when these lanes are due, and then do as ``wake()`` does."""
        if not lanes:
            return False
        with in_served_outbox():
            names = self.unpaused()
            asked = [lane for lane in lanes if lane.name in names]
            if not asked:
                return False
            found, _ = self._store.survey_from(asked)
            return self.wake(found)

    def wake_consumers(self, but: Collection[str] = ()) -> list[Lane]:
        """Survey all consumers ``but`` the named ones, wake those with due deliveries, and return all lanes."""
        with in_served_outbox():
            names = self.unpaused().difference(but)
            if not names:
                return []
            lanes = full_survey(self._store, DestinationKind.CONSUMER.value, names)
            self.wake(lanes)
        return lanes

    def unpaused(self) -> set[str]:
        """Return the names of the consumers that are not paused."""
        if not self._has_deliveries:
            return set()
        names = {*self.consumers(), DURABLE_CONSUMER}  # Stored calls run even without DURABLE.
        return names.difference(self.pauses.current().consumers)

    def job_of(self, lane: Lane) -> Job:
        """Return the job that handles the lane's deliveries."""
        return self._relay.on_same_outbox(Work.CONSUMER, lane.name, lane.queue)

    def wake_runners(self, *, is_tick: bool = False) -> None:
        """Wake the runners that have due work. In a tick, also wake those that have long been idle."""
        for name, is_due in needed_runners().items():
            job = self._relay.on_same_outbox(Work.RUNNER, name)
            with in_served_outbox():
                has_turn = is_tick and take_turn(
                    job.database, SharedJob.WAKE_RUNNER, _RUNNER_INTERVAL, runner=name
                )
            if has_turn or is_due(job.database):
                wake_in_background(job)

    def search(self) -> list[Lane]:
        """Wake the consumers and the mail relay for all due work, and return the lanes that have any."""
        lanes = self.wake_consumers()
        with in_served_outbox():
            has_restored = self._has_deliveries and self._gate.catch_up(is_brief=True)
        if has_restored:
            lanes = self.wake_consumers()
        if outbox_settings().routes.of_kind(Kind.MAIL).routes:
            mail = OutboxMessage.objects.using(self._relay.database).due().filter(kind=Kind.MAIL)
            if mail.exists():
                wake_in_background(self._relay.on_same_outbox(Work.MAIL))
        return lanes

    def _route(self, work: Work, name: str, queue: str = "") -> WakeUpRoute:
        key = (work, name, queue)
        if key not in self._routes:
            self._routes[key] = route_of(project_app(), self._relay.on_same_outbox(*key))
        return self._routes[key]
