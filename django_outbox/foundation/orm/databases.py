"""What differs between databases for transactions, inserts and the list of tables."""

from typing import Any


def uses_sql(connection: Any) -> bool:
    """Return whether the database has tables and SQL. MongoDB does not."""
    return bool(connection.vendor != "mongodb")


def has_pg_catalog(connection: Any) -> bool:
    """Return whether the database has PostgreSQL's catalogue, with schemas and row-level security."""
    return bool(connection.vendor == "postgresql")


def uses_mysql_syntax(connection: Any) -> bool:
    """Return whether backslashes escape in strings, and an ``UPDATE`` has ``JOIN`` instead of ``FROM``."""
    return bool(connection.vendor == "mysql")


def begin(connection: Any) -> None:
    """Open the transaction that a project expects after ``set_autocommit(False)``. This may connect.

    SQLite's driver opens it only before the first write. A savepoint that came earlier would be a
    transaction of its own, and releasing it would commit.
    """
    if connection.vendor == "sqlite":
        with connection.cursor() as cursor:
            if not connection.connection.in_transaction:
                cursor.execute("BEGIN")


def column_names(connection: Any, cursor: Any, table: str) -> set[str]:
    """Return the names of the columns of a table that exists."""
    if connection.vendor == "sqlite":
        # Django would also parse the table's SQL in Python, which slows down every test run.
        cursor.execute("SELECT name FROM pragma_table_info(%s)", [table])
        return {name for (name,) in cursor.fetchall()}
    description = connection.introspection.get_table_description(cursor, table)
    return {column.name for column in description}
