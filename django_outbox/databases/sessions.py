"""Identify a connection's session on the server, ask what that session is doing, and stop it.

The functions take a connection of the driver, because they run while Django is still setting up a
connection, or on a connection that Django does not manage.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from math import inf
from time import monotonic
from typing import Any, ClassVar, Final, Protocol

#: Values that tell a session from all others, including those of another server. It is None if the
#: session is unknown, as it is behind a pooler, where each transaction may use a different one.
type Session = tuple[Any, ...] | None

#: On PostgreSQL, an expression that identifies the current transaction. A tuple of only its value is
#: a ``Session`` that no longer exists once the transaction has ended.
TRANSACTION: Final = "concat_ws(' ', pg_backend_pid(), extract(epoch FROM now()))"


class Sessions(Protocol):
    """Access to the sessions of one kind of database server."""

    def identify(self, driver: Any) -> Session:
        """Return the session of this connection, which must be in autocommit mode."""

    def is_between_transactions(self, driver: Any) -> bool:
        """Return False if the connection is certainly in a transaction."""

    def is_working(
        self, driver: Any, session: Session, since: float = -inf, is_stalled: bool = False
    ) -> bool:
        """Return whether ``session`` runs a statement, or has finished one within the last second.

        For an unknown session, return whether any statement has been running for a second or more,
        and began after the monotonic time ``since``. If the client ``is_stalled``, which means that
        it receives nothing, a session that waits to send its result does not count.
        """

    def is_locked_out(self, driver: Any, session: tuple[Any, ...]) -> bool:
        """Return whether ``session`` waits for a lock. MySQL does not tell for a row's lock."""

    def end(self, driver: Any, session: tuple[Any, ...]) -> None:
        """End ``session`` if it still exists, which releases its locks."""

    def cancel(self, driver: Any, session: Session, label: str, before: float) -> None:
        """Cancel the statement of ``session``, or if that is unknown, the one that contains ``label``.

        A statement that began after the monotonic time ``before`` is left alone.
        """

    def is_refusal(self, error: BaseException) -> bool:
        """Return whether a failure to connect is the server's answer, such as "too many clients"."""


def _rows(driver: Any, sql: str, params: Sequence[Any] | None = None) -> list[tuple[Any, ...]]:
    with closing(driver.cursor()) as cursor:
        cursor.execute(sql, params)
        return list(cursor.fetchall())


def _has_any_begun(ages: list[tuple[Any, ...]], since: float) -> bool:
    # The clock is read after the server's, so a delayed answer cannot make a statement seem older.
    # MySQL counts in whole seconds.
    return any(float(age) <= monotonic() - since + 1 for (age,) in ages)


class _PostgreSQL:
    # Process ids are reused, so the session must also be old enough and on the same server.
    _SAME: ClassVar = (
        "pid = %s AND extract(epoch FROM pg_postmaster_start_time())::text = %s"
        " AND extract(epoch FROM backend_start) <= %s::numeric"
    )
    _SAME_TRANSACTION: ClassVar = "concat_ws(' ', pid, extract(epoch FROM xact_start)) = %s"
    _RUNS: ClassVar = "left(state, 4) <> 'idle' AND wait_event IS DISTINCT FROM 'ClientRead'"
    _RECENT: ClassVar = "clock_timestamp() - INTERVAL '1 second'"
    _IDENTITY: ClassVar = (
        "SELECT pg_backend_pid(), extract(epoch FROM pg_postmaster_start_time())::text,"
        " extract(epoch FROM clock_timestamp())::text"
    )
    #: libpq's PQTRANS_INTRANS and PQTRANS_INERROR.
    _IN_TRANSACTION: ClassVar = (2, 3)

    def identify(self, driver: Any) -> Session:
        [session] = _rows(driver, self._IDENTITY)
        return session if session[0] == driver.info.backend_pid else None

    def is_between_transactions(self, driver: Any) -> bool:
        return bool(driver.closed) or driver.info.transaction_status not in self._IN_TRANSACTION

    def _activity(
        self, driver: Any, sql: str, params: Sequence[Any] | None = None
    ) -> list[tuple[Any, ...]]:
        """Query ``pg_stat_activity`` as the user who has logged in.

        A connection may start with another role, which can neither see nor end that user's sessions.
        """
        _rows(driver, "SELECT set_config('role', 'none', TRUE)")
        return _rows(driver, sql, params)

    def _same(self, session: tuple[Any, ...]) -> str:
        return self._SAME_TRANSACTION if len(session) == 1 else self._SAME

    def is_working(
        self, driver: Any, session: Session, since: float = -inf, is_stalled: bool = False
    ) -> bool:
        runs = self._RUNS
        if is_stalled:
            runs += " AND wait_event IS DISTINCT FROM 'ClientWrite'"
        if session is None:
            ages = self._activity(
                driver,
                "SELECT coalesce(extract(epoch FROM clock_timestamp() - state_change), 0)"
                " FROM pg_stat_activity WHERE datname = current_database()"
                f" AND backend_type = 'client backend' AND {runs}"
                f" AND coalesce(state_change < {self._RECENT}, TRUE)",
            )
            return _has_any_begun(ages, since)
        condition = f"{self._same(session)} AND ({runs} OR state_change > {self._RECENT})"
        sql = f"SELECT 1 FROM pg_stat_activity WHERE {condition}"
        return bool(self._activity(driver, sql, session))

    def is_locked_out(self, driver: Any, session: tuple[Any, ...]) -> bool:
        sql = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND "
        return bool(self._activity(driver, sql + self._same(session), session))

    def end(self, driver: Any, session: tuple[Any, ...]) -> None:
        sql = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {self._same(session)}"
        self._activity(driver, sql, session)

    def cancel(self, driver: Any, session: Session, label: str, before: float) -> None:
        self._activity(
            driver,
            "SELECT pg_cancel_backend(pid) FROM pg_stat_activity"
            f" WHERE {self._same(session) if session else 'strpos(query, %s) > 0'}"
            " AND state = 'active' AND pid <> pg_backend_pid()"
            " AND query_start < clock_timestamp() - %s * INTERVAL '1 second'",
            [*(session or [label]), monotonic() - before],
        )

    def is_refusal(self, error: BaseException) -> bool:
        # libpq gives no SQLSTATE for a failure to connect.
        return "FATAL" in str(error)


class _MySQL:
    _SERVER: ClassVar = "CONCAT_WS(' ', @@hostname, @@port, @@server_id)"
    _SESSIONS: ClassVar = "FROM information_schema.processlist WHERE"
    # ``host`` includes the client's port.
    _SAME: ClassVar = f"id = %s AND host = %s AND {_SERVER} = %s"
    #: The numbers of the errors that the client library raises itself.
    _CLIENT_ERRORS: ClassVar = range(2000, 3000)

    def identify(self, driver: Any) -> Session:
        sql = f"SELECT id, host, {self._SERVER} {self._SESSIONS} id = CONNECTION_ID()"
        return next((each for each in _rows(driver, sql) if each[0] == driver.thread_id()), None)

    def is_between_transactions(self, driver: Any) -> bool:
        return True

    def is_working(
        self, driver: Any, session: Session, since: float = -inf, is_stalled: bool = False
    ) -> bool:
        sessions = self._SESSIONS
        if is_stalled:
            sessions += " COALESCE(state, '') NOT IN ('Writing to net', 'Sending to client') AND"
        if session is None:
            condition = "db = DATABASE() AND command IN ('Query', 'Execute') AND time >= 1"
            return _has_any_begun(_rows(driver, f"SELECT time {sessions} {condition}"), since)
        condition = f"{self._SAME} AND (command <> 'Sleep' OR time < 1)"
        return bool(_rows(driver, f"SELECT 1 {sessions} {condition}", session))

    def is_locked_out(self, driver: Any, session: tuple[Any, ...]) -> bool:
        sql = f"SELECT 1 {self._SESSIONS} {self._SAME} AND state LIKE 'Waiting for%%lock'"
        return bool(_rows(driver, sql, session))

    def end(self, driver: Any, session: tuple[Any, ...]) -> None:
        for (number,) in _rows(driver, f"SELECT id {self._SESSIONS} {self._SAME}", session):
            _rows(driver, f"KILL {number:d}")

    def cancel(self, driver: Any, session: Session, label: str, before: float) -> None:
        condition = self._SAME if session else "LOCATE(%s, info) AND id <> CONNECTION_ID()"
        sql = f"SELECT id {self._SESSIONS} {condition} AND command <> 'Sleep' AND time >= %s"
        for (number,) in _rows(driver, sql, [*(session or [label]), int(monotonic() - before)]):
            _rows(driver, f"KILL QUERY {number:d}")

    def is_refusal(self, error: BaseException) -> bool:
        number = error.args[0] if error.args else None
        return isinstance(number, int) and number not in self._CLIENT_ERRORS


#: By ``connection.vendor``. SQLite has no server, and MongoDB's driver monitors its servers itself.
SESSIONS: Final[Mapping[str, Sessions]] = {"postgresql": _PostgreSQL(), "mysql": _MySQL()}
