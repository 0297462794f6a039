"""The keeper's search for due work, which one worker of a project makes at every tick.

The search runs in the worker's main process, so it needs neither beat, nor a queue, nor a free process.
It runs no handler or task. Schedules, other publishers and pruning are sent to the pool when they are due.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from django.db import connections

from django_outbox.brokers.celery.wakeups.jobs import NO_HINTS, SCHEDULES, Hints, Job, Work
from django_outbox.brokers.celery.wakeups.sender import wake_in_background
from django_outbox.celery_workers.passes.answering import Passes
from django_outbox.celery_workers.passes.publishing import Published
from django_outbox.celery_workers.passes.waking import Waker, lanes_in
from django_outbox.conf import DATABASE_PUBLISHER, outbox_settings, with_durable_route
from django_outbox.consumers.history.recorder import Recorder, recording_in
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries import grace
from django_outbox.deliveries.grace import EndedLeases
from django_outbox.deliveries.lanes import full_survey
from django_outbox.deliveries.receiving import DurableInbox
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.worker.orphans import Orphans
from django_outbox.durable.worker.reception import Reception
from django_outbox.messages.routing import EVERY_TOPIC, Kind, Routes
from django_outbox.models import DestinationKind, OutboxMessage
from django_outbox.relay.health import TaskHeartbeat, WakeUpHeartbeat
from django_outbox.relay.jobs import jobs_for
from django_outbox.relay.loop import Relay
from django_outbox.relay.settle import Totals
from django_outbox.relay.threads import without_mail
from django_outbox.tenants import claiming

#: The seconds for which one job publishes, so that the keeper's other jobs get their turn.
_SLICE: Final = 0.25


class DueWorkSearch(Passes):
    """The tick of one outbox, with only the database's publisher. Use it in the keeper's track."""

    _search_share = 5  # Only one worker searches.

    def __init__(self, reception: Reception, outbox: OutboxTable, recorder: Recorder) -> None:
        job = Job(Work.RELAY, *outbox)
        super().__init__(job, Waker(job, lambda lanes: reception.recovery(outbox).watch(lanes)))
        self._reception, self._outbox, self.recorder = reception, outbox, recorder
        self._orphans = Orphans(reception, outbox)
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
                pauses=self.waker.pauses,
            )
            self._relays.append(relay)
            reception.keeper.run_in_outbox(outbox, reception.unknown(outbox).adopt_holds)

    def run(self, *, is_from_beat: bool) -> None:
        """Publish, and wake the workers for all due work. Only beat's ticks start the schedules."""
        self._database.require_primary()
        if outbox_settings().celery.receive_from and uses_sql(self._database.connection):
            self._reception.keeper.run_in_outbox(self._outbox, self._release_waiting, key="release")
        self.tick(_SLICE, runs_schedules=is_from_beat)
        if self._has_work_for_pool():  # The relay then counts as running once the pool has done it.
            wake_in_background(self._relay.on_same_outbox(Work.TICK))
        else:
            self._heartbeat.beat(Totals(), {}, stopped=True)

    def _release_waiting(self) -> float | None:
        """Give received events to the consumers that were added after them, and repeat while any are left."""
        inbox = DurableInbox(self._outbox.database, self.waker.wake_unpaused)
        with claiming():
            return 0.0 if inbox.release_waiting() else None

    def offer(self, hints: Hints) -> None:
        """Offer the calls for which a wake-up has come instead of an envelope."""
        if hints.since is not None:
            self._publish_and_wake(hints)
        recovery = self._reception.recovery(self._outbox)
        named = OutboxMessage.objects.using(self._outbox.database).filter(id__in=hints.ids)
        recovery.follow(list(named.values_list("message_id", flat=True)))
        recovery.watch(each for each in lanes_in(hints) if each.is_durable)
        if hints.searches:
            self.waker.wake_consumers()
        self._reception.missing(self._outbox).look_for(hints.calls)

    def _publish_and_wake(self, hints: Hints = NO_HINTS) -> None:
        self.waker.wake_if_due(self._catch_up(hints, _SLICE, False).lanes)

    def _catch_up(self, hints: Hints, seconds: float, runs_schedules: bool) -> Published:
        self.waker.store_consumers()
        (publishing := self._publishing[self._relay]).note(hints)
        with recording_in(self.recorder):
            published = publishing.publish_due(self._relays, seconds)
        if publishing.is_behind:
            self._reception.keeper.run_in_outbox(
                self._outbox, self._publish_and_wake, key="publish"
            )
        if runs_schedules and any(job.is_due() for job in jobs_for(self._outbox.database)):
            wake_in_background(self._relay.on_same_outbox(Work.TICK, SCHEDULES))
        return published

    def _search(self) -> None:
        lanes = self.waker.search()
        calls = [each for each in lanes if each.is_durable]
        for lane in {*calls, *self.waker.soon_due(lanes)}:
            self._look_for_dead_workers(lane)
        if calls:
            self._reception.recovery(self._outbox).examine(calls)

    def _look_for_dead_workers(self, lane: Lane) -> None:
        keeper, alias = self._reception.keeper, self._outbox.database

        def take_over() -> float | None:
            if (seconds := ended.grace_left(keeper.failed_at[alias])) > 0:
                return seconds
            if lane.is_durable:
                self._orphans.settle(ended)
            elif ended.take_over():
                self.waker.wake([lane._replace(due_in=0.0)])
            return None

        if (ended := EndedLeases(store_for(alias), lane)).found:
            keeper.run_in_outbox(self._outbox, take_over, grace.GRACE, ("take over", lane.key))

    def _has_work_for_pool(self) -> bool:
        """Return whether a publisher that may run any code, or connect to any server, has due work."""
        if not self._has_other_publishers:
            return False
        alias = self._outbox.database
        due = OutboxMessage.objects.using(alias).due()
        with claiming():
            if due.exclude(kind__in=(Kind.MAIL, Kind.DURABLE_TASK)).exists():
                return True
            # A publisher can still have deliveries from a time when its route had several.
            lanes = full_survey(
                store_for(alias), DestinationKind.PUBLISHER.value, self._routes.publishers
            )
        return any(each.due_in <= 0 for each in lanes)
