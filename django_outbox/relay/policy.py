"""What a relay decides without I/O: when to probe, where and how much to claim, what a receipt means. Pure."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, TypeAlias, assert_never

from django_outbox.batches import Claimed, Dead, Expired, Published, Released, Retry, Settlement
from django_outbox.policies import retry_delay
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.routing import Ordering

if TYPE_CHECKING:
    from django_outbox.policies import RetryPolicy, UnroutablePolicy

# A breaker for one broker: closed while it answers, open while it does not. Pure: the clock is an argument.
#
# While it is open nothing is claimed for the broker; probes ask it with growing, jittered waits.

_random = random.SystemRandom()
_FIRST_WAIT = 0.5


@dataclass(slots=True)
class Breaker:
    """The state of one broker. Times are monotonic seconds."""

    cap: timedelta
    """The longest wait between two probes."""
    rng: random.Random = field(default=_random, repr=False)
    opened_at: float | None = None
    closed_at: float | None = None
    next_probe: float = 0.0
    probes_since_confirm: int = 0
    """Probes since the broker last took a message."""

    @property
    def is_open(self) -> bool:
        """Whether the broker is taken to be down."""
        return self.opened_at is not None

    def trip(self, now: float, began: float) -> bool:
        """Record that a call started at ``began`` found the broker down. True: this opened the breaker."""
        if self.opened_at is not None:
            return False
        if self.closed_at is not None and began < self.closed_at:
            return False  # late news of an outage that is over
        self.opened_at = now
        self._wait(now)
        return True

    def probe_is_due(self, now: float) -> bool:
        """Whether the broker should be asked now."""
        return self.opened_at is not None and now >= self.next_probe

    def probed(self, answered: bool, now: float) -> timedelta | None:
        """A probe came back. Closes the breaker where the broker answered: how long it was open."""
        if self.opened_at is None:
            return None
        # Counted either way: a broker that answers probes and takes no messages would flap.
        self.probes_since_confirm += 1
        if not answered:
            self._wait(now)
            return None
        open_for = timedelta(seconds=now - self.opened_at)
        self.opened_at, self.closed_at = None, now
        return open_for

    def worked(self) -> None:
        """The broker has taken a message: should it go down again, the waits are short again."""
        self.probes_since_confirm = 0

    def _wait(self, now: float) -> None:
        ceiling = min(
            self.cap.total_seconds(), _FIRST_WAIT * 2 ** min(self.probes_since_confirm, 16)
        )
        # At least half of it: an outage is no reason to hammer on the broker.
        self.next_probe = now + self.rng.uniform(ceiling / 2, ceiling)


# Where a claim begins to read, and how many rows it takes. Times are monotonic seconds, but for due times.

#: Seconds from which on a claim has stepped over many rows, and what each row that it took adds to that.
SLOW_CLAIM, _SECONDS_A_ROW = 0.02, 0.0002
#: So many empty claims in a row are slow from this share of it on, beyond a round trip. A single one may have
#: waited for another relay's turn.
_STREAK, _STREAK_SHARE = 3, 0.2
#: After a slow claim, all rows are read again after so many times its duration, and seconds at most.
_REREAD_FACTOR, _REREAD_CAP = 50, 5.0
#: A row is due from its INSERT on, and seen from its commit on: most transactions take less than this.
_LATE_COMMIT = timedelta(seconds=1)


@dataclass(slots=True)
class ClaimCursor:
    """Where the last slow claim ended, so that the next ones need not step over the same rows.

    These are blocked rows, those of other relays' topics, and dead ones that cannot be vacuumed. What turns up
    behind the cursor is found when that ends.
    """

    _due_since: datetime | None = None
    ends: float = 0.0
    _round_trip: float = 0.0
    _streak: int = 0

    def due_since(self, now: float) -> datetime | None:
        """The due time at which a claim begins; None: at the first row."""
        return self._due_since if now < self.ends else None

    def record_claim(self, rows: int, began: float, now: float) -> bool:
        """A claim has ended. True: it was slower than its rows and the way to the server explain."""
        seconds = now - began - self._round_trip
        is_slow_and_empty = not rows and seconds > SLOW_CLAIM * _STREAK_SHARE
        if not rows and began >= self.ends:  # it has read from the first row
            self._streak = self._streak + 1 if is_slow_and_empty else 0
        return seconds > SLOW_CLAIM + rows * _SECONDS_A_ROW or (
            is_slow_and_empty and self._streak >= _STREAK
        )

    def record_round_trip(self, seconds: float) -> None:
        """A trivial query took so long. The estimate rises slowly, so that a stall does not count."""
        self._round_trip = min(seconds, self._round_trip + 0.001)

    def advance(self, reached: datetime, began: float, now: float) -> None:
        """A slow claim has read as far as this due time."""
        self._due_since = reached - _LATE_COMMIT
        if began >= self.ends:  # it has read from the first row
            self.ends = now + min(_REREAD_FACTOR * (now - began), _REREAD_CAP)

    def rewind(
        self, claimed: Sequence[Claimed], decided: Mapping[int, Settlement], now: float
    ) -> None:
        """Move the cursor back to released rows, and to rows that the settled messages may have blocked."""
        if (since := self.due_since(now)) is None:
            return
        for each in claimed:
            kind, message = type(decided[each.row_id]), each.message
            if kind is Released or (message.is_ordered and kind is not Retry):
                since = min(since, message.created_at or since)
        self._due_since = since


@dataclass(slots=True)
class BatchSize:
    """Rows in one claim: as many as the slowest publisher sends in the first half of a lease."""

    most: int
    lease: float
    """Seconds."""
    _slow: dict[str, int] = field(default_factory=dict)
    """By publisher, where fewer fit than ``most``. Powers of two: PostgreSQL keeps a plan for each size."""

    def rows(self, full_publishers: Collection[str] = ()) -> int:
        """For the next claim, which takes nothing for publishers that are full."""
        sizes = (rows for alias, rows in self._slow.items() if alias not in full_publishers)
        return min(sizes, default=self.most)

    def grow(self, busy_publishers: Collection[str]) -> None:
        """After a full batch: a slow publisher that has nothing to do keeps no other one's batches small."""
        for alias in self._slow.keys() - set(busy_publishers):
            self._fit(alias, 2 * self._slow[alias])

    def record(self, alias: str, receipts: Collection[Receipt], began: float, now: float) -> None:
        """A publisher's part of a batch has come back."""
        seconds = max(now - began, 0.001)
        if seconds <= self.lease / 2 and alias not in self._slow:
            return
        if not receipts or any(each.outcome is Outcome.BROKER_DOWN for each in receipts):
            return
        self._fit(alias, max(int(len(receipts) * self.lease / 2 / seconds), 1))

    def _fit(self, alias: str, rows: int) -> None:
        if rows >= self.most:
            self._slow.pop(alias, None)
        else:
            self._slow[alias] = 2 ** (rows.bit_length() - 1)


@dataclass(slots=True)
class Postponements:
    """Notices that only postponed rows are left. They never run out of attempts, so a drain has to end there."""

    are_repeating: bool = False
    _rows: set[int] = field(default_factory=set)
    """The rows that were postponed since a message last had another outcome."""

    def record(self, receipts: Mapping[int, Receipt]) -> None:
        """Record the receipts of a batch, by row id."""
        if any(each.outcome is not Outcome.POSTPONED for each in receipts.values()):
            self._rows.clear()
        elif receipts:
            self.are_repeating = self._rows.issuperset(receipts)
            self._rows.update(receipts)


# Batch -> rounds: in one round a strictly ordered aggregate has at most one message. Pure.

OrderingOf: TypeAlias = Callable[[str], Ordering]
"""Topic -> how its route keeps order."""


def ordering_key(claimed: Claimed, ordering_of: OrderingOf) -> tuple[str, str] | None:
    """The aggregate in whose order the message stands; None for one that nothing holds back."""
    message = claimed.message
    if not message.is_ordered or ordering_of(message.topic) is Ordering.NONE:
        return None
    return message.aggregate_type, message.aggregate_id


def rounds(claimed: Sequence[Claimed], ordering_of: OrderingOf) -> list[list[Claimed]]:
    """The messages in the order given, taken apart into rounds that are published one by one.

    A strictly ordered message goes one round after the aggregate's previous one, a relaxed one in the
    same round behind it, and an unordered one at once.
    """
    result: list[list[Claimed]] = []
    latest: dict[tuple[str, str], int] = {}
    for each in claimed:
        number = 0
        key = ordering_key(each, ordering_of)
        if key is not None:
            previous = latest.get(key, -1)
            is_strict = ordering_of(each.message.topic) is Ordering.STRICT
            latest[key] = number = previous + 1 if is_strict else max(previous, 0)
        while len(result) <= number:
            result.append([])
        result[number].append(each)
    return result


# Receipts + attempts + policies -> Settlements: what a publish means for the rows. Pure.

_PUBLISHED = Published()


def settlements(
    claimed: Sequence[Claimed],
    receipts: Mapping[int, Receipt],
    policy: RetryPolicy,
    unroutable: UnroutablePolicy,
    rng: random.Random = _random,
) -> dict[int, Settlement]:
    """What becomes of each row. One without a receipt was not sent, or the broker has not answered.

    Of a topic's unroutable messages one is tried again soon, so that it shows when they have somewhere to
    go; the others wait longer and longer.
    """
    found: dict[int, Settlement] = {}
    probing = set[str]()
    for each in claimed:
        receipt = receipts.get(each.row_id)
        if is_exhausted(each.charged, policy):
            found[each.row_id] = exhausted(each.attempts)
        elif receipt is None:
            found[each.row_id] = Released()
        elif receipt.outcome is Outcome.POSTPONED:
            found[each.row_id] = _postponed(each, receipt, policy, unroutable.probe_interval, rng)
        elif receipt.is_unroutable and receipt.outcome is Outcome.REJECTED:
            topic = each.message.topic
            cap = policy.cap if topic in probing else min(unroutable.probe_interval, policy.cap)
            waited = each.unroutable_for or timedelta(0)
            decided = _unroutable(receipt, waited, policy.base, cap, unroutable.timeout, rng)
            if isinstance(decided, Retry):
                probing.add(topic)
            found[each.row_id] = decided
        else:
            found[each.row_id] = settlement(receipt, each.charged, policy, rng)
        if each.uncounted or each.is_suspect:
            found[each.row_id] = _allow_for_uncounted(each, found[each.row_id])
    return found


def _allow_for_uncounted(claimed: Claimed, decided: Settlement) -> Settlement:
    """Refund the row's uncounted attempt, or keep the row suspect if its attempt alone was not made."""
    if isinstance(decided, Retry | Dead):
        return replace(decided, refund=decided.refund + claimed.uncounted)
    if isinstance(decided, Released) and not claimed.uncounted:
        return Released(stays_suspect=True)
    return decided


def settlement(
    receipt: Receipt, attempts: int, policy: RetryPolicy, rng: random.Random = _random
) -> Settlement:
    """What becomes of the row. ``attempts`` counts from 1, this one included."""
    match receipt.outcome:
        case Outcome.CONFIRMED:
            return _PUBLISHED
        case Outcome.EXPIRED:
            return Expired()
        case Outcome.NOT_SENT | Outcome.BROKER_DOWN | Outcome.POSTPONED:
            return Released()
        case Outcome.REJECTED | Outcome.FAILED if attempts >= policy.max_attempts:
            return Dead(receipt.reason, receipt.kind)
        case Outcome.REJECTED | Outcome.FAILED:
            return Retry(retry_delay(attempts, policy, rng), receipt.reason, receipt.kind)
        case _ as never:
            assert_never(never)


def _postponed(
    claimed: Claimed, receipt: Receipt, policy: RetryPolicy, longest: timedelta, rng: random.Random
) -> Retry:
    """Retry without counting the attempt: after the requested delay, or later the older the message is."""
    message = claimed.message
    if receipt.delay is not None:
        delay = max(receipt.delay, policy.base)
    else:
        age = datetime.now(UTC) - message.created_at if message.created_at else policy.base
        delay = min(max(age, policy.base), policy.cap, longest) * rng.uniform(0.5, 1)
    refund = 0 if message.is_ordered else 1
    return Retry(delay, receipt.reason, receipt.kind, refund=refund, holds_place=message.is_ordered)


def _unroutable(
    receipt: Receipt,
    waited: timedelta,
    base: timedelta,
    cap: timedelta,
    timeout: timedelta,
    rng: random.Random,
) -> Retry | Dead:
    """Retry an unroutable message after about as long as it has waited, up to ``cap``; dead after ``timeout``."""
    left = timeout - waited
    if left <= timedelta(0):
        return Dead(receipt.reason, receipt.kind)
    ceiling = min(max(waited, base), cap)
    delay = min(ceiling * rng.uniform(0.5, 1), left)
    return Retry(delay, receipt.reason, receipt.kind, is_charged=False)


def is_exhausted(attempts: int, policy: RetryPolicy) -> bool:
    """Whether a claimed row exceeds ``max_attempts``: its last attempt was never settled."""
    return attempts > policy.max_attempts


def exhausted(attempts: int) -> Dead:
    """The settlement of a row whose relay died or lost its lease at every attempt."""
    reason = f"never settled in {attempts - 1} attempts: each relay died or lost its lease"
    return Dead(reason, cause="abandoned")
