"""Find received events by the id that their sender gave them.

The column ``event_id`` has no index. But the indexed ``message_id`` can be derived from it and the source.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from uuid import UUID

from django_outbox.messages import event_identity
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessageQuerySet

#: The number of latest messages that are read, and the maximum number of sources among them.
_RECENT: Final = 100_000
_SOURCES: Final = 100


def recently_received(among: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
    """Return the received events among the latest messages."""
    last = among.order_by("-pk").values_list("pk", flat=True).first() or 0
    return among.filter(kind=Kind.RECEIVED, pk__gt=last - _RECENT).order_by()


def identities_of(event_ids: Iterable[str], recent: OutboxMessageQuerySet) -> set[UUID]:
    """Return the ids that handlers would see for these ids from any source of the ``recent`` events."""
    sources = list(recent.values_list("source", flat=True).distinct()[:_SOURCES])
    return {event_identity(source or "", each) for each in event_ids for source in sources}


def with_event_id(among: OutboxMessageQuerySet, text: str, most: int) -> set[int]:
    """Return the primary keys of received events to which their sender gave this id.

    Each of its two queries returns at most ``most``. The old events of a source without recent ones are missed.
    """
    __traceback_hide__ = True
    recent = recently_received(among)
    derived = among.filter(message_id__in=identities_of([text], recent)).order_by()
    places = (derived, recent.filter(event_id=text))
    return {pk for rows in places for pk in rows.values_list("pk", flat=True)[:most]}
