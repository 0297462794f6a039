"""Keep what a task does to its database connection away from the outbox's own work."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

from django.db import Error as DatabaseError

from django_outbox.databases import Database, compat
from django_outbox.databases.keeping import connection_set_aside


@contextmanager
def own_session(database: Database, *, is_shared: bool) -> Iterator[None]:
    """Run a task in a session of its own, unless Celery's settings say that it ``is_shared``."""
    was_in_transaction = database.is_in_transaction
    try:
        with nullcontext() if is_shared else connection_set_aside(database.alias):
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
