"""The values that the relay and the database layer exchange.

The relay passes ``Limits`` to a claim, receives a ``Batch``, and writes back one ``Settlement`` for
each row. This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from uuid import UUID

from django_outbox.messages import Message
from django_outbox.messages.routing import EVERY_TOPIC, NO_TOPIC, Kind, TopicSelection


@dataclass(frozen=True, slots=True)
class Limits:
    """Which rows one claim may take, how many, and how long their lease lasts."""

    rows: int
    bytes: int
    """The maximum total ``size`` of the rows. The first row is claimed even if it is larger."""
    lease: timedelta
    topics: TopicSelection = EVERY_TOPIC
    """The topics that this relay publishes, as given by its ``--topics`` option."""
    reachable: TopicSelection = EVERY_TOPIC
    """The topics whose broker is not known to be down."""
    unordered: TopicSelection = NO_TOPIC
    """The topics routed with ``ordering="none"``, whose messages never wait for each other."""
    blocking: TopicSelection = NO_TOPIC
    """The topics routed with ``on_dead="block"``, whose dead messages block later ones."""
    elsewhere: TopicSelection = NO_TOPIC
    """The topics that only other relays publish, but whose events block the later ones of their aggregate."""
    kinds: tuple[str, ...] = (Kind.EVENT.value,)
    """The kinds of rows to claim. Rows of any other kind are skipped."""
    unroutable_apart: bool = False
    """Whether an unroutable message blocks only its own topic instead of its whole aggregate.

    This makes the claim slower, so set it only while unroutable messages exist.
    """
    by_priority: bool = False
    """Whether to claim only Django tasks, starting with the highest priority."""
    due_since: datetime | None = field(default=None, compare=False)
    """A time before which the claim need not search for due rows, which makes it faster.

    The claim still takes older rows if skipping them would break an aggregate's order.

    It is used only if the database has ``supports_due_since``. It is excluded from comparisons
    because the claim's query is cached by the other fields.
    """
    known_pauses: tuple[int, ...] | None = field(default=None, compare=False)
    """The ids of the topic pauses that the relay already knows and has applied.

    If the database has any other pause of topics, the claim takes nothing, so that the relay learns
    of the new pause first. If this is None, the claim does not check for pauses.
    """
    only: tuple[int, ...] = field(default=(), compare=False)
    """If this is not empty, the claim takes only rows that have one of these ids."""

    @property
    def order(self) -> tuple[str, ...]:
        """Return the columns by which a claim sorts rows, in the same order as in the index."""
        return ("niceness", "available_at", "id") if self.by_priority else ("available_at", "id")


# Not frozen, because a frozen dataclass takes three times as long to create.
@dataclass(slots=True)
class Claimed:
    """A row that the relay has claimed, together with the message to publish."""

    row_id: int
    attempts: int
    """The number of counted attempts, including the current one."""
    size: int
    message: Message
    unroutable_for: timedelta | None = None
    """The time since the message was first found to be unroutable.

    It is None if that has not happened since the message was enqueued or requeued.
    """
    uncounted: int = 0
    """1 if the row's ``attempts`` column includes an extra attempt that is not counted, otherwise 0.

    A row with an attempt blocks the later messages of its aggregate, which is the extra attempt's
    only purpose.
    """
    is_suspect: bool = False
    """Whether a relay died or lost its lease while it held the row. Such a row is published alone."""
    routed_to: str | None = None
    """The publishers that the enqueuing process named, as they are stored."""
    target: str = ""
    """The name of the publisher that gets the row, if that is not the target of its route in the settings."""

    @property
    def charged(self) -> int:
        """Return the number of attempts that count towards ``MAX_ATTEMPTS``.

        This is ``attempts``, or one less if the message has been unroutable. Being unroutable does
        not count as a failure, but one attempt stays recorded, because only a message that has been
        attempted blocks later messages of its aggregate.
        """
        return self.attempts if self.unroutable_for is None else self.attempts - 1


@dataclass(frozen=True, slots=True)
class Batch:
    """The messages that one claim has leased, sorted by row id.

    ``token`` identifies the lease, and is needed to record the messages' outcomes.
    """

    token: UUID
    claimed: tuple[Claimed, ...]
    lease: timedelta
    started: float
    """The value of ``time.monotonic()`` just before the claim."""
    prolonged: float = 0.0
    """The value of ``time.monotonic()`` just before the lease was last extended."""
    has_unsent: bool = False
    """Whether any ``UnsentEvent`` existed at the claim."""
    has_consumers: bool = False
    """Whether any consumer was stored."""
    has_forwarded: bool = False
    """Whether any publisher has ever had a delivery."""

    def __len__(self) -> int:
        return len(self.claimed)

    @property
    def lease_end(self) -> float:
        """Return the earliest monotonic time at which the lease can expire."""
        return max(self.started, self.prolonged) + self.lease.total_seconds()

    @property
    def half_time(self) -> float:
        """Return the monotonic time at which half of the original lease has passed."""
        return self.started + self.lease.total_seconds() / 2


@dataclass(frozen=True, slots=True)
class Published:
    """The outcome of a message that its publisher has confirmed."""


@dataclass(frozen=True, slots=True)
class Released:
    """The outcome of a claimed message that was not sent, or that the broker never answered.

    The lease ends, the message stays pending, and the attempt is not counted.
    """

    stays_suspect: bool = False
    """Whether the message is still suspected of crashing a relay, and must again be published
    alone.
    """


@dataclass(frozen=True, slots=True)
class Expired:
    """The message expired before it was sent, so it is discarded."""


@dataclass(frozen=True, slots=True)
class Retry:
    """The outcome of a message that was not published, and becomes due again after ``delay``."""

    delay: timedelta
    reason: str
    cause: str = ""
    """A short code for the failure, used in metrics. It is the value of ``Receipt.kind``."""
    is_charged: bool = True
    """False if the message is unroutable, in which case the attempt does not count.

    For a postponed message it is True, and ``refund`` or ``keeps_position`` is set instead.
    """
    refund: int = 0
    """The number of attempts that must not count, and are subtracted from the row's ``attempts``."""
    keeps_position: bool = False
    """Whether the row keeps one attempt that does not count towards ``MAX_ATTEMPTS``.

    A row with an attempt blocks the later messages of its aggregate, so they cannot overtake it.
    """
    last_cause: str = field(default="", compare=False)
    """The ``Cause`` code of the failure, which is stored in the row's ``last_cause`` column."""


@dataclass(frozen=True, slots=True)
class Dead:
    """The outcome of a message that the relay stops trying to publish.

    The message has used up its attempts, was rejected permanently, or was unroutable for too long.
    """

    reason: str
    cause: str = ""
    """A short code for the failure, used in metrics.

    It is the value of ``Receipt.kind``, or ``abandoned`` if the message had no attempts left when
    it was claimed.
    """
    refund: int = 0
    """The number of earlier attempts that must not count, and are subtracted from ``attempts``."""
    last_cause: str = field(default="", compare=False)
    """The ``Cause`` code of the failure, which is stored in the row's ``last_cause`` column."""


type Settlement = Published | Released | Expired | Retry | Dead
"""The outcome that the relay records for a claimed row."""


def parts_by_size(sizes: Iterable[Sequence[int]], max_bytes: int) -> Iterator[list[int]]:
    """Split rows that begin with an id and a size into lists of ids of at most ``max_bytes`` bytes each.

    A message that is larger than ``max_bytes`` gets a list of its own.
    """
    part: list[int] = []
    total = 0
    for row_id, size, *_ in sizes:
        if part and total + size > max_bytes:
            yield part
            part = []
            total = 0
        part.append(row_id)
        total += size
    if part:
        yield part


def first_within(sizes: Iterable[Sequence[int]], max_bytes: int) -> list[int]:
    """Return the ids of the first rows that fit into ``max_bytes`` bytes, and at least the first one."""
    return next(parts_by_size(sizes, max_bytes), [])
