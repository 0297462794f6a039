"""Adapt the transactions of django-mongodb-backend to the needs of the outbox.

This module sets transaction options, handles failed commits, and converts pymongo's errors to
Django's.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from time import monotonic
from typing import Any

from bson.errors import BSONError
from django.db import DatabaseError, DataError, IntegrityError
from pymongo import ReadPreference, WriteConcern
from pymongo.errors import BulkWriteError, DuplicateKeyError, PyMongoError
from pymongo.read_concern import ReadConcern

from django_outbox.databases import set_to
from django_outbox.databases.errors import is_unknown_commit
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.mongodb import compat

#: The error code with which a standalone server refuses a transaction.
_ILLEGAL_OPERATION = 20
_DUPLICATE_KEY = 11000
#: A commit whose result is unknown is sent at most this many times, and not again after this many seconds.
_COMMIT_ATTEMPTS = 3
_COMMIT_SECONDS = 10.0
#: The read concerns that MongoDB accepts in a transaction. None is the server's default.
_TRANSACTION_READ_CONCERNS = (None, "local", "majority", "snapshot")

_committing: ContextVar[Any] = ContextVar("django_outbox_mongodb_committing", default=None)
"""The connection whose transaction is being committed, or None."""


@contextmanager
def database_errors() -> Iterator[None]:
    """Convert pymongo's errors to Django's, as django-mongodb-backend does for querysets."""
    try:
        yield
    except PyMongoError as error:
        if getattr(error, "code", None) == _ILLEGAL_OPERATION:
            raise ImproperlyConfiguredOutbox(NO_TRANSACTIONS) from error
        raise (IntegrityError if _is_duplicate(error) else DatabaseError) from error
    except BSONError as error:  # For example, a document is too large.
        raise DataError from error


NO_TRANSACTIONS = (
    "This MongoDB server does not support transactions, because it is not a member of a "
    "replica set. To create a single-member replica set, start mongod with --replSet rs0, "
    "and run rs.initiate() once in mongosh."
)


def _is_duplicate(error: PyMongoError) -> bool:
    if isinstance(error, BulkWriteError):
        return any(each["code"] == _DUPLICATE_KEY for each in error.details["writeErrors"])
    return isinstance(error, DuplicateKeyError)


def install() -> None:
    """Patch django-mongodb-backend to make transactions durable and to handle failed commits."""
    compat.wrap(compat.Method.START_TRANSACTION, _start_transaction)
    compat.wrap(compat.Method.COMMIT, _commit)
    compat.wrap(compat.Method.COMMIT, _commit_in_any_block)
    compat.wrap(compat.Method.VALIDATE_NO_ATOMIC_BLOCK, _validate_unless_committing)


def durable_write_concern(connection: Any) -> WriteConcern:
    """Return a write concern under which acknowledged writes survive a failover.

    It is the connection's own write concern, raised to "majority" if that is weaker.
    """
    client = compat.client_of(connection)
    options = client.write_concern.document
    copies = options.get("w", 1)
    # If "w" is a string, it is "majority" or a custom rule of the replica set, and is left
    # unchanged.
    if isinstance(copies, int):
        members = len(client.topology_description.server_descriptions())
        if copies <= max(1, members // 2):
            options["w"] = "majority"
    return WriteConcern(**options)


def _start_transaction(connection: Any, start: Callable[[Any], None]) -> None:
    """Start a transaction that runs on the primary and survives a failover, unless one is open.

    ``start`` is django-mongodb-backend's own method. It passes no options, so pymongo would use
    those of the client, which may be weaker.
    """
    if compat.session_of(connection) is not None:
        return
    try:
        start(connection)
    except (
        PyMongoError
    ):  # pymongo refuses w=0. The backend would keep the session, as after a failed commit.
        compat.discard_session(connection)
        raise
    session = compat.session_of(connection)
    level = session.client.read_concern.level
    session.abort_transaction()  # Nothing has been sent to the server yet.
    session.start_transaction(
        read_concern=ReadConcern(level if level in _TRANSACTION_READ_CONCERNS else "local"),
        write_concern=durable_write_concern(connection),
        read_preference=ReadPreference.PRIMARY,
    )


def _commit(connection: Any, commit: Callable[[Any], None]) -> None:
    """Commit the transaction, and try up to three times if MongoDB reports the result as unknown.

    Repeating a commit is safe, because the server applies it only once. If the commit fails, end
    the session and raise the error. The backend would otherwise keep the session, and every later
    ``atomic()`` block in this thread would write without a transaction.

    If the result is still unknown then, the caller gets a ``DatabaseError``, although the changes may
    have been committed.
    """
    session, deadline = compat.session_of(connection), monotonic() + _COMMIT_SECONDS
    for attempt in range(1, _COMMIT_ATTEMPTS + 1):
        try:
            with database_errors():
                commit(connection)
        except DatabaseError as error:
            if compat.session_of(connection) is not session:
                raise  # The commit succeeded, and an on_commit() callback raised.
            if is_unknown_commit(error) and attempt < _COMMIT_ATTEMPTS and monotonic() < deadline:
                continue
            compat.discard_session(connection)
            raise
        return


def _commit_in_any_block(connection: Any, commit: Callable[[Any], None]) -> None:
    """Commit and run the ``on_commit()`` callbacks, even inside Django's own ``atomic()``.

    That block is no transaction on MongoDB, but Django opens it in the admin, in ``get_or_create()``
    and in ``delete()``. The backend would commit, and then raise instead of running the callbacks.
    """
    with set_to(_committing, connection):
        commit(connection)


def _validate_unless_committing(connection: Any, validate: Callable[[Any], None]) -> None:
    if _committing.get() is not connection:
        validate(connection)
