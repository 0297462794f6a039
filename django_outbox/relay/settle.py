"""Decide the outcomes of a batch, record them in the database, and send the corresponding signals.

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
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING

from django.db import Error as DatabaseError

from django_outbox import signals
from django_outbox.conf import OutboxSettings
from django_outbox.consumers.history.figures import RELAYS
from django_outbox.consumers.history.recorder import count_attempts
from django_outbox.databases import Database, lifecycle
from django_outbox.databases.connecting import temporary_connection
from django_outbox.databases.errors import is_transient
from django_outbox.deliveries.destinations import uses_deliveries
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
from django_outbox.messages.policies import RetryPolicy, UnroutablePolicy, retry_delay
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.publishers.base import Publisher, creates_deliveries, own_retry_policies
from django_outbox.relay import policy

if TYPE_CHECKING:
    from django_outbox.relay.breakers import Breakers
    from django_outbox.relay.claim import MessageClaimer
    from django_outbox.relay.forwarding import Forwarder
    from django_outbox.relay.publish import InFlightBatch, InFlightBatches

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


class BatchSettler:
    """Settles the batches of one relay, and passes what their receipts show on to its other parts."""

    def __init__(
        self,
        database: Database,
        settings: OutboxSettings,
        publishers: Mapping[str, Publisher],
        breakers: Breakers,
        claimer: MessageClaimer,
        forwarder: Forwarder,
    ) -> None:
        self._database = database
        self._settings = settings
        self._publishers = publishers
        self._breakers = breakers
        self._claimer = claimer
        self._forwarder = forwarder
        self._expects_deliveries = uses_deliveries(settings)
        self._unroutable = UnroutablePolicy(settings.unroutable_timeout, settings.breaker_cap)
        self.postponed: policy.Postponements | None = None
        """Tracks postponed messages during ``Relay.drain()``. It is None at other times."""

    def settle(
        self, part: InFlightBatch, in_flight: InFlightBatches, pause: Callable[[float], bool]
    ) -> Totals:
        """Turn the receipts of one publisher's batch into outcomes, store them, and return the counts.

        If the database is down, ``pause`` is called to sleep between attempts.
        """
        if part.publisher is not None:
            self._breakers.record(part.publisher, part.receipts.values(), part.batch.started)
        outcomes = self._decide(part)
        if self._forwarder.holds(part.batch):
            totals = self._forwarder.settle(part, outcomes, pause)
        else:
            totals = self._settle_messages(part, outcomes, in_flight, pause)
        self._forwarder.look_again()
        count_attempts(RELAYS, handled=totals.published, failed=totals.retried + totals.dead)
        # These rows left the batch earlier, because its publisher was slow.
        totals.claimed += part.released
        totals.released += part.released
        if self.postponed is not None:
            self.postponed.record(part.receipts)
        return totals

    def _decide(self, part: InFlightBatch) -> dict[int, Settlement]:
        claimed = part.batch.claimed
        retry = self._settings.retry
        publisher = self._publishers.get(part.publisher or "")
        own_policies = own_retry_policies(publisher, (row.message for row in claimed), retry)
        return policy.settlements(
            claimed, part.receipts, retry, self._unroutable, own_policies=own_policies
        )

    def _settle_messages(
        self,
        part: InFlightBatch,
        outcomes: Mapping[int, Settlement],
        in_flight: InFlightBatches,
        pause: Callable[[float], bool],
    ) -> Totals:
        batch = part.batch
        if part.publisher is not None:
            receipts = part.receipts.values()
            self._claimer.batch_size.record(part.publisher, receipts, batch.started, monotonic())
        totals = settle(
            self._database,
            batch,
            outcomes,
            delete_published=self._deletes_published(part),
            pause=pause,
            before=partial(in_flight.confirm_deliveries, part),
        )
        self._claimer.note_settled(batch.claimed, outcomes)
        self._forwarder.expect(part.publisher)
        return totals

    def _deletes_published(self, part: InFlightBatch) -> bool:
        """Return whether to delete the batch's messages as soon as they are published.

        That is the case if ``RETENTION["published"]`` is zero and no delivery needs the messages.
        """
        if self._settings.retention.published != timedelta(0):
            return False
        if creates_deliveries(self._publishers.get(part.publisher or "")):
            return False
        if not self._expects_deliveries:
            return True
        # A message that is published again may have deliveries from the time of an earlier route.
        ids = [row.message.id for row in part.batch.claimed]
        deliveries = Delivery.objects.using(self._database.alias)
        try:
            return not deliveries.filter(message_id__in=ids).exists()
        except DatabaseError:
            return False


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
            reason = type(error.__cause__ or error).__name__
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
                "%d messages could not be settled (%s). They will be published again.",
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
    released = {row.row_id: Released() for row in batch.claimed if row.row_id in waiting}
    kept = tuple(row for row in batch.claimed if row.row_id not in waiting)
    rows = OutboxMessage.objects.using(database.alias).filter(id__in=[row.row_id for row in kept])
    now = monotonic()
    with suppress(DatabaseError), temporary_connection(database.alias):
        database.notice_lost_server()
        with database.transaction():
            lifecycle.extend_lease(rows, batch.token, batch.lease)
        database.settle(batch.token, released)
        return replace(batch, claimed=kept, prolonged=now)
    return batch
