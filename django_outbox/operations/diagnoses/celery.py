"""Explain why work waits in a project whose Celery workers are woken.

The causes need different actions: no worker reads the queue, the workers are busy, or their ticks fail.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from django.utils.translation import gettext as _

from django_outbox.conf import celery_app_path, has_durable_setting, outbox_settings
from django_outbox.consumers.activity import RELAY_READER, ActivityReport
from django_outbox.foundation.logs.times import in_words
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.operations.monitoring.figures import Subject
from django_outbox.operations.monitoring.flow import FlowRow, rate_per_minute
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.task_queues import TaskQueue

#: A worker that has run for this long, and for two ticks, should have searched for work.
_FIRST_TICK: Final = timedelta(minutes=1)
#: Workers that have been busy for fewer seconds than this do not explain why ticks are missing.
_BRIEFLY: Final = 1.0
#: An overloaded consumer has finished a message within this time, and has work for this many minutes.
_STUCK: Final = timedelta(seconds=30)
_BACKLOG_MINUTES: Final = 0.1


def wakes_workers() -> bool:
    """Return whether the project's Celery workers run its relay and its consumers."""
    return bool(outbox_settings().celery.app)


def _readers(stats: Stats, consumer: str = "", queue: str = "") -> list[ActivityReport]:
    """Return the reports of the connected workers that get the wake-ups of a consumer, or of the relay.

    With ``queue``, they are the workers that run its durable calls.
    """
    if queue:
        return [
            it for each in stats.consumers for it in each.reports_on_calls(queue) if it.celery_queue
        ]
    return [
        report
        for process in stats.consumers
        for report in process.reports
        if process.state == "running" and report.celery_queue
        if (report.consumer == consumer if consumer else report.transport == RELAY_READER)
    ]


def unread_queues(stats: Stats) -> list[TaskQueue]:
    """Return each Celery queue with due calls that no connected worker reads."""
    return [it for it in stats.task_queues if it.calls["due"].count.number and not it.workers]


def advice_for_unread_calls(stats: Stats, queue: str) -> str:
    """Return what to do if durable calls wait in a queue that no worker reads."""
    if not wakes_workers():
        return _(
            "Only Celery workers with OUTBOX['CELERY']['APP'] run stored calls. Restore that setting"
            " until they have run, or discard them."
        )
    if any(each.state == "disconnected" for each in stats.consumers):
        return _("A Celery worker cannot reach its broker. Check the broker. No messages are lost.")
    advice = _(
        "Start one with: %s. The calls wait until then, and never become dead letters."
        " Changing task_routes affects only new calls."
    )
    return advice % _worker_command(queue)


def advice_for_unread_queues(stats: Stats, queues: Sequence[str]) -> str:
    """Return what to do if calls and events wait in these queues, which no worker reads."""
    is_cut_off = any(each.state == "disconnected" for each in stats.consumers)
    if not queues or is_cut_off or _is_eager():
        return advice_without_worker(stats)
    return _("Start one with: %s. No messages are lost.") % _worker_command(*queues)


def _worker_command(*queues: str) -> str:
    return shlex.join(["celery", "-A", celery_app_path(), "worker", "-Q", ",".join(queues)])


def expects_ticks(stats: Stats) -> bool:
    """Return whether a worker has run for long enough that it should have made a tick."""
    patience = max(_FIRST_TICK, 2 * outbox_settings().celery.tick)
    return wakes_workers() and any(
        each.is_alive and stats.taken_at - each.started_at > patience for each in stats.consumers
    )


def _is_eager() -> bool:
    from django_outbox.brokers.celery.project import is_eager  # It imports Celery.

    return is_eager()


def advice_without_worker(stats: Stats, consumer: str = "") -> str:
    """Return what to do if no worker gets the wake-ups of this consumer, or of the relay."""
    if _is_eager():
        return _(
            "task_always_eager is set, so the consumers run after each commit. Retries wait for the"
            " next commit, and schedules do not run."
        )
    if any(each.state == "disconnected" for each in stats.consumers):
        return _("A Celery worker cannot reach its broker. Check the broker. No messages are lost.")
    if not consumer and (unread := unread_queues(stats)):  # Any worker also runs the relay.
        return advice_for_unread_calls(stats, unread[0].name)
    if consumer in ("", DURABLE_CONSUMER) and has_durable_setting():
        return _("Start Celery workers for the queues of your tasks. No messages are lost.")
    from django_outbox.brokers.celery.wakeups.routes import queue_names

    queues = queue_names(consumer)
    if not queues:
        return _("Start a Celery worker. No messages are lost.")
    running = (each for each in stats.consumers if each.state == "running")
    if consumer and {it.celery_queue for each in running for it in each.reports} >= set(queues):
        return _(
            "The Celery workers that read its queue do not have this consumer. Restart them with the"
            " code that does. No messages are lost."
        )
    advice = _(
        "No Celery worker reads the queue %(names)s. Start one with: %(command)s."
        " No messages are lost."
    )
    return advice % {"names": ", ".join(map(repr, queues)), "command": _worker_command(*queues)}


def cause_if_busy(stats: Stats, consumer: str = "", queue: str = "") -> str:
    """Return a sentence that names the slowest task, if all workers of a consumer or the relay are busy."""
    readers = _readers(stats, consumer, queue)
    if not readers or not all(each.busy_for for each in readers):
        return ""
    running = {name: seconds for each in readers for name, seconds in each.busy_with.items()}
    workers = [each for each in stats.consumers if any(it in readers for it in each.reports)]
    served = {name for each in workers for name in each.consumes}
    if not stats.tallies:  # They are more exact, but the basic health check does not read them.
        for report in (it for each in workers for it in each.reports if it.consumer):
            running[report.consumer] = max(report.running_for, running.get(report.consumer, 0))
    read = {name for each in readers for name in each.celery_queues}
    durable = [task for each in stats.task_queues if each.name in read for task in each.tasks]
    others = [it for it in stats.tallies.values() if not (it.is_durable or it.runs_tasks)]
    for each in (*durable, *others):
        if each.consumer in served and (age := each["running"].oldest):
            running[each.name] = age.total_seconds()
    name = max(running, key=running.__getitem__, default="")
    if running.get(name, 0) >= _BRIEFLY:
        cause = _("All Celery workers are busy, and '%(name)s' has been running for %(time)s.")
        if name == DURABLE_CONSUMER:
            cause = _(
                "All Celery workers are busy, and a durable task has been running for %(time)s."
            )
        return cause % {"name": name, "time": in_words(timedelta(seconds=running[name]))}
    if min(each.busy_for for each in readers) >= _BRIEFLY:
        return _("All Celery workers are busy.")
    return ""


def _advice_if_busy(readers: list[ActivityReport], queue: str = "") -> str:
    if not all(each.busy_for for each in readers):
        return ""
    advice = _(
        "All Celery workers that read the queue '%s' are busy. Check whether a task hangs. Otherwise, add"
        " worker processes, or route this work to a queue of its own."
    )
    return advice % (queue or readers[0].celery_queue)


def why_no_relay(stats: Stats) -> tuple[str, str]:
    """Return a sentence that says why the relay task is not running, and what to do."""
    readers = _readers(stats)
    # Workers that report their name make ticks whichever queue they read.
    if not readers and not any(it.celery_name for it in stats.consumers if it.state == "running"):
        return _("No Celery worker is running the relay."), advice_without_worker(stats)
    if cause := cause_if_busy(stats):
        return cause, _advice_if_busy(readers)
    advice = _("Look for errors in the workers' logs, and restart them. No messages are lost.")
    return _("Celery's workers are not searching for due work."), advice


def advice_if_ticks_are_rare(limit: timedelta) -> str:
    """Return what to do if work may wait for a tick for longer than ``limit``, or an empty string."""
    tick = outbox_settings().celery.tick
    if not wakes_workers() or tick <= limit:
        return ""
    advice = _(
        "Retries and delayed messages may wait for a tick, which comes only every %s. Lower"
        " OUTBOX['CELERY']['TICK'], or raise ALERT_LAG and ALERT_AGE."
    )
    return advice % in_words(tick)


def overload(stats: Stats, row: FlowRow) -> tuple[str, str] | None:
    """Return a sentence and advice if a consumer's workers are handling its backlog, but too slowly.

    Whether all their processes are busy is only a sample, and is often false between two passes.
    """
    readers, rate = _readers(stats, row.name), row.handled_per_minute or 0.0
    is_stuck = (row.without_progress or timedelta(0)) > _STUCK
    is_working = rate > (row.failed_per_minute or 0) and not is_stuck
    if not (
        readers and is_working and row.backlog and row.backlog.number > rate * _BACKLOG_MINUTES
    ):
        return None
    from django_outbox.brokers.celery.wakeups.jobs import has_rate_limit

    if has_rate_limit(row.name):
        return None
    cause = _("Its Celery workers are overloaded, and handle %s of them a minute.")
    return _overloaded(cause, rate, readers[0].celery_queue)


def _overloaded(cause: str, rate: float, queue: str) -> tuple[str, str]:
    advice = _(
        "Add worker processes for the queue '%s', make the handler faster, or route other work to a"
        " queue of its own. More processes do not help if most messages belong to one aggregate."
    )
    return cause % f"{max(round(rate), 1):,}", advice % queue


def _rate_if_overloaded(stats: Stats, queue: TaskQueue, lag: timedelta) -> float:
    """Return the calls that a queue's workers handle in a minute if that is too slow, or else 0.

    Only the queue's own workers count. If they have finished nothing lately, they are blocked.
    """
    patience = min(lag, _STUCK).total_seconds()
    readers = _readers(stats, queue=queue.name)
    working = [it for it in readers if (it.last_result_ago or 0) < patience]
    rate = sum(rate_per_minute(it.recently_handled, it) for it in working)
    succeeds = sum(it.recently_handled - it.recently_failed for it in working) > 0
    return rate if succeeds and queue.calls["due"].count.number > rate * _BACKLOG_MINUTES else 0.0


def why_queue_is_behind(stats: Stats, queue: TaskQueue, lag: timedelta) -> tuple[str, str]:
    """Return a sentence and advice about a queue whose calls wait. Each is empty if it is not known."""
    if rate := _rate_if_overloaded(stats, queue, lag):
        cause = _(
            "Its Celery workers are overloaded, and handle %s calls a minute in all their queues."
        )
        return _overloaded(cause, rate, queue.name)
    return cause_if_busy(stats, queue=queue.name), advice_if_behind(stats, queue.calls, queue.name)


def advice_if_shared(stats: Stats, queue: str) -> str:
    """Return a sentence if another project may be taking the calls that wait in this queue.

    The signs are that its calls arrive here too, or that none of our workers is busy.
    """
    is_busy = any(each.busy_for for each in _readers(stats, queue=queue))
    if not stats.missing_calls and (is_busy or not stats.relays_alive):
        return ""
    advice = _(
        "If a project with another database also reads the queue '%s', its workers take these calls"
        " and log call_missing. In that case, give each project its own queues."
    )
    return advice % queue


def _share_overload(stats: Stats, readers: list[ActivityReport]) -> bool:
    """Return whether another consumer or a queue of calls overloads a worker with one of these reports."""
    workers = [each for each in stats.consumers if any(it in readers for it in each.reports)]
    served = {name for each in workers for name in each.consumes}
    queues = (it for it in stats.task_queues if any(w.reports_on_calls(it.name) for w in workers))
    rows = (it for it in stats.flow if it.name in served and not (it.is_durable or it.paused))
    return any(_rate_if_overloaded(stats, it, _STUCK) for it in queues) or any(
        overload(stats, it) for it in rows
    )


def advice_if_behind(stats: Stats, consumer: Subject, queue: str = "") -> str:
    """Return what to do if a consumer is behind, or an empty string if Celery does not explain that."""
    if not (readers := _readers(stats, consumer.name, queue)):
        return ""
    if advice := _advice_if_busy(readers, queue):
        return advice
    if not stats.relays_alive:
        return why_no_relay(stats)[1]
    if advice := advice_if_ticks_are_rare(outbox_settings().alert_lag):
        return advice
    if consumer.runs_tasks:
        return ""
    if _share_overload(stats, readers):
        advice = _(
            "Its Celery workers are overloaded with other work. Add worker processes for the queue"
            " '%s', or route this consumer to a queue of its own."
        )
        return advice % readers[0].celery_queue
    return _(
        "Its Celery workers have idle processes. Check whether the task's"
        " rate_limit is too low, or a handler hangs or fails."
    )
