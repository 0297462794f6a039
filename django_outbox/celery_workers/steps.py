"""The Celery bootsteps that start and stop a worker's keeper."""

from __future__ import annotations

from typing import Any

from celery import bootsteps

from django_outbox.celery_workers.main_process import MainProcess


class KeepsWork(bootsteps.StartStopStep):
    """A Celery bootstep that gives the worker its keeper."""

    def include(self, worker: Any) -> bool:
        """Go before all other steps, so that the leases are renewed until the pool has stopped."""
        worker.outbox_main = MainProcess(worker)
        worker.outbox_main.share_connections()
        worker.steps.insert(0, self)
        return True

    def stop(self, worker: Any) -> None:
        worker.outbox_main.stop(is_warm=True)

    def terminate(self, worker: Any) -> None:
        worker.outbox_main.stop(is_warm=False)


class FindsWork(bootsteps.StartStopStep):
    """A Celery bootstep that tells the keeper and the dashboard whether the broker is connected."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def start(self, consumer: Any) -> None:
        consumer.controller.outbox_heartbeats.set_connected(True)
        consumer.controller.outbox_main.connect(consumer)

    def stop(self, consumer: Any) -> None:
        consumer.controller.outbox_heartbeats.set_connected(False)
        consumer.controller.outbox_main.disconnect()
