"""Sort the stored calls and events by the queue whose workers they wait for.

``task_queues.py`` has only the calls of durable tasks, because JSON and metrics report those.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import timedelta

from django_outbox.conf import outbox_settings
from django_outbox.messages.routing import TASK_CONSUMER
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import Tallies, Tally, tasks_of
from django_outbox.operations.monitoring.waiting_events import with_events_in_outbox


@dataclass(slots=True)
class StoredQueue:
    """The stored messages and the workers of a Celery queue, or of a queue of Django tasks."""

    name: str
    parts: list[Tallies] = field(default_factory=list)
    """The messages that each task and consumer has in this queue."""
    workers: set[str] = field(default_factory=set)

    def tally(self, state: str, kind: str = "") -> Tally:
        """Return the tally of a state. With ``kind``, only tasks or only consumers are counted."""
        found = [each[state] for each in self.parts if kind in ("", each.kind)]
        counts = [each.count for each in found]
        count = Count(sum(it.number for it in counts), any(it.is_estimate for it in counts))
        return Tally(count, max((it.oldest for it in found if it.oldest is not None), default=None))

    @property
    def wait(self) -> timedelta:
        """Return how long the oldest due message has waited."""
        return self.tally("due").oldest or timedelta(0)


def stored_queues(stats: Stats) -> list[StoredQueue]:
    """Return each queue that has calls, consumers or workers, with the longest wait first."""
    found = {it.name: StoredQueue(it.name, [*it.tasks], {*it.workers}) for it in stats.task_queues}
    for name, part in (*_django_tasks(stats), *_consumers(stats)):
        found.setdefault(name, StoredQueue(name)).parts.append(part)
    for process in (each for each in stats.consumers if each.state == "running"):
        read = {name for it in process.reports for name in (it.celery_queue, *it.celery_queues)}
        if not any(read) and any(it.consumer == TASK_CONSUMER for it in process.reports):
            # outbox_consume does not report which queues of Django tasks it reads.
            read = {it.name for it in found.values() if any(p.is_django_task for p in it.parts)}
        for name in read & found.keys():
            found[name].workers.add(process.celery_name or process.name)
    return sorted(found.values(), key=lambda each: (-each.wait, each.name))


def _django_tasks(stats: Stats) -> Iterator[tuple[str, Tallies]]:
    tasks = tasks_of(stats.tallies, TASK_CONSUMER)
    queues = {each.task_queue for task in tasks for each in task.cohorts}
    routed = {each: _routed_to(TASK_CONSUMER, each) or each for each in queues}
    for task in tasks:
        for name in {routed[each.task_queue] for each in task.cohorts} - {""}:
            own = tuple(each for each in task.cohorts if routed[each.task_queue] == name)
            yield name, replace(task, cohorts=own)


def _consumers(stats: Stats) -> Iterator[tuple[str, Tallies]]:
    """Yield each consumer that Celery workers run, with the queue of its wake-ups."""
    reported = defaultdict[str, set[str]](set)
    for process in (each for each in stats.consumers if each.is_alive):
        for report in process.reports:
            reported[report.consumer].add(report.celery_queue)
    for each in stats.tallies.values():
        if each.kind == CONSUMER and not each.runs_tasks:
            name = max(reported[each.name] or [_routed_to(each.name)])
            if name:
                yield name, with_events_in_outbox(stats, each)


def _routed_to(consumer: str, task_queue: str = "") -> str:
    if not outbox_settings().celery.app:
        return ""
    from django_outbox.brokers.celery.wakeups.routes import queue_names

    names = queue_names(consumer, task_queue)
    return names[0] if names else ""
