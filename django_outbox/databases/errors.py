"""Classify database errors, for example as retryable or as a lost connection.

Django wraps the driver's error and keeps it as ``__cause__``. PostgreSQL's drivers identify an
error by its SQLSTATE (see the appendix "PostgreSQL Error Codes"), MySQL's by a number in the first
argument, SQLite's by its text, and MongoDB's by codes and labels.

No list of codes says whether a connection is gone, because every driver, proxy and pooler has its own.
``note_connection_state()`` asks the connection instead, at the moment when the error is raised.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.db import DataError, InterfaceError, OperationalError
from django.db import Error as DatabaseError

from django_outbox.databases import compat
from django_outbox.foundation.logs import class_name

#: PostgreSQL's SQLSTATEs after which a transaction can be retried: serialization failure, deadlock
#: and lock timeout.
_RETRYABLE_STATES = frozenset({"40001", "40P01", "55P03"})
#: MySQL's error numbers after which a transaction can be retried: deadlock, lock timeout, and
#: "record has changed since last read" (MariaDB with innodb_snapshot_isolation).
_RETRYABLE_NUMBERS = frozenset({1213, 1205, 1020})

#: How PostgreSQL and MySQL report that the server is read-only, as it is after a failover.
_READ_ONLY_STATE = "25006"
_READ_ONLY_NUMBERS = frozenset({1290, 1792, 1836})
#: MySQL's errors for a server that is shutting down, and those of a proxy's own connection to its
#: server. The client's connection may outlive them. PostgreSQL has the class 08 for that.
_SERVER_GONE_NUMBERS = frozenset({1053, 2002, 2003, 2006, 2013})
#: MySQL closes the connection after a statement that is too large, and would do so again.
_TOO_LARGE_NUMBER = 1153
#: How libpq refuses a statement, although the connection works.
_TOO_MANY_PARAMETERS = "number of parameters must be between"
#: PostgreSQL's SQLSTATEs that mean overload: the statement timed out or was cancelled.
#: ``_is_overload`` adds class 53 (the server has run out of disk space, memory or connections).
_OVERLOADED_STATES = frozenset({"57014"})
#: MySQL's error numbers that mean overload: the server is out of disk space, memory or temporary
#: space, the user's quota is used up, or a statement timed out or was cancelled.
_OVERLOADED_NUMBERS = frozenset({1021, 1037, 1038, 1041, 1114, 1226, 3024, 1969, 1317})

#: How PostgreSQL, MySQL and MongoDB report a full disk.
_FULL_STATE = "53100"
_FULL_NUMBERS = frozenset({1021, 1114})
_MONGODB_FULL_CODE = 14031
#: MySQL's errors about a file or the storage engine, whose texts end with the system's error.
_FILE_NUMBERS = frozenset({3, 1026, 1030, 1180})
#: Parts of such a message that show that only one statement needed too much temporary space.
_TEMPORARY = ("pgsql_tmp", "temporary file", "shared memory", "#sql", "(temporary)")

#: MongoDB's error codes that count as a lost connection: a server of the replica set is
#: unreachable, refuses the login, is shutting down or is no longer the primary, or too few servers
#: confirmed a write. There is no connection to ask, because pymongo hides its own in a pool.
_MONGODB_GONE_CODES = frozenset(
    {6, 7, 18, 64, 89, 91, 133, 189, 262, 9001, 10107, 11600, 11602, 13435, 13436}
)
#: MongoDB's error codes for a conflict: another transaction has written the document
#: (WriteConflict), or holds a lock (LockTimeout).
_MONGODB_CONFLICT_CODES = frozenset({112, 24})

#: How PostgreSQL, MySQL and SQLite report that a table, a column or a forced index does not exist.
_UNKNOWN_STATES = frozenset({"42P01", "42703"})
_UNKNOWN_NUMBERS = frozenset({1146, 1054, 1176})
_UNKNOWN_TEXTS = ("no such table", "no such column", "no such index", "has no column named")
#: MySQL's errors for a statement that is too large, a character that the column lacks, and invalid JSON.
_UNFIT_NUMBERS = frozenset({_TOO_LARGE_NUMBER, 1267, 1366, 3140, 3157, 3988, 4025})


class ReadOnlyServer(OperationalError):
    """Raised if a connection that needs the primary leads to a server that refuses writes."""


def note_connection_state(connection: Any, error: BaseException) -> None:
    """Note on a driver's error if connecting has failed, or if the connection is dead now.

    This cannot wait until somebody classifies the error, because ``atomic()`` and others close
    or replace the connection on the way there.
    """
    errors = connection.Database
    if not isinstance(error, errors.Error) or isinstance(error, errors.IntegrityError):
        return
    if connection.connection is None:
        # A ProgrammingError means an invalid option, or the use of a cursor after close().
        vars(error)["outbox_not_connected"] = not isinstance(error, errors.ProgrammingError)
    else:
        vars(error)["outbox_disconnected"] = compat.is_dead(connection, error)
        vars(error)["outbox_alias"] = connection.alias


def failure_to_connect(error: BaseException) -> BaseException | None:
    """Return the driver's error if this one, or one of its causes, is a failure to connect."""
    failures = (each for each in _chain(error) if getattr(each, "outbox_not_connected", False))
    return next(failures, None)


def describe_error(error: BaseException) -> str:
    """Return the class of the driver's error for the log, and its text if connecting has failed.

    Only that text tells a refused login from a server that is down. Other texts may quote a row.
    """
    failure = failure_to_connect(error)
    if failure is None:
        return class_name(error.__cause__ or error)
    first_line = str(failure).partition("\n")[0]
    return f"{class_name(failure)}: {first_line}"


def is_retryable(error: BaseException) -> bool:
    """Return whether the error is a conflict, so that retrying the transaction may succeed.

    Examples are a deadlock, a lock timeout and a serialization failure.
    """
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
    """Return whether the error means that the caller should wait and reconnect to the database.

    This covers every failure to connect, every error after which the connection is dead, and a
    server that has become read-only.
    """
    if isinstance(error, InterfaceError | ReadOnlyServer):
        return True
    if not isinstance(error, DatabaseError):
        return False
    state, number, text = _identity(error)
    if getattr(error.__cause__, "outbox_not_connected", False):
        return True
    if getattr(error.__cause__, "outbox_disconnected", False):
        return number != _TOO_LARGE_NUMBER
    if state:
        return state == _READ_ONLY_STATE or state.startswith("08")
    if number is not None:
        return number in _READ_ONLY_NUMBERS or number in _SERVER_GONE_NUMBERS
    if any(each.__name__ == "ConnectionFailure" for each in type(error.__cause__).__mro__):
        return True  # pymongo could not reach a server that accepts writes.
    if is_unknown_commit(error) or _mongodb_code(error.__cause__) in _MONGODB_GONE_CODES:
        return True
    # Without an SQLSTATE, libpq itself cannot go on, for example after an interrupted statement.
    is_of_libpq = isinstance(error, OperationalError) and _is_of_postgresql(error)
    return is_of_libpq and _TOO_MANY_PARAMETERS not in text


#: The messages of psycopg and psycopg2 for the use of a closed cursor. That is a programming error,
#: not a lost connection.
_CLOSED_CURSOR = frozenset({"the cursor is closed", "cursor already closed"})


def lost_connection(error: BaseException) -> bool:
    """Return whether the error was caused by a lost database connection, even indirectly.

    This includes errors that were raised while a connection error was being handled, and Django's
    error about a transaction that the lost connection broke.
    """
    return any(is_disconnect(each) and str(each) not in _CLOSED_CURSOR for each in _chain(error))


def disconnected_alias(error: BaseException) -> str | None:
    """Return the alias of the database whose open connection has ended with this error or one of its causes."""
    ended = (each for each in _chain(error) if getattr(each, "outbox_disconnected", False))
    return getattr(next(ended, None), "outbox_alias", None)


def read_only_alias(error: BaseException) -> str | None:
    """Return the alias of the database that has refused a write, if that is this error or one of its causes."""
    for each in _chain(error):
        if isinstance(each, DatabaseError):
            state, number, _text = _identity(each)
            if state == _READ_ONLY_STATE or number in _READ_ONLY_NUMBERS:
                return getattr(each.__cause__, "outbox_alias", None)
    return None


def idled_out(error: BaseException, *, anywhere: bool = False) -> bool:
    """Return whether PostgreSQL has ended the session because a transaction was idle or open for too long.

    With ``anywhere``, a session that was idle outside a transaction counts too.
    """
    states = {"25P03", "25P04", "57P05"} if anywhere else {"25P03", "25P04"}
    return not states.isdisjoint(_states(error))


def names_its_cause(error: BaseException) -> bool:
    """Return whether the error or one of its causes has an SQLSTATE of PostgreSQL."""
    return any(_states(error))


def _states(error: BaseException) -> Iterator[str]:
    return (_identity(each)[0] for each in _chain(error) if isinstance(each, DatabaseError))


def is_write_conflict(error: BaseException) -> bool:
    """Return whether the error, or one of its causes, is a MongoDB write conflict.

    MongoDB refuses to write a document that another open transaction has written, whereas other
    databases wait. The transaction of a killed process stays open for a minute or more.
    """
    return any(_mongodb_code(each) in _MONGODB_CONFLICT_CODES for each in _chain(error))


def is_unknown_commit(error: BaseException) -> bool:
    """Return whether MongoDB could not say if a commit succeeded, for example during a failover."""
    return isinstance(error, DatabaseError) and _has_label(error, "UnknownTransactionCommitResult")


def refuses_writes(error: DatabaseError) -> bool:
    """Return whether the error says that the transaction, the session or the server is read-only.

    PostgreSQL's state is the one for an attempt to make such a transaction writable.
    """
    state, number, text = _identity(error)
    is_of_sqlite = text == "attempt to write a readonly database"
    return state == "25001" or number in _READ_ONLY_NUMBERS or is_of_sqlite


def is_locked_file(error: BaseException) -> bool:
    """Return whether this is SQLite's error "database is locked"."""
    return isinstance(error, DatabaseError) and "database is locked" in _identity(error)[2]


def is_disk_full(error: BaseException) -> bool:
    """Return whether the error, or one of its causes, says that a database has no space left."""
    return any(isinstance(each, DatabaseError) and _is_full(each) for each in _chain(error))


def _is_full(error: DatabaseError) -> bool:
    state, number, text = _identity(error)
    return not any(each in text for each in _TEMPORARY) and (
        state == _FULL_STATE
        or number in _FULL_NUMBERS
        or (number in _FILE_NUMBERS and "No space left" in text)
        or _mongodb_code(error.__cause__) == _MONGODB_FULL_CODE
        or text == "database or disk is full"
    )


def is_transient(error: BaseException) -> bool:
    """Return whether the error is temporary: the database is down, overloaded or locked."""
    return is_disconnect(error) or is_retryable(error) or _is_overload(error) or is_disk_full(error)


def is_unmigrated(error: BaseException) -> bool:
    """Return whether the error reports a missing table or column, as it does before ``migrate``."""
    state, number, text = _identity(error)
    if state or number is not None:
        return state in _UNKNOWN_STATES or number in _UNKNOWN_NUMBERS
    return any(known in text for known in _UNKNOWN_TEXTS)


def is_unfit_value(error: BaseException) -> bool:
    """Return whether the database has refused a value because it does not fit its column."""
    _state, number, _text = _identity(error)
    return isinstance(error, DataError) or number in _UNFIT_NUMBERS


def _is_overload(error: BaseException) -> bool:
    state, number, _text = _identity(error)
    return state in _OVERLOADED_STATES or state.startswith("53") or number in _OVERLOADED_NUMBERS


def is_deadlock(error: BaseException) -> bool:
    """Return whether PostgreSQL, MySQL or MariaDB has aborted the transaction to end a deadlock."""
    state, number, _text = _identity(error)
    return state == "40P01" or number == 1213


def is_serialization_failure(error: BaseException) -> bool:
    """Return whether the error is a PostgreSQL serialization failure (SQLSTATE 40001)."""
    return _identity(error)[0] == "40001"


def is_lock_timeout(error: BaseException) -> bool:
    """Return whether the error is a lock wait timeout of PostgreSQL, MySQL or MariaDB."""
    state, number, _text = _identity(error)
    return state == "55P03" or number == 1205


def is_void_plan(error: BaseException) -> bool:
    """Return whether PostgreSQL rejected a prepared statement.

    This happens if the statement does not exist or already exists in the session, or if its table
    has changed (0A000, "cached plan must not change result type").
    """
    return _identity(error)[0] in {"26000", "42P05", "0A000"}


def is_denied(error: BaseException) -> bool:
    """Return whether the error says that the PostgreSQL role lacks a privilege.

    The result is False for the errors of other databases, which raise an ``OperationalError`` in
    this situation.
    """
    return _identity(error)[0] == "42501"


def is_duplicate_key(error: BaseException) -> bool:
    """Return whether MySQL or MariaDB rejected a row because it violates a unique key."""
    return _identity(error)[1] == 1062


def is_inaccessible_table(error: BaseException) -> bool:
    """Return whether MySQL or MariaDB lacks a statement's table, column or index, or a privilege for it."""
    return _identity(error)[1] in {*_UNKNOWN_NUMBERS, 1044, 1142, 1143, 1356}


def is_unknown_savepoint(error: BaseException) -> bool:
    """Return whether a savepoint is missing on MySQL or MariaDB because its transaction ended."""
    return _identity(error)[1] == 1305


def _identity(error: BaseException) -> tuple[str, int | None, str]:
    """Return the error's PostgreSQL SQLSTATE (or ""), its MySQL error number (or None) and its text.

    Some MySQL drivers also give an SQLSTATE. It is ignored, because the number is more specific.
    """
    if not isinstance(error, DatabaseError):
        return "", None, ""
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
    """Return the MongoDB server's code for an error of pymongo, or None if there is no such code."""
    if not type(error).__module__.startswith("pymongo."):
        return None
    # A bulk write reports a write concern that was not met among its details.
    details = getattr(error, "details", None)
    unconfirmed = details.get("writeConcernErrors") if isinstance(details, dict) else None
    code: int | None = unconfirmed[0]["code"] if unconfirmed else getattr(error, "code", None)
    return code


def _has_label(error: DatabaseError, label: str) -> bool:
    """Return whether pymongo or the MongoDB server has attached this label to the error."""
    causes: tuple[Any, ...] = (error, error.__cause__)
    return any(each.has_error_label(label) for each in causes if hasattr(each, "has_error_label"))


def _is_of_postgresql(error: DatabaseError) -> bool:
    module = type(error.__cause__ or error).__module__
    return module.split(".")[0] in {"psycopg", "psycopg2", "psycopg_pool"}
