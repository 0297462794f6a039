"""The relay's decision logic, without I/O.

It decides when to test a broker that is down, how many rows to claim, and whether a message is
marked as published, retried or dead.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, assert_never
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.messages.batches import (
    Claimed,
    Dead,
    Expired,
    Published,
    Released,
    Retry,
    Settlement,
)
from django_outbox.messages.policies import retry_delay
from django_outbox.messages.routing import Ordering
from django_outbox.publishers.base import Outcome, Receipt

if TYPE_CHECKING:
    from django_outbox.messages.policies import RetryPolicy, UnroutablePolicy

# The circuit breaker. It is closed while the broker is up and open while the broker is down. The
# caller passes in the current time.
#
# While it is open, no messages are claimed for the broker. The broker is probed at growing,
# randomised intervals.

_random = random.SystemRandom()
_FIRST_WAIT = 0.5


@dataclass(slots=True)
class Breaker:
    """The circuit breaker of one broker. All times are monotonic seconds."""

    cap: timedelta
    """The longest wait between two tests of whether the broker is back."""
    rng: random.Random = field(default=_random, repr=False)
    opened_at: float | None = None
    closed_at: float | None = None
    next_probe: float = 0.0
    probes_since_confirm: int = 0
    """How often the broker was tested since it last confirmed a message. The wait grows with it."""

    @property
    def is_open(self) -> bool:
        """Return whether the broker is considered to be down."""
        return self.opened_at is not None

    def trip(self, now: float, began: float) -> bool:
        """Record that publishing, which started at the time ``began``, found the broker down.

        Return True if this opened the circuit breaker.
        """
        if self.opened_at is not None:
            return False
        if self.closed_at is not None and began < self.closed_at:
            return False  # This is a late report of an outage that has already ended.
        self.opened_at = now
        self._wait(now)
        return True

    def probe_is_due(self, now: float) -> bool:
        """Return whether the broker should be probed now."""
        return self.opened_at is not None and now >= self.next_probe

    def probed(self, answered: bool, now: float) -> timedelta | None:
        """Record the result of a probe, and close the circuit breaker if the broker answered.

        If the circuit breaker closes, return the duration for which it was open. Otherwise return
        None.
        """
        if self.opened_at is None:
            return None
        # Count successful probes too. Otherwise, if a broker answers probes but refuses messages,
        # the circuit breaker would open and close rapidly.
        self.probes_since_confirm += 1
        if not answered:
            self._wait(now)
            return None
        open_for = timedelta(seconds=now - self.opened_at)
        self.opened_at = None
        self.closed_at = now
        return open_for

    def worked(self) -> None:
        """Record that the broker confirmed a message, which resets the interval between probes."""
        self.probes_since_confirm = 0

    def _wait(self, now: float) -> None:
        doublings = min(self.probes_since_confirm, 16)
        ceiling = min(self.cap.total_seconds(), _FIRST_WAIT * 2**doublings)
        # Wait at least half of the limit, to avoid flooding a broker that is recovering.
        self.next_probe = now + self.rng.uniform(ceiling / 2, ceiling)


# Where a claim starts to scan, and how many rows it takes. All times are monotonic seconds, except
# for the due times of rows.

#: A claim is slow if it takes longer than SLOW_CLAIM seconds plus _SECONDS_A_ROW for each row that
#: it returns. That indicates that it had to skip many rows.
SLOW_CLAIM = 0.02
_SECONDS_A_ROW = 0.0002
#: Empty claims also count as slow if _STREAK of them in a row each take this share of SLOW_CLAIM,
#: not counting the round trip. A single one may just have waited for another relay's claim.
_STREAK = 3
_STREAK_SHARE = 0.2
#: After a slow claim, later claims skip the rows that it has already scanned. They do so for the
#: slow claim's duration times the factor, but for at most the cap in seconds.
_REREAD_FACTOR = 50
_REREAD_CAP = 5.0
#: A search for the skipped rows renews the cursor for its own duration times this factor, up to the
#: same cap. If it takes less than this share of SLOW_CLAIM, the cursor is no longer needed.
_RENEWAL_FACTOR = 200
_QUICK_SHARE = 0.15
#: A claim scans from the first row at least once in this many seconds. Only such a scan tells
#: PostgreSQL which index entries are obsolete, for example after a backup has ended.
_LONGEST_CURSOR = 300.0
#: A row is due from its INSERT but visible only after its commit. Most transactions commit within
#: this time.
_LATE_COMMIT = timedelta(seconds=1)


@dataclass(slots=True)
class ClaimCursor:
    """Remembers where the last slow claim ended, so that the next claims can start there.

    This avoids scanning the same rows repeatedly: blocked rows, rows of other relays' topics, and
    old row versions that cannot be vacuumed. Rows that become available before the cursor's
    position are found when the cursor expires, and ``renew()`` moves it back to them.
    """

    due_since: datetime | None = None
    """The earliest due time that the next claim scans, or None to scan from the first row."""
    ends: float = 0.0
    _began: float = 0.0
    _round_trip: float = 0.0
    _streak: int = 0

    def expire(self, now: float) -> bool:
        """Remove a cursor that is too old. Return whether there is one that needs ``renew()``."""
        if now >= max(self.ends, self._began + _LONGEST_CURSOR):
            self.due_since = None
        return self.due_since is not None and now >= self.ends

    def renew(self, earliest: datetime | None, seconds: float, now: float) -> None:
        """Move an expired cursor back to the first row that it has skipped, or remove it.

        ``earliest`` and ``seconds`` are the results of ``Database.earliest_skipped()``.
        """
        is_still_needed = seconds > SLOW_CLAIM * _QUICK_SHARE
        self.due_since = earliest if is_still_needed else None
        self.ends = now + min(_RENEWAL_FACTOR * seconds, _REREAD_CAP)

    def record_claim(self, rows: int, began: float, now: float) -> bool:
        """Record a claim that ran from ``began`` to ``now`` and returned ``rows`` rows.

        Return True if the claim was slow for that number of rows, which suggests that the database
        scanned many rows that could not be claimed.
        """
        seconds = now - began - self._round_trip
        is_slow_and_empty = not rows and seconds > SLOW_CLAIM * _STREAK_SHARE
        if not rows and self.due_since is None:
            if is_slow_and_empty:
                self._streak += 1
            else:
                self._streak = 0
        if is_slow_and_empty and self._streak >= _STREAK:
            return True
        return seconds > SLOW_CLAIM + rows * _SECONDS_A_ROW

    def record_round_trip(self, seconds: float) -> None:
        """Record the duration of a trivial query as the estimated round trip to the database.

        The estimate rises slowly, so that a single stall has little effect.
        """
        self._round_trip = min(seconds, self._round_trip + 0.001)

    def advance(self, reached: datetime, began: float, now: float) -> None:
        """After a slow claim, make the next claims skip the rows that it has already scanned.

        Claims scan rows in order of due time. ``reached`` is the due time up to which the slow
        claim scanned, and the next claims start shortly before it. ``began`` and ``now`` are the
        monotonic times at which the slow claim started and ended.
        """
        if self.due_since is None:
            self._began = now
            self.ends = now + min(_REREAD_FACTOR * (now - began), _REREAD_CAP)
        self.due_since = reached - _LATE_COMMIT

    def follow(self, reached: datetime) -> None:
        """Move an existing cursor forward, after a claim that has taken all rows up to ``reached``."""
        if self.due_since is not None:
            self.due_since = max(self.due_since, reached - _LATE_COMMIT)

    def rewind(self, claimed: Sequence[Claimed], decided: Mapping[int, Settlement]) -> None:
        """Move the cursor back, so that the next claim finds the rows that have become claimable.

        These are the batch's released rows, and rows that were waiting for one of the batch's
        messages.
        """
        since = self.due_since
        if since is None:
            return
        for row in claimed:
            outcome = type(decided[row.row_id])
            unblocks_others = row.message.is_ordered and outcome is not Retry
            if outcome is Released or unblocks_others:
                since = min(since, row.message.created_at or since)
        self.due_since = since


@dataclass(slots=True)
class BatchSize:
    """Chooses the batch size, so that the slowest publisher finishes within half of the lease."""

    max_rows: int
    lease: float
    """The duration of the lease in seconds."""
    _slow: dict[str, int] = field(default_factory=dict)
    """The reduced batch size of each slow publisher.

    The sizes are powers of two, because PostgreSQL keeps a query plan for each size.
    """

    def rows(self, full_publishers: Collection[str] = ()) -> int:
        """Return how many rows the next claim may take, which is the slowest publisher's batch size.

        The publishers in ``full_publishers`` are ignored, because they cannot take another batch.
        """
        sizes = (rows for alias, rows in self._slow.items() if alias not in full_publishers)
        return min(sizes, default=self.max_rows)

    def grow(self, busy_publishers: Collection[str]) -> None:
        """Double the reduced batch size of each slow publisher that is not in ``busy_publishers``.

        Call this after a claim that returned a full batch. Otherwise an idle slow publisher would
        keep the batches of all other publishers small.
        """
        for alias in self._slow.keys() - set(busy_publishers):
            self._fit(alias, 2 * self._slow[alias])

    def record(self, alias: str, receipts: Collection[Receipt], began: float, now: float) -> None:
        """Adjust a publisher's batch size, given that it took from ``began`` to ``now`` for these receipts.

        Nothing changes if a receipt reports that the broker is down.
        """
        seconds = max(now - began, 0.001)
        if seconds <= self.lease / 2 and alias not in self._slow:
            return
        if not receipts or any(receipt.outcome is Outcome.BROKER_DOWN for receipt in receipts):
            return
        rows_in_half_a_lease = int(len(receipts) * self.lease / 2 / seconds)
        self._fit(alias, max(rows_in_half_a_lease, 1))

    def _fit(self, alias: str, rows: int) -> None:
        if rows >= self.max_rows:
            self._slow.pop(alias, None)
        else:
            self._slow[alias] = 2 ** (rows.bit_length() - 1)


@dataclass(slots=True)
class Postponements:
    """Detects that only postponed rows are left, so that ``drain()`` can return.

    A row is postponed if it is retried later without counting the attempt. Such rows never run out
    of attempts, so ``drain()`` would otherwise retry them forever.
    """

    are_repeating: bool = False
    _rows: set[int] = field(default_factory=set)
    """The ids of the rows that were postponed since any message last had a different outcome."""

    def record(self, receipts: Mapping[int, Receipt]) -> None:
        """Record a batch's receipts, which are keyed by row id.

        If the whole batch was postponed, set ``are_repeating`` to whether each of its rows had
        already been postponed, with no other outcome for any message in between.
        """
        if any(receipt.outcome is not Outcome.POSTPONED for receipt in receipts.values()):
            self._rows.clear()
        elif receipts:
            self.are_repeating = self._rows.issuperset(receipts)
            self._rows.update(receipts)


# Splitting a batch into sub-batches ("rounds"). Each has at most one message of a strictly ordered
# aggregate.

type OrderingOf = Callable[[str], Ordering]
"""A function that returns the ordering of a topic's route."""


def ordering_key(claimed: Claimed, ordering_of: OrderingOf) -> tuple[str, str] | None:
    """Return the message's aggregate type and id, or None if the message is unordered."""
    message = claimed.message
    if not message.is_ordered or ordering_of(message.topic) is Ordering.NONE:
        return None
    return message.aggregate_type, message.aggregate_id


def rounds(claimed: Sequence[Claimed], ordering_of: OrderingOf) -> list[list[Claimed]]:
    """Split the messages into sub-batches that are published one after another.

    A strictly ordered message goes into the sub-batch after the previous message of its aggregate.
    A message with relaxed ordering goes into the same sub-batch as that message, and an unordered
    message goes into the first sub-batch.
    """
    result: list[list[Claimed]] = []
    latest: dict[tuple[str, str], int] = {}
    for row in claimed:
        number = 0
        key = ordering_key(row, ordering_of)
        if key is not None:
            previous = latest.get(key, -1)
            is_strict = ordering_of(row.message.topic) is Ordering.STRICT
            number = previous + 1 if is_strict else max(previous, 0)
            latest[key] = number
        while len(result) <= number:
            result.append([])
        result[number].append(row)
    return result


# Deciding each row's settlement from its receipt, its attempts and the retry policies.

_PUBLISHED = Published()


def settlements(
    claimed: Sequence[Claimed],
    receipts: Mapping[int, Receipt],
    policy: RetryPolicy,
    unroutable: UnroutablePolicy,
    rng: random.Random = _random,
    *,
    own_policies: Mapping[UUID, RetryPolicy] | None = None,
) -> dict[int, Settlement]:
    """Decide for each claimed message whether it is published, retried, dead, expired or released.

    Return these decisions by row id, which is also the key of ``receipts``. ``own_policies`` has the
    attempts and delays of the messages that do not follow ``policy``, by message id.

    A row without a receipt is released, because it was not sent or the broker has not answered. But
    a row that had no attempts left when it was claimed is dead. For each unroutable topic, one
    message is retried soon to detect when the topic is routable again. The topic's other messages
    wait increasingly long.
    """
    by_row_id: dict[int, Settlement] = {}
    probed_topics: set[str] = set()
    for row in claimed:
        receipt = receipts.get(row.row_id)
        own_policy = own_policies.get(row.message.id, policy) if own_policies else policy
        # A task's limit may turn out to be lower once it has run, and then its success still counts.
        is_confirmed = receipt is not None and receipt.outcome is Outcome.CONFIRMED
        decided: Settlement
        if not is_confirmed and is_exhausted(row.charged, own_policy):
            decided = exhausted(row.attempts)
        elif receipt is None:
            decided = Released()
        elif receipt.outcome is Outcome.POSTPONED:
            decided = _postponed(row, receipt, policy, unroutable.probe_interval, rng)
        elif receipt.is_unroutable and receipt.outcome is Outcome.REJECTED:
            cap = policy.cap
            if row.message.topic not in probed_topics:
                cap = min(unroutable.probe_interval, cap)
            waited = row.unroutable_for or timedelta(0)
            decided = _unroutable(receipt, waited, policy.base, cap, unroutable.timeout, rng)
            if isinstance(decided, Retry):
                probed_topics.add(row.message.topic)
        else:
            decided = settlement(receipt, row.charged, own_policy, rng)
        if row.uncounted or row.is_suspect:
            decided = _allow_for_uncounted(row, decided)
        by_row_id[row.row_id] = decided
    return by_row_id


def _allow_for_uncounted(claimed: Claimed, decided: Settlement) -> Settlement:
    """Adjust the settlement ``decided`` for a row that has an uncounted attempt or is suspect.

    If the row is retried or marked as dead, ``claimed.uncounted`` is subtracted from its attempts.
    A row is suspect if a relay died or lost its lease while it held the row. If a suspect row was
    about to be published alone but is released instead, it stays suspect.
    """
    if isinstance(decided, Retry | Dead):
        return replace(decided, refund=decided.refund + claimed.uncounted)
    if isinstance(decided, Released) and not claimed.uncounted:
        return Released(stays_suspect=True)
    return decided


def settlement(
    receipt: Receipt, attempts: int, policy: RetryPolicy, rng: random.Random = _random
) -> Settlement:
    """Decide from a publisher's receipt whether the message is published, retried, dead, expired or released.

    ``attempts`` includes the current attempt.
    """
    match receipt.outcome:
        case Outcome.CONFIRMED:
            return _PUBLISHED
        case Outcome.EXPIRED:
            return Expired()
        case Outcome.NOT_SENT | Outcome.BROKER_DOWN | Outcome.POSTPONED:
            return Released()
        case Outcome.REJECTED if receipt.is_permanent:
            return Dead(receipt.reason, receipt.kind, last_cause=receipt.cause)
        case Outcome.REJECTED | Outcome.FAILED if attempts >= policy.max_attempts:
            return Dead(receipt.reason, receipt.kind, last_cause=receipt.cause)
        case Outcome.REJECTED | Outcome.FAILED:
            delay = receipt.delay
            if delay is None:
                delay = retry_delay(attempts, policy, rng)
            return Retry(delay, receipt.reason, receipt.kind, last_cause=receipt.cause)
        case _ as never:
            assert_never(never)


def _postponed(
    claimed: Claimed, receipt: Receipt, policy: RetryPolicy, longest: timedelta, rng: random.Random
) -> Retry:
    """Return a settlement that retries the message later without counting this attempt.

    The delay is the one that the receipt requests, but at least ``policy.base``. If the receipt
    requests none, the delay grows with the message's age, up to ``longest``.
    """
    message = claimed.message
    if receipt.delay is not None:
        delay = max(receipt.delay, policy.base)
    else:
        age = policy.base
        if message.created_at:
            age = datetime.now(UTC) - message.created_at
        delay = min(max(age, policy.base), policy.cap, longest) * rng.uniform(0.5, 1)
    # A message that some queues may have received stays attempted. It then cannot be cancelled, and
    # the status shows it as retrying instead of scheduled.
    keeps_position = message.is_ordered or receipt.cause in (Cause.NACKED, Cause.UNCONFIRMED)
    refund = 0 if keeps_position else 1
    return Retry(
        delay,
        receipt.reason,
        receipt.kind,
        refund=refund,
        keeps_position=keeps_position,
        last_cause=receipt.cause,
    )


def _unroutable(
    receipt: Receipt,
    waited: timedelta,
    base: timedelta,
    cap: timedelta,
    timeout: timedelta,
    rng: random.Random,
) -> Retry | Dead:
    """Return the settlement for a message that has been unroutable for the duration ``waited``.

    The retry delay is ``waited``, limited to the range from ``base`` to ``cap`` and then randomly
    reduced by up to half. The message is marked as dead once it has waited for ``timeout``.
    """
    remaining = timeout - waited
    if remaining <= timedelta(0):
        return Dead(receipt.reason, receipt.kind, last_cause=receipt.cause)
    ceiling = min(max(waited, base), cap)
    delay = min(ceiling * rng.uniform(0.5, 1), remaining)
    return Retry(delay, receipt.reason, receipt.kind, is_charged=False, last_cause=receipt.cause)


def is_exhausted(attempts: int, policy: RetryPolicy) -> bool:
    """Return whether a message that was just claimed has no attempts left, and must not be sent.

    ``attempts`` includes the attempt that this claim has counted. It exceeds ``max_attempts`` if a
    relay died or lost its lease during the last allowed attempt, or if the limit was lowered.
    """
    return attempts > policy.max_attempts


def exhausted(attempts: int) -> Dead:
    """Return the decision to mark a message as dead because it had no attempts left when it was claimed.

    ``attempts`` includes the attempt that this claim has counted.
    """
    reason = (
        f"the relay died or lost its lease in the last of {attempts - 1} attempts,"
        " or MAX_ATTEMPTS was lowered"
    )
    return Dead(reason, cause=Cause.ABANDONED.value, last_cause=Cause.ABANDONED)
