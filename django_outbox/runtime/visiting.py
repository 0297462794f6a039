"""Work on several outboxes, so that a database that is down or slow does not hold up the others."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from time import monotonic
from typing import Final

from django.db import OperationalError, connections

from django_outbox.databases import database_for, serving
from django_outbox.databases.connecting import temporary_connection
from django_outbox.databases.outboxes import OutboxTable, by_database, listed_aliases
from django_outbox.runtime.threads import start_thread

#: The seconds for which a page, a health check or a scrape waits for the databases.
PATIENCE: Final = 5.0
#: The thread that last worked on each database for ``take_turns()``, by process id, purpose and alias.
_turns: dict[tuple[int, str, str], threading.Thread] = {}


class NoAnswer(OperationalError):
    """A database has not answered in time."""


def read_each[T](
    aliases: Iterable[str], read: Callable[[str], T], seconds: float = PATIENCE
) -> dict[str, T | Exception]:
    """Call ``read`` for all databases at the same time, and return each one's result or exception.

    A database in which the caller has a transaction, such as that of a ``TestCase``, is read in this thread.
    """
    results: dict[str, T | Exception] = dict.fromkeys(aliases, NoAnswer("no answer in time"))

    def visit(alias: str, *, is_own_thread: bool = True) -> None:
        try:
            if is_own_thread:
                database_for(alias).notice_lost_server()
            with temporary_connection(alias), serving(alias):
                results[alias] = read(alias)
        except Exception as error:  # The caller reports it.
            results[alias] = error

    threads = []
    ends = monotonic() + seconds
    for alias in list(results):
        if connections[alias].in_atomic_block:
            visit(alias, is_own_thread=False)
        else:
            threads.append(start_thread(partial(visit, alias), "outbox status"))
    for thread in threads:
        thread.join(max(ends - monotonic(), 0))
    return dict(results)


def take_turns(
    purpose: str,
    outboxes: Sequence[OutboxTable],
    work: Callable[[OutboxTable], object],
    patience: float,
) -> None:
    """Call ``work`` for one outbox after the other, for a periodic task.

    If there are several databases, each gets a thread. One that takes more than ``patience`` seconds is
    left running, and later calls with the same ``purpose`` skip its database until it has ended. The
    first exception is raised after all databases have had their turn.
    """
    groups = by_database(outboxes)
    errors: list[Exception] = []

    def visit(alias: str, *, is_own_thread: bool = True) -> None:
        try:
            if is_own_thread:
                database_for(alias).notice_lost_server()
            for outbox in groups[alias]:
                work(outbox)
        except Exception as error:
            error.add_note(f"The outbox is in the database {alias!r}.")
            errors.append(error)

    for alias in groups:
        key = os.getpid(), purpose, alias
        if len(groups) == 1 or connections[alias].in_atomic_block:
            visit(alias, is_own_thread=False)
        elif not (key in _turns and _turns[key].is_alive()):
            _turns[key] = start_thread(partial(visit, alias), f"outbox {purpose}")
            _turns[key].join(patience)
    if errors:
        raise errors[0]


def in_each_listed[T](purpose: str, work: Callable[[float], T], max_seconds: float) -> list[T]:
    """Call ``work`` in each listed outbox with its share of the seconds, and return the results."""
    aliases = listed_aliases()
    if not aliases:
        return [work(max_seconds)]
    share = max_seconds / len(aliases)
    results = []

    def visit(outbox: OutboxTable) -> None:
        with outbox.served():
            results.append(work(share))

    take_turns(purpose, [OutboxTable(alias) for alias in aliases], visit, share + PATIENCE)
    return list(results)
