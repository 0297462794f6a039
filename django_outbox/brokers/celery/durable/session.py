"""Keep what a task does to its database connection away from the outbox's own work."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.db import Error as DatabaseError

from django_outbox.databases import Database, compat


@contextmanager
def ending_transactions(database: Database) -> Iterator[None]:
    """Close the connection after the block if a task has left it unusable for the next one."""
    was_in_transaction = database.is_in_transaction
    try:
        yield
    finally:
        # If the task's session was closed with autocommit off, Django believes that of the next one,
        # until it opens a connection itself.
        if database.is_in_transaction and not was_in_transaction:
            compat.take_closed_in_transaction(database.connection)  # Or close() would do nothing.
            with suppress(DatabaseError):
                database.connection.close()


@contextmanager
def only_wrappers(database: Database, known: Collection[Any]) -> Iterator[None]:
    """In the block, skip the ``execute_wrapper()`` blocks that were entered after the ``known`` ones.

    A task may forbid queries in that way, and still call other tasks.
    """
    wrappers, skipped = compat.execute_wrappers(database.connection), []
    while wrappers and wrappers[-1] not in known:
        skipped.append(wrappers.pop())
    try:
        yield
    finally:
        wrappers.extend(reversed(skipped))
