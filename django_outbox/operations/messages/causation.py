"""Find the message that caused a message, and the messages that it caused.

The column ``causation_id`` has no index, because that would slow down every insert. The search for
caused messages therefore reads a limited number of likely rows through existing indexes: those
enqueued right after the message, those with its correlation id or aggregate, and pending ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from uuid import UUID

from django_outbox.conf import outbox_settings
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet, Status
from django_outbox.operations.messages.received_ids import identities_of, recently_received
from django_outbox.operations.messages.states import with_state
from django_outbox.operations.messages.story import as_received

#: The maximum number of rows that each query of the search for caused messages reads.
WINDOW = 2_000
#: The maximum number of caused messages that are returned.
MOST = 50


@dataclass(frozen=True, slots=True)
class Caused:
    """The messages whose ``causation_id`` is the id of one message."""

    messages: Sequence[OutboxMessage]
    has_more: bool
    """Whether more than ``MOST`` were found."""
    is_complete: bool
    """Whether every later message in the outbox was inspected."""


def cause_of(message: OutboxMessage, among: OutboxMessageQuerySet) -> OutboxMessage | None:
    """Return the message in ``among`` that this one's ``causation_id`` names, or None."""
    ids = set()
    with suppress(ValueError):
        ids.add(UUID(message.causation_id))
    is_own_id = any(each.version in (4, 7) for each in ids)  # No other id is derived from it.
    if message.causation_id and not is_own_id and outbox_settings().celery.receive_from:
        ids |= identities_of([message.causation_id], recently_received(among))
    found = among.filter(message_id__in=ids)
    return with_state(found).order_by("-pk").first() if ids else None


def caused_by(message: OutboxMessage, among: OutboxMessageQuerySet) -> Caused:
    """Find the messages in ``among`` whose ``causation_id`` is this message's id, up to ``MOST``.

    Only a limited number of rows is read, so some can be missed unless the result's ``is_complete``
    is true.
    """
    own = as_received(message).canonical_event_id
    rows = OutboxMessage.objects.using(among.db).values_list("pk", "causation_id")
    # Most handlers run soon after the message was enqueued.
    read = list(rows.filter(pk__gt=message.pk).order_by("pk")[:WINDOW])
    is_complete = len(read) < WINDOW
    if not is_complete:
        last = read[-1][0]
        # A caused message inherits the correlation id, whose index has the messages that are not pending.
        settled = rows.exclude(status=Status.PENDING).exclude(correlation_id="")
        related = settled.filter(correlation_id=message.correlation_id or own, pk__gt=last)
        pending = rows.filter(status=Status.PENDING)
        read += related.order_by("correlation_id", "pk")[:WINDOW]
        # A reply keeps the aggregate. A whole import may share the correlation id.
        if message.aggregate_id:
            ended = rows.exclude(status=Status.PENDING).exclude(aggregate_id="")
            same = ended.filter(aggregate_id=message.aggregate_id, pk__gt=last)
            read += same.order_by("aggregate_id", "pk")[:WINDOW]
        read += pending.order_by("is_paused", "available_at", "pk")[:WINDOW]
        read += pending.order_by("-is_paused", "-available_at", "-pk")[:WINDOW]
    pks = sorted({pk for pk, cause in read if cause == own})
    found = with_state(among.filter(pk__in=pks[:MOST])).order_by("pk") if pks else ()
    return Caused(list(found), len(pks) > MOST, is_complete)
