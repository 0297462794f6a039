"""What this package does in the main process of a Celery worker.

It renews leases, searches for due work, and asks for pruning. Beat's ticks end here, and the wake-ups for
events go on to the pool. Durable tasks join the worker as a subclass of ``MainProcess``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from functools import cached_property, partial
from itertools import chain
from math import inf
from time import monotonic, time
from typing import Any, Final
from uuid import UUID
from zlib import crc32

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.names import PRUNE_INTERVAL, PRUNE_TASK
from django_outbox.brokers.celery.spawning import inherit
from django_outbox.brokers.celery.state import periodic_apps
from django_outbox.brokers.celery.wakeups.routes import destination_of
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.celery_workers.passes.pruning import send_prune_task
from django_outbox.celery_workers.passes.searching import DueWorkSearch
from django_outbox.celery_workers.turns import take_turn
from django_outbox.conf import outbox_settings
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
from django_outbox.models import SharedJob
from django_outbox.operations.monitoring.measuring import measure
from django_outbox.tenants import in_served_outbox

#: The most connections of the main process to each database: with the prefork pool, and with the others.
_CONNECTIONS: Final = 2
_CONNECTIONS_WITH_THREADS: Final = 4
#: Ticks that have piled up cause one search in this many seconds.
_BETWEEN_SEARCHES: Final = 0.5


class MainProcess:
    """The keeper of one worker, and what it is asked to do."""

    def __init__(self, worker: Any, keeper: Keeper) -> None:
        self._worker = worker
        self.keeper = keeper
        self._searches: dict[OutboxTable, DueWorkSearch] = {}
        self._recorders: dict[OutboxTable, Recorder] = {}
        self.history = writing(self._recorders.values())
        self._measured: dict[OutboxTable, int] = {}
        """The minute in which this worker last had each outbox measured for the charts."""
        self._searched_at = -inf

    def open(self) -> None:
        """Limit the connections, and begin to write the history. This is called before the pool exists."""
        inherit(share_connections, 1)
        if compat.pool_name(self._worker) == "prefork":
            share_connections(_CONNECTIONS)
        else:
            share_connections(_CONNECTIONS_WITH_THREADS)
        self.history.start()

    def start(self) -> None:
        """Prepare for messages. This is called once, before the worker connects to its broker."""

    def connect(self, consumer: Any) -> None:
        """Begin to search, because the worker has connected to its broker."""
        self._use_connection(consumer)
        self.search_now(is_from_beat=False)
        self._run_later(self._tick, _tick().total_seconds())
        self._run_later(self._prune, PRUNE_INTERVAL)

    def _use_connection(self, consumer: Any) -> None:
        self.keeper.connect(consumer)

    def disconnect(self) -> None:
        """Leave the searches to other workers."""
        self.keeper.consumer = None

    def stop(self, *, is_warm: bool) -> None:
        """Store what is left, once the pool has stopped."""
        self.keeper.stop()
        self.history.stop()
        share_connections(0)

    # Messages.

    def receive(
        self, kwargs: Mapping[str, Any], ack: Callable[[], Any], callbacks: Any, priority: int = 0
    ) -> bool:
        """Take care of a wake-up and return True, or return False if it is for the pool."""
        return False

    def keep_lease(self, call_id: str, outbox: Any, token: str, ids: list[int]) -> None:
        """Renew the lease of a consumer's claim while its wake-up runs, but not beyond ``CONSUMER_TIMEOUT``."""
        ends = monotonic() + outbox_settings().consumers.consumer_timeout.total_seconds()

        def review(lease: KeptLease) -> None:
            # A wake-up counts as prefetched until the main loop hears that the pool has accepted it.
            known = (request.id for request in compat.prefetched() + compat.running())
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
        self._run_later(self._tick, _tick().total_seconds())
        self._search_all(_tick() * 0.9, False)

    def _search_all(self, interval: timedelta, is_from_beat: bool) -> None:
        if self.keeper.consumer is None:
            return
        self._searched_at = monotonic()
        for outboxes in self._outboxes().values():
            job = partial(self._search_in_turn, outboxes, interval, is_from_beat)
            self.keeper.run_in_outbox(outboxes[0], job, key=("turn", interval, is_from_beat))

    def _search_in_turn(
        self, outboxes: list[OutboxTable], interval: timedelta, is_from_beat: bool
    ) -> None:
        """Search the outboxes of one database, unless another worker has done so within the interval."""
        with in_served_outbox():
            has_turn = take_turn(
                outboxes[0].database, SharedJob.SEARCH, interval, code_checksum=self._code_checksum
            )
        if interval and not has_turn:
            return
        for outbox in outboxes:
            job = partial(self._search, outbox, is_from_beat)
            self.keeper.run_in_outbox(outbox, job, key=("search", is_from_beat))

    def _search(self, outbox: OutboxTable, is_from_beat: bool) -> None:
        self._search_of(outbox).run(is_from_beat=is_from_beat)
        minute = int(time() // 60)
        if outbox.tenant is None and self._measured.get(outbox) != minute:
            self._measured[outbox] = minute
            recorder = Recorder(outbox.database, measure)
            self.keeper.run_on_track("history", "", recorder.write, 0, outbox)

    @cached_property
    def _code_checksum(self) -> int:
        """Workers share a search only if this is equal, because each can act only for its own consumers and tasks."""
        names = [*(consumer.name for consumer in all_consumers()), *self._worker.app.tasks]
        return crc32(" ".join(sorted(names)).encode())

    def _outboxes(self) -> dict[str, list[OutboxTable]]:
        with tenants_connection():
            return by_database(sorted(all_outboxes(), key=lambda outbox: outbox.tenant or ""))

    def _search_of(self, outbox: OutboxTable) -> DueWorkSearch:
        if outbox not in self._searches:
            self._searches[outbox] = self._new_search(outbox)
        return self._searches[outbox]

    def _new_search(self, outbox: OutboxTable) -> DueWorkSearch:
        return DueWorkSearch(self.keeper, outbox, self._recorder_of(outbox))

    def _recorder_of(self, outbox: OutboxTable) -> Recorder:
        if recorder := self._recorders.get(outbox):
            return recorder
        return self._recorders.setdefault(outbox, Recorder(outbox.database, tenant=outbox.tenant))

    def _run_later(self, job: Callable[[], None], after: float) -> None:
        self.keeper.run_on_track("ticks", main_alias(), job, after, job)

    # Pruning.

    def note_pruning(self) -> None:
        """Note that the prune task has arrived, so that no worker needs to send it."""
        self._run_later(self._prune_if_due, 0)

    def _prune(self) -> None:
        self._run_later(self._prune, PRUNE_INTERVAL)
        app = self._worker.app
        queue, _ = destination_of(app.tasks[PRUNE_TASK], {})
        is_reader = queue in app.amqp.queues.consume_from
        if is_reader and app in periodic_apps and self.keeper.consumer is not None:
            self._prune_if_due(timedelta(seconds=PRUNE_INTERVAL * 1.5))

    def _prune_if_due(self, interval: timedelta = timedelta(0)) -> None:
        first = next(chain.from_iterable(self._outboxes().values()), None)
        if first is None:
            return
        with shared_connection(first.database), first.served():
            has_turn = take_turn(first.database, SharedJob.PRUNE, interval)
        if has_turn and interval:
            send_prune_task(self._worker.app.tasks[PRUNE_TASK])


def _tick() -> timedelta:
    return outbox_settings().celery.tick
