"""Template filters that format numbers and times on the outbox's admin pages.

Django imports this module in every project that renders templates, so it must work without
``django.contrib.admin`` installed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django import template
from django.utils import formats

from django_outbox.times import as_element

if TYPE_CHECKING:
    from django_outbox.operations.stats import Count

register = template.Library()
register.filter("outbox_time", as_element)


@register.filter
def outbox_number(number: float) -> str:
    """Round a number and format it with thousands separators, regardless of the settings."""
    return formats.number_format(round(number), force_grouping=True)


@register.filter
def outbox_count(count: Count) -> str:
    """Format a count, with a plus sign (``10,000+``) if counting stopped at the limit."""
    return f"{outbox_number(count.counted)}{'+' if count.is_estimate else ''}"
