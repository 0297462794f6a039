"""Claim batches of due messages, and decide when a claim is worthwhile and how much it takes.

The claim itself is one call of ``PauseGate.claim()``, which runs it in the database. The rest of
this module only saves work: it skips claims that would find nothing, and rows that a slow claim has
already scanned.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from math import inf
from time import monotonic

from django_outbox.conf import OutboxSettings, outbox_settings
from django_outbox.consumers.ownership import require_ownership
from django_outbox.databases import Database
from django_outbox.databases.clock import read_clock
from django_outbox.messages.batches import Batch, Claimed, Limits, Settlement
from django_outbox.messages.routing import Ordering, TopicSelection
from django_outbox.models.paused import PauseWatch
from django_outbox.relay.breakers import Breakers
from django_outbox.relay.gate import PauseGate
from django_outbox.relay.overtaking import UrgentMessages, overtaking
from django_outbox.relay.policy import BatchSize, ClaimCursor
from django_outbox.relay.process import Wakeup
from django_outbox.relay.publish import InFlightBatches
from django_outbox.relay.unroutable import UnroutableMessages
from django_outbox.runtime.stop import StopFlag
from django_outbox.tenants import in_served_outbox

#: While all remaining messages wait for earlier messages that are in flight, the relay attempts
#: only one in this many claims, because the others would find nothing.
BLOCKED_CLAIM_INTERVAL = 16
#: During a backlog, the relay looks for more urgent messages once for this many full batches.
URGENT_CLAIM_INTERVAL = 4


def limits_of(settings: OutboxSettings, topics: TopicSelection) -> Limits:
    """Return the batch size, lease and topics for a claim, assuming that all brokers are up."""
    return Limits(
        rows=settings.batch_size,
        bytes=settings.batch_bytes,
        lease=settings.lease,
        topics=topics,
        unordered=settings.routes.topics_by_ordering(Ordering.NONE),
        blocking=settings.routes.topics_blocked_by_dead(),
        # A relay inside a Celery worker may have been given only some of the routes.
        elsewhere=outbox_settings().routes.ordered_with(topics),
        kinds=settings.routes.kinds,
    )


@dataclass(frozen=True, slots=True)
class ClaimResult:
    """What one claim has found."""

    batch: Batch | None = None
    has_more: bool = False
    """Whether another claim should follow at once.

    That can be the case without a batch, if the claim only hid or restored paused messages.
    """
    is_full: bool = False
    """Whether the batch has as many rows as the claim asked for."""
    has_suspects: bool = False
    """Whether a relay died or lost its lease while it held one of the batch's rows."""


class MessageClaimer:
    """Claims the outbox messages of one relay. Only the relay's own thread may use it."""

    def __init__(
        self,
        database: Database,
        settings: OutboxSettings,
        limits: Limits,
        leased_by: str,
        breakers: Breakers,
        pauses: PauseWatch | None,
    ) -> None:
        self._database = database
        self._leased_by = leased_by
        self._breakers = breakers
        self._owns_tables = False
        self.limits = limits
        """The limits of a claim while all brokers are up and fast."""
        self.gate = PauseGate(database, pauses)
        self.batch_size = BatchSize(limits.rows, limits.lease.total_seconds())
        self._unroutable = UnroutableMessages(database, settings.retry.cap)

        self.passes_unroutable = False
        """Whether the last claim may have taken messages that follow an unroutable one."""

        self._urgent = UrgentMessages(database)
        self._full_batches = 0
        """The number of full batches in a row."""
        self._backlog_priority: int | None = None
        """The lowest priority in the last batch, if the next claim should look for more urgent messages."""

        # Where a claim starts to scan.
        self.since: datetime | None = None
        """The due time from which the running ``Relay.publish_due()`` reads the outbox."""
        self._cursor = ClaimCursor()
        self._moves_cursor = False

        # Whether the next claim is worthwhile.
        self.has_backlog = False
        """Whether the last claim took as much as it could, so that more messages were probably due."""
        self._may_find_more = True
        self._blocked_at = inf
        """The number of batches that were in flight when a claim last found only blocked messages.

        Until fewer batches are in flight, most claims are skipped.
        """
        self._blocked_claims = 0
        """The number of opportunities to claim since a claim found all remaining rows blocked."""

    def claim(self, in_flight: InFlightBatches) -> ClaimResult:
        """Claim a batch for the publishers whose broker is up, and which can take another batch.

        Call ``note_published()`` once the batch has been passed to its publishers.
        """
        self._require_ownership()
        if self._cursor.expire(monotonic()):
            earliest, seconds = self._database.earliest_skipped(self.limits_now())
            self._cursor.renew(earliest, seconds, monotonic())
        began = monotonic()
        limits = self.limits_now(in_flight.full_publishers)
        if limits.reachable.is_nothing:
            return ClaimResult()

        with in_served_outbox():
            if urgent := self._claim_urgent(limits):
                return replace(self._result_of(urgent, limits), has_more=True)
            batch = self._claim(limits)
        self._note_backlog(batch, limits)

        if self.gate.watch.paused.topic_pauses:
            self._cursor = ClaimCursor()  # Restored rows have their old due times.
        self.has_backlog = batch is not None or self.gate.has_more
        if batch is None and self.gate.has_more:
            return ClaimResult(has_more=True)
        if batch is None and not limits.unroutable_apart and self._unroutable.search():
            # Scan all rows again, with the query in which such a message blocks only its topic.
            self._cursor = ClaimCursor()
            self.since = None
            return self.claim(in_flight)
        if self._moves_cursor:
            self._move_cursor(batch, began, limits.rows, in_flight)

        if batch is None:
            self._may_find_more = False
            self._blocked_at = max(2, len(in_flight)) if in_flight else inf
            return ClaimResult()
        if len(in_flight) >= self._blocked_at:
            self._blocked_at = inf
        return self._result_of(batch, limits)

    def _result_of(self, batch: Batch, limits: Limits) -> ClaimResult:
        is_full = len(batch) >= limits.rows
        is_large = 2 * sum(row.size for row in batch.claimed) >= limits.bytes
        has_suspects = any(row.is_suspect for row in batch.claimed)
        has_more = is_full or is_large or has_suspects or self.gate.has_more
        return ClaimResult(batch, has_more, is_full, has_suspects)

    def claim_first(self, ids: Collection[int]) -> Batch | None:
        """Claim the messages with these row ids before a backlog, as far as their order allows."""
        self._require_ownership()
        with in_served_outbox():
            return self._claim_among(ids, self.limits_now())

    def _claim_among(self, ids: Collection[int], limits: Limits) -> Batch | None:
        narrowed = overtaking(self._database, limits, ids) if ids else None
        return self._claim(narrowed) if narrowed else None

    def _claim_urgent(self, limits: Limits) -> Batch | None:
        """Claim the messages that are more urgent than the backlog, if it is time to look for them."""
        priority = self._backlog_priority
        if priority is None:
            return None
        self._backlog_priority = None
        return self._claim_among(self._urgent.above(priority, limits), limits)

    def _note_backlog(self, batch: Batch | None, limits: Limits) -> None:
        if batch is None or len(batch) < limits.rows or limits.by_priority:
            self._full_batches = 0
            return
        if self._full_batches == 0:
            self._urgent = UrgentMessages(self._database)
        if self._full_batches % URGENT_CLAIM_INTERVAL == 0:
            self._backlog_priority = min(row.message.priority for row in batch.claimed)
        self._full_batches += 1

    def _claim(self, limits: Limits) -> Batch | None:
        self.passes_unroutable = limits.unroutable_apart
        return self.gate.claim(limits, self._leased_by)

    def _require_ownership(self) -> None:
        if not self._owns_tables:
            with in_served_outbox():
                require_ownership(self._database.alias)
            self._owns_tables = True

    def limits_now(self, full_publishers: Collection[str] = ()) -> Limits:
        """Return the limits of the next claim, which takes nothing for ``full_publishers``."""
        return replace(
            self.limits,
            rows=self.batch_size.rows(full_publishers),
            due_since=self._cursor.due_since or self.since,
            reachable=self._breakers.reachable(full_publishers),
            unroutable_apart=self._unroutable.are_expected,
        )

    # When to claim.

    def start_over(self) -> None:
        """Make the next claim run in any case, and without a cursor."""
        self._cursor = ClaimCursor()
        self._moves_cursor = False
        self.has_backlog = False
        self._may_find_more = True

    def start_again(self) -> None:
        """Make the next claim run and scan from the first row, because earlier rows may have become due."""
        self._cursor = ClaimCursor()
        self.since = None
        self.has_backlog = True
        self._may_find_more = True

    def is_worthwhile(self, batches_in_flight: int) -> bool:
        """Return whether a claim is likely to find rows.

        If a claim found nothing while batches were in flight, those batches block the remaining
        rows, and another claim would scan the same rows without success.
        """
        if not self._may_find_more:
            return False
        if batches_in_flight < self._blocked_at:
            return True
        self._blocked_claims += 1
        return self._blocked_claims % BLOCKED_CLAIM_INTERVAL == 0

    def make_routable_due(self) -> None:
        """End the backoff of the messages whose topic has become routable again, or whose turn has come."""
        if self._unroutable.make_due() | self._unroutable.wake_held():
            self._may_find_more = True

    def note_caught_up(self) -> None:
        """Look at the held messages again, because unsent events have been passed on."""
        self._unroutable.wake_held(everywhere=True)
        self.start_again()

    def note_published(self, result: ClaimResult) -> None:
        """Skip claims until something has changed, if this claim has left no due message behind."""
        self.has_backlog = result.has_more
        self._may_find_more = result.has_more

    def note_settled(self, claimed: Sequence[Claimed], outcomes: Mapping[int, Settlement]) -> None:
        """Make sure that later claims find the rows that were released or unblocked by these outcomes."""
        self._cursor.rewind(claimed, outcomes)
        self._unroutable.record(claimed, outcomes)

    def note_iteration(self, *, has_claimed: bool, has_settled: bool) -> None:
        """Decide from a loop iteration that had work whether the next one should claim."""
        if has_settled or not has_claimed:
            self._may_find_more = True
        if not has_claimed and not has_settled:
            # While a slow broker keeps its batches in flight, messages for another broker may arrive.
            self._blocked_at = inf

    def sleep_until_due(self, stop: StopFlag, wakeup: Wakeup, at_most: float) -> None:
        """Sleep until a message may be due, but for at most ``at_most`` seconds."""
        at_most = min(at_most, self.gate.seconds_to_look)
        limits = self.limits_now()
        if limits.due_since is not None:
            at_most = min(at_most, max(self._cursor.ends - monotonic(), 0))
        if limits.reachable.is_nothing:
            wakeup.pause(stop, at_most)
            self._may_find_more = True
            return
        until_due = partial(self._database.seconds_until_due, limits)
        is_worthwhile = wakeup.sleep(stop, until_due, at_most)
        self._may_find_more = is_worthwhile or self._sleep_misses_rows()
        self._database.refresh_connection()

    def skip_empty_claim(self) -> None:
        """Go to sleep without another claim, unless that could find more than the sleep's own query."""
        if not (self.has_backlog or self._sleep_misses_rows() or self._unroutable.is_search_due):
            self._may_find_more = False

    def _sleep_misses_rows(self) -> bool:
        # seconds_until_due() knows nothing of pauses, and misses the rows before a cursor.
        has_cursor = bool(self._cursor.due_since or self.since)
        return has_cursor or bool(self.gate.watch.paused.topic_pauses)

    # Where a claim starts to scan.

    def allow_cursor(self) -> None:
        """Let claims skip the rows that a slow claim has scanned, until ``start_over()`` is called."""
        self._moves_cursor = self._database.supports_cursor and not self.limits.by_priority

    def _move_cursor(
        self, batch: Batch | None, began: float, row_limit: int, in_flight: InFlightBatches
    ) -> None:
        """If the last claim was slow, make the next claims skip the rows that it has already scanned.

        Once there is a cursor, it also follows every claim that has caught up with the producers.
        ``batch`` is what the last claim returned, ``began`` is the monotonic time at which it
        started, and ``row_limit`` is the number of rows that it asked for.
        """
        now = monotonic()
        rows = 0 if batch is None else len(batch)
        is_slow = self._cursor.record_claim(rows, began, now)
        if not is_slow and (self._cursor.due_since is None or rows in (0, row_limit)):
            return
        if in_flight.full_publishers:
            return  # The claim skipped those publishers' rows, and they will be needed soon.
        # Run no query between a claim and its publishing, because the query could fail.
        if batch is not None:
            reached = max(row.message.created_at for row in batch.claimed if row.message.created_at)
        else:
            reached = read_clock(self._database.alias) - timedelta(seconds=now - began)
            self._cursor.record_round_trip(monotonic() - now)
        if is_slow:
            self._cursor.advance(reached, began, now)
        else:
            self._cursor.follow(reached)
