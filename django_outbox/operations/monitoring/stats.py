"""Collect the outbox statistics for the dashboard, commands, health checks and metrics.

The number of queries is small and does not depend on the size of the table. Up to ``COUNTED`` rows
per state are counted exactly. Above that, the database's estimate is used and is flagged as an
estimate.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any

from django.db import connections, router
from django.db.models import BooleanField, Case, Min, QuerySet, When
from django.db.models import Count as CountOf
from django.db.models.functions import Left

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import inbox_alias
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import alias_for, database_for, outbox_alias
from django_outbox.databases.bounded import ScalarQuery, estimated_rows
from django_outbox.databases.clock import as_moment, as_parameter
from django_outbox.databases.outboxes import listed_aliases, other_listed
from django_outbox.databases.parking import IS_DUE
from django_outbox.databases.vacuum import VacuumHolder
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.messages.routing import MAIL, Kind, TopicSelection
from django_outbox.models import (
    BEAT_RELAY,
    CallState,
    ExternalCall,
    ExternalCallQuerySet,
    IsBlocked,
    OutboxMessage,
    OutboxMessageQuerySet,
    ReceivedSeries,
    RelayProcess,
)
from django_outbox.models.paused import of_topics, stored_pauses
from django_outbox.models.processes import relay_label
from django_outbox.operations.messages.states import (
    OUTBOX_STATES,
    MessageState,
    blocking_the_oldest,
    waiting_for_outage,
)
from django_outbox.operations.monitoring.blocking import BlockingLetter
from django_outbox.operations.monitoring.figures import (
    COUNTED,
    Count,
    ProcessSeen,
    in_seconds,
    missing_processes,
)
from django_outbox.operations.monitoring.flow import ConsumerSeen, FlowRow, consumer_processes
from django_outbox.operations.monitoring.tallies import Tallies, Unrouted
from django_outbox.operations.monitoring.task_queues import TaskQueue, task_queues
from django_outbox.operations.pauses.targets import why_ignored
from django_outbox.relay.paused_messages import held_back, rows_of

# How many messages are in which state.

type _Query = QuerySet[Any, Any]


def count_messages(
    messages: OutboxMessageQuerySet, *, has_pauses: bool = False, with_estimates: bool = True
) -> tuple[datetime, datetime | None, dict[str, Count]]:
    """Return the database's current time, the oldest due time and the message counts by state.

    The oldest due time is None if no message is due. The messages of ``waiting_for_outage()`` are
    counted as ``outage``, and not yet as ``retrying``.

    Pass ``has_pauses=True`` if a topic is paused. The queries for other states then skip the paused
    messages, of which there may be many.
    """
    # Order each query by its index. With a LIMIT but no ordering, the database might start scanning
    # in a part of the table that has no matching rows.
    states: dict[str, _Query] = {
        state.value: _indexed(messages, state)
        for state in OUTBOX_STATES
        if state not in (MessageState.BLOCKED, MessageState.OTHER_KIND)
    }
    states["outage"] = waiting_for_outage(messages)
    waiting = messages.pending().order_by("is_paused", "available_at", "id")
    if has_pauses:
        waiting = waiting.filter(is_paused=False)
    kinds = outbox_settings().relayed_kinds
    is_other = Case(When(kind__in=kinds, then=False), default=True, output_field=BooleanField())
    of_kind = waiting.not_leased().annotate(is_other=is_other).values("is_other")
    in_order = waiting.annotate(is_blocked=IsBlocked()).values("is_blocked")
    oldest_due = messages.due().order_by("available_at", "id")
    # A filter on the kind could scan any number of received events before it finds enough others.
    is_received = Case(When(kind=Kind.RECEIVED, then=True), default=False)
    latest = messages.published().order_by("-published_at").annotate(is_received=is_received)
    of_received = []
    if outbox_settings().celery.receive_from:
        kinds_of_latest = latest.values("is_received")[: COUNTED + 1]
        of_received.append(ScalarQuery(kinds_of_latest, where="is_received"))
    now, oldest, requeued, pending, blocked, other_kind, *others = database_for(
        messages.db
    ).scalars(
        [
            ScalarQuery(oldest_due.values("available_at")[:1], is_value=True),
            ScalarQuery(oldest_due.values("requeued_at")[:1], is_value=True),
            ScalarQuery(waiting.values("id")[: COUNTED + 1]),
            ScalarQuery(in_order[:COUNTED], where="is_blocked"),
            ScalarQuery(of_kind[:COUNTED], where="is_other"),
            *(ScalarQuery(state.values("id")[: COUNTED + 1]) for state in states.values()),
            *of_received,
        ]
    )
    received = others.pop() if of_received else 0
    counts = dict(zip(states, map(Count, others), strict=True))
    if received:
        total = counts["published"].number
        counts["published"] = Count(total - received, is_estimate=total > COUNTED)
    # Almost all due pending messages were never attempted, but the query planner does not know that
    # and would underestimate a backlog. So estimate the due messages without the attempts
    # condition.
    due = messages.pending().filter(IS_DUE)
    states["ready"] = due.relayed() if other_kind else due
    large = {name: states[name] for name, count in counts.items() if count.number > COUNTED}
    counts |= dict.fromkeys(large, Count(COUNTED, is_estimate=True))
    if with_estimates:
        counts |= _estimates(large)
    counts["blocked"] = Count(blocked, is_estimate=pending > COUNTED)
    counts["other_kind"] = Count(other_kind, is_estimate=pending > COUNTED)
    connection = connections[messages.db]
    oldest_at = None if oldest is None else as_moment(oldest, connection)
    if requeued is not None:
        oldest_at = _due_since(oldest_due)
    return as_moment(now, connection), oldest_at, counts


def _due_since(due: OutboxMessageQuerySet) -> datetime | None:
    """Return the earliest time at which one of these messages became due, or None if there are
    none.

    For a requeued message this is the time of the requeue, because its ``available_at`` was
    backdated to keep its place in the order.
    """
    connection = connections[due.db]
    times = due.values_list("available_at", "requeued_at")[:SAMPLE]
    return min(
        (max(as_moment(each, connection) for each in row if each) for row in times), default=None
    )


def _estimates(states: Mapping[str, _Query]) -> dict[str, Count]:
    numbers = estimated_rows([state.order_by().values("id") for state in states.values()])
    if numbers is None:
        return {}
    return {
        name: Count(max(number, COUNTED), is_estimate=True)
        for name, number in zip(states, numbers, strict=True)
    }


# Failures: dead and retrying messages, grouped by topic and by the start of their last error.

#: GROUPS is the maximum number of groups. Errors are grouped by their first HEAD characters.
GROUPS = 20
HEAD = 100
#: The maximum number of messages inspected per state. Above it, counts are flagged as estimates.
GROUPED = 10_000


@dataclass(frozen=True, slots=True)
class FailureGroup:
    """Messages of one topic that failed in the same way."""

    error: str
    """The beginning of the last error. It is empty if the relay never recorded an outcome."""
    topic: str
    state: MessageState
    """The state of these messages, which is either dead or retrying."""
    count: int
    oldest: datetime
    """The time when the oldest message of the group was enqueued."""
    is_estimate: bool = False
    """Whether only some failed messages were inspected, so that ``count`` is a lower bound."""
    cause: str = ""
    """The stored ``Cause``. It is empty if the failures have none."""
    key_error: str = ""
    """The whole error if a key is missing, because its end says where to get the key."""

    @property
    def text(self) -> str:
        """Return the error to display. It ends with an ellipsis if it may have been cut."""
        return self.key_error or self.error + "…" * (len(self.error) >= HEAD - 1)


def failure_groups(
    messages: OutboxMessageQuerySet,
    states: Sequence[MessageState] = (MessageState.DEAD, MessageState.RETRYING),
    *,
    has_held: bool,
) -> tuple[FailureGroup, ...]:
    """Group the messages in these states by state, topic and error, and return the largest groups.

    At most ``GROUPS`` are returned, with the largest first.
    """
    groups = [group for state in states for group in _groups(_indexed(messages, state), state)]
    if has_held:
        groups += _groups(waiting_for_outage(messages), MessageState.RETRYING)
    groups.sort(key=lambda group: -group.count)
    return tuple(groups[:GROUPS])


def _indexed(messages: OutboxMessageQuerySet, state: MessageState) -> OutboxMessageQuerySet:
    """Return the messages in this state that its index has, which omits ``waiting_for_outage()``."""
    rows = messages.retrying() if state is MessageState.RETRYING else state.messages(messages)
    return rows.order_by(*state.index_order)


def _groups(messages: OutboxMessageQuerySet, state: MessageState) -> Iterator[FailureGroup]:
    connection = connections[messages.db]
    rows = messages.annotate(head=Left("last_error", HEAD))
    groups = database_for(messages.db).grouped(
        rows.values("head", "topic", "last_cause", "created_at")[:GROUPED],
        by=("head", "topic", "last_cause"),
        oldest="created_at",
        limit=GROUPS,
    )
    merged: dict[tuple[str, str], FailureGroup] = {}
    for (head, topic, cause), count, oldest, looked_at in groups:
        error = head.partition("\n")[0].strip()
        since = as_moment(oldest, connection)
        if known := merged.get((error, topic)):
            count, since = count + known.count, min(since, known.oldest)
            cause = known.cause or cause
        merged[error, topic] = FailureGroup(
            error, topic, state, count, since, looked_at >= GROUPED, cause
        )
    for group in merged.values():
        key_error = ""
        if group.cause == Cause.MISSING_KEY:
            same = rows.filter(topic=group.topic, last_error__startswith=group.error)
            key_error = same.values_list("last_error", flat=True).first() or ""
        yield replace(group, key_error=key_error.partition("\n")[0])


# Throughput and latency, from the last published messages.

#: The number of messages that are sampled, for example the most recently published ones to compute
#: the latency.
SAMPLE = 1_000
#: The maximum number of messages counted for the rate if the sample covers less than a minute.
MOST_PUBLISHED = 100_000
_MINUTE = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class Latency:
    """The time from when messages were enqueued or became due until the broker confirmed them."""

    median: timedelta
    p99: timedelta


def throughput(
    messages: OutboxMessageQuerySet, now: datetime
) -> tuple[float | None, Latency | None]:
    """Return the number of messages published per minute and the latency of recent messages.

    A value is None if it is unknown. Both are unknown if messages are deleted as soon as they are
    published (``"published": 0`` in ``RETENTION``).
    """
    rows = messages.published().order_by("-published_at")
    columns = ("created_at", "available_at", "attempts", "last_error", "kind", "published_at")
    sample = list(rows.values_list(*columns, named=True)[:SAMPLE])
    if not sample:
        keeps_none = outbox_settings().retention.published == timedelta(0)
        return (None if keeps_none else 0.0), None
    rate = _per_minute(rows, sample, now)
    waits = sorted(max(wait, timedelta(0)) for wait in map(_wait, sample) if wait is not None)
    if not waits:
        return rate, None
    return rate, Latency(waits[(len(waits) - 1) // 2], waits[-(-len(waits) * 99 // 100) - 1])


def _wait(row: Any) -> timedelta | None:
    """Return the latency of one message, or None if it was requeued or needed no relay."""
    if row.kind in (Kind.DEBEZIUM, Kind.RECEIVED):
        return None
    # After a failure, the due time is another one. For a scheduled or replayed message, the time
    # before it was due does not count as latency.
    wait: timedelta = row.published_at - (row.created_at if row.attempts > 1 else row.available_at)
    return wait if row.attempts > 1 or not row.last_error else None


def _per_minute(latest_first: OutboxMessageQuerySet, sample: Sequence[Any], now: datetime) -> float:
    connection = connections[latest_first.db]
    if len(sample) < SAMPLE or as_moment(sample[-1].published_at, connection) <= now - _MINUTE:
        own = (as_moment(it.published_at, connection) for it in sample if it.kind != Kind.RECEIVED)
        return sum(now - _MINUTE < moment <= now for moment in own)
    # More messages were published in the last minute than the sample contains.
    if any(each.kind == Kind.RECEIVED for each in sample):
        latest_first = latest_first.exclude(kind=Kind.RECEIVED)
    since, until = as_parameter(now - _MINUTE, connection), as_parameter(now, connection)
    recent = latest_first.filter(published_at__gt=since, published_at__lte=until)[:MOST_PUBLISHED]
    found = recent.aggregate(number=CountOf("*"), since=Min("published_at"))
    number: int = found["number"]
    if number < MOST_PUBLISHED:
        return number
    # The count reached its limit, so extrapolate from the period that the counted messages cover.
    span = max(now - as_moment(found["since"], connection), timedelta(milliseconds=1))
    return number * (_MINUTE / span)


# The statistics as a whole.

#: The maximum number of relays listed, most recently seen first. Pruning deletes them after a day.
_RELAYS = 1_000


@dataclass(frozen=True, slots=True)
class RelaySeen(ProcessSeen):
    """The status that one relay process last reported."""

    open_breakers: Mapping[str, str] = field(default_factory=dict)
    """The publishers whose circuit breaker is open, each mapped to the reason."""
    open_since: Mapping[str, datetime] = field(default_factory=dict)
    """The time when each open circuit breaker opened, by the relay's clock."""
    probes: Mapping[str, str] = field(default_factory=dict)
    """Maps each publisher whose broker the relay has checked to the problem, or to "" if it answered."""

    @property
    def state(self) -> str:
        """Return the relay's state: ``running``, ``stopped``, or ``killed`` if it vanished without
        shutting down.
        """
        if self.is_alive:
            return "running"
        return "stopped" if self.has_stopped or self.is_task else "killed"

    @property
    def is_task(self) -> bool:
        """Return whether this stands for the runs of the relay task instead of for a process."""
        return self.name == BEAT_RELAY

    @property
    def label(self) -> str:
        """Return the name that people see."""
        return relay_label(self.name)


@dataclass(frozen=True, slots=True)
class OpenCalls:
    """A summary of the ``once_outside`` calls that were started but whose outcome is unknown."""

    count: Count
    oldest: timedelta | None
    """The time since the oldest unresolved call was last updated, or None if there is none."""


_NO_CALLS = OpenCalls(Count(0), None)


@dataclass(frozen=True, slots=True)
class PauseSeen:
    """An active pause of a topic, a consumer or a queue, as the statistics report it."""

    kind: str
    name: str
    paused_by: str
    reason: str
    paused_at: datetime
    ends_at: datetime | None
    topics: tuple[str, ...] = ()
    """The topic patterns that relays do not publish because of this pause."""
    queues: tuple[str, ...] = ()
    """The broker queues that are not read because this consumer is paused.

    Only ``collect_status()`` fills this in.
    """
    problem: str = ""
    """Why the pause has no effect under the current settings, or an empty string."""

    @property
    def note(self) -> str:
        """Return who paused the work and why, in the form ``name: reason``."""
        return f"{self.paused_by}: {self.reason}"

    def as_json(self) -> dict[str, Any]:
        """Return the pause as a JSON-serialisable dictionary."""
        return {
            **{name: getattr(self, name) for name in ("kind", "name", "paused_by", "reason")},
            "paused_at": self.paused_at.isoformat(),
            "ends_at": self.ends_at and self.ends_at.isoformat(),
        }


@dataclass(frozen=True, slots=True)
class OutageSeen:
    """A consumer or task whose messages wait, because it has raised an exception of ``outage_on``."""

    kind: str
    name: str
    since: datetime
    error: str
    """The class of the last exception."""
    holds_back: bool = False
    """Whether all of its messages wait, and not only those that have failed."""
    id: int | None = None
    """The id of the ``Outage`` row, or None on a broker."""

    def as_json(self) -> dict[str, Any]:
        """Return the outage as a JSON-serialisable dictionary."""
        names = ("kind", "name", "error", "holds_back")
        return {**{each: getattr(self, each) for each in names}, "since": self.since.isoformat()}


@dataclass(frozen=True, slots=True)
class LimitSeen:
    """A consumer or task whose messages wait because of a limit or ``PostponeConsumer``."""

    kind: str
    name: str
    limit: str
    """The option that has been reached, such as ``max_rate=5/s``. It is empty during ``held_for``."""
    held_for: timedelta
    backlog: Count
    duration: timedelta | None
    """How long the counted backlog will take at this limit, or None if that is unknown."""

    def as_json(self) -> dict[str, Any]:
        """Return the limit as a JSON-serialisable dictionary."""
        return {
            **{each: getattr(self, each) for each in ("kind", "name", "limit")},
            "held_seconds": in_seconds(self.held_for),
            "backlog": self.backlog.as_json(),
            "backlog_seconds": in_seconds(self.duration),
        }


@dataclass(frozen=True, slots=True)
class UnhandledTopic:
    """The received events of one topic that wait for a consumer, or for a task that no code has."""

    kind: str
    """``unhandled`` if ``name`` is that of their queue, and ``consumer`` if it is that of the task."""
    name: str
    topic: str
    count: Count
    oldest: timedelta

    def as_json(self) -> dict[str, Any]:
        """Return the figures as a JSON-serialisable dictionary."""
        return {
            **{each: getattr(self, each) for each in ("kind", "name", "topic")},
            **self.count.as_json(),
            "oldest_seconds": in_seconds(self.oldest),
        }


@dataclass(frozen=True, slots=True)
class Stats:
    """A snapshot of the statistics of one outbox. Times are by the database's clock."""

    taken_at: datetime
    counts: Mapping[str, Count]
    """The number of messages in each state.

    Each message is counted in one of ``ready``, ``scheduled``, ``retrying``, ``in_flight``,
    ``paused``, ``other_kind``, ``dead``, ``published`` and ``discarded``. Messages counted as ``blocked`` are
    also counted as ready, scheduled or retrying.
    """
    oldest_due: timedelta | None = None
    """How long the oldest due message has been due, or None if no message is due."""
    published_per_minute: float | None = None
    """The number of messages published in the last minute.

    It is None if messages are deleted as soon as they are published, so that none can be counted.
    """
    latency: Latency | None = None
    """The latency of recently published messages, or None if none of them has a measurable one."""
    failures: tuple[FailureGroup, ...] = ()
    """The dead and retrying messages, grouped by topic and error, with the largest group first."""
    relays: tuple[RelaySeen, ...] = ()
    """The relays that were seen within the last day, with the most recently seen first."""
    calls: OpenCalls = _NO_CALLS
    """A summary of the external requests of ``once_outside`` whose outcome is unknown."""
    oldest_blocked_by: int | None = None
    """The primary key of the failed message that blocks the oldest due message, if there is one."""
    oldest_blocked_cause: str = field(default="", kw_only=True)
    """The ``Cause`` of that message's last failure."""
    pauses: tuple[PauseSeen, ...] = field(default=(), kw_only=True)
    """The pauses that are in force, oldest first."""

    # collect_status() fills the remaining fields.
    dead_letters: Mapping[str, int | None] = field(default_factory=dict)
    """The number of dead letters in each of the brokers' queues, or None if the broker reports no count."""
    brokers: Mapping[str, str] = field(default_factory=dict)
    """Maps each broker that this process asked to the problem, or to "" if it answered."""
    consumers: tuple[ConsumerSeen, ...] = ()
    """The consumer processes that were seen within the last day, with the most recently seen first."""
    flow: tuple[FlowRow, ...] = ()
    """The backlog, rates and failures of each queue, consumer and other destination."""
    tallies: Mapping[tuple[str, str], Tallies] = field(default_factory=dict, kw_only=True)
    """The stored deliveries of each consumer, task and publisher by state. The keys are ``(kind, name)``."""
    unrouted: tuple[Unrouted, ...] = field(default=(), kw_only=True)
    """The due events that wait for Celery's workers to relay them. ``tallies`` leaves them out."""
    unhandled: tuple[Tallies, ...] = field(default=(), kw_only=True)
    """The destinations at which received events wait for new code. ``tallies`` leaves those events out."""
    unhandled_topics: tuple[UnhandledTopic, ...] = field(default=(), kw_only=True)
    """The same events by their topic."""
    recreated_queues: Mapping[str, timedelta] = field(default_factory=dict, kw_only=True)
    """How long ago each queue that was recently deleted has been created again."""
    missing_events: Sequence[ReceivedSeries] = field(default=(), kw_only=True)
    """The events that senders have put into a queue, and that have never arrived."""
    blocking_letters: tuple[BlockingLetter, ...] = field(default=(), kw_only=True)
    """The dead letters for which later events wait."""
    unsent_events: Mapping[str, tuple[Count, timedelta]] = field(default_factory=dict, kw_only=True)
    """For each publisher, the events that relays with other settings have left out, and the longest wait."""
    reported: tuple[Tallies, ...] = field(default=(), kw_only=True)
    """The running and unfinished messages of each consumer and task on a broker, from the heartbeats."""
    limited: tuple[LimitSeen, ...] = field(default=(), kw_only=True)
    """The consumers and tasks that are at their limit."""
    outages: tuple[OutageSeen, ...] = field(default=(), kw_only=True)
    """The consumers and tasks that wait for a service."""
    has_held: bool = field(default=False, kw_only=True)
    """Whether a relay has postponed a message for an outage, and the message has no attempt."""
    connector: str | None = field(default=None, kw_only=True)
    """The Debezium connector's ``ConnectorState``, or None if no route uses Debezium."""
    refusing_mailers: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    """The last error of each mailer whose server has refused every mail for a long time, by its topic."""
    vacuum_holders: tuple[VacuumHolder, ...] = field(default=(), kw_only=True)
    """What has kept PostgreSQL from removing old row versions for a long time, the oldest first."""
    missing_calls: Mapping[str, int] = field(default_factory=dict, kw_only=True)
    """For each durable task, how many calls of the last day reached a worker but were not in the database."""
    unpruned_for: timedelta | None = field(default=None, kw_only=True)
    """For how long the oldest row has outlived its retention, if pruning should have deleted it by now."""
    extra: Mapping[str, Any] = field(default_factory=dict)
    """Values that ``StatusExtension`` objects have added, each under a key of its own."""

    def pause_of(self, kind: str, name: str) -> PauseSeen | None:
        """Return the pause that stops this queue or consumer, or None if it is not paused.

        ``kind`` is ``"queue"`` or ``"consumer"``. A queue is also stopped by the pause of its
        consumer.
        """
        for each in (it for it in self.pauses if not it.problem):
            if (each.kind, each.name) == (kind, name) or (kind == "queue" and name in each.queues):
                return each
        return None

    @property
    def task_queues(self) -> list[TaskQueue]:
        """Return the durable calls and the workers of each Celery queue, with the longest wait first."""
        return task_queues(self.tallies, self.consumers)

    @property
    def has_more_failures(self) -> bool:
        """Return whether there may be more groups of failures than ``failures`` lists."""
        return len(self.failures) == GROUPS

    @property
    def relays_alive(self) -> tuple[RelaySeen, ...]:
        """Return the relays that were seen within the last minute and have not stopped."""
        return tuple(relay for relay in self.relays if relay.is_alive)

    @property
    def relays_missing(self) -> tuple[RelaySeen, ...]:
        """Return the relays that disappeared within the last hour and have not been replaced."""
        return missing_processes(self.relays, self.taken_at)

    @property
    def broker_problems(self) -> dict[str, str]:
        """Map the alias of each checked broker to its problem, or to an empty string if it is up.

        A broker has a problem if any running relay or this process has reported one.
        """
        found: dict[str, str] = {}
        relays = self.relays_alive
        for checks in (
            *(r.open_breakers for r in relays),
            *(r.probes for r in relays),
            self.brokers,
        ):
            for alias, problem in checks.items():
                found[alias] = found.get(alias) or problem
        return found | {alias: found[alias] or "down" for alias in self.broker_down}

    @property
    def broker_down(self) -> tuple[str, ...]:
        """Return the aliases of the publishers whose broker a running relay reports as down."""
        aliases = {alias for relay in self.relays_alive for alias in relay.open_breakers}
        return tuple(sorted(aliases))

    def as_json(self) -> dict[str, Any]:
        """Return the statistics as a JSON-serialisable dictionary.

        The keys are stable and are listed in docs/reference/commands.md.
        """
        optional = {
            "unhandled_events": [each.as_json() for each in self.unhandled_topics],
        }
        return {
            "taken_at": self.taken_at.isoformat(),
            "counts": {state: count.as_json() for state, count in self.counts.items()},
            "oldest_due_seconds": in_seconds(self.oldest_due),
            "published_per_minute": self.published_per_minute,
            "latency": self.latency
            and {
                "median_seconds": in_seconds(self.latency.median),
                "p99_seconds": in_seconds(self.latency.p99),
            },
            "failures": [
                {
                    "error": group.error,
                    "cause": group.cause,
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
                **self.calls.count.as_json(),
                "oldest_seconds": in_seconds(self.calls.oldest),
            },
            "limited": [each.as_json() for each in self.limited],
            "outages": [each.as_json() for each in self.outages],
            "pauses": [each.as_json() for each in self.pauses],
            "dead_letters": dict(self.dead_letters),
            "brokers": self.broker_problems,
            "flow": [row.as_json() for row in self.flow],
            "deliveries": [
                {"kind": each.kind, "name": each.name, **each.as_json()}
                for each in self.tallies.values()
            ],
            "task_queues": [each.as_json() for each in self.task_queues],
            "consumers": [each.as_json() for each in self.consumers],
            **{key: value for key, value in optional.items() if value},
        }


def collect_stats(
    *, database: str | None = None, with_calls: bool = True, with_estimates: bool = True
) -> Stats:
    """Return the statistics of the outbox and its relays.

    They leave out the consumers and the brokers' queues, which ``collect_status()`` adds. If Celery's
    workers should run the relay and do not, their heartbeats are included, because they show why.

    :param database: The database alias. The default is the database that the outbox writes to.
    :param with_calls: Whether to count unresolved external calls, which may require queries to
        other databases.
    :param with_estimates: If false, a count above 10,000 is returned as 10,000, which saves a query.
    """
    alias = database or outbox_alias()
    messages = OutboxMessage.objects.using(alias)
    stats = stats_of_backlog(alias, with_estimates=with_estimates)
    per_minute, latency = throughput(messages, stats.taken_at)
    return replace(
        stats,
        published_per_minute=per_minute,
        latency=latency,
        failures=failure_groups(messages, has_held=stats.has_held),
        calls=_open_calls(alias, stats.taken_at) if with_calls else _NO_CALLS,
    )


def stats_of_backlog(alias: str, *, with_estimates: bool) -> Stats:
    """Return ``collect_stats()`` without the throughput, the failures and the external calls."""
    messages = OutboxMessage.objects.using(alias)
    pauses = _pauses(alias)
    topics = TopicSelection.only(pattern for each in pauses for pattern in each.topics)
    taken_at, oldest_due_at, counts = count_messages(
        messages, has_pauses=not topics.is_nothing, with_estimates=with_estimates
    )
    tried = counts["retrying"]
    held = counts.pop("outage")
    counts["retrying"] = Count(tried.number + held.number, tried.is_estimate or held.is_estimate)
    if oldest_due_at is not None and not topics.is_nothing:
        oldest_due_at = _count_as_paused(messages, topics, counts)
    oldest_due = None if oldest_due_at is None else max(taken_at - oldest_due_at, timedelta(0))
    may_be_stuck = counts["blocked"].number and (counts["retrying"].number or counts["dead"].number)
    blocking = blocking_the_oldest(messages) if may_be_stuck else None
    relays = relays_seen(alias)
    misses_ticks = outbox_settings().celery.app and not any(each.is_alive for each in relays)
    return Stats(
        taken_at=taken_at,
        counts=counts,
        oldest_due=oldest_due,
        oldest_blocked_by=None if blocking is None else blocking.pk,
        oldest_blocked_cause="" if blocking is None else blocking.last_cause or "",
        relays=relays,
        consumers=consumer_processes(alias) if misses_ticks else (),
        pauses=pauses,
        has_held=held.number > 0,
    )


def stats_of_due(alias: str, ids: Sequence[Any] | None, now: datetime) -> Stats:
    """Return statistics that have at least the number of ready messages and their waiting time.

    ``ids`` are those of all due messages, or None if there are too many to list. The other states
    may be left uncounted, and their numbers are then lower bounds of zero.
    """
    if ids is None or (ids and any(each.topics for each in _pauses(alias))):
        return collect_stats(database=alias, with_calls=False)
    # A condition on the status would let the database read the index of pending messages again.
    due = OutboxMessage.objects.using(alias).filter(id__in=ids).order_by()
    counts = {state.value: Count(0, is_estimate=True) for state in OUTBOX_STATES}
    counts["ready"] = Count(list(due.values_list("attempts", flat=True)).count(0))
    since = _due_since(due)
    return Stats(now, counts, None if since is None else max(now - since, timedelta(0)))


def _pauses(alias: str) -> tuple[PauseSeen, ...]:
    connection = connections[alias]
    return tuple(
        PauseSeen(
            *(each.kind, each.name, each.paused_by, each.reason),
            as_moment(each.paused_at, connection),
            each.ends_at and as_moment(each.ends_at, connection),
            tuple(each.topics.split()),
            problem=why_ignored(each),
        )
        for each in stored_pauses(alias)
        if each.is_active
    )


def _count_as_paused(
    messages: OutboxMessageQuerySet, topics: TopicSelection, counts: dict[str, Count]
) -> datetime | None:
    """Move paused messages from ``ready`` and ``retrying`` to ``paused`` in ``counts``.

    This is needed for messages of the paused ``topics`` that no relay has marked as paused yet.
    Beyond the first ``SAMPLE`` due messages, only a message's own topic counts, and not its aggregate.
    Return the time at which the oldest that is not paused became due, or None if there is none.
    """
    due = messages.due().order_by("available_at", "id")
    rows = rows_of(due[:SAMPLE])
    held = held_back(messages.db, rows, topics)
    tried = sum(row.was_tried for row in rows if row.id in held)
    changes = {"paused": len(held), "retrying": -tried, "ready": tried - len(held)}
    if len(rows) == SAMPLE:
        is_paused, rest = of_topics(topics), due.exclude(id__in=held)
        parts = (rest.filter(it, attempts=0).values("id") for it in (is_paused, ~is_paused))
        queries = [ScalarQuery(each[: COUNTED + 1]) for each in parts]
        _now, paused, ready = database_for(messages.db).scalars(queries)
        changes |= {"paused": len(held) + paused, "ready": -paused + changes["ready"]}
        if paused > COUNTED:
            counts["paused"] = replace(counts["paused"], is_estimate=True)
        if ready <= COUNTED:
            counts["ready"], changes["ready"] = Count(ready), 0
        if len(held) == SAMPLE:
            rows = [*rows, *rows_of(rest.filter(~is_paused)[:SAMPLE])]
            held = held_back(messages.db, rows, topics)
    for state, change in changes.items():
        counts[state] = replace(counts[state], number=max(counts[state].number + change, 0))
    free = (row for row in rows if row.id not in held)
    return min((max(row.due, row.requeued_at or row.due) for row in free), default=None)


def unresolved_calls(*, without: Collection[str] = ()) -> Iterator[ExternalCallQuerySet]:
    """Yield the external requests whose outcome is unknown, as one queryset for each database.

    The databases in ``without`` are skipped.
    """
    aliases = {alias_for(ExternalCall), *map(inbox_alias, all_consumers())}
    for alias in sorted({*aliases, *listed_aliases()} - {*other_listed(), *without}):
        # While a tenant is active, django-tenants allows no migration of a table that tenants share.
        if router.allow_migrate_model(alias, ExternalCall) or (
            is_configured(alias) and has_table(ExternalCall, alias)
        ):
            # The redundant condition on the state lets the planner use the index.
            states = (CallState.RESERVED, CallState.UNKNOWN)
            yield ExternalCall.objects.using(alias).unresolved().filter(state__in=states)


def _open_calls(alias: str, now: datetime) -> OpenCalls:
    """Count the external calls with an unknown outcome in the consumers' databases.

    Other listed outboxes are left out, because they have their own statistics and may be down.
    """
    number, oldest = 0, None
    others = set(listed_aliases()) - {alias}
    for calls in unresolved_calls(without=others):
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


def relays_seen(alias: str) -> tuple[RelaySeen, ...]:
    """Return what the relays of this database have last reported."""
    relays = RelayProcess.objects.using(alias)
    known = relays.with_is_alive().order_by("-seen_at", "name")[:_RELAYS]
    return _by_process(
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
            each.probes or {},
        )
        for each in known
    )


def _by_process(rows: Iterable[RelaySeen]) -> tuple[RelaySeen, ...]:
    """Merge the rows of each process. A thread that sends e-mail has its own, named ``host:pid label``."""
    threads = defaultdict[str, list[RelaySeen]](list)
    for row in rows:
        threads[row.name.partition(f" {MAIL}.")[0]].append(row)
    merged = []
    for name, own in threads.items():
        main = next((each for each in own if each.name == name), own[0])
        for other in [each for each in own if each is not main and each.is_alive]:
            main = replace(
                main,
                open_breakers={**main.open_breakers, **other.open_breakers},
                open_since={**main.open_since, **other.open_since},
                probes={**other.probes, **main.probes},
            )
        merged.append(main)
    return tuple(merged)
