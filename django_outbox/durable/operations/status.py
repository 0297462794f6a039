"""Detect the calls of durable tasks that wait for a worker, that no running worker can run, or that are missing.

Such a call never becomes a dead letter, so nothing else would tell an operator of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.consumers.history.figures import MISSING_CALLS
from django_outbox.consumers.history.table import DAY, stored_figures
from django_outbox.foundation.logs.times import in_words
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.operations.diagnoses import celery
from django_outbox.operations.diagnoses.absence import Absence
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
from django_outbox.operations.diagnoses.deliveries import naming
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import WAITING, tasks_of
from django_outbox.operations.monitoring.task_queues import task_queues


def _button(queue: str) -> Button:
    return Button(_("View the queue"), view="consumers", query={"queue": queue})


def queue_unread(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each Celery queue that has due calls, but no worker. A short wait may be a restart."""
    for unread in celery.unread_queues(stats):
        queue = unread.name
        due = unread.calls["due"]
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
            _button(queue),
            consumer=DURABLE_CONSUMER,
            task=tasks[0] if len(tasks) == 1 else "",
            state="due",
            affected_tasks=tuple(tasks),
            queues=(queue,),
        )


def queue_behind(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each Celery queue whose workers let calls wait, unless a task's limit explains that."""
    limited = {(each.kind, each.name) for each in stats.limited}
    free = {key: each for key, each in stats.tallies.items() if key not in limited}
    for queue in task_queues(free, stats.consumers):
        if not queue.workers or queue.wait <= limits.lag:
            continue
        task = queue.tasks[0].name
        summary = _(
            "The queue '%(name)s' is falling behind: its calls wait for %(time)s. The task"
            " '%(task)s' has the most due calls."
        ) % {"name": queue.name, "time": in_words(queue.wait), "task": task}
        cause, advice = celery.why_queue_is_behind(stats, queue, limits.lag)
        otherwise = _(
            "Check whether a task hangs or fails. Otherwise, add workers for the queue '%s'."
        )
        advice = advice or otherwise % queue.name
        yield Diagnosis(
            "consumer_behind",
            Level.ERROR if queue.wait > limits.age else Level.WARNING,
            DURABLE_CONSUMER,
            f"{summary} {cause}".rstrip(),
            f"{celery.advice_if_shared(stats, queue.name)} {advice}".lstrip(),
            _button(queue.name),
            consumer=DURABLE_CONSUMER,
            task=task,
            queues=(queue.name,),
            affected_tasks=tuple(it.name for it in queue.tasks if it["due"].count.number),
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
            "Restart the workers of the queue '%(queue)s' with code that has the task. If you have"
            " renamed it, pass the old name as name=… to its decorator. Its calls wait"
            " until then, and never become dead letters. If the task is gone, discard them with the"
            " following command. To also discard the calls that no worker has tried yet, in every"
            " queue, leave out --error. Run manage.py outbox_discard --status pending --task %(name)s"
            " --error UnknownTask --reason REASON."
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


def with_missing_calls(stats: Stats, alias: str) -> Stats:
    """Add the number of the last day's calls that workers have received, but the database did not have.

    They are counted for each task, and the largest number is first.
    """
    counts = Counter[str]()
    for figures in stored_figures(alias, DAY, stats.taken_at, MISSING_CALLS):
        counts.update(figures.tasks)
    return replace(stats, missing_calls=dict(counts.most_common()))


def calls_missing(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the calls of the last day that reached a worker, but were not in the database.

    This is only a warning, because nothing that an operator does can end it sooner.
    """
    if not (number := sum(stats.missing_calls.values())):
        return
    summary = ngettext(
        "%(number)s call of a durable task did not run within the last day, because it was not in the database.",
        "%(number)s calls of durable tasks did not run within the last day, because they were not in the database.",
        number,
    )
    advice = _(
        "The workers' logs name each task and id, as call_missing. If a failover or a restore has lost"
        " the calls, repeat those that you still need. If a project with another database uses the"
        " same Celery queue, give each project its own queues."
    )
    tasks = ", ".join(f"{name} ({count:,})" for name, count in stats.missing_calls.items())
    yield Diagnosis(
        "calls_missing",
        Level.WARNING,
        DURABLE_CONSUMER,
        summary % {"number": f"{number:,}"},
        advice,
        details=_("Tasks: %s.") % tasks,
    )
