"""The subclasses of ``DeliveryStore`` for SQLite, MySQL and PostgreSQL.

PostgreSQL runs the statements of ``lifecycle`` and ``store`` in fewer round trips.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, lru_cache
from typing import Any, Final
from uuid import UUID

from django.db import Error as DatabaseError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from django_outbox.conf import outbox_settings
from django_outbox.databases import Database, compat, database_for, outbox_alias, sqlite
from django_outbox.databases.base import CLAIM_LOCK_TIMEOUT
from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import MICROSECONDS, MYSQL_NOW
from django_outbox.databases.errors import is_void_plan
from django_outbox.databases.lifecycle import PUBLISHED_WITHOUT_RELAY, WITHOUT_RELAY
from django_outbox.databases.listening import PostgreSQLListener, WorkListener, channel_of
from django_outbox.databases.round_trip import PreparedStatements, run_together
from django_outbox.databases.rows import processed_row
from django_outbox.deliveries.lifecycle import (
    FINISH,
    FIRST_START,
    FIRST_START_COLUMNS,
    FLAGGED,
    LOCK_DESTINATIONS,
    NEXT,
    START,
    TAKE,
    TAKE_AND_COUNT,
    TAKE_AND_START,
    UNBLOCK_ROWS,
    ClaimedDelivery,
    attempt_of,
    ids_of,
    ordering_keys,
)
from django_outbox.deliveries.store import (
    CALL_COLUMNS,
    CLAIMED,
    DUE,
    IS_NEW_CALL,
    IS_UNORDERED_CALL,
    NOTHING_PAUSED,
    OFFERED_CALL,
    RUNS_CALLS,
    UNPUBLISHED_CALL,
    DeliveryStore,
    Lane,
    Survey,
    claimed_deliveries,
    delivered_message,
    next_niceness,
    quota_of,
)
from django_outbox.deliveries.table import DELIVERED_COLUMNS, FREE, UNPAUSED, NewDelivery, Statement
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import DURABLE_TASKS

#: The condition of the index on ordering keys. A query has to repeat it for the index to be usable.
_IN_ORDER_INDEX: Final = "(status = 'pending' OR status = 'blocked' OR status = 'dead')"
_MYSQL_EPOCH: Final = "TIMESTAMP '1970-01-01 00:00:00'"


def store_for(alias: str | None = None) -> DeliveryStore:
    """Return the ``DeliveryStore`` for this database alias. The default is the outbox's database.

    Raises ``ImproperlyConfiguredOutbox`` if the database cannot hold deliveries.
    """
    return _store(database_for(alias or outbox_alias()))


@lru_cache(maxsize=64)
def _store(database: Database) -> DeliveryStore:
    match database.vendor:
        case "postgresql":
            return PostgreSQLStore(database)
        case "mysql":
            return MySQLStore(database)
        case "sqlite":
            return SQLiteStore(database)
    raise ImproperlyConfiguredOutbox(
        f"The database transport needs PostgreSQL, MySQL, MariaDB or SQLite, but the database"
        f" {database.alias!r} is {database.vendor}. Use a broker or the local publisher instead."
    )


class SQLiteStore(DeliveryStore):
    """The ``DeliveryStore`` for SQLite. It locks no rows, because SQLite has one writer at a time."""

    def _dialect(self) -> dict[str, str]:
        return {
            "now": sqlite.NOW,
            "later": sqlite.NOW_PLUS.format(seconds="printf('%%+.3f seconds', %s)"),
            "keys": """(
                SELECT json_extract(value, '$[0]') AS destination_id,
                    json_extract(value, '$[1]') AS ordering_key
                FROM json_each(%s)
            ) AS anchor""",
            # SQLite keeps no index entries for a snapshot, so every lane is read from its beginning.
            "since": "%s IS NOT NULL AND",
            "due_since": "0",
            "now_in_microseconds": "0",
            "primary": "NOT INDEXED",
            "due_index": "INDEXED BY django_outbox_delivery_due",
            "order_index": "INDEXED BY django_outbox_delivery_order",
            "unblock_index": "INDEXED BY django_outbox_delivery_unblock",
            "offer_index": "INDEXED BY django_outbox_delivery_offer",
            "is_call": f"topic LIKE '{DURABLE_TASKS}.%%' ESCAPE '\\'",
            # The index has one of these two conditions, depending on the Django that created it.
            "may_unblock": "may_unblock AND may_unblock = 1",
        }

    def _has_status(self, status: str) -> str:
        return f"status = '{status}' AND {_IN_ORDER_INDEX}"

    def _seconds_until(self, column: str) -> str:
        return f"round((julianday({column}) - julianday('NOW')) * 86400.0, 3)"


class MySQLStore(DeliveryStore):
    """The ``DeliveryStore`` for MySQL and MariaDB.

    These databases lock every row that a writing statement reads, so each statement names the index
    to use.
    """

    def _dialect(self) -> dict[str, str]:
        return {
            "now": MYSQL_NOW,
            "later": f"{MYSQL_NOW} + INTERVAL ROUND(%s * 1000000) MICROSECOND",
            "keys": """JSON_TABLE(%s, '$[*]' COLUMNS (
                destination_id BIGINT PATH '$[0]', ordering_key BIGINT PATH '$[1]'
            )) AS anchor""",
            "since": f"available_at >= {_MYSQL_EPOCH} + INTERVAL %s MICROSECOND AND",
            "due_since": f"TIMESTAMPDIFF(MICROSECOND, {_MYSQL_EPOCH}, available_at)",
            "now_in_microseconds": f"TIMESTAMPDIFF(MICROSECOND, {_MYSQL_EPOCH}, {MYSQL_NOW})",
            # MySQL does not see that an outer row makes these columns constant, and would sort.
            "anchor_by": "destination_id, ordering_key, ",
            "may_unblock": "may_unblock = TRUE",
            "for_update": "FOR UPDATE",
            "skip_locked": "FOR UPDATE SKIP LOCKED",
            "primary": "FORCE INDEX (PRIMARY)",
            "due_index": "FORCE INDEX (django_outbox_delivery_due)",
            "order_index": "FORCE INDEX (django_outbox_delivery_order)",
            "unblock_index": "FORCE INDEX (django_outbox_delivery_unblock)",
            "offer_index": "FORCE INDEX (django_outbox_delivery_offer)",
        }

    @contextmanager
    def timed_transaction(self) -> Iterator[CursorWrapper]:
        with self.database.with_timeouts(CLAIM_LOCK_TIMEOUT), self._transaction() as cursor:
            yield cursor

    def _lock_from(
        self, cursor: CursorWrapper, sql: str, rows: int, key: Sequence[Any], start: int
    ) -> list[Any]:
        # A locking read notices the end of its range only at the next live row. Beside an old snapshot,
        # it would read the next consumer's whole history, so it is told how many rows it can find.
        if start:
            cursor.execute(self._sql(sql, rows=rows, skip_locked=""), [*key, start])
            rows = len(cursor.fetchall())
        if not rows:
            return []
        return super()._lock_from(cursor, sql, rows, key, start)

    def _seconds_until(self, column: str) -> str:
        return f"(TIMESTAMPDIFF(MICROSECOND, {MYSQL_NOW}, {column}) / 1e6)"

    @property
    def can_settle_with_effect(self) -> bool:
        self.database.connection.ensure_connection()
        return compat.is_read_committed(self.database.connection)


# These settings make the planner use indexes, because the statistics of a queue table are always out
# of date. With any kind of sort, it could look for an aggregate's first blocked delivery in the index
# of all that are not pending.
_PLANNER: Final = {
    "enable_seqscan": "off",
    "enable_bitmapscan": "off",
    "enable_sort": "off",
    "enable_incremental_sort": "off",
    "jit": "off",
    "plan_cache_mode": "force_generic_plan",
}
_SET_PLANNER: Final = "SELECT " + ", ".join(
    f"set_config('{name}', '{value}', TRUE)" for name, value in _PLANNER.items()
)
_RESET_PLANNER: Final = "SELECT " + ", ".join(
    f"set_config('{name}', NULL, TRUE)" for name in _PLANNER
)
# The settings for one transaction on deliveries.
_SETTINGS: Final = f"""
{_SET_PLANNER}, set_config('lock_timeout', '{CLAIM_LOCK_TIMEOUT}s', TRUE),
    set_config('idle_in_transaction_session_timeout', '{CLAIM_LOCK_TIMEOUT}s', TRUE)
"""
# With these settings, the commit waits neither for the disk nor for a standby. If a crash loses a
# lease or an unblocking, it is repeated. Nothing else may be committed like this: marks that a delivery has
# started or ended prevent a repeated effect, and a message is marked as published on the strength of
# its new deliveries.
_REPEATABLE: Final = f"{_SETTINGS}, set_config('synchronous_commit', 'off', TRUE)"
# A statement that finds one call by its key sorts nothing, and its transaction is never idle. The result
# has one column, because the driver prepares to read each.
_BY_KEY: Final = f"""
SELECT set_config('lock_timeout', '{CLAIM_LOCK_TIMEOUT}s', TRUE) || set_config('jit', 'off', TRUE)
    || set_config('enable_seqscan', 'off', TRUE) || set_config('enable_bitmapscan', 'off', TRUE)
    || set_config('plan_cache_mode', 'force_generic_plan', TRUE)
"""
# The settings for the statement that finishes a delivery in its handler's transaction. Planning
# takes longer than running it, so the plan is reused, and must stay efficient after a small table
# has grown. The statement itself resets both settings.
_BY_ID: Final = ("SET LOCAL enable_seqscan = off", "SET LOCAL plan_cache_mode = force_generic_plan")
# Without statistics, the planner would follow an index and fetch a page for each row.
_BY_PAGE: Final = "SELECT set_config('enable_indexscan', 'off', TRUE)"
_READ_COMMITTED: Final = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"


def _first_of_lane(after: str) -> str:
    """Return a subquery for the first free delivery of the first lane that meets ``after``."""
    return f"""LATERAL (
    SELECT queue, niceness, limited_task, available_at FROM {{table}}
    WHERE {UNPAUSED} AND destination_id = previous.id AND {FREE} AND {after}
    ORDER BY {{lane_order}} LIMIT 1
) AS first"""


_NEXT_LANE: Final = _first_of_lane(
    "(queue, niceness, limited_task) > (previous.queue, previous.niceness, previous.limited_task)"
)
_SURVEY: Final = f"""
WITH RECURSIVE destination AS MATERIALIZED (
    SELECT id, name, not_before FROM {{destinations}}
    WHERE kind = %s AND name IN (SELECT json_array_elements_text(%s::json))
), lane AS (
    SELECT previous.*, first.* FROM destination AS previous, {_first_of_lane("TRUE")}
    UNION ALL
    SELECT id, name, not_before, first.* FROM lane AS previous, {_NEXT_LANE}
)
SELECT id, name, queue, niceness, limited_task,
    date_part('epoch', greatest(available_at, not_before, {quota_of("lane.id", "lane.limited_task")}) - {{now}}),
    {MICROSECONDS.format("available_at")}
FROM lane
UNION ALL
SELECT id, name, NULL, NULL, NULL, NULL, NULL FROM destination WHERE (
    SELECT id FROM {{table}} WHERE may_unblock AND destination_id BETWEEN destination.id AND destination.id
    ORDER BY destination_id, id LIMIT 1
) IS NOT NULL
"""
_FROM_MICROSECONDS: Final = "('epoch'::timestamptz + {}::bigint * INTERVAL '1 microsecond')"
_NOT_BEFORE: Final = quota_of("(value->>0)::bigint", "value->>3")
_IS_NAMED: Final = (
    "value->>5 IN ('', (SELECT name FROM {destinations} WHERE id = (value->>0)::bigint))"
)
_FIRST_FROM: Final = f"""
SELECT niceness, available_at FROM {{table}}
WHERE {UNPAUSED} AND destination_id = (value->>0)::bigint AND queue = value->>1
    AND niceness = (value->>2)::smallint AND limited_task = value->>3
    AND available_at >= {_FROM_MICROSECONDS.format("(value->>4)")} AND {{wanted}} AND {_IS_NAMED}
ORDER BY available_at LIMIT 1
"""
_FIRST_BETWEEN: Final = f"""
SELECT niceness, available_at FROM {{table}}
WHERE {UNPAUSED} AND destination_id = (value->>0)::bigint AND queue = ''
    AND niceness > (value->>6)::smallint AND niceness < (value->>2)::smallint AND {{wanted}} AND {_IS_NAMED}
ORDER BY niceness, limited_task, available_at LIMIT 1
"""


def _survey_with(first: str) -> str:
    """Return the query of ``survey_from()``, in which ``first`` finds the deliveries for one lane."""
    return f"""
SELECT date_part('epoch', greatest(available_at, {_NOT_BEFORE}) - {{now}}), {MICROSECONDS.format("available_at")},
    {MICROSECONDS.format("{now}")}, number, niceness
FROM jsonb_array_elements(%s::jsonb) WITH ORDINALITY AS lane (value, number) LEFT JOIN LATERAL ({first}) AS first ON TRUE
"""


_SURVEY_FROM: Final = _survey_with(_FIRST_FROM)
_SURVEY_FROM_AND_ABOVE: Final = _survey_with(f"({_FIRST_FROM}) UNION ALL ({_FIRST_BETWEEN})")
_TO_CLAIM: Final = f"""
WITH due AS MATERIALIZED ({DUE}), taken AS MATERIALIZED (
    SELECT id, is_suspect, is_new FROM (
        SELECT *, sum(size) OVER (ROWS UNBOUNDED PRECEDING) AS running FROM due
    ) AS summed
    WHERE running <= %s OR running = size
)"""
_READ_CLAIMED: Final = f"""
SELECT {CLAIMED}, message.* FROM anchor LEFT JOIN LATERAL (
    SELECT {{message_columns}} FROM {{outbox}} AS message WHERE message_id = anchor.message_id LIMIT 1
) AS message ON TRUE
"""


def _claim_with(assignments: str) -> str:
    """Return the statement that makes these assignments to the due deliveries, and reads them."""
    return f"""{_TO_CLAIM}, anchor AS (
    UPDATE {{table}} SET {assignments} WHERE id = ANY(ARRAY(SELECT id FROM taken)) RETURNING *
){_READ_CLAIMED}"""


_CLAIM: Final = _claim_with(TAKE)
_CLAIM_BATCH: Final = _claim_with(TAKE_AND_START)
_CLAIM_AND_START: Final = _claim_with(TAKE_AND_COUNT)
_EARLIER_ATTEMPTS: Final = "anchor.attempts - anchor.is_running::integer"
_IS_FIRST_AND_NEW: Final = """id IS NOT DISTINCT FROM (
    SELECT min(id) FROM taken HAVING min(id) = min(id) FILTER (WHERE is_new)
)"""
_PUBLISH_CALL: Final = f"""
WITH message AS MATERIALIZED ({UNPUBLISHED_CALL} AND status || '' = 'pending' {{skip_locked}}), added AS (
    INSERT INTO {{table}} ({CALL_COLUMNS})
    SELECT destination_id, message_id, topic, size, available_at, %s, %s::smallint FROM message
    WHERE is_unpublished AND destination_id IS NOT NULL {{on_conflict}}
), published AS (
    UPDATE {{outbox}} SET {PUBLISHED_WITHOUT_RELAY} WHERE id = (
        SELECT min(id) FROM message WHERE is_unpublished AND destination_id IS NOT NULL AND is_unleased
    ) RETURNING 1
)
SELECT set_config('django_outbox.published', count(*)::text, TRUE) FROM published
"""
_CLAIM_CALL: Final = f"""
WITH offered AS MATERIALIZED ({OFFERED_CALL}), taken AS MATERIALIZED (
    SELECT id, may_start AND %s::boolean AS starts FROM offered WHERE is_free
), anchor AS (
    UPDATE {{table}} SET {TAKE_AND_COUNT} WHERE id = (SELECT id FROM taken) RETURNING *
)
SELECT *, current_setting('django_outbox.published') FROM ({_READ_CLAIMED}) AS claimed
"""
_IS_DUE_AND_UNCLAIMED: Final = "status || '' = 'pending' AND available_at <= {now} AND lease_token IS NULL AND is_paused IS FALSE"
_STARTED: Final = "id, destination_id, ordering_key, blocks_when_dead, queue, niceness"
# This does the work of the two statements above for a due call to which nothing has happened yet. It is
# faster because it is smaller: PostgreSQL takes longer to set up the parts of these plans than to run them.
_START_UNTOUCHED_CALL: Final = f"""
WITH consumer AS MATERIALIZED (
    SELECT id FROM {{destinations}} AS destination WHERE {RUNS_CALLS} AND {NOTHING_PAUSED}
        AND NOT EXISTS (SELECT FROM {{quotas}} WHERE destination_id = destination.id AND held_until > {{now}})
), published AS (
    UPDATE {{outbox}} SET {PUBLISHED_WITHOUT_RELAY} WHERE id = (
        SELECT id FROM {{outbox}}
        WHERE message_id = %s AND {_IS_DUE_AND_UNCLAIMED} AND {IS_UNORDERED_CALL} AND EXISTS (TABLE consumer)
        LIMIT 1 {{skip_locked}}
    ) RETURNING message_id, topic, size, available_at
), added AS (
    INSERT INTO {{table}} ({CALL_COLUMNS}, {FIRST_START_COLUMNS})
    SELECT (TABLE consumer), *, %s, %s::smallint, {FIRST_START} FROM published
    {{on_conflict}} RETURNING {_STARTED}
), taken AS (
    UPDATE {{table}} SET offered_at = NULL, ({FIRST_START_COLUMNS}) = ({FIRST_START}) WHERE id = (
        SELECT id FROM {{table}}
        WHERE message_id = %s AND destination_id = (TABLE consumer) AND {_IS_DUE_AND_UNCLAIMED}
            AND {IS_NEW_CALL} AND attempts = 0 AND NOT was_interrupted
            AND requeues IS NULL AND unroutable_at IS NULL
        {{skip_locked}}
    ) RETURNING {_STARTED}
)
SELECT started.*, {{message_columns}}, EXISTS (TABLE published)
FROM (TABLE added UNION ALL TABLE taken) AS started LEFT JOIN {{outbox}} AS message ON message_id = %s
"""
_INSERT: Final = """
INSERT INTO {{table}} ({{new_columns}}, status)
SELECT (value->>0)::bigint, (value->>1)::uuid, value->>2, (value->>3)::integer, value->>4,
    (value->>5)::smallint, (value->>6)::bigint, (value->>7)::boolean, value->>8,
    CASE WHEN (value->>9)::boolean THEN {{now}} END,
    CASE WHEN value->>6 IS NULL THEN 'pending' ELSE 'blocked' END
FROM jsonb_array_elements(%s::jsonb)
WHERE (value->>0)::bigint = ANY(ARRAY(SELECT id FROM {{destinations}} WHERE id = ANY(%s::bigint[])))
    AND {wanted}
{{on_conflict}}
"""
# The unique index does not find a taken id in another partition, or an event that has got its spare id.
_INSERT_RECEIVED: Final = f"""
WITH stored AS (
    INSERT INTO {{outbox}} ({{columns}}, status, published_at)
    SELECT {{values}}, {WITHOUT_RELAY} FROM json_to_recordset(%s::json) AS new ({{types}})
    WHERE NOT EXISTS (SELECT FROM {{outbox}} WHERE message_id = ANY(%s::uuid[]))
        AND (SELECT count(*) FROM {{destinations}} WHERE id = ANY(%s::bigint[])) = %s
    RETURNING 1
)
SELECT set_config('django_outbox.stored', count(*)::text, TRUE) FROM stored
"""
#: The types of the columns of a received event that are not text.
_RECEIVED_TYPES: Final = {
    "message_id": "uuid",
    "schema_version": "smallint",
    "sequence": "bigint",
    "payload": "jsonb",
    "headers": "jsonb",
    "size": "integer",
}
_IS_STORED: Final = "current_setting('django_outbox.stored') <> '0'"
_STORED_AT: Final = f"SELECT CASE WHEN {_IS_STORED} THEN {MICROSECONDS.format('{now}')} END"
# A locked or requeued successor is not one of the new rows, so an earlier change has set ``may_unblock`` for it.
_PROMOTE: Final = f"""
UPDATE {{table}} SET status = 'pending' WHERE id = ANY(ARRAY(
    SELECT id FROM {{table}}
    WHERE id = ANY(ARRAY(SELECT next_id FROM ({NEXT}) AS next)) AND {{still_blocked}} AND NOT may_unblock
    {{skip_locked}}
))
"""
# Unblocking takes two statements, so that the second one's snapshot is newer than the locks on the
# flagged rows. Otherwise it could clear the flag of a delivery that it still sees as pending.
_LOCK_FLAGGED: Final = f"""
SELECT set_config('django_outbox.flagged', ARRAY(
    SELECT flagged.id FROM jsonb_array_elements(%s::jsonb), LATERAL ({FLAGGED}) AS flagged
)::text, TRUE)
"""
_OF_EACH_DESTINATION: Final = (
    "destination_id = ANY(ARRAY[(value->>0)::bigint]) AND id >= (value->>1)::bigint"
)
# Requeued deliveries are left to the statements of ``Lifecycle``. The last column says whether one may be waiting.
_UNBLOCK: Final = f"""
WITH flagged AS MATERIALIZED (
    SELECT id, destination_id, ordering_key, status FROM {{table}}
    WHERE id = ANY((SELECT current_setting('django_outbox.flagged'))::bigint[])
), next AS MATERIALIZED ({NEXT}), promoted AS MATERIALIZED (
    SELECT id FROM {{table}}
    WHERE id = ANY(ARRAY(SELECT next_id FROM next)) AND {{still_blocked}} AND NOT may_unblock {{skip_locked}}
), cleared AS MATERIALIZED (
    SELECT id FROM flagged AS anchor WHERE ordering_key IS NULL OR ordering_key NOT IN (
        SELECT ordering_key FROM next WHERE next_id NOT IN (TABLE promoted)
    ) AND CASE status WHEN 'pending' THEN ({{first_blocked}} < id) IS NOT TRUE ELSE status <> 'blocked' END
), changed AS (
    UPDATE {{table}} SET status = CASE WHEN id IN (TABLE promoted) THEN 'pending' ELSE status END,
        may_unblock = FALSE
    WHERE id = ANY(ARRAY(TABLE promoted UNION ALL TABLE cleared))
)
SELECT ARRAY(TABLE promoted), count(*) >= {UNBLOCK_ROWS} AND EXISTS (TABLE cleared),
    count(*) > (SELECT count(*) FROM cleared)
FROM flagged
"""
_FLAGGED_KEYS: Final = "(SELECT DISTINCT destination_id, ordering_key FROM flagged) AS anchor"
_CHANNEL: Final = channel_of("'{table}'::regclass::oid")
_WAKE: Final = f"SELECT pg_notify({_CHANNEL}, %s)"
# Tells workers the lanes of the pending rows in "changed", and their earliest due times, in the
# format that ``LaneFinder.note_notifications()`` reads. A text that is too long for a notification
# is left out.
_ANNOUNCE: Final = f"""
SELECT pg_notify({_CHANNEL}, CASE WHEN octet_length(text) < 7900 THEN text ELSE '' END) FROM (
    SELECT json_agg(json_build_array(destination_id, name, queue, niceness, since, limited_task))::text AS text
    FROM (
        SELECT destination_id, queue, niceness, limited_task, {MICROSECONDS.format("min(available_at)")} AS since,
            (SELECT CASE WHEN kind = 'consumer' THEN name END FROM {{destinations}} WHERE id = destination_id) AS name
        FROM changed WHERE status = 'pending' GROUP BY destination_id, queue, niceness, limited_task
    ) AS lane WHERE name IS NOT NULL
) AS lanes WHERE text IS NOT NULL
"""
_ANNOUNCED: Final = "destination_id, queue, niceness, limited_task, available_at, status"
_ANNOUNCE_IDS: Final = (
    f"WITH changed AS MATERIALIZED (SELECT {_ANNOUNCED} FROM {{table}} WHERE {{ids}}) {_ANNOUNCE}"
)
_START_UNLOCKED: Final = f"""{START}
WHERE id = ANY(ARRAY(SELECT id FROM {{table}} WHERE {{ids}} AND lease_token = %s {{skip_locked}})) RETURNING id
"""
_FINISH_MANY: Final = f"WITH finished AS ({FINISH} RETURNING 1)"
_FINISH_ONE: Final = f"""
WITH finished AS ({FINISH} RETURNING message_id, started_at, last_attempted_at)
"""
_THEN_START: Final = f"""{START}
WHERE id = (SELECT id FROM {{table}} WHERE id = %s AND lease_token = %s {{skip_locked}}) RETURNING 1
"""
_FINISH_AND_START: Final = f""", started AS ({_THEN_START})
SELECT (SELECT count(*) FROM finished) || ' ' || (SELECT count(*) FROM started),
    set_config('enable_seqscan', NULL, TRUE), set_config('plan_cache_mode', NULL, TRUE)
"""
_FINISH_AND_RECORD: Final = f"""
WITH finished AS ({FINISH} RETURNING 1), recorded AS (
    INSERT INTO {{inbox}} (consumer, message_id, topic, aggregate_type, aggregate_id, sequence)
    SELECT %s::text, %s::uuid, %s::text, %s::text, %s::text, %s::bigint FROM finished
    ON CONFLICT (consumer, message_id) DO NOTHING
)
TABLE finished
"""
_MESSAGE_AS: Final = {
    "payload": "message.payload::text",
    "headers": "message.headers::text",
    "created_at": "(extract(epoch FROM message.created_at) * 1000000)::bigint",
}


class PostgreSQLStore(DeliveryStore):
    """The ``DeliveryStore`` for PostgreSQL.

    To keep latency low, creating, claiming, finishing and unblocking deliveries each take one
    round trip of prepared statements.
    """

    surveys_from_a_time = True

    def __init__(self, database: Database) -> None:
        super().__init__(database)
        self._prepared = PreparedStatements()
        self._finish_statements: dict[tuple[bool, str], str] = {}

    def _insert(self, rows: Sequence[NewDelivery]) -> None:
        statements, params = self._inserting(rows, "TRUE")
        statements = [self._sql(LOCK_DESTINATIONS), *statements]
        params = [_array({row.destination_id for row in rows}), *params]
        if self.database.is_in_transaction:  # The caller's other statements keep their own plans.
            statements = [_SET_PLANNER, *statements, _RESET_PLANNER]
        self.database.retrying(lambda: self._run(statements, params))

    def insert_received(
        self, events: Sequence[Mapping[str, Any]], rows: Sequence[NewDelivery], ids: Sequence[UUID]
    ) -> int | None:
        """Commit received events with their deliveries, and return the time in microseconds since 1970.

        Change nothing and return None if a message has one of the ``ids``, or if a destination is gone.
        """
        __traceback_hide__ = True
        destination_ids = {row.destination_id for row in rows}
        destinations = _array(destination_ids)
        changes, values = self._inserting(rows, _IS_STORED)
        statements = [LOCK_DESTINATIONS, _insert_received(*events[0])]
        statements = [*map(self._sql, statements), *changes, self._sql(_STORED_AT)]
        params = [destinations, json.dumps(events, ensure_ascii=False), _array(ids)]
        params += [destinations, str(len(destination_ids)), *values]
        [(stored_at,)] = self.database.retrying(lambda: self._run(statements, params))
        return None if stored_at is None else int(stored_at)

    def _inserting(self, rows: Sequence[NewDelivery], wanted: str) -> tuple[list[str], list[str]]:
        """Return the statements that insert deliveries if ``wanted`` holds, and their parameters."""
        values = json.dumps([(row.destination_id, row.message_id.hex, *row[2:]) for row in rows])
        changes = [_INSERT.format(wanted=wanted)]
        params = [values, _array({row.destination_id for row in rows})]
        if keys := ordering_keys(rows):
            changes.append(_PROMOTE)
            params.append(json.dumps(keys))
        then = _ANNOUNCE if self._notifies else "SELECT 1"
        statements = [
            self._sql(f"WITH changed AS ({change} RETURNING {_ANNOUNCED}) {then}")
            for change in changes
        ]
        return statements, params

    def _unblock(self, first_ids: Mapping[int, int]) -> tuple[list[int], bool]:
        if self.database.is_in_transaction:  # It may be a project's, so nothing is prepared.
            return super()._unblock(first_ids)
        params = [_array(first_ids), json.dumps(list(first_ids.items()))]
        [(promoted, has_more, has_rest)] = self._run(self._unblocking, params, _REPEATABLE)
        if has_rest:
            requeued, has_more = super()._unblock(dict.fromkeys(first_ids, 0))
            promoted += requeued
        return promoted, has_more

    @cached_property
    def _unblocking(self) -> list[str]:
        return [
            self._sql(LOCK_DESTINATIONS),
            self._sql(_LOCK_FLAGGED, flagged_from=_OF_EACH_DESTINATION, rows=UNBLOCK_ROWS),
            self._sql(_UNBLOCK, keys=_FLAGGED_KEYS),
        ]

    def _read_all(self, sql: str, params: Sequence[Any]) -> Sequence[Sequence[Any]]:
        if self.database.is_in_transaction:  # It may be a project's, so nothing is prepared.
            return super()._read_all(sql, params)
        return self._run([sql], params, _BY_PAGE)

    def survey(self, kind: str, names: Collection[str]) -> Survey:
        rows = self._run([self._sql(_SURVEY)], [kind, json.dumps(list(names))])
        survey = Survey(lanes=[], to_unblock=[])
        for destination_id, name, queue, niceness, task, due_in, due_since in rows:
            if queue is None:
                survey.to_unblock.append(destination_id)
            else:
                survey.lanes.append(
                    Lane(destination_id, name, queue, niceness, due_in, due_since, task)
                )
        return survey

    def survey_from(
        self, lanes: Sequence[Lane], *, with_leased: bool = False, above: Collection[Lane] = ()
    ) -> tuple[list[Lane], int]:
        asked = [
            (
                *lane.key,
                lane.due_since,
                lane.name,
                next_niceness(lane, lanes) if lane in above else None,
            )
            for lane in lanes
        ]
        wanted = "TRUE" if with_leased else self._sql(FREE)
        sql = self._sql(_SURVEY_FROM_AND_ABOVE if above else _SURVEY_FROM, wanted=wanted)
        rows = self._run([sql], [json.dumps(asked)])
        found = [
            lanes[number - 1]._replace(niceness=niceness, due_in=due_in, due_since=due_since)
            for due_in, due_since, _, number, niceness in rows
            if due_since is not None
        ]
        _, _, now, _, _ = rows[0]
        return found, now

    def claim(self, lane: Lane, rows: int, size: int, lease: Lease) -> list[ClaimedDelivery]:
        return self._claim(self._sql(_CLAIM), lane, rows, size, lease, _REPEATABLE)

    def claim_batch(self, lane: Lane, rows: int, size: int, lease: Lease) -> list[ClaimedDelivery]:
        return self._claim(self._sql(_CLAIM_BATCH), lane, rows, size, lease, _SETTINGS)

    def claim_and_start(
        self, lane: Lane, rows: int, size: int, lease: Lease
    ) -> list[ClaimedDelivery]:
        return self._claim(self._claiming_and_starting, lane, rows, size, lease, _SETTINGS)

    @cached_property
    def _claiming_and_starting(self) -> str:
        return self._sql(_CLAIM_AND_START, starts=_IS_FIRST_AND_NEW, failures=_EARLIER_ATTEMPTS)

    def claim_call(
        self, message_id: UUID, queue: str, niceness: int, lease: Lease, *, starts: bool
    ) -> tuple[ClaimedDelivery | None, bool]:
        if starts:
            started = self._start_untouched_call(message_id, queue, niceness, lease)
            if started:
                return started
        key = message_id.hex
        token = lease.token.hex
        params = [key, queue, niceness, token, key, starts, token, lease.seconds, lease.leased_by]
        settings = _SETTINGS if starts else _REPEATABLE
        rows = self.database.retrying(lambda: self._run(self._claiming_call, params, settings))
        if not rows:
            return None, False
        *columns, published = rows[0]
        [claimed] = claimed_deliveries([columns], lease.token)
        return claimed, published != "0"

    @cached_property
    def _claiming_call(self) -> list[str]:
        words = {"starts": "(SELECT starts FROM taken)", "failures": _EARLIER_ATTEMPTS}
        return [self._sql(_PUBLISH_CALL), self._sql(_CLAIM_CALL, **words)]

    def _start_untouched_call(
        self, message_id: UUID, queue: str, niceness: int, lease: Lease
    ) -> tuple[ClaimedDelivery, bool] | None:
        key = message_id.hex
        new_lease = (lease.token.hex, lease.seconds, lease.leased_by)
        params = [key, queue, niceness, *new_lease, *new_lease, key, key]
        statements = [self._sql(_START_UNTOUCHED_CALL)]
        rows = self.database.retrying(lambda: self._run(statements, params, _BY_KEY))
        if not rows:
            return None
        *columns, is_published = rows[0]
        return _first_start(columns, lease.token), is_published

    def _claim(
        self, sql: str, lane: Lane, rows: int, size: int, lease: Lease, settings: str
    ) -> list[ClaimedDelivery]:
        params = [*lane.key, lease.takes_over, lane.due_since, rows, size]
        params += [lease.token.hex, lease.seconds, lease.leased_by]
        found = self.database.retrying(lambda: self._run([sql], params, settings))
        return claimed_deliveries(found, lease.token)

    def _mark_started(self, deliveries: Sequence[ClaimedDelivery], attempt: int | None) -> set[int]:
        statement = self._sql(_START_UNLOCKED)
        params = [attempt, _array(ids_of(deliveries)), deliveries[0].token.hex]
        rows = self.database.retrying(lambda: self._run([statement], params))
        return {row_id for (row_id,) in rows}

    def finish(
        self,
        deliveries: Sequence[ClaimedDelivery],
        then_start: ClaimedDelivery | None = None,
        *,
        result: Statement | None = None,
    ) -> tuple[bool, bool]:
        is_one = len(deliveries) == 1
        ids = deliveries[0].id if is_one else _array(ids_of(deliveries))
        params: list[Any] = [attempt_of(deliveries), ids, deliveries[0].token.hex]
        stores_result = ""
        if result:
            params += result.params
            stores_result = result.reading("finished AS delivery")
        if then_start:
            params += (then_start.failures + 1, then_start.id, then_start.token.hex)
        else:
            params += (None, None, None)
        statements = [self._finishing(is_one, stores_result)]
        connection = self.database.connection
        if compat.in_atomic_block(connection):
            [(counts, *_)] = self._run_in_handler(connection, statements, params)
        else:
            [(counts, *_)] = self._run(statements, params)
        finished, started = counts.split()
        return int(finished) == len(deliveries), started == "1"

    def finish_and_record(
        self, delivery: ClaimedDelivery, consumer: str, row: Mapping[str, object]
    ) -> bool:
        if compat.in_atomic_block(self.database.connection):  # A test may drain its calls in one.
            return super().finish_and_record(delivery, consumer, row)
        params: list[Any] = [attempt_of([delivery]), delivery.id, delivery.token.hex]
        message_id, *details = processed_row(row)
        params += [consumer, message_id.hex, *details]
        return bool(self._run([self._finishing_and_recording], params, _BY_KEY))

    @cached_property
    def _finishing_and_recording(self) -> str:
        return self._sql(_FINISH_AND_RECORD, ids="id = %s", inbox=self.database.inbox_table)

    def _finishing(self, is_one: bool, result: str) -> str:
        """Return the statement that finishes deliveries, stores ``result`` and starts another one."""
        if (is_one, result) not in self._finish_statements:
            # Comparing a single id with an array would make PostgreSQL build a bitmap.
            sql = self._sql(_FINISH_ONE, ids="id = %s") if is_one else self._sql(_FINISH_MANY)
            if result:
                sql += f", result AS ({result})"
            self._finish_statements[is_one, result] = sql + self._sql(_FINISH_AND_START)
        return self._finish_statements[is_one, result]

    def wake(self, ids: Collection[int] | None = None) -> None:
        if ids is None:
            self._notify(_WAKE, "")
        else:
            self._notify(_ANNOUNCE_IDS, _array(ids))

    def wake_senders(self) -> None:
        self._notify(_WAKE, "[]")

    def _notify(self, sql: str, param: str) -> None:
        if not self._notifies:
            return
        if self.database.is_in_transaction:  # It may be a project's, so nothing is prepared.
            with self.database.connection.cursor() as cursor:
                cursor.execute(self._sql(sql), [param])
        else:
            self._run([self._sql(sql)], [param], _REPEATABLE)

    def listener(self) -> WorkListener | None:
        if not (self._notifies and self.database.supports_notify):
            return None
        return PostgreSQLListener(self.database.alias, self._words["table"], announces=False)

    @property
    def can_settle_with_effect(self) -> bool:
        return compat.sees_later_commits(self.database.connection)

    @property
    def _notifies(self) -> bool:
        return outbox_settings().wakeup != "poll"

    def _run(
        self, statements: Sequence[str], params: Sequence[Any], settings: str = _SETTINGS
    ) -> list[tuple[Any, ...]]:
        """Run the statements in one round trip and one transaction, and return the rows of the last one.

        If the caller has a transaction open, they run in it, and ``settings`` is not applied.
        """
        connection = self.database.connection
        is_ours = not compat.in_atomic_block(connection)
        self.database.require_autocommit()
        with connection.cursor() as cursor:
            try:
                if not is_ours:
                    return self._prepared.run(cursor, statements, params)
                return self._prepared.run(
                    cursor, [settings, *statements], params, [_READ_COMMITTED]
                )
            except DatabaseError as error:
                if is_void_plan(error) and self._prepared.give_up(connection) and is_ours:
                    return self._run(statements, params, settings)
                raise

    def _run_in_handler(
        self, connection: BaseDatabaseWrapper, statements: Sequence[str], params: Sequence[Any]
    ) -> list[tuple[Any, ...]]:
        """Run the statements that finish deliveries in the open transaction, in one round trip.

        Return the rows of the last statement.
        """
        with connection.cursor() as cursor:
            if compat.prepares_statements(connection.connection):
                return run_together(cursor, [*_BY_ID, *statements], params)
            try:
                return self._prepared.run(cursor, statements, params, _BY_ID)
            except DatabaseError as error:
                if is_void_plan(error):
                    self._prepared.give_up(connection)
                raise

    @contextmanager
    def _transaction(self) -> Iterator[CursorWrapper]:
        is_ours = not self.database.is_in_transaction
        with self.database.transaction() as cursor:
            if is_ours:
                run_together(cursor, [_READ_COMMITTED, _SETTINGS], ())
            yield cursor

    def _dialect(self) -> dict[str, str]:
        # There are no index hints. With BETWEEN in place of "=", only the intended index has the order that
        # a query asks for, and with an expression in place of the column no index on the status applies.
        return {
            "now": "statement_timestamp()",
            "later": "statement_timestamp() + %s::float8 * INTERVAL '1 second'",
            "keys": """(
                SELECT (value->>0)::bigint AS destination_id, (value->>1)::bigint AS ordering_key
                FROM jsonb_array_elements(%s::jsonb)
            ) AS anchor""",
            # A claim sees its own changes, and may just have marked the delivery as started.
            "was_attempted": "coalesce(anchor.started_at <> statement_timestamp(), FALSE)",
            "ids": "id = ANY(%s::bigint[])",
            # The lower bound skips the index entries of finished deliveries, which remain until a vacuum.
            "since": f"available_at >= {_FROM_MICROSECONDS.format('%s')} AND",
            "starts": "(SELECT count(*) > 1 AND NOT bool_or(is_suspect) FROM taken)",
            "no_merge": "OFFSET 0",
            "first_by": "status, id",
            "last_by": "status DESC, id DESC",
            "offer_order": "available_at, id, offered_at",
            "still_blocked": "status || '' = 'blocked'",
            "flagged_from": "destination_id = ANY(ARRAY[%s::bigint]) AND id >= %s",
            "flagged_order": "destination_id, id",
            "for_update": "FOR NO KEY UPDATE",
            "skip_locked": "FOR UPDATE SKIP LOCKED",
            "rows": "%s",
            "message_columns": ", ".join(
                _MESSAGE_AS.get(column, f"message.{column}") for column in DELIVERED_COLUMNS
            ),
        }

    def _has_status(self, status: str) -> str:
        return f"status BETWEEN '{status}' AND '{status}' AND {_IN_ORDER_INDEX}"

    def _seconds_until(self, column: str) -> str:
        return f"date_part('epoch', {column} - statement_timestamp())"


def _first_start(row: Sequence[Any], token: UUID) -> ClaimedDelivery:
    """Convert a row with the columns of ``_STARTED``, followed by ``DELIVERED_COLUMNS``."""
    pk, destination_id, ordering_key, blocks_when_dead, queue, niceness, *message = row
    return ClaimedDelivery(
        id=pk,
        token=token,
        destination_id=destination_id,
        failures=0,
        ordering_key=ordering_key,
        blocks_when_dead=blocks_when_dead,
        was_interrupted=False,
        was_attempted=False,
        unroutable_for=None,
        has_successor=False,  # It is not looked up, because a call is claimed alone.
        message=delivered_message(message, attempt=1),
        is_revoked=message[-1] is not None,
        is_started=True,
        queue=queue,
        niceness=niceness,
    )


@lru_cache(maxsize=1)
def _insert_received(*columns: str) -> str:
    """Return the template that inserts received events with these columns."""
    names = [f'"{column}"' for column in columns]
    types = [_RECEIVED_TYPES.get(column, "text") for column in columns]
    return _INSERT_RECEIVED.format(
        columns=", ".join(names),
        values=", ".join(f"{name}::{kind}" for name, kind in zip(names, types, strict=True)),
        types=", ".join(f"{name} text" for name in names),
        outbox="{outbox}",
        destinations="{destinations}",
        now="{now}",
    )


def _array(ids: Collection[int] | Collection[UUID]) -> str:
    return f"{{{','.join(map(str, ids))}}}"
