"""What this package does in the main process of a Celery worker.

Envelopes, markers and beat's ticks end here. Only the wake-ups for events go on to the pool.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from functools import cached_property, partial
from math import inf
from time import monotonic, time
from typing import Any, Final
from uuid import UUID
from zlib import crc32

from celery import bootsteps
from django.db import connections

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.names import PRUNE_INTERVAL, PRUNE_TASK
from django_outbox.brokers.celery.spawning import inherit
from django_outbox.brokers.celery.state import periodic_apps
from django_outbox.brokers.celery.wakeups.jobs import Hints, WakeUp, Work
from django_outbox.brokers.celery.wakeups.routes import destination_of
from django_outbox.causes import Cause
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.celery_workers.passes.pruning import send_prune_task
from django_outbox.celery_workers.passes.searching import DueWorkSearch
from django_outbox.celery_workers.turns import take_turn
from django_outbox.conf import has_durable_setting, outbox_settings
from django_outbox.consumers.history.recorder import Recorder, writing
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import main_alias
from django_outbox.databases.connection_cache import (
    share_connections,
    shared_connection,
    tenants_connection,
)
from django_outbox.databases.outboxes import OutboxTable, all_outboxes, by_database
from django_outbox.deliveries.leases import KeptLease
from django_outbox.durable.compat import pool_name
from django_outbox.durable.envelopes import ENVELOPE, MARKER, Envelope
from django_outbox.durable.worker.attempt import PATIENCE
from django_outbox.durable.worker.missing import log_missing
from django_outbox.durable.worker.reception import Reception
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.operations.monitoring.measuring import measure
from django_outbox.tenants import claiming

#: The most connections of the main process to each database: in the prefork pool, and in the others.
_CONNECTIONS, _WITH_THREADS = 2, 4
#: Ticks that have piled up cause one search in this many seconds.
_BETWEEN_SEARCHES: Final = 0.5


class KeepsWork(bootsteps.StartStopStep):
    """A Celery bootstep that gives the worker its keeper."""

    def include(self, worker: Any) -> bool:
        """Go before all other steps, so that the leases are renewed until the pool has stopped."""
        worker.outbox_main = main = MainProcess(worker)
        inherit(share_connections, 1)
        share_connections(_CONNECTIONS if main.keeper.pool == "prefork" else _WITH_THREADS)
        main.history.start()
        worker.steps.insert(0, self)
        return True

    def start(self, worker: Any) -> None:
        if has_durable_setting():
            worker.outbox_main.reception.stand_before_pool(worker)

    def stop(self, worker: Any) -> None:
        worker.outbox_main.stop(is_warm=True)

    def terminate(self, worker: Any) -> None:
        worker.outbox_main.stop(is_warm=False)


class MainProcess:
    """The keeper of one worker, and what it is asked to do."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker
        self.keeper = Keeper(pool_name(worker), self._count)
        self.reception = Reception(self.keeper)
        self._searches: dict[OutboxTable, DueWorkSearch] = {}
        self._recorders: dict[OutboxTable, Recorder] = {}
        self.history = writing(self._recorders.values())
        self._measured: dict[OutboxTable, int] = {}
        """The minute in which this worker last had each outbox measured for the charts."""
        self._searched_at = -inf

    def connect(self, consumer: Any) -> None:
        """Begin to search, because the worker has connected to its broker."""
        self.keeper.connect(consumer)
        if has_durable_setting():
            self.reception.connect(consumer)
        self.search_now(is_from_beat=False)
        self._plan(self._tick, _tick().total_seconds())
        self._plan(self._prune, PRUNE_INTERVAL)

    def disconnect(self) -> None:
        """Leave the searches to other workers."""
        self.keeper.consumer = None
        self.reception.disconnect()

    def stop(self, *, is_warm: bool) -> None:
        """Store what is left, once the pool has stopped."""
        self.reception.close()
        self.keeper.stop(PATIENCE if is_warm else 1.0)
        self.history.stop()
        share_connections(0)

    # Messages.

    def receive(
        self, kwargs: Mapping[str, Any], ack: Callable[[], Any], callbacks: Any, priority: int = 0
    ) -> bool:
        """Take care of a wake-up and return True, or return False if it is for the pool."""
        __traceback_hide__ = True
        if kwargs.get("work") == Work.START:
            self.search_now(is_from_beat=False)
        elif kwargs.get("name") != DURABLE_CONSUMER:
            return False
        elif (
            outbox := OutboxTable(kwargs["database"], kwargs["tenant"])
        ).database not in connections:
            if ENVELOPE in kwargs:  # Another project has sent it.
                log_missing(Envelope.read(kwargs[ENVELOPE]), outbox.database)
        elif ENVELOPE in kwargs:
            envelope = Envelope.read(kwargs[ENVELOPE])
            self.reception.receive(outbox, envelope, ack, callbacks, kwargs["sent_at"])
            return True
        elif marker := kwargs.get(MARKER):
            # Other workers first get the time to say what they hold.
            after = _tick().total_seconds() / 2
            self.keeper.run_in_outbox(
                outbox, lambda: self.reception.recovery(outbox).note_marker(marker), after
            )
        elif wake_up := WakeUp.read(kwargs):  # That of a countdown is dated to its end.
            offer = partial(self._offer, outbox, wake_up.hints)
            if (after := wake_up.sent_at - time()) <= 0:
                self.reception.receive_wake_up(wake_up, priority, offer, ack)
                return True
            self.keeper.run_in_outbox(outbox, offer, after)
        ack()
        return True

    def _offer(self, outbox: OutboxTable, hints: Hints) -> None:
        self._search_of(outbox).offer(hints)

    def keep_lease(self, call_id: str, outbox: Any, token: str, ids: list[int]) -> None:
        """Renew the lease of a consumer's claim while its wake-up runs, but not beyond ``CONSUMER_TIMEOUT``."""
        ends = monotonic() + outbox_settings().consumers.consumer_timeout.total_seconds()

        def review(lease: KeptLease) -> None:
            # A wake-up counts as prefetched until the main loop hears that the pool has accepted it.
            known = (it.id for it in compat.prefetched() + compat.running())
            if monotonic() > ends or call_id not in known:
                self.keeper.leases.drop(lease.token)

        self.keeper.leases.keep(
            KeptLease(OutboxTable(*outbox), UUID(token), ids=ids, review=review)
        )

    # Searching.

    def search_now(self, *, is_from_beat: bool) -> None:
        """Search all outboxes, whether or not it is this worker's turn."""
        after = max(self._searched_at + _BETWEEN_SEARCHES - monotonic(), 0.0)
        job = partial(self._search_all, timedelta(0), is_from_beat)
        self.keeper.run_on_track("ticks", main_alias(), job, after, ("now", is_from_beat))

    def _tick(self) -> None:
        self._plan(self._tick, _tick().total_seconds())
        self._search_all(_tick() * 0.9, False)

    def _search_all(self, interval: timedelta, is_from_beat: bool) -> None:
        if self.keeper.consumer is None:
            return
        self._searched_at = monotonic()
        for own in self._outboxes().values():
            job = partial(self._search_in_turn, own, interval, is_from_beat)
            self.keeper.run_in_outbox(own[0], job, key=("turn", interval, is_from_beat))

    def _search_in_turn(
        self, outboxes: list[OutboxTable], interval: timedelta, is_from_beat: bool
    ) -> None:
        """Search the outboxes of one database, unless another worker has done so within the interval."""
        with claiming():
            if not take_turn(outboxes[0].database, self._turn, interval) and interval:
                return
        for each in outboxes:
            self.keeper.run_in_outbox(
                each, partial(self._search, each, is_from_beat), key=("search", is_from_beat)
            )

    def _search(self, outbox: OutboxTable, is_from_beat: bool) -> None:
        self._search_of(outbox).run(is_from_beat=is_from_beat)
        if outbox.tenant is None and self._measured.get(outbox) != (minute := int(time() // 60)):
            self._measured[outbox] = minute
            self.keeper.run_on_track(
                "history", "", Recorder(outbox.database, measure).write, 0, outbox
            )

    @cached_property
    def _turn(self) -> str:
        """The name of the search. A worker can act only for the consumers and tasks that its code has."""
        names = [*(each.name for each in all_consumers()), *self._worker.app.tasks]
        # The search of 0.7.0 takes no events from dead workers, so it must not have the same name.
        return f"search 2 {crc32(' '.join(sorted(names)).encode())}"

    def _outboxes(self) -> dict[str, list[OutboxTable]]:
        with tenants_connection():
            return by_database(sorted(all_outboxes(), key=lambda each: each.tenant or ""))

    def _search_of(self, outbox: OutboxTable) -> DueWorkSearch:
        if outbox not in self._searches:
            recorder = self._recorder_of(outbox)
            self._searches[outbox] = DueWorkSearch(self.reception, outbox, recorder)
        return self._searches[outbox]

    def _plan(self, job: Callable[[], None], after: float) -> None:
        self.keeper.run_on_track("ticks", main_alias(), job, after, job)

    # Pruning.

    def note_pruning(self) -> None:
        """Note that the prune task has arrived, so that no worker needs to send it."""
        self._plan(self._prune_if_due, 0)

    def _prune(self) -> None:
        self._plan(self._prune, PRUNE_INTERVAL)
        app = self._worker.app
        is_reader = destination_of(app.tasks[PRUNE_TASK], {})[0] in app.amqp.queues.consume_from
        if is_reader and app in periodic_apps and self.keeper.consumer is not None:
            self._prune_if_due(timedelta(seconds=PRUNE_INTERVAL * 1.5))

    def _prune_if_due(self, interval: timedelta = timedelta(0)) -> None:
        for first, *_ in list(self._outboxes().values())[:1]:
            with shared_connection(first.database), first.served():
                has_turn = take_turn(first.database, PRUNE_TASK, interval)
            if has_turn and interval:
                send_prune_task(self._worker.app.tasks[PRUNE_TASK])

    # The dashboard.

    def _count(
        self,
        outbox: OutboxTable,
        task: str,
        cause: Cause | None,
        reason: str,
        seconds: float | None,
    ) -> None:
        if activity := self._worker.outbox_heartbeats.activities.get(outbox):
            activity.count("", DURABLE_CONSUMER, cause, reason)
        recorder = self._recorder_of(outbox)
        if cause is not Cause.HANDLER_POSTPONED:
            recorder.add_attempt("", DURABLE_CONSUMER, task, has_failed=cause is not None)
        if seconds is not None:
            recorder.add_running_time(DURABLE_CONSUMER, task, seconds)

    def _recorder_of(self, outbox: OutboxTable) -> Recorder:
        found = self._recorders.get(outbox)
        return found or self._recorders.setdefault(
            outbox, Recorder(outbox.database, tenant=outbox.tenant)
        )


def _tick() -> timedelta:
    return outbox_settings().celery.tick
