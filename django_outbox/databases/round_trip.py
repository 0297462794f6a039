"""Send several statements to PostgreSQL in one round trip, and prepare them once per session.

A claim consists of a lock, some settings and a statement that takes longer to plan than to run on a
few rows. Sending them together as prepared statements makes the claim faster. psycopg's own
pipeline mode is slightly slower, bypasses Django's cursors and is not available in psycopg2.

One message of the simple query protocol may contain several statements. Outside a transaction
block, the server runs them as one transaction and commits it (see "Multiple Statements in a Simple
Query" in PostgreSQL's manual).

A relay that freezes during its claim therefore holds no lock that would block other relays.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b
from itertools import count
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from django_outbox.conf import outbox_settings
from django_outbox.databases import compat
from django_outbox.databases.connecting import leads_to_server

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
    if is_psycopg3:  # psycopg2 keeps only the last result.
        next_result = cursor.nextset
        while next_result():
            pass
    rows: list[tuple[Any, ...]] = cursor.fetchall()
    return rows


@contextmanager
def sending_first(connection: BaseDatabaseWrapper, commands: Sequence[str]) -> Iterator[None]:
    """Run the commands before the block's first statement, in the same round trip.

    If that fails, the block's later statements raise the same error. The block may have caught it, and
    the server would only say that the transaction is aborted.
    """
    is_sent = False
    failure: Exception | None = None

    def prepend(execute: Any, sql: str, params: Any, many: bool, context: dict[str, Any]) -> Any:
        __traceback_hide__ = True
        nonlocal is_sent, failure
        if failure is not None:
            raise failure
        if is_sent:
            return execute(sql, params, many, context)
        is_sent = True
        cursor = context["cursor"]
        is_psycopg3 = compat.uses_psycopg3()
        if is_psycopg3:
            compat.bind_on_client(cursor)
        try:
            result = execute("; ".join([*commands, sql]), params, many, context)
        except Exception as error:
            failure = error
            raise
        if is_psycopg3:
            next_result = cursor.nextset
            for _ in commands:
                next_result()
        return result

    try:
        with connection.execute_wrapper(prepend):
            yield
    finally:
        failure = None  # Its traceback refers to this variable, and would keep the call in memory.


class PreparedStatements:
    """Runs statements as prepared statements, and remembers which each connection has.

    Nothing is prepared behind a connection pooler, which could send the next statement to a session
    in which it is not prepared, and would leave prepared statements in sessions that other clients
    use. ``WAKEUP = "poll"`` is taken as a sign of a pooler.
    """

    def __init__(self) -> None:
        self._sessions: WeakKeyDictionary[Any, _Session] = WeakKeyDictionary()

    def run(
        self,
        cursor: CursorWrapper,
        statements: Sequence[str],
        params: Sequence[Any],
        before: Sequence[str] = (),
    ) -> list[tuple[Any, ...]]:
        """Do the same as ``run_together()``, with PREPARE and EXECUTE if that is possible.

        The commands in ``before`` run first, and are not prepared.
        """
        session = None if outbox_settings().wakeup == "poll" else self._session(cursor.db)
        if session is None or session.is_given_up:
            return run_together(cursor, [*before, *statements], params)
        if session.new:  # The last commands failed, so it is unknown which were prepared.
            session.failures += 1
            session.new.clear()
        commands = [command for sql in statements for command in session.commands(sql)]
        rows = run_together(cursor, [*before, *commands], params)
        session.known |= session.new
        session.new.clear()
        return rows

    def give_up(self, connection: BaseDatabaseWrapper) -> bool:
        """Stop preparing statements on this connection, and return whether it has been doing so."""
        session = self._sessions.setdefault(connection.connection, _Session())
        was_preparing = not session.is_given_up
        session.is_given_up = True
        return was_preparing

    def _session(self, connection: BaseDatabaseWrapper) -> _Session:
        session = self._sessions.get(connection.connection)
        if session is None:
            session = _Session(is_given_up=not leads_to_server(connection))
            self._sessions[connection.connection] = session
        return session


@dataclass(slots=True)
class _Session:
    known: set[str] = field(default_factory=set)
    new: set[str] = field(default_factory=set)
    failures: int = 0
    is_given_up: bool = False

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
