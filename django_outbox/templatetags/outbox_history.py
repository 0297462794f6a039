"""The template tag that shows the history's charts on the outbox's admin pages."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django import template

if TYPE_CHECKING:
    from datetime import datetime, timedelta

    from django_outbox.operations.monitoring.figures import Count

register = template.Library()


@register.inclusion_tag("admin/django_outbox/history.html")
def outbox_history(
    kind: str = "total",
    name: str = "",
    due: Count | None = None,
    wait: timedelta | None = None,
    at: datetime | None = None,
) -> dict[str, Any]:
    """Show the charts of the totals, or those of one ``consumer``, ``task`` or ``queue``.

    ``due`` and ``wait`` are the current figures, which nobody records while no process is running.
    ``at`` is the database's time, if the page has already read it.
    """
    # Django imports this module in every project that renders templates, so keep it light.
    from django_outbox.consumers.history.figures import Figures, Series
    from django_outbox.operations.monitoring.charts import history_of

    now = Figures(wait=round(wait.total_seconds()) if wait else None)
    if due:
        now = now._replace(backlog=due.counted, is_lower_bound=due.is_estimate)
    return {"periods": history_of(Series(kind, name), now, at)}
