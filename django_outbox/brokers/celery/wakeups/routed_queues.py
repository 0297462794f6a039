"""List the queues to which the project's app sends its tasks and wake-ups."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from django_outbox.brokers.celery.names import WAKE_UP_TASK
from django_outbox.brokers.celery.wakeups.discovery import project_tasks
from django_outbox.brokers.celery.wakeups.jobs import Job, Work, jobs_of, task_of
from django_outbox.brokers.celery.wakeups.routes import destination_of, queue_of
from django_outbox.consumers.registry import registry_problems
from django_outbox.deliveries.destinations import routed_consumers
from django_outbox.deliveries.runners import needed_runners
from django_outbox.parts import outbox_mailers


def routed_queues(app: Any) -> Iterator[tuple[str, str]]:
    """Yield the name under which each task or job is routed, and its queue. This loads the tasks."""
    project_tasks()
    for name, task in list(app.tasks.items()):
        if name != WAKE_UP_TASK:  # Each wake-up is routed under the name of its job.
            with suppress(Exception):  # A router may return anything, and the call reports that.
                yield name, destination_of(task, {})[0]
    for job in _jobs():
        task = task_of(job)
        name = job.own_route if task is None else task.name
        yield name, queue_of(app, job)
    for entry in app.conf.beat_schedule.values():
        if queue := (entry.get("options") or {}).get("queue"):
            yield str(entry.get("task")), getattr(queue, "name", queue)


def _jobs() -> Iterator[Job]:
    yield Job(Work.RELAY)
    if outbox_mailers():
        yield Job(Work.MAIL)
    yield from (Job(Work.RUNNER, name=name) for name in needed_runners())
    if registry_problems():
        return
    for consumer in routed_consumers():
        if not consumer.is_durable:  # Its wake-ups follow the routes of its tasks.
            yield from jobs_of(consumer.name)
