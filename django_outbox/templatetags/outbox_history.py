"""The template tag that shows the history's charts on the outbox's admin pages."""

from __future__ import annotations

from typing import Any

from django import template

register = template.Library()


@register.inclusion_tag("admin/django_outbox/history.html")
def outbox_history(kind: str = "total", name: str = "") -> dict[str, Any]:
    """Show the charts of the totals, or those of one ``consumer``, ``task`` or ``queue``."""
    # Django imports this module in every project that renders templates, so keep it light.
    from django_outbox.history.figures import Series
    from django_outbox.operations.monitoring.charts import history_of

    return {"periods": history_of(Series(kind, name))}
