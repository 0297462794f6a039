"""Count the outcomes of a batch, send their signals, and keep trying to store them during an outage.

Outbox messages (settle.py) and forwarded deliveries (forwarding.py) are both settled with these
functions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, fields, replace
from datetime import timedelta
from time import monotonic

from django.db import Error as DatabaseError

from django_outbox import signals
from django_outbox.databases import Database
from django_outbox.databases.errors import describe_error, is_transient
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

logger = get_logger(
    "django_outbox.relay.settle"
)  # Projects configure their logging with this name.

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
        for name in _COUNTS:
            setattr(self, name, getattr(self, name) + getattr(other, name))

    def since(self, earlier: Totals) -> Totals:
        """Return the difference between these counts and an earlier copy of them."""
        return Totals(**{name: getattr(self, name) - getattr(earlier, name) for name in _COUNTS})

    def __str__(self) -> str:
        counts = {name: getattr(self, name) for name in _COUNTS}
        texts = [f"{name} {count:,}" for name, count in counts.items() if count]
        return ", ".join(texts) or "nothing"

    @property
    def is_clean(self) -> bool:
        """Return whether no message was retried, marked as dead, or lost its lease."""
        return not (self.retried or self.dead or self.lost)


_COUNTS = tuple(field.name for field in fields(Totals))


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
    applied = [(row, settlements[row.row_id]) for row in batch.claimed if row.row_id not in lost]
    lost_rows = [row for row in batch.claimed if row.row_id in lost]
    _signal(applied, lost_rows, is_forwarded)
    totals = _count(applied, len(lost))
    if is_forwarded:
        return replace(totals, published=0, forwarded=totals.published)
    return totals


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
            reason = describe_error(error)
        attempt += 1
        if attempt == 1:
            logger.warning(
                "Could not record the outcome of a batch in the database (%s). Trying again.",
                reason,
                extra={"event": "settle_repeated", "database": database.alias},
            )
        delay = retry_delay(attempt, DATABASE_BACKOFF)
        if monotonic() >= batch.lease_end or not pause(delay.total_seconds()):
            logger.error(
                "%d messages could not be settled (%s). They will be published again, and inboxes skip"
                " the duplicates. Check that the database is reachable and can write.",
                len(batch),
                reason,
                extra={"event": "settle_failed", "count": len(batch)},
            )
            return {row.row_id for row in batch.claimed}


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
    published = [row.message for row, settlement in applied if isinstance(settlement, Published)]
    if published and not is_forwarded:
        signals.send_message_published(published)
    failed = [(row, settlement) for row, settlement in applied if isinstance(settlement, Retry)]
    if failed:
        signals.send_message_failed(failed)
    dead = [(row, settlement) for row, settlement in applied if isinstance(settlement, Dead)]
    if dead and is_forwarded:
        signals.send_message_dead(dead, "outbox_dead_letters")
    elif dead:
        signals.send_message_dead(dead)
    if lost:
        signals.send_lease_lost([row.message for row in lost])
