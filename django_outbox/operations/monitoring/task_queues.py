"""The figures of each Celery queue that has durable calls, for the admin, the status and the metrics.

They come from the stored calls and the workers' heartbeats, so they need no query and no broker.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any

from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.operations.monitoring.flow import CONSUMER, ConsumerSeen
from django_outbox.operations.monitoring.tallies import Tallies, tasks_of


@dataclass(frozen=True, slots=True)
class TaskQueue:
    """The durable calls and the workers of one Celery queue."""

    name: str
    calls: Tallies
    tasks: tuple[Tallies, ...]
    """The same calls by their task. The task with the most due calls is first."""
    workers: tuple[str, ...]
    """The names of the connected workers that read the queue."""

    @property
    def wait(self) -> timedelta:
        """Return how long the oldest due call has waited."""
        return self.calls["due"].oldest or timedelta(0)

    def as_json(self) -> dict[str, Any]:
        """Return the figures as a JSON-serialisable dictionary."""
        return {"name": self.name, **self.calls.as_json(), "workers": list(self.workers)}


def task_queues(
    tallies: Mapping[tuple[str, str], Tallies], processes: Sequence[ConsumerSeen]
) -> list[TaskQueue]:
    """Return each queue that has calls or a worker, with the longest wait first."""
    runner = tallies.get((CONSUMER, DURABLE_CONSUMER))
    if runner is None:
        return []
    by_queue = defaultdict[str, list[Tallies]](list)
    for task in tasks_of(tallies, runner.name):
        for name in {each.task_queue for each in task.cohorts}:
            own = tuple(each for each in task.cohorts if each.task_queue == name)
            by_queue[name].append(replace(task, cohorts=own))
    reports = (each for process in processes if process.is_alive for each in process.reports)
    found = []
    for name in {*by_queue, *(queue for each in reports for queue in each.celery_queues)}:
        tasks = sorted(by_queue[name], key=lambda each: -each["due"].count.number)
        calls = replace(runner, cohorts=tuple(it for each in tasks for it in each.cohorts))
        workers = sorted(it.celery_name or it.name for it in processes if it.reports_on_calls(name))
        found.append(TaskQueue(name, calls, tuple(tasks), tuple(workers)))
    return sorted(found, key=lambda each: (-each.wait, each.name))
