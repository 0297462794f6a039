"""Tell whether a transaction on MySQL or MariaDB may hold shared locks on the rows of a table.

InnoDB takes one on each row that a newly written foreign key refers to. It does not tell a session
which locks it holds, so the statements of each transaction are watched instead.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases import compat, opened
from django_outbox.databases.row_locks import Table

_NAME: Final = r"(`[^`]+`|\w+)"
_WRITE: Final = re.compile(
    rf"\s*(?:/\*.*?\*/\s*)*(INSERT|REPLACE|UPDATE)\s+(?:IGNORE\s+)?(?:INTO\s+)?(?:{_NAME}\.)?{_NAME}",
    re.IGNORECASE | re.DOTALL,
)
_ASSIGNED: Final = re.compile(rf"(?:\bSET\s|,)\s*{_NAME}\s*=", re.IGNORECASE)
_EVERY_COLUMN: Final = "*"
_FOREIGN_KEYS: Final = """
SELECT LOWER(column_name), LOWER(referenced_table_name) FROM information_schema.key_column_usage
WHERE table_schema = COALESCE(%s, DATABASE()) AND table_name = %s AND referenced_table_name IS NOT NULL
"""


class _Column(NamedTuple):
    schema: str
    table: str
    name: str


#: The columns that the open transaction of each connection has written.
_written: Final[WeakKeyDictionary[BaseDatabaseWrapper, set[_Column]]] = WeakKeyDictionary()
_known_keys: Final[dict[tuple[str, str, str], list[tuple[str, str]]]] = {}


def watch_writes(connection: BaseDatabaseWrapper, **kwargs: Any) -> None:
    """Note from now on what the connection's transactions write. This receives ``connection_created``."""
    if connection.vendor != "mysql":
        return
    if connection not in _written:
        for name in ("_commit", "_rollback"):
            compat.wrap_method(connection, name, partial(_end, connection))
    _written[connection] = set()
    opened.wrap(connection, _note)


def _end(connection: BaseDatabaseWrapper, end: Callable[[], None]) -> None:
    end()
    _written[connection].clear()


def _note(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
    __traceback_hide__ = True
    connection = context["connection"]
    if not connection.autocommit and isinstance(sql, str) and (found := _WRITE.match(sql)):
        verb, schema, table = found.groups(default="")
        columns = _ASSIGNED.findall(sql) if verb.upper() == "UPDATE" else [_EVERY_COLUMN]
        _written[connection].update(
            _Column(schema.strip("`"), table.strip("`"), name.strip("`").lower())
            for name in columns
        )
    return execute(sql, params, many, context)


def may_hold_shared_locks(connection: BaseDatabaseWrapper, table: Table) -> bool:
    """Return whether the open transaction has written a foreign key to the table, or locks what it reads."""
    if _note not in compat.execute_wrappers(connection) or compat.locks_what_it_reads(connection):
        return True
    name = table.name.rpartition(".")[2].strip("`").lower()
    return any(
        target == name and column.name in (key, _EVERY_COLUMN)
        for column in _written[connection]
        for key, target in _foreign_keys(connection, column.schema, column.table)
    )


def _foreign_keys(
    connection: BaseDatabaseWrapper, schema: str, table: str
) -> list[tuple[str, str]]:
    """Return the column and the target table of each foreign key, including those that no model has."""
    place = (connection.alias, schema, table)
    if place not in _known_keys:
        # The driver's cursor is not logged, so assertNumQueries() counts the same in every test.
        with connection.cursor() as cursor, connection.wrap_database_errors:
            cursor.cursor.execute(_FOREIGN_KEYS, [schema or None, table])
            _known_keys[place] = list(cursor.cursor.fetchall())
    return _known_keys[place]
