"""Count the stored deliveries of each consumer, task and publisher by their state.

The figures come from the table alone, so they survive a restart of every process. The number of
queries depends neither on the number of deliveries nor on the number of consumers.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models import (
    BooleanField,
    Case,
    CharField,
    Exists,
    F,
    IntegerField,
    OuterRef,
    Q,
    QuerySet,
    Value,
    When,
)
from django.db.models.functions import Coalesce, Concat, Least

from django_outbox.causes import STALL_CAUSES
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.bounded import oldest_of_groups
from django_outbox.databases.clock import DatabaseNow, as_moment
from django_outbox.databases.features import uses_sql
from django_outbox.databases.parking import IS_DUE, IS_DUE_LATER
from django_outbox.deliveries import conditions
from django_outbox.foundation.orm.reading_once import read_once
from django_outbox.messages.routing import DJANGO_TASKS, DURABLE_TASKS, TASK_CONSUMERS
from django_outbox.models import Delivery, Destination, DestinationKind, Status
from django_outbox.models.deliveries import LANE_ORDER
from django_outbox.models.paused import Paused, read_pauses
from django_outbox.operations.messages.states import (
    WORST_FIRST,
    MessageState,
    deliveries_in,
    delivery_rank,
)
from django_outbox.operations.monitoring import figures
from django_outbox.operations.monitoring.figures import Count, Subject, in_seconds
from django_outbox.operations.monitoring.flow import QUEUE
from django_outbox.operations.monitoring.waits import due_since, in_grace_period

#: The states that are counted, by the names that URLs, JSON and metrics use.
STATES: Final = {
    each.delivery_name: each
    for each in (
        MessageState.READY,
        MessageState.IN_FLIGHT,
        MessageState.BLOCKED,
        MessageState.RETRYING,
        MessageState.SCHEDULED,
        MessageState.PAUSED,
        MessageState.DEAD,
    )
}
#: The states of a delivery that waits only for its next attempt.
WAITING: Final = (MessageState.READY, MessageState.RETRYING, MessageState.SCHEDULED)
#: The ``kind`` of the tallies of a Django task or a durable Celery task.
TASK: Final = "task"

#: The maximum number of blocked deliveries that are counted, for all destinations together.
_BLOCKED: Final = 20_000
#: The number of most recently finished deliveries that show which consumers and tasks succeed.
_DONE: Final = 1_000
#: The maximum number of deliveries whose details are read, so that a problem can name them.
_EXAMPLES: Final = 5_000
#: Deliveries with at least this many attempts are in the same cohort.
MANY_ATTEMPTS: Final = 3
_KINDS: Final = (DestinationKind.CONSUMER, DestinationKind.PUBLISHER, DestinationKind.UNHANDLED)
_IS_DUE: Final = deliveries_in(MessageState.READY)
#: The rank of due deliveries that are claimed. With one more column to group by, PostgreSQL would sort
#: the whole backlog.
_CLAIMED: Final = -1
type _Rows = QuerySet[Any, Any]


class Example(NamedTuple):
    """The details of one delivery, by which a problem names it."""

    message_id: UUID | str
    """It is a string if a Celery task was called with an id that is not a UUID."""
    topic: str
    attempts: int
    worker: str
    """The process that claimed the delivery last."""
    error: str
    """The last error."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cohort:
    """The deliveries of one destination and task that have the same state and a similar past."""

    state: MessageState
    attempts: int
    """The number of attempts that each has used, up to ``MANY_ATTEMPTS``. A running attempt is included."""
    is_claimed: bool = False
    """Whether they are due, and a worker has prefetched them."""
    was_interrupted: bool = False
    """Whether the last attempt that ended has no result, because its process died or lost the lease."""
    is_unknown: bool = False
    """Whether a worker or broker did not know what to do with them."""
    is_blocking: bool = False
    """Whether each has been attempted, and later deliveries of its aggregate wait for it."""
    cause: str = ""
    """The ``Cause`` of the last attempt that has a result."""
    task_queue: str = ""
    """The queue of a task's calls."""
    is_in_outbox: bool = False
    """Whether they are calls or events that have no delivery yet."""
    number: int
    age: timedelta
    since_first_attempt: timedelta
    """The time since the earliest attempt of any of them began, or 0 if there was none."""
    since_last_attempt: timedelta
    """The time since the latest attempt of any of them began, or 0 if there was none."""
    example: Example | None = None
    """The oldest delivery. It is None if the deliveries are done or have never been attempted."""


@dataclass(frozen=True, slots=True)
class Unrouted:
    """The due events of one topic that are still in the outbox."""

    topic: str
    consumers: frozenset[str]
    """The consumers that will get a delivery of each."""
    count: Count
    oldest: timedelta


@dataclass(frozen=True, slots=True)
class Tally:
    """The number of deliveries in one state, and the oldest of them."""

    count: Count
    oldest: timedelta | None = None
    """The age of the oldest delivery, or None if there is none.

    It is measured from the due time for due and blocked deliveries, from the start of the attempt
    for running ones, from the first attempt for retrying and postponed ones, from the creation for
    paused ones, and from the last failure for dead ones.
    """

    def as_json(self) -> dict[str, Any]:
        """Return the count and the age as a JSON-serialisable dictionary."""
        return {**self.count.as_json(), "oldest_seconds": in_seconds(self.oldest)}


@dataclass(frozen=True, slots=True)
class Tallies(Subject):
    """The unfinished and dead deliveries of one consumer, task or publisher.

    ``tallies["due"]`` is the ``Tally`` of one of the ``STATES``.
    """

    kind: str
    """``consumer``, ``publisher``, ``task``, or ``unhandled`` for the received events of a queue."""
    name: str
    cohorts: tuple[Cohort, ...] = ()
    is_paused: bool = False
    """Whether the consumer is paused. Its due deliveries then count as paused."""
    capped: frozenset[str] = frozenset()
    """The states whose counts are lower bounds, because counting stopped at a limit."""
    queue: str = ""
    """The broker's queue, if these are not stored deliveries but the messages that workers report."""
    run_by: str = ""
    """The consumer that runs a task. If both kinds of task have the name, it is the one with more waiting."""
    has_patterns: bool = True
    """Whether the destination is subscribed to any topic."""

    @property
    def consumer(self) -> str:
        """The name of the consumer or publisher that gets the deliveries."""
        return self.run_by or self.name

    def __getitem__(self, state: str) -> Tally:
        states = _states_of(state, is_paused=self.is_paused)
        return self.tally(lambda each: each.state in states, is_estimate=state in self.capped)

    def tally(self, matches: Callable[[Cohort], object], *, is_estimate: bool = False) -> Tally:
        """Return the tally of the cohorts for which ``matches`` returns true."""
        found = [each for each in self.cohorts if matches(each)]
        count = Count(sum(each.number for each in found), is_estimate)
        return Tally(count, max((each.age for each in found), default=None))

    def is_retrying(self, cohort: Cohort) -> bool:
        """Return whether the cohort's deliveries have failed and wait for another attempt.

        If a broker has no queue for a delivery, or the queue accepts nothing, the delivery has failed
        although no attempt was counted. The same applies while a consumer waits for an outage to end.
        """
        is_refused = self.kind == DestinationKind.PUBLISHER and (
            cohort.is_unknown or cohort.cause in STALL_CAUSES
        )
        is_held = self.kind != DestinationKind.PUBLISHER and cohort.state is MessageState.RETRYING
        return cohort.state in WAITING and (cohort.attempts > 0 or is_refused or is_held)

    def cause_of(self, *states: MessageState) -> str:
        """Return the most frequent ``Cause`` of the deliveries in these states, or an empty string."""
        causes = Counter[str]()
        for each in self.cohorts:
            if each.state in states:
                causes[each.cause] += each.number
        return max(sorted(causes), key=causes.__getitem__, default="")

    def items(self) -> list[tuple[str, Tally]]:
        """Return the name and the tally of each of the ``STATES``."""
        return [(state, self[state]) for state in STATES]

    def as_json(self) -> dict[str, Any]:
        """Return the tally of each state as a JSON-serialisable dictionary."""
        return {state: tally.as_json() for state, tally in self.items()}


def tasks_of(tallies: Mapping[tuple[str, str], Tallies], consumer: str) -> list[Tallies]:
    """Return the tallies of the tasks that this consumer runs."""
    return [each for each in tallies.values() if each.run_by == consumer]


def with_all_calls(tallies: Mapping[tuple[str, str], Tallies], own: Tallies) -> Tallies:
    """Return ``own``, together with the calls in the outbox if it is a consumer that runs tasks."""
    tasks = tasks_of(tallies, own.name) if own.runs_tasks else []
    waiting = (each for task in tasks for each in task.cohorts if each.is_in_outbox)
    return replace(own, cohorts=(*own.cohorts, *waiting))


def _states_of(state: str, *, is_paused: bool) -> tuple[MessageState, ...]:
    if is_paused and state == "due":
        return ()
    if is_paused and state == "paused":
        return (MessageState.PAUSED, MessageState.READY)
    return (STATES[state],)


@read_once
def stored_patterns(alias: str) -> list[Any]:
    """Return the ``id``, ``kind``, ``name`` and ``patterns`` of each destination other than a webhook."""
    rows = Destination.objects.using(alias).filter(kind__in=(*DestinationKind.values, QUEUE))
    return list(rows.values_list("id", "kind", "name", "patterns", named=True))


def deliveries_of(kind: str, name: str, state: str | None = None) -> QuerySet[Delivery]:
    """Return the deliveries that a tally counts.

    :param kind: ``consumer``, ``publisher`` or ``task``.
    :param name: The name of the consumer, publisher or task.
    :param state: One of the ``STATES``. The default is every delivery, including finished ones.
    """
    alias = outbox_alias()
    rows: QuerySet[Delivery] = Delivery.objects.using(alias)
    names: Sequence[str] = [name]
    if kind == TASK:
        topic = Concat(
            Value(f"{DJANGO_TASKS}."), "queue", Value(f".{name}"), output_field=CharField()
        )
        rows = rows.filter(Q(topic=topic) | Q(topic__in=[name, f"{DURABLE_TASKS}.{name}"]))
        kind, names = DestinationKind.CONSUMER, TASK_CONSUMERS
    ids = {it.name: it.id for it in stored_patterns(alias) if it.kind == kind and it.name in names}
    rows = rows.filter(destination_id__in=list(ids.values()))
    if state is None:
        return rows
    if state not in ("due", "paused"):
        return rows.filter(deliveries_in(STATES[state]))
    paused = read_pauses(alias)
    stopped = paused.consumers & ids.keys() if kind == DestinationKind.CONSUMER else ()
    is_held = paused.has_topic | Q(destination_id__in=[ids[each] for each in stopped])
    if state == "due":
        return rows.filter(_IS_DUE, ~is_held)
    return rows.filter(conditions.PAUSED | (_IS_DUE & is_held))


def task_name(topic: str, queue: str) -> str:
    """Return the name of the task that a delivery with this topic and task queue runs."""
    is_durable = topic.startswith(f"{DURABLE_TASKS}.")
    return topic.removeprefix(f"{DURABLE_TASKS}." if is_durable else f"{DJANGO_TASKS}.{queue}.")


def count_deliveries(
    *, database: str | None = None, among: Sequence[int] | None = None
) -> dict[tuple[str, str], Tallies]:
    """Return the tallies of each stored consumer and publisher, and of each task with recent deliveries.

    The keys are ``(kind, name)``, in sorted order. The deliveries of tasks are counted twice: under
    the name of their task, and under the consumer that runs it. All their pending and dead
    deliveries are counted, because any limit would let one task hide the others. For every other
    destination, up to ``COUNTED`` due, as many later and as many dead deliveries are counted.

    :param database: The database alias. The default is the outbox's database.
    :param among: Count only the deliveries with these ids.
    """
    alias = database or outbox_alias()
    if not uses_sql(connections[alias]):
        return {}
    stored = Destination.objects.using(alias).filter(kind__in=_KINDS)
    destinations = list(_with_sizes(stored, is_known=among is not None))
    if not destinations:
        return {}
    paused = read_pauses(alias)
    cohorts, blocked = _cohorts(alias, destinations, among, paused)
    found: dict[tuple[str, str], Tallies] = {}
    for each in destinations:
        capped = {"dead"} if each.many_dead else set()
        if each.many_pending:
            capped |= STATES.keys() - {"blocked", "dead"}
        if each.name in TASK_CONSUMERS:
            capped.clear()
        if blocked >= _BLOCKED and (each.any_pending or each.any_dead):
            capped.add("blocked")
        is_paused = each.kind == DestinationKind.CONSUMER and each.name in paused.consumers
        by_task = cohorts[each.id]
        groups = {(TASK, task): own for task, own in by_task.items() if task}
        groups[each.kind, each.name] = [cohort for own in by_task.values() for cohort in own]
        for key, own in groups.items():
            run_by = each.name if key[0] == TASK else ""
            new = Tallies(*key, tuple(own), is_paused, frozenset(capped), run_by=run_by)
            new = replace(new, has_patterns=bool(each.patterns))
            found[key] = _joined(found[key], new) if key in found else new
    return dict(sorted(found.items()))


def _joined(*namesakes: Tallies) -> Tallies:
    """Add up a Django task and a durable task with one name, as after moving it from one kind to the other."""
    busier = max(
        namesakes, key=lambda it: it.tally(lambda e: e.state != MessageState.HANDLED).count.number
    )
    cohorts = tuple(cohort for each in namesakes for cohort in each.cohorts)
    return replace(
        busier, cohorts=cohorts, capped=frozenset().union(*(e.capped for e in namesakes))
    )


def _in_index_order(deliveries: _Rows, status: str) -> _Rows:
    order = ("id",) if status == Status.DEAD else LANE_ORDER
    return deliveries.filter(status=status).order_by(*order)


def _with_sizes(destinations: QuerySet[Destination], *, is_known: bool) -> _Rows:
    """Annotate whether each destination has any pending or dead deliveries, and too many to count.

    If ``is_known``, the caller has the ids of the deliveries, and none are searched for.
    """
    own = Delivery.objects.filter(destination_id=OuterRef("id"))
    sizes: dict[str, Any] = {}
    for status in (Status.PENDING.value, Status.DEAD.value):
        rows = _in_index_order(own, status).values("id")
        sizes[f"any_{status}"] = rows[:1]
        sizes[f"many_{status}"] = rows[figures.COUNTED : figures.COUNTED + 1]
    if is_known:
        sizes = dict.fromkeys(sizes, Value(0))
    found: _Rows = destinations.annotate(**sizes, now=DatabaseNow())
    return found.values_list("id", "kind", "name", "patterns", "now", *sizes, named=True)


def _parts(
    alias: str, destinations: Sequence[Any], among: Sequence[int] | None, paused: Paused
) -> tuple[list[_Rows], list[_Rows]]:
    """Return querysets that together select the deliveries to count: limited ones, and large ones."""
    tasks = [each.id for each in destinations if each.name in TASK_CONSUMERS]
    describe = partial(_described, Delivery.objects.using(alias), tasks, paused)
    # The true due time costs a lookup, so in a large backlog only each cohort's first row gets it.
    deliveries, exact = describe(F("available_at")), describe(due_since())
    if among is not None:
        return [exact.filter(id__in=among or [0])], []
    limited, large = [], []
    # Retries come after the backlog in the index, so they have a limit of their own.
    of_events = [
        Q(is_due, priority, queue="", limited_task="")
        for is_due in (IS_DUE, IS_DUE_LATER)
        for priority in (Q(niceness__lt=0), Q(niceness=0), Q(niceness__gt=0))
    ]
    ranges = {
        Status.PENDING.value: [*of_events, Q(is_paused=False, queue__gt=""), Q(is_paused=True)],
        Status.DEAD.value: [Q()],
    }
    for status, filters in ranges.items():
        few = []
        for each in destinations:
            if getattr(each, f"many_{status}"):
                own = _in_index_order(deliveries.filter(destination_id=each.id), status)
                if each.id in tasks:
                    large.append(own.order_by())
                else:
                    limited += [own.filter(it)[: figures.COUNTED] for it in filters]
            elif getattr(each, f"any_{status}"):
                few.append(each.id)
        if few:
            rows = deliveries if status == Status.DEAD else exact
            limited.append(rows.filter(status=status, destination_id__in=few))
    # No index lists the blocked deliveries of one destination.
    blocked = deliveries.filter(status=Status.BLOCKED).order_by("finished_at")[:_BLOCKED]
    done = deliveries.filter(status=Status.DONE).order_by("-finished_at")[:_DONE]
    return [*limited, blocked, done], large


_KEY: Final = (
    *("owner", "task_topic", "task_queue", "has_blocked_status", "state_rank"),
    *("tries", "is_interrupted", "is_unknown", "is_blocking", "cause"),
)
_AGGREGATES: Final = (
    "count(*)",
    "min(coalesce(started_at, unroutable_since))",
    "max(last_attempted_at)",
)


def _described(
    deliveries: _Rows, task_destinations: Collection[int], paused: Paused, due_at: F | Case
) -> _Rows:
    def flag(condition: Q) -> Case:
        return Case(When(condition, then=True), default=False, output_field=BooleanField())

    def of_task(column: str) -> Case:
        is_task = Q(destination_id__in=task_destinations or [0])
        return Case(When(is_task, then=F(column)), default=Value(""), output_field=CharField())

    is_started = conditions.STARTED
    may_block = Q(
        Q(status__in=(Status.PENDING, Status.BLOCKED)) | Q(conditions.DEAD, blocks_when_dead=True),
        Q(started_at__isnull=False) | ~Q(last_cause=""),
        ordering_key__isnull=False,
    )
    followers = Delivery.objects.filter(
        ~Q(id=OuterRef("id")),
        destination_id=OuterRef("destination_id"),
        ordering_key=OuterRef("ordering_key"),
        status=Status.BLOCKED,
    )
    rows: _Rows = deliveries.annotate(
        owner=F("destination_id"),
        task_topic=of_task("topic"),
        task_queue=of_task("queue"),
        has_blocked_status=flag(Q(status=Status.BLOCKED)),
        state_rank=Case(
            When(conditions.CLAIMED & ~paused.has_topic, then=_CLAIMED),
            default=delivery_rank(is_held=paused.has_topic),
        ),
        tries=Least("attempts", MANY_ATTEMPTS, output_field=IntegerField()),
        is_interrupted=flag(Q(was_interrupted=True) | Q(~is_started, is_running=True)),
        is_unknown=flag(Q(unroutable_since__isnull=False)),
        is_blocking=Case(When(may_block, then=Exists(followers)), default=False),
        cause=F("last_cause"),
        since=Case(
            When(conditions.DEAD, then=Coalesce("finished_at", "created_at")),
            When(is_started, then=Coalesce("last_attempted_at", "created_at")),
            When(conditions.PAUSED, then="created_at"),
            in_grace_period(),
            When(IS_DUE, then=due_at),
            default=Coalesce("started_at", "created_at"),
        ),
    )
    return rows.values("id", *_KEY, "since", "started_at", "unroutable_since", "last_attempted_at")


def _cohorts(
    alias: str, destinations: Sequence[Any], among: Sequence[int] | None, paused: Paused
) -> tuple[dict[int, dict[str, list[Cohort]]], int]:
    """Return the cohorts by destination and task name, and the number of blocked rows that were read."""
    connection = connections[alias]
    now: datetime = as_moment(destinations[0].now, connection)

    def age(moment: Any) -> timedelta:
        return max(now - as_moment(moment, connection), timedelta(0)) if moment else timedelta(0)

    parts, large = _parts(alias, destinations, among, paused)
    columns = (*_KEY, "since", "id", "number", "first_attempt", "last_attempt")
    with database_for(alias).reading_many():
        groups = oldest_of_groups(connection, parts, _KEY, "since", _AGGREGATES, large)
    rows = [dict(zip(columns, row, strict=True)) for row in groups]
    for row in rows:
        rank = int(row["state_rank"])
        row["state"] = MessageState.READY if rank == _CLAIMED else WORST_FIRST[rank]
    tried = [row for row in rows if row["first_attempt"] or row["cause"] or row["tries"]]
    named = [row["id"] for row in tried if row["state"] != MessageState.HANDLED]
    waiting = (MessageState.READY, MessageState.BLOCKED)
    due = {
        row["id"]
        for row in rows
        if row["state"] in waiting or (row["state"] == MessageState.SCHEDULED and row["is_unknown"])
    }
    examples, due_times = _details(alias, named, due)
    found: dict[int, dict[str, list[Cohort]]] = defaultdict(lambda: defaultdict(list))
    for row in rows:
        cohort = Cohort(
            state=row["state"],
            is_claimed=row["state_rank"] == _CLAIMED,
            attempts=int(row["tries"]),
            was_interrupted=bool(row["is_interrupted"]),
            is_unknown=bool(row["is_unknown"]),
            is_blocking=bool(row["is_blocking"]),
            cause=row["cause"],
            task_queue=row["task_queue"],
            number=row["number"],
            age=max(age(row["since"]), age(due_times.get(row["id"]))),
            since_first_attempt=age(row["first_attempt"]),
            since_last_attempt=age(row["last_attempt"]),
            example=examples.get(row["id"]),
        )
        found[row["owner"]][task_name(row["task_topic"], row["task_queue"])].append(cohort)
    return found, sum(row["number"] for row in rows if row["has_blocked_status"])


def _details(
    alias: str, named: Sequence[int], due: Collection[int]
) -> tuple[dict[int, Example], dict[int, datetime]]:
    """Return the examples with the ids in ``named``, and the due times of the deliveries in ``due``."""
    # The query runs even without ids, so that the number of queries never depends on the data.
    rows = Delivery.objects.using(alias).filter(id__in=[*named, *due][:_EXAMPLES] or [0])
    columns = ("message_id", "topic", "attempts", "leased_by", "last_error")
    found = {pk: rest for pk, *rest in rows.values_list("id", due_since(), *columns)}
    examples = {pk: Example(*found[pk][1:]) for pk in named if pk in found}
    return examples, {pk: found[pk][0] for pk in due if pk in found}
