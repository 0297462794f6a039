"""The keeper's search for due work, which one worker of a project makes at every tick.

The search runs in the worker's main process, so it needs neither beat, nor a queue, nor a free process.
It runs no handler or task. Schedules, other publishers and pruning are sent to the pool when they are due.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import Final

from django.db import connections

from django_outbox.brokers.celery.wakeups.jobs import NO_HINTS, SCHEDULES, Hints, Job, Work
from django_outbox.brokers.celery.wakeups.sender import wake_in_background
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.celery_workers.passes.answering import Passes
from django_outbox.celery_workers.passes.publishing import Published
from django_outbox.celery_workers.passes.waking import Waker
from django_outbox.conf import (
    DATABASE_PUBLISHER,
    OutboxSettings,
    outbox_settings,
    with_durable_route,
    without_mail,
)
from django_outbox.consumers.history.recorder import Recorder, recording_in
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries import grace
from django_outbox.deliveries.grace import EndedLeases
from django_outbox.deliveries.lanes import full_survey
from django_outbox.deliveries.receiving import DurableInbox
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.unsent import waiting_events
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages.routing import EVERY_TOPIC, Kind, Routes
from django_outbox.models import DestinationKind, OutboxMessage
from django_outbox.relay.health import TaskHeartbeat, WakeUpHeartbeat
from django_outbox.relay.jobs import jobs_for
from django_outbox.relay.loop import Relay
from django_outbox.relay.outcomes import Totals
from django_outbox.tenants import in_served_outbox

#: The seconds for which one job publishes, so that the keeper's other jobs get their turn.
_SLICE: Final = 0.25


class DueWorkSearch(Passes):
    """The tick of one outbox, with only the database's publisher. Use it in the keeper's track."""

    _search_share = 5  # Only one worker searches.

    def __init__(
        self, keeper: Keeper, outbox: OutboxTable, recorder: Recorder, waker: Waker | None = None
    ) -> None:
        super().__init__(Job(Work.RELAY, *outbox), waker)
        self._keeper = keeper
        self._outbox = outbox
        self.recorder = recorder
        self._heartbeat = TaskHeartbeat(self._database, "", EVERY_TOPIC)
        settings = without_mail(with_durable_route(outbox_settings()))
        database_publishers = {
            alias
            for alias, config in settings.publishers.items()
            if config.backend == DATABASE_PUBLISHER
        }
        self._routes = settings.routes
        self._has_other_publishers = not database_publishers.issuperset(self._routes.publishers)
        self._has_announced = False
        self._relays: list[Relay] = []
        if uses_sql(connections[outbox.database]):
            self._relays.append(self._relay_for(database_publishers, settings))

    def _relay_for(self, publishers: set[str], settings: OutboxSettings) -> Relay:
        """Return a relay that claims only the messages for these publishers."""
        routes = Routes(tuple(route for route in self._routes.routes if route.target in publishers))
        topics = EVERY_TOPIC
        if self._has_other_publishers:
            topics = self._routes.topics_of_targets(publishers)
        return Relay(
            self._database,
            replace(settings, routes=routes),
            topics=topics,
            runs_schedules=False,
            task_heartbeat=WakeUpHeartbeat,
            pauses=self.waker.pauses,
        )

    def run(self, *, is_from_beat: bool) -> None:
        """Publish, and wake the workers for all due work. Only beat's ticks start the schedules."""
        self._database.require_primary()
        if outbox_settings().celery.receive_from and uses_sql(self._database.connection):
            self._keeper.run_in_outbox(self._outbox, self._release_waiting, key="release")
        self.tick(_SLICE, runs_schedules=is_from_beat)
        if self._has_work_for_pool():  # The relay then counts as running once the pool has done it.
            wake_in_background(self._relay.on_same_outbox(Work.TICK))
        else:
            self._heartbeat.beat(Totals(), {}, stopped=True)
        if not self._has_announced:
            for job in jobs_for(self._outbox.database):
                job.announce()
            self._has_announced = True

    def _release_waiting(self) -> float | None:
        """Give received events to the consumers that were added after them, and repeat while any are left."""
        with in_served_outbox():
            return 0.0 if self._inbox.release_waiting() else None

    @cached_property
    def _inbox(self) -> DurableInbox:
        return DurableInbox(self._outbox.database, self.waker.wake_unpaused)

    def _publish_and_wake(self, hints: Hints = NO_HINTS) -> None:
        self.waker.wake_if_due(self._catch_up(hints, _SLICE, False).lanes)

    def _catch_up(self, hints: Hints, seconds: float, runs_schedules: bool) -> Published:
        self.waker.store_consumers()
        publishing = self._publishing[self._relay]
        publishing.note(hints)
        with recording_in(self.recorder):
            published = publishing.publish_due(self._relays, seconds)
        if publishing.is_behind:
            self._keeper.run_in_outbox(self._outbox, self._publish_and_wake, key="publish")
        if runs_schedules and any(job.is_due() for job in jobs_for(self._outbox.database)):
            wake_in_background(self._relay.on_same_outbox(Work.TICK, SCHEDULES))
        return published

    def _search(self) -> None:
        lanes = self.waker.search()
        for lane in self.waker.soon_due(lanes):
            self._look_for_dead_workers(lane)

    def _look_for_dead_workers(self, lane: Lane) -> None:
        """If leases in the lane have ended, take their deliveries over after the grace period."""
        alias = self._outbox.database
        ended = EndedLeases(store_for(alias), lane)
        if not ended.found:
            return

        def after_grace() -> float | None:
            seconds = ended.grace_left(self._keeper.failed_at[alias])
            if seconds > 0:
                return seconds
            self._take_over(ended)
            return None

        self._keeper.run_in_outbox(self._outbox, after_grace, grace.GRACE, ("take over", lane.key))

    def _take_over(self, ended: EndedLeases) -> None:
        if ended.take_over():
            self.waker.wake([ended.lane._replace(due_in=0.0)])

    def _has_work_for_pool(self) -> bool:
        """Return whether a publisher that may run any code, or connect to any server, has due work."""
        alias = self._outbox.database
        due = OutboxMessage.objects.using(alias).due()
        with in_served_outbox():
            if not self._has_other_publishers:
                # During a backlog, this would read all of it. The commits' wake-ups then send the calls.
                is_behind = self._publishing[self._relay].is_behind
                return not is_behind and due.filter(kind=Kind.CELERY_TASK).exists()
            if due.exclude(kind__in=(Kind.MAIL, Kind.DURABLE_TASK)).exists():
                return True
            if waiting_events(alias):
                return True
            # A publisher can still have deliveries from a time when its route had several.
            lanes = full_survey(
                store_for(alias), DestinationKind.PUBLISHER.value, self._routes.publishers
            )
        return any(lane.due_in <= 0 for lane in lanes)
