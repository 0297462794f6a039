"""Write the row of a task call, durable or not, in a transaction that can take it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from threading import Lock
from typing import Final, Protocol

from django.db import Error as DatabaseError

from django_outbox.databases import Database
from django_outbox.databases.connection_cache import are_shared, shared_connection
from django_outbox.databases.errors import is_transient, is_unmigrated, lost_connection
from django_outbox.databases.event_loops import is_async
from django_outbox.databases.features import has_one_writer
from django_outbox.databases.interrupting import is_in_mid_statement
from django_outbox.durable.calls.bypass import Bypass
from django_outbox.durable.calls.side_connection import (
    SideConnectionBusy,
    cannot_connect,
    on_side_connection,
)
from django_outbox.encryption.compat import is_in_test_case
from django_outbox.exceptions import MessageInProgress
from django_outbox.foundation.logs import forget_frames
from django_outbox.foundation.orm.tenancy import UnknownTenant, same_tenant

#: The seconds for which a write beside the caller's transaction waits for a lock. The caller may hold it.
LOCK_TIMEOUT: Final = 2


class _Row(Protocol):
    @property
    def keyed(self) -> object: ...

    def write(self, database: Database) -> None: ...


def has_transaction(database: Database) -> bool:
    """Return whether the caller is in a transaction, which async code never is."""
    return database.is_in_transaction and not is_async()


def can_write_beside(database: Database) -> bool:
    """Return whether a second connection may commit while the caller's transaction is open."""
    # A committed row would outlive a TestCase.
    return not (has_one_writer(database.connection) or is_in_test_case(database.alias))


def write_call(database: Database, new: _Row, *, is_beside: bool = False) -> Bypass | None:
    """Write the row in the caller's transaction, or else commit it. Return why that failed, or None.

    With ``is_beside``, the row is committed although the caller has a transaction.
    """
    __traceback_hide__ = True
    if is_beside:
        if not can_write_beside(database):
            return Bypass.UNUSABLE_TRANSACTION
    elif has_transaction(database):
        new.write(database)
        return None
    is_written = False
    # Whoever takes it first decides: either the row commits, or the caller stops waiting for that.
    decides = partial(Lock().acquire, blocking=False)

    def commit() -> None:
        __traceback_hide__ = True
        nonlocal is_written
        if is_in_mid_statement(database.connection):  # The task has caught its soft time limit.
            database.connection.close()
        # An open connection may have ended while it was idle.
        may_reconnect = database.connection.connection is not None
        while not is_written:
            try:
                with database.atomic():
                    with database.waiting_at_most(LOCK_TIMEOUT) if is_beside else nullcontext():
                        new.write(database)
                    if not decides():
                        raise SideConnectionBusy
                    is_written = True
            except DatabaseError as error:
                if is_written or not lost_connection(error):
                    raise
                database.connection.close()
                if not may_reconnect:
                    raise
                may_reconnect = False

    try:
        if is_beside or is_async() or (cannot_connect() and not (are_shared() or new.keyed)):
            must_wait = new.keyed and not is_beside  # Another transaction may hold its key.
            on_side_connection(commit, lambda: not must_wait and decides())
        else:
            # A call with a key may wait for a lock, which must not delay the worker's leases.
            with nullcontext() if new.keyed else _without_connecting(database):
                commit()
    except MessageInProgress, UnknownTenant:
        # The caller's transaction has the lock or the tenant.
        return Bypass.UNUSABLE_TRANSACTION
    except SideConnectionBusy:
        return Bypass.DATABASE_DOWN
    except DatabaseError as error:
        if not is_written and is_unmigrated(error):
            return Bypass.NOT_MIGRATED
        # A failed commit may have succeeded, so the call must not be sent as well.
        if is_written or not (lost_connection(error) or is_transient(error)):
            raise
        forget_frames(error)  # On the side connection, they form a cycle with the call.
        return Bypass.DATABASE_DOWN
    return None


@contextmanager
def _without_connecting(database: Database) -> Iterator[None]:
    """Lend one of the worker's connections to a task that has none. It would keep a new one until it ends."""
    if database.connection.connection is not None or not are_shared():
        yield
        return
    in_same_tenant = same_tenant()
    with shared_connection(database.alias), in_same_tenant():
        yield
