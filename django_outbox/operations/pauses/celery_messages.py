"""Decide which tasks and queues get their work in Celery's own messages, which no pause stops."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import is_registered
from django_outbox.messages.routing import fitting_topic
from django_outbox.models import PauseKind
from django_outbox.operations.messages.task_names import declared_durable_tasks
from django_outbox.operations.monitoring.flow import ConsumerSeen
from django_outbox.operations.monitoring.tallies import TASK
from django_outbox.operations.receivers import routes_of, task_consumers

#: Stands for the name of a queue that the settings do not tell.
_SOME_QUEUE: Final = "QUEUE"


def celery_queue_of(kind: str, name: str, processes: Sequence[ConsumerSeen]) -> str:
    """Return the queue from which Celery fetches the messages of a task or a queue, or else "".

    With such a queue, the target cannot be paused. Refusals, warnings and the admin's buttons all ask
    this function. The project's consumers can always be paused, because their events are stored.
    """
    reports = [
        report
        for each in processes
        for report in each.reports
        if report.transport == "celery" and each.is_alive
    ]
    if kind == PauseKind.QUEUE:
        received = outbox_settings().celery.receive_from
        known = {*received, *called_queues().values(), *(each.queue for each in reports)}
        return name if name in known else ""
    if is_registered(name) or (kind == TASK and name in declared_durable_tasks()):
        return ""
    if kind == TASK:
        return next((queue for task, queue in _calls() if fitting_topic(task) == name), "")
    # It is an ordinary Celery task, or a consumer task of an app other than OUTBOX["CELERY"]["APP"].
    reported = (each.queue for each in reports if each.consumer == name)
    return next(reported, "") or called_queues().get(name, "")


def called_queues() -> dict[str, str]:
    """Return the queue of each of our tasks that a ``CeleryPublisher`` calls, by the consumer's name."""
    calls = list(_calls())
    own = task_consumers() if calls else {}
    return {own[task].name: queue for task, queue in calls if task in own}


def _calls() -> Iterator[tuple[str, str]]:
    """Yield the name and the queue of each task that a ``CeleryPublisher`` calls, in any service."""
    for alias, config in outbox_settings().publishers.items():
        tasks = config.options.get("TASKS")
        if not isinstance(tasks, Mapping):
            continue
        for pattern, task in tasks.items():
            if any(alias in each.publishers for each in routes_of(pattern)):
                yield task, config.options.get("QUEUE") or _SOME_QUEUE
