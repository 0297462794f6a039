"""Explain why work waits in a project whose Celery workers are woken.

The three causes need different actions: no worker reads the queue, the workers are busy, or beat has stopped.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Final

from django.utils.translation import gettext as _

from django_outbox.conf import outbox_settings
from django_outbox.consumers.activity import RELAY_READER, Report
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.startup.lazy import on_use

#: A worker that has run for this long should have received the relay task.
_FIRST_TICK: Final = timedelta(minutes=1)


def wakes_workers() -> bool:
    """Return whether the project's Celery workers run its relay and its consumers."""
    return bool(outbox_settings().celery.app)


def _readers(stats: Stats, consumer: str = "") -> list[Report]:
    """Return the reports of the connected workers that get the wake-ups of a consumer, or of the relay."""
    return [
        report
        for process in stats.consumers
        for report in process.reports
        if process.state == "running" and report.celery_queue
        if (report.consumer == consumer if consumer else report.transport == RELAY_READER)
    ]


def expects_ticks(stats: Stats) -> bool:
    """Return whether a worker has run for long enough that beat should have called the relay task."""
    return wakes_workers() and any(
        each.is_alive and stats.taken_at - each.started_at > _FIRST_TICK for each in stats.consumers
    )


def advice_without_worker(stats: Stats, consumer: str = "") -> str:
    """Return what to do if no worker gets the wake-ups of this consumer, or of the relay."""
    if on_use("brokers.celery.project.is_eager")():
        return _(
            "task_always_eager is set, so the consumers run after each commit. Retries wait for the"
            " next commit, and schedules do not run."
        )
    if any(each.state == "disconnected" for each in stats.consumers):
        return _("A Celery worker cannot reach its broker. Check the broker. No messages are lost.")
    queues = on_use("brokers.celery.wakeups.routes.queue_names")(consumer)
    if not queues:
        return _("Start a Celery worker. No messages are lost.")
    running = (each for each in stats.consumers if each.state == "running")
    if consumer and {it.celery_queue for each in running for it in each.reports} >= set(queues):
        return _(
            "The Celery workers that read its queue do not have this consumer. Restart them with the"
            " code that does. No messages are lost."
        )
    advice = _(
        "No Celery worker reads the queue %(names)s. Start one with: celery worker -Q %(list)s."
        " No messages are lost."
    )
    return advice % {"names": ", ".join(map(repr, queues)), "list": ",".join(queues)}


def _advice_if_busy(readers: list[Report]) -> str:
    if not all(each.busy_for for each in readers):
        return ""
    advice = _(
        "All Celery workers that read the queue '%s' are busy. Check whether a task hangs. Otherwise, add"
        " worker processes, or route this work to a queue of its own."
    )
    return advice % readers[0].celery_queue


def _advice_without_beat() -> str:
    return _(
        "Celery beat has stopped, or does not call the relay task. Start celery beat, and check that"
        " celery.py calls add_periodic_tasks(app). Until then, retries, schedules and messages whose"
        " wake-up was lost wait. No messages are lost."
    )


def advice_without_relay(stats: Stats) -> str:
    """Return what to do if the relay task is not running."""
    if not (readers := _readers(stats)):
        return advice_without_worker(stats)
    return _advice_if_busy(readers) or _advice_without_beat()


def advice_if_behind(stats: Stats, consumer: str) -> str:
    """Return what to do if a consumer is behind, or an empty string if Celery does not explain that."""
    if not (readers := _readers(stats, consumer)):
        return ""
    if advice := _advice_if_busy(readers):
        return advice
    if not stats.relays_alive:
        return advice_without_relay(stats)
    if consumer == TASK_CONSUMER:
        return ""
    return _(
        "Its Celery workers have idle processes. Check whether celery beat has just stopped, the task's"
        " rate_limit is too low, or a handler hangs or fails."
    )
