"""Select the messages of a replay by the time at which they were enqueued or sent.

An operator who repairs a loss knows only when it began. But a message that was delayed, paused,
requeued or replayed may have been enqueued much earlier.
"""

from __future__ import annotations

from datetime import datetime

from django.db import connections
from django.db.models import OuterRef, Q

from django_outbox.databases import outbox_alias
from django_outbox.databases.bounded import has_none
from django_outbox.databases.clock import as_parameter
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import AuditedMessage, Delivery, DestinationKind
from django_outbox.operations.audit_trail import REDELIVERED, REQUEUES


def enqueued_or_sent(
    since: datetime, until: datetime | None, *, to: str = "", is_forced: bool = False
) -> Q:
    """Return a filter for the outbox messages that were enqueued or sent in this period.

    :param to: The only consumer or queue of the replay. What went to another one alone does not count.
    :param is_forced: Whether the replay repeats effects. An earlier replay then does not count,
        because the consumer's inbox has probably skipped it.
    """
    using = outbox_alias()
    start = as_parameter(since, connections[using])
    end = until and as_parameter(until, connections[using])

    def before_end(column: str) -> Q:
        return Q((f"{column}__lt", end)) if end else Q()

    def within(column: str) -> Q:
        return Q((f"{column}__gte", start)) & before_end(column)

    sent = within("published_at")
    if has_deliveries(using):
        # With several publishers, an event counts as published before its deliveries are sent.
        own = Delivery.objects.done().filter(message_id=OuterRef("message_id"))
        own = own.filter(within("finished_at"), destination__kind=DestinationKind.PUBLISHER)
        sent |= ~has_none(own)
    if is_forced:
        sent &= Q(replayed_at=None)
    else:  # A replay has overwritten the earlier times.
        sent |= Q(replayed_at__gte=start) & before_end("created_at")
    if has_table(AuditedMessage, using):
        changes = AuditedMessage.objects.filter(
            within("changed_at"), message_id=OuterRef("message_id")
        )
        if is_forced:
            changes = changes.filter(change__in=REQUEUES, place=to)
        elif to:
            changes = changes.filter(Q(change__in=REQUEUES) | Q(place=to))
        sent |= ~has_none(changes.exclude(change__in=("discard", REDELIVERED)))
    return within("created_at") | sent
