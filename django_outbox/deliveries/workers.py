"""Run several workers in one process, each in its own thread."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import (
    AbstractContextManager,
    ExitStack,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import partial
from typing import TYPE_CHECKING, Final

from django.db import Error as DatabaseError

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import Consumer, with_reactions
from django_outbox.databases import serving
from django_outbox.deliveries.destinations import routed_consumers
from django_outbox.deliveries.polling import PollingClaimer
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages.routing import EVERY_TOPIC, TopicSelection
from django_outbox.runtime.limits import Call
from django_outbox.runtime.recycling import Quota, Recycling, Until
from django_outbox.runtime.stuck import StuckHandlers
from django_outbox.runtime.threads import in_parallel
from django_outbox.runtime.visiting import read_each
from django_outbox.transports import SourceUnavailable, Worker
from django_outbox.transports.turns import Turns

if TYPE_CHECKING:
    from django_outbox.runtime.stop import StopFlag

#: A thread counts as stuck once its handler has run for this many seconds. If all threads are
#: stuck, a spare thread serves the other consumers.
OCCUPIED_AFTER: Final = 2.0


class Workers:
    """Runs one or more workers in parallel. The first runs in the calling thread, the others in new
    ones.
    """

    def __init__(self, workers: Sequence[Worker], quota: Quota | None = None) -> None:
        """Prepare to run the workers until they have together used up ``quota``, if given."""
        self.workers = workers
        self.count = 0
        """The total number of messages handled in all finished calls of ``run()`` and
        ``run_due()``.
        """
        self.owns_process = False
        """Whether the process may be ended if a handler cannot be interrupted. Commands set this."""
        self.failures: dict[str, Exception] = {}
        """The outages that ``run_due()`` has met among several outboxes, by alias."""
        self._quota = quota or Quota()

    @property
    def is_spent(self) -> bool:
        """Return whether the workers have used up their quota and should stop."""
        return self._quota.is_used(self.count)

    def run(self, stop: StopFlag) -> None:
        """Handle messages until ``stop`` is set. Using up the quota sets it too."""
        self._run(self.workers, stop, until_empty=False)

    def run_due(self, stop: StopFlag) -> int:
        """Handle messages until none is due or ``stop`` is set, and return how many were attempted."""
        return self._run(self.workers, stop, until_empty=True)

    def _run(self, workers: Sequence[Worker], stop: StopFlag, *, until_empty: bool) -> int:
        quota = self._quota
        before = self.count
        most = None if quota.messages is None else quota.messages - before
        ended = dict.fromkeys(workers, 0)
        recycling = Recycling(stop, set(workers))
        stuck = StuckHandlers(stop)

        def is_spent() -> bool:
            is_used = quota.is_used(before + sum(worker.count for worker in workers))
            if is_used and quota.is_replaced_at_once:
                stop.set(quota.reached)
            return is_used

        def work(worker: Worker) -> None:
            first = Until(stop, is_spent) if quota.has_limits else stop
            stuck.workers[threading.current_thread()] = (worker.on_turn, partial(finish, worker))
            try:
                with self._around_thread(worker):
                    ended[worker] = worker.run(first, max_messages=most, until_empty=until_empty)
                    while not until_empty and (again := recycling.wait_for_others(worker)):
                        ended[worker] += worker.run(again)
            finally:
                del stuck.workers[threading.current_thread()]

        def finish(worker: Worker, call: Call) -> None:
            with self._around_thread(worker):
                worker.finish_for(call)

        watching = stuck.watching() if self.owns_process else nullcontext()
        with watching:
            in_parallel([partial(work, worker) for worker in workers], stop)
        self.count += sum(ended.values())
        if self.is_spent:
            stop.set(quota.reached)
        return sum(ended.values())

    def _around_thread(self, worker: Worker) -> AbstractContextManager[object]:
        return nullcontext()


class DeliveryWorkers(Workers):
    """Runs the given consumers on their deliveries in the database, in one or more threads."""

    def __init__(
        self,
        alias: str | Sequence[str],
        consumers: Sequence[Consumer],
        *,
        task_queues: Collection[str] = (),
        concurrency: int = 1,
        quota: Quota | None = None,
        on_turn: Callable[[], object] = lambda: None,
    ) -> None:
        """Create the workers. Nothing is connected yet.

        :param alias: The outbox's database, or those of several outboxes. Each gets its own threads.
        :param consumers: The consumers to run.
        :param task_queues: The queues whose Django tasks are run. The default is all queues.
        :param concurrency: The number of threads for each outbox.
        :param quota: The limits at which the process stops.
        :param on_turn: Called between messages and regularly while idle, by every thread.
        """
        has_several = len(consumers) > 1
        consumers = with_reactions(consumers)
        aliases = [alias] if isinstance(alias, str) else alias
        self._claimers = {
            name: PollingClaimer(store_for(name), consumers, task_queues) for name in aliases
        }
        self._alias_of: dict[Worker, str] = {}
        self._spare: list[Worker] = []
        workers: list[Worker] = []
        for name, claimer in self._claimers.items():
            turns = Turns() if concurrency > 1 else None
            sources = [DatabaseSource(claimer, turns=turns) for _ in range(concurrency)]
            for source in sources:
                worker = Worker(source, consumers, on_turn=on_turn)
                workers.append(worker)
                self._alias_of[worker] = name
            if concurrency > 1 and has_several:
                skipping = partial(_not_for_spare, claimer, sources)
                spare = Worker(DatabaseSource(claimer, skipping=skipping, turns=turns), consumers)
                self._spare.append(spare)
                self._alias_of[spare] = name
        super().__init__(workers, quota)

    def store_consumers(self) -> None:
        """Save the consumers' names and topic patterns, so that a relay creates deliveries for
        them.

        Call this before a relay starts in this process. A database error is ignored, because the
        workers try again.
        """
        if len(self._claimers) > 1:  # A database that hangs must not delay the others for long.
            read_each(self._claimers, lambda alias: self._claimers[alias].store_consumers())
            return
        [(alias, claimer)] = self._claimers.items()
        with serving(alias), suppress(DatabaseError):
            claimer.store_consumers()

    def run(self, stop: StopFlag) -> None:
        """Handle deliveries until ``stop`` is set. Using up the quota sets it too."""
        with ExitStack() as stack:
            for claimer in self._claimers.values():
                stack.enter_context(closing(claimer))
                claimer.is_draining = False
                claimer.gives_grace = True
            self._run([*self.workers, *self._spare], stop, until_empty=False)

    def run_due(self, stop: StopFlag) -> int:
        """Handle deliveries until none is due or ``stop`` is set. Return how many were attempted."""
        for claimer in self._claimers.values():
            claimer.is_draining = True
            claimer.gives_grace = False
            claimer.pauses.forget()
        workers = [worker for worker in self.workers if self._alias_of[worker] not in self.failures]
        if not workers:
            return 0
        return self._run(workers, stop, until_empty=True)

    @contextmanager
    def _around_thread(self, worker: Worker) -> Iterator[None]:
        alias = self._alias_of[worker]
        try:
            with serving(alias):
                yield
        except SourceUnavailable as error:
            if len(self._claimers) == 1 or not self._claimers[alias].is_draining:
                raise
            self.failures[alias] = error


def _not_for_spare(claimer: PollingClaimer, sources: Sequence[DatabaseSource]) -> Collection[str]:
    """Return the names of the consumers for which the extra thread must not claim deliveries.

    The extra thread exists because a consumer that hangs would soon occupy every regular
    thread. If all regular threads have been in a handler for more than ``OCCUPIED_AFTER``
    seconds, return the consumers of those handlers. Otherwise return all names, so that the
    extra thread is idle.
    """
    stuck = set()
    for source in sources:
        busy = source.busy_with
        if busy is None:
            return claimer.consumers.keys()
        consumer, seconds = busy
        if seconds <= OCCUPIED_AFTER:
            return claimer.consumers.keys()
        stuck.add(consumer)
    return stuck


def workers_for_relay(
    aliases: Sequence[str], topics: TopicSelection = EVERY_TOPIC
) -> DeliveryWorkers | None:
    """Return the workers that run beside a relay of these topics, or None if the consumers run elsewhere."""
    if not outbox_settings().relay_handles_deliveries:
        return None
    consumers = routed_consumers(topics)
    return DeliveryWorkers(aliases, consumers) if consumers else None
