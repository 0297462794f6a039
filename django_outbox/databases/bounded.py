"""Counts, groupings, searches and estimates that read a limited number of rows.

The functions take sliced querysets that the database can evaluate with an index. The slice limits
how many rows are read, however large the table is.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Q, QuerySet, Subquery
from django.db.models.lookups import IsNull

from django_outbox.databases import compat
from django_outbox.databases.clock import sql_of_now


class ScalarQuery(NamedTuple):
    """A query with a single result: either a number of rows, or the value in the first row."""

    rows: QuerySet[Any, Any]
    where: str = ""
    """The name of a boolean column. If it is set, only rows in which it is true are counted."""
    is_value: bool = False
    """If True, the result is the single value of the first row instead of a count."""


def scalars(connection: BaseDatabaseWrapper, queries: Sequence[ScalarQuery]) -> tuple[Any, ...]:
    """Return the database's current time, followed by the result of each query.

    All queries run in one statement, so their results are consistent with each other.
    """
    with connection.cursor() as cursor:
        cursor.execute(*scalars_sql(connection, queries))
        found: tuple[Any, ...] = cursor.fetchone()
    return found


def scalars_sql(
    connection: BaseDatabaseWrapper, queries: Sequence[ScalarQuery]
) -> tuple[str, list[Any]]:
    """Return one SELECT of the current time and of each query's result, and its parameters."""
    now, params = sql_of_now(connection)
    columns = [now]
    params = [*params]
    for query in queries:
        sql, its_params = compat.sql_of(query.rows)
        if not query.is_value:
            where = f" WHERE {query.where}" if query.where else ""
            sql = f"SELECT count(*) FROM ({sql}) AS counted{where}"
        columns.append(f"({sql})")
        params += its_params
    return f"SELECT {', '.join(columns)}", params


def id_lists(
    queries: Sequence[QuerySet[Any, Any]],
    limit: int,
    read: Callable[[str, list[Any]], Iterable[tuple[Any, ...]]],
) -> list[list[Any]]:
    """Return the first ``limit`` values of each query, which selects one column. ``read`` runs the statement."""
    selects: list[str] = []
    params: list[Any] = []
    for number, rows in enumerate(queries):
        if rows.query.is_empty():  # A subclass of the admin may hide all messages.
            continue
        sql, its_params = compat.sql_of(rows[:limit])
        selects.append(f"SELECT {number}, part.* FROM ({sql}) AS part")
        params += its_params
    found: list[list[Any]] = [[] for _ in queries]
    if selects:
        for number, pk in read(" UNION ALL ".join(selects), params):
            found[number].append(pk)
    return found


class Group(NamedTuple):
    """A summary of the rows that have the same values in the grouping columns."""

    key: tuple[Any, ...]
    number: int
    oldest: Any
    total: int
    """The number of rows in all groups, including the groups that were not returned."""


# The sum covers all groups, because it is computed before the LIMIT applies.
_GROUPED = """
SELECT {by}, count(*), min({oldest}), sum(count(*)) OVER () FROM ({rows}) AS grouped
GROUP BY {by} ORDER BY count(*) DESC, {by} LIMIT {most}
"""


def grouped(
    connection: BaseDatabaseWrapper,
    rows: QuerySet[Any, Any],
    by: Sequence[str],
    oldest: str,
    most: int,
) -> list[Group]:
    """Group the rows by the columns in ``by``, and return the ``most`` largest groups.

    Each group includes its minimum value of the column ``oldest``.
    """
    sql, params = compat.sql_of(rows)
    statement = _GROUPED.format(rows=sql, by=", ".join(by), oldest=oldest, most=most)
    with connection.cursor() as cursor:
        cursor.execute(statement, params)
        return [
            Group(tuple(key), number, first, total)
            for *key, number, first, total in cursor.fetchall()
        ]


# The aggregates are not window functions, because MariaDB reads the whole window again for each row.
_FIRST_OF_GROUPS = """
SELECT {by}, min({oldest}), min(CASE WHEN place = 1 THEN id END), {aggregates} FROM (
    SELECT grouped.*, row_number() OVER (PARTITION BY {by} ORDER BY {oldest}, id) AS place
    FROM ({rows}) AS grouped
) AS ranked GROUP BY {by}
"""
_WHOLE_GROUPS = """
UNION ALL SELECT {by}, min({oldest}), min(id), {aggregates} FROM ({rows}) AS whole GROUP BY {by}
"""
#: The maximum number of SELECT statements in one UNION. SQLite allows 500.
_UNION_PARTS = 400


def oldest_of_groups(
    connection: BaseDatabaseWrapper,
    parts: Sequence[QuerySet[Any, Any]],
    by: Sequence[str],
    oldest: str,
    aggregates: Sequence[str],
    large: Sequence[QuerySet[Any, Any]] = (),
) -> list[tuple[Any, ...]]:
    """Group the rows of several querysets together by the columns in ``by``, in one statement.

    Return a tuple for each group: its values of those columns, its minimum of the column ``oldest``,
    the id of the row with that minimum, and the results of the SQL ``aggregates``. The querysets
    must select the same columns, including ``id``.

    The querysets in ``large`` have too many rows to sort. Each is grouped by itself, and its groups
    get their lowest id.
    """

    def union(selects: Sequence[str]) -> str:
        return " UNION ALL ".join(f"SELECT * FROM ({sql}) AS part" for sql in selects)

    compiled = [compat.sql_of(part) for part in parts]
    selects = [sql for sql, _ in compiled]
    starts = range(0, len(selects), _UNION_PARTS)
    rows = union([union(selects[start : start + _UNION_PARTS]) for start in starts])
    words = {"by": ", ".join(by), "oldest": oldest, "aggregates": ", ".join(aggregates)}
    whole = [compat.sql_of(part) for part in large]
    statement = _FIRST_OF_GROUPS.format(rows=rows, **words)
    statement += "".join(_WHOLE_GROUPS.format(rows=sql, **words) for sql, _ in whole)
    with connection.cursor() as cursor:
        cursor.execute(statement, [each for _, params in (*compiled, *whole) for each in params])
        return list(cursor.fetchall())


_ALL_ROWS = 2**31 - 1


def search(
    connection: BaseDatabaseWrapper,
    parts: Sequence[QuerySet[Any, Any]],
    wanted: QuerySet[Any, Any],
    head: int,
    *,
    newest_first: bool,
    limit: int | None,
    sorts_first: bool,
) -> list[tuple[Any, ...]]:
    """Search only the messages in the sliced querysets ``parts`` for those that match ``wanted``.

    Return up to ``limit`` tuples (all if ``limit`` is None), ordered by id. Each has the id, the
    status, the topic, the first ``head`` characters of the last error, and whether the message is
    in flight.

    The union of the parts is given the table's name as an alias, so the conditions that Django
    generates for ``wanted`` apply to it. Because each part has a LIMIT, a bad query plan cannot
    scan the rest of the table.
    """
    quote = connection.ops.quote_name
    now, now_params = sql_of_now(connection)
    tables: list[str] = []
    params = [*now_params]
    for number, part in enumerate(parts):
        sql, part_params = compat.sql_of(part)
        tables.append(f"SELECT * FROM ({sql}) AS part{number}")
        params += part_params
    rows = " UNION ALL ".join(tables)
    order = f"ORDER BY {quote('id')} {'DESC' if newest_first else 'ASC'}"
    if sorts_first:
        # The LIMIT keeps the database from moving the condition before the sort.
        rows = f"SELECT * FROM ({rows}) AS parts {order} LIMIT {_ALL_ROWS}"
    condition, its_params = compat.condition_of(wanted)
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT {quote('id')}, {quote('status')}, {quote('topic')},"
            f" SUBSTR({quote('last_error')}, 1, {head:d}),"
            f" CASE WHEN {quote('lease_expires_at')} > {now} THEN 1 ELSE 0 END"
            f" FROM ({rows}) AS {quote(wanted.model._meta.db_table)}"
            f" WHERE {condition} {order}"
            f"{'' if limit is None else f' LIMIT {limit:d}'}",
            [*params, *its_params],
        )
        found: list[tuple[Any, ...]] = cursor.fetchall()
    return found


# Row estimates from the database's statistics, which read no rows. For a table with millions of
# rows, a quick estimate is more useful than a slow exact count.


def estimated_rows(queries: Sequence[QuerySet[Any, Any]]) -> list[int] | None:
    """Return the query planner's estimate of the number of rows for each query.

    Return None if the database gives no estimates, like SQLite. All queries must use the same
    database. The estimates date from the last ANALYZE.
    """
    if not queries:
        return []
    connection = connections[queries[0].db]
    estimate = _ESTIMATES.get(connection.vendor)
    if estimate is None:
        return None
    # The queries become scalar subqueries. They are planned but never run, so it does not matter
    # that they would return several rows.
    parts = [compat.sql_of(query) for query in queries]
    text = ", ".join(f"({sql})" for sql, _ in parts)
    return estimate(connection, text, [param for _, params in parts for param in params])


def _by_postgresql(connection: BaseDatabaseWrapper, sql: str, params: list[Any]) -> list[int]:
    # Each subquery becomes a separate InitPlan, in the order of the subqueries.
    with connection.cursor() as cursor:
        cursor.execute(f"EXPLAIN (FORMAT JSON) SELECT {sql}", params)
        (found,) = cursor.fetchone()
    [explained] = json.loads(found) if isinstance(found, str) else found
    return [round(plan["Plan Rows"]) for plan in explained["Plan"]["Plans"]]


def _by_mysql(connection: BaseDatabaseWrapper, sql: str, params: list[Any]) -> list[int]:
    with connection.cursor() as cursor:
        # MySQL 9 uses the tree format by default.
        cursor.execute(f"EXPLAIN FORMAT=TRADITIONAL SELECT {sql}", params)
        columns = [column[0] for column in cursor.description]
        found = [dict(zip(columns, row, strict=True)) for row in cursor.fetchall()]
    subqueries = sorted((row for row in found if row["table"] is not None), key=lambda r: r["id"])
    # Ignore the column "filtered", because MySQL assumes that each comparison matches a third of
    # the rows, whatever the table contains.
    return [int(row["rows"] or 0) for row in subqueries]


_ESTIMATES: dict[str, Callable[[BaseDatabaseWrapper, str, list[Any]], list[int]]] = {
    "postgresql": _by_postgresql,
    "mysql": _by_mysql,
}


def has_none(related: QuerySet[Any]) -> Q:
    """Return a filter like ``~Exists(related)``, for which each row is looked up in an index.

    PostgreSQL turns NOT EXISTS into a join, and may then read all of the other table for each chunk.
    """
    return Q(IsNull(Subquery(related.order_by().values("pk")[:1]), True))
