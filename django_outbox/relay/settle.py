"""Write the settlements of a batch back, fenced, and send their signals.

A settle that does not reach the database is repeated until the lease is over, or the relay may wait no
longer; then the rows are somebody else's, and each may be published once more under the same message id.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from datetime import timedelta
from time import monotonic

from django.db import Error as DatabaseError

from django_outbox import signals
from django_outbox.batches import (
    Batch,
    Claimed,
    Dead,
    Expired,
    Published,
    Released,
    Retry,
    Settlement,
)
from django_outbox.databases import Database
from django_outbox.databases.claims import ALONE
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.connecting import temporary_connection
from django_outbox.databases.errors import is_transient
from django_outbox.models import OutboxMessage
from django_outbox.policies import RetryPolicy, retry_delay

logger = logging.getLogger(__name__)

#: Between two tries at a database that is away.
DATABASE_BACKOFF = RetryPolicy(base=timedelta(seconds=0.2), cap=timedelta(seconds=5))


@dataclass(slots=True)
class Totals:
    """Message counts by settlement, for a turn, a drain, or a relay's lifetime."""

    claimed: int = 0
    published: int = 0
    retried: int = 0
    dead: int = 0
    expired: int = 0
    released: int = 0
    lost: int = 0

    def add(self, other: Totals) -> None:
        """Count the other's messages in."""
        for each in fields(self):
            setattr(self, each.name, getattr(self, each.name) + getattr(other, each.name))

    def since(self, earlier: Totals) -> Totals:
        """What was added to an earlier state of these sums."""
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
        """Whether no attempt failed."""
        return not (self.retried or self.dead or self.lost)


def settle(
    database: Database,
    batch: Batch,
    settlements: Mapping[int, Settlement],
    *,
    delete_published: bool,
    pause: Callable[[float], bool],
) -> Totals:
    """Settle the batch and report it; returns the counts of what was applied.

    ``pause`` sleeps between two tries at a database that is away. False: try no more.
    """
    lost = _write(database, batch, settlements, delete_published, pause)
    applied = [
        (each, settlements[each.row_id]) for each in batch.claimed if each.row_id not in lost
    ]
    _report(applied, [each for each in batch.claimed if each.row_id in lost])
    return _count(applied, len(lost))


def _write(
    database: Database,
    batch: Batch,
    settlements: Mapping[int, Settlement],
    delete_published: bool,
    pause: Callable[[float], bool],
) -> set[int]:
    attempt = 0
    while True:
        try:
            return database.settle(batch.token, settlements, delete_published=delete_published)
        except DatabaseError as error:
            if not is_transient(error):
                raise
            database.connection.close()
            reason = type(error.__cause__ or error).__name__
        attempt += 1
        if attempt == 1:
            logger.warning(
                "The database does not let a batch be settled (%s); trying again.",
                reason,
                extra={"event": "settle_repeated", "database": database.alias},
            )
        if monotonic() >= batch.lease_end or not pause(
            retry_delay(attempt, DATABASE_BACKOFF).total_seconds()
        ):
            logger.error(
                "%d messages could not be settled (%s). They will be published again.",
                len(settlements),
                reason,
                extra={"event": "settle_failed", "count": len(settlements)},
            )
            return set(settlements)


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


def _report(applied: list[tuple[Claimed, Settlement]], lost: list[Claimed]) -> None:
    published = [each.message for each, settlement in applied if isinstance(settlement, Published)]
    if published:
        signals.send_message_published(published)
    failed = [(each, settlement) for each, settlement in applied if isinstance(settlement, Retry)]
    if failed:
        signals.send_message_failed(failed)
    dead = [(each, settlement) for each, settlement in applied if isinstance(settlement, Dead)]
    if dead:
        signals.send_message_dead(dead)
    if lost:
        signals.send_lease_lost([each.message for each in lost])


def begin_alone(database: Database, batch: Batch, suspect: Claimed) -> Batch | None:
    """Record that a suspect row is about to be published alone, so that another crash counts against it.

    Returns a batch of only this row, or None if its lease is lost.
    """
    rows = OutboxMessage.objects.using(database.alias)

    def record() -> int:
        with database.transaction():
            held = rows.filter(id=suspect.row_id, lease_token=batch.token)
            return held.update(attempts=suspect.attempts, last_error=ALONE)

    if not database.retrying(record):
        return None
    return replace(batch, claimed=(replace(suspect, uncounted=0),))


def prolong_lease(database: Database, batch: Batch, waiting: Set[int]) -> Batch:
    """Have the lease end a whole lease from now, and release the rows that wait. For a thread of its own.

    Returns what is left of the batch: all of it while the database is away. The next call comes before the
    lease is over.
    """
    released = {each.row_id: Released() for each in batch.claimed if each.row_id in waiting}
    kept = tuple(each for each in batch.claimed if each.row_id not in waiting)
    rows = OutboxMessage.objects.using(database.alias).filter(lease_token=batch.token)
    now = monotonic()
    with suppress(DatabaseError), temporary_connection(database.alias):
        database.notice_lost_server()
        with database.transaction():
            rows.filter(id__in=[each.row_id for each in kept]).update(
                lease_expires_at=DatabaseNow() + batch.lease
            )
        database.settle(batch.token, released)
        return replace(batch, claimed=kept, prolonged=now)
    return batch
