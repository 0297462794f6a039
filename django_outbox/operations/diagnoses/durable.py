"""Detect the calls of durable tasks that no running worker can run.

Such a call never becomes a dead letter, so nothing else would tell an operator of it.
"""

from __future__ import annotations

from collections.abc import Iterator

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.operations.diagnoses import celery
from django_outbox.operations.diagnoses.absence import Absence
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
from django_outbox.operations.diagnoses.deliveries import naming
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import WAITING, tasks_of
from django_outbox.operations.monitoring.task_queues import TaskQueue


def unread_queues(stats: Stats) -> list[TaskQueue]:
    """Return each Celery queue with due calls that no connected worker reads."""
    return [it for it in stats.task_queues if it.calls["due"].count.number and not it.workers]


def queue_unread(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each Celery queue that has due calls, but no worker. A short wait may be a restart."""
    for unread in unread_queues(stats):
        queue, due = unread.name, unread.calls["due"]
        former = (it for it in stats.consumers if any(queue in r.celery_queues for r in it.reports))
        is_outage = Absence(due.oldest, next(former, None), stats.taken_at).is_outage(limits)
        summary = ngettext(
            "No Celery worker reads the queue '%(queue)s', and %(number)s call is waiting.",
            "No Celery worker reads the queue '%(queue)s', and %(number)s calls are waiting.",
            due.count.number,
        )
        tasks = [each.name for each in unread.tasks if each["due"].count.number]
        yield Diagnosis(
            "no_consumer",
            Level.ERROR if is_outage else Level.INFO,
            DURABLE_CONSUMER,
            summary % {"queue": queue, "number": due.count},
            celery.advice_for_unread_calls(stats, queue),
            Button(_("View the processes"), "django_outbox.consumerprocess"),
            consumer=DURABLE_CONSUMER,
            task=tasks[0] if len(tasks) == 1 else "",
            state="due",
        )


def task_unknown(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each durable task that its workers do not know. A wait above ``limits.age`` is an error."""
    if stats.pause_of(CONSUMER, DURABLE_CONSUMER):
        return
    for tallies in tasks_of(stats.tallies, DURABLE_CONSUMER):
        unknown = [each for each in tallies.cohorts if each.is_unknown and each.state in WAITING]
        if not unknown:
            continue
        count = tallies.tally(unknown.__contains__, is_estimate="due" in tallies.capped).count
        cohort = max(unknown, key=lambda each: max(each.age, each.since_first_attempt))
        summary = ngettext(
            "%(number)s call of '%(name)s' is waiting, because its workers do not know the task.",
            "%(number)s calls of '%(name)s' are waiting, because their workers do not know the task.",
            count.number,
        )
        advice = _(
            "Restart the workers of the queue '%(queue)s' with code that has the task. Its calls wait"
            " until then, and never become dead letters. If the task is gone, run manage.py"
            " outbox_discard --status pending --task %(name)s --reason REASON."
        )
        words = {"name": tallies.name, "queue": cohort.task_queue}
        is_late = max(cohort.age, cohort.since_first_attempt) > limits.age
        yield Diagnosis(
            "unknown_to_workers",
            Level.ERROR if is_late else Level.WARNING,
            DURABLE_CONSUMER,
            summary % {**words, "number": count},
            advice % words,
            **naming(tallies, cohort),
        )
