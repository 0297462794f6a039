"""Run SQL templates on the table of deliveries, in the dialect of one database.

The subclasses in ``vendors`` supply the pieces of SQL that differ between databases.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from typing import Any, Final, NamedTuple
from uuid import UUID

from django.db.backends.utils import CursorWrapper

from django_outbox.databases import Database
from django_outbox.databases.claims import MESSAGE_COLUMNS
from django_outbox.databases.listening import WorkListener
from django_outbox.foundation.orm.inserting import on_conflict
from django_outbox.messages.received import RECEIVED_COLUMNS
from django_outbox.messages.routing import DURABLE_TASKS
from django_outbox.models import Delivery, Destination, Pause, Quota, Status


class NewDelivery(NamedTuple):
    """A delivery to be inserted. The fields are named like its columns, except for the last."""

    destination_id: int
    message_id: UUID
    topic: str
    size: int
    queue: str
    niceness: int
    ordering_key: int | None
    blocks_when_dead: bool
    limited_task: str = ""
    is_offered: bool = False
    """Whether it is a durable call whose caller has sent its envelope."""


class Statement(NamedTuple):
    """An INSERT … SELECT that stores the result of one delivery, such as a Django task's.

    ``insert`` is the statement up to its FROM clause. It may use the columns ``message_id``,
    ``started_at`` and ``last_attempted_at`` of the row ``delivery``.
    """

    insert: str
    on_conflict: str
    params: Sequence[Any]

    def reading(self, source: str) -> str:
        """Return the complete SQL. ``source`` follows FROM, and selects the row ``delivery``."""
        return f"{self.insert}FROM {source}\n{self.on_conflict}"


#: The columns of its message that the claim of a delivery returns.
DELIVERED_COLUMNS: Final = (*MESSAGE_COLUMNS, *RECEIVED_COLUMNS, "revoked_at")
#: The SQL condition for the deliveries of the lanes. With a destination, it selects a range of their index.
UNPAUSED: Final = "status = 'pending' AND is_paused = FALSE"
#: The SQL condition for a delivery that no process has leased.
FREE: Final = "(lease_expires_at IS NULL OR lease_expires_at <= {now})"
#: A subquery for the id of the first delivery that meets ``condition``, among those with the same
#: destination and ordering key as the row ``anchor``.
_FIRST: Final = """(
    SELECT id FROM {table} {order_index}
    WHERE destination_id = anchor.destination_id AND ordering_key = anchor.ordering_key AND {condition}
    ORDER BY {anchor_by}{first_by} LIMIT 1{offset}
)"""
_HEADS: Final = "SELECT {first_pending}, {first_blocked} FROM {keys}"
_BLOCKED_BESIDE: Final = """
SELECT * FROM (
    SELECT {columns} FROM {table} {order_index}
    WHERE destination_id = %s AND ordering_key = %s AND {is_blocked} AND id {side} %s
    ORDER BY {order} LIMIT %s
) AS blocked
"""
_LEASE_COLUMNS: Final = (
    "id, destination_id, ordering_key, lease_token IS NOT NULL AS is_leased, may_unblock"
)
#: A search for leased successors ends after this many deliveries in a row without a lease or ``may_unblock``.
LEASE_GAP: Final = 8
#: The maximum number of SELECT statements in one UNION. SQLite allows 500.
_UNION_PARTS: Final = 200


def union(cursor: CursorWrapper, parts: Sequence[tuple[str, list[Any]]]) -> list[Any]:
    """Run the SELECT statements in as few round trips as possible, and return all their rows."""
    rows: list[Any] = []
    for start in range(0, len(parts), _UNION_PARTS):
        chunk = parts[start : start + _UNION_PARTS]
        params = [value for _, values in chunk for value in values]
        cursor.execute(" UNION ALL ".join(sql for sql, _ in chunk), params)
        rows += cursor.fetchall()
    return rows


class DeliveryTable(ABC):
    """The table of deliveries in one database. Every method uses the calling thread's connection."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self._statements: dict[str, str] = {}

    def wake(self, ids: Collection[int] | None = None) -> None:  # noqa: B027 - only PostgreSQL can
        """Wake sleeping workers when the current transaction commits, if the database can do that.

        If ``ids`` has the deliveries that have become claimable, only their consumers look for them.
        Otherwise, all workers and webhook senders look everywhere.
        """

    def wake_senders(self) -> None:  # noqa: B027 - only PostgreSQL can
        """Wake sleeping webhook senders, but no workers, when the current transaction commits."""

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

    def heads(self, destination_id: int, keys: Collection[int]) -> set[int]:
        """Return the ids of the pending, the first blocked and all dead deliveries of these ordering keys."""
        rows = Delivery.objects.using(self.database.alias).filter(destination_id=destination_id)
        dead = rows.filter(status=Status.DEAD, ordering_key__in=keys).values_list("id", flat=True)
        with self.database.connection.cursor() as cursor:
            pairs = [(destination_id, key) for key in keys]
            cursor.execute(self._sql(_HEADS), [json.dumps(pairs)])
            return {*(pk for row in cursor.fetchall() for pk in row if pk), *dead}

    def blocked_beside(
        self, destination_id: int, ids: Mapping[int, int], rows: int, *, below: bool = False
    ) -> list[int]:
        """Return the ids of the nearest ``rows`` blocked deliveries above or ``below`` an id.

        ``ids`` has that id for each ordering key.
        """
        order = self._words["last_by" if below else "first_by"]
        sql = self._sql(_BLOCKED_BESIDE, columns="id", side="<" if below else ">", order=order)
        queries = [(sql, [destination_id, key, pk, rows]) for key, pk in ids.items()]
        with self.database.connection.cursor() as cursor:
            return [pk for (pk,) in union(cursor, queries)]

    def _leased_successors(
        self, cursor: CursorWrapper, starts: Mapping[tuple[int, int], int]
    ) -> dict[int, tuple[int, int]]:
        """Return the destination id and ordering key of each leased, blocked delivery after ``starts``, by id.

        ``starts`` has an id for each such pair. No index has the leases, but a claim takes the first blocked
        deliveries, and those that are put before them later have ``may_unblock``. So the backlog is not read.
        """
        order = self._words["first_by"]
        sql = self._sql(_BLOCKED_BESIDE, columns=_LEASE_COLUMNS, side=">", order=order)
        leased: dict[int, tuple[int, int]] = {}
        rows = 2 * LEASE_GAP
        while starts:
            found = union(cursor, [(sql, [*key, pk, rows]) for key, pk in starts.items()])
            read = defaultdict[tuple[int, int], list[int]](list)
            marked: set[int] = set()
            for pk, destination_id, ordering_key, is_leased, may_unblock in sorted(found):
                read[destination_id, ordering_key].append(pk)
                if is_leased:
                    leased[pk] = (destination_id, ordering_key)
                if is_leased or may_unblock:
                    marked.add(pk)
            starts = {
                key: ids[-1]
                for key, ids in read.items()
                if len(ids) == rows and not marked.isdisjoint(ids[-LEASE_GAP:])
            }
            rows *= 2
        return leased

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
        cursor.execute(self._sql(sql, ids=listed), [*params, *after])
        return cursor

    def _lock_from(
        self, cursor: CursorWrapper, sql: str, rows: int, key: Sequence[Any], start: int
    ) -> list[Any]:
        """Run a template that locks up to ``rows`` rows in a range of an index, and return them.

        ``key`` has the parameters that select the range, and ``start`` is where to begin in it, or 0.
        """
        cursor.execute(self._sql(sql, rows=rows), [*key, start])
        return list(cursor.fetchall())

    @contextmanager
    def _transaction(self) -> Iterator[CursorWrapper]:
        with self.database.transaction() as cursor:
            yield cursor

    def timed_transaction(self) -> AbstractContextManager[CursorWrapper]:
        """Return a transaction that the server ends if this process freezes, and that waits briefly for locks."""
        return self._transaction()

    def _sql(self, template: str, **words: object) -> str:
        """Fill in a SQL template for this database. ``words`` adds or replaces placeholders."""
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
            "quotas": quote(Quota._meta.db_table),
            "pauses": quote(Pause._meta.db_table),
            "outbox": self.database.table,
            "on_conflict": on_conflict(self.database.connection, Delivery),
            "new_columns": ", ".join([*NewDelivery._fields[:-1], "offered_at"]),
            "message_columns": ", ".join(f"message.{column}" for column in DELIVERED_COLUMNS),
            "until_not_before": self._seconds_until("not_before"),
            "until_available": self._seconds_until("available_at"),
            "since_unroutable": f"-{self._seconds_until('anchor.unroutable_at')}",
            "was_attempted": "anchor.started_at IS NOT NULL",
            "is_blocked": self._has_status("blocked"),
            "still_blocked": "status = 'blocked'",
            "flagged_from": "destination_id = %s AND id >= %s",
            "failures": "anchor.attempts",
            "flagged_order": "id",
            "lane_order": "queue, niceness, limited_task, available_at",
            "anchor_by": "",
            "first_by": "id",
            "last_by": "id DESC",
            "is_call": f"topic LIKE '{DURABLE_TASKS}.%%'",
            "offer_order": "available_at, id",
            "may_unblock": "may_unblock",
            # Index hints and locking clauses, which not every database has.
            "primary": "",
            "due_index": "",
            "order_index": "",
            "unblock_index": "",
            "offer_index": "",
            "for_update": "",
            "skip_locked": "",
            "no_merge": "",
            **self._dialect(),
        }
        conditions = {
            "first_blocked": self._has_status("blocked"),
            "first_pending": self._has_status("pending"),
            "first_dead": f"{self._has_status('dead')} AND blocks_when_dead",
            "first_leased": f"{words['is_blocked']} AND lease_token IS NOT NULL",
        }
        for name, condition in conditions.items():
            words[name] = _FIRST.format(condition=condition, offset="", **words)
        offset = f" OFFSET {LEASE_GAP}"
        words["far_blocked"] = _FIRST.format(condition=words["is_blocked"], offset=offset, **words)
        return words

    def _has_status(self, status: str) -> str:
        return f"status = '{status}'"

    @abstractmethod
    def _dialect(self) -> dict[str, str]:
        """Return the pieces of SQL in which this database differs."""

    @abstractmethod
    def _seconds_until(self, column: str) -> str:
        """Return the SQL for the seconds from now until the column's time."""
