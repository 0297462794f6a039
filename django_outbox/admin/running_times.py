"""The page that compares the running times of all tasks and consumers, and the table for one."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.links import Links
from django_outbox.consumers.history.figures import Series
from django_outbox.consumers.history.running_times import RunningTimes
from django_outbox.consumers.history.table import DAY, HOUR
from django_outbox.messages.routing import TASK_CONSUMERS
from django_outbox.operations.monitoring.running_times import running_times

_PERIODS: Final = {HOUR: gettext_lazy("Last hour"), DAY: gettext_lazy("Last 24 hours")}
#: The maximum number of tasks and consumers that are compared.
_SHOWN: Final = 200


def page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """List the tasks and consumers with their running times, the longest call first."""
    links = Links(admin.admin_site, request)
    period = HOUR if request.GET.get("period") == HOUR.name else DAY
    found = running_times(period)
    for name in TASK_CONSUMERS:  # They add up their tasks.
        found.pop(Series("consumer", name), None)
    slowest = sorted(found.items(), key=lambda each: (-each[1].longest, each[0]))[:_SHOWN]
    context = {
        "title": _("Running times"),
        "tabs": [
            (label, links.page("running_times", period=each.name), each is period)
            for each, label in _PERIODS.items()
        ],
        "times": [(series.name, links.consumer(*series), times) for series, times in slowest],
        "has_more": len(found) > _SHOWN,
    }
    return admin.respond(request, "slowest.html", context)


def times_of(kind: str, name: str, now: datetime) -> list[tuple[str, str, RunningTimes]]:
    """Return the rows of the table for one task or consumer: one for each period in which it ran."""
    return [
        (str(label), "", times)
        for period, label in _PERIODS.items()
        for times in running_times(period, Series(kind, name), now).values()
    ]
