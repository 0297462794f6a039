"""What differs between databases for the encryption app.

No other module of this app looks at a connection's vendor. None of these functions connects, unless
its docstring says so.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from traceback import walk_tb
from typing import Any, Final

from django.db import DatabaseError, OperationalError, transaction
from django.db.utils import DatabaseErrorWrapper

_IS_REPLICA: Final = {
    "postgresql": "SELECT pg_is_in_recovery()",
    "mysql": "SELECT @@GLOBAL.read_only",
}
#: The errors of a statement that ran out of time on MySQL and MariaDB.
_TIMED_OUT: Final = (1205, 1969, 3024)
_TEXT_AFTER: Final = {
    "postgresql": "SUBSTR({value}, STRPOS({value}, '{prefix}') + {skip}, {length})",
    "sqlite": "SUBSTR({value}, INSTR({value}, '{prefix}') + {skip}, {length})",
    # ASCII text can be compared with text of any collation.
    "mysql": "CONVERT(SUBSTR({value}, INSTR({value}, '{prefix}') + {skip}, {length}) USING ascii)",
}
_OTHER_SESSIONS: Final = {
    "postgresql": "SELECT 1 FROM pg_stat_activity WHERE datname = current_database()"
    " AND usename = session_user AND pid <> pg_backend_pid() AND backend_type = 'client backend'",
    "mysql": "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE()"
    " AND user = SUBSTRING_INDEX(USER(), '@', 1) AND id <> CONNECTION_ID()",
}


def ignores_case(connection: Any) -> bool:
    """Return whether the default collation treats "ali", "ALI" and "ali " as equal."""
    return bool(connection.vendor == "mysql")


def misses_moved_entries(connection: Any) -> bool:
    """Return whether a statement that waits for a row loses it if its entry in the scanned index moves."""
    return bool(connection.vendor == "mysql")


def fresh_read_clause(connection: Any) -> str:
    """Return the clause that a ``SELECT`` needs to see a row that made an ``INSERT`` do nothing.

    Return an empty string if it needs none. On MySQL, a REPEATABLE READ snapshot would not show
    the row, and an exclusive lock would deadlock with other processes that do the same.
    """
    return "LOCK IN SHARE MODE" if connection.vendor == "mysql" else ""


def counts_skipped_rows(connection: Any) -> bool:
    """Return whether the ``rowcount`` of an ``INSERT`` includes the rows that were stored already."""
    return bool(connection.vendor == "mysql")


def insert_statement(
    connection: Any, table: str, rows: Sequence[Mapping[str, str | int]]
) -> tuple[str, list[Any]]:
    """Return the SQL and the parameters that insert the rows in order. All name the same columns."""
    table = connection.ops.quote_name(table)
    columns = ", ".join(map(connection.ops.quote_name, rows[0]))
    if connection.vendor == "postgresql":
        # psycopg would convert each value in Python, even in an array.
        source = f"SELECT {columns} FROM json_populate_recordset(NULL::{table}, %s)"
        params: list[Any] = [json.dumps(rows, ensure_ascii=False)]
    else:
        marks = ", ".join(["%s"] * len(rows[0]))
        source = "VALUES " + ", ".join([f"({marks})"] * len(rows))
        params = [row[column] for row in rows for column in rows[0]]
    return f"INSERT INTO {table} ({columns}) {source}", params


def share_lock_clause(connection: Any) -> str:
    """Return the clause that keeps others from changing the selected rows, or "" if there is none."""
    return {"postgresql": "FOR SHARE", "mysql": "LOCK IN SHARE MODE"}.get(connection.vendor, "")


def try_to_lock(connection: Any, table: str, pk: str) -> bool:
    """Lock a row until the transaction ends, or return False after a quarter of a second. This connects.

    On MySQL, everybody who asks for a shared lock on the row queues behind a statement that waits.
    """
    if not share_lock_clause(connection):
        return True
    row = f"id FROM {table} WHERE id = %s FOR UPDATE"
    try:
        with transaction.atomic(connection.alias), connection.cursor() as cursor:
            if connection.vendor == "postgresql":
                cursor.execute("SET LOCAL lock_timeout = 250")
                cursor.execute(f"SELECT {row}", [pk])
                cursor.execute("SET LOCAL lock_timeout = DEFAULT")
            elif connection.mysql_is_mariadb:
                cursor.execute(f"SET STATEMENT max_statement_time = 0.25 FOR SELECT {row}", [pk])
            else:
                cursor.execute(f"SELECT /*+ MAX_EXECUTION_TIME(250) */ {row}", [pk])
    except OperationalError as error:
        cause = error.__cause__
        state = getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)
        if state == "55P03" or (error.args and error.args[0] in _TIMED_OUT):
            return False
        raise
    return True


def without_like_index(connection: Any, db_type: str) -> str:
    """Spell a ``varchar`` type so that Django adds no second index for LIKE queries on PostgreSQL."""
    is_added = connection.vendor == "postgresql"
    return db_type.replace("varchar", "character varying", 1) if is_added else db_type


def concat(connection: Any, first: str, second: str) -> str:
    """Return the SQL that joins two texts. Its result is NULL if either of them is NULL."""
    return (
        f"CONCAT({first}, {second})" if connection.vendor == "mysql" else f"({first} || {second})"
    )


def can_cut_text(connection: Any) -> bool:
    """Return whether ``text_after()`` supports the database."""
    return connection.vendor in _TEXT_AFTER


def text_after(connection: Any, value: str, prefix: str, length: int) -> str:
    """Return the SQL for the ``length`` characters after ``prefix``. It contains ``value`` twice."""
    sql = _TEXT_AFTER[connection.vendor]
    return sql.format(value=value, prefix=prefix, skip=len(prefix), length=length)


def lock_before_altering(connection: Any, table: str) -> None:
    """Take the lock of ``ALTER TABLE`` now, so that no value is written after it was inspected.

    Only PostgreSQL needs this, because it cuts off a long value without an error. This may connect.
    """
    if connection.vendor == "postgresql" and connection.in_atomic_block:
        with connection.cursor() as cursor:
            cursor.execute(f"LOCK TABLE {connection.ops.quote_name(table)}")


def server_is_replica(connection: Any) -> bool:
    """Ask the server whether it is in recovery (PostgreSQL) or globally read-only (MySQL)."""
    if connection.vendor not in _IS_REPLICA:
        return False
    with connection.cursor() as cursor:
        cursor.execute(_IS_REPLICA[connection.vendor])
        # From version 12 on, MariaDB returns "OFF" or "ON" instead of a number.
        return cursor.fetchone()[0] not in (0, "OFF")


def has_other_sessions(connection: Any) -> bool:
    """Ask the server whether the same user has another session in this database."""
    if connection.vendor not in _OTHER_SESSIONS:
        return False
    with connection.cursor() as cursor:
        cursor.execute(_OTHER_SESSIONS[connection.vendor])
        return cursor.fetchone() is not None


def address_of(connection: Any) -> str:
    """Return a text that says where the database is. On PostgreSQL, this asks the server."""
    settings = connection.settings_dict
    name, options = str(settings["NAME"]), settings["OPTIONS"]
    if connection.vendor == "sqlite":
        return name if connection.is_in_memory_db() else str(Path(name).resolve())
    # These options can choose the server in place of HOST.
    keys = ("service", "host", "hostaddr", "unix_socket", "read_default_file")
    host = settings["HOST"] or next((options[key] for key in keys if options.get(key)), "")
    port = settings["PORT"] or options.get("port")
    address = f"{host}:{port}/{name}" if port else f"{host}/{name}"
    if connection.vendor == "postgresql":
        # Behind a local proxy or in containers, different servers have the same host name.
        # Some services that imitate or host PostgreSQL do not offer this function.
        with (
            suppress(DatabaseError),
            transaction.atomic(connection.alias),
            connection.cursor() as cursor,
        ):
            cursor.execute("SELECT system_identifier FROM pg_catalog.pg_control_system()")
            address += f" (cluster {cursor.fetchone()[0]})"
    return address


def alias_of(error: Exception) -> str | None:
    """Return the alias of the database that raised this error, or None if that is unknown."""
    # Django's errors do not name their connection, but the object that raises them has it.
    for frame, _ in walk_tb(error.__traceback__):
        if isinstance(raiser := frame.f_locals.get("self"), DatabaseErrorWrapper):
            return str(raiser.wrapper.alias)  # type: ignore[attr-defined]
    return None
