"""Report the consumers and tasks that are at their limit."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from django.utils.translation import gettext as _

from django_outbox.foundation.logs.times import in_words
from django_outbox.operations.diagnoses.base import Diagnosis, Level, Limits
from django_outbox.operations.diagnoses.deliveries import continuing_command, wait_for_worker
from django_outbox.operations.monitoring.flow import FlowRow
from django_outbox.operations.monitoring.stats import LimitSeen, Stats
from django_outbox.operations.monitoring.tallies import TASK, tasks_of


def at_limit(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each limit that keeps messages waiting. A wait above ``limits.age`` is a warning."""
    for each in stats.limited:
        task = each.name if each.kind == TASK else ""
        consumer, command = continuing_command(stats, each.kind, each.name)
        summary = _("'%(name)s' is at its limit, %(limit)s.")
        advice = _(
            "Waiting uses no attempts. If the backlog keeps growing, raise the limit or send fewer"
            " messages."
        )
        if each.held_for:
            summary = _("'%(name)s' has postponed all its messages for another %(time)s.")
            advice = _("If this happens often, set a lower max_rate. To continue now, run %s.")
            advice %= command
        summary %= {"name": each.name, "limit": each.limit, "time": in_words(each.held_for)}
        is_late = wait_for_worker(stats.tallies[each.kind, each.name]) > limits.age
        level = Level.WARNING if is_late else Level.INFO
        summary = f"{summary} {_outlook(each)}"
        yield Diagnosis("at_limit", level, consumer, summary, advice, consumer=consumer, task=task)


def _outlook(seen: LimitSeen) -> str:
    if seen.duration is None:
        return _("Its backlog is %s.") % seen.backlog
    text = _("Its backlog of %(number)s will take about %(time)s.")
    if seen.backlog.is_estimate:
        text = _("Its backlog of %(number)s will take more than %(time)s.")
    return text % {"number": seen.backlog, "time": in_words(seen.duration)}


def waits_only_for_limits(row: FlowRow, stats: Stats, lag: timedelta) -> bool:
    """Return whether limits explain every wait of more than ``lag`` at this consumer."""
    limited = {(each.kind, each.name) for each in stats.limited}
    if not row.runs_tasks:
        return (row.kind, row.name) in limited
    tasks = {(TASK, each.name) for each in tasks_of(stats.tallies, row.name)}
    waits = (wait_for_worker(stats.tallies[key]) for key in tasks - limited)
    return bool(tasks & limited) and all(each <= lag for each in waits)
