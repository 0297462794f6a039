"""Report the consumers and tasks that wait for a service."""

from __future__ import annotations

from collections.abc import Iterator

from django.utils.translation import gettext as _

from django_outbox.causes import Cause
from django_outbox.foundation.logs.times import in_words, with_zone
from django_outbox.operations.advice import advice_for
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
from django_outbox.operations.diagnoses.deliveries import continuing_command
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import TASK


def service_down(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each outage of a consumer that is not paused. A wait above ``limits.age`` is an error."""
    for each in stats.outages:
        task = each.name if each.kind == TASK else ""
        consumer, command = continuing_command(stats, each.kind, each.name)
        waited = stats.taken_at - each.since
        if stats.pause_of(CONSUMER, consumer):
            continue
        level = Level.WARNING if each.holds_back or waited > limits.lag else Level.INFO
        summary = _("'%(name)s' has waited for %(time)s for a service that seems to be down.")
        details = _("It has raised %(error)s since %(since)s.")
        advice, button = advice_for(Cause.SERVICE_DOWN), None
        if not each.holds_back:
            advice += " " + _(
                "If the service works, the waiting message may cause the error itself."
            )
        if each.id is not None:
            button = Button(_("Try now"), view="try_now", args=(each.id,))
            advice += " " + _("To try now, run %s.") % command
        yield Diagnosis(
            "service_down",
            Level.ERROR if waited > limits.age else level,
            consumer,
            summary % {"name": each.name, "time": in_words(waited)},
            advice,
            button,
            details % {"error": each.error, "since": with_zone(each.since)},
            consumer=consumer,
            task=task,
        )
