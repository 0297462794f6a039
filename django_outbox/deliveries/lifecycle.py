"""The life cycle of a delivery: its states, and every change between them.

::

    blocked -> due -> claimed -> started -> done
                ^        |          |-----> retrying or postponed -> due
                |        |          |-----> discarded (stop, deadline)
                |--------'          '-----> dead -> due (requeue)

The stored status of a delivery is ``pending`` from due until it ends. A claim may also lease the blocked
deliveries that follow a claimed one. They stay ``blocked``, and the same worker runs them in order.

Workers, relays that forward and webhook senders choose what to claim next, but only this module
changes a delivery. It keeps these rules:

- A loop calls ``start()`` before it hands a message to anybody. Only a delivery that has never
  started can be cancelled, or can make ``Unique`` drop a newer message.
- ``deliveries/recovery/rules.py`` says which deliveries an application or an operator may change.
- A loop changes a delivery only while it has the lease token. Every change by somebody else
  removes the token, except for a request to stop, which the loop answers with the outcome.
- After a request to stop, the running attempt may still succeed, but no later claim starts another.
- A project's transaction may lock a delivery that has not started, for as long as it likes. Loops
  skip such a row instead of waiting, so "no row was changed" never means "no row is left".
- Of the unfinished deliveries with the same destination and *ordering key*, which is a hash of the
  message's aggregate, at most one is pending and the others are blocked.
- A requeued delivery runs before the later deliveries of its aggregate. While one of those is still
  running, the requeued delivery is blocked and keeps ``may_unblock`` set.
- The ids are the order. So a replay gives the later deliveries of an aggregate new ids, unless they are running.
  ``replay_places.py`` keeps it from doing that for each batch.

Finishing a delivery does not update the next one, because it happens in the handler's transaction.
It sets ``may_unblock`` on its own row instead, and the next claim calls ``unblock``. Both
``unblock`` and ``insert`` lock the destination's row. So if a delivery is inserted
while the previous one is being finished, at least one of the two methods sees both.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from heapq import merge
from itertools import batched, chain, repeat
from time import sleep
from typing import Any, Final, NamedTuple
from uuid import UUID, uuid4

from django.db import Error as DatabaseError
from django.db.backends.utils import CursorWrapper
from django.db.models import (
    Case,
    F,
    OuterRef,
    Q,
    QuerySet,
    Value,
    When,
)
from django.db.models.functions import Coalesce

from django_outbox.causes import CANCELLING_CAUSES, Cause
from django_outbox.databases.bounded import has_none
from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import stored_reason
from django_outbox.databases.parking import IS_DUE_LATER
from django_outbox.databases.rows import ROWS_PER_STATEMENT, chunks
from django_outbox.deliveries import conditions
from django_outbox.deliveries.conditions import OPEN, OPEN_STATUSES, UNLEASED
from django_outbox.deliveries.recovery.rules import Verb, may
from django_outbox.deliveries.recovery.stages import Stage, in_stage
from django_outbox.deliveries.table import LEASE_GAP, DeliveryTable, NewDelivery, Statement
from django_outbox.foundation.logs.text import storable_text
from django_outbox.foundation.orm.transactions import on_commit
from django_outbox.messages import Message
from django_outbox.messages.routing import TopicSelection, pattern_regex
from django_outbox.models import Delivery, Outage, OutboxMessage, Quota, Status
from django_outbox.models.deliveries import LANE_ORDER
from django_outbox.models.paused import is_movable, lock_matching, locked_ids, locked_pauses

# Filters that several changes share.

_NEVER_STARTED: Final = OPEN & Q(started_at=None)
_NOT_RUNNING: Final = OPEN & (Q(is_running=False) | UNLEASED)
_CAN_MOVE: Final = ~conditions.DONE & (~OPEN | _NOT_RUNNING)
_TO_STOP: Final = Q(stop_requested_at__isnull=False)
_MOVABLE: Final = Q(UNLEASED, is_paused=False, status=Status.PENDING)
_HELD_BACK: Final = Q(_MOVABLE, last_cause=Cause.SERVICE_DOWN.value)
#: A filter for the deliveries that are postponed because a worker did not know their task.
WAITS_FOR_CODE: Final = Q(
    _MOVABLE,
    last_cause=Cause.UNHANDLED.value,
    unroutable_since__isnull=False,
    available_at__gt=DatabaseNow(),
)
_BLOCKING: Final = Q(status=Status.DEAD, blocks_when_dead=True)

#: The ``last_error`` of a delivery that an operator has stopped.
STOPPED: Final = "stopped by an operator"


_HAS_RETRY = Q(last_attempted_at__isnull=False, available_at__gt=F("last_attempted_at"))
#: A filter for the discarded deliveries that were waiting, and not dead.
WAS_WAITING = Q(started_at=None, attempts=0) | _HAS_RETRY


def is_discardable() -> Q:
    """Return a filter for the deliveries that ``Lifecycle.discard()`` changes."""
    return may(Verb.DISCARD, Delivery) & ~conditions.DISCARDED


def is_waiting_for_retry() -> Q:
    """Return a filter for the deliveries that ``Lifecycle.retry_now()`` changes."""
    return conditions.RETRYING | conditions.POSTPONED


def concerned_by(outage: Outage) -> Q:
    """Return a filter for the deliveries that need the service of this outage."""
    of_topic = Q(topic=outage.topic) if outage.topic else Q()
    return Q(of_topic, destination_id=outage.destination_id)


def may_be_probed() -> Q:
    """Return a filter for the deliveries from which an outage's next probe is chosen."""
    return _HELD_BACK | conditions.DUE


def may_be_pruned() -> Q:
    """Return a filter that excludes the finished deliveries which are still needed.

    A relay may publish a pending or dead message again, and would then recreate a deleted delivery.
    And while one delivery of a message has never started, only the others show that it is too late
    to cancel the message, or to drop a newer one in its favour.
    """
    same_message = {"message_id": OuterRef("message_id")}
    may_repeat = OutboxMessage.objects.filter(
        **same_message, status__in=(Status.PENDING, Status.DEAD)
    )
    never_started = Delivery.objects.filter(_NEVER_STARTED, **same_message)
    return has_none(may_repeat) & has_none(never_started)


@dataclass(slots=True, eq=False)  # A frozen class is three times slower to create.
class ClaimedDelivery:
    """A delivery that a worker, a relay or a webhook sender has leased, together with its message."""

    id: int
    token: UUID
    destination_id: int
    failures: int
    """The number of failed attempts that were counted before this claim."""
    ordering_key: int | None
    blocks_when_dead: bool
    was_interrupted: bool
    was_attempted: bool
    unroutable_for: timedelta | None
    """For how long no broker or worker has known what to do with the message, or None."""
    has_successor: bool
    message: Message | None = field(repr=False)
    """The message to deliver, or None if it is no longer in the outbox."""
    is_started: bool = False
    """Whether the claim has also marked the delivery as started."""
    is_stopped: bool = False
    """Whether an operator had asked to stop the delivery before this claim, so it must not start."""
    may_be_held: bool = False
    """Whether ``PostponeConsumer`` has postponed its consumer or, for a Django task, any task."""
    was_limited: bool = False
    """Whether an earlier claim has stored limits for its consumer."""
    requeues: int = 0
    is_revoked: bool = False
    """Whether the application had revoked the call before this claim, and since its last requeue."""
    queue: str = ""
    niceness: int = 0
    limited_task: str = ""
    may_have_run: bool = False
    """Whether the handler, publisher or endpoint may have been given the message under this lease.

    ``Lifecycle.start()`` sets this. A loop that is certain of the opposite resets it, and the
    delivery can then be cancelled again once it has been released.
    """
    must_not_repeat: bool = False
    """Whether its handler has been called, and may not run again unless its consumer decides that.

    Releasing such a delivery only ends its lease, so that the next claim finds it interrupted.
    """
    prepared: Any = field(default=None, repr=False)
    """The result of ``Consumer.prepare`` for the message, until the handler takes it."""


class Place(NamedTuple):
    """Where a delivery belongs in its aggregate, and where it is."""

    message_pk: int
    """The primary key of its message."""
    id: int


class Move(NamedTuple):
    """How the replayed deliveries of one aggregate take the unused ids before its later ones."""

    new_ids: dict[int, int]
    """The new id for each old one, in order. This includes the waiting deliveries that belong between them."""
    between: list[Place]
    """Those waiting deliveries."""
    ahead: list[Place]
    """The later deliveries that are before the unused ids. They may stay there only if they are running."""
    front: dict[Place, int]
    """The new ids of the next deliveries, up to the first blocked one.

    A claim that has read them before the move must not lease them after it, and does not find their old ids.
    """
    left: list[list[int]]
    """The ranges of the ids that stay unused."""


class Moved(NamedTuple):
    """The result of a change that handles a limited number of rows, and skips locked ones."""

    rows: int
    is_complete: bool
    """Whether no row is left. If rows are left although none was moved, they are locked."""


# The changes that loops make. They are SQL, because they run for every message.

#: The maximum number of deliveries that one transaction creates.
INSERT_ROWS: Final = 5000
#: The maximum number of finished deliveries that one ``unblock()`` transaction processes.
UNBLOCK_ROWS: Final = 1000
#: The longest retry delay. A longer one is shortened, so that the due time fits every database's
#: column.
_LONGEST_DELAY: Final = timedelta(days=36_500)
#: For how long a delivery is held back during an outage. The end of the outage makes it due sooner.
HOLD = timedelta(minutes=10)
#: A row that is still marked as running was left by a worker that died. This assignment must come
#: before that of ``is_running``, because MySQL lets later assignments see earlier ones.
_NOTE_INTERRUPTION: Final = "was_interrupted = (was_interrupted OR is_running)"
_NEW_LEASE: Final = (
    "lease_token = %s, lease_expires_at = {later}, leased_by = %s, offered_at = NULL"
)
#: The SQL assignments that lease a delivery.
TAKE: Final = f"{_NOTE_INTERRUPTION}, is_running = FALSE, {_NEW_LEASE}"
#: ``TAKE``, and also the assignments of ``START`` for a batch if the condition ``starts`` holds.
TAKE_AND_START: Final = f"""
{_NOTE_INTERRUPTION}, is_running = {{starts}}, {_NEW_LEASE},
started_at = coalesce(started_at, CASE WHEN {{starts}} THEN {{now}} END),
last_attempted_at = CASE WHEN {{starts}} THEN {{now}} ELSE last_attempted_at END
"""
#: The same for a delivery that starts alone, whose attempt is counted.
TAKE_AND_COUNT: Final = f"{TAKE_AND_START}, attempts = attempts + ({{starts}})::integer"
#: The columns and their values for a delivery that is leased and started for its first attempt.
FIRST_START_COLUMNS: Final = (
    "lease_token, lease_expires_at, leased_by, is_running, attempts, started_at, last_attempted_at"
)
FIRST_START: Final = "%s::uuid, {later}, %s, TRUE, 1, {now}, {now}"
_LEASE: Final = f"UPDATE {{table}} {{primary}} SET {TAKE} WHERE {{ids}}"
#: The UPDATE that marks deliveries as started, without its WHERE clause.
START: Final = """
UPDATE {table} {primary} SET is_running = TRUE, attempts = coalesce(%s, attempts),
    started_at = coalesce(started_at, {now}), last_attempted_at = {now}
"""
_START_HELD: Final = START + "WHERE {ids} AND lease_token = %s"
_SETTLED: Final = """
is_running = FALSE, was_interrupted = FALSE, may_unblock = (ordering_key IS NOT NULL),
is_paused = FALSE, lease_token = NULL, lease_expires_at = NULL
WHERE {ids} AND lease_token = %s
"""
FINISH: Final = f"""
UPDATE {{table}} {{primary}} SET status = 'done', finished_at = {{now}},
    attempts = coalesce(%s, attempts + 1), {_SETTLED}
"""
#: Remove the mark of a start, unless the two parameters say that the delivery may have run.
_UNMARK: Final = """
started_at = CASE WHEN %s THEN started_at END, last_attempted_at = CASE WHEN %s THEN last_attempted_at END
"""
_RETRY: Final = f"""
UPDATE {{table}} {{primary}} SET {_UNMARK}, attempts = %s, last_error = %s, last_cause = %s,
    available_at = {{later}}, overdue_attempt = NULL,
    unroutable_at = CASE WHEN %s THEN coalesce(unroutable_at, {{now}}) WHEN %s THEN unroutable_at END,
    {_SETTLED}
"""
_END: Final = f"""
UPDATE {{table}} {{primary}} SET {_UNMARK}, attempts = %s, last_error = %s, last_cause = %s,
    status = %s, finished_at = {{now}}, overdue_attempt = NULL, {_SETTLED}
"""
_RELEASE: Final = f"""
UPDATE {{table}} {{primary}} SET {_UNMARK}, attempts = %s,
    is_running = FALSE, lease_token = NULL, lease_expires_at = NULL
WHERE {{ids}} AND lease_token = %s
"""
_EXTEND: Final = (
    "UPDATE {table} {primary} SET lease_expires_at = {later} WHERE {ids} AND lease_token = %s"
)
_NOTE_OVERDUE: Final = """
UPDATE {table} {primary} SET overdue_attempt = %s, last_error = %s, last_cause = %s
WHERE {ids} AND lease_token = %s
"""
_HELD: Final = "SELECT id FROM {table} {primary} WHERE {ids} AND lease_token = %s"
_LOCK_HELD: Final = _HELD + " {for_update}"
_LOCK_HELD_IF_FREE: Final = _HELD + " {skip_locked}"

#: A query that finds, for each given ordering key, the blocked delivery that no longer has to wait.
NEXT: Final = """
SELECT next_id, ordering_key FROM (
    SELECT anchor.ordering_key, {first_blocked} AS next_id, {first_pending} AS pending_id,
        {first_dead} AS dead_id
    FROM {keys} {no_merge}
) AS state
WHERE next_id IS NOT NULL AND pending_id IS NULL AND (dead_id IS NULL OR dead_id > next_id)
"""
LOCK_DESTINATIONS: Final = "SELECT id FROM {destinations} WHERE {ids} ORDER BY id {for_update}"
_LOCK_BLOCKED: Final = """
SELECT id, may_unblock FROM {table} {primary} WHERE {ids} AND {still_blocked} {skip_locked}
"""
#: For each given ordering key, the pending delivery, and whether a blocked one may have been claimed as a
#: successor. Only a short backlog is searched for that here.
_IN_TURN: Final = """
SELECT anchor.destination_id, anchor.ordering_key, {first_pending},
    coalesce({far_blocked}, {first_leased}) IS NOT NULL
FROM {keys}
"""
_PROMOTE: Final = "UPDATE {table} {primary} SET status = 'pending' WHERE {ids}"
FLAGGED: Final = """
SELECT id, destination_id, ordering_key, status FROM {table} {unblock_index}
WHERE {may_unblock} AND {flagged_from}
ORDER BY {flagged_order} LIMIT {rows} {skip_locked}
"""
_RENUMBER: Final = "UPDATE {table} {primary} SET id = CASE id {new_ids} END WHERE id IN ({old_ids})"
_INSERT_SPARES: Final = (
    "INSERT INTO {table} (destination_id, message_id, topic, status) VALUES {values}"
)
_DELETE_SPARES: Final = "DELETE FROM {table} WHERE {ids}"
_CLEAR: Final = "UPDATE {table} {primary} SET may_unblock = FALSE WHERE {ids}"
_NEW_ROW: Final = f"({'%s, ' * (len(NewDelivery._fields) - 1)}CASE WHEN %s THEN {{now}} END, %s)"
_INSERT: Final = "INSERT INTO {table} ({new_columns}, status) VALUES {values} {on_conflict}"

# The changes that applications and operators make.

#: The column values that each of these changes sets.
_UNCLAIMED: Final = {"lease_token": None, "lease_expires_at": None, "is_running": False}
_TAKEN_AWAY: Final[dict[str, Any]] = {
    **_UNCLAIMED,
    "is_paused": False,
    "may_unblock": Case(When(ordering_key=None, then=False), default=True),
}
_CLEARED: Final = {"was_interrupted": False, "overdue_attempt": None, "discard_reason": None}
_ENDED: Final = {**_TAKEN_AWAY, **_CLEARED, "finished_at": DatabaseNow()}
_DUE_NOW: Final = {
    **_TAKEN_AWAY,
    "available_at": DatabaseNow(),
    "unroutable_since": None,
    "offered_at": None,
}
_RESUMED: Final = {
    **_DUE_NOW,
    "status": Case(
        When(ordering_key=None, then=Value(Status.PENDING.value)),
        default=Value(Status.BLOCKED.value),
    ),
    **_CLEARED,
    "finished_at": None,
    "stop_requested_at": None,
    "outage_failure": None,
}
_REQUEUED: Final = {
    **_RESUMED,
    "attempts": 0,
    "requeues": Coalesce("requeues", 0) + 1,
    "requeued_at": DatabaseNow(),
    # A success and a discard keep the last cause, and would be mistaken for one of these endings.
    "last_cause": Case(
        When(last_cause__in=(Cause.EXPECTED, Cause.STOPPED, Cause.EXPIRED), then=Value("")),
        default="last_cause",
    ),
}
#: When a delivery has last succeeded, even if it has been replayed since. It is NULL for never.
LAST_SUCCESS: Final = Case(When(conditions.DONE, then="finished_at"), default="succeeded_at")


class Lifecycle(DeliveryTable):
    """Makes every change to the state of the deliveries in one database.

    Inside a transaction, a change is part of it. Methods that take a list of ``ClaimedDelivery``
    objects expect them to have the same lease.

    Methods that take a queryset skip the deliveries in a state that they do not apply to, and
    return how many they have changed. Outside a transaction, they commit 1,000 at a time.
    """

    # Creating deliveries, and keeping them in order.

    def insert(self, rows: Sequence[NewDelivery]) -> None:
        """Insert the deliveries in this order, and wake the workers if the database can do that.

        A delivery is skipped if it already exists, or if its destination does not. A large number
        is committed in several transactions, so that none locks its destinations for long.
        """
        for start in range(0, len(rows), INSERT_ROWS):
            self._insert(rows[start : start + INSERT_ROWS])

    def _insert(self, rows: Sequence[NewDelivery]) -> None:
        def insert() -> None:
            with self.timed_transaction() as cursor:
                known = self.lock_destinations(cursor, {row.destination_id for row in rows})
                insertable = [row for row in rows if row.destination_id in known]
                for chunk in chunks(insertable):
                    self._insert_chunk(cursor, chunk)
                if keys := ordering_keys(rows):
                    self._promote(cursor, keys)

        self.database.retrying(insert)

    def add(self, row: NewDelivery) -> None:
        """Insert one unordered delivery without locking its destination, for a project's transaction."""
        columns = row._replace(ordering_key=None)._asdict()
        del columns["is_offered"]
        self._rows.create(**columns)

    def hand_over(
        self, destination_ids: Collection[int], waiting: Mapping[int, Sequence[NewDelivery]]
    ) -> None:
        """Replace the deliveries with which events wait for a consumer, unless they have been discarded.

        ``waiting`` has the new deliveries for the id of each, and ``destination_ids`` are where they wait.
        """
        consumer_ids = {row.destination_id for rows in waiting.values() for row in rows}
        with self.timed_transaction() as cursor:
            # One statement locks them all, in the same order as a reader does.
            self.lock_destinations(cursor, {*destination_ids, *consumer_ids})
            locked = self._rows.filter(self.database.has_pk_in(list(waiting))).select_for_update()
            statuses = sorted(locked.values_list("id", "status"))
            taken = [pk for pk, status in statuses if status == Status.PENDING]
            self._rows.filter(self.database.has_pk_in(taken)).only("id").delete()
            self.insert([row for pk in taken for row in waiting[pk]])

    def _insert_chunk(self, cursor: CursorWrapper, rows: Sequence[NewDelivery]) -> None:
        places = self._sql(_NEW_ROW)
        params: list[Any] = []
        for row in rows:
            status = "pending" if row.ordering_key is None else "blocked"
            params += (row.destination_id, row.message_id.hex, *row[2:], status)
        cursor.execute(self._sql(_INSERT, values=", ".join([places] * len(rows))), params)

    def take_position(self, deliveries: QuerySet[Delivery], placeholder: Delivery) -> None:
        """Replace a dead placeholder by the one of the deliveries that it blocks, if there is one."""
        dead = self._rows.filter(_BLOCKING, pk=placeholder.pk)
        behind = deliveries.filter(
            _NEVER_STARTED,
            status=Status.BLOCKED,
            destination_id=placeholder.destination_id,
            ordering_key=placeholder.ordering_key,
            id__gt=placeholder.pk,
        )

        def replace() -> None:
            with self.timed_transaction() as cursor:
                self.lock_destinations(cursor, [placeholder.destination_id])
                delivery = dead.select_for_update().first() and behind.select_for_update().first()
                if delivery:
                    self._rows.filter(pk=delivery.pk).only("id").delete()
                    values = {**_RESUMED, "last_error": "", "last_cause": ""}
                    values |= {"message_id": delivery.message_id, "size": delivery.size}
                    self._update(dead, _BLOCKING, values, reopens=True)

        self.database.retrying(replace)
        self.unblock({placeholder.destination_id: placeholder.pk})

    def give_message(self, placeholder: QuerySet[Delivery], row: NewDelivery) -> None:
        """Make a discarded placeholder this delivery, unless that exists. It stays discarded."""
        if self._rows.filter(message_id=row.message_id, destination=row.destination_id).exists():
            return
        columns = row._asdict()
        del columns["is_offered"]
        placeholder.update(**columns, last_cause="", finished_at=DatabaseNow())

    def move_ahead(
        self,
        destination_id: int,
        replayed: Mapping[int, Sequence[Place]],
        later: Mapping[int, Sequence[Place]],
        spares: Mapping[int, int],
    ) -> dict[int, list[list[int]]]:
        """Put the new deliveries of a replay before the later ones, in the transaction that inserted them.

        Both mappings have deliveries in the order of their ids, by ordering key. A later delivery that
        is running stays ahead. The others keep their state, and make way as they do for a requeue.
        ``spares`` says how many ids to leave unused after the replayed ones. Return the ranges of those.
        """
        with self._transaction() as cursor:
            idle = self._lock_among(chain(*later.values()), _CAN_MOVE)
            moves: list[Iterable[tuple[int, int | None]]] = []
            starts: dict[int, tuple[int, int]] = {}
            for key, places in later.items():
                last_busy = max((place.id for place in places if place.id not in idle), default=0)
                movable = [place for place in places if place.id > last_busy]
                order = [place.id for place in merge(movable, replayed[key])]
                start, end = _ascending(order), order.index(replayed[key][-1].id) + 1
                unused = repeat(None, spares.get(key, 0) if end < len(order) else 0)
                moves.append(zip(repeat(key), chain(order[start:end], unused, order[end:])))
                if moved := order[start:]:
                    starts[min(moved) - 1] = (destination_id, key)
            self._make_way(cursor, starts)
            ranges = self._give_new_ids(cursor, destination_id, chain(*moves))
            promoted, _ = self._promote(cursor, [(destination_id, key) for key in later])
            if promoted:
                self.wake(promoted)
            return ranges

    def move_to_spare_ids(self, destination_id: int, moves: Mapping[int, Move]) -> set[int]:
        """Do the work of ``move_ahead()`` with ids that it has left unused, and return the keys done.

        ``moves`` is by ordering key. A later delivery after those ids may be running. The replayed ones
        then wait for the end of its attempt, like requeued ones.
        """
        with self._transaction() as cursor:
            places = (chain(it.ahead, it.between, it.front) for it in moves.values())
            idle = self._lock_among(chain(*places), _CAN_MOVE)
            moves = {
                key: move
                for key, move in moves.items()
                if all(it.id in idle for it in move.between)
                and not any(it.id in idle for it in move.ahead)
            }
            if not moves:
                return set()
            starts = {min(it.new_ids.values()): (destination_id, key) for key, it in moves.items()}
            waiting = self._make_way(cursor, starts)
            new_ids: dict[int, int] = {}
            flagged: list[int] = []
            for move in moves.values():
                new_ids |= move.new_ids
                if all(it.id in idle for it in move.front):
                    new_ids |= {place.id: pk for place, pk in move.front.items()}
                ids = list(move.new_ids.values())
                if ids[0] in waiting:  # These lead the search for leases to the running delivery.
                    flagged += ids[::LEASE_GAP]
            for pairs in chunks(list(new_ids.items())):
                self._renumber(cursor, dict(pairs))
            for chunk in chunks(flagged):
                self._rows.filter(self.database.has_pk_in(chunk)).update(may_unblock=True)
            promoted, _ = self._promote(cursor, [(destination_id, key) for key in moves])
            if promoted:
                self.wake(promoted)
            return set(moves)

    def _lock_among(self, places: Iterable[Place], applies: Q) -> set[int]:
        """Lock the deliveries, and return the ids of those that match ``applies``.

        This waits for other locks, because a delivery that it skipped would run too early.
        """
        places = list(places)
        # The messages come first, as in cancel(). On MySQL, a new id could otherwise deadlock with it.
        messages = OutboxMessage.objects.using(self.database.alias).select_for_update()
        for chunk in chunks(sorted(place.message_pk for place in places)):
            list(messages.filter(self.database.has_pk_in(chunk)).order_by("id").values_list("id"))
        matches = Case(When(applies, then=True), default=False)
        found: set[int] = set()
        for chunk in chunks(sorted(place.id for place in places)):
            rows = self._rows.filter(self.database.has_pk_in(chunk)).select_for_update()
            found.update(
                pk for pk, is_so in rows.order_by("id").values_list("id", matches) if is_so
            )
        return found

    def _give_new_ids(
        self, cursor: CursorWrapper, destination_id: int, moves: Iterable[tuple[int, int | None]]
    ) -> dict[int, list[list[int]]]:
        """Give ascending ids to the deliveries in ``moves``, which has pairs of an ordering key and an id.

        In the place of None, an id stays unused. Return the ranges of those, by ordering key.
        """
        unused = defaultdict[int, list[list[int]]](list)
        for chunk in batched(moves, ROWS_PER_STATEMENT, strict=False):
            new_ids = {}
            drawn = self._draw_ids(cursor, destination_id, len(chunk))
            for (key, old), new in zip(chunk, drawn, strict=True):
                if old is not None:
                    new_ids[old] = new
                elif unused[key] and unused[key][-1][1] == new - 1:
                    unused[key][-1][1] = new
                else:
                    unused[key].append([new, new])
            if new_ids:
                self._renumber(cursor, new_ids)
        return unused

    def _draw_ids(self, cursor: CursorWrapper, destination_id: int, number: int) -> list[int]:
        """Return ids that no delivery has or will get. Only an INSERT draws them on every database."""
        first = uuid4().int >> 32 << 32
        message_ids = [UUID(int=first + offset).hex for offset in range(number)]
        rows = ", ".join(f"({destination_id:d}, '{each}', '', 'done')" for each in message_ids)
        cursor.execute(self._sql(_INSERT_SPARES, values=rows))
        inserted = self._rows.filter(message_id__range=(message_ids[0], message_ids[-1]))
        ids = sorted(inserted.filter(topic="").values_list("id", flat=True))
        self._on(cursor, _DELETE_SPARES, ids)
        return ids

    def _renumber(self, cursor: CursorWrapper, new_ids: Mapping[int, int]) -> None:
        # The rows are updated instead of copied, so that a transaction which waits to cancel one of
        # them still finds it.
        cases = " ".join(f"WHEN {old} THEN {new}" for old, new in new_ids.items())
        cursor.execute(self._sql(_RENUMBER, new_ids=cases, old_ids=", ".join(map(str, new_ids))))

    def unblock(self, first_ids: Mapping[int, int]) -> list[int]:
        """Make blocked deliveries pending if the previous delivery of their aggregate has finished.

        ``first_ids`` maps each destination's id to the lowest id of the finished deliveries to inspect.
        Return the ids of the deliveries that became pending.
        """
        unblocked: list[int] = []
        has_more = bool(first_ids)
        while has_more:
            promoted, has_more = self.database.retrying(partial(self._unblock, first_ids))
            if promoted:
                self.wake(promoted)
            unblocked += promoted
        return unblocked

    def _unblock(self, first_ids: Mapping[int, int]) -> tuple[list[int], bool]:
        """Return the ids that one transaction has made pending, and whether another is needed."""
        with self.timed_transaction() as cursor:
            self.lock_destinations(cursor, first_ids)
            flagged: list[tuple[int, int, Any, str]] = []
            for destination_id, first_id in first_ids.items():
                flagged += self._lock_from(
                    cursor, FLAGGED, UNBLOCK_ROWS, [destination_id], first_id
                )
            if not flagged:
                return [], False
            requeued = _blocked_among(flagged)
            waiting = self._make_way(cursor, requeued)
            keys = {(destination, key) for _, destination, key, _ in flagged if key is not None}
            promoted, skipped = self._promote(cursor, keys, requeued.keys() - waiting)
            cleared = [pk for pk, _, key, _ in flagged if key not in skipped and pk not in waiting]
            if not cleared:
                return promoted, False
            self._on(cursor, _CLEAR, cleared)
            return promoted, len(flagged) >= UNBLOCK_ROWS

    def unblock_after(self, deliveries: QuerySet[Delivery]) -> None:
        """Unblock the destinations of these deliveries, after a change has committed."""
        flagged = deliveries.using(self.database.alias).filter(may_unblock=True)
        for destination_id in sorted(set(flagged.values_list("destination_id", flat=True))):
            self.unblock({destination_id: 0})

    def _make_way(self, cursor: CursorWrapper, requeued: Mapping[int, tuple[int, int]]) -> set[int]:
        """Block the later deliveries of these aggregates, and take their leases away.

        ``requeued`` has the destination id and ordering key of each requeued delivery, by its id or that of
        its future place. Return the ids of those that must wait, because a later delivery is running or locked.
        """
        if not requeued:
            return set()
        later = self._later_deliveries(cursor, requeued)
        # Neither a resumed pause nor the end of an outage would make a blocked delivery due.
        due = Case(
            When(last_cause=Cause.SERVICE_DOWN.value, then=DatabaseNow()),
            default=F("available_at"),
        )
        for ids in chunks(sorted(later)):
            idle = lock_matching(self._rows, ids, _NOT_RUNNING)
            for pk in idle.values_list("id", flat=True):
                del later[pk]
            idle.filter(is_running=True).update(was_interrupted=True)
            idle.update(**_UNCLAIMED, status=Status.BLOCKED, available_at=due, is_paused=False)
        last_busy = {key: pk for pk, key in sorted(later.items())}
        return {pk for pk, key in requeued.items() if pk < last_busy.get(key, 0)}

    def _later_deliveries(
        self, cursor: CursorWrapper, requeued: Mapping[int, tuple[int, int]]
    ) -> dict[int, tuple[int, int]]:
        """Return the pending or leased deliveries that come after a requeued one of their aggregate.

        The argument and the result both map ids to (destination id, ordering key) pairs.
        """
        first_ids = {key: pk for pk, key in sorted(requeued.items(), reverse=True)}
        found: dict[int, tuple[int, int]] = {}
        starts: dict[tuple[int, int], int] = {}
        cursor.execute(self._sql(_IN_TURN), [json.dumps(list(first_ids))])
        for destination_id, ordering_key, pending_id, may_have_leased in cursor.fetchall():
            key = (destination_id, ordering_key)
            if pending_id:
                found[pending_id] = key
            if may_have_leased:
                starts[key] = first_ids[key]
        found |= self._leased_successors(cursor, starts)
        return {pk: key for pk, key in found.items() if pk > first_ids[key]}

    def _promote(
        self, cursor: CursorWrapper, keys: Collection[tuple[int, int]], ready: Collection[int] = ()
    ) -> tuple[list[int], set[int]]:
        """Make the first blocked delivery of each aggregate pending, unless an earlier one still
        blocks it.

        ``keys`` has (destination id, ordering key) pairs, in which the ordering key is the hash of
        an aggregate. Return the ids of the changed deliveries, and the ordering keys whose
        delivery was skipped. A delivery is skipped if another transaction has locked it, or if it was
        requeued and is not among the ids in ``ready``.
        """
        cursor.execute(self._sql(NEXT), [json.dumps(list(keys))])
        wanted: dict[int, int] = dict(cursor.fetchall())
        if not wanted:
            return [], set()
        # A transaction that cancels a delivery may lock it for a whole request. Do not wait for it,
        # because the creation of new deliveries waits for this transaction.
        rows = self._on(cursor, _LOCK_BLOCKED, wanted).fetchall()
        locked = [row_id for row_id, is_requeued in rows if not is_requeued or row_id in ready]
        if locked:
            self._on(cursor, _PROMOTE, locked)
        return locked, {wanted[row_id] for row_id in wanted.keys() - locked}

    def lock_destinations(self, cursor: CursorWrapper, ids: Collection[int]) -> set[int]:
        """Keep others from creating deliveries for these destinations, and return those that exist."""
        return {row_id for (row_id,) in self._on(cursor, LOCK_DESTINATIONS, ids).fetchall()}

    # What a loop does with its lease.

    def _take(self, cursor: CursorWrapper, ids: Collection[int], lease: Lease) -> None:
        """Lease the deliveries, which the open transaction has locked."""
        self._on(cursor, _LEASE, ids, lease.token.hex, lease.seconds, lease.leased_by)

    def _start_taken(self, delivery: ClaimedDelivery) -> None:
        """Start a delivery that the open transaction has just leased, and count its attempt."""
        self._change(_START_HELD, [delivery], delivery.failures + 1)
        delivery.is_started = True

    def start(
        self, deliveries: Sequence[ClaimedDelivery], *, is_counted: bool = True
    ) -> list[ClaimedDelivery]:
        """Mark the deliveries as started, and return those that may now be handled or sent.

        A delivery is left out if its lease was lost, or if another transaction has locked it, for
        example to cancel it. So are the later deliveries of its aggregate. The caller must release
        those that were left out.

        If there is only one delivery and ``is_counted`` is true, its attempt is counted now, so
        that it counts even if the process dies. Otherwise, an attempt is counted with its result.
        """
        if not deliveries:
            return []
        attempt = attempt_of(deliveries) if is_counted else None
        marked = self._mark_started(deliveries, attempt)
        stopped_keys: set[int] = set()
        for delivery in sorted(deliveries, key=lambda delivery: delivery.id):
            if delivery.id in marked and delivery.ordering_key not in stopped_keys:
                delivery.may_have_run = True
                continue
            marked.discard(delivery.id)
            if delivery.ordering_key is not None:
                stopped_keys.add(delivery.ordering_key)
        return [delivery for delivery in deliveries if delivery.id in marked]

    def _mark_started(self, deliveries: Sequence[ClaimedDelivery], attempt: int | None) -> set[int]:
        return self._change_unlocked(_START_HELD, deliveries, attempt)

    def finish(
        self,
        deliveries: Sequence[ClaimedDelivery],
        then_start: ClaimedDelivery | None = None,
        *,
        result: Statement | None = None,
    ) -> tuple[bool, bool]:
        """Mark the deliveries as done.

        ``then_start`` is a further delivery to mark as started at the same time, which saves a
        commit. ``result`` is a statement that stores the outcome of a single delivery.

        Return two flags: whether all ``deliveries`` still had their lease, and whether
        ``then_start`` was marked. If the first is False, a worker must roll the transaction back.
        """
        if result:
            self.execute(result, deliveries[0])
        finished = self._change(FINISH, deliveries, attempt_of(deliveries))
        has_lease = finished == len(deliveries)
        if not has_lease or then_start is None:
            return has_lease, False
        started = self._mark_started([then_start], then_start.failures + 1)
        return True, bool(started)

    def finish_and_record(
        self, delivery: ClaimedDelivery, consumer: str, row: Mapping[str, object]
    ) -> bool:
        """Commit the end of the delivery with its inbox row, and return whether it still had its lease."""
        with self.database.atomic():
            self.database.insert_new(consumer, [row])
            has_lease, _ = self.finish([delivery])
            return has_lease

    def finish_late(self, delivery: ClaimedDelivery) -> bool:
        """Mark a delivery as done whose handler has succeeded after the loss of its lease.

        Another worker may have taken it for interrupted, and an operator could then requeue it.
        Return whether it was changed.
        """
        values = {**_ENDED, "status": Status.DONE, "last_error": "", "last_cause": ""}
        rows = self._rows.filter(pk=delivery.id)
        return self._update(rows, OPEN | conditions.DEAD, values) > 0

    def note_expected(self, delivery: ClaimedDelivery, error: str) -> None:
        """Record that a done call has ended with an exception which its task expects."""
        done = self._rows.filter(conditions.DONE, pk=delivery.id)
        done.update(last_error=error, last_cause=Cause.EXPECTED.value)

    def change_lane(self, delivery: ClaimedDelivery, queue: str, niceness: int) -> None:
        """Give a leased delivery another queue and priority for its next attempt."""
        rows = self._rows.filter(pk=delivery.id, lease_token=delivery.token)
        rows.update(queue=queue, niceness=niceness)

    def execute(self, statement: Statement, delivery: ClaimedDelivery) -> None:
        """Run a statement about the delivery immediately, on this thread's connection."""
        source = f"{self._words['table']} AS delivery WHERE id = {delivery.id}"
        with self.database.connection.cursor() as cursor:
            cursor.execute(statement.reading(source), statement.params)

    def retry(
        self,
        delivery: ClaimedDelivery,
        delay: timedelta,
        failures: int,
        reason: str,
        cause: str = "",
        *,
        is_unroutable: bool = False,
    ) -> bool:
        """Make the delivery due again after ``delay``, and return whether it was changed.

        It is not changed if the lease was lost, or if it has not started and is locked.

        ``failures`` is stored as its total number of attempts, and ``reason`` and ``cause`` as its
        last error. ``is_unroutable`` says that nobody knew what to do with the message. That starts
        the time in ``ClaimedDelivery.unroutable_for``, which the next counted attempt resets.
        """
        seconds = min(max(delay, timedelta(0)), _LONGEST_DELAY).total_seconds()
        is_postponed = failures == delivery.failures
        params = (seconds, is_unroutable, is_postponed)
        return self._settle(_RETRY, delivery, failures, storable_text(reason), str(cause), *params)

    def end(
        self,
        delivery: ClaimedDelivery,
        status: Status,
        attempts: int,
        reason: str,
        cause: str = "",
    ) -> bool:
        """Set the delivery's status to dead or discarded. The rest is as for ``retry()``."""
        return self._settle(
            _END, delivery, attempts, storable_text(reason), str(cause), status.value
        )

    def add_reaction(self, dead: ClaimedDelivery, destination_id: int, cause: str) -> None:
        """Add one call of ``on_give_up`` to the destination's delivery of the message, and make it due.

        Call this in the transaction that marks ``dead`` as dead. If an earlier call is running, its
        worker loses the lease, so that it cannot finish the delivery without the new call.
        """
        message_id, topic, size = self._rows.values_list("message_id", "topic", "size").get(
            pk=dead.id
        )
        key: dict[str, Any] = {"message_id": message_id, "destination_id": destination_id}
        rows = self._rows.filter(**key)
        owed = [[uuid4().hex, str(cause)]]
        earlier = None
        if rows.exists():  # A locking read of a missing row would lock a gap on MySQL.
            earlier = rows.select_for_update().first()
        if earlier:
            if earlier.status not in (Status.DONE, Status.DISCARDED):
                owed = [*(earlier.give_ups or ()), *owed]
            rows.update(**_REQUEUED, give_ups=owed)
        else:
            self._rows.create(**key, topic=topic, size=size, give_ups=owed)
        self.wake()

    def owed_reactions(self, delivery: ClaimedDelivery) -> list[list[str]]:
        """Return the id and the cause of each call of ``on_give_up`` that the delivery has yet to make."""
        return self._rows.filter(pk=delivery.id).values_list("give_ups", flat=True).first() or []

    def keep_reactions(self, delivery: ClaimedDelivery, owed: list[list[str]]) -> None:
        """Store the calls of ``on_give_up`` that are left, unless the lease was lost."""
        self._rows.filter(pk=delivery.id, lease_token=delivery.token).update(give_ups=owed)

    def expire(self, delivery: ClaimedDelivery, reason: str) -> None:
        """Discard a started delivery whose task was not run, because it had missed its deadline.

        The mark of the start is removed, and no attempt is counted.
        """
        params = (False, False, 0, reason, Cause.EXPIRED.value, Status.DISCARDED.value)
        self.database.retrying(lambda: self._change(_END, [delivery], *params))

    def _settle(self, sql: str, delivery: ClaimedDelivery, *params: Any) -> bool:
        params = (*_keeps_mark(delivery), *params)
        if delivery.may_have_run:
            changed = self.database.retrying(lambda: self._change(sql, [delivery], *params))
            return changed == 1
        # A project's transaction may have locked a delivery that has not started.
        return bool(self._change_unlocked(sql, [delivery], *params))

    def release(self, deliveries: Sequence[ClaimedDelivery]) -> list[ClaimedDelivery]:
        """Give back claimed or started deliveries without counting an attempt, and wake the workers.

        They may have different leases. Return the deliveries that were skipped because another
        transaction has locked them.
        """
        # One statement releases the deliveries that have the same token and the same parameters.
        groups: dict[tuple[UUID, tuple[Any, ...]], list[ClaimedDelivery]] = defaultdict(list)
        for delivery in deliveries:
            if delivery.must_not_repeat:
                self.extend([delivery], 0)
            else:
                groups[delivery.token, (*_keeps_mark(delivery), delivery.failures)].append(delivery)
        locked: list[ClaimedDelivery] = []
        released: set[int] = set()
        for (_token, params), group in groups.items():
            for chunk in chunks(group):
                changed = self._change_unlocked(_RELEASE, chunk, *params)
                released |= changed
                skipped = [delivery for delivery in chunk if delivery.id not in changed]
                if skipped:
                    leased = self.still_leased(skipped)
                    locked += [delivery for delivery in skipped if delivery.id in leased]
        if released:
            self.wake(released)
        return locked

    def extend(self, deliveries: Sequence[ClaimedDelivery], seconds: float) -> None:
        """Make the lease of the deliveries end this many seconds from now, unless they are locked."""
        self._change_unlocked(_EXTEND, deliveries, seconds)

    def renew(
        self, deliveries: QuerySet[Delivery], tokens: Collection[UUID], lease: timedelta
    ) -> None:
        """Extend the leases with these tokens. Locked deliveries are skipped."""
        self.update_unlocked(
            deliveries, Q(lease_token__in=tokens), lease_expires_at=DatabaseNow() + lease
        )

    def undo_claim(self, message_id: UUID, token: UUID) -> None:
        """Release a delivery whose claim may have committed, although its handler was never called."""
        rows = self._rows.filter(message_id=message_id, lease_token=token)
        rows.filter(is_running=True).update(**_UNCLAIMED, attempts=F("attempts") - 1)
        rows.update(**_UNCLAIMED)

    def take_over(self, deliveries: QuerySet[Delivery]) -> int:
        """Take started deliveries whose lease has ended from their workers, and mark them as interrupted."""
        values = {**_UNCLAIMED, "was_interrupted": True, "offered_at": None}
        return len(self.update_unlocked(deliveries, Q(UNLEASED, is_running=True), **values))

    def begin_report(self, delivery: ClaimedDelivery, *, stops: bool) -> bool:
        """Prepare a claimed call for a crash during the report of its failure. Return whether that worked.

        Such a crash counts as an attempt. An interrupted call counts as running, so that any keeper
        finds its ended lease. With ``stops``, no later claim starts the call.
        """
        values: dict[str, Any] = {
            "attempts": delivery.failures + 1,
            "is_running": delivery.was_interrupted,
        }
        if stops and not delivery.is_stopped:
            values["stop_requested_at"] = DatabaseNow()
        rows = self._rows.filter(pk=delivery.id)
        return bool(self.update_unlocked(rows, Q(lease_token=delivery.token), **values))

    def update_unlocked(
        self, deliveries: QuerySet[Delivery], applies: Q, **values: Any
    ) -> list[int]:
        """Update those of the deliveries that match ``applies`` and are not locked. Return their ids."""

        def update(ids: Collection[int]) -> list[int]:
            with self._transaction():
                locked = locked_ids(self._rows, ids, applies)
                if locked:
                    self._rows.filter(id__in=locked).update(**values)
                return locked

        found = list(deliveries.using(self.database.alias).values_list("id", flat=True))
        updated: list[int] = []
        for chunk in chunks(found):
            updated += self.database.retrying(partial(update, chunk))
        return updated

    def note_overdue(self, delivery: ClaimedDelivery) -> None:
        """Store why the lease of a running delivery is about to end, so that nobody suspects a crash."""
        attempt = delivery.failures + 1
        reason = f"the handler ran for longer than CONSUMER_TIMEOUT, attempt {attempt}"
        self._change_unlocked(_NOTE_OVERDUE, [delivery], attempt, reason, Cause.TIMED_OUT.value)

    def overdue(self, deliveries: Sequence[ClaimedDelivery]) -> set[int]:
        """Return the ids of the deliveries for whose last attempt ``note_overdue()`` was called."""
        last = {delivery.id: delivery.failures for delivery in deliveries}
        noted = self._rows.filter(pk__in=last).values_list("pk", "overdue_attempt")
        return {pk for pk, attempt in noted if attempt == last[pk]}

    def still_leased(
        self, deliveries: Sequence[ClaimedDelivery], *, lock: bool = False
    ) -> set[int]:
        """Return the ids of the deliveries that still belong to the claim which leased them.

        An expired lease counts until another claim takes the delivery. With ``lock``, the rows are
        locked until the open transaction ends.
        """
        with self.database.connection.cursor() as cursor:
            sql = _LOCK_HELD if lock else _HELD
            self._on(cursor, sql, ids_of(deliveries), after=[deliveries[0].token.hex])
            return {row_id for (row_id,) in cursor.fetchall()}

    def _change(self, sql: str, deliveries: Sequence[ClaimedDelivery], *params: Any) -> int:
        """Run an UPDATE on the deliveries that still have their lease, and return their number."""
        with self.database.connection.cursor() as cursor:
            self._on(cursor, sql, ids_of(deliveries), *params, after=[deliveries[0].token.hex])
            return int(cursor.rowcount)

    def _change_unlocked(
        self, sql: str, deliveries: Sequence[ClaimedDelivery], *params: Any
    ) -> set[int]:
        """Run an UPDATE on the deliveries that still have their lease and are not locked.

        Return their ids. The method never waits for a lock.
        """
        ids = ids_of(deliveries)
        token = deliveries[0].token.hex

        def change() -> set[int]:
            with self._transaction() as cursor:
                rows = self._on(cursor, _LOCK_HELD_IF_FREE, ids, after=[token]).fetchall()
                locked = {row_id for (row_id,) in rows}
                if locked:
                    self._on(cursor, sql, locked, *params, after=[token])
                return locked

        return self.database.retrying(change)

    # Pauses. A paused delivery is *parked*: it has ``is_paused`` set, so that claims do not
    # read it. Later deliveries of its aggregate are blocked by it anyway.

    def park(self, lane: Q) -> int:
        """Park due deliveries of paused topics, and return their number.

        One call inspects only the first 1,000 due deliveries that match ``lane``, which is a filter
        for one destination, task queue and priority.
        """
        database = self.database
        due = self._rows.filter(lane, is_movable(parks=True)).order_by("available_at", "id")

        def park() -> int:
            with database.transaction() as cursor, locked_pauses(database) as paused:
                database.walk_indexes(cursor)
                first = due.values_list("id", "topic")[:ROWS_PER_STATEMENT]
                ids = [pk for pk, topic in first if topic in paused.topics]
                return self._set_parked(ids, parks=True)

        return database.retrying(park)

    def parked(self, *, except_for: TopicSelection) -> QuerySet[Delivery]:
        """Return the parked deliveries, without those whose topic is in ``except_for``."""
        rows = self._rows.filter(is_paused=True, status=Status.PENDING)
        for pattern, _ in except_for.rules:
            rows = rows.exclude(topic__regex=pattern_regex(pattern))
        return rows.order_by("destination_id", *LANE_ORDER)

    def restore(self, paused: TopicSelection) -> Moved:
        """Let claims find up to 1,000 parked deliveries again, unless their topic is in ``paused``.

        The caller's transaction must have locked the pauses.
        """
        ids = list(self.parked(except_for=paused).values_list("id", flat=True)[:ROWS_PER_STATEMENT])
        rows = self._set_parked(ids, parks=False)
        if rows:
            self.wake(ids)
        is_complete = rows == len(ids) and len(ids) < ROWS_PER_STATEMENT
        return Moved(rows, is_complete)

    def _set_parked(self, ids: Collection[int], *, parks: bool) -> int:
        if not ids:
            return 0
        rows = lock_matching(self._rows, ids, is_movable(parks=parks))
        # The time of a pause does not count towards UNROUTABLE_TIMEOUT.
        return rows.update(is_paused=parks, unroutable_since=None)

    # Limits.

    def divert(self, lane: Q, topic: str, task: str) -> int:
        """Move due deliveries of a limited task to its own lane, and return their number.

        Like ``park()``, one call inspects only the first 1,000 that match ``lane``.
        """
        due = self._rows.filter(lane, conditions.DUE).order_by("available_at", "id")

        def divert() -> int:
            with self._transaction():
                first = due.values_list("id", "topic")[:ROWS_PER_STATEMENT]
                ids = [pk for pk, row_topic in first if row_topic == topic]
                rows = lock_matching(self._rows, ids, lane & conditions.DUE)
                count = rows.update(limited_task=task)
                if count:
                    self.wake(ids)
                return count

        return self.database.retrying(divert)

    # Outages. While a service is down, deliveries are *held back*: they are postponed with the cause
    # ``service_down``. ``which`` is a filter for the deliveries that need the service.

    def hold_back(self, which: Q, probe_in: timedelta) -> int:
        """Hold back up to 1,000 due deliveries, and return their number. A transaction must be open.

        One of them becomes due after ``probe_in``, in case no other delivery has been lined up.
        """
        due = self._rows.filter(which, conditions.DUE)
        in_order = due.order_by(*LANE_ORDER)
        ids = list(in_order.values_list("id", flat=True)[:ROWS_PER_STATEMENT])
        count = self._move(ids, conditions.DUE, HOLD)
        self._move(ids[:1], _HELD_BACK, probe_in)
        return count

    def line_up(self, which: Q, delays: Sequence[timedelta], turn: int) -> None:
        """Choose the held deliveries to try next, one after each delay. A transaction must be open.

        Those that have never failed come first, and then those that failed longest ago. Messages
        that always fail often arrive together, so ``turn`` rotates the first choice between the newest,
        the oldest and the middle one of those that have never failed.
        """
        held = self._rows.filter(which, _HELD_BACK).values_list("id", flat=True)
        soon = held.filter(available_at__lt=DatabaseNow() + HOLD / 2)
        self._move(list(soon[:ROWS_PER_STATEMENT]), _HELD_BACK, HOLD)
        by_failure = held.order_by(F("outage_failure").asc(nulls_first=True), "id")
        ids = list(by_failure[: len(delays)])
        untried = held.filter(outage_failure=None).order_by("id")
        count = untried.count()
        if count:
            positions = (count - 1, 0, count // 2)  # The newest, the oldest and the middle one.
            position = positions[turn % len(positions)]
            first = list(untried[position : position + 1])
            ids = first + [pk for pk in ids if pk not in first]
        for pk, delay in zip(ids, delays, strict=False):
            self._move([pk], _HELD_BACK, delay)
        if ids:
            self.wake(ids)

    def end_hold(self, which: Q, succeeded: int) -> None:
        """Make the held deliveries due now, except for those that stay locked.

        They usually keep their order. But if an exception of ``outage_on`` has already counted an
        attempt, some messages fail although the service works. The neighbours of the delivery that has
        ``succeeded`` then come first, so that they run before those messages cause the next hold.
        """

        def move(ids: list[int]) -> None:
            with self.database.transaction():
                self._move(ids, _HELD_BACK, timedelta(0))
                self.wake(ids)

        held = self._rows.filter(which, _HELD_BACK).order_by("id").values_list("id", flat=True)
        ids = list(held)
        pending = self._rows.filter(which, status=Status.PENDING)
        is_mixed = pending.filter(outage_failure__isnull=False, attempts__gt=0).exists()
        if is_mixed:
            ids.sort(key=lambda pk: abs(pk - succeeded))
        done = 0
        while done < len(ids):  # Each group becomes due a little later than the one before.
            size = ROWS_PER_STATEMENT
            if is_mixed:
                size = min(1 + done // 8, size)
            self.database.retrying(partial(move, ids[done : done + size]))
            done += size
        for pause in (0.05, 0.3):  # A worker that drops an old envelope locks its row for a moment.
            still_held = held.filter(available_at__gt=DatabaseNow())
            skipped = set(ids) & set(still_held)
            if not skipped:
                break
            sleep(pause)
            for chunk in chunks(sorted(skipped)):
                self.database.retrying(partial(move, list(chunk)))

    def _move(self, ids: Collection[int], applies: Q, delay: timedelta) -> int:
        if not ids:
            return 0
        # SQLite compares text, and a sum has more digits than its clock: "00.745000" > "00.745".
        due = DatabaseNow() + delay if delay else DatabaseNow()
        values = {"available_at": due, "last_cause": Cause.SERVICE_DOWN.value}
        return lock_matching(self._rows, ids, applies).update(**values)

    # Durable calls whose task a worker does not know. Locked deliveries are skipped.

    def wait_for_code(self, deliveries: QuerySet[Delivery], delay: timedelta, reason: str) -> int:
        """Postpone due calls without an attempt, and return their number.

        An interrupted call stays so, because only the task's options say whether it may run again.
        """
        postponed = self.update_unlocked(
            deliveries,
            Q(conditions.DUE, is_running=False),
            **_UNCLAIMED,
            available_at=DatabaseNow() + delay,
            offered_at=None,
            last_error=reason,
            last_cause=Cause.UNHANDLED.value,
            unroutable_since=Coalesce("unroutable_since", DatabaseNow()),
        )
        return len(postponed)

    def extend_wait_for_code(self, deliveries: QuerySet[Delivery], delay: timedelta) -> None:
        """Make the calls that ``wait_for_code()`` has postponed due after ``delay`` instead."""
        in_order = deliveries.order_by("id")
        self.update_unlocked(in_order, WAITS_FOR_CODE, available_at=DatabaseNow() + delay)

    def end_wait_for_code(self, deliveries: QuerySet[Delivery]) -> list[int]:
        """Make the calls that ``wait_for_code()`` has postponed due in their order. Return their ids."""
        in_order = deliveries.order_by("id")
        return self.update_unlocked(
            in_order, WAITS_FOR_CODE, available_at=DatabaseNow(), unroutable_since=None
        )

    # What applications do.

    def cancel(
        self, message_id: UUID, reason: str, cause: Cause, *, is_ordered: bool = False
    ) -> int:
        """Discard the message's deliveries that have never started, and return their number.

        This includes claimed and discarded deliveries. ``reason`` and ``cause`` become their last error.
        If the message ``is_ordered``, the next ones of its aggregate are unblocked after the commit.
        """
        rows = self._rows.filter(~conditions.DEAD, started_at=None, message_id=message_id)
        count = rows.update(
            **_ENDED, status=Status.DISCARDED, last_error=reason, last_cause=cause.value
        )

        def unblock() -> None:
            with suppress(DatabaseError):  # A loop's next full survey does it instead.
                self.unblock_after(self._rows.filter(message_id=message_id))

        if count and is_ordered:
            on_commit(unblock, self.database.alias)
        return count

    def revoke(self, deliveries: QuerySet[Delivery]) -> None:
        """Make the waiting delivery of a revoked call due now, or give a discarded one its cause.

        A loop that has claimed it loses its lease, and with it the message from before the revoke.
        """
        self._update(deliveries, _NOT_RUNNING & ~conditions.DUE, _DUE_NOW)
        discarded = conditions.DISCARDED & ~Q(last_cause__in=(Cause.EXPIRED, *CANCELLING_CAUSES))
        self._update(deliveries, discarded, {"last_cause": Cause.STOPPED.value})

    # What operators do.

    def requeue(self, deliveries: QuerySet[Delivery]) -> int:
        """Make dead and discarded deliveries due again, and reset their attempts to 0.

        An ordered delivery is handled before the later deliveries of its aggregate. If one of them is
        running, it waits for the end of that attempt.
        """
        ended = may(Verb.RESEND, Delivery) & ~conditions.DONE
        return self._update(deliveries, ended, _REQUEUED, reopens=True)

    def undo_discard(self, deliveries: QuerySet[Delivery]) -> int:
        """Bring discarded deliveries back. A transaction must be open.

        One that was waiting continues as it was. It keeps its attempts and a later due time, and does
        not count as requeued, which would end its call's expiry. The others are requeued.
        """
        discarded = may(Verb.RESTORE, Delivery)
        # An outage may have ended meanwhile.
        is_later = IS_DUE_LATER & ~Q(last_cause=Cause.SERVICE_DOWN.value)
        due = Case(When(is_later, then="available_at"), default=DatabaseNow())
        values = {**_RESUMED, "available_at": due}
        number = self._update(deliveries, discarded & ~WAS_WAITING, _REQUEUED, reopens=True)
        return number + self._update(deliveries, discarded, values, reopens=True)

    def reset(self, deliveries: QuerySet[Delivery]) -> int:
        """Requeue done deliveries as well as dead and discarded ones, for a replay.

        A consumer still skips a message that is in its inbox.
        """
        # The time comes first, because MySQL lets later assignments see earlier ones.
        values = {"succeeded_at": LAST_SUCCESS, **_REQUEUED}
        return self._update(deliveries, may(Verb.RESEND, Delivery), values, reopens=True)

    def note_successes(
        self, deliveries: QuerySet[Delivery], times: Mapping[UUID, datetime]
    ) -> None:
        """Store in the new deliveries of a replay when their messages had succeeded before.

        ``times`` maps message ids to those times.
        """
        changed = [
            Delivery(pk=pk, succeeded_at=times[message_id])
            for pk, message_id in deliveries.values_list("pk", "message_id")
            if message_id in times
        ]
        self._rows.bulk_update(changed, ["succeeded_at"])

    def note_requeued(self, deliveries: QuerySet[Delivery]) -> None:
        """Count new deliveries that replay calls as requeued, so that the calls do not expire."""
        deliveries.update(requeues=1, requeued_at=DatabaseNow(), offered_at=None)

    def discard_replays(self, deliveries: QuerySet[Delivery], reason: str) -> int:
        """Mark the deliveries that ``discard()`` would change as done, if they had succeeded before."""
        values = {**_ENDED, "status": Status.DONE, "finished_at": F("succeeded_at")}
        values |= {"last_attempted_at": None, "last_error": "", "last_cause": ""}
        values["discard_reason"] = stored_reason(reason)
        return self._update(deliveries, is_discardable() & ~Q(succeeded_at=None), values)

    def finish_replayed(self, deliveries: QuerySet[Delivery]) -> int:
        """Mark a publisher's deliveries as done, because a replay has sent their messages through it.

        Those that a relay is publishing are left to that relay.
        """
        applies = _NOT_RUNNING | may(Verb.RESEND, Delivery) & ~conditions.DONE
        values = {**_ENDED, "status": Status.DONE, "last_error": "", "last_cause": ""}
        values["started_at"] = Coalesce("started_at", DatabaseNow())  # It is too late to cancel.
        return self._update(deliveries, applies, values)

    def retry_now(self, deliveries: QuerySet[Delivery]) -> int:
        """Make retrying and postponed deliveries due now. They keep their attempts.

        If their consumer waits for a service that is down, it tries one of them at once. If it has
        raised ``PostponeConsumer``, that wait ends.
        """
        waiting = deliveries.using(self.database.alias).filter(is_waiting_for_retry())
        outages = Outage.objects.using(self.database.alias)
        for outage in outages.exclude(since=None):
            if waiting.filter(concerned_by(outage)).exists():
                outages.filter(pk=outage.pk).update(probe_at=DatabaseNow())
        held = Quota.objects.using(self.database.alias).filter(held_until__gt=DatabaseNow())
        for pk, destination_id, task in held.values_list("pk", "destination_id", "task"):
            if waiting.filter(destination_id=destination_id, topic__endswith=task).exists():
                held.filter(pk=pk).update(held_until=None, not_before=DatabaseNow())
        return self._update(deliveries, is_waiting_for_retry(), _DUE_NOW)

    def discard(self, deliveries: QuerySet[Delivery], reason: str = "") -> int:
        """Discard dead deliveries, and unfinished ones that are not running.

        ``reason`` is stored in plaintext, so it must not contain personal data.
        """
        is_revoked = in_stage(Delivery, Stage.REVOKED, Stage.WITHDRAWN)
        # No loop has recorded this crash yet, and whoever restores the delivery must know of it.
        has_crashed = Q(is_running=True) | Q(was_interrupted=True)
        cause = Case(
            When(is_revoked, then=Value(Cause.STOPPED.value)),
            When(has_crashed, then=Value(Cause.CRASHED.value)),
            default="last_cause",
        )
        # The cause comes first, because MySQL lets later assignments see earlier ones.
        values = {"last_cause": cause, **_ENDED, "status": Status.DISCARDED}
        values["discard_reason"] = stored_reason(reason)
        return self._update(deliveries, is_discardable(), values)

    def request_stop(self, deliveries: QuerySet[Delivery]) -> int:
        """Ask the workers to stop unfinished deliveries. They keep their leases."""
        applies = may(Verb.STOP, Delivery) & OPEN & ~_TO_STOP
        return self._update(deliveries, applies, {"stop_requested_at": DatabaseNow()})

    def end_stopped(self, deliveries: QuerySet[Delivery]) -> int:
        """Discard the deliveries that were asked to stop, and that no worker is running."""
        values = {"last_error": STOPPED, "last_cause": Cause.STOPPED.value}
        values |= {**_ENDED, "status": Status.DISCARDED}
        return self._update(deliveries, _NOT_RUNNING & _TO_STOP, values)

    def mark_dead(self, deliveries: QuerySet[Delivery], reason: str, cause: str = "") -> int:
        """Mark unfinished deliveries as dead without attempting them.

        A handler that is running loses its lease, so its transaction is rolled back.
        """
        values = {"status": Status.DEAD, "last_error": reason, "last_cause": str(cause)}
        return self._update(deliveries, OPEN, {**_ENDED, **values})

    def stop_blocking(self, deliveries: QuerySet[Delivery]) -> int:
        """Let later deliveries of the same aggregates proceed, although these stay dead."""
        return self._update(deliveries, _BLOCKING, {**_TAKEN_AWAY, "blocks_when_dead": False})

    def unlocked(self, ids: Collection[int]) -> QuerySet[Delivery]:
        """Lock and return those of these unfinished deliveries that no other transaction has locked.

        A loop narrows a queryset with this, so that it does not wait. A transaction must be open.
        """
        return lock_matching(self._rows, ids, OPEN)

    def delete(self, deliveries: QuerySet[Delivery]) -> int:
        """Delete done, dead and discarded deliveries. Those that a dead one blocked can proceed.

        Pruning must delete only deliveries that match ``may_be_pruned()``.
        """
        return sum(map(self._delete, self._chunks(deliveries.filter(~OPEN))))

    def delete_by_id(self, ids: Sequence[int]) -> int:
        """Do the same as ``delete()`` for the deliveries with these ids."""
        conditions = map(self.database.has_pk_in, chunks(sorted(ids)))
        return sum(self._delete(self._rows.filter(condition)) for condition in conditions)

    def _delete(self, chunk: QuerySet[Delivery]) -> int:
        deleted, has_rest = self._delete_unless_awaited(chunk)
        if has_rest:
            self.discard(chunk.filter(_BLOCKING))
            self.unblock_after(chunk)
            deleted_later, _ = self._delete_unless_awaited(chunk)
            deleted += deleted_later
        return deleted

    def _delete_unless_awaited(self, chunk: QuerySet[Delivery]) -> tuple[int, bool]:
        """Delete the finished deliveries, except those for which a later one may still be waiting.

        Return the number of deleted rows, and whether any finished delivery was kept.
        """
        is_awaited = Case(When(_BLOCKING | Q(may_unblock=True), then=True), default=False)
        locked = chunk.select_for_update().order_by("id").values_list("id", "status", is_awaited)

        def delete_rows() -> tuple[int, bool]:
            with self.database.transaction():
                finished = [
                    (pk, awaited)
                    for pk, status, awaited in locked.all()
                    if status not in OPEN_STATUSES
                ]
                ids = [pk for pk, awaited in finished if not awaited]
                self._rows.filter(self.database.has_pk_in(ids)).only("id").delete()
            return len(ids), len(ids) < len(finished)

        return self.database.retrying(delete_rows)

    def _update(
        self,
        deliveries: QuerySet[Delivery],
        applies: Q,
        values: dict[str, Any],
        *,
        reopens: bool = False,
    ) -> int:
        def change(chunk: QuerySet[Delivery]) -> int:
            if not reopens:
                return chunk.filter(applies).update(**values)
            # In one transaction, so that no later delivery is claimed before the next ``unblock()``.
            with self._transaction() as cursor:
                number = chunk.filter(applies).update(**values)
                rows: Any = chunk.values_list("id", "destination_id", "ordering_key", "status")
                self._make_way(cursor, _blocked_among(rows))
                return number

        count = 0
        for chunk in self._chunks(deliveries.filter(applies)):
            count += self.database.retrying(partial(change, chunk))
            # In the caller's transaction this would lock the destination until the commit, so a loop does it.
            if not self.database.is_in_transaction:
                self.unblock_after(chunk)
        if count:
            self.wake()
        return count

    def _chunks(self, deliveries: QuerySet[Delivery]) -> Iterator[QuerySet[Delivery]]:
        """Yield querysets that select the deliveries by id, a limited number at a time."""
        ids = deliveries.using(self.database.alias).order_by("id").values_list("id", flat=True)
        last = 0
        while chunk := list(ids.filter(id__gt=last)[:ROWS_PER_STATEMENT]):
            yield self._rows.filter(self.database.has_pk_in(chunk))
            if len(chunk) < ROWS_PER_STATEMENT:
                return
            last = chunk[-1]

    @property
    def _rows(self) -> QuerySet[Delivery]:
        return Delivery.objects.using(self.database.alias)


def _ascending(ids: Sequence[int]) -> int:
    """Return how many of the first ids are in ascending order."""
    return next((at for at in range(1, len(ids)) if ids[at] < ids[at - 1]), len(ids))


def _blocked_among(rows: Iterable[tuple[int, int, Any, str]]) -> dict[int, tuple[int, int]]:
    """Return the destination id and the ordering key of each blocked delivery, by its id."""
    return {
        pk: (destination_id, ordering_key)
        for pk, destination_id, ordering_key, status in rows
        if status == Status.BLOCKED
    }


def ids_of(deliveries: Iterable[ClaimedDelivery]) -> list[int]:
    """Return the ids of the deliveries, in the same order."""
    return [delivery.id for delivery in deliveries]


def _keeps_mark(delivery: ClaimedDelivery) -> tuple[bool, bool]:
    """Return the parameters of ``_UNMARK``."""
    keeps = delivery.was_attempted or delivery.may_have_run
    return keeps, keeps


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
