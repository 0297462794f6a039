"""Record the outcome of a batch in the database and send the corresponding signals.

A row is updated only if the relay still holds its lease. If the database is down, the update is
retried until the lease expires or the shutdown timeout passes. After that, another relay may claim
the rows and publish them again with the same message ids.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from datetime import timedelta
from time import monotonic

from django.db import Error as DatabaseError

from django_outbox import signals
from django_outbox.databases import Database, lifecycle
from django_outbox.databases.connecting import temporary_connection
from django_outbox.databases.errors import is_transient
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.batches import (
    Batch,
    Claimed,
    Dead,
    Expired,
    Published,
    Released,
    Retry,
    Settlement,
)
from django_outbox.messages.policies import RetryPolicy, retry_delay
from django_outbox.models import OutboxMessage

logger = get_logger(__name__)

#: The backoff between attempts to reach a database that is down.
DATABASE_BACKOFF = RetryPolicy(base=timedelta(seconds=0.2), cap=timedelta(seconds=5))


@dataclass(slots=True)
class Totals:
    """The number of messages for each outcome, for one batch, one ``drain()`` or a relay's lifetime.

    ``lost`` counts the messages whose outcome could not be stored while the relay held their lease.
    """

    claimed: int = 0
    published: int = 0
    retried: int = 0
    dead: int = 0
    expired: int = 0
    released: int = 0
    lost: int = 0
    forwarded: int = 0
    """The number of confirmed deliveries on routes that have several publishers.

    A message counts once for each publisher that has confirmed it.
    """

    def add(self, other: Totals) -> None:
        """Add the counts of ``other`` to these counts."""
        for each in fields(self):
            setattr(self, each.name, getattr(self, each.name) + getattr(other, each.name))

    def since(self, earlier: Totals) -> Totals:
        """Return the difference between these counts and an earlier copy of them."""
        return Totals(
            **{
                each.name: getattr(self, each.name) - getattr(earlier, each.name)
                for each in fields(self)
            }
        )

    def __str__(self) -> str:
        counts = ((each.name, getattr(self, each.name)) for each in fields(self))
        return ", ".join(f"{name} {count:,}" for name, count in counts if count) or "nothing"

    @property
    def is_clean(self) -> bool:
        """Return whether no message was retried, marked as dead, or lost its lease."""
        return not (self.retried or self.dead or self.lost)


def settle(
    database: Database,
    batch: Batch,
    settlements: Mapping[int, Settlement],
    *,
    delete_published: bool,
    pause: Callable[[float], bool],
    before: Callable[[], object] = lambda: None,
) -> Totals:
    """Store the outcomes of a batch, send their signals, and return the counts for each outcome.

    ``settlements`` has the outcomes by row id. If ``delete_published`` is true, published rows are
    deleted instead of updated. If the database is down, ``pause`` is called to sleep between
    attempts. It returns False to stop retrying. ``before`` is called at the start of each attempt.
    """

    def write() -> set[int]:
        before()
        return database.settle(batch.token, settlements, delete_published=delete_published)

    return report(batch, settlements, write_through_outage(database, batch, write, pause))


def report(
    batch: Batch,
    settlements: Mapping[int, Settlement],
    lost: Set[int],
    *,
    is_forwarded: bool = False,
) -> Totals:
    """Send the signals for a batch whose outcomes have been stored, and return the counts.

    ``lost`` has the ids of the rows that were not updated, because their lease was lost.
    ``is_forwarded`` says that the rows are deliveries for a route with several publishers. Their
    successes count as ``forwarded`` and send no ``message_published`` signal, because it was
    already sent for their outbox messages.
    """
    applied = [
        (each, settlements[each.row_id]) for each in batch.claimed if each.row_id not in lost
    ]
    _signal(applied, [each for each in batch.claimed if each.row_id in lost], is_forwarded)
    totals = _count(applied, len(lost))
    return replace(totals, published=0, forwarded=totals.published) if is_forwarded else totals


def write_through_outage(
    database: Database, batch: Batch, write: Callable[[], set[int]], pause: Callable[[float], bool]
) -> set[int]:
    """Call ``write`` to store a batch's outcomes, and repeat the call while the database is down.

    Return the ids of the rows that could not be updated. That is every row if the lease expires, or
    if ``pause`` returns False, before the database is back.
    """
    attempt = 0
    while True:
        try:
            return write()
        except DatabaseError as error:
            if not is_transient(error):
                raise
            database.connection.close()
            reason = type(error.__cause__ or error).__name__
        attempt += 1
        if attempt == 1:
            logger.warning(
                "Could not record the outcome of a batch in the database (%s). Trying again.",
                reason,
                extra={"event": "settle_repeated", "database": database.alias},
            )
        if monotonic() >= batch.lease_end or not pause(
            retry_delay(attempt, DATABASE_BACKOFF).total_seconds()
        ):
            logger.error(
                "%d messages could not be settled (%s). They will be published again.",
                len(batch),
                reason,
                extra={"event": "settle_failed", "count": len(batch)},
            )
            return {each.row_id for each in batch.claimed}


def _count(applied: list[tuple[Claimed, Settlement]], lost: int) -> Totals:
    kinds = Counter(type(settlement) for _, settlement in applied)
    return Totals(
        claimed=len(applied) + lost,
        published=kinds[Published],
        retried=kinds[Retry],
        dead=kinds[Dead],
        expired=kinds[Expired],
        released=kinds[Released],
        lost=lost,
    )


def _signal(
    applied: list[tuple[Claimed, Settlement]], lost: list[Claimed], is_forwarded: bool
) -> None:
    published = [each.message for each, settlement in applied if isinstance(settlement, Published)]
    if published and not is_forwarded:
        signals.send_message_published(published)
    failed = [(each, settlement) for each, settlement in applied if isinstance(settlement, Retry)]
    if failed:
        signals.send_message_failed(failed)
    dead = [(each, settlement) for each, settlement in applied if isinstance(settlement, Dead)]
    if dead and is_forwarded:
        signals.send_message_dead(dead, "outbox_dead_letters")
    elif dead:
        signals.send_message_dead(dead)
    if lost:
        signals.send_lease_lost([each.message for each in lost])


def begin_alone(database: Database, batch: Batch, suspect: Claimed) -> Batch | None:
    """Record that a message that may have crashed a relay is about to be published on its own.

    A row is suspect if a relay died or lost its lease while it held the row. If the relay crashes
    again now, the crash counts as an attempt of this row. Recording this for every message would
    find the responsible one at the first crash, but would slow down all others.

    Return a batch that contains only this row, or None if the row's lease was lost.
    """
    rows = OutboxMessage.objects.using(database.alias).filter(id=suspect.row_id)

    def record() -> int:
        with database.transaction():
            return lifecycle.mark_alone(rows, batch.token, suspect.attempts)

    if not database.retrying(record):
        return None
    return replace(batch, claimed=(replace(suspect, uncounted=0),))


def prolong_lease(database: Database, batch: Batch, waiting: Set[int]) -> Batch:
    """Release the rows whose ids are in ``waiting``, and renew the lease of the other rows.

    The released rows were still waiting for a publisher that runs in the relay's own thread. Call
    this from a background thread. Return the batch without the released rows. If the database is
    down, return the batch unchanged; the caller tries again before the lease expires.
    """
    released = {each.row_id: Released() for each in batch.claimed if each.row_id in waiting}
    kept = tuple(each for each in batch.claimed if each.row_id not in waiting)
    rows = OutboxMessage.objects.using(database.alias).filter(id__in=[each.row_id for each in kept])
    now = monotonic()
    with suppress(DatabaseError), temporary_connection(database.alias):
        database.notice_lost_server()
        with database.transaction():
            lifecycle.extend_lease(rows, batch.token, batch.lease)
        database.settle(batch.token, released)
        return replace(batch, claimed=kept, prolonged=now)
    return batch
