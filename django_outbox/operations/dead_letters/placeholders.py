"""Find the aggregates that placeholders block. See deliveries/placeholders.py."""

from __future__ import annotations

from contextlib import suppress
from uuid import UUID

from django.db.models import OuterRef, QuerySet, Subquery

from django_outbox.databases.rows import chunks
from django_outbox.deliveries import placeholders
from django_outbox.exceptions import MalformedMessage
from django_outbox.models import DeadLetterStatus, Delivery, OutboxMessage, StoredDeadLetter
from django_outbox.operations.dead_letters.events import stored_letters
from django_outbox.operations.dead_letters.reading import outline


def aggregates_of(deliveries: QuerySet[Delivery]) -> dict[UUID, str]:
    """Return the aggregate of each dead placeholder among the deliveries, as ``TYPE:ID``.

    A placeholder has only a hash. The name comes from an event that waits for it, or from its dead letter.
    """
    alias = deliveries.db
    waiting = Delivery.objects.blocked().filter(
        destination_id=OuterRef("destination_id"), ordering_key=OuterRef("ordering_key")
    )
    rows = deliveries.filter(placeholders.IS_DEAD).annotate(
        later=Subquery(waiting.values("message_id")[:1])
    )
    later: dict[UUID, UUID] = dict(rows.values_list("message_id", "later"))
    names: dict[UUID, str] = {}
    for ids in chunks([each for each in later.values() if each]):
        events = OutboxMessage.objects.using(alias).filter(message_id__in=ids)
        for message_id, *parts in events.values_list(
            "message_id", "aggregate_type", "aggregate_id"
        ):
            names[message_id] = ":".join(parts)
    found = {own: names[other] for own, other in later.items() if other in names}
    if unnamed := later.keys() - found.keys():
        letters = StoredDeadLetter.objects.using(alias).filter(status=DeadLetterStatus.DEAD)
        pairs = letters.values_list("id", "message_id")
        wanted = (letters.filter(pk=pk) for pk, it in pairs if placeholders.id_for(it) in unnamed)
        for row, _, letter in stored_letters((row for each in wanted for row in each), unread=[]):
            with suppress(MalformedMessage, ValueError, RecursionError):
                event = outline(letter)
                name = f"{event.aggregate_type}:{event.aggregate_id}"
                found[placeholders.id_for(row.message_id)] = name
    return found
