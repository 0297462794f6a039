"""Which errors of a database may be retried, and which mean that the connection is gone. Said once.

Django wraps the driver's error and keeps it as the cause. PostgreSQL's drivers carry an SQLSTATE (the
appendix "PostgreSQL Error Codes"), MySQL's the server's number as first argument, SQLite's a text, and
MongoDB's has labels.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.db import Error as DatabaseError
from django.db import InterfaceError, OperationalError

#: Serialization failure, deadlock, lock not available within lock_timeout.
_RETRYABLE_STATES = frozenset({"40001", "40P01", "55P03"})
#: Deadlock, lock wait time-out, record changed since it was read (MariaDB, innodb_snapshot_isolation).
_RETRYABLE_NUMBERS = frozenset({1213, 1205, 1020})

#: Class 08 is added below: connection exceptions. The others: shut down, crashed, not yet started,
#: session time-outs, too many connections, and a server that has become a standby.
_GONE_STATES = frozenset({"57P01", "57P02", "57P03", "57P05", "25P03", "25P04", "53300", "25006"})
#: Too many connections, shutdown, cannot connect, gone away, lost, killed, idle too long, read-only.
_GONE_NUMBERS = frozenset(
    {0, 1040, 1053, 1129, 1203, 1290, 1792, 1836, 1927, 2002, 2003, 2006, 2013, 2055, 4031}
)
#: The server gives a statement up: a time-out of its own (or somebody who cancels it), and class 53,
#: which is added below: no room on the disk, no memory, no connection left.
_OVERLOADED_STATES = frozenset({"57014"})
#: No room, no memory, temporary space; time-outs of statements (MySQL, MariaDB); a cancelled statement.
_OVERLOADED_NUMBERS = frozenset({1021, 1037, 1038, 1041, 1114, 3024, 1969, 1317})

#: MongoDB: a member is unreachable, shutting down or no longer the primary, or too few members confirmed a write.
_MONGODB_GONE_CODES = frozenset(
    {6, 7, 64, 89, 91, 133, 189, 262, 9001, 10107, 11600, 11602, 13435, 13436}
)
#: MongoDB: another transaction has written the document (WriteConflict), or holds a lock (LockTimeout).
_MONGODB_CONFLICT_CODES = frozenset({112, 24})

#: A table or a column that does not exist.
_UNKNOWN_STATES = frozenset({"42P01", "42703"})
_UNKNOWN_NUMBERS = frozenset({1146, 1054})
_UNKNOWN_TEXTS = ("no such table", "no such column", "has no column named")


def is_retryable(error: BaseException) -> bool:
    """Whether the whole transaction, run again, may succeed: the database took it back."""
    if not isinstance(error, DatabaseError):
        return False
    state, number, text = _identity(error)
    return (
        state in _RETRYABLE_STATES
        or number in _RETRYABLE_NUMBERS
        or ("database is locked" in text or "database table is locked" in text)
        or _has_label(error, "TransientTransactionError")
    )


def is_disconnect(error: BaseException) -> bool:
    """Whether the database went away: close the connection, wait, and start over."""
    if isinstance(error, InterfaceError):
        return True
    if not isinstance(error, DatabaseError):
        return False
    state, number, _text = _identity(error)
    if state:
        return state in _GONE_STATES or state.startswith("08")
    if number is not None:
        return number in _GONE_NUMBERS
    if any(each.__name__ == "ConnectionFailure" for each in type(error.__cause__).__mro__):
        return True  # pymongo: no server that takes writes could be reached
    if is_unknown_commit(error) or _mongodb_code(error.__cause__) in _MONGODB_GONE_CODES:
        return True
    # libpq reports a connection that broke, or could not be made, without any state; so does a pool that
    # has none to give.
    return isinstance(error, OperationalError) and _is_of_postgresql(error)


#: What psycopg and psycopg2 say of a cursor that is used after its end: the program's mistake, each time.
_CLOSED_CURSOR = frozenset({"the cursor is closed", "cursor already closed"})


def lost_connection(error: BaseException) -> bool:
    """Whether the error came of a database that went away, however it was wrapped since.

    What is raised while such an error is handled counts as well, and so does what Django says of a
    transaction that it broke.
    """
    return any(is_disconnect(each) and str(each) not in _CLOSED_CURSOR for each in _chain(error))


def is_write_conflict(error: BaseException) -> bool:
    """Return whether MongoDB refused a write because of another transaction, however the error was wrapped.

    Other databases wait in this situation. The transaction of a killed process stays open for a minute or more.
    """
    return any(_mongodb_code(each) in _MONGODB_CONFLICT_CODES for each in _chain(error))


def is_unknown_commit(error: BaseException) -> bool:
    """Return whether MongoDB could not say if a commit succeeded, for example during a failover."""
    return isinstance(error, DatabaseError) and _has_label(error, "UnknownTransactionCommitResult")


def is_locked_file(error: BaseException) -> bool:
    """Whether somebody else kept SQLite's one write lock for longer than the connection's ``timeout``."""
    return isinstance(error, DatabaseError) and "database is locked" in _identity(error)[2]


def is_transient(error: BaseException) -> bool:
    """Whether the same work may succeed later: the database is away, too busy, or others hold a lock."""
    return is_disconnect(error) or is_retryable(error) or _is_overload(error)


def is_unmigrated(error: BaseException) -> bool:
    """Whether a table or a column is missing: migrations have not run on this database, or not all."""
    if not isinstance(error, DatabaseError):
        return False
    state, number, text = _identity(error)
    if state or number is not None:
        return state in _UNKNOWN_STATES or number in _UNKNOWN_NUMBERS
    return any(known in text for known in _UNKNOWN_TEXTS)


def _is_overload(error: BaseException) -> bool:
    if not isinstance(error, DatabaseError):
        return False
    state, number, text = _identity(error)
    if state:
        return state in _OVERLOADED_STATES or state.startswith("53")
    if number is not None:
        return number in _OVERLOADED_NUMBERS
    return "database or disk is full" in text


def is_serialization_failure(error: BaseException) -> bool:
    """Whether PostgreSQL met a row that was committed after the transaction's snapshot."""
    return isinstance(error, DatabaseError) and _identity(error)[0] == "40001"


def is_lock_timeout(error: BaseException) -> bool:
    """Whether a lock was waited for in vain: for ``lock_timeout``, or ``innodb_lock_wait_timeout``."""
    if not isinstance(error, DatabaseError):
        return False
    state, number, _text = _identity(error)
    return state == "55P03" or number == 1205


def is_void_plan(error: BaseException) -> bool:
    """Whether a session of PostgreSQL does not know a prepared statement, or knows one that it should not.

    Or the table has changed since (0A000, "cached plan must not change result type").
    """
    return isinstance(error, DatabaseError) and _identity(error)[0] in {"26000", "42P05", "0A000"}


def is_denied(error: BaseException) -> bool:
    """Whether a role of PostgreSQL lacks a right. Elsewhere that is an ``OperationalError``."""
    return isinstance(error, DatabaseError) and _identity(error)[0] == "42501"


def is_duplicate_key(error: BaseException) -> bool:
    """Whether MySQL or MariaDB refused a row because a unique key has its value already."""
    return isinstance(error, DatabaseError) and _identity(error)[1] == 1062


def is_unknown_savepoint(error: BaseException) -> bool:
    """Whether MySQL or MariaDB does not know a savepoint: its transaction is over."""
    return isinstance(error, DatabaseError) and _identity(error)[1] == 1305


def _identity(error: DatabaseError) -> tuple[str, int | None, str]:
    """PostgreSQL's SQLSTATE, or MySQL's error number, and the text, as far as the driver gives them.

    Some drivers of MySQL know an SQLSTATE as well, which says less than the number.
    """
    cause = error.__cause__ or error
    number = cause.args[0] if cause.args and isinstance(cause.args[0], int) else None
    state = getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None) or ""
    return "" if number is not None else str(state), number, str(cause)


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield the error, and then the errors that caused it or were being handled when it was raised."""
    seen: set[int] = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen:
        yield cause
        seen.add(id(cause))
        cause = cause.__cause__ or cause.__context__


def _mongodb_code(error: BaseException | None) -> int | None:
    """Return the server's error code, if this is an error of pymongo that has one."""
    if not type(error).__module__.startswith("pymongo."):
        return None
    # A bulk write reports a write concern that was not met among its details.
    details = getattr(error, "details", None)
    unconfirmed = details.get("writeConcernErrors") if isinstance(details, dict) else None
    code: int | None = unconfirmed[0]["code"] if unconfirmed else getattr(error, "code", None)
    return code


def _has_label(error: DatabaseError, label: str) -> bool:
    """Whether pymongo says this of the error, or the server did."""
    causes: tuple[Any, ...] = (error, error.__cause__)
    return any(each.has_error_label(label) for each in causes if hasattr(each, "has_error_label"))


def _is_of_postgresql(error: DatabaseError) -> bool:
    module = type(error.__cause__ or error).__module__
    return module.split(".")[0] in {"psycopg", "psycopg2", "psycopg_pool"}
