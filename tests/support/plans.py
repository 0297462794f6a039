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
