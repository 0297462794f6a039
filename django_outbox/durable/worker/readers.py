"""Find the workers that read a queue, from their heartbeats."""

from __future__ import annotations

from collections.abc import Iterator

from django_outbox.consumers.activity import ActivityReport
from django_outbox.models import ConsumerProcess


def readers_of(alias: str, queue: str) -> Iterator[ActivityReport]:
    """Yield one report of each live and connected worker of the queue."""
    processes = ConsumerProcess.objects.using(alias).with_is_alive()
    running = processes.filter(is_alive=True, is_connected=True)
    for stored in running.values_list("reports", flat=True):
        reports = map(ActivityReport.from_json, stored)
        if first := next((each for each in reports if queue in each.celery_queues), None):
            yield first
