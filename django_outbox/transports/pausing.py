"""Make a worker stop receiving messages for the consumers and queues that an operator has paused."""

from __future__ import annotations

from collections.abc import Sequence

from django_outbox.consumers.registry import Consumer
from django_outbox.models.paused import Paused, PauseWatch
from django_outbox.transports.base import SkipsQueues, Source


class SourcePauses:
    """Applies an operator's pauses to one worker.

    It tells the ``Source`` from which the worker fetches messages which queues to skip, and tells
    the worker when it must stop fetching altogether.
    """

    def __init__(self, source: Source, consumers: Sequence[Consumer]) -> None:
        self._source = source
        self._consumers = consumers
        self._skipping = source if isinstance(source, SkipsQueues) else None
        self._watch = PauseWatch()
        self._paused = Paused()
        self._stops_worker = False

    def forget(self) -> None:
        """Discard the cached pauses, so that ``stop_worker()`` reads them from the database again."""
        self._watch.forget()

    def stop_worker(self) -> bool:
        """Tell the ``Source`` to skip the paused queues, and return whether the worker must wait
        instead of fetching or handling messages.

        A queue also counts as paused if one of its consumers is. The result is True if all queues
        are paused, or if any is and the source cannot skip queues. It is always False if the source
        applies pauses itself (``Source.obeys_pauses``).
        """
        if self._source.obeys_pauses:
            return False
        paused = self._watch.current_or_last()
        if paused is not self._paused:
            before = self._queues(self._paused)
            self._paused = paused
            queues = self._queues(paused)
            if self._skipping is None or not self._source.queues:
                self._stops_worker = bool(queues)
            else:
                self._stops_worker = len(queues) == len(self._source.queues)
                if queues != before:
                    self._skipping.skip_queues(queues)
        return self._stops_worker

    def _queues(self, paused: Paused) -> frozenset[str]:
        """Return the names of the source's queues that are paused or have a paused consumer.

        A source without ``queues`` counts as one queue with the source's name.
        """
        stopped = [consumer for consumer in self._consumers if consumer.name in paused.consumers]
        if not self._source.queues:
            name = self._source.only_queue
            if stopped or name in paused.queues:
                return frozenset({name})
            return frozenset()
        return frozenset(
            name
            for name, queue in self._source.queues.items()
            if queue.name in paused.queues or queue.receivers(stopped)
        )
