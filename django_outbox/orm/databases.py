"""What differs between databases for transactions and inserts."""

from typing import Any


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
