"""Find the deliveries that a worker, a relay or a webhook sender should claim next.

A *lane* is the set of pending deliveries that have the same destination, task queue, priority and limited
task. A worker first lists the lanes, which reads one index entry for each, and then claims from one of
them. Neither step reads deliveries that are blocked or parked, are waiting for a retry or belong to
another lane.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Any, ClassVar, Final, NamedTuple
from uuid import UUID

from django.db.backends.utils import CursorWrapper
from django.db.models import OuterRef, Q, QuerySet, Subquery

from django_outbox.databases.claims import MESSAGE_COLUMNS, Lease, claimed_rows
from django_outbox.databases.clock import as_aware, as_microseconds, as_moment, as_parameter
from django_outbox.databases.lifecycle import PUBLISHED_WITHOUT_RELAY
from django_outbox.databases.rows import ROWS_PER_STATEMENT, chunks
from django_outbox.deliveries.lifecycle import ClaimedDelivery, Lifecycle, Place
from django_outbox.deliveries.table import FREE, UNPAUSED, union
from django_outbox.messages import HIGHEST_PRIORITY, Message
from django_outbox.messages.batches import first_within
from django_outbox.messages.received import as_stored
from django_outbox.messages.routing import (
    DURABLE_CONSUMER,
    TASK_CONSUMERS,
    Kind,
    subscribes,
)
from django_outbox.models import Delivery, OutboxMessage, Status

#: The destination id, the task queue, the niceness and the limited task of a lane.
type LaneKey = tuple[int, str, int, str]


class Lane(NamedTuple):
    """A group of pending deliveries that have the same destination, task queue and priority.

    One claim takes deliveries from only one such group.
    """

    destination_id: int
    name: str
    queue: str
    niceness: int
    due_in: float
    """The seconds until the group's first delivery is due. Zero or less means that it is due now.

    While a limit keeps the group waiting, it is not due.
    """
    due_since: int = 0
    """The due time of that delivery in microseconds since 1970, or an earlier time.

    A claim reads no index entries before it.
    """
    limited_task: str = ""
    """The task that has this lane to itself because of its limits, if any."""

    @property
    def is_durable(self) -> bool:
        """Whether it is for the calls of durable tasks."""
        return self.name == DURABLE_CONSUMER

    @property
    def runs_tasks(self) -> bool:
        """Whether it is for the calls of Django tasks or durable tasks."""
        return self.name in TASK_CONSUMERS

    @property
    def key(self) -> LaneKey:
        """The values that identify this lane."""
        return self.destination_id, self.queue, self.niceness, self.limited_task

    @property
    def hint(self) -> tuple[int, str, str, int, int, str]:
        """The values by which a wake-up names this lane."""
        return (
            self.destination_id,
            self.name,
            self.queue,
            self.niceness,
            self.due_since,
            self.limited_task,
        )

    @property
    def condition(self) -> Q:
        """A filter for the deliveries of this lane, whatever their state is."""
        return Q(
            destination_id=self.destination_id,
            queue=self.queue,
            niceness=self.niceness,
            limited_task=self.limited_task,
        )


class Survey(NamedTuple):
    """The result of ``DeliveryStore.survey()``, which tells a worker where there is work.

    It lists the groups of pending deliveries that can be claimed from, and the destinations whose
    blocked deliveries may be able to proceed.
    """

    lanes: list[Lane]
    to_unblock: list[int]
    """The ids of the destinations for which ``DeliveryStore.unblock()`` must be called.

    One of their deliveries has finished, so the next one of its aggregate may proceed.
    """


def next_niceness(lane: Lane, lanes: Iterable[Lane]) -> int:
    """Return the niceness of the destination's next more urgent lane among these, or one below every lane's."""
    own = (other.niceness for other in lanes if other.destination_id == lane.destination_id)
    return max((each for each in own if each < lane.niceness), default=-HIGHEST_PRIORITY - 1)


def quota_of(destination: str, task: str, column: str = "not_before") -> str:
    """Return a subquery for a column of the lane's ``Quota``, which is NULL if it has none."""
    return f"""(
    SELECT {column} FROM {{quotas}} AS quota WHERE quota.destination_id = {destination} AND task = {task}
)"""


CLAIMED: Final = """
anchor.id, anchor.destination_id, {failures}, anchor.ordering_key, anchor.blocks_when_dead,
anchor.was_interrupted, {was_attempted}, {since_unroutable},
anchor.ordering_key IS NOT NULL AND {first_blocked} IS NOT NULL, anchor.is_running,
anchor.stop_requested_at IS NOT NULL,
(SELECT max(held_until) FROM {quotas} WHERE destination_id = anchor.destination_id) > {now},
(SELECT max_rate <> '' OR max_concurrency IS NOT NULL FROM {quotas}
    WHERE destination_id = anchor.destination_id AND task = ''),
anchor.requeues, coalesce(anchor.requeued_at < message.revoked_at, message.revoked_at IS NOT NULL),
anchor.queue, anchor.niceness, anchor.limited_task
"""
#: The parameters are those of ``Lane.key``.
_OF_LANE: Final = (
    f"{UNPAUSED} AND destination_id = %s AND queue = %s AND niceness = %s AND limited_task = %s"
)
_PATTERNS: Final = "SELECT id, name, patterns FROM {destinations} WHERE kind = %s"
_DESTINATIONS: Final = """
SELECT id, name, {until_not_before}, (
    SELECT id FROM {table} {unblock_index}
    WHERE {may_unblock} AND destination_id = destination.id LIMIT 1
)
FROM {destinations} AS destination WHERE kind = %s
"""
_FIRST_OF_LANE: Final = f"""
SELECT lane.*, {quota_of("lane.destination_id", "lane.limited_task", "{until_not_before}")} FROM (
    SELECT destination_id, queue, niceness, limited_task, {{until_available}} AS due_in
    FROM {{table}} {{due_index}}
    WHERE {UNPAUSED} AND destination_id = %s AND {{after}} AND {FREE}
    ORDER BY {{lane_order}} LIMIT 1
) AS lane
"""


def _first_where(condition: str, order: str) -> str:
    """Return a query for the first delivery that meets the condition, as a row of ``survey_from()``."""
    return f"""
SELECT %s, niceness, due_in, {quota_of("lane.destination_id", "lane.limited_task", "{until_not_before}")}, due_since
FROM (
    SELECT destination_id, niceness, limited_task, {{until_available}} AS due_in, {{due_since}} AS due_since
    FROM {{table}} {{due_index}}
    WHERE {condition} {{wanted}}
    ORDER BY {order} LIMIT 1
) AS lane
WHERE %s IN ('', (SELECT name FROM {{destinations}} WHERE id = lane.destination_id))
"""


_FIRST_FROM: Final = _first_where(f"{_OF_LANE} AND {{since}}", "available_at")
_FIRST_BETWEEN: Final = _first_where(
    f"{UNPAUSED} AND destination_id = %s AND queue = '' AND niceness > %s AND niceness < %s AND",
    "niceness, limited_task, available_at",
)
_CLOCK: Final = "SELECT NULL, NULL, NULL, NULL, {now_in_microseconds}"
DUE: Final = f"""
SELECT id, size, is_running OR was_interrupted AS is_suspect,
    started_at IS NULL AND stop_requested_at IS NULL AS is_new
FROM {{table}} {{due_index}}
WHERE {_OF_LANE}
    AND (%s OR NOT is_running) AND {{since}} available_at <= {{now}} AND {FREE}
ORDER BY available_at, id LIMIT {{rows}} {{skip_locked}}
"""
_READ: Final = f"""
SELECT {CLAIMED}, {{message_columns}}
FROM (SELECT * FROM {{table}} {{primary}} WHERE {{ids}}) AS anchor
LEFT JOIN {{outbox}} AS message ON message.message_id = anchor.message_id
"""
_SUCCESSORS: Final = f"""
SELECT * FROM (
    SELECT id, size, ordering_key,
        available_at <= {{now}} AND {FREE} AND NOT (is_running OR was_interrupted) AND queue = %s AS is_free
    FROM {{table}} {{order_index}}
    WHERE destination_id = %s AND ordering_key = %s AND {{is_blocked}}
    ORDER BY {{first_by}} LIMIT {{rows}}
) AS successor
"""
_BLOCKERS: Final = "SELECT anchor.ordering_key, {first_dead} FROM {keys}"
_HEADS: Final = "SELECT anchor.ordering_key, {first_pending}, {first_blocked} FROM {keys}"
_LAST_BLOCKED: Final = """
SELECT * FROM (
    SELECT ordering_key, id FROM {table} {order_index}
    WHERE destination_id = %s AND ordering_key = %s AND {is_blocked} AND id < %s
    ORDER BY {last_by} LIMIT %s
) AS blocked
"""
_HIGHEST_ID: Final = 2**63 - 1
_LOCK_FREE: Final = f"""
SELECT id FROM {{table}} {{primary}} WHERE {{ids}} AND {{still_blocked}} AND {FREE} {{skip_locked}}
"""
RUNS_CALLS: Final = f"kind = 'consumer' AND name = '{DURABLE_CONSUMER}'"
CALLS: Final = f"(SELECT id FROM {{destinations}} WHERE {RUNS_CALLS})"
IS_UNORDERED_CALL: Final = f"aggregate_id = '' AND kind = '{Kind.DURABLE_TASK}'"
#: The conditions are in the result, so that no database prefers another index to that of the message's id.
UNPUBLISHED_CALL: Final = f"""
SELECT id, {CALLS} AS destination_id, message_id, topic, size, available_at,
    status = 'pending' AND {IS_UNORDERED_CALL} AS is_unpublished,
    lease_token IS NULL AS is_unleased
FROM {{outbox}} WHERE message_id = %s
"""
CALL_COLUMNS: Final = "destination_id, message_id, topic, size, available_at, queue, niceness"
_ADD_CALL: Final = (
    f"INSERT INTO {{table}} ({CALL_COLUMNS}) VALUES (%s, %s, %s, %s, %s, %s, %s) {{on_conflict}}"
)
_PUBLISH_CALL: Final = f"UPDATE {{outbox}} SET {PUBLISHED_WITHOUT_RELAY} WHERE id = %s"
#: Whether no pause exists that could apply to a call. Only Python can match the patterns of topics.
NOTHING_PAUSED: Final = f"""NOT EXISTS (
    SELECT 1 FROM {{pauses}} WHERE (topics <> '' OR {RUNS_CALLS}) AND (ends_at IS NULL OR ends_at > {{now}})
)"""
IS_NEW_CALL: Final = "started_at IS NULL AND stop_requested_at IS NULL AND limited_task = ''"
#: A call that is marked as running is never free, because only a keeper decides that its worker has died.
OFFERED_CALL: Final = f"""
SELECT id, {IS_NEW_CALL} AND {NOTHING_PAUSED} AS may_start,
    destination_id = {CALLS} AND status = 'pending'
        AND (lease_token = %s OR is_paused = FALSE AND available_at <= {{now}}
            AND {FREE} AND NOT is_running) AS is_free
FROM {{table}} WHERE message_id = %s {{skip_locked}}
"""
_IN_LANE: Final = f"""
{_OF_LANE} AND available_at BETWEEN %s AND %s
"""
# These two read the front of a lane. Their ``wanted`` must be true for nearly all of a backlog, or they read it all.
_FRONT: Final = f"""
SELECT {{columns}} FROM {{table}} {{due_index}} WHERE {_IN_LANE} AND {{wanted}} ORDER BY available_at, id LIMIT %s
"""
_UNOFFERED_FRONT: Final = f"""
SELECT {{columns}} FROM {{table}} {{offer_index}}
WHERE {_IN_LANE} AND offered_at IS NULL AND {{is_call}} AND {{wanted}}
ORDER BY {{offer_order}} LIMIT %s
"""
_LANES_FROM: Final = f"""
SELECT queue, topic, id FROM {{table}} {{due_index}}
WHERE {UNPAUSED} AND destination_id = %s AND {{queues}} ORDER BY {{lane_order}} LIMIT %s
"""
_FIRST_PARKED_TOPICS: Final = """
SELECT (
    SELECT topic FROM {table} {due_index}
    WHERE status = 'pending' AND destination_id = destination.id AND is_paused = TRUE
    ORDER BY {lane_order} LIMIT 1
)
FROM {destinations} AS destination WHERE kind = 'consumer'
"""
# With an expression in ORDER BY, no database follows the primary key through all other deliveries.
_IDS_IN_QUEUES: Final = f"""
SELECT id FROM {{table}} {{due_index}}
WHERE {UNPAUSED} AND destination_id = %s AND queue IN ({{queues}}) ORDER BY id + 0 LIMIT %s
"""
#: The number of calls at the front of a lane that a search inspects.
FRONT_CALLS: Final = 400


class DeliveryStore(Lifecycle):
    """The deliveries of one database: finds and claims them, and inherits all changes of state.

    Get one from ``vendors.store_for()``. Every method uses the calling thread's connection.
    """

    surveys_from_a_time: ClassVar[bool] = False
    """Whether ``survey()`` returns the due times from which loops can go on with ``survey_from()``."""

    def subscribers(self, kind: str) -> Callable[[str], Mapping[int, str]]:
        """Read the destinations of this kind, and return a function that finds a topic's subscribers.

        That function takes a topic, and returns the names of the destinations by their ids.
        """
        rows = self._read_all(self._sql(_PATTERNS), [str(kind)])
        return _subscribers(tuple(map(tuple, rows)))

    def _read_all(self, sql: str, params: Sequence[Any]) -> Sequence[Sequence[Any]]:
        """Run a query that reads many rows of a small table."""
        with self.database.connection.cursor() as cursor:
            cursor.execute(sql, params)
            return list(cursor.fetchall())

    def survey(self, kind: str, names: Collection[str]) -> Survey:
        """Find out which of the named destinations have work, without writing anything.

        The result lists each group of pending, unleased deliveries with the same destination, task
        queue and priority. It also lists the destinations for which ``unblock()`` must be called.
        """
        with self.database.connection.cursor() as cursor:
            cursor.execute(self._sql(_DESTINATIONS), [kind])
            destinations: dict[int, tuple[str, Any]] = {}
            to_unblock: list[int] = []
            for destination_id, name, waits, flagged_id in cursor.fetchall():
                if name in names:
                    destinations[destination_id] = (name, waits)
                    if flagged_id is not None:
                        to_unblock.append(destination_id)
            lanes = self._find_lanes(cursor, destinations)
        return Survey(sorted(lanes), to_unblock)

    def _find_lanes(
        self, cursor: CursorWrapper, destinations: Mapping[int, tuple[str, Any]]
    ) -> list[Lane]:
        """Return the lanes of the destinations, by skipping through the index from one lane to the next.

        ``destinations`` maps each id to the destination's name and the seconds until its ``not_before``.
        """
        first_lane = self._sql(_FIRST_OF_LANE, after="TRUE")
        # If one condition covered both the next priority and the next queue, the databases
        # would read all deliveries of a group to find its end.
        next_priority = self._sql(_FIRST_OF_LANE, after="queue = %s AND niceness > %s")
        next_task = self._sql(
            _FIRST_OF_LANE, after="queue = %s AND niceness = %s AND limited_task > %s"
        )
        next_queue = self._sql(_FIRST_OF_LANE, after="queue > %s")
        lanes: list[Lane] = []
        seen_queues: set[tuple[int, str]] = set()
        seen_priorities: set[tuple[int, str, int]] = set()
        queries = [(first_lane, [destination_id]) for destination_id in destinations]
        while queries:
            rows = union(cursor, queries)
            queries = []
            for destination_id, queue, niceness, task, due_in, limited in rows:
                name, waits = destinations[destination_id]
                due_in = max(seconds for seconds in (due_in, waits, limited) if seconds is not None)
                lanes.append(Lane(destination_id, name, queue, niceness, float(due_in), 0, task))
                if name in TASK_CONSUMERS:
                    queries.append((next_task, [destination_id, queue, niceness, task]))
                if (destination_id, queue, niceness) not in seen_priorities:
                    seen_priorities.add((destination_id, queue, niceness))
                    queries.append((next_priority, [destination_id, queue, niceness]))
                if (destination_id, queue) not in seen_queues:
                    seen_queues.add((destination_id, queue))
                    queries.append((next_queue, [destination_id, queue]))
        return lanes

    def first_of_lanes(
        self, destination_id: int, rows: int, *, after: str | None = None
    ) -> list[tuple[str, str, int]]:
        """Return the queue, topic and id of the first pending deliveries, in the order of their lanes.

        ``after`` skips all queues up to that one. Call this in a ``timed_transaction()``.
        """
        sql = self._sql(_LANES_FROM, queues="queue >= %s" if after is None else "queue > %s")
        with self.database.connection.cursor() as cursor:
            cursor.execute(sql, [destination_id, after or "", rows])
            return list(cursor.fetchall())

    def ids_in_queues(self, destination_id: int, queues: Sequence[str], rows: int) -> list[int]:
        """Return the lowest ids of the pending deliveries in these queues, in a ``timed_transaction()``."""
        sql = self._sql(_IDS_IN_QUEUES, queues=", ".join(["%s"] * len(queues)))
        with self.database.connection.cursor() as cursor:
            cursor.execute(sql, [destination_id, *queues, rows])
            return [pk for (pk,) in cursor.fetchall()]

    def pending_in(self, lane: Lane) -> QuerySet[Delivery]:
        """Return the lane's pending, unparked deliveries from its ``due_since`` on, in their order."""
        rows = self._rows.filter(lane.condition, status=Status.PENDING, is_paused=False)
        if lane.due_since:
            since = as_parameter(_start_of(lane), self.database.connection)
            rows = rows.filter(available_at__gte=since)
        return rows.order_by("available_at", "id")

    def unoffered_calls(
        self, lane: Lane, until: datetime, rows: int
    ) -> list[tuple[int, datetime, str]]:
        """Return the id, due time and topic of the lane's first calls that need an envelope by this time."""
        sql = self._sql(
            _UNOFFERED_FRONT, columns="id, available_at, topic", wanted="NOT is_running"
        )
        found = self._read_lane(sql, lane, until, rows)
        connection = self.database.connection
        return [(pk, as_moment(due_at, connection), topic) for pk, due_at, topic in found]

    def offers_in_front(self, lane: Lane, before: datetime) -> list[datetime]:
        """Return for each of the lane's first unclaimed calls since when it has been both due and offered.

        Calls for which that time is after ``before`` are left out.
        This inspects ``FRONT_CALLS`` calls, including those that are still waiting for an envelope.
        """
        wanted = (
            f"{self._sql(FREE)} AND NOT is_running AND (offered_at IS NULL OR offered_at <= %s)"
        )
        sql = self._sql(_FRONT, columns="available_at, offered_at", wanted=wanted)
        found = self._read_lane(sql, lane, before, self._adapted(before), FRONT_CALLS)
        connection = self.database.connection
        return [
            as_moment(max(due_at, offered_at), connection)
            for due_at, offered_at in found
            if offered_at
        ]

    def ended_leases(self, lane: Lane, now: datetime) -> dict[int, int | None]:
        """Return the ordering keys, by id, of the lane's first running deliveries whose leases have ended.

        In a limited lane, a call is not found while 1,000 earlier ones have no envelope. But those start first.
        """

        def among(front: str, rows: int) -> dict[int, int | None]:
            sql = self._sql(front, columns="id, ordering_key, is_running", wanted=self._sql(FREE))
            return {
                pk: key
                for pk, key, is_running in self._read_lane(sql, lane, now, rows)
                if is_running
            }

        if not lane.is_durable:  # Events are claimed in order.
            return among(_FRONT, ROWS_PER_STATEMENT)
        # Calls start in any order, and their claim clears ``offered_at``.
        return among(_UNOFFERED_FRONT, ROWS_PER_STATEMENT) | among(_FRONT, FRONT_CALLS)

    def first_parked_topics(self) -> set[str]:
        """Return the topic of the first parked delivery of each consumer that has any."""
        with self._transaction() as cursor:
            cursor.execute(self._sql(_FIRST_PARKED_TOPICS), [])
            return {topic for (topic,) in cursor.fetchall() if topic is not None}

    def _read_lane(self, sql: str, lane: Lane, until: datetime, *params: Any) -> list[Any]:
        """Run a query whose first parameters are those of ``_IN_LANE``."""
        times = [self._adapted(_start_of(lane)), self._adapted(until)]
        with self._transaction() as cursor:
            cursor.execute(sql, [*lane.key, *times, *params])
            return list(cursor.fetchall())

    def _adapted(self, time: datetime) -> Any:
        connection = self.database.connection
        return connection.ops.adapt_datetimefield_value(as_parameter(time, connection))

    def lanes_of(self, ids: Collection[int], names: Mapping[int, str]) -> list[Lane]:
        """Return a lane for each of these deliveries, which begins at its due time.

        ``names`` has the names of their destinations by id.
        """
        rows = Delivery.objects.using(self.database.alias).filter(id__in=ids)
        columns = ("destination_id", "queue", "niceness", "limited_task", "available_at")
        lanes = []
        for pk, queue, niceness, task, due_at in rows.values_list(*columns):
            due_since = as_microseconds(as_moment(due_at, self.database.connection))
            lanes.append(Lane(pk, names[pk], queue, niceness, 0.0, due_since, task))
        return lanes

    def survey_from(
        self, lanes: Sequence[Lane], *, with_leased: bool = False, above: Collection[Lane] = ()
    ) -> tuple[list[Lane], int]:
        """Read only these lanes, and each only from its ``due_since``.

        Return those that have an unleased delivery, as ``survey()`` does, and the database's time
        in microseconds since 1970. With ``with_leased``, leased deliveries count too.

        ``above`` has some of the lanes, all of them for events. For each, the result also has a more urgent
        lane of its consumer that is not among ``lanes``, if there is one.

        A lane is left out if it has a name, and that is not its destination's. It may come from a
        wake-up that was meant for another database.
        """
        wanted = "TRUE" if with_leased else self._sql(FREE)
        sql = self._sql(_FIRST_FROM, wanted=wanted)
        queries: list[tuple[str, list[Any]]] = [(self._sql(_CLOCK), [])]
        for position, lane in enumerate(lanes):
            queries.append((sql, [position, *lane.key, lane.due_since, lane.name]))
            if lane in above:
                gap = [lane.destination_id, next_niceness(lane, lanes), lane.niceness]
                queries.append(
                    (self._sql(_FIRST_BETWEEN, wanted=wanted), [position, *gap, lane.name])
                )
        with self.database.connection.cursor() as cursor:
            rows = union(cursor, queries)
        found = []
        now = 0
        for position, niceness, due_in, limited, since in rows:
            if position is None:  # This is the row of _CLOCK.
                now = since
                continue
            if limited is not None:
                due_in = max(due_in, limited)
            lane = lanes[position]
            found.append(lane._replace(niceness=niceness, due_in=float(due_in), due_since=since))
        return found, now

    def later_than(
        self, destination_id: int, message_pks: Mapping[int, int], before: int = _HIGHEST_ID
    ) -> dict[int, list[Place]]:
        """Find the open and dead deliveries of aggregates, from the first one of a later message on.

        ``message_pks`` has the primary key of a message for each ordering key. Only deliveries with
        an id below ``before`` count. The result leaves out the ordering keys that have no later one.
        """
        found = defaultdict[int, set[int]](set)
        dead = self._rows.filter(destination_id=destination_id, status=Status.DEAD)
        of_keys: Any = dead.filter(ordering_key__in=message_pks).values_list("ordering_key", "id")
        for key, pk in of_keys:
            found[key].add(pk)
        unread: list[int] = []
        with self._transaction() as cursor:
            keys = [(destination_id, key) for key in message_pks]
            cursor.execute(self._sql(_HEADS), [json.dumps(keys)])
            for key, pending_id, blocked_id in cursor.fetchall():
                if pending_id and pending_id < before:
                    found[key].add(pending_id)
                if blocked_id and blocked_id < before:
                    unread.append(key)
            # The blocked ones are read from the end, or each batch of a replay would read all earlier ones.
            sql = self._sql(_LAST_BLOCKED)
            rows = 2
            while True:
                blocked = defaultdict[int, list[int]](list)
                queries = [(sql, [destination_id, key, before, rows]) for key in unread]
                for key, pk in union(cursor, queries):
                    blocked[key].append(pk)
                    found[key].add(pk)
                later = self._from_first_later(found, message_pks)
                unread = [
                    key
                    for key, ids in blocked.items()
                    if len(ids) == rows and key in later and later[key][0].id <= min(ids)
                ]
                if not unread:
                    return later
                rows *= 8

    def _from_first_later(
        self, ids: Mapping[int, Collection[int]], message_pks: Mapping[int, int]
    ) -> dict[int, list[Place]]:
        places = self.places_of([pk for of_key in ids.values() for pk in of_key])
        later = {}
        for key, of_key in places.items():
            for position, place in enumerate(of_key):
                if place.message_pk > message_pks[key]:
                    later[key] = of_key[position:]
                    break
        return later

    def places_of(self, ids: Collection[int]) -> dict[int, list[Place]]:
        """Return the ordered ones of a destination's deliveries in the order of their ids, by ordering key."""
        places = defaultdict[int, list[Place]](list)
        for chunk in chunks(sorted(ids)):
            rows = self._rows.filter(self.database.has_pk_in(chunk)).order_by("id")
            for pk, key, message_pk in rows.values_list("id", "ordering_key", of_message("id")):
                if key is not None:
                    places[key].append(Place(message_pk or 0, pk))
        return places

    def claiming(self) -> AbstractContextManager[object]:
        """Return a transaction in which a claim can be combined with other statements."""
        return self._transaction()

    def claim(self, lane: Lane, rows: int, size: int, lease: Lease) -> list[ClaimedDelivery]:
        """Lease due deliveries of one destination, task queue and priority, and return them sorted
        by id.

        At most ``rows`` deliveries are taken. Their messages total at most ``size`` bytes, unless
        the first one alone is larger. Deliveries that were due before the first one that the survey
        of ``lane`` found may be left for later.
        """

        def claim() -> list[ClaimedDelivery]:
            with self._transaction() as cursor:
                return self._lease_due(cursor, lane, rows, size, lease)

        return self.database.retrying(claim)

    def claim_and_start(
        self, lane: Lane, rows: int, size: int, lease: Lease
    ) -> list[ClaimedDelivery]:
        """Claim deliveries like ``claim()``, for a handler that will receive the first one at once.

        If that delivery has never been attempted, it is also marked as started, which saves a commit.
        Its ``is_started`` shows that.
        """

        def claim() -> list[ClaimedDelivery]:
            with self._transaction() as cursor:
                claimed = self._lease_due(cursor, lane, rows, size, lease)
                if claimed and not (claimed[0].was_attempted or claimed[0].is_stopped):
                    self._start_taken(claimed[0])
                return claimed

        return self.database.retrying(claim)

    def _lease_due(
        self, cursor: CursorWrapper, lane: Lane, rows: int, size: int, lease: Lease
    ) -> list[ClaimedDelivery]:
        due = self._lock_from(cursor, DUE, rows, [*lane.key, lease.takes_over], lane.due_since)
        return self._lease(cursor, first_within(due, size), lease)

    def claim_batch(self, lane: Lane, rows: int, size: int, lease: Lease) -> list[ClaimedDelivery]:
        """Claim deliveries like ``claim()``, for a handler that will receive them all at once.

        If that saves time on this database, the deliveries are also marked as started, which their
        ``is_started`` shows. They are never marked if there is only one, or if any of them was
        interrupted by a crash, because such deliveries run alone and have their attempt counted.
        """
        return self.claim(lane, rows, size, lease)

    def claim_call(
        self, message_id: UUID, queue: str, niceness: int, lease: Lease, *, starts: bool
    ) -> tuple[ClaimedDelivery | None, bool]:
        """Lease the delivery of a durable call, if it is due and free or already has this lease.

        A call that no relay has published yet gets its delivery here, in the given lane. With
        ``starts``, a first attempt outside a limited lane is marked as started, as in ``claim_and_start()``,
        unless the calls' consumer or any topic is paused.

        Return the delivery or None, and whether this method has published the call.
        """

        def claim() -> tuple[ClaimedDelivery | None, bool]:
            with self._transaction() as cursor:
                is_published = self._publish_call(cursor, message_id, queue, niceness)
                cursor.execute(self._sql(OFFERED_CALL), [lease.token.hex, message_id.hex])
                for pk, may_start, is_free in cursor.fetchall():
                    if is_free:
                        [claimed] = self._lease(cursor, [pk], lease)
                        if starts and may_start:
                            self._start_taken(claimed)
                        return claimed, is_published
                return None, is_published

        return self.database.retrying(claim)

    def _publish_call(self, cursor: CursorWrapper, message_id: UUID, *lane: Any) -> bool:
        cursor.execute(self._sql(UNPUBLISHED_CALL + "{skip_locked}"), [message_id.hex])
        for pk, destination_id, *columns, is_unpublished, is_unleased in cursor.fetchall():
            if is_unpublished and destination_id:
                cursor.execute(self._sql(_ADD_CALL), [destination_id, *columns, *lane])
                if is_unleased:  # Otherwise a relay is about to do that.
                    cursor.execute(self._sql(_PUBLISH_CALL), [pk])
                return bool(is_unleased)
        return False

    def claim_successors(
        self, lane: Lane, heads: Sequence[ClaimedDelivery], rows: int, size: int, lease: Lease
    ) -> list[ClaimedDelivery]:
        """Lease and return the deliveries that follow ``heads`` in their aggregates.

        ``heads`` are deliveries that were just claimed from ``lane``. This lets one claim take
        several messages of the same aggregate. ``rows`` and ``size`` limit the number and the bytes
        of the additional deliveries, as in ``claim()``.

        The additional deliveries keep the status ``blocked``. The caller must handle those of one
        aggregate in order, and release the rest of them if one does not finish.
        """
        keys = [(lane.destination_id, head.ordering_key) for head in heads[:rows]]
        sql = self._sql(_SUCCESSORS, rows=rows // len(keys))

        def claim() -> list[ClaimedDelivery]:
            with self._transaction() as cursor:
                cursor.execute(self._sql(_BLOCKERS), [json.dumps(keys)])
                blocked = {key for key, dead_id in cursor.fetchall() if dead_id is not None}
                queries = [
                    (sql, [lane.queue, destination_id, key])
                    for destination_id, key in keys
                    if key not in blocked
                ]
                successors = sorted(union(cursor, queries))
                free = [(pk, row_size) for pk, row_size, _key, is_free in successors if is_free]
                wanted = first_within(free, size)
                locked: set[int] = set()
                if wanted:
                    locked = {pk for (pk,) in self._on(cursor, _LOCK_FREE, wanted).fetchall()}
                return self._lease(cursor, _without_gaps(successors, locked), lease)

        return self.database.retrying(claim)

    def _lease(self, cursor: CursorWrapper, ids: list[int], lease: Lease) -> list[ClaimedDelivery]:
        if not ids:
            return []
        self._take(cursor, ids, lease)
        return claimed_deliveries(self._on(cursor, _READ, ids).fetchall(), lease.token)


def of_message(column: str) -> Subquery:
    """Return an expression for a column of a delivery's message."""
    own = OutboxMessage.objects.filter(message_id=OuterRef("message_id")).order_by()
    return Subquery(own.values(column)[:1])


def _start_of(lane: Lane) -> datetime:
    """Return a time just before ``due_since``. SQLite compares times as text, so an equal one may seem earlier."""
    return as_aware(max(lane.due_since - 1000, 0))


@lru_cache(maxsize=16)
def _subscribers(rows: tuple[tuple[Any, ...], ...]) -> Callable[[str], Mapping[int, str]]:
    """Parse and match the patterns only once for as long as the rows stay the same."""
    stored = [(pk, name, json.loads(patterns)) for pk, name, patterns in rows]

    @lru_cache(maxsize=1024)
    def of_topic(topic: str) -> Mapping[int, str]:
        return {
            pk: name
            for pk, name, patterns in stored
            if any(subscribes(pattern, topic) for pattern in patterns)
        }

    return of_topic


def claimed_deliveries(rows: Sequence[Sequence[Any]], token: UUID) -> list[ClaimedDelivery]:
    """Convert the rows that a claim returned to ``ClaimedDelivery`` objects, sorted by id.

    Each row has the columns of ``CLAIMED``, followed by ``DELIVERED_COLUMNS``.
    """
    # Two partitions of the outbox can hold the same message id.
    by_id = {row[0]: row for row in rows}
    deliveries = []
    for _, row in sorted(by_id.items()):
        (
            row_id,
            destination_id,
            failures,
            ordering_key,
            blocks_when_dead,
            was_interrupted,
            was_attempted,
            unroutable_seconds,
            has_successor,
            is_started,
            is_stopped,
            may_be_held,
            was_limited,
            requeues,
            is_revoked,
            queue,
            niceness,
            limited_task,
            *message_columns,
        ) = row
        unroutable_for = None
        if unroutable_seconds is not None:
            unroutable_for = timedelta(seconds=float(unroutable_seconds))
        delivery = ClaimedDelivery(
            id=row_id,
            token=token,
            destination_id=destination_id,
            failures=failures,
            ordering_key=ordering_key,
            blocks_when_dead=bool(blocks_when_dead),
            was_interrupted=bool(was_interrupted),
            was_attempted=bool(was_attempted),
            unroutable_for=unroutable_for,
            has_successor=bool(has_successor),
            message=delivered_message(message_columns, attempt=failures + 1),
            is_started=bool(is_started),
            is_stopped=bool(is_stopped),
            may_be_held=bool(may_be_held),
            was_limited=bool(was_limited),
            requeues=requeues or 0,
            is_revoked=bool(is_revoked),
            queue=queue,
            niceness=niceness,
            limited_task=limited_task,
        )
        deliveries.append(delivery)
    return deliveries


def delivered_message(columns: Sequence[Any], *, attempt: int) -> Message | None:
    """Convert the values of ``DELIVERED_COLUMNS`` to a message, or to None if its row is gone."""
    if not columns[0]:
        return None
    shared = len(MESSAGE_COLUMNS)
    # This has the form of ``CLAIMED_COLUMNS``. Of its first seven columns, only the attempt is needed.
    row = (0, attempt, 0, None, None, None, 0, *columns[:shared])
    [claimed] = claimed_rows([row])
    return as_stored(claimed.message, *columns[shared:-1])


def _without_gaps(successors: Sequence[Sequence[Any]], available: set[int]) -> list[int]:
    """Return the ids of the deliveries that can be claimed without breaking their aggregate's order.

    ``successors`` has rows of the ``_SUCCESSORS`` query, sorted by id. A delivery's id must be in
    ``available``, and so must that of every earlier delivery of the same aggregate.
    """
    ids = []
    stopped = set()
    for row_id, _size, key, _is_free in successors:
        if row_id in available and key not in stopped:
            ids.append(row_id)
        else:
            stopped.add(key)
    return ids
