"""Statements that read a bounded number of rows, however many there are: counts, groups, searches, estimates.

Each takes querysets whose slices are the bounds, so that an index gives their rows.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import QuerySet

from django_outbox.databases import compat
from django_outbox.databases.clock import sql_of_now


class ScalarQuery(NamedTuple):
    """How many rows there are; or the value of the first one."""

    rows: QuerySet[Any, Any]
    where: str = ""
    """A column by which rows count: only where it is true."""
    is_value: bool = False
    """Asked for is the only value of the first row."""


def scalars(connection: BaseDatabaseWrapper, queries: Sequence[ScalarQuery]) -> tuple[Any, ...]:
    """The time, and the result of each query: in one statement, so that all of it is of one moment."""
    now, params = sql_of_now(connection)
    columns, params = [now], [*params]
    for query in queries:
        sql, its_params = compat.sql_of(query.rows)
        if not query.is_value:
            where = f" WHERE {query.where}" if query.where else ""
            sql = f"SELECT count(*) FROM ({sql}) AS counted{where}"
        columns.append(f"({sql})")
        params += its_params
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {', '.join(columns)}", params)
        found: tuple[Any, ...] = cursor.fetchone()
    return found


class Group(NamedTuple):
    """Rows that are equal in some columns."""

    key: tuple[Any, ...]
    number: int
    oldest: Any
    total: int
    """The number of rows in all groups, listed or not."""


# The sum is that of all groups: it is taken before the LIMIT.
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
    """The largest groups. ``oldest`` is the column whose least value each tells."""
    sql, params = compat.sql_of(rows)
    statement = _GROUPED.format(rows=sql, by=", ".join(by), oldest=oldest, most=most)
    with connection.cursor() as cursor:
        cursor.execute(statement, params)
        return [
            Group(tuple(key), number, first, total)
            for *key, number, first, total in cursor.fetchall()
        ]


def search(
    connection: BaseDatabaseWrapper,
    parts: Sequence[QuerySet[Any, Any]],
    wanted: QuerySet[Any, Any],
    head: int,
    *,
    newest_first: bool,
    most: int | None,
) -> list[tuple[Any, ...]]:
    """Id, status, topic, the head of the last error and whether it is in flight, of the wanted messages
    that are in one of the parts.

    What indexes give stands in the place of the table and under its name, so that the conditions of the
    queryset, as Django writes them, are about its rows. As a condition of its own a planner that is wrong
    about it would read the rest of the table; behind a LIMIT it cannot.
    """
    quote = connection.ops.quote_name
    now, now_params = sql_of_now(connection)
    tables, params = list[str](), [*now_params]
    for number, part in enumerate(parts):
        sql, part_params = compat.sql_of(part)
        tables.append(f"SELECT * FROM ({sql}) AS part{number}")
        params += part_params
    condition, its_params = compat.condition_of(wanted)
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT {quote('id')}, {quote('status')}, {quote('topic')},"
            f" SUBSTR({quote('last_error')}, 1, {head:d}),"
            f" CASE WHEN {quote('lease_expires_at')} > {now} THEN 1 ELSE 0 END"
            f" FROM ({' UNION ALL '.join(tables)}) AS {quote(wanted.model._meta.db_table)}"
            f" WHERE {condition} ORDER BY {quote('id')} {'DESC' if newest_first else 'ASC'}"
            f"{'' if most is None else f' LIMIT {most:d}'}",
            [*params, *its_params],
        )
        found: list[tuple[Any, ...]] = cursor.fetchall()
    return found


# About how many rows a query would find, from what the database knows already. No row is read.
#
# Where a table has millions of rows, people are served by a good guess now rather than by an exact
# number in a while.


def estimated_rows(queries: Sequence[QuerySet[Any, Any]]) -> list[int] | None:
    """The planner's estimates, in one statement; None where the database has none (SQLite).

    The queries are all of one database. Estimates are as old as the last ANALYZE.
    """
    if not queries:
        return []
    connection = connections[queries[0].db]
    estimate = _ESTIMATES.get(connection.vendor)
    if estimate is None:
        return None
    # As scalar subqueries: they are planned and never run, so it matters not how many rows they have.
    parts = [compat.sql_of(query) for query in queries]
    text = ", ".join(f"({sql})" for sql, _ in parts)
    return estimate(connection, text, [param for _, params in parts for param in params])


def _by_postgresql(connection: BaseDatabaseWrapper, sql: str, params: list[Any]) -> list[int]:
    # Each subquery becomes an InitPlan of its own, in their order.
    with connection.cursor() as cursor:
        cursor.execute(f"EXPLAIN (FORMAT JSON) SELECT {sql}", params)
        (found,) = cursor.fetchone()
    [explained] = json.loads(found) if isinstance(found, str) else found
    return [round(plan["Plan Rows"]) for plan in explained["Plan"]["Plans"]]


def _by_mysql(connection: BaseDatabaseWrapper, sql: str, params: list[Any]) -> list[int]:
    with connection.cursor() as cursor:
        # MySQL 9 draws a tree unless it is told the format.
        cursor.execute(f"EXPLAIN FORMAT=TRADITIONAL SELECT {sql}", params)
        columns = [column[0] for column in cursor.description]
        found = [dict(zip(columns, row, strict=True)) for row in cursor.fetchall()]
    subqueries = sorted((row for row in found if row["table"] is not None), key=lambda r: r["id"])
    # Not reduced by "filtered": MySQL takes a third for each comparison, whatever the table holds.
    return [int(row["rows"] or 0) for row in subqueries]


_ESTIMATES: dict[str, Callable[[BaseDatabaseWrapper, str, list[Any]], list[int]]] = {
    "postgresql": _by_postgresql,
    "mysql": _by_mysql,
}
