"""Read the dead letters that a queue already has in the table when a worker begins to store its events.

They have no placeholders if the queue was read in another way, or if their route let later events pass
at that time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from uuid import UUID

from django_outbox.deliveries.receiving import Arrival
from django_outbox.encryption.exceptions import EncryptionError, provider_outage
from django_outbox.models import DeadLetterStatus, StoredDeadLetter
from django_outbox.operations.dead_letters.content import raw_in
from django_outbox.transports.dead_letters import RawLetter


def earlier_letters(alias: str, queue: str) -> dict[int, UUID]:
    """Return the message ids of the queue's dead letters by their primary keys, oldest first."""
    rows = StoredDeadLetter.objects.using(alias).filter(
        status=DeadLetterStatus.DEAD, original_queue=queue
    )
    return dict(rows.order_by("id").values_list("id", "message_id"))


def outlines_of(
    letters: Mapping[int, UUID], alias: str, read: Callable[[RawLetter], Arrival | None]
) -> Iterator[tuple[Arrival, UUID]]:
    """Yield the event and the id of each of these dead letters that is still dead and shows an aggregate."""
    __traceback_hide__ = True
    dead = StoredDeadLetter.objects.using(alias).filter(status=DeadLetterStatus.DEAD)
    for pk in letters:  # One at a time, because they may have been refused for their size.
        row = dead.filter(pk=pk).first()
        if row is None:
            continue
        try:
            outline = read(raw_in(row))
        except (EncryptionError, ValueError) as error:
            if provider_outage(error):
                raise
            continue  # Its key is gone, or it has come in another way.
        if outline:
            yield outline, row.message_id
