"""The SQL that all databases share for selecting the messages that a relay may claim.

Messages are published in order within each aggregate. A row is *busy* if it is pending and has been
attempted: it is in flight, is backing off, or was left behind by a relay that died. A row that was
never attempted can be claimed if its aggregate has no busy row. A busy row can be claimed only if
it is the first busy row of its aggregate. A dead row also blocks its aggregate, unless its route
has ``on_dead="pass"``.

One claim can therefore take several new rows of an aggregate. They stay in order because only one
relay claims at a time, the batch is sorted by id, and relay/publish.py sends them in that order.

An *unroutable* row may wait a day for its queue to exist, so it blocks only its own topic within
the aggregate. To recognise unroutable rows, a claim has to read each busy row instead of only the
index. It does so only while the relay knows that such rows exist (``Limits.unroutable_apart``).
Otherwise, an unroutable row blocks its whole aggregate. A row that is dead because nothing receives
its topic also blocks only that topic, so that a topic without a reader never stops the others.
After the claim, relay/holding.py holds back the rows of other topics that have the same reader.

A relay with ``--topics`` also leaves a new row alone while an earlier one of its aggregate waits for another relay.

What a claim and a settle write into a row is defined in lifecycle.py.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import lru_cache, partial
from operator import itemgetter
from typing import Any
from uuid import UUID, uuid4

from django_outbox.causes import UNROUTABLE_CAUSES
from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import as_aware
from django_outbox.databases.columns import LastAttempt
from django_outbox.databases.lifecycle import UNCOUNTED
from django_outbox.messages import Message
from django_outbox.messages.batches import Claimed, Limits
from django_outbox.messages.routing import TopicSelection, pattern_regex

#: A piece of SQL, and its parameters in the order of their placeholders.
type Fragment = tuple[str, tuple[Any, ...]]

EVERYTHING: Fragment = ("TRUE", ())
NOTHING: Fragment = ("FALSE", ())
#: A placeholder for ``Limits.due_since`` among the parameters of a cached ``ClaimRule``.
DUE_SINCE = object()


def of_kinds(kinds: Iterable[str]) -> str:
    """Return a SQL condition that matches the rows of the given message kinds."""
    return f"kind IN ({', '.join(map(repr, kinds))})"


@dataclass(frozen=True, slots=True)
class Dialect:
    """The pieces of SQL for claiming and settling messages that differ between databases."""

    now: str
    matches: str
    """A SQL condition that is true if the topic matches the regular expression in its parameter.

    The match is always case-sensitive.
    """
    seconds_until_due: str
    """An expression for the number of seconds until ``available_at``."""
    due: str
    """An expression for the timestamp that is ``delay`` seconds from now."""
    materialized: str = "AS MATERIALIZED"
    """The keywords that make the database compute a common table expression only once."""
    hint: str = ""
    """An optimizer hint that makes the database run a subquery once instead of once per row."""
    force_index: str = ""
    """A clause that forces the database to use the index whose name replaces ``{}``."""
    id_in_list: str = ""
    """A SQL condition that is true if the row's id is in the JSON list that is its only parameter.
    """
    indexes_busy_aggregates: bool = False
    """Whether the database can look up an aggregate's busy rows and its dead rows in indexes.

    This needs support for partial indexes.
    """
    same_aggregate: str = "aggregate_id BETWEEN {0}.aggregate_id AND {0}.aggregate_id"
    """A comparison with the aggregate id of the row ``{0}``, for which the index of fresh rows is chosen."""
    failed: str = ""
    """A SELECT that turns a JSON list of ``FailedAttempt`` values into rows, so that one UPDATE can
    store them all.

    Its parameters are the lease token, which becomes the column ``token``, and the JSON list.
    """


@dataclass(frozen=True, slots=True)
class ClaimRule:
    """The SQL that selects claimable rows: a WITH clause, which may be empty, and a condition."""

    with_busy: Fragment
    condition: Fragment


# This query uses the index of busy rows, which is usually small. Keep its form: the set is computed
# once per claim and searched by hash, so its cost does not depend on the backlog. With a join or
# NOT EXISTS, the planner may compare each pending row with each busy row, which takes minutes
# instead of milliseconds.
_BUSY = """
WITH busy {materialized} (
    SELECT aggregate_type, aggregate_id, min(id) AS head
    FROM ({blockers}) AS held
    GROUP BY aggregate_type, aggregate_id
)
"""
_UNROUTABLE = """
, unroutable {materialized} (
    SELECT aggregate_type, aggregate_id, topic, min(id) AS head
    FROM ({blockers}) AS held
    GROUP BY aggregate_type, aggregate_id, topic
)
"""
# The opposite of the claim's rule: it selects the blocked rows, for statistics and searches.
_BLOCKED = """
(status = 'pending' AND {relayed} AND aggregate_id <> '' AND NOT {unordered} AND coalesce(NOT {search}, CASE
    WHEN attempts > 0 THEN id NOT IN (
        SELECT {hint} min(id) FROM ({blockers}) AS held GROUP BY aggregate_type, aggregate_id)
    AND id NOT IN (
        SELECT {hint} min(id) FROM ({unroutable}) AS held
        GROUP BY aggregate_type, aggregate_id, topic)
    ELSE (aggregate_type, aggregate_id)
        IN (SELECT {hint} aggregate_type, aggregate_id FROM ({blockers}) AS held)
    OR (aggregate_type, aggregate_id, topic)
        IN (SELECT {hint} aggregate_type, aggregate_id, topic FROM ({unroutable}) AS held)
END))
"""
# Rows of every kind count here. Order is guaranteed within an aggregate, and a relay that does not
# know a kind cannot tell whether the next event may overtake it. Messages that need no order have
# no aggregate.
_TRIED = """
SELECT aggregate_type, aggregate_id, {columns} FROM {table} {index}
WHERE status = 'pending' AND attempts > 0 AND aggregate_id <> '' AND NOT {unordered} {which}
"""
_DEAD = "FROM {table} WHERE status = 'dead' AND aggregate_id <> '' AND {blocking}"
_BLOCKING = f"UNION ALL SELECT aggregate_type, aggregate_id, {{columns}} {_DEAD} {{which}}"
_HAS_NO_READER = f"last_cause IN ({', '.join(repr(each.value) for each in UNROUTABLE_CAUSES)})"
# Any other blocking dead message blocks all topics of its aggregate. Unroutable messages of that
# aggregate are therefore ordered together with the others.
_APART = "unroutable_at IS NOT NULL"
_APART_FROM_DEAD = f"""
{_APART} AND (aggregate_type, aggregate_id)
    NOT IN (SELECT {{hint}} aggregate_type, aggregate_id {_DEAD} AND NOT {_HAS_NO_READER})
"""
# The CASE makes the database check the kind last. The kind is a late column of the row, and reading
# it for each of many blocked rows slows down a claim on PostgreSQL.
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

# Once the other relay has claimed the earlier row, that row is busy. The order is that of every claim, so
# two relays never wait for each other.
# SQLite uses a partial index only if the condition is spelt like that of the index.
_FRESH_OF_TYPE = """
status = 'pending' AND attempts = 0 AND NOT (aggregate_id = '') AND aggregate_type = {table}.aggregate_type
AND is_paused = FALSE
"""
_IS_NOT_BEHIND = f"""
(
    SELECT 1 FROM {{table}} AS earlier
    WHERE {_FRESH_OF_TYPE} AND {{same_aggregate}} AND available_at <= {{table}}.available_at
        AND (available_at < {{table}}.available_at OR id < {{table}}.id) AND {{elsewhere}}
    ORDER BY aggregate_id, aggregate_type, is_paused, available_at
    LIMIT 1
) IS NULL
"""
# Without that index, the search reads the aggregate's whole history. It therefore depends on nothing but
# the aggregate, so that MariaDB can reuse its result for the aggregate's other rows.
_IS_NOT_BEHIND_IN_HISTORY = f"""
coalesce((
    SELECT min(concat(available_at, lpad(id, 19, '0'))) FROM {{table}} AS earlier {{index}}
    WHERE {_FRESH_OF_TYPE} AND aggregate_id = {{table}}.aggregate_id AND {{elsewhere}}
) > concat(available_at, lpad(id, 19, '0')), TRUE)
"""

# Computing the sets above reads every busy row and every dead row, which is slow if there are many.
# In that case the first candidates of a claim are checked by searching the index for their own
# aggregate. The database computes a set only when a row needs it, so most claims never compute
# one. A claim that has to skip many blocked rows still uses the sets for the later rows, because
# a hash lookup is much cheaper than an index search.

#: If more rows than this are busy (pending and already attempted), a claim looks up each
#: candidate's aggregate in the index instead of reading all busy rows. Reading fewer rows is cheap,
#: and the batches that a few relays have in flight do not reach this number.
MANY_BUSY_ROWS = 4000
#: The same limit for dead rows.
MANY_DEAD_ROWS = 2000
#: The limit for dead rows in ``blocked()``, whose sets read each of them five times, often for one page.
MANY_DEAD_ROWS_FOR_LISTS = 200
#: The number of due rows, in addition to the batch size, for which a claim looks up the aggregate
#: in the index when there are many busy or dead rows.
SEARCHED_CANDIDATES = 2000
#: The maximum number of busy rows, and of dead rows, that are read to decide whether one candidate is blocked.
ROWS_PER_SEARCH = 20
#: Without partial indexes, a search reads all rows of an aggregate, and only if it has at most this many.
LONGEST_HISTORY = 50

_ARE_MANY_BUSY = """
EXISTS (
    SELECT 1 FROM (
        SELECT id FROM {table} WHERE status = 'pending' AND attempts > 0
        ORDER BY aggregate_type, aggregate_id, id
        LIMIT 1 OFFSET {many}
    ) AS beyond
)
"""
_ARE_MANY_DEAD = """
(SELECT 1 FROM {table} {index} WHERE status = 'dead' ORDER BY {order} LIMIT 1 OFFSET {many}) IS NOT NULL
"""
_FRONT = """
, front {materialized} (
    SELECT id FROM {table} {index}
    WHERE status = 'pending' AND ({are_many}) AND {candidate}
    ORDER BY {order}
    LIMIT {rows}
)
"""
# In a search, {row} is the candidate, and ``other`` are the busy and dead rows of its aggregate. The
# result is NULL if the rows that were read do not decide the question.
_SEARCH = """(
SELECT CASE
    WHEN {is_blocked} THEN FALSE
    WHEN count(*) < {rows} THEN TRUE
    WHEN {row}.attempts > 0 AND max(CASE WHEN status = 'pending' THEN other.id END) >= {row}.id
        AND count(CASE WHEN status = 'dead' THEN 1 END) < {rows} THEN TRUE
END
FROM ({others}) AS other
)"""
# The aggregate id is compared as a range, so that no other index has the requested order, whatever
# the statistics say.
_OF_AGGREGATE = """
FROM {table} AS own
WHERE {state} AND aggregate_type = {row}.aggregate_type
    AND aggregate_id BETWEEN {row}.aggregate_id AND {row}.aggregate_id
ORDER BY aggregate_id, id
"""
_OTHERS = """
SELECT * FROM (
    SELECT id, status, topic, unroutable_at, last_cause, {can_block} AS can_block {of_aggregate}
    LIMIT {rows}
) AS first_rows
"""
# This decides the usual case of a row behind a dead one by reading only that one.
_UNLESS_BEHIND_DEAD = f"""
CASE WHEN (
    SELECT ({{row}}.attempts = 0 OR id < {{row}}.id) AND NOT {_HAS_NO_READER} AND {{blocking}}
    {{of_aggregate}} LIMIT 1
) THEN FALSE ELSE {{search}} END
"""
# An index of dead rows would have an entry for every row here, and so slow down every write.
_SEARCH_IN_HISTORY = """
CASE WHEN (
    SELECT 1 FROM {table} AS own {index} WHERE aggregate_id = {row}.aggregate_id LIMIT 1 OFFSET {rows}
) IS NULL THEN (
    SELECT NOT ({is_blocked}) FROM {table} AS other {index}
    WHERE aggregate_id = {row}.aggregate_id AND aggregate_type = {row}.aggregate_type AND CASE status
        WHEN 'pending' THEN attempts > 0 AND NOT {unordered}
        WHEN 'dead' THEN {blocking}
    END
) END
"""
_ANY_AHEAD = """
count(CASE WHEN {can_block} AND ({row}.attempts = 0 OR other.id < {row}.id) {which} THEN 1 END) > 0
"""
_IS_APART = f"(CASE status WHEN 'dead' THEN {_HAS_NO_READER} ELSE {_APART} END)"
_IN_SAME_SET = f"""
AND (NOT {_IS_APART} OR other.topic = {{row}}.topic)
AND ({{row}}.attempts = 0 OR {_IS_APART} = ({{row}}.{_APART}))
"""
# See _APART_FROM_DEAD.
_IS_BLOCKED_APART = f"""
CASE WHEN count(CASE WHEN {{can_block}} AND status = 'dead' AND NOT {_HAS_NO_READER} THEN 1 END) > 0
    THEN {{by_any_topic}} ELSE {{in_same_set}}
END
"""


@lru_cache(maxsize=256)
def claimable(dialect: Dialect, table: str, limits: Limits, due: str = "") -> ClaimRule:
    """Return the SQL that selects the outbox rows that match ``limits`` and are not leased, paused or blocked.

    The caller adds the condition on the status and the limits on rows and bytes.

    ``due`` contains SQL conditions on ``available_at``, each followed by AND. If ``due`` has a
    parameter, the returned parameters contain the placeholder ``DUE_SINCE`` instead of its value,
    so that the result can be cached.
    """
    is_unleased = f"(lease_expires_at IS NULL OR lease_expires_at <= {dialect.now})"
    condition = f"is_paused = FALSE AND {due}{is_unleased}"
    has_due_since = "%s" in due
    params: tuple[Any, ...] = (DUE_SINCE,) if has_due_since else ()
    if limits.by_priority:
        condition += " AND niceness IS NOT NULL"
    for selection in (limits.topics, limits.reachable):
        chosen, chosen_params = selected(selection, dialect)
        if (chosen, chosen_params) != EVERYTHING:
            condition += f" AND {chosen}"
            params += chosen_params
    is_unordered, unordered_params = selected(limits.unordered, dialect)
    relayed = of_kinds(limits.kinds)
    if (is_unordered, unordered_params) == EVERYTHING:
        return ClaimRule(("", ()), (f"{condition} AND {relayed}", params))
    busy, blocker_params = _with_busy(dialect, table, limits)
    is_free = _is_free(dialect, limits)
    search_params: tuple[Any, ...] = ()
    if are_many := _when_to_search(dialect, table, limits, has_due_since=has_due_since):
        index = "django_outbox_tasks" if limits.by_priority else "django_outbox_due"
        busy += _FRONT.format(
            materialized=dialect.materialized,
            table=table,
            index=dialect.force_index.format(index),
            are_many=are_many,
            candidate=condition,
            order=", ".join(limits.order),
            rows=limits.rows + SEARCHED_CANDIDATES,
        )
        blocker_params += params
        search, search_params = _search(
            dialect, table, table, limits.unordered, limits.blocking, apart=limits.unroutable_apart
        )
        in_front = f"id IN (SELECT {dialect.hint} id FROM front)"
        is_free = f"coalesce(CASE WHEN {in_front} THEN {search} END, {is_free})"
    if not limits.elsewhere.is_nothing:
        is_not_behind, behind_params = _is_not_behind(dialect, table, limits)
        is_free = f"({is_free} AND (attempts > 0 OR {is_not_behind}))"
        search_params += behind_params
    condition += " AND " + _IN_ORDER.format(
        unordered=is_unordered, is_free=is_free, relayed=relayed
    )
    return ClaimRule((busy, blocker_params), (condition, params + unordered_params + search_params))


def _is_not_behind(dialect: Dialect, table: str, limits: Limits) -> Fragment:
    """Return the SQL condition that no earlier message of a row's aggregate waits for another relay."""
    elsewhere, params = selected(limits.elsewhere, dialect)
    template = _IS_NOT_BEHIND if dialect.indexes_busy_aggregates else _IS_NOT_BEHIND_IN_HISTORY
    index = dialect.force_index.format("django_outbox_aggregate")
    same = dialect.same_aggregate.format(table)
    sql = template.format(table=table, elsewhere=elsewhere, index=index, same_aggregate=same)
    return sql, params


def _with_busy(dialect: Dialect, table: str, limits: Limits) -> Fragment:
    """Return the WITH clause that lists the aggregates in which a message blocks later ones."""
    select_blockers = partial(_select_blockers, dialect, table, limits.unordered, limits.blocking)
    if not limits.unroutable_apart:
        blockers, params = select_blockers(is_unroutable=None)
        return _BUSY.format(materialized=dialect.materialized, blockers=blockers), params
    blockers, params = select_blockers(is_unroutable=False)
    unroutable, unroutable_params = select_blockers(is_unroutable=True)
    sql = _BUSY.format(materialized=dialect.materialized, blockers=blockers)
    sql += _UNROUTABLE.format(materialized=dialect.materialized, blockers=unroutable)
    return sql, params + unroutable_params


def _is_free(dialect: Dialect, limits: Limits) -> str:
    """Return the SQL condition that nothing in the sets of ``_with_busy()`` blocks a message."""
    or_first_of_topic = ""
    and_topic_is_free = ""
    if limits.unroutable_apart:
        or_first_of_topic = _OR_FIRST_OF_TOPIC.format(hint=dialect.hint)
        and_topic_is_free = _AND_TOPIC_IS_FREE.format(hint=dialect.hint)
    return _IS_FREE.format(
        hint=dialect.hint, or_first_of_topic=or_first_of_topic, and_topic_is_free=and_topic_is_free
    )


def _when_to_search(dialect: Dialect, table: str, limits: Limits, *, has_due_since: bool) -> str:
    """Return the SQL condition under which a claim uses ``_search()``, or "" if it never does."""
    conditions = []
    if dialect.indexes_busy_aggregates:
        # A relay starts from a due time after slow claims. The index of busy rows may then be full
        # of old row versions, so even counting the live ones would be slow.
        if has_due_since:
            return "TRUE"
        conditions.append(_ARE_MANY_BUSY.format(table=table, many=MANY_BUSY_ROWS))
    if not limits.blocking.is_nothing:
        conditions.append(_are_many_dead(dialect, table, MANY_DEAD_ROWS))
    return " OR ".join(conditions)


def _are_many_dead(dialect: Dialect, table: str, many: int) -> str:
    return _ARE_MANY_DEAD.format(
        table=table,
        index=dialect.force_index.format("django_outbox_settled"),
        order="aggregate_type, aggregate_id" if dialect.indexes_busy_aggregates else "published_at",
        many=many,
    )


def _search(
    dialect: Dialect,
    table: str,
    row: str,
    unordered: TopicSelection,
    blocking: TopicSelection,
    *,
    apart: bool,
) -> Fragment:
    """Return a SQL expression that tests, with index lookups, whether a message is free to claim.

    ``row`` is the name or alias of the message's table. The expression is TRUE if no other message
    of its aggregate blocks it, and FALSE if one does. It is NULL if that is undecided, because a
    lookup reads only a limited number of rows.
    """
    is_unordered, params = selected(unordered, dialect)
    dead, dead_params = selected(blocking, dialect)
    if not dialect.indexes_busy_aggregates:
        search = _SEARCH_IN_HISTORY.format(
            table=table,
            row=row,
            index=dialect.force_index.format("django_outbox_aggregate"),
            rows=LONGEST_HISTORY,
            is_blocked=_is_blocked_by_others(row, "TRUE", apart=apart),
            unordered=is_unordered,
            blocking=dead,
        )
        return search, params + dead_params
    of_aggregate = partial(_OF_AGGREGATE.format, table=table, row=row)
    busy_rows = of_aggregate(state="status = 'pending' AND attempts > 0")
    dead_rows = of_aggregate(state="status = 'dead'")
    select = partial(_OTHERS.format, rows=ROWS_PER_SEARCH)
    others = select(can_block=f"NOT {is_unordered}", of_aggregate=busy_rows)
    if not blocking.is_nothing:
        others += "UNION ALL" + select(can_block=dead, of_aggregate=dead_rows)
    is_blocked = _is_blocked_by_others(row, "can_block", apart=apart)
    search = _SEARCH.format(row=row, is_blocked=is_blocked, others=others, rows=ROWS_PER_SEARCH)
    if not blocking.is_nothing:
        search = _UNLESS_BEHIND_DEAD.format(
            row=row, blocking=dead, of_aggregate=dead_rows, search=search
        )
    return search, dead_params + params + dead_params


def _is_blocked_by_others(row: str, can_block: str, *, apart: bool) -> str:
    """Return the rule of the sets as an aggregate expression over the rows that a search has read."""
    any_ahead = partial(_ANY_AHEAD.format, row=row, can_block=can_block)
    if not apart:
        return any_ahead(which="")
    return _IS_BLOCKED_APART.format(
        can_block=can_block,
        by_any_topic=any_ahead(which=f"AND NOT (status = 'dead' AND {_HAS_NO_READER})"),
        in_same_set=any_ahead(which=_IN_SAME_SET.format(row=row)),
    )


@lru_cache(maxsize=16)
def blocked(
    dialect: Dialect,
    table: str,
    row: str | None,
    unordered: TopicSelection,
    blocking: TopicSelection,
    kinds: tuple[str, ...],
) -> Fragment:
    """Return a SQL condition for pending messages that wait for an earlier one of their aggregate.

    The condition matches whether or not the messages are due, but only messages of the given
    ``kinds``. Topics in ``unordered`` never wait. A dead message blocks others only if its topic is
    in ``blocking``. ``row`` is the name or alias that the table has in the query. If it is None,
    the condition always reads all dead rows.
    """
    is_unordered, unordered_params = selected(unordered, dialect)
    if (is_unordered, unordered_params) == EVERYTHING:
        return NOTHING
    blockers, blocker_params = _select_blockers(
        dialect, table, unordered, blocking, is_unroutable=False
    )
    unroutable, unroutable_params = _select_blockers(
        dialect, table, unordered, blocking, is_unroutable=True
    )
    search = "NULL"
    search_params: tuple[Any, ...] = ()
    if row and not blocking.is_nothing:
        search, search_params = _search(dialect, table, row, unordered, blocking, apart=True)
        are_many = _are_many_dead(dialect, table, MANY_DEAD_ROWS_FOR_LISTS)
        search = f"CASE WHEN {are_many} THEN {search} END"
    condition = _BLOCKED.format(
        search=search,
        unordered=is_unordered,
        hint=dialect.hint,
        relayed=of_kinds(kinds),
        blockers=blockers,
        unroutable=unroutable,
    )
    return condition, unordered_params + search_params + 2 * (blocker_params + unroutable_params)


def _select_blockers(
    dialect: Dialect,
    table: str,
    unordered: TopicSelection,
    blocking: TopicSelection,
    *,
    is_unroutable: bool | None,
) -> Fragment:
    """Return a SELECT of the messages that can block other messages of their aggregate.

    These are the attempted, pending messages whose topic is not in ``unordered``, and the dead
    messages whose topic is in ``blocking``. ``is_unroutable`` selects only unroutable messages
    (True), only the others (False) or both (None).
    """
    is_unordered, params = selected(unordered, dialect)
    dead, dead_params = selected(blocking, dialect)
    is_blocking = (dead, dead_params) != NOTHING
    which = ""
    which_dead = ""
    if is_unroutable is not None:
        which_dead = f"AND {_HAS_NO_READER}" if is_unroutable else f"AND NOT {_HAS_NO_READER}"
        apart = _APART
        if is_blocking:
            apart = _APART_FROM_DEAD.format(table=table, blocking=dead, hint=dialect.hint)
            params += dead_params
        which = f"AND {apart}" if is_unroutable else f"AND NOT ({apart})"
    columns = "topic, id" if is_unroutable else "id"
    blockers = _TRIED.format(
        table=table,
        columns=columns,
        index=dialect.force_index.format("django_outbox_busy"),
        unordered=is_unordered,
        which=which,
    )
    if not is_blocking:
        return blockers, params
    dead_blockers = _BLOCKING.format(table=table, columns=columns, blocking=dead, which=which_dead)
    return f"{blockers} {dead_blockers}", params + dead_params


def selected(selection: TopicSelection, dialect: Dialect) -> Fragment:
    """Return a SQL condition for the rows whose topic is in the selection, and its parameters.

    If the selection has all topics or none, return the constant ``EVERYTHING`` or ``NOTHING``, so
    that the caller can omit the condition.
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


#: The maximum number of characters that are stored in ``leased_by``.
LEASED_BY_LENGTH = 100


@dataclass(frozen=True, slots=True)
class Lease:
    """A relay's time-limited right to publish messages, which a claim writes into their rows."""

    token: UUID
    seconds: float
    leased_by: str
    takes_over: bool = True
    """Whether the claim may take a running delivery as soon as its earlier lease has ended."""

    @classmethod
    def new(cls, duration: timedelta, leased_by: str, *, takes_over: bool = True) -> Lease:
        """Return a lease with a new random token."""
        return cls(uuid4(), duration.total_seconds(), leased_by[:LEASED_BY_LENGTH], takes_over)


# The conversion of claimed rows to messages. The relay's throughput depends on this code.

#: The columns that are sent with a message, whether by a relay, by Debezium or by a replay to one
#: consumer.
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
#: The columns that a claim returns. JSON columns are read as text, so that the payload is sent
#: exactly as it is stored, without being decoded. ``unroutable_for`` is computed: it is the number
#: of seconds since ``unroutable_at``. So is ``found``, which is the same in every row.
CLAIMED_COLUMNS = (
    *("id", "attempts", "size", "unroutable_for", "last_attempt", "routed_to", "found"),
    *MESSAGE_COLUMNS,
)
#: The bits of the column ``found``. Each saves the relay a query for a batch. See relay/router.py.
HAS_UNSENT, HAS_CONSUMERS, HAS_FORWARDED = 1, 2, 4
FOUND = f"""
CASE WHEN EXISTS (SELECT 1 FROM {{unsent}}) THEN {HAS_UNSENT} ELSE 0 END
+ CASE WHEN EXISTS (SELECT 1 FROM {{destinations}} AS known WHERE known.kind = 'consumer')
    THEN {HAS_CONSUMERS} ELSE 0 END
+ CASE WHEN EXISTS (SELECT 1 FROM {{destinations}} AS known WHERE known.kind = 'publisher')
    THEN {HAS_FORWARDED} ELSE 0 END
"""


def claimed_rows(rows: Sequence[Sequence[Any]]) -> tuple[Claimed, ...]:
    """Convert the rows that a claim returned to ``Claimed`` objects, sorted by id.

    The rows need sorting because RETURNING guarantees no order.
    """
    source = outbox_settings().source
    claimed = []
    for row in sorted(rows, key=itemgetter(0)):
        (
            row_id,
            attempts,
            size,
            unroutable_for,
            last_attempt,
            routed_to,
            _found,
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
        uncounted = int(attempts > 1 and last_attempt in UNCOUNTED)
        attempts -= uncounted
        if type(message_id) is not UUID:
            message_id = UUID(message_id)
        parsed_headers = {} if headers == "{}" else json.loads(headers)
        # Skip the frozen dataclass's __init__, which would double the time of this loop.
        message = object.__new__(Message)
        vars(message).update(
            id=message_id,
            body=payload,
            topic=topic,
            headers=parsed_headers,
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
        if unroutable_for is not None and attempts > 1:  # Else it predates a requeue.
            waited = timedelta(seconds=float(unroutable_for))
        is_suspect = uncounted == 1 and last_attempt == LastAttempt.SUSPECT
        claimed.append(
            Claimed(row_id, attempts, size, message, waited, uncounted, is_suspect, routed_to)
        )
    return tuple(claimed)
