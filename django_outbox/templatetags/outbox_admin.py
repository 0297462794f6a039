"""Template filters that format numbers and times on the outbox's admin pages.

Django imports this module in every project that renders templates, so it must work without
``django.contrib.admin`` installed.
"""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import django
from django import template
from django.utils import formats
from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_outbox.conf import outbox_settings
from django_outbox.databases import current_outbox, outbox_alias
from django_outbox.databases.outboxes import has_tables_of, listed_aliases
from django_outbox.foundation.logs.names import shown_name
from django_outbox.foundation.logs.times import as_element, in_one_unit, in_words

if TYPE_CHECKING:
    from django_outbox.admin.steps import Figure
    from django_outbox.operations.monitoring.figures import Count

#: The path of a page: the part up to the model, and the part after the database.
_PAGE = re.compile(r"(.*?/django_outbox\w*/\w+/|)(?:in/[^/]+/)?(.*)", re.DOTALL)

register = template.Library()
register.filter("outbox_time", as_element)
register.filter("outbox_duration", in_words)


@register.filter
def outbox_number(number: float) -> str:
    """Round a number and add thousands separators, even if ``USE_THOUSAND_SEPARATOR`` is off."""
    return formats.number_format(round(number), force_grouping=True)


@register.filter
def outbox_name(names: str | list[str]) -> str:
    """Return the name of a consumer, or a list of such names, for people to read."""
    return ", ".join(map(shown_name, [names] if isinstance(names, str) else names))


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
        return in_one_unit(value)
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
def outbox_age(moment: datetime | None, now: datetime) -> Any:
    """Format a timestamp for a list's row."""
    from django_outbox.admin import rows

    return rows.age(moment, now)


@register.filter
def outbox_line(text: object) -> Any:
    """Format a text for a list's row."""
    from django_outbox.admin import rows

    return rows.one_line(text)


@register.filter
def outbox_dotted(text: str) -> Any:
    """Format a dotted name for a list's row."""
    from django_outbox.admin import rows

    return rows.name(text)


@register.simple_tag(takes_context=True)
def outbox_media(context: Any, media: Any) -> Any:
    """Render scripts or styles with the request's CSP nonce, as the admin does from Django 6.1."""
    nonce = context.get("csp_nonce")
    if not media or nonce is None or django.VERSION < (6, 1):
        return media
    return media.render(attrs={"nonce": nonce})


@register.inclusion_tag("admin/django_outbox/databases.html", takes_context=True)
def outbox_databases(context: Any) -> dict[str, Any]:
    """Show which of several outboxes the page is about, with links to the others."""
    aliases, request = outbox_settings().databases, context.get("request")
    is_served = current_outbox() is not None
    if not (aliases and request and (is_served or listed_aliases())):
        return {}
    # A page about one row has no counterpart in another database, so the links lead to a list.
    start, rest = _PAGE.fullmatch(request.path).groups()  # type: ignore[union-attr]  # It matches any path.
    rest = rest if re.fullmatch(r"[a-z_-]+/", rest) and request.method == "GET" else ""
    app_label = getattr(context.get("opts"), "app_label", "")
    aliases = tuple(alias for alias in aliases if has_tables_of(app_label, alias))
    links = [(alias, f"{start}in/{quote(alias, safe='')}/{rest}") for alias in aliases]
    return {"databases": links, "current": context.get("unreachable") or outbox_alias()}
