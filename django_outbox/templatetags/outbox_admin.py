"""Template filters that format numbers and times on the outbox's admin pages.

Django imports this module in every project that renders templates, so it must work without
``django.contrib.admin`` installed.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from django import template
from django.utils import formats
from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_outbox.logs.times import as_element, in_words

if TYPE_CHECKING:
    from django_outbox.admin.steps import Figure
    from django_outbox.operations.monitoring.figures import Count

register = template.Library()
register.filter("outbox_time", as_element)
register.filter("outbox_duration", in_words)


@register.filter
def outbox_number(number: float) -> str:
    """Round a number and add thousands separators, even if ``USE_THOUSAND_SEPARATOR`` is off."""
    return formats.number_format(round(number), force_grouping=True)


@register.filter
def outbox_count(count: Count) -> str:
    """Format a count, with a plus sign (``10,000+``) if counting stopped at the limit."""
    return f"{outbox_number(count.counted)}{'+' if count.is_estimate else ''}"


@register.filter
def outbox_figure(value: Count | timedelta | float | None) -> str:
    """Format a count, a duration or a rate. None is shown as "unknown", never as zero."""
    if value is None:
        return format_html('<span class="outbox-unknown">{}</span>', _("unknown"))
    if isinstance(value, timedelta):
        return in_words(timedelta(seconds=round(value.total_seconds())))
    if isinstance(value, int | float):
        return "<1" if 0 < value < 1 else outbox_number(value)
    return outbox_count(value)


@register.filter
def outbox_link(figure: Figure | str | None) -> str:
    """Format a count as a link to its messages. A figure that does not apply is shown as nothing."""
    if not figure or isinstance(figure, str):
        return ""
    if figure.count is None or not figure.url:
        return outbox_figure(figure.count)
    style = f"outbox-some-{figure.state}" if figure.number else "outbox-zero"
    return format_html(
        '<a href="{}" class="{}">{}</a>', figure.url, style, outbox_count(figure.count)
    )


@register.filter
def outbox_relative(moment: datetime, now: datetime) -> str:
    """Format a timestamp as its distance from ``now``, such as "in 5 min" or "2 h ago"."""
    words = _("in %(time)s") if moment > now else _("%(time)s ago")
    return words % {"time": outbox_figure(moment - now)}
