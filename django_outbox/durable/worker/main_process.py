"""Where durable tasks join a Celery worker: they extend its main process, and its search for due work.

Every worker that is woken has both classes, because stored calls still run after ``DURABLE`` is removed.
Envelopes and markers end here, and never reach the pool as wake-ups.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from time import time
from typing import Any, Final, cast

from django.db import connections

from django_outbox.brokers.celery.compat import pool_name
from django_outbox.brokers.celery.wakeups.jobs import Hints, Job, WakeUp, Work
from django_outbox.causes import Cause
from django_outbox.celery_workers.main_process import MainProcess
from django_outbox.celery_workers.passes.searching import DueWorkSearch
from django_outbox.celery_workers.passes.waking import Waker, lanes_in
from django_outbox.conf import has_durable_setting, outbox_settings
from django_outbox.consumers.history.recorder import Recorder
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.grace import EndedLeases
from django_outbox.deliveries.store import Lane
from django_outbox.durable.envelopes import ENVELOPE, MARKER, Envelope
from django_outbox.durable.worker.attempt import PATIENCE
from django_outbox.durable.worker.keeper import CallKeeper
from django_outbox.durable.worker.missing import log_missing
from django_outbox.durable.worker.orphans import Orphans
from django_outbox.durable.worker.reception import Reception
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.models import OutboxMessage

#: The seconds for which a cold shutdown waits for the database, in order to store the outcomes of tasks.
_COLD_PATIENCE: Final = 1.0


class DurableMainProcess(MainProcess):
    """A main process that also receives the calls of durable tasks."""

    keeper: CallKeeper

    def __init__(self, worker: Any) -> None:
        super().__init__(worker, CallKeeper(pool_name(worker), self._count))
        self.reception = Reception(self.keeper)

    def start(self) -> None:
        """Let the requests of all tasks wait in the line, if the project has durable tasks."""
        if has_durable_setting():
            self.reception.stand_before_pool(self._worker)

    def _use_connection(self, consumer: Any) -> None:
        super()._use_connection(consumer)
        if has_durable_setting():
            self.reception.connect(consumer)

    def disconnect(self) -> None:
        """Also forget the calls that have not started."""
        super().disconnect()
        self.reception.disconnect()

    def stop(self, *, is_warm: bool) -> None:
        """Store the outcomes of the calls first."""
        self.reception.close()
        self.keeper.wait_until_settled(PATIENCE if is_warm else _COLD_PATIENCE)
        super().stop(is_warm=is_warm)

    def receive(
        self, kwargs: Mapping[str, Any], ack: Callable[[], Any], callbacks: Any, priority: int = 0
    ) -> bool:
        """Take care of envelopes, markers, and the wake-ups for durable calls."""
        __traceback_hide__ = True
        if kwargs.get("name") != DURABLE_CONSUMER:
            return False
        outbox = OutboxTable(kwargs["database"], kwargs["tenant"])
        if outbox.database not in connections:  # Another project has sent it.
            if ENVELOPE in kwargs:
                log_missing(Envelope.read(kwargs[ENVELOPE]), outbox.database)
            ack()
        elif ENVELOPE in kwargs:
            envelope = Envelope.read(kwargs[ENVELOPE])
            self.reception.receive(outbox, envelope, ack, callbacks, kwargs["sent_at"])
        elif marker := kwargs.get(MARKER):
            self._receive_marker(outbox, marker)
            ack()
        elif wake_up := WakeUp.read(kwargs):
            self._receive_wake_up(outbox, wake_up, priority, ack)
        else:
            ack()
        return True

    def _receive_marker(self, outbox: OutboxTable, marker: Sequence[Any]) -> None:
        def note() -> None:
            self.reception.recovery(outbox).note_marker(marker)

        # Other workers first get the time to say what they hold.
        after = outbox_settings().celery.tick.total_seconds() / 2
        self.keeper.run_in_outbox(outbox, note, after)

    def _receive_wake_up(
        self, outbox: OutboxTable, wake_up: WakeUp, priority: int, ack: Callable[[], Any]
    ) -> None:
        offer = partial(self._offer, outbox, wake_up.hints)
        after = wake_up.sent_at - time()  # The wake-up for a countdown is dated to its end.
        if after <= 0:
            self.reception.receive_wake_up(wake_up, priority, offer, ack)
        else:
            self.keeper.run_in_outbox(outbox, offer, after)
            ack()

    def _offer(self, outbox: OutboxTable, hints: Hints) -> None:
        cast("DurableSearch", self._search_of(outbox)).offer(hints)

    def _new_search(self, outbox: OutboxTable) -> DurableSearch:
        return DurableSearch(self.reception, outbox, self._recorder_of(outbox))

    def _count(
        self,
        outbox: OutboxTable,
        task: str,
        cause: Cause | None,
        reason: str,
        seconds: float | None,
    ) -> None:
        """Count an attempt for the dashboard."""
        if activity := self._worker.outbox_heartbeats.activities.get(outbox):
            activity.count("", DURABLE_CONSUMER, cause, reason)
        recorder = self._recorder_of(outbox)
        if cause is not Cause.HANDLER_POSTPONED:
            recorder.add_attempt("", DURABLE_CONSUMER, task, has_failed=cause is not None)
        if seconds is not None:
            recorder.add_running_time(DURABLE_CONSUMER, task, seconds)


class DurableSearch(DueWorkSearch):
    """A search that also offers the calls that are due, and finds those that were lost."""

    def __init__(self, reception: Reception, outbox: OutboxTable, recorder: Recorder) -> None:
        waker = Waker(Job(Work.RELAY, *outbox), self._watch)
        super().__init__(reception.keeper, outbox, recorder, waker)
        self._reception = reception
        self._orphans = Orphans(reception, outbox)
        if uses_sql(connections[outbox.database]):
            self._keeper.run_in_outbox(outbox, reception.unknown(outbox).adopt_holds)

    def offer(self, hints: Hints) -> None:
        """Offer the calls for which a wake-up has come instead of an envelope."""
        if hints.since is not None:
            self._publish_and_wake(hints)
        recovery = self._reception.recovery(self._outbox)
        named = OutboxMessage.objects.using(self._outbox.database).filter(id__in=hints.ids)
        recovery.follow(list(named.values_list("message_id", flat=True)))
        recovery.watch(lane for lane in lanes_in(hints) if lane.is_durable)
        if hints.searches:
            self.waker.wake_consumers()
        self._reception.missing(self._outbox).look_for(hints.calls)

    def _watch(self, lanes: Sequence[Lane]) -> None:
        self._reception.recovery(self._outbox).watch(lanes)

    def _search(self) -> None:
        lanes = self.waker.search()
        durable_lanes = [lane for lane in lanes if lane.is_durable]
        for lane in {*durable_lanes, *self.waker.soon_due(lanes)}:
            self._look_for_dead_workers(lane)
        if durable_lanes:
            self._reception.recovery(self._outbox).examine(durable_lanes)

    def _take_over(self, ended: EndedLeases) -> None:
        if ended.lane.is_durable:
            self._orphans.settle(ended)
        else:
            super()._take_over(ended)
