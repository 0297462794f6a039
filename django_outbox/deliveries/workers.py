"""Run several workers in one process, each in its own thread."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

from django.db import Error as DatabaseError

from django_outbox.consumers.registry import Consumer
from django_outbox.databases import serving
from django_outbox.deliveries.dispatch import Dispatcher
from django_outbox.deliveries.runners import in_parallel
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.transports import Worker
from django_outbox.transports.turns import Turns

if TYPE_CHECKING:
    from django_outbox.relay.process import Stop

#: A thread counts as stuck once its handler has run for this many seconds. If all threads are
#: stuck, a spare thread serves the other consumers.
OCCUPIED_AFTER: Final = 2.0


class Workers:
    """Runs one or more workers in parallel. The first runs in the calling thread, the others in new
    ones.
    """

    def __init__(self, workers: Sequence[Worker], max_messages: int | None = None) -> None:
        """Prepare to run the workers until they have handled ``max_messages`` in total, if given."""
        self.workers = workers
        self.count = 0
        """The total number of messages handled in all finished calls of ``run()`` and
        ``run_due()``.
        """
        self._max_messages = inf if max_messages is None else max_messages

    @property
    def is_spent(self) -> bool:
        """Return whether the workers have handled ``max_messages`` messages and should stop."""
        return self.count >= self._max_messages

    def run(self, stop: Stop) -> None:
        """Handle messages until ``stop`` is set. Reaching ``max_messages`` sets it too."""
        self._run(self.workers, stop, until_empty=False)

    def run_due(self, stop: Stop) -> int:
        """Handle messages until none is due or ``stop`` is set, and return how many were attempted."""
        return self._run(self.workers, stop, until_empty=True)

    def _run(self, workers: Sequence[Worker], stop: Stop, *, until_empty: bool) -> int:
        left = self._max_messages - self.count
        most = None if left == inf else int(left)
        ended: dict[Worker, int] = {}
        shared = stop if most is None else _Budget(stop, workers, most)

        def work(worker: Worker) -> None:
            with self._around_thread():
                ended[worker] = worker.run(shared, max_messages=most, until_empty=until_empty)

        in_parallel([partial(work, each) for each in workers], stop)
        self.count += sum(ended.values())
        if self.is_spent:
            stop.set(f"the limit of {self._max_messages} messages")
        return sum(ended.values())

    def _around_thread(self) -> AbstractContextManager[object]:
        return nullcontext()


class _Budget:
    """A stop flag that also counts as set once the workers have together handled a number of
    messages.
    """

    def __init__(self, stop: Stop, workers: Sequence[Worker], messages: int) -> None:
        self._stop, self._messages = stop, messages
        self._workers = workers

    @property
    def is_set(self) -> bool:
        return self._stop.is_set or sum(each.count for each in self._workers) >= self._messages

    def wait(self, seconds: float) -> bool:
        return self._stop.wait(seconds) or self.is_set


class DeliveryWorkers(Workers):
    """Runs the given consumers on their deliveries in the database, in one or more threads."""

    def __init__(
        self,
        alias: str,
        consumers: Sequence[Consumer],
        *,
        task_queues: Collection[str] = (),
        concurrency: int = 1,
        max_messages: int | None = None,
        on_turn: Callable[[], object] = lambda: None,
    ) -> None:
        """Create the workers. Nothing is connected yet.

        :param alias: The outbox's database.
        :param consumers: The consumers to run.
        :param task_queues: The queues whose Django tasks are run. The default is all queues.
        :param concurrency: The number of threads.
        :param max_messages: Stop the process after this many messages.
        :param on_turn: Called between messages and regularly while idle, by every thread.
        """
        self._alias = alias
        self._dispatcher = Dispatcher(store_for(alias), consumers, task_queues)
        turns = Turns() if concurrency > 1 else None
        self._sources = [DatabaseSource(self._dispatcher, turns=turns) for _ in range(concurrency)]
        workers = [Worker(each, consumers, on_turn=on_turn) for each in self._sources]
        super().__init__(workers, max_messages)
        self._spare: list[Worker] = []
        if concurrency > 1 and len(consumers) > 1:
            source = DatabaseSource(self._dispatcher, skipping=self._not_for_spare, turns=turns)
            self._spare.append(Worker(source, consumers))

    def store_consumers(self) -> None:
        """Save the consumers' names and topic patterns, so that a relay creates deliveries for
        them.

        Call this before a relay starts in this process. A database error is ignored, because the
        workers try again.
        """
        with serving(self._alias), suppress(DatabaseError):
            self._dispatcher.store_consumers()

    def run(self, stop: Stop) -> None:
        """Handle deliveries until ``stop`` is set. Reaching ``max_messages`` sets it too."""
        self._dispatcher.is_draining = False
        with closing(self._dispatcher):
            self._run([*self.workers, *self._spare], stop, until_empty=False)

    def run_due(self, stop: Stop) -> int:
        """Handle deliveries until none is due or ``stop`` is set. Return how many were attempted."""
        self._dispatcher.is_draining = True
        self._dispatcher.pauses.forget()
        return super().run_due(stop)

    @contextmanager
    def _around_thread(self) -> Iterator[None]:
        with serving(self._alias):
            yield

    def _not_for_spare(self) -> Collection[str]:
        """Return the names of the consumers for which the extra thread must not claim deliveries.

        The extra thread exists because a consumer that hangs would soon occupy every regular
        thread. If all regular threads have been in a handler for more than ``OCCUPIED_AFTER``
        seconds, return the consumers of those handlers. Otherwise return all names, so that the
        extra thread is idle.
        """
        calls = [each.busy_with for each in self._sources]
        if all(call and call[1] > OCCUPIED_AFTER for call in calls):
            return {call[0] for call in calls if call}
        return self._dispatcher.consumers.keys()
