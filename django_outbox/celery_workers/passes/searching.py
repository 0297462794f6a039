"""The keeper's search for due work, which one worker of a project makes at every tick.

The search runs in the worker's main process, so it needs neither beat, nor a queue, nor a free process.
It runs no code of the project. Schedules, other publishers and pruning are sent to the pool when they are due.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import inf
from time import monotonic
from typing import Final

from django.db import connections

from django_outbox.brokers.celery.wakeups.jobs import SCHEDULES, Hints, Job, Work
from django_outbox.brokers.celery.wakeups.sender import wake_in_background
from django_outbox.celery_workers.durable.reception import Reception
from django_outbox.celery_workers.passes.publishing import Publishing
from django_outbox.celery_workers.passes.waking import Waker, lanes_in
from django_outbox.conf import DATABASE_PUBLISHER, outbox_settings, with_durable_route
from django_outbox.databases import database_for
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.grace import GRACE, EndedLeases
from django_outbox.deliveries.lanes import SurveySpacing, full_survey
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.history.recorder import Recorder, recording_in
from django_outbox.messages.routing import EVERY_TOPIC, Kind, Routes
from django_outbox.models import DestinationKind, OutboxMessage
from django_outbox.relay.health import TaskHeartbeat, WakeUpHeartbeat
from django_outbox.relay.loop import Relay
from django_outbox.relay.settle import Totals
from django_outbox.relay.threads import without_mail
from django_outbox.schedules.scheduler import has_due_schedules
from django_outbox.tenants import claiming

#: The seconds for which one job publishes, so that the keeper's other jobs get their turn.
_SLICE: Final = 0.25
#: If searches need fewer seconds than this between them, every tick makes one.
_SHORTEST_SPACING: Final = 5.0
#: Only one worker searches, so it may use this many times the share of its time that a single loop may.
_SHARE: Final = 5


class DueWorkSearch:
    """Searches one outbox. Only the keeper's thread for the outbox's database may use it."""

    def __init__(self, reception: Reception, outbox: OutboxTable, recorder: Recorder) -> None:
        self._reception, self._outbox, self._recorder = reception, outbox, recorder
        self._job, self._database = Job(Work.RELAY, *outbox), database_for(outbox.database)
        self._waker = Waker(self._job, offer=self._watch)
        self._publishing, self._spacing, self._surveys_at = Publishing(), SurveySpacing(), -inf
        self._heartbeat = TaskHeartbeat(self._database, "", EVERY_TOPIC)
        settings = without_mail(with_durable_route(outbox_settings()))
        own = {
            alias
            for alias, each in settings.publishers.items()
            if each.backend == DATABASE_PUBLISHER
        }
        self._routes = settings.routes
        self._has_other_publishers = not own.issuperset(self._routes.publishers)
        self._relays: list[Relay] = []
        if uses_sql(connections[outbox.database]):
            routes = Routes(tuple(each for each in self._routes.routes if each.target in own))
            relay = Relay(
                self._database,
                replace(settings, routes=routes),
                topics=self._routes.topics_of_targets(own)
                if self._has_other_publishers
                else EVERY_TOPIC,
                runs_schedules=False,
                task_heartbeat=WakeUpHeartbeat,
                pauses=self._waker.pauses,
            )
            self._relays.append(relay)

    def run(self, *, is_from_beat: bool) -> None:
        """Publish, and wake the workers for all due work. Only beat's ticks start the schedules.

        If the search is slow, as it is beside an old snapshot, some calls leave most of it out.
        """
        is_full = monotonic() >= self._surveys_at
        self._database.require_primary()
        self._publishing.note(Hints(since=0 if is_full else None))
        self._publish()
        if is_full:
            began = monotonic()
            lanes = self._waker.search()
            calls = [each for each in lanes if each.is_durable]
            for lane in {*calls, *self._waker.soon_due(lanes)}:
                self._look_for_dead_workers(lane)
            if calls:
                self._reception.recovery(self._outbox).examine(calls)
            self._spacing.record((monotonic() - began) / _SHARE)
            if (interval := self._spacing.interval()) > _SHORTEST_SPACING:
                self._surveys_at = began + interval
        self._waker.wake_runners(is_tick=True)
        if is_from_beat and has_due_schedules(self._outbox.database):
            wake_in_background(self._job.on_same_outbox(Work.TICK, SCHEDULES))
        if (
            self._has_work_for_pool()
        ):  # The relay counts as running only if the pool does that work.
            wake_in_background(self._job.on_same_outbox(Work.TICK))
        else:
            self._heartbeat.beat(Totals(), {}, stopped=True)

    def answer(self, hints: Hints) -> None:
        """Offer the calls for which a wake-up has come instead of an envelope."""
        if hints.since is not None:
            self._publishing.note(hints)
            self._publish()
        recovery = self._reception.recovery(self._outbox)
        named = OutboxMessage.objects.using(self._outbox.database).filter(id__in=hints.ids)
        recovery.follow(list(named.values_list("message_id", flat=True)))
        recovery.watch(each for each in lanes_in(hints) if each.is_durable)
        if hints.searches:
            self._waker.wake_consumers()

    def _look_for_dead_workers(self, lane: Lane) -> None:
        keeper, alias = self._reception.keeper, self._outbox.database

        def take_over() -> float | None:
            if (seconds := ended.grace_left(keeper.failed_at[alias])) > 0:
                return seconds
            if ended.take_over():
                self._waker.wake([lane._replace(due_in=0.0)])
            return None

        if (ended := EndedLeases(store_for(alias), lane)).found:
            keeper.do(self._outbox, take_over, GRACE, ("take over", lane.key))

    def _publish(self) -> None:
        self._waker.store_consumers()
        with recording_in(self._recorder):
            self._waker.wake_if_due(self._publishing.publish_due(self._relays, _SLICE).lanes)
        if self._publishing.is_behind:
            self._reception.keeper.do(self._outbox, self._publish, key="publish")

    def _watch(self, lanes: Sequence[Lane]) -> None:
        self._reception.recovery(self._outbox).watch(lanes)

    def _has_work_for_pool(self) -> bool:
        """Return whether a publisher that may run any code, or connect to any server, has due work."""
        if not self._has_other_publishers:
            return False
        alias = self._outbox.database
        with claiming():
            if (
                OutboxMessage.objects.using(alias)
                .due()
                .exclude(kind__in=(Kind.MAIL, Kind.DURABLE_TASK))
                .exists()
            ):
                return True
            if not any(each.other_publishers for each in self._routes.routes):
                return False
            lanes = full_survey(
                store_for(alias), DestinationKind.PUBLISHER.value, self._routes.publishers
            )
        return any(each.due_in <= 0 for each in lanes)
