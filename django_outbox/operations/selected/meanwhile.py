"""Find what has happened to counted messages since their preview was shown.

Workers and other operators carry on while somebody reads a confirmation page.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime
from uuid import UUID

from django.db import connections
from django.db.models import Q

from django_outbox.databases.clock import DatabaseNow, as_parameter
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import (
    AuditedMessage,
    Delivery,
    DestinationKind,
    OutboxMessageQuerySet,
    Status,
)
from django_outbox.operations.messages.selection import every_message
from django_outbox.operations.selected.audience import Audience


def discarded_since(shown_at: datetime, rows: OutboxMessageQuerySet) -> list[int]:
    """Return the primary keys of the messages in one chunk that have been discarded anywhere since."""
    at = as_parameter(shown_at, connections[rows.db])
    keys = dict(rows.values_list("message_id", "id"))
    found: set[UUID] = set()
    if has_table(AuditedMessage, rows.db):
        changes = AuditedMessage.objects.using(rows.db).filter(message_id__in=list(keys))
        discards = changes.filter(change="discard", changed_at__gt=at)
        found.update(discards.values_list("message_id", flat=True))
    if has_deliveries(rows.db):
        own = Delivery.objects.using(rows.db).filter(message_id__in=list(keys))
        ended = own.filter(is_newer_discard(shown_at, rows.db))
        found.update(ended.values_list("message_id", flat=True))
    return [keys[each] for each in found]


def is_newer_discard(shown_at: datetime, using: str) -> Q:
    """Return a filter for the deliveries that have been discarded since this time."""
    at = as_parameter(shown_at, connections[using])
    return Q(status=Status.DISCARDED, finished_at__gt=at)


def missed_messages(
    shown_at: datetime, counted: Sequence[int], spared: Collection[str] | None
) -> Audience:
    """Return who gets the counted messages of a finished discard, although its preview denied it.

    ``spared`` has the deliveries that the preview left out, as ``MESSAGE-DESTINATION``, if they are known.
    """
    missed = Audience()
    using = every_message().db
    at = as_parameter(shown_at, connections[using])
    has_left = Q(status=Status.PUBLISHED, published_at__gt=at)
    is_leaving = Q(status=Status.PENDING, lease_expires_at__gt=DatabaseNow())
    for ids in chunks(counted):
        messages = every_message().filter(id__in=ids)
        sent = messages.filter(has_left | is_leaving)
        missed.add_sent(sent)
        if not has_deliveries(using):
            continue
        keys = dict(messages.values_list("message_id", "id"))
        was_promised = Q(message_id__in=list(sent.values_list("message_id", flat=True)))
        if spared is not None:
            was_promised |= Q(destination__kind__in=DestinationKind.values)
        rows = Delivery.objects.using(using).filter(message_id__in=list(keys))
        found = rows.filter(was_promised, _runs_after(shown_at, using))
        unspared = [
            pk
            for pk, message_id, place in found.values_list("id", "message_id", "destination_id")
            if f"{keys[message_id]}-{place}" not in (spared or ())
        ]
        missed.add_unchanged(rows.filter(id__in=unspared))
    return missed


def missed_deliveries(shown_at: datetime, counted: Sequence[int]) -> Audience:
    """Return the same as ``missed_messages()`` for a discard that has counted deliveries."""
    missed = Audience()
    rows = Delivery.objects.using(every_message().db)
    for ids in chunks(counted):
        missed.add_unchanged(rows.filter(_runs_after(shown_at, rows.db), id__in=ids))
    return missed


def _runs_after(shown_at: datetime, using: str) -> Q:
    """Return a filter for the deliveries that have succeeded since this time, or still can."""
    at = as_parameter(shown_at, connections[using])
    is_open = Q(status__in=(Status.PENDING, Status.BLOCKED))
    return is_open | Q(status=Status.DONE, finished_at__gt=at)
