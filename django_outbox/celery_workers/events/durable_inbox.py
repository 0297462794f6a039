"""A Celery worker extension that runs the readers of the durable inbox."""

from __future__ import annotations

from time import monotonic
from typing import Any

from celery import bootsteps

from django_outbox.brokers.celery.events.queues import added
from django_outbox.celery_workers.events.reader import QueueReader
from django_outbox.celery_workers.heartbeats.steps import WritesHeartbeats
from django_outbox.consumers.activity import QUEUE_READER, Activity, ActivityReport


class StoresEvents(bootsteps.StartStopStep):
    """A Celery bootstep that gives the worker a reader for each stored queue that it has selected."""

    requires = (WritesHeartbeats,)

    def create(self, worker: Any) -> None:
        self._activity = _ReaderActivity()

    def start(self, worker: Any) -> None:
        for queue in sorted(added[worker.app].to_store):
            reader = QueueReader(queue, worker.app.tasks, self._activity.note_change)
            self._activity.readers.append(reader)
            reader.plan()
        worker.outbox_heartbeats.add(self._activity)

    def close(self, worker: Any) -> None:
        """Hand the queues over when a shutdown begins, because the pool's tasks may still take long."""
        for reader in self._activity.readers:
            reader.stop()

    def stop(self, worker: Any) -> None:
        self.close(worker)

    def terminate(self, worker: Any) -> None:
        self.close(worker)


class _ReaderActivity(Activity):
    """What a worker's heartbeat says about its readers."""

    def __init__(self) -> None:
        super().__init__(QUEUE_READER)
        self.readers: list[QueueReader] = []

    def note_change(self) -> None:
        self.has_changed.set()

    def reports(self) -> list[ActivityReport]:
        now = monotonic()
        return [
            ActivityReport(
                transport=QUEUE_READER,
                queue=reader.queue,
                reader=reader.state,
                reader_for=round(now - reader.state_since, 3),
                has_series=True,
                running_for=round(now - (reader.step_since or now), 3),
                error=reader.problem,
                bindings=reader.bindings,
            )
            for reader in self.readers
        ]
