"""Find the events that a replay's start leaves out, although they were published after it.

The start is compared with the time at which an event was enqueued. But an operator who repairs a loss knows only
when it began, and a delayed, paused, requeued or replayed event may be much older.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from typing import Final, NamedTuple

from django.db import connections
from django.db.models import Count, Min

from django_outbox.consumers.registry import is_registered
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import as_parameter, as_utc
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.foundation.logs.names import shown_name
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages.routing import DURABLE_CONSUMER, EVENT_KINDS
from django_outbox.models import AuditEntry, AuditOutcome, Delivery, DestinationKind
from django_outbox.operations.audit import entries
from django_outbox.operations.messages.selection import Selection

#: Precedes the consumer's name in the audit log's entry of a replay. It is stored, so it must not change.
ONLY_TO: Final = ", only to "


class PublishedLater(NamedTuple):
    """The number of such events, and when the first of them was enqueued."""

    number: int
    enqueued_since: datetime


def published_later(selection: Selection) -> PublishedLater | None:
    """Return the events that only ``since`` excludes, and that reached a publisher at or after it."""
    if selection.since is None:
        return None
    earlier = replace(selection, since=None, until=selection.since)
    events = earlier.messages().filter(kind__in=EVENT_KINDS).order_by()
    since = as_parameter(selection.since, connections[events.db])
    groups = [events.filter(published_at__gte=since)]
    if has_deliveries(events.db):
        # With several publishers, an event counts as published before its deliveries are sent.
        sent = Delivery.objects.using(events.db).done()
        sent = sent.filter(destination__kind=DestinationKind.PUBLISHER, finished_at__gte=since)
        groups.append(
            events.filter(published_at__lt=since, message_id__in=sent.values("message_id"))
        )
    totals = [each.aggregate(number=Count("pk"), first=Min("created_at")) for each in groups]
    times = [as_utc(each["first"]) for each in totals if each["number"]]
    if not times:
        return None
    return PublishedLater(sum(each["number"] for each in totals), min(times))


def replays_since(since: datetime, consumer: str = "") -> list[AuditEntry]:
    """Return the replays to one queue or task of another service since that time.

    They change no outbox row, so only the audit log knows of them, and it does not list their events.
    With ``consumer``, return only the replays to it.
    """
    alias = outbox_alias()
    if not has_table(AuditEntry, alias):
        return []
    replays = entries().filter(
        action="messages.replay",
        updated_at__gte=as_parameter(since, connections[alias]),
        selection__contains=ONLY_TO,
    )
    found = []
    for entry in replays.order_by("id"):
        name = entry.selection.rpartition(ONLY_TO)[2].partition(", ")[0]
        is_elsewhere = not is_registered(name) and name != shown_name(DURABLE_CONSUMER)
        may_have_sent = entry.count > 0 or entry.outcome == AuditOutcome.UNFINISHED
        if is_elsewhere and may_have_sent and consumer in ("", name):
            found.append(entry)
    return found
