"""Decide the outcomes of a batch, record them in the database, and send the corresponding signals.

A row is updated only if the relay still holds its lease. If the database is down, the update is
retried until the lease expires or the shutdown timeout passes. After that, another relay may claim
the rows and publish them again with the same message ids.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from time import monotonic

from django.db import Error as DatabaseError

from django_outbox.conf import OutboxSettings
from django_outbox.consumers.history.figures import RELAYS
from django_outbox.consumers.history.recorder import count_attempts
from django_outbox.databases import Database, lifecycle
from django_outbox.databases.connecting import temporary_connection
from django_outbox.deliveries.destinations import uses_deliveries
from django_outbox.deliveries.unsent import left_out, store_unsent
from django_outbox.messages.batches import (
    Batch,
    Claimed,
    Published,
    Released,
    Settlement,
)
from django_outbox.messages.policies import UnroutablePolicy
from django_outbox.messages.routing import MAIL
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.producer.erased_mail import clear_ended
from django_outbox.publishers.base import Publisher, creates_deliveries, own_retry_policies
from django_outbox.relay import policy
from django_outbox.relay.breakers import Breakers
from django_outbox.relay.claim import MessageClaimer
from django_outbox.relay.forwarding import Forwarder
from django_outbox.relay.numbering import confirm_numbers
from django_outbox.relay.outcomes import Totals, report, write_through_outage
from django_outbox.relay.publish import InFlightBatch, InFlightBatches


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
        if part.numbers:
            write_through_outage(self._database, part.batch, partial(self.confirm, part), pause)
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

    def hold(
        self, batch: Batch, held: Mapping[int, Settlement], pause: Callable[[float], bool]
    ) -> Totals:
        """Give back the rows in ``held``. Nothing was tried, so no failure is reported."""
        batch = replace(batch, claimed=tuple(row for row in batch.claimed if row.row_id in held))
        write = partial(self._database.settle, batch.token, held)
        write_through_outage(self._database, batch, write, pause)
        self._claimer.note_settled(batch.claimed, held)
        return Totals(claimed=len(held), released=len(held))

    def confirm(self, part: InFlightBatch) -> set[int]:
        """Record which of the batch's numbers are confirmed, and return no lost rows."""
        confirm_numbers(self._database, part.numbers, part.receipts.values())
        part.numbers = {}
        return set()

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
        unsent = left_out(
            row for row in batch.claimed if isinstance(outcomes[row.row_id], Published)
        )

        def before() -> None:
            in_flight.confirm_deliveries(part)
            if unsent:
                store_unsent(self._database, unsent)

        totals = settle(
            self._database,
            batch,
            outcomes,
            delete_published=not unsent and self._deletes_published(part),
            pause=pause,
            before=before,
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

    lost = write_through_outage(database, batch, write, pause)
    if mails := [row.row_id for row in batch.claimed if row.message.topic.startswith(f"{MAIL}.")]:
        rows = OutboxMessage.objects.using(database.alias).filter(pk__in=mails)
        with suppress(DatabaseError):  # The outcomes are stored, and must be reported.
            database.retrying(partial(clear_ended, rows))
    return report(batch, settlements, lost)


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
