"""The SQL that creates and claims deliveries and records their outcome.

``vendors`` has the parts that differ between databases.

A *lane* is the set of pending deliveries that have the same destination, task queue and priority. A
worker first lists the lanes, which reads one index entry for each, and then claims from one of
them. Neither step reads deliveries that are blocked, are waiting for a retry or belong to another
lane.

The *ordering key* is a hash of a message's aggregate. Of the unfinished deliveries with the same
destination and ordering key, at most one is pending and the others are blocked.

Finishing a delivery does not update the next one, because it happens in the handler's transaction.
It sets ``may_unblock`` on its own row instead, and the next claim calls ``unblock``. Both
``unblock`` and ``insert`` lock the destination's row. So if a delivery is inserted
while the previous one is being finished, at least one of the two methods sees both.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from typing import Any, Final, NamedTuple
from uuid import UUID

from django.db.backends.utils import CursorWrapper

from django_outbox.databases import Database
from django_outbox.databases.base import WorkListener, chunks
from django_outbox.databases.claims import MESSAGE_COLUMNS, Lease, _storable, claimed_rows
from django_outbox.messages import Message
from django_outbox.models import Delivery, DeliveryStatus, Destination


class NewDelivery(NamedTuple):
    """A delivery to be inserted. The fields are named like its columns."""

    destination_id: int
    message_id: UUID
    topic: str
    size: int
    queue: str
    niceness: int
    ordering_key: int | None
    blocks_when_dead: bool


class Statement(NamedTuple):
    """A SQL statement that stores the result of one delivery, such as a Django task's, and its
    parameters.

    ``FROM_DELIVERY`` in the SQL is replaced with a FROM clause that reads the delivery's row under
    the name ``delivery``. The statement may use its ``message_id``, ``started_at`` and
    ``last_attempted_at``.
    """

    sql: str
    params: Sequence[Any]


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
    """
    due_since: str = "-infinity"
    """On PostgreSQL, the due time of that delivery, as text."""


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


@dataclass(slots=True, eq=False)  # A frozen class is three times slower to create.
class ClaimedDelivery:
    """A delivery that a worker or a relay has leased, together with its message."""

    id: int
    token: UUID
    destination_id: int
    failures: int
    """The number of failed attempts that were counted before this claim."""
    ordering_key: int | None
    blocks_when_dead: bool
    was_interrupted: bool
    was_attempted: bool
    age: float
    """Seconds since the delivery was created."""
    has_successor: bool
    message: Message | None = field(repr=False)
    """The message to deliver, or None if it is no longer in the outbox."""
    is_started: bool = False
    """Whether the claim has also marked the delivery as started."""
    prepared: Any = field(default=None, repr=False)
    """The result of ``Consumer.prepare`` for the message, until the handler takes it."""


#: The maximum number of finished deliveries that one ``unblock()`` transaction processes.
UNBLOCK_ROWS: Final = 1000
#: The longest retry delay. A longer one is shortened, so that the due time fits every database's
#: column.
_LONGEST_DELAY: Final = timedelta(days=36_500)
#: A placeholder in SQL templates, which is replaced with the condition that selects rows by id.
IDS: Final = "<ids>"
#: A placeholder for the FROM clause of a ``Statement``.
FROM_DELIVERY: Final = "<from delivery>"

FREE: Final = "(lease_expires_at IS NULL OR lease_expires_at <= {now})"
#: The SQL assignments that lease a delivery. A row that is still marked as running was left by a
#: worker that died. Keep their order, because MySQL lets later assignments see earlier ones.
TAKE: Final = """
was_interrupted = (was_interrupted OR is_running), is_running = FALSE,
lease_token = %s, lease_expires_at = {later}, leased_by = %s
"""
#: A subquery for the id of the first delivery that meets ``condition``, among those with the same
#: destination and ordering key as the row ``anchor``.
FIRST: Final = """(
    SELECT id FROM {table} {order_index}
    WHERE destination_id = anchor.destination_id AND ordering_key = anchor.ordering_key AND {condition}
    ORDER BY {first_by} LIMIT 1
)"""
#: A query that finds, for each given ordering key, the blocked delivery that no longer has to wait.
NEXT: Final = """
SELECT next_id, ordering_key FROM (
    SELECT anchor.ordering_key, {first_blocked} AS next_id, {first_pending} AS pending_id,
        {first_dead} AS dead_id
    FROM {keys} {no_merge}
) AS state
WHERE next_id IS NOT NULL AND pending_id IS NULL AND (dead_id IS NULL OR dead_id > next_id)
"""
CLAIMED: Final = """
anchor.id, anchor.destination_id, anchor.attempts, anchor.ordering_key, anchor.blocks_when_dead,
anchor.was_interrupted, {was_attempted}, {age},
anchor.ordering_key IS NOT NULL AND {first_blocked} IS NOT NULL, anchor.is_running
"""
START: Final = """
UPDATE {table} {primary} SET is_running = TRUE, attempts = coalesce(%s, attempts),
    started_at = coalesce(started_at, {now}), last_attempted_at = {now}
WHERE {ids} AND lease_token = %s
"""
_SETTLED: Final = """
is_running = FALSE, was_interrupted = FALSE, may_unblock = (ordering_key IS NOT NULL),
lease_token = NULL, lease_expires_at = NULL
WHERE {ids} AND lease_token = %s
"""
FINISH: Final = f"""
UPDATE {{table}} {{primary}} SET status = 'done', finished_at = {{now}},
    attempts = coalesce(%s, attempts + 1), {_SETTLED}
"""
_RETRY: Final = f"""
UPDATE {{table}} {{primary}} SET available_at = {{later}}, attempts = %s,
    last_error = %s, last_cause = %s, {_SETTLED}
"""
_END: Final = f"""
UPDATE {{table}} {{primary}} SET status = %s, finished_at = {{now}}, attempts = %s,
    last_error = %s, last_cause = %s, {_SETTLED}
"""
_RELEASE: Final = """
UPDATE {table} {primary} SET lease_token = NULL, lease_expires_at = NULL
WHERE {ids} AND lease_token = %s AND NOT is_running
"""
_UNDO_START: Final = """
UPDATE {table} {primary} SET is_running = FALSE, attempts = %s,
    started_at = CASE WHEN %s THEN started_at END, last_attempted_at = CASE WHEN %s THEN last_attempted_at END
WHERE {ids} AND lease_token = %s AND is_running
"""
_LOCK_HELD: Final = (
    "SELECT id FROM {table} {primary} WHERE {ids} AND lease_token = %s {skip_locked}"
)
_EXTEND: Final = (
    "UPDATE {table} {primary} SET lease_expires_at = {later} WHERE {ids} AND lease_token = %s"
)
_HELD: Final = "SELECT id FROM {table} {primary} WHERE {ids} AND lease_token = %s"

_PATTERNS: Final = "SELECT id, patterns FROM {destinations} WHERE kind = %s"
_DESTINATIONS: Final = """
SELECT id, name, {until_not_before}, (
    SELECT id FROM {table} {unblock_index}
    WHERE {may_unblock} AND destination_id = destination.id LIMIT 1
)
FROM {destinations} AS destination WHERE kind = %s
"""
_FIRST_OF_LANE: Final = f"""
SELECT * FROM (
    SELECT destination_id, queue, niceness, {{until_available}} AS due_in FROM {{table}} {{due_index}}
    WHERE status = 'pending' AND destination_id = %s AND {{after}} AND {FREE}
    ORDER BY {{lane_order}} LIMIT 1
) AS lane
"""
DUE: Final = f"""
SELECT id, size, is_running OR was_interrupted AS is_suspect FROM {{table}} {{due_index}}
WHERE status = 'pending' AND destination_id = %s AND queue = %s AND niceness = %s
    AND available_at <= {{now}} AND {FREE}
ORDER BY available_at, id LIMIT {{rows}} {{skip_locked}}
"""
_LEASE: Final = f"UPDATE {{table}} {{primary}} SET {TAKE} WHERE {{ids}}"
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
LOCK_DESTINATIONS: Final = "SELECT id FROM {destinations} WHERE {ids} ORDER BY id {for_update}"
_LOCK_BLOCKED: Final = """
SELECT id FROM {table} {primary} WHERE {ids} AND {still_blocked} {skip_locked}
"""
_LOCK_FREE: Final = f"""
SELECT id FROM {{table}} {{primary}} WHERE {{ids}} AND {{still_blocked}} AND {FREE} {{skip_locked}}
"""
_PROMOTE: Final = "UPDATE {table} {primary} SET status = 'pending' WHERE {ids}"
_FLAGGED: Final = f"""
SELECT id, ordering_key FROM {{table}} {{unblock_index}} WHERE {{may_unblock}} AND {{of_destination}}
ORDER BY {{flagged_order}} LIMIT {UNBLOCK_ROWS} {{skip_locked}}
"""
_CLEAR: Final = "UPDATE {table} {primary} SET may_unblock = FALSE WHERE {ids}"
_INSERT: Final = "INSERT INTO {table} ({new_columns}, status) VALUES {values} {on_conflict}"
#: The maximum number of SELECT statements in one UNION. SQLite allows 500.
_UNION_PARTS: Final = 200


class DeliveryStore(ABC):
    """Creates, claims and updates the deliveries in one database.

    Every method uses the calling thread's connection.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self._statements: dict[str, str] = {}

    def destinations(self, kind: str) -> list[tuple[int, list[str]]]:
        """Return the id and the topic patterns of each destination of this kind."""
        with self.database.connection.cursor() as cursor:
            cursor.execute(self._sql(_PATTERNS), [str(kind)])
            return [(row_id, json.loads(patterns)) for row_id, patterns in cursor.fetchall()]

    def insert(self, rows: Sequence[NewDelivery]) -> None:
        """Insert the deliveries in this order, and wake the workers if the database can do that.

        A delivery is skipped if it already exists, or if its destination does not.
        """

        def insert() -> None:
            with self._transaction() as cursor:
                known = self._lock_destinations(cursor, {row.destination_id for row in rows})
                for chunk in chunks([row for row in rows if row.destination_id in known]):
                    self._insert_chunk(cursor, chunk)
                if keys := ordering_keys(rows):
                    self._promote(cursor, keys)

        self.database.retrying(insert)

    def _insert_chunk(self, cursor: CursorWrapper, rows: Sequence[NewDelivery]) -> None:
        places = f"({', '.join(['%s'] * (len(NewDelivery._fields) + 1))})"
        params: list[Any] = []
        for row in rows:
            status = "pending" if row.ordering_key is None else "blocked"
            params += (row.destination_id, row.message_id.hex, *row[2:], status)
        cursor.execute(self._sql(_INSERT, values=", ".join([places] * len(rows))), params)

    def unblock(self, destination_id: int) -> bool:
        """Make blocked deliveries pending if the previous delivery of their aggregate has finished.

        One call handles a limited number for this destination. Return whether another call is
        needed.
        """

        def unblock() -> bool:
            with self._transaction() as cursor:
                self._lock_destinations(cursor, [destination_id])
                cursor.execute(self._sql(_FLAGGED), [destination_id])
                flagged = cursor.fetchall()
                if not flagged:
                    return False
                keys = {(destination_id, key) for _, key in flagged if key is not None}
                skipped = self._promote(cursor, keys)
                if cleared := [row_id for row_id, key in flagged if key not in skipped]:
                    self._on(cursor, _CLEAR, cleared)
                return len(flagged) == UNBLOCK_ROWS and bool(cleared)

        return self.database.retrying(unblock)

    def _promote(self, cursor: CursorWrapper, keys: Collection[tuple[int, int]]) -> set[int]:
        """Make the first blocked delivery of each aggregate pending, unless an earlier one still
        blocks it.

        ``keys`` has (destination id, ordering key) pairs, in which the ordering key is the hash of
        an aggregate. Return the ordering keys whose delivery was skipped because another
        transaction has locked it.
        """
        cursor.execute(self._sql(NEXT), [json.dumps(list(keys))])
        wanted: dict[int, int] = dict(cursor.fetchall())
        if not wanted:
            return set()
        # A transaction that cancels a delivery may lock it for a whole request. Do not wait for it,
        # because the creation of new deliveries waits for this transaction.
        locked = [row_id for (row_id,) in self._on(cursor, _LOCK_BLOCKED, wanted).fetchall()]
        if locked:
            self._on(cursor, _PROMOTE, locked)
        return {wanted[row_id] for row_id in wanted.keys() - locked}

    def _lock_destinations(self, cursor: CursorWrapper, ids: Collection[int]) -> set[int]:
        return {row_id for (row_id,) in self._on(cursor, LOCK_DESTINATIONS, ids).fetchall()}

    def survey(self, kind: str, names: Collection[str]) -> Survey:
        """Find out which of the named destinations have work, without writing anything.

        The result lists each group of pending, unleased deliveries with the same destination, task
        queue and priority. It also lists the destinations for which ``unblock()`` must be called.
        """
        with self.database.connection.cursor() as cursor:
            cursor.execute(self._sql(_DESTINATIONS), [kind])
            found = {row[0]: row for row in cursor.fetchall() if row[1] in names}
            lanes: list[Lane] = []
            parts = [(self._sql(_FIRST_OF_LANE, after="TRUE"), [each]) for each in found]
            # If one condition covered both the next priority and the next queue, the databases
            # would read all deliveries of a group to find its end.
            next_priority = self._sql(_FIRST_OF_LANE, after="queue = %s AND niceness > %s")
            next_queue = self._sql(_FIRST_OF_LANE, after="queue > %s")
            queues: set[tuple[int, str]] = set()
            while parts:
                rows, parts = _union(cursor, parts), []
                for destination_id, queue, niceness, due_in in rows:
                    _, name, waits, _ = found[destination_id]
                    seconds = float(due_in if waits is None else max(due_in, waits))
                    lanes.append(Lane(destination_id, name, queue, niceness, seconds))
                    parts.append((next_priority, [destination_id, queue, niceness]))
                    if (destination_id, queue) not in queues:
                        queues.add((destination_id, queue))
                        parts.append((next_queue, [destination_id, queue]))
        return Survey(sorted(lanes), [each for each, row in found.items() if row[3] is not None])

    def claim(self, lane: Lane, rows: int, size: int, lease: Lease) -> list[ClaimedDelivery]:
        """Lease due deliveries of one destination, task queue and priority, and return them sorted
        by id.

        At most ``rows`` deliveries are taken. Their messages total at most ``size`` bytes, unless
        the first one alone is larger.
        """

        def claim() -> list[ClaimedDelivery]:
            with self._transaction() as cursor:
                where: list[Any] = [lane.destination_id, lane.queue, lane.niceness]
                cursor.execute(self._sql(DUE, rows=rows), where)
                return self._lease(cursor, _within(cursor.fetchall(), size), lease)

        return self.database.retrying(claim)

    def claim_batch(self, lane: Lane, rows: int, size: int, lease: Lease) -> list[ClaimedDelivery]:
        """Claim deliveries like ``claim()``, for a handler that will receive them all at once.

        If that saves time on this database, the deliveries are also marked as started, which their
        ``is_started`` shows. They are never marked if there is only one, or if any of them was
        interrupted by a crash, because such deliveries run alone and have their attempt counted.

        ``lane`` must come from a recent survey. Deliveries that were due before the first one that
        the survey found may be left for later.
        """
        return self.claim(lane, rows, size, lease)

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
        keys = [(lane.destination_id, each.ordering_key) for each in heads[:rows]]
        sql = self._sql(_SUCCESSORS, rows=rows // len(keys))

        def claim() -> list[ClaimedDelivery]:
            with self._transaction() as cursor:
                cursor.execute(self._sql(_BLOCKERS), [json.dumps(keys)])
                blocked = {key for key, dead_id in cursor.fetchall() if dead_id is not None}
                parts = [(sql, [lane.queue, *key]) for key in keys if key[1] not in blocked]
                found = sorted(_union(cursor, parts))
                free = _within([row for row in found if row[3]], size)
                locked = self._on(cursor, _LOCK_FREE, free).fetchall() if free else []
                return self._lease(
                    cursor, _without_gaps(found, {each for (each,) in locked}), lease
                )

        return self.database.retrying(claim)

    def _lease(self, cursor: CursorWrapper, ids: list[int], lease: Lease) -> list[ClaimedDelivery]:
        if not ids:
            return []
        self._on(cursor, _LEASE, ids, lease.token.hex, lease.seconds, lease.leased_by)
        return claimed_deliveries(self._on(cursor, _READ, ids).fetchall(), lease.token)

    def start(self, deliveries: Sequence[ClaimedDelivery]) -> bool:
        """Mark the deliveries as started, before their handler is called.

        Return False if the lease on any of them was lost.

        A single delivery has its attempt counted now, so that it counts even if the process dies.
        For a batch, no attempt is counted yet, because it would be unknown which delivery had
        caused a crash.
        """
        count = self.database.retrying(
            lambda: self._change(START, deliveries, attempt_of(deliveries))
        )
        return count == len(deliveries)

    def start_unlocked(
        self, deliveries: Sequence[ClaimedDelivery], *, is_counted: bool = True
    ) -> set[int]:
        """Mark the deliveries as started, and return the ids of those that were marked.

        A delivery is skipped if its lease was lost or another transaction has locked it, for
        example to cancel it or to check a ``Unique`` key.

        If there is only one delivery and ``is_counted`` is true, its attempt is counted now. In all
        other cases, an attempt is counted only when its result is stored.
        """
        attempt = attempt_of(deliveries) if is_counted else None
        return self._change_unlocked(START, deliveries, attempt)

    def finish(
        self,
        deliveries: Sequence[ClaimedDelivery],
        then_start: ClaimedDelivery | None = None,
        *,
        result: Statement | None = None,
    ) -> tuple[bool, bool]:
        """Mark the deliveries as done, in the caller's transaction if one is open.

        ``then_start`` is a further delivery to mark as started at the same time, which saves a
        commit. ``result`` is a statement that stores the outcome of a single delivery.

        Return two flags: whether all ``deliveries`` still had their lease, and whether
        ``then_start`` was started. If the first is False, the caller must roll the transaction
        back.
        """
        if result:
            self.execute(result, deliveries[0])
        is_held = self._change(FINISH, deliveries, attempt_of(deliveries)) == len(deliveries)
        if not is_held or then_start is None:
            return is_held, False
        return True, bool(self.start_unlocked([then_start]))

    def execute(self, statement: Statement, delivery: ClaimedDelivery) -> None:
        """Run a statement about the delivery immediately, on this thread's connection."""
        source = f"FROM {self._words['table']} AS delivery WHERE id = {delivery.id}"
        with self.database.connection.cursor() as cursor:
            cursor.execute(statement.sql.replace(FROM_DELIVERY, source), statement.params)

    def retry(
        self,
        delivery: ClaimedDelivery,
        delay: timedelta,
        failures: int,
        reason: str,
        cause: str = "",
    ) -> bool:
        """Make the delivery due again after ``delay``. Return False if the lease was lost.

        ``failures`` is stored as its total number of attempts, and ``reason`` and ``cause`` as its
        last error.
        """
        seconds = min(max(delay, timedelta(0)), _LONGEST_DELAY).total_seconds()
        params = (seconds, failures, _storable(reason), str(cause))
        return self.database.retrying(lambda: self._change(_RETRY, [delivery], *params)) == 1

    def end(
        self,
        delivery: ClaimedDelivery,
        status: DeliveryStatus,
        attempts: int,
        reason: str,
        cause: str = "",
    ) -> bool:
        """Set the delivery's status to dead or discarded. Return False if the lease was lost.

        ``attempts`` is stored as its total number of attempts, and ``reason`` and ``cause`` as its
        last error.
        """
        params = (status.value, attempts, _storable(reason), str(cause))
        return self.database.retrying(lambda: self._change(_END, [delivery], *params)) == 1

    def release(self, deliveries: Sequence[ClaimedDelivery]) -> list[ClaimedDelivery]:
        """Give back claimed deliveries that have not started, and wake the workers so that they
        claim them.

        Return the deliveries that were skipped because another transaction has locked them.
        """
        reached = self._change_unlocked(_RELEASE, deliveries)
        if reached:
            self.wake()
        skipped = [each for each in deliveries if each.id not in reached]
        held = self.held(skipped) if skipped else ()
        return [each for each in skipped if each.id in held]

    def undo_start(self, delivery: ClaimedDelivery, *, was_called: bool = False) -> None:
        """Remove the started mark from a delivery that has no outcome, so that no attempt is
        counted.

        With ``was_called``, its handler may have run, so the delivery can no longer be cancelled.
        """
        was_attempted = was_called or delivery.was_attempted
        params = (delivery.failures, was_attempted, was_attempted)
        self.database.retrying(lambda: self._change(_UNDO_START, [delivery], *params))

    def extend(self, deliveries: Sequence[ClaimedDelivery], seconds: float) -> None:
        """Make the lease of the deliveries end this many seconds from now."""
        self.database.retrying(lambda: self._change(_EXTEND, deliveries, seconds))

    def held(self, deliveries: Sequence[ClaimedDelivery]) -> set[int]:
        """Return the ids of the deliveries that still belong to the claim which leased them.

        All deliveries must come from the same claim. An expired lease counts until another claim
        takes the delivery.
        """
        with self.database.connection.cursor() as cursor:
            ids = [each.id for each in deliveries]
            self._on(cursor, _HELD, ids, after=[deliveries[0].token.hex])
            return {row_id for (row_id,) in cursor.fetchall()}

    def wake(self) -> None:  # noqa: B027 - only PostgreSQL can
        """Wake sleeping workers when the current transaction commits, if the database can do that."""

    def listener(self) -> WorkListener | None:
        """Return a new listener with which a worker can sleep until ``wake()`` is called.

        Return None if notifications are unavailable or turned off, so that workers have to poll.
        """
        return None

    @property
    def can_settle_with_effect(self) -> bool:
        """Whether a delivery can be marked as done in the same transaction as its handler's changes.

        On PostgreSQL and MySQL that needs READ COMMITTED, because another thread may extend the
        lease after the transaction began. On SQLite it is always possible.
        """
        return True

    def _change(self, sql: str, deliveries: Sequence[ClaimedDelivery], *params: Any) -> int:
        """Run an UPDATE on those deliveries that still have their lease, and return the number of
        rows.

        All deliveries must come from the same claim.
        """
        with self.database.connection.cursor() as cursor:
            ids, token = [each.id for each in deliveries], deliveries[0].token.hex
            return int(self._on(cursor, sql, ids, *params, after=[token]).rowcount)

    def _change_unlocked(
        self, sql: str, deliveries: Sequence[ClaimedDelivery], *params: Any
    ) -> set[int]:
        """Run an UPDATE on those deliveries that still have their lease and are not locked.

        Return their ids. The method never waits for a lock.
        """
        ids, token = [each.id for each in deliveries], [deliveries[0].token.hex]

        def change() -> set[int]:
            with self._transaction() as cursor:
                rows = self._on(cursor, _LOCK_HELD, ids, after=token).fetchall()
                locked = {row_id for (row_id,) in rows}
                if locked:
                    self._on(cursor, sql, locked, *params, after=token)
                return locked

        return self.database.retrying(change)

    def _on(
        self,
        cursor: CursorWrapper,
        sql: str,
        ids: Collection[int],
        *params: Any,
        after: Sequence[Any] = (),
    ) -> CursorWrapper:
        """Run a SQL template on the rows with these ids, and return the cursor.

        ``params`` has the parameters that come before the condition on the ids, and ``after`` has
        those that follow it.
        """
        listed = f"id IN ({', '.join(map(str, ids))})"
        cursor.execute(self._sql(sql).replace(IDS, listed), [*params, *after])
        return cursor

    @contextmanager
    def _transaction(self) -> Iterator[CursorWrapper]:
        with self.database.transaction() as cursor:
            yield cursor

    def _sql(self, template: str, **words: object) -> str:
        if words:
            return template.format(**{**self._words, **words})
        if template not in self._statements:
            self._statements[template] = template.format(**self._words)
        return self._statements[template]

    @cached_property
    def _words(self) -> dict[str, str]:
        quote = self.database.quote
        words = {
            "table": quote(Delivery._meta.db_table),
            "destinations": quote(Destination._meta.db_table),
            "outbox": self.database.table,
            "ids": IDS,
            "new_columns": ", ".join(NewDelivery._fields),
            "message_columns": ", ".join(f"message.{column}" for column in MESSAGE_COLUMNS),
            "until_not_before": self._seconds_until("not_before"),
            "until_available": self._seconds_until("available_at"),
            "age": f"-{self._seconds_until('anchor.created_at')}",
            "was_attempted": "anchor.started_at IS NOT NULL",
            "is_blocked": self._has_status("blocked"),
            "still_blocked": "status = 'blocked'",
            "of_destination": "destination_id = %s",
            "flagged_order": "id",
            "lane_order": "queue, niceness, available_at",
            "first_by": "id",
            "may_unblock": "may_unblock",
            **dict.fromkeys(("primary", "due_index", "order_index", "unblock_index"), ""),
            **dict.fromkeys(("for_update", "skip_locked", "no_merge"), ""),
            **self._dialect(),
        }
        for status, more in (("blocked", ""), ("pending", ""), ("dead", " AND blocks_when_dead")):
            condition = self._has_status(status) + more
            words[f"first_{status}"] = FIRST.format(condition=condition, **words)
        return words

    def _has_status(self, status: str) -> str:
        return f"status = '{status}'"

    @abstractmethod
    def _dialect(self) -> dict[str, str]:
        """Return the pieces of SQL in which this database differs."""

    @abstractmethod
    def _seconds_until(self, column: str) -> str:
        """Return the SQL for the seconds from now until the column's time."""


def attempt_of(deliveries: Sequence[ClaimedDelivery]) -> int | None:
    """Return the attempt number to store when these deliveries start or finish.

    For a single delivery, it is its earlier failures plus one. For a batch of several it is None,
    because no attempt is counted when a batch starts.
    """
    return deliveries[0].failures + 1 if len(deliveries) == 1 else None


def ordering_keys(rows: Sequence[NewDelivery]) -> list[tuple[int, int]]:
    """Return the distinct (destination id, ordering key) pairs of the deliveries in ``rows``.

    The ordering key is the hash of a message's aggregate. Unordered deliveries have none, and are
    left out.
    """
    return list(
        {(row.destination_id, row.ordering_key) for row in rows if row.ordering_key is not None}
    )


def claimed_deliveries(rows: Sequence[Sequence[Any]], token: UUID) -> list[ClaimedDelivery]:
    """Convert the rows that a claim returned to ``ClaimedDelivery`` objects, sorted by id.

    Each row has the columns of ``CLAIMED``, followed by ``MESSAGE_COLUMNS``.
    """
    # Two partitions of the outbox can hold the same message id.
    by_id = {row[0]: row for row in rows}
    found = [(row[0], row[2] + 1, 0, None, "", *row[10:]) for row in by_id.values() if row[10]]
    messages = {each.row_id: each.message for each in claimed_rows(found)}
    return [
        ClaimedDelivery(
            id=row_id,
            token=token,
            destination_id=row[1],
            failures=row[2],
            ordering_key=row[3],
            blocks_when_dead=bool(row[4]),
            was_interrupted=bool(row[5]),
            was_attempted=bool(row[6]),
            age=float(row[7]),
            has_successor=bool(row[8]),
            message=messages.get(row_id),
            is_started=bool(row[9]),
        )
        for row_id, row in sorted(by_id.items())
    ]


def _union(cursor: CursorWrapper, parts: Sequence[tuple[str, list[Any]]]) -> list[Any]:
    """Run the SELECT statements in as few round trips as possible, and return all their rows."""
    rows: list[Any] = []
    for start in range(0, len(parts), _UNION_PARTS):
        some = parts[start : start + _UNION_PARTS]
        params = [each for _, values in some for each in values]
        cursor.execute(" UNION ALL ".join(sql for sql, _ in some), params)
        rows += cursor.fetchall()
    return rows


def _within(rows: Sequence[Sequence[Any]], size: int) -> list[int]:
    """Return the ids of as many of the first (id, size) rows as fit into ``size`` bytes.

    The first row is always included.
    """
    ids: list[int] = []
    for row in rows:
        size -= row[1]
        if ids and size < 0:
            break
        ids.append(row[0])
    return ids


def _without_gaps(successors: Sequence[Sequence[Any]], available: set[int]) -> list[int]:
    """Return the ids of the deliveries that can be claimed without breaking their aggregate's order.

    ``successors`` has rows of the ``_SUCCESSORS`` query, sorted by id. A delivery's id must be in
    ``available``, and so must that of every earlier delivery of the same aggregate.
    """
    ids, stopped = [], set()
    for row_id, _size, key, _is_free in successors:
        if row_id in available and key not in stopped:
            ids.append(row_id)
        else:
            stopped.add(key)
    return ids
