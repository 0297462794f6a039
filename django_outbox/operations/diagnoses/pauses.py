"""Report active pauses, and detect processes that ignore them."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from django.utils.translation import gettext as _

from django_outbox.foundation.logs.names import shown_name
from django_outbox.foundation.logs.times import in_one_unit, with_zone
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.models import PauseKind
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.monitoring.flow import QUEUE
from django_outbox.operations.monitoring.stats import PauseSeen, Stats
from django_outbox.operations.pauses.targets import still_arriving

#: After this time, every worker that obeys a pause has left its queue, unless its handler is still running.
_GRACE: Final = timedelta(seconds=30)


def paused(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each pause. This is information, and never fails a health check."""
    summaries: dict[str, str] = {
        PauseKind.TOPIC: _("The topic '%(name)s' has been paused for %(time)s."),
        PauseKind.CONSUMER: _("The consumer '%(name)s' has been paused for %(time)s."),
        PauseKind.QUEUE: _("The queue '%(name)s' has been paused for %(time)s."),
    }
    for each in (it for it in stats.pauses if not it.problem):
        words = {"name": each.name, "time": in_one_unit(stats.taken_at - each.paused_at)}
        advice = _("Its messages wait until somebody resumes it. None are lost.")
        if each.ends_at is not None:
            advice = _("Its messages wait until %s. None are lost.") % with_zone(each.ends_at)
        summary = summaries.get(each.kind, summaries[PauseKind.TOPIC]) % words
        if (each.kind, each.name) == (PauseKind.CONSUMER, DURABLE_CONSUMER):
            summary = _("All durable tasks have been paused for %(time)s.") % words
        elif each.kind == PauseKind.TOPIC and (task := task_of(each.name)):
            summary = _("The task '%(name)s' has been paused for %(time)s.") % {
                **words,
                "name": task,
            }
        if warning := still_arriving(each.kind, each.name, stats.consumers):
            advice += f" {warning}"
        yield Diagnosis("paused", Level.INFO, each.name, summary, advice, _button(), each.note)


def pause_ignored(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the running processes that do not obey a pause."""
    for seen in stats.pauses:
        if seen.problem:
            summary = _("'%s' does not obey its pause.") % shown_name(seen.name)
            yield Diagnosis(
                "pause_ignored", Level.WARNING, seen.name, summary, seen.problem, _button()
            )
    for row in stats.flow:
        pause = stats.pause_of(row.kind, row.name) if row.kind == QUEUE else None
        if pause and not pause.problem and _is_consumed_anyway(stats, row.name, pause):
            yield ignored_on_queue(row.name)


def ignored_on_queue(queue: str) -> Diagnosis:
    """Return the warning that a process goes on consuming a paused queue."""
    summary = _("A process that ignores pauses is consuming the queue '%s'.")
    advice = _("It is a Celery worker or another service. Stop it.")
    return Diagnosis("pause_ignored", Level.WARNING, queue, summary % queue, advice, _button())


def _is_consumed_anyway(stats: Stats, queue: str, pause: PauseSeen) -> bool:
    running = [each for each in stats.consumers if each.is_alive]
    reports = [report for each in running for report in each.reports if report.queue == queue]
    if any(each.transport == "celery" for each in reports):
        return True
    row = next(each for each in stats.flow if (each.kind, each.name) == (QUEUE, queue))
    # Only RabbitMQ counts a queue's consumers itself. Other services send no heartbeat.
    if not (row.transport == "rabbitmq" and row.backlog is not None and row.attached):
        return False
    is_settled = stats.taken_at - pause.paused_at > _GRACE
    return not reports or (is_settled and not any(each.running_for for each in reports))


def _button() -> Button:
    return Button(_("View the pauses"), "django_outbox.pause")
