"""How the outbox is doing, for people, probes and metrics: few statements, however large the table is.

Groups of up to ``COUNTED`` rows are counted; of larger ones the database's estimate is given, and flagged as one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any, TypeAlias

from django.db import connections
from django.db.models import BooleanField, Case, Min, QuerySet, When
from django.db.models import Count as CountOf
from django.db.models.functions import Left, TruncMinute

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.bounded import ScalarQuery, estimated_rows
from django_outbox.databases.clock import DatabaseNow, as_moment, as_parameter
from django_outbox.idempotency.calls import unresolved_calls
from django_outbox.models import (
    IsBlocked,
    OutboxMessage,
    OutboxMessageQuerySet,
    RelayProcess,
)
from django_outbox.operations.dead_letters import count_dead_letters
from django_outbox.operations.states import MessageState
from django_outbox.routing import Kind

# How many messages are in which state.

#: Rows of one state that are counted; each takes about a microsecond, from an index.
COUNTED = 10_000

_Query: TypeAlias = QuerySet[Any, Any]


@dataclass(frozen=True, slots=True)
class Count:
    """How many rows there are of a kind. As text, for people: ``10,000+`` where no further is counted."""

    number: int
    is_estimate: bool = False
    """There are more than are counted: the number is the database's estimate, or just the least."""

    @property
    def counted(self) -> int:
        """How many there are at least."""
        return min(self.number, COUNTED) if self.is_estimate else self.number

    def __str__(self) -> str:
        return f"{self.counted:,}{'+' if self.is_estimate else ''}"


def count_messages(
    messages: OutboxMessageQuerySet,
) -> tuple[datetime, datetime | None, dict[str, Count]]:
    """The database's time, the due time of the oldest due message, and the counts by state."""
    # Each in the order of the index that serves it: a LIMIT without an order could begin at the end of
    # the table where there are none.
    states: dict[str, _Query] = {
        state.value: state.messages(messages).order_by(*state.index_order)
        for state in MessageState
        if state not in (MessageState.BLOCKED, MessageState.OTHER_KIND)
    }
    waiting = messages.pending().order_by("available_at", "id")
    kinds = outbox_settings().routes.kinds
    is_other = Case(When(kind__in=kinds, then=False), default=True, output_field=BooleanField())
    of_kind = waiting.not_leased().annotate(is_other=is_other).values("is_other")
    in_order = waiting.annotate(is_blocked=IsBlocked()).values("is_blocked")
    oldest_due = messages.due().order_by("available_at", "id").values("available_at")
    now, oldest, pending, blocked, other_kind, *others = database_for(messages.db).scalars(
        [
            ScalarQuery(oldest_due[:1], is_value=True),
            ScalarQuery(waiting.values("id")[: COUNTED + 1]),
            ScalarQuery(in_order[:COUNTED], where="is_blocked"),
            ScalarQuery(of_kind[:COUNTED], where="is_other"),
            *(ScalarQuery(state.values("id")[: COUNTED + 1]) for state in states.values()),
        ]
    )
    counts = dict(zip(states, map(Count, others), strict=True))
    # Nearly all that are pending and due were never tried, and most others were. A planner does not know
    # that: of a backlog beside many published rows it would expect a small part.
    due = messages.pending().filter(available_at__lte=DatabaseNow())
    states["ready"] = due.relayed() if other_kind else due
    counts |= _estimates({name: states[name] for name, c in counts.items() if c.number > COUNTED})
    counts["blocked"] = Count(blocked, is_estimate=pending > COUNTED)
    counts["other_kind"] = Count(other_kind, is_estimate=pending > COUNTED)
    connection = connections[messages.db]
    oldest_at = None if oldest is None else as_moment(oldest, connection)
    return as_moment(now, connection), oldest_at, counts


def _estimates(states: Mapping[str, _Query]) -> dict[str, Count]:
    numbers = estimated_rows([state.order_by().values("id") for state in states.values()])
    if numbers is None:
        numbers = [0] * len(states)
    return {
        name: Count(max(number, COUNTED), is_estimate=True)
        for name, number in zip(states, numbers, strict=True)
    }


# Failures: dead and retrying messages grouped by the head of their last error, and topic.

#: Groups that are listed, and characters of an error that tell them apart.
GROUPS = 20
HEAD = 100
#: Messages of a status that are looked at. Of more than these, groups are flagged as estimates.
GROUPED = 100_000


@dataclass(frozen=True, slots=True)
class FailureGroup:
    """Messages of one topic that failed in the same way."""

    error: str
    """The beginning of the last error; empty for those whose relay never came back to say."""
    topic: str
    state: MessageState
    """Dead or retrying."""
    count: int
    oldest: datetime
    """When the oldest of them was enqueued."""
    is_estimate: bool = False
    """There are more failing messages than are looked at: at least so many."""


def failure_groups(messages: OutboxMessageQuerySet) -> tuple[FailureGroup, ...]:
    """The largest groups, at most ``GROUPS`` of them."""
    groups = [*_groups(messages, MessageState.DEAD), *_groups(messages, MessageState.RETRYING)]
    groups.sort(key=lambda group: -group.count)
    return tuple(groups[:GROUPS])


def _groups(messages: OutboxMessageQuerySet, state: MessageState) -> Iterator[FailureGroup]:
    connection = connections[messages.db]
    rows = (
        state.messages(messages)
        .order_by(*state.index_order)
        .annotate(head=Left("last_error", HEAD))
    )
    groups = database_for(messages.db).grouped(
        rows.values("head", "topic", "created_at")[:GROUPED],
        by=("head", "topic"),
        oldest="created_at",
        most=GROUPS,
    )
    merged: dict[tuple[str, str], FailureGroup] = {}
    for (head, topic), count, oldest, looked_at in groups:
        # Only the first line is the error; reasons that people gave follow below it.
        error = head.partition("\n")[0].strip()
        since = as_moment(oldest, connection)
        if known := merged.get((error, topic)):
            count, since = count + known.count, min(since, known.oldest)
        merged[error, topic] = FailureGroup(error, topic, state, count, since, looked_at >= GROUPED)
    yield from merged.values()


# Throughput and latency, from the last published messages.

#: Published messages whose latency is looked at, the last ones first.
SAMPLE = 1_000
#: Published messages that are counted for the rate where the sample does not tell it.
MOST_PUBLISHED = 100_000
_MINUTE = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class Latency:
    """How long messages took until the broker had them: from enqueue, or from when they were due."""

    median: timedelta
    p99: timedelta


def throughput(
    messages: OutboxMessageQuerySet, now: datetime
) -> tuple[float | None, Latency | None]:
    """Messages published in a minute, and the latency of the last ones; None where unknown.

    Where published rows are deleted at settle (``"published": 0``), both are unknown.
    """
    connection = connections[messages.db]
    rows = messages.published().order_by("-published_at")
    columns = ("created_at", "available_at", "attempts", "last_error", "kind", "published_at")
    sample = [
        (as_moment(published_at, connection), _wait(published_at, *times))
        for *times, published_at in rows.values_list(*columns)[:SAMPLE]
    ]
    if not sample:
        keeps_none = outbox_settings().retention.published == timedelta(0)
        return (None if keeps_none else 0.0), None
    rate = _per_minute(rows, [published_at for published_at, _ in sample], now)
    waits = sorted(max(wait, timedelta(0)) for _, wait in sample if wait is not None)
    if not waits:
        return rate, None
    return rate, Latency(waits[(len(waits) - 1) // 2], waits[-(-len(waits) * 99 // 100) - 1])


def _wait(
    published_at: datetime,
    created_at: datetime,
    available_at: datetime,
    attempts: int,
    last_error: str,
    kind: str,
) -> timedelta | None:
    """How long one message took; None where it waited for people, who have requeued it, or for Debezium."""
    if kind == Kind.DEBEZIUM:
        return None
    if attempts > 1:  # after a failure its due time is another one
        return published_at - created_at
    # One that was scheduled, or replayed, has not waited before it was due.
    return None if last_error else published_at - available_at


def _per_minute(
    latest_first: OutboxMessageQuerySet, sampled: list[datetime], now: datetime
) -> float:
    if len(sampled) < SAMPLE or sampled[-1] <= now - _MINUTE:
        return sum(now - _MINUTE < moment <= now for moment in sampled)
    # The last minute has more than the sample.
    connection = connections[latest_first.db]
    since, until = as_parameter(now - _MINUTE, connection), as_parameter(now, connection)
    recent = latest_first.filter(published_at__gt=since, published_at__lte=until)[:MOST_PUBLISHED]
    found = recent.aggregate(number=CountOf("*"), since=Min("published_at"))
    number: int = found["number"]
    if number < MOST_PUBLISHED:
        return number
    # And more than are counted: over the time that these span.
    span = max(now - as_moment(found["since"], connection), timedelta(milliseconds=1))
    return number * (_MINUTE / span)


# How many messages were published in each of the last minutes, for a glance at the trend.

#: The minutes that the chart shows, the present one included.
MINUTES = 30


@dataclass(frozen=True, slots=True)
class Minute:
    """One minute of the database's clock."""

    begins: datetime
    published: int


def published_by_minute(messages: OutboxMessageQuerySet, now: datetime) -> tuple[Minute, ...]:
    """The last ``MINUTES``, the oldest first; fewer where there are more messages than are counted.

    Each minute is counted in full, but for the present one, which is not over. Rows that were deleted,
    at settle or by pruning, are missing.
    """
    present = now.replace(second=0, microsecond=0)
    first = present - timedelta(minutes=MINUTES - 1)
    connection = connections[messages.db]
    rows = (
        messages.published()
        .filter(published_at__gte=as_parameter(first, connection))
        .filter(published_at__lte=as_parameter(now, connection))
        .order_by("-published_at")
        .annotate(minute=TruncMinute("published_at", tzinfo=UTC))
    )
    groups = database_for(messages.db).grouped(
        rows.values("minute")[:MOST_PUBLISHED], by=("minute",), oldest="minute", most=MINUTES
    )
    found = {as_moment(group.oldest, connection): group.number for group in groups}
    if sum(found.values()) >= MOST_PUBLISHED:
        # The oldest minute was not counted to its end.
        first = min(found) + _MINUTE
    minutes = max((present - first) // _MINUTE, 0) + 1
    begins = (present - timedelta(minutes=ago) for ago in reversed(range(minutes)))
    return tuple(Minute(moment, found.get(moment, 0)) for moment in begins)


# The statistics as a whole.

#: Relays that are listed, the last seen first; pruning forgets them after a day.
_RELAYS = 1_000
#: How long a relay that vanished is reported as missing.
MISSED = timedelta(hours=1)


@dataclass(frozen=True, slots=True)
class RelaySeen:
    """One relay, as it last described itself."""

    name: str
    """host:pid, as in the column ``leased_by``."""
    started_at: datetime
    seen_at: datetime
    is_alive: bool
    """Seen within the last minute, and not stopped."""
    has_stopped: bool = False
    """It has said that it stops. One that is neither alive nor stopped was killed, or its machine is gone."""
    open_breakers: Mapping[str, str] = field(default_factory=dict)
    """Publishers whose broker takes no messages, with the reason."""
    open_since: Mapping[str, datetime] = field(default_factory=dict)
    """When each of these breakers opened, by the relay's own clock."""


@dataclass(frozen=True, slots=True)
class OpenCalls:
    """Calls to other systems (``once_outside``) that were begun, and whose outcome nobody knows."""

    count: Count
    oldest: timedelta | None
    """The time since the oldest unresolved call was last updated; None: there is none."""


@dataclass(frozen=True, slots=True)
class Stats:
    """The state of one outbox at one time, by the database's clock."""

    taken_at: datetime
    counts: Mapping[str, Count]
    """By state: ``ready``, ``scheduled``, ``retrying``, ``in_flight``, ``other_kind``, ``dead``,
    ``published`` and ``discarded``, each message once; and ``blocked``, which are among the first three."""
    oldest_due: timedelta | None
    """How long the message that has been due for longest has been so; None: nothing is due."""
    published_per_minute: float | None
    """Over the last minute; None where published rows are deleted at settle."""
    latency: Latency | None
    """Of the last published messages; None where there are none."""
    failures: tuple[FailureGroup, ...]
    """Dead and retrying messages by what is wrong, the largest groups first."""
    relays: tuple[RelaySeen, ...]
    """The relays of the last day, the last seen first."""
    calls: OpenCalls
    """The unresolved calls of this project's consumers."""
    dead_letters: Mapping[str, int | None] = field(default_factory=dict)
    """What this project's consumers gave up, by the queue that holds it; None where the broker does not say.
    Only ``with_dead_letters`` asks."""

    def with_dead_letters(self) -> Stats:
        """These statistics with the broker's counts of dead letters. An unreachable broker costs two seconds."""
        return replace(self, dead_letters=count_dead_letters())

    @property
    def has_more_failures(self) -> bool:
        """Whether there may be kinds of failure beside the ones that are listed."""
        return len(self.failures) == GROUPS

    @property
    def relays_alive(self) -> tuple[RelaySeen, ...]:
        """Relays that were seen within the last minute, and have not stopped."""
        return tuple(relay for relay in self.relays if relay.is_alive)

    @property
    def relays_missing(self) -> tuple[RelaySeen, ...]:
        """Relays that vanished within the last hour, and in whose place none has started since."""
        started = sorted(relay.started_at for relay in self.relays)
        missing = []
        for relay in sorted(self.relays, key=lambda relay: relay.seen_at):
            if relay.is_alive or relay.has_stopped or relay.seen_at < self.taken_at - MISSED:
                continue
            successor = next((moment for moment in started if moment > relay.seen_at), None)
            if successor is None:
                missing.append(relay)
            else:
                started.remove(successor)
        return tuple(missing)

    @property
    def broker_down(self) -> tuple[str, ...]:
        """The publishers that some living relay finds down, by alias."""
        aliases = {alias for relay in self.relays_alive for alias in relay.open_breakers}
        return tuple(sorted(aliases))

    def as_json(self) -> dict[str, Any]:
        """The statistics as JSON-like Python. The keys are stable: docs/reference/commands.md lists them."""
        return {
            "taken_at": self.taken_at.isoformat(),
            "counts": {
                state: {"number": count.number, "is_estimate": count.is_estimate}
                for state, count in self.counts.items()
            },
            "oldest_due_seconds": _seconds(self.oldest_due),
            "published_per_minute": self.published_per_minute,
            "latency": self.latency
            and {
                "median_seconds": _seconds(self.latency.median),
                "p99_seconds": _seconds(self.latency.p99),
            },
            "failures": [
                {
                    "error": group.error,
                    "topic": group.topic,
                    "status": group.state.status,
                    "count": group.count,
                    "is_estimate": group.is_estimate,
                    "oldest": group.oldest.isoformat(),
                }
                for group in self.failures
            ],
            "relays": [
                {
                    "name": relay.name,
                    "started_at": relay.started_at.isoformat(),
                    "seen_at": relay.seen_at.isoformat(),
                    "is_alive": relay.is_alive,
                    "open_breakers": dict(relay.open_breakers),
                }
                for relay in self.relays
            ],
            "broker_down": list(self.broker_down),
            "relays_missing": [relay.name for relay in self.relays_missing],
            "calls_unresolved": {
                "number": self.calls.count.number,
                "is_estimate": self.calls.count.is_estimate,
                "oldest_seconds": _seconds(self.calls.oldest),
            },
            "dead_letters": dict(self.dead_letters),
        }


def collect_stats(*, database: str | None = None, with_calls: bool = True) -> Stats:
    """The statistics of the outbox in this database, by default the one that is written to.

    Unresolved calls may be in other databases: with ``with_calls=False`` none is counted.
    """
    alias = database or outbox_alias()
    messages = OutboxMessage.objects.using(alias)
    taken_at, oldest_due_at, counts = count_messages(messages)
    per_minute, latency = throughput(messages, taken_at)
    return Stats(
        taken_at=taken_at,
        counts=counts,
        oldest_due=None if oldest_due_at is None else max(taken_at - oldest_due_at, timedelta(0)),
        published_per_minute=per_minute,
        latency=latency,
        failures=failure_groups(messages),
        relays=_relays(alias),
        calls=_open_calls(taken_at) if with_calls else OpenCalls(Count(0), None),
    )


def _open_calls(now: datetime) -> OpenCalls:
    """The unresolved calls of every database that this project's consumers are known to write to."""
    number, oldest = 0, None
    for calls in unresolved_calls():
        _now, its_number, updated_at = database_for(calls.db).scalars(
            [
                ScalarQuery(calls.values("pk")[: COUNTED + 1]),
                ScalarQuery(calls.order_by("updated_at").values("updated_at")[:1], is_value=True),
            ]
        )
        number += its_number
        if updated_at is not None:
            since = as_moment(updated_at, connections[calls.db])
            oldest = since if oldest is None else min(oldest, since)
    return OpenCalls(
        Count(min(number, COUNTED), is_estimate=number > COUNTED),
        None if oldest is None else max(now - oldest, timedelta(0)),
    )


def _relays(alias: str) -> tuple[RelaySeen, ...]:
    relays = RelayProcess.objects.using(alias)
    known = relays.with_is_alive().order_by("-seen_at", "name")[:_RELAYS]
    return tuple(
        RelaySeen(
            each.name,
            as_moment(each.started_at, connections[alias]),
            as_moment(each.seen_at, connections[alias]),
            each.is_alive,
            each.stopped_at is not None,
            {name: str(breaker.get("reason", "")) for name, breaker in each.breakers.items()},
            {
                name: datetime.fromisoformat(breaker["since"])
                for name, breaker in each.breakers.items()
                if "since" in breaker
            },
        )
        for each in known
    )


def _seconds(duration: timedelta | None) -> float | None:
    return None if duration is None else duration.total_seconds()
