"""A claim from start to end, for all databases: which rows it may take, their messages, and what its settle writes.

Order is kept within an aggregate. A *busy* row is pending and has been tried: in flight, backing off,
or left behind by a relay that died. A fresh row may go when its aggregate has no busy row, a busy row
only when it is its aggregate's first. A dead row of a topic that blocks makes its aggregate busy too.

An *unroutable* row may wait for its queue for a day, and holds back only its own topic in the aggregate. To
tell it apart, each busy row has to be read, and not just its index: a claim does so only while the relay
knows of any (``Limits.unroutable_apart``), and else holds back too much.

A row whose attempt does not count, after a crash or an outage, has to stay busy or its successors would overtake
it. So it keeps that attempt in the column ``attempts``, and its ``last_error`` starts with ``NOT_COUNTED``.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import lru_cache, partial
from operator import itemgetter
from typing import Any, NamedTuple, TypeAlias, assert_never
from uuid import UUID, uuid4

from django_outbox.batches import (
    Claimed,
    Dead,
    Expired,
    Limits,
    Published,
    Released,
    Retry,
    Settlement,
)
from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import as_aware
from django_outbox.messages import Message
from django_outbox.routing import TopicSelection, pattern_regex
from django_outbox.text import shortened

#: A piece of SQL and its parameters, in their order.
Fragment: TypeAlias = tuple[str, tuple[Any, ...]]

EVERYTHING: Fragment = ("TRUE", ())
NOTHING: Fragment = ("FALSE", ())
#: A placeholder for ``Limits.due_since`` among the parameters of a cached ``ClaimRule``.
DUE_SINCE = object()


def of_kinds(kinds: Iterable[str]) -> str:
    """The condition of the rows that a relay takes at all."""
    return f"kind IN ({', '.join(map(repr, kinds))})"


@dataclass(frozen=True, slots=True)
class Dialect:
    """The words in which the databases differ here."""

    now: str
    matches: str
    """Whether a topic matches a regular expression, minding case whatever the column's collation."""
    seconds_until_due: str
    """The seconds until ``available_at``."""
    due: str
    """The time that lies ``delay`` seconds ahead."""
    materialized: str = "AS MATERIALIZED"
    """Makes the database compute a common table expression once."""
    hint: str = ""
    """Makes it look values up in a subquery's result instead of running the subquery for each row."""
    force_index: str = ""
    """Makes it read through the index ``{}``, whatever its statistics say."""
    id_in_list: str = ""
    """Whether the id is in a JSON list, the only parameter."""
    indexes_busy_aggregates: bool = False
    """Whether the index of busy rows can be searched by aggregate. That needs partial indexes."""
    failed: str = ""
    """A SELECT of the fields of ``FailedAttempt`` and ``token``. Parameters: the lease token, a JSON list of rows."""


@dataclass(frozen=True, slots=True)
class ClaimRule:
    """A WITH clause, which may be empty, and the condition that uses it: apart from due times."""

    with_busy: Fragment
    condition: Fragment


# Served by the index on busy rows, which are few. Its shape matters: as sets that are computed once a
# claim and looked up by hash, the rule costs the same whatever waits. As a join or as NOT EXISTS the
# planner may try each waiting row against each busy one: minutes instead of milliseconds.
_BUSY = """
WITH busy {materialized} (
    SELECT aggregate_type, aggregate_id, min(id) AS head
    FROM ({held}) AS held
    GROUP BY aggregate_type, aggregate_id
)
"""
_UNROUTABLE = """
, unroutable {materialized} (
    SELECT aggregate_type, aggregate_id, topic, min(id) AS head
    FROM ({held}) AS held
    GROUP BY aggregate_type, aggregate_id, topic
)
"""
# The same rule from the other side, for people who ask what waits for what.
_BLOCKED = """
(status = 'pending' AND {relayed} AND aggregate_id <> '' AND NOT {unordered} AND CASE
    WHEN attempts > 0 THEN id NOT IN (
        SELECT {hint} min(id) FROM ({held}) AS held GROUP BY aggregate_type, aggregate_id)
    AND id NOT IN (
        SELECT {hint} min(id) FROM ({unroutable}) AS held
        GROUP BY aggregate_type, aggregate_id, topic)
    ELSE (aggregate_type, aggregate_id)
        IN (SELECT {hint} aggregate_type, aggregate_id FROM ({held}) AS held)
    OR (aggregate_type, aggregate_id, topic)
        IN (SELECT {hint} aggregate_type, aggregate_id, topic FROM ({unroutable}) AS held)
END)
"""
# Whatever the kind: order is promised within an aggregate, and a relay that does not know a kind cannot tell
# whether the next event may overtake it. What needs no order has no aggregate.
_TRIED = """
SELECT aggregate_type, aggregate_id, {columns} FROM {table} {index}
WHERE status = 'pending' AND attempts > 0 AND aggregate_id <> '' AND NOT {unordered} {which}
"""
_DEAD = "FROM {table} WHERE status = 'dead' AND aggregate_id <> '' AND {blocking}"
_BLOCKING = f"UNION ALL SELECT aggregate_type, aggregate_id, id {_DEAD}"
# A dead message that blocks holds back all topics: whatever waits in its aggregate, unroutable or not, keeps one
# order there.
_APART = "unroutable_since IS NOT NULL"
_APART_FROM_DEAD = f"""
{_APART} AND (aggregate_type, aggregate_id)
    NOT IN (SELECT {{hint}} aggregate_type, aggregate_id {_DEAD})
"""
# The kind comes last, by force of CASE: it is the last column, and where many rows wait for one, reading as
# far as that in each of them makes a claim on PostgreSQL an eighth slower.
_IN_ORDER = """
CASE WHEN aggregate_id = '' OR {unordered} OR {is_free} THEN {relayed} ELSE FALSE END
"""
_IS_FREE = """
CASE
    WHEN attempts > 0 THEN id IN (SELECT {hint} head FROM busy) {or_first_of_topic}
    ELSE (aggregate_type, aggregate_id)
        NOT IN (SELECT {hint} aggregate_type, aggregate_id FROM busy) {and_topic_is_free}
END
"""
_OR_FIRST_OF_TOPIC = "OR id IN (SELECT {hint} head FROM unroutable)"
_AND_TOPIC_IS_FREE = """
AND (aggregate_type, aggregate_id, topic)
    NOT IN (SELECT {hint} aggregate_type, aggregate_id, topic FROM unroutable)
"""

# Computing the sets above reads every busy row, which is slow when many messages are backing off.
# In that case the first candidates of a claim are checked by searching the index for their own
# aggregate. The database computes a set only when a row needs it, so most claims never compute
# one. A claim that has to skip many blocked rows still uses the sets for the later rows, because
# a hash lookup is much cheaper than an index search.

#: The number of busy rows above which aggregates are searched for one by one. Below it the sets
#: are cheap, and the batches that a few relays have in flight do not reach it.
MANY_BUSY_ROWS = 4000
#: The number of candidates that are checked in this way, in addition to the claim's batch size.
SEARCHED_CANDIDATES = 2000
#: The most busy rows that one search reads.
ROWS_PER_SEARCH = 20

_FRONT = """
, front {materialized} (
    SELECT id FROM {table}
    WHERE status = 'pending' AND EXISTS (
        SELECT 1 FROM (
            SELECT id FROM {table} WHERE status = 'pending' AND attempts > 0
            ORDER BY aggregate_type, aggregate_id, id
            LIMIT 1 OFFSET {many}
        ) AS beyond
    ) AND {candidate}
    ORDER BY {order}
    LIMIT {rows}
)
"""
# The result is NULL if the rows that were read do not decide the question. The aggregate id is
# compared as a range, so that no other index has the requested order, whatever the statistics say.
_SEARCH = """
CASE WHEN id NOT IN (SELECT id FROM front) THEN NULL {when_dead} ELSE (
    SELECT CASE
        WHEN count(CASE WHEN NOT {unordered} AND {blocks} THEN 1 END) > 0 THEN FALSE
        WHEN count(*) < {rows} OR ({table}.attempts > 0 AND max(other.id) >= {table}.id) THEN TRUE
    END
    FROM (
        SELECT id, topic, unroutable_since FROM {table} AS tried
        WHERE status = 'pending' AND attempts > 0 AND aggregate_type = {table}.aggregate_type
            AND aggregate_id BETWEEN {table}.aggregate_id AND {table}.aggregate_id
        ORDER BY aggregate_id, id
        LIMIT {rows}
    ) AS other
) END
"""
_WHEN_DEAD = f"""
WHEN (aggregate_type, aggregate_id) IN (SELECT aggregate_type, aggregate_id {_DEAD})
THEN CASE WHEN attempts = 0 THEN FALSE END
"""
_BLOCKS = "({table}.attempts = 0 OR other.id < {table}.id)"
_BLOCKS_APART = f"""
{_BLOCKS} AND (other.unroutable_since IS NULL OR other.topic = {{table}}.topic)
AND ({{table}}.attempts = 0 OR (other.unroutable_since IS NULL) = ({{table}}.unroutable_since IS NULL))
"""


@lru_cache(maxsize=256)
def claimable(dialect: Dialect, table: str, limits: Limits, due: str = "") -> ClaimRule:
    """Return the rule for rows that match the limits, are not leased and are not blocked.

    ``due`` contains conditions on ``available_at``, each followed by AND. If it has a parameter,
    ``DUE_SINCE`` takes its place among the parameters, so that the rule can be cached.
    """
    condition = f"{due}(lease_expires_at IS NULL OR lease_expires_at <= {dialect.now})"
    params: tuple[Any, ...] = (DUE_SINCE,) * due.count("%s")
    if limits.by_priority:
        condition += " AND niceness IS NOT NULL"
    for selection in (limits.topics, limits.reachable):
        chosen, chosen_params = selected(selection, dialect)
        if (chosen, chosen_params) != EVERYTHING:
            condition += f" AND {chosen}"
            params += chosen_params
    loose, loose_params = selected(limits.unordered, dialect)
    relayed = of_kinds(limits.kinds)
    if (loose, loose_params) == EVERYTHING:
        return ClaimRule(("", ()), (f"{condition} AND {relayed}", params))
    holding = partial(_holding, dialect, table, limits.unordered, limits.blocking)
    apart = limits.unroutable_apart
    is_free = _IS_FREE.format(
        hint=dialect.hint,
        or_first_of_topic=_OR_FIRST_OF_TOPIC.format(hint=dialect.hint) if apart else "",
        and_topic_is_free=_AND_TOPIC_IS_FREE.format(hint=dialect.hint) if apart else "",
    )
    held, held_params = holding(is_unroutable=False if apart else None)
    busy = _BUSY.format(materialized=dialect.materialized, held=held)
    if apart:
        unroutable, unroutable_params = holding(is_unroutable=True)
        busy += _UNROUTABLE.format(materialized=dialect.materialized, held=unroutable)
        held_params += unroutable_params
    search_params: tuple[Any, ...] = ()
    if dialect.indexes_busy_aggregates:
        busy += _FRONT.format(
            materialized=dialect.materialized,
            table=table,
            many=MANY_BUSY_ROWS,
            candidate=condition,
            order=", ".join(limits.order),
            rows=limits.rows + SEARCHED_CANDIDATES,
        )
        held_params += params
        search, search_params = _search(dialect, table, limits)
        is_free = f"coalesce({search}, {is_free})"
    condition += " AND " + _IN_ORDER.format(unordered=loose, is_free=is_free, relayed=relayed)
    return ClaimRule((busy, held_params), (condition, params + loose_params + search_params))


def _search(dialect: Dialect, table: str, limits: Limits) -> Fragment:
    """Return an expression that decides from a row's own aggregate whether the row may be claimed."""
    loose, params = selected(limits.unordered, dialect)
    dead, dead_params = selected(limits.blocking, dialect)
    is_blocking = (dead, dead_params) != NOTHING
    search = _SEARCH.format(
        table=table,
        when_dead=_WHEN_DEAD.format(table=table, blocking=dead) if is_blocking else "",
        unordered=loose,
        blocks=(_BLOCKS_APART if limits.unroutable_apart else _BLOCKS).format(table=table),
        rows=ROWS_PER_SEARCH,
    )
    return search, dead_params + params


@lru_cache(maxsize=16)
def blocked(
    dialect: Dialect,
    table: str,
    unordered: TopicSelection,
    blocking: TopicSelection,
    kinds: tuple[str, ...],
) -> Fragment:
    """The pending rows, due or not, that order would hold back now; a condition for a WHERE."""
    loose, loose_params = selected(unordered, dialect)
    if (loose, loose_params) == EVERYTHING:
        return NOTHING
    held, held_params = _holding(dialect, table, unordered, blocking, is_unroutable=False)
    unroutable, unroutable_params = _holding(
        dialect, table, unordered, blocking, is_unroutable=True
    )
    condition = _BLOCKED.format(
        unordered=loose,
        hint=dialect.hint,
        relayed=of_kinds(kinds),
        held=held,
        unroutable=unroutable,
    )
    return condition, loose_params + 2 * (held_params + unroutable_params)


def _holding(
    dialect: Dialect,
    table: str,
    unordered: TopicSelection,
    blocking: TopicSelection,
    *,
    is_unroutable: bool | None,
) -> Fragment:
    """The rows that may hold others of their aggregate back; None: whether unroutable or not."""
    loose, params = selected(unordered, dialect)
    dead, dead_params = selected(blocking, dialect)
    is_blocking = (dead, dead_params) != NOTHING
    which = ""
    if is_unroutable is not None:
        apart = _APART
        if is_blocking:
            apart = _APART_FROM_DEAD.format(table=table, blocking=dead, hint=dialect.hint)
            params += dead_params
        which = f"AND {apart}" if is_unroutable else f"AND NOT ({apart})"
    columns = "topic, id" if is_unroutable else "id"
    held = _TRIED.format(
        table=table,
        columns=columns,
        index=dialect.force_index.format("django_outbox_busy"),
        unordered=loose,
        which=which,
    )
    if is_unroutable or not is_blocking:
        return held, params
    return f"{held} {_BLOCKING.format(table=table, blocking=dead)}", params + dead_params


def selected(selection: TopicSelection, dialect: Dialect) -> Fragment:
    """A condition that is true for rows whose topic is in the selection.

    One of the constants where it is everything or nothing, so that a condition can be left out.
    """
    if selection.is_everything:
        return EVERYTHING
    if selection.is_nothing:
        return NOTHING
    branches = " ".join(
        f"WHEN {dialect.matches} THEN {_truth(chosen)}" for _pattern, chosen in selection.rules
    )
    patterns = tuple(pattern_regex(pattern) for pattern, _chosen in selection.rules)
    return f"CASE {branches} ELSE {_truth(selection.default)} END", patterns


def _truth(value: bool) -> str:
    return "TRUE" if value else "FALSE"


# Values of ``last_error`` that a claim reads. They are stored and written into SQL: do not change them.

NOT_COUNTED = "No attempt was counted: "
#: The row was in flight, possibly beside others, when its lease expired.
SUSPECT = f"{NOT_COUNTED}a relay died or lost its lease, so the message is published alone"
#: Written before a suspect row is published. If this lease expires too, the attempt counts.
ALONE = "A relay died or lost its lease, so the message was published alone"

#: What a claim writes besides the lease. A row that still has a lease token was never settled. It becomes suspect,
#: and ends up with its counted attempts, one uncounted attempt and the new one. These assignments have to precede
#: that of the token, in this order, because MySQL reads what it has just set.
COUNT_ATTEMPT = f"""
attempts = attempts + CASE
    WHEN lease_token IS NULL THEN 1
    WHEN last_error = '{ALONE}' THEN 2
    WHEN attempts > 1 AND substr(last_error, 1, {len(NOT_COUNTED)}) = '{NOT_COUNTED}' THEN 0
    ELSE 1
END,
last_error = CASE WHEN lease_token IS NULL THEN last_error ELSE '{SUSPECT}' END
"""

#: Characters of ``leased_by`` that are kept.
LEASED_BY_LENGTH = 100


@dataclass(frozen=True, slots=True)
class Lease:
    """What a claim writes into the rows it takes."""

    token: UUID
    seconds: float
    leased_by: str

    @classmethod
    def new(cls, duration: timedelta, leased_by: str) -> Lease:
        """A lease with a token of its own."""
        return cls(uuid4(), duration.total_seconds(), leased_by[:LEASED_BY_LENGTH])


# What a claim reads from the table, and the messages it becomes. On the relay's hot path.

#: The columns that travel with a message, whoever sends it: a relay, Debezium, or a replay to one consumer.
MESSAGE_COLUMNS = (
    "message_id",
    "payload",
    "headers",
    "created_at",
    "topic",
    "schema_version",
    "aggregate_type",
    "aggregate_id",
    "sequence",
    "correlation_id",
    "causation_id",
)
#: What a claim returns. JSON columns are asked for as text: the payload travels exactly as stored and is decoded
#: by nobody on the way. ``unroutable_for`` is no column, but the seconds since ``unroutable_since``.
CLAIMED_COLUMNS = ("id", "attempts", "size", "unroutable_for", "last_error", *MESSAGE_COLUMNS)


def claimed_rows(rows: Sequence[Sequence[Any]]) -> tuple[Claimed, ...]:
    """The rows of a claim, sorted by id: RETURNING has no order."""
    source = outbox_settings().source
    claimed = []
    for row in sorted(rows, key=itemgetter(0)):
        (
            row_id,
            attempts,
            size,
            unroutable_for,
            last_error,
            message_id,
            payload,
            headers,
            created_at,
            topic,
            schema_version,
            aggregate_type,
            aggregate_id,
            sequence,
            correlation_id,
            causation_id,
        ) = row
        # At the first attempt, the last error is from before a requeue or a replay.
        uncounted = int(attempts > 1 and last_error.startswith(NOT_COUNTED))
        attempts -= uncounted
        # Past the frozen class's __init__, which would take as long as all else here.
        message = object.__new__(Message)
        vars(message).update(
            id=message_id if type(message_id) is UUID else UUID(message_id),
            body=payload,
            topic=topic,
            headers={} if headers == "{}" else json.loads(headers),
            schema_version=schema_version,
            aggregate_type=aggregate_type,
            aggregate_id=aggregate_id,
            sequence=sequence,
            correlation_id=correlation_id,
            causation_id=causation_id,
            source=source,
            created_at=as_aware(created_at),
            attempt=attempts,
        )
        waited = None
        if unroutable_for is not None and attempts > 1:  # else a time from before it was requeued
            waited = timedelta(seconds=float(unroutable_for))
        is_suspect = uncounted == 1 and last_error == SUSPECT
        claimed.append(Claimed(row_id, attempts, size, message, waited, uncounted, is_suspect))
    return tuple(claimed)


#: Characters of ``last_error`` that are kept.
LAST_ERROR_LENGTH = 2000

# What a settle writes, by what became of the messages; the lease ends with each.

PUBLISHED = "status = 'published', published_at = {now}"
RELEASED = "attempts = CASE WHEN attempts > 0 THEN attempts - 1 ELSE 0 END"
EXPIRED_REASON = "it expired before it was sent"
EXPIRED = f"status = 'discarded', last_error = '{EXPIRED_REASON}'"
#: Beside ``FailedAttempt``, whose fields are columns here. An unroutable message gets its attempt back, but for the
#: first: by it the row holds its place in its aggregate. A time from before a requeue, which sets attempts to
#: 0, is written over. In this order: MySQL may read what it has just set.
FAILED = """
last_error = reason,
status = CASE WHEN delay IS NULL THEN 'dead' ELSE 'pending' END,
available_at = CASE WHEN delay IS NULL THEN available_at ELSE {due} END,
unroutable_since = CASE
    WHEN is_charged = 1 THEN unroutable_since
    WHEN attempts - refund > 1 THEN coalesce(unroutable_since, {now})
    ELSE {now}
END,
attempts = attempts - refund - CASE WHEN is_charged = 0 AND attempts - refund > 1 THEN 1 ELSE 0 END
"""

# The statements of a settle, where an UPDATE can return what it has changed.

SETTLE = """
UPDATE {table} SET {changes}, lease_token = NULL, lease_expires_at = NULL
WHERE {id_in_list} AND lease_token = %s
RETURNING id
"""
SETTLE_BY_DELETE = "DELETE FROM {table} WHERE {id_in_list} AND lease_token = %s RETURNING id"
# The token is a column as well: compared with a constant, PostgreSQL expects one row to have it, and would
# look through all that failed for each that has.
SETTLE_FAILED = """
WITH failed AS MATERIALIZED ({failed})
UPDATE {table} SET {changes}, lease_token = NULL, lease_expires_at = NULL
FROM failed
WHERE id = row_id AND lease_token = token
RETURNING id
"""


class FailedAttempt(NamedTuple):
    """A message whose attempt failed, as a settle writes it."""

    row_id: int
    delay: float | None
    """Seconds until the next attempt; None: there is none, it is dead."""
    reason: str
    is_charged: int
    """1; or 0 where the message is unroutable, which costs it no attempt."""
    refund: int = 0
    """How much to subtract from ``attempts`` besides."""


@dataclass(slots=True)
class Settled:
    """The rows of one settle, by the statement that writes them."""

    published: list[int] = field(default_factory=list)
    released: list[int] = field(default_factory=list)
    expired: list[int] = field(default_factory=list)
    failed: list[FailedAttempt] = field(default_factory=list)

    @classmethod
    def of(cls, settlements: Mapping[int, Settlement]) -> Settled:
        """Sort them, in row-id order: rows are locked in one order by everybody."""
        settled = cls()
        for row_id, settlement in sorted(settlements.items(), key=itemgetter(0)):
            match settlement:
                case Published():
                    settled.published.append(row_id)
                case Released(stays_suspect=True):
                    settled.failed.append(FailedAttempt(row_id, 0.0, SUSPECT, 1))
                case Released():
                    settled.released.append(row_id)
                case Expired():
                    settled.expired.append(row_id)
                case Retry(delay, reason, _, is_charged, refund, holds_place):
                    seconds = max(delay.total_seconds(), 0.0)
                    text = _storable(NOT_COUNTED + reason if holds_place else reason)
                    failed = FailedAttempt(row_id, seconds, text, int(is_charged), refund)
                    settled.failed.append(failed)
                case Dead(reason, _, refund):
                    settled.failed.append(FailedAttempt(row_id, None, _storable(reason), 1, refund))
                case _ as never:
                    assert_never(never)
        return settled


def _storable(reason: str) -> str:
    """The reason as a text column takes it: bounded, without NUL and lone surrogates."""
    text = shortened(reason, LAST_ERROR_LENGTH).replace("\x00", "\ufffd")
    return text.encode("utf-8", "replace").decode("utf-8")
