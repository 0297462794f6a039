"""Send several statements to PostgreSQL in one round trip, and prepare them once per session.

A claim consists of a lock, some settings and a statement that takes longer to plan than to run on a
few rows. Sending them together as prepared statements makes the claim faster. psycopg's own
pipeline mode is slightly slower, bypasses Django's cursors and is not available in psycopg2.

One message of the simple query protocol may contain several statements. Outside a transaction
block, the server runs them as one transaction and commits it (see "Multiple Statements in a Simple
Query" in PostgreSQL's manual).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import count
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.db.backends.utils import CursorWrapper

from django_outbox.databases import compat

_CHANGE: Final = re.compile(r'(?:INSERT INTO|UPDATE|DELETE FROM) "\w+"')


def run_together(
    cursor: CursorWrapper, commands: Sequence[str], params: Sequence[Any]
) -> list[tuple[Any, ...]]:
    """Run the statements in one round trip, and return the rows of the last statement.

    ``params`` contains the parameters of all statements, in order.
    """
    is_psycopg3 = compat.uses_psycopg3()
    if is_psycopg3:
        # The server binds parameters only for a single command.
        compat.bind_on_client(cursor)
    cursor.execute("; ".join(commands), params)
    while is_psycopg3 and cursor.nextset():  # psycopg2 keeps only the last result.
        pass
    rows: list[tuple[Any, ...]] = cursor.fetchall()
    return rows


class PreparedStatements:
    """A record of the statements that have been prepared on each database connection.

    Use this only for direct connections to the server. A connection pooler could send the next
    statement to a session in which it is not prepared, and would leave prepared statements in
    sessions that other clients use.
    """

    def __init__(self) -> None:
        self._sessions: WeakKeyDictionary[Any, _Session] = WeakKeyDictionary()

    def is_new(self, connection: Any) -> bool:
        """Return whether this object has no record of the connection yet."""
        return connection not in self._sessions

    def commands(self, connection: Any, statements: Sequence[str]) -> list[str]:
        """Return the PREPARE and EXECUTE commands to send instead of the statements.

        The commands take the same parameters in the same order. Call ``mark_prepared()`` after all
        of them have succeeded. After ``give_up()`` for this connection, the statements are returned
        unchanged.
        """
        session = self._session(connection)
        if session.is_given_up:
            return list(statements)
        if session.new:  # The last commands failed, so it is unknown which were prepared.
            session.failures += 1
            session.new.clear()
        return [command for sql in statements for command in session.commands(sql)]

    def mark_prepared(self, connection: Any) -> None:
        """Record that the statements of the last ``commands()`` call are now prepared."""
        session = self._sessions[connection]
        session.known |= session.new
        session.new.clear()

    def give_up(self, connection: Any) -> bool:
        """Stop preparing statements on this connection.

        Return False if preparing had already been stopped, and True otherwise.
        """
        session = self._session(connection)
        was_preparing, session.is_given_up = not session.is_given_up, True
        return was_preparing

    def _session(self, connection: Any) -> _Session:
        return self._sessions.get(connection) or self._sessions.setdefault(connection, _Session())


class _Session:
    def __init__(self) -> None:
        self.known: set[str] = set()
        self.new: set[str] = set()
        self.failures = 0
        self.is_given_up = False

    def commands(self, sql: str) -> list[str]:
        name, prepare, execute = _as_commands(sql, self.failures)
        if name in self.known:
            return [execute]
        self.new.add(name)
        return [prepare, execute]


@lru_cache(maxsize=256)
def _as_commands(sql: str, failures: int) -> tuple[str, str, str]:
    """Return the name of the prepared statement, its PREPARE command and its EXECUTE command.

    The name contains a hash of the SQL, so different statements get different names. It ends with
    ``failures``, the number of times that commands have failed while preparing statements on this
    connection. A failure therefore leads to new names, which cannot clash with a statement that
    the failed commands may have prepared.
    """
    name = f"django_outbox_{blake2b(sql.encode(), digest_size=8).hexdigest()}_{failures}"
    first, *rest = sql.split("%s")
    numbered = first + "".join(f"${number}{text}" for number, text in zip(count(1), rest))
    arguments = f" ({', '.join(['%s'] * len(rest))})" if rest else ""
    # Query caches such as django-cachalot find out from a statement's text which tables it changes.
    changes = ", ".join(dict.fromkeys(_CHANGE.findall(sql)))
    comment = f" /* {changes} */" if changes else ""
    return name, f"PREPARE {name} AS {numbered}", f"EXECUTE {name}{arguments}{comment}"
