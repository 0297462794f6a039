"""Find an event by the id that it has in the other service.

The column ``event_id`` has no index. But the indexed ``message_id`` can be derived from it and the source.
The id that receivers derive from one of our own ids is a hash, so only a scan can find its event.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from time import monotonic
from typing import Final, NamedTuple
from uuid import UUID

from django_outbox.conf import outbox_settings
from django_outbox.messages import event_identity
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessageQuerySet

#: The number of latest messages that are read, and the maximum number of sources among them.
_RECENT: Final = 100_000
_SOURCES: Final = 100
#: The number of messages that one query of a scan reads.
_CHUNK = 20_000


class Scan(NamedTuple):
    """The result of a search with a time limit."""

    pk: int | None
    is_complete: bool


def recently_received(among: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
    """Return the received events among the latest messages."""
    last = among.order_by("-pk").values_list("pk", flat=True).first() or 0
    return among.filter(kind=Kind.RECEIVED, pk__gt=last - _RECENT).order_by()


def identities_of(event_ids: Iterable[str], recent: OutboxMessageQuerySet) -> set[UUID]:
    """Return the ids that handlers would see for these ids from any source of the ``recent`` events."""
    sources = list(recent.values_list("source", flat=True).distinct()[:_SOURCES])
    return {event_identity(source or "", each) for each in event_ids for source in sources}


def known_to_consumers_as(
    among: OutboxMessageQuerySet, ids: Collection[UUID], seconds: float
) -> Scan:
    """Find the message of this project from whose id consumers derive one of ``ids``, newest first."""
    wanted = {each for each in ids if each.version == 5}  # See event_identity().
    source = outbox_settings().source
    until = monotonic() + seconds
    rows = among.order_by("-pk").values_list("pk", "message_id")
    rest = rows
    while wanted:
        chunk = list(rest[:_CHUNK])
        for pk, message_id in chunk:
            is_derived = message_id.version not in (4, 7)
            if is_derived and event_identity(source, str(message_id)) in wanted:
                return Scan(pk, is_complete=True)
        if len(chunk) < _CHUNK:
            break
        if monotonic() >= until:
            return Scan(None, is_complete=False)
        rest = rows.filter(pk__lt=chunk[-1][0])
    return Scan(None, is_complete=True)


def with_event_id(among: OutboxMessageQuerySet, text: str, most: int) -> set[int]:
    """Return the primary keys of received events to which their sender gave this id.

    Each of its two queries returns at most ``most``. The old events of a source without recent ones are missed.
    """
    __traceback_hide__ = True
    recent = recently_received(among)
    derived = among.filter(message_id__in=identities_of([text], recent)).order_by()
    places = (derived, recent.filter(event_id=text))
    return {pk for rows in places for pk in rows.values_list("pk", flat=True)[:most]}
