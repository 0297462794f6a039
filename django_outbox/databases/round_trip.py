"""Several commands in one round trip to PostgreSQL, which plans them once for as long as a session lasts.

A claim is a lock, some settings and a statement that takes longer to plan than to run on a few rows. Sent
together and prepared, it takes 1.6 ms in place of 2.7. psycopg's own prepared statements in a pipeline take
1.8, pass Django's cursors by, and are not there with psycopg2.

A message of the simple query protocol may hold several commands; outside of a transaction block they are one
transaction, which the server commits by itself (PostgreSQL's manual, "Multiple Statements in a Simple
Query").
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

from django.db.backends.utils import CursorWrapper

from django_outbox.databases import compat


def run_together(
    cursor: CursorWrapper, commands: Sequence[str], params: Sequence[Any]
) -> list[tuple[Any, ...]]:
    """Run the commands one after the other; the rows of the last one. ``params`` are those of all."""
    is_psycopg3 = compat.uses_psycopg3()
    if is_psycopg3:
        # The server binds parameters only for a single command.
        compat.bind_on_client(cursor)
    cursor.execute("; ".join(commands), params)
    while is_psycopg3 and cursor.nextset():  # psycopg2 has the last result only
        pass
    rows: list[tuple[Any, ...]] = cursor.fetchall()
    return rows


class PreparedStatements:
    """Which statements the sessions behind the driver's connections know.

    Only for connections that lead straight to the server: a pooler would hand the next statement to a
    session that does not know it, and leave the name in one that belongs to somebody else by then.
    """

    def __init__(self) -> None:
        self._sessions: WeakKeyDictionary[Any, _Session] = WeakKeyDictionary()

    def is_new(self, connection: Any) -> bool:
        """Whether nothing was asked for this connection yet."""
        return connection not in self._sessions

    def commands(self, connection: Any, statements: Sequence[str]) -> list[str]:
        """What to send in place of the statements. Their parameters stay the same, in the same order.

        Call ``mark_prepared`` when all of it has succeeded.
        """
        session = self._sessions.setdefault(connection, _Session())
        if session.is_given_up:
            return list(statements)
        if session.new:  # it failed, and nobody knows how far it had come
            session.failures += 1
            session.new.clear()
        return [command for sql in statements for command in session.commands(sql)]

    def mark_prepared(self, connection: Any) -> None:
        """The last commands have succeeded: the session has their prepared statements."""
        session = self._sessions[connection]
        session.known |= session.new
        session.new.clear()

    def give_up(self, connection: Any) -> bool:
        """Send statements as they are from now on. False: that was so already."""
        session = self._sessions.setdefault(connection, _Session())
        was_preparing, session.is_given_up = not session.is_given_up, True
        return was_preparing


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
    """The statement's name, and the commands that make it known and run it.

    One name is one text, whichever process gave it to a session.
    """
    name = f"django_outbox_{blake2b(sql.encode(), digest_size=8).hexdigest()}_{failures}"
    first, *rest = sql.split("%s")
    numbered = first + "".join(f"${number}{text}" for number, text in zip(count(1), rest))
    arguments = f" ({', '.join(['%s'] * len(rest))})" if rest else ""
    return name, f"PREPARE {name} AS {numbered}", f"EXECUTE {name}{arguments}"
