"""Render the cells that all lists share. Each takes one line, and shows its full value on hover."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_outbox.databases.clock import as_utc
from django_outbox.foundation.logs.text import SHOWN_ERROR_LENGTH, printable, shortened
from django_outbox.foundation.logs.times import in_one_unit, with_zone
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage

_SHORT_ID: Final = 8


def short_ids(ids: Iterable[UUID]) -> dict[UUID, str]:
    """Return a part of each id that differs from the parts of the others.

    That is usually its end, because a version 7 UUID starts with a timestamp. The version 1 UUIDs
    of one host all have the same end.
    """
    texts = {each: str(each) for each in ids}
    for length in range(_SHORT_ID, 36):
        parts = {
            each: text[:length] if each.version == 1 else text[-length:]
            for each, text in texts.items()
        }
        for found in (parts, {each: text[:length] for each, text in texts.items()}):
            if len(set(found.values())) == len(texts):
                return found
    return texts


def id_link(full: UUID, short: str, url: str, *, new_tab: bool = False) -> SafeString:
    """Return a link that shows a short id, and has the full one as its title."""
    html = '<a class="outbox-short-id" href="{0}" title="{1}"{3}>{2}</a>'
    return format_html(html, url, full, short, SafeString(' target="_blank"' * new_tab))


def age(moment: datetime | None, now: datetime, label: object = "") -> str:
    """Return a time such as "5 min ago" or "in 2 h". On hover, ``label`` precedes the exact time."""
    if moment is None:
        return "-"
    ahead = (as_utc(moment) - as_utc(now)).total_seconds()
    time = in_one_unit(timedelta(seconds=ahead))
    return format_html(
        '<time class="outbox-age" datetime="{}" title="{}">{}</time>',
        moment.isoformat(),
        f"{label} {with_zone(moment)}".strip(),
        (_("in %(time)s") if ahead > 0 else _("%(time)s ago")) % {"time": time},
    )


def one_line(text: object) -> SafeString:
    """Return a text, such as an error, that loses its end if its column is too narrow."""
    return format_html('<span class="outbox-line" title="{0}">{0}</span>', _flat(text))


def name(text: str, note: str = "") -> SafeString:
    """Return a task's name or a topic. It loses its start, because dotted names differ at the end."""
    return format_html(
        '<span class="outbox-name" title="{}"><span><bdi>{}</bdi></span> <small>{}</small></span>',
        _flat(f"{text} {note}"),
        text,
        note,
    )


def aggregate_of(message: OutboxMessage | None) -> str:
    """Return the type and id of a message's aggregate, or an empty string if it has none."""
    if message is None or not message.aggregate_id:
        return ""
    return f"{message.aggregate_type} {message.aggregate_id}".strip()


def note_of(message: OutboxMessage | None) -> str:
    """Return what follows a message's name: its aggregate and, if it was received, its source."""
    if message is None or message.kind != Kind.RECEIVED:
        return aggregate_of(message)
    origin = _("from %s") % message.source if message.source else _("received")
    return f"{aggregate_of(message)} {origin}".strip()


def _flat(text: object) -> str:
    return printable(shortened(" ".join(str(text).split()), SHOWN_ERROR_LENGTH))
