"""Find the jobs of one outbox that have due work, and wake Celery's workers for them."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing, nullcontext
from typing import Final

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.brokers.celery.names import TICK
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Job, Work, send_wake_up, task_of
from django_outbox.brokers.celery.wakeups.sender import log_failure, wake_in_background
from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import all_consumers, with_reactions
from django_outbox.databases import serving
from django_outbox.databases.errors import is_transient
from django_outbox.databases.features import uses_sql
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.runners import needed_runners
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages.routing import Kind
from django_outbox.models import DestinationKind, OutboxMessage
from django_outbox.pauses.state import PauseWatch
from django_outbox.runtime.stop import Stop
from django_outbox.tenants import claiming, current_tenant, sharing_tenant
from django_outbox.wakeups import counting

#: A runner is woken at least this often, in seconds, because it also has housekeeping to do.
_RUNNER_INTERVAL: Final = 30.0


class Waker:
    """Wakes the workers for one outbox. Any thread may use it, inside ``serving()``.

    A failure of the broker is logged and not raised, because the next tick finds the work again.
    """

    def __init__(self, relay: Job) -> None:
        """``relay`` is the job of the outbox's relay."""
        self._relay = relay
        self._pauses = PauseWatch(relay.database)
        self._has_deliveries = uses_sql(connections[relay.database])
        self._are_stored = self._is_failing = False
        if self._has_deliveries:
            self._store = store_for(relay.database)
            self._gate = DeliveryGate(self._store, self._pauses)

    def store_consumers(self) -> None:
        """Save this code's consumers once, so that relays create deliveries for them."""
        if self._has_deliveries and not self._are_stored:
            store_consumers(using=self._relay.database)
            self._are_stored = True

    def wake(self, job: Job, *, is_forced: bool = False, unless_within: float = 0.0) -> None:
        """Send a wake-up for the job, unless enough of them are waiting.

        The arguments are those of ``counting.reserve()``.
        """
        with claiming():
            number = counting.reserve(job, is_forced=is_forced, unless_within=unless_within)
        if number is None:
            return
        try:
            send_wake_up(project_app(), job, number)
        except Exception as error:  # Each kombu transport raises its own errors.
            if type(error).__name__ == "SoftTimeLimitExceeded":
                raise
            if not self._is_failing:
                log_failure(error)
            self._is_failing = True
        else:
            self._is_failing = False

    def wake_consumers(self, *, is_forced: bool = False) -> dict[Job, float]:
        """Wake the consumers that have due deliveries and are not paused.

        For each consumer whose deliveries are not due yet, return the seconds until the first one is.
        """
        waits = self.waits()
        for job, seconds in waits.items():
            if seconds <= 0:
                self.wake(job, is_forced=is_forced)
        return {job: seconds for job, seconds in waits.items() if seconds > 0}

    def waits(self, names: Collection[str] | None = None) -> dict[Job, float]:
        """Return the seconds until the first delivery is due, for each consumer job that has one."""
        if names is None:
            names = [each.name for each in with_reactions(all_consumers())]
        wanted = set(names)
        if not wanted or not self._has_deliveries:
            return {}
        with claiming():
            wanted.difference_update(self._pauses.current().consumers)
            survey = self._store.survey(DestinationKind.CONSUMER.value, wanted)
            for destination_id in survey.to_unblock:
                while self._store.unblock(destination_id):
                    pass
            if survey.to_unblock:
                survey = self._store.survey(DestinationKind.CONSUMER.value, wanted)
        waits: dict[Job, float] = {}
        for lane in survey.lanes:
            job = self._relay.on_same_outbox(Work.CONSUMER, lane.name, lane.queue)
            waits[job] = min(waits.get(job, lane.due_in), lane.due_in)
        return waits

    def wake_runners(self, *, is_forced: bool = False, is_tick: bool = False) -> None:
        """Wake the runners that have due work. In a tick, also wake those that have long been idle."""
        for name, is_due in needed_runners().items():
            job = self._relay.on_same_outbox(Work.RUNNER, name)
            if is_due(job.database):
                self.wake(job, is_forced=is_forced)
            elif is_tick:
                self.wake(job, unless_within=_RUNNER_INTERVAL)

    def wake_all(self, *, is_forced: bool = False) -> None:
        """Wake every job that has due work, except for the relay of events."""
        if self._has_deliveries:
            with claiming():
                self._pauses.current()
                self._gate.catch_up()
        wake_when_due(self.wake_consumers(is_forced=is_forced))
        self.wake_runners(is_forced=is_forced, is_tick=True)
        if outbox_settings().routes.of_kind(Kind.MAIL).routes:
            mail = OutboxMessage.objects.using(self._relay.database).due().filter(kind=Kind.MAIL)
            if mail.exists():
                self.wake(self._relay.on_same_outbox(Work.MAIL), is_forced=is_forced)


def wake_when_due(waits: dict[Job, float]) -> None:
    """Set a timer for each job whose next delivery becomes due before the next tick."""
    for job, seconds in waits.items():
        # These wake-ups are not counted, so they would use up a rate limit.
        if 0 < seconds < TICK and not getattr(task_of(job), "rate_limit", None):
            wake_in_background(job, seconds)


class ConsumerWaker:
    """The ``Runner`` with which a relay command wakes Celery's workers for the deliveries that it creates.

    It has its own thread, so that the relay never waits for Celery's broker.
    """

    def __init__(self, alias: str) -> None:
        self._alias = alias
        with serving(alias):
            owner = None if sharing_tenant(OutboxMessage) else current_tenant()
        self._waker = Waker(Job(Work.RELAY, alias, owner))

    def run(self, stop: Stop) -> None:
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

    def run_due(self, stop: Stop) -> int:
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
