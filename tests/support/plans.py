"""The statements that run while a block lasts: their number and their plans."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from django.db import connection, connections
from django.test.utils import CaptureQueriesContext


def explain(connection: Any) -> str:
    """What asks this database for a plan of one line a table."""
    if connection.vendor == "mysql" and not connection.mysql_is_mariadb:
        return "EXPLAIN FORMAT=TRADITIONAL "  # else MySQL 9 draws a tree
    return "EXPLAIN QUERY PLAN " if connection.vendor == "sqlite" else "EXPLAIN "


@dataclass(frozen=True)
class Explained:
    """One statement as it ran, and how the database runs it."""

    sql: str
    plan: str


@contextmanager
def explained(alias: str = "default") -> Iterator[list[Explained]]:
    """Every statement, in its order; those that ask for a plan themselves are their own plan."""
    connection = connections[alias]
    found: list[Explained] = []

    def run_explained(
        execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any
    ) -> Any:
        plan = ""
        settings, separator, last = sql.partition("; ")
        if separator and settings.startswith("SELECT set_config") and "; " not in last:
            execute(f"{settings}; EXPLAIN {last}", params, many, context)
            if type(connection.connection).__module__.partition(".")[0] == "psycopg":
                context["cursor"].nextset()
            plan = "\n".join(line for (line,) in context["cursor"].fetchall())
        elif sql.lstrip().upper().startswith(("SELECT", "WITH")):
            execute(explain(connection) + sql, params, many, context)
            plan = "\n".join(" ".join(map(str, row)) for row in context["cursor"].fetchall())
        found.append(Explained(sql, plan))
        return execute(sql, params, many, context)

    with connection.execute_wrapper(run_explained):
        yield found


def queries(function):
    """Call the function, and return its result and the number of its statements."""
    with CaptureQueriesContext(connection) as captured:
        result = function()
    statements = [
        each["sql"] for each in captured if not each["sql"].startswith(("BEGIN", "COMMIT"))
    ]
    return result, len(statements)


def plan_nodes(node):
    yield node
    for child in node.get("Plans", ()):
        yield from plan_nodes(child)


@contextmanager
def measuring_work():
    """Count the rows that the server reads, or the steps of SQLite's virtual machine.

    On PostgreSQL, the statements return no rows.
    """
    work = [0]

    def step():
        work[0] += 100

    def explain(execute, sql, params, many, context):
        before, _, last = sql.rpartition("; ")
        cursor = context["cursor"]
        execute(f"{before}; EXPLAIN (ANALYZE, FORMAT JSON) {last}", params, many, context)
        while cursor.nextset():
            pass
        for node in plan_nodes(cursor.fetchone()[0][0]["Plan"]):
            if "Relation Name" in node:
                rows = node["Actual Rows"] + node.get("Rows Removed by Filter", 0)
                work[0] += rows * node["Actual Loops"]
        return execute("SELECT 1 WHERE FALSE", (), many, context)

    if connection.vendor == "postgresql":
        with connection.execute_wrapper(explain):
            yield work
        return
    if connection.vendor == "mysql":
        before = _handler_reads()
        yield work
        work[0] = _handler_reads() - before
        return
    connection.connection.set_progress_handler(step, 100)
    try:
        yield work
    finally:
        connection.connection.set_progress_handler(None, 0)


def _handler_reads():
    with connection.cursor() as cursor:
        cursor.execute("SHOW SESSION STATUS LIKE 'Handler_read%'")
        return sum(int(value) for _, value in cursor.fetchall())
