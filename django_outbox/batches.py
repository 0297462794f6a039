"""What passes between the relay and the database: Limits in, Batch out, Settlements back. Pure values."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import TypeAlias
from uuid import UUID

from django_outbox.messages import Message
from django_outbox.routing import EVERY_TOPIC, NO_TOPIC, Kind, TopicSelection


@dataclass(frozen=True, slots=True)
class Limits:
    """How much one claim may take, for how long, and of what."""

    rows: int
    bytes: int
    """Sum of the rows' ``size``; one row is taken whatever its size."""
    lease: timedelta
    topics: TopicSelection = EVERY_TOPIC
    """Which topics this relay serves: its ``--topics``."""
    reachable: TopicSelection = EVERY_TOPIC
    """Which topics have a broker that is not known to be down."""
    unordered: TopicSelection = NO_TOPIC
    """Topics routed with ``ordering="none"``: their aggregate holds nothing back."""
    blocking: TopicSelection = NO_TOPIC
    """Topics routed with ``on_dead="block"``: a dead message holds back its successors."""
    kinds: tuple[str, ...] = (Kind.EVENT.value,)
    """Rows of every other kind are left alone."""
    unroutable_apart: bool = False
    """Whether an unroutable message holds back only its own topic, and not its whole aggregate. It costs the
    claim something: ask for it while there are such messages."""
    by_priority: bool = False
    """Whether to take Django's tasks alone, the highest priority first."""
    due_since: datetime | None = field(default=None, compare=False)
    """Where the database ``supports_due_since``: pass over what was due earlier, unless that would
    overtake any of it. No part of the rule, which is cached by the other fields."""

    @property
    def order(self) -> tuple[str, ...]:
        """The columns by which rows are taken, as an index has them."""
        return ("niceness", "available_at", "id") if self.by_priority else ("available_at", "id")


@dataclass(slots=True)  # not frozen, which triples what it costs to make one
class Claimed:
    """One row under lease, as it will be published."""

    row_id: int
    attempts: int
    """The attempts that count, including this one."""
    size: int
    message: Message
    unroutable_for: timedelta | None = None
    """Time since the message was first found unroutable; None: never, since it was enqueued or requeued."""
    uncounted: int = 0
    """1 if the column ``attempts`` includes one more, which only keeps the row's place in its aggregate."""
    is_suspect: bool = False
    """Whether a relay died or lost its lease while it held the row. Such a row is published alone."""

    @property
    def charged(self) -> int:
        """Attempts that count towards the limit: an unroutable row keeps one only to hold its place in order."""
        return self.attempts if self.unroutable_for is None else self.attempts - 1


@dataclass(frozen=True, slots=True)
class Batch:
    """What one claim took, in row-id order, with the token that fences its settling."""

    token: UUID
    claimed: tuple[Claimed, ...]
    lease: timedelta
    started: float
    """Monotonic seconds of this process, read before the claim."""
    prolonged: float = 0.0
    """Monotonic seconds, read before the lease was last prolonged."""

    def __len__(self) -> int:
        return len(self.claimed)

    @property
    def lease_end(self) -> float:
        """Monotonic seconds before which the lease does not end."""
        return max(self.started, self.prolonged) + self.lease.total_seconds()

    @property
    def half_time(self) -> float:
        """Monotonic seconds at which half of the lease is spent, as it was claimed."""
        return self.started + self.lease.total_seconds() / 2


@dataclass(frozen=True, slots=True)
class Published:
    """The broker has taken responsibility for the message."""


@dataclass(frozen=True, slots=True)
class Released:
    """The message was not tried: back to pending, the attempt refunded."""

    stays_suspect: bool = False
    """Whether the row was being published alone, and has to be published alone the next time too."""


@dataclass(frozen=True, slots=True)
class Expired:
    """Its time was over before it was sent: discarded."""


@dataclass(frozen=True, slots=True)
class Retry:
    """The attempt failed; due again after the delay."""

    delay: timedelta
    reason: str
    cause: str = ""
    """The reason as one of a few words, for counting: ``Receipt.kind``."""
    is_charged: bool = True
    """False: the message is unroutable, and keeps the attempts that it had."""
    refund: int = 0
    """How much to subtract from the column ``attempts``."""
    holds_place: bool = False
    """Whether the column ``attempts`` then includes one that does not count: see ``Claimed.uncounted``."""


@dataclass(frozen=True, slots=True)
class Dead:
    """Attempts are exhausted: kept until somebody requeues or discards it."""

    reason: str
    cause: str = ""
    """As in Retry, or ``abandoned``: no attempt ever came back."""
    refund: int = 0
    """How much to subtract from the column ``attempts``."""


Settlement: TypeAlias = Published | Released | Expired | Retry | Dead
"""What becomes of a claimed row."""
