"""Find the jobs of one outbox that have due work, and wake Celery's workers for them."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import closing, nullcontext
from datetime import timedelta
from typing import Final

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Job, WakeUp, Work, task_of
from django_outbox.brokers.celery.wakeups.routes import WakeUpRoute, route_of
from django_outbox.brokers.celery.wakeups.sender import wake_in_background
from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import Consumer, all_consumers, with_reactions
from django_outbox.databases import serving
from django_outbox.databases.errors import is_transient
from django_outbox.databases.features import uses_sql
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.runners import needed_runners
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages.routing import Kind
from django_outbox.models import DestinationKind, OutboxMessage
from django_outbox.passes import counting
from django_outbox.pauses.state import PauseWatch
from django_outbox.runtime.stop import StopFlag
from django_outbox.tenants import claiming, current_tenant, sharing_tenant

#: A runner is woken at least this often, because it also has housekeeping to do.
_RUNNER_INTERVAL: Final = timedelta(seconds=30)


class Waker:
    """Wakes the workers for one outbox. Any thread may use it, inside ``serving()``.

    A failure of the broker is logged and not raised, because the next tick finds the work again.
    """

    def __init__(self, relay: Job) -> None:
        """``relay`` is the job of the outbox's relay."""
        self._relay = relay
        self.pauses = PauseWatch(relay.database)
        self._has_deliveries = uses_sql(connections[relay.database])
        self._are_stored = False
        self._routes: dict[tuple[Work, str, str], WakeUpRoute] = {}
        if self._has_deliveries:
            self._store = store_for(relay.database)
            self._gate = DeliveryGate(self._store, self.pauses)

    def store_consumers(self) -> None:
        """Save this code's consumers once, so that relays create deliveries for them."""
        if self._has_deliveries and not self._are_stored:
            store_consumers(using=self._relay.database)
            self._are_stored = True

    def agrees_with(self, wake_up: WakeUp) -> bool:
        """Return whether this process would have sent the wake-up on the route that it has taken."""
        job = wake_up.job
        if job.queue or not wake_up.route:  # It stands for no other job.
            return True
        return self._route(job.work, job.name) == wake_up.route

    def split_consumers(self, wake_up: WakeUp) -> tuple[tuple[Consumer, ...], tuple[Consumer, ...]]:
        """Return the consumers that may run in the wake-up's call, and the others.

        These are the consumer that it names, and those whose route it has taken. So a worker never runs
        a consumer of a queue that it does not read, or under another one's time limits.
        """
        own, others = list[Consumer](), list[Consumer]()
        for each in with_reactions(all_consumers()) if self._has_deliveries else ():
            is_own = each.name == wake_up.job.name or (
                each.name != TASK_CONSUMER
                and self._route(Work.CONSUMER, each.name) == wake_up.route
            )
            (own if is_own else others).append(each)
        return tuple(own), tuple(others)

    def wake_consumers(self, consumers: Iterable[Consumer] | None = None) -> None:
        """Send a wake-up for each route on which these consumers, by default all, have due deliveries."""
        if consumers is None:
            consumers = with_reactions(all_consumers())
        waits = self.waits([each.name for each in consumers])
        for job, seconds in waits.items():
            if seconds <= 0:
                wake_in_background(job)
        self.wake_when_due(waits)

    def wake_when_due(self, waits: dict[Job, float]) -> None:
        """Set a timer for each job whose next delivery becomes due before the next tick."""
        tick = outbox_settings().celery.tick.total_seconds()
        for job, seconds in waits.items():
            # Several processes may set a timer, which would use up a rate limit.
            if 0 < seconds < tick and not getattr(task_of(job), "rate_limit", None):
                wake_in_background(job, seconds)

    def waits(self, names: Collection[str]) -> dict[Job, float]:
        """Return ``waits_of()`` for the deliveries of these consumers, unless they are paused."""
        if not names or not self._has_deliveries:
            return {}
        with claiming():
            wanted = set(names) - self.pauses.current().consumers
            survey = self._store.survey(DestinationKind.CONSUMER.value, wanted)
            if self._store.unblock(dict.fromkeys(survey.to_unblock, 0)):
                survey = self._store.survey(DestinationKind.CONSUMER.value, wanted)
        return self.waits_of(survey.lanes)

    def waits_of(self, lanes: Iterable[Lane]) -> dict[Job, float]:
        """Return the job of each route whose delivery is due first, and the seconds until then."""
        first: dict[WakeUpRoute, Lane] = {}
        for lane in sorted(lanes, key=lambda each: each.due_in):
            first.setdefault(self._route(Work.CONSUMER, lane.name, lane.queue), lane)
        return {self.job_of(lane): lane.due_in for lane in first.values()}

    def job_of(self, lane: Lane) -> Job:
        """Return the job that handles the lane's deliveries."""
        return self._relay.on_same_outbox(Work.CONSUMER, lane.name, lane.queue)

    def wake_runners(self, *, is_tick: bool = False) -> None:
        """Wake the runners that have due work. In a tick, also wake those that have long been idle."""
        for name, is_due in needed_runners().items():
            job = self._relay.on_same_outbox(Work.RUNNER, name)
            with claiming():
                has_turn = is_tick and counting.take_turn(job, _RUNNER_INTERVAL)
            if has_turn or is_due(job.database):
                wake_in_background(job)

    def wake_all(self) -> None:
        """Wake every job that has due work, except for the relay of events."""
        if self._has_deliveries:
            with claiming():
                self.pauses.current()
                self._gate.catch_up()
        self.wake_consumers()
        self.wake_runners(is_tick=True)
        if outbox_settings().routes.of_kind(Kind.MAIL).routes:
            mail = OutboxMessage.objects.using(self._relay.database).due().filter(kind=Kind.MAIL)
            if mail.exists():
                wake_in_background(self._relay.on_same_outbox(Work.MAIL))

    def _route(self, work: Work, name: str, queue: str = "") -> WakeUpRoute:
        if (key := (work, name, queue)) not in self._routes:
            self._routes[key] = route_of(project_app(), self._relay.on_same_outbox(*key))
        return self._routes[key]


class ConsumerWaker:
    """The ``Runner`` with which a relay command wakes Celery's workers for the deliveries that it creates.

    It has its own thread, so that the relay never waits for Celery's broker.
    """

    def __init__(self, alias: str) -> None:
        self._alias = alias
        with serving(alias):
            owner = None if sharing_tenant(OutboxMessage) else current_tenant()
        self._waker = Waker(Job(Work.RELAY, alias, owner))

    def run(self, stop: StopFlag) -> None:
        """Wake the workers whenever deliveries are due, until ``stop`` is set."""
        shortest, longest = (each.total_seconds() for each in outbox_settings().poll_interval)
        listener = store_for(self._alias).listener() if uses_sql(connections[self._alias]) else None
        with serving(self._alias), closing(listener) if listener else nullcontext():
            while not stop.is_set:
                is_listening = False
                try:
                    is_listening = listener is not None and listener.prepare()
                    self._survey()
                except DatabaseError as error:
                    if not is_transient(error):
                        raise
                    connections[self._alias].close()  # The relay reports the outage.
                if listener and is_listening:
                    listener.wait(longest, stop.fileno())
                    listener.take_payloads()
                else:
                    stop.wait(shortest)

    def run_due(self, stop: StopFlag) -> int:
        """Wake the workers once. Return 0, because no message is attempted here."""
        with serving(self._alias):
            self._survey()
        return 0

    def _survey(self) -> None:
        self._waker.store_consumers()
        self._waker.wake_consumers()
        self._waker.wake_runners()


def consumer_wakers(alias: str) -> list[ConsumerWaker]:
    """Return a list with the runner that wakes Celery's workers, or an empty list if there are none."""
    if not outbox_settings().celery.app or project_app().conf.task_always_eager:
        return []
    return [ConsumerWaker(alias)]
