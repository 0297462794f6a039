"""Tell one run of a handler from the next, so that a corrected reply is never taken for a duplicate.

Each reply has a ``Reply`` row with the times of the first and the last run that gave it. A reply was
*replaced* by a newer one that a later run gave without it. ``reply()`` sends a replaced reply again with a
new id (producer/replying.py).

A handler may also choose the id itself, with ``on_conflict="ignore"``. If three runs enqueue A, B and A, the
third event has the id of the first, and the receiver would be left with B. This module refuses that, unless
the run enqueues both, which is known only when the handler returns.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from datetime import datetime
from hashlib import blake2b
from typing import Any
from uuid import UUID

from django.apps import apps
from django.utils import timezone

from django_outbox.consumers.registry import Consumer, Mode
from django_outbox.context import fitted
from django_outbox.databases import Database, set_to
from django_outbox.databases.features import uses_sql
from django_outbox.databases.rows import NewMessage
from django_outbox.exceptions import ReplacedEvent
from django_outbox.tenants import current_tenant


class _History:
    """The stored replies of one sender to one message."""

    def __init__(self, alias: str, prefix: str) -> None:
        own = _reply_model().objects.using(alias).beginning_with(prefix)
        self._runs_by_id: dict[UUID, tuple[datetime, datetime]] = {}
        self._ids_by_runs: dict[tuple[datetime, datetime], set[UUID]] = defaultdict(set)
        for message_id, first, last in own.values_list("message_id", "first_run_at", "last_run_at"):
            self._runs_by_id[message_id] = first, last
            self._ids_by_runs[first, last].add(message_id)

    def is_replaced(self, message_id: UUID, enqueued: set[UUID]) -> bool:
        """Return whether a reply that is not in ``enqueued`` has replaced this one."""
        own = self._runs_by_id.get(message_id)  # A stored reply may have no row.
        return any(
            not ids <= enqueued
            for (first, last), ids in self._ids_by_runs.items()
            if own is None or (first > own[0] and last > own[1])
        )


class Run:
    """The replies of one call of a handler, and of its ``on_commit`` callbacks."""

    def __init__(self, sender: str, enqueuer: str = "") -> None:
        """``sender`` is the name for ``reply()``. ``enqueuer`` is the name for ``enqueue()``, if it differs."""
        self.sender = sender
        self.times: dict[tuple[str, str], datetime] = {}
        """The time that ``reply()`` stores in its rows, by database alias and beginning of ``Reply.digest``."""
        self.is_in_call = False
        self._enqueuer = enqueuer or sender
        self._time = timezone.now()
        self._enqueued: set[UUID] = set()
        self._histories: dict[tuple[str, str], _History] = {}
        self._doubtful: list[tuple[NewMessage, _History]] = []

    def note(self, database: Database, rows: Sequence[NewMessage], skipped: set[UUID]) -> None:
        self._enqueued.update(row.message_id for row in rows)
        replies = {}
        for row in rows:
            prefix = short_hash(current_tenant(), self._enqueuer, row.causation_id)
            if row.message_id in skipped:
                place = database.alias, prefix
                if place not in self._histories:
                    self._histories[place] = _History(database.alias, prefix)
                if self._histories[place].is_replaced(row.message_id, self._enqueued):
                    # Its row stays as it is, so that a retry without a transaction is refused too.
                    self._doubtful.append((row, self._histories[place]))
                    continue
            digest = prefix + short_hash(str(row.message_id))
            replies[digest] = _reply_model()(
                digest=digest,
                sender=fitted(self._enqueuer),
                message_id=row.message_id,
                first_run_at=self._time,
                last_run_at=self._time,
            )
        if replies:
            database.insert_missing(list(replies.values()))
        if replies and skipped:
            stored = _reply_model().objects.using(database.alias)
            stored.filter(digest__in=replies).update(last_run_at=self._time)

    def refuse_replaced(self) -> None:
        for row, history in self._doubtful:
            if history.is_replaced(row.message_id, self._enqueued):
                raise ReplacedEvent(row.topic, row.message_id)


_run: ContextVar[Run | None] = ContextVar("django_outbox_replies", default=None)


def current_run() -> Run | None:
    """Return the run of the handler or task that has called this code, if any."""
    return _run.get()


def replying_as(task: str, consumer: Consumer) -> AbstractContextManager[object]:
    """Return the block for calling one of a consumer's tasks, which has replies of its own."""
    run = _run.get()
    if run is None or run.is_in_call:
        run = _run_of(consumer)
    run.sender = task
    return set_to(_run, run)


def one_run(consumer: Consumer) -> AbstractContextManager[object]:
    """Return a block in which the calls of a handler and of its callbacks belong to the same run."""
    return set_to(_run, _run_of(consumer))


@contextmanager
def checking_replies(sender: Consumer | str) -> Iterator[None]:
    """Surround the call of a handler, and raise ``ReplacedEvent`` at its end if a reply would be lost."""
    __traceback_hide__ = True
    run = _run.get()
    if isinstance(sender, str):
        run = Run(sender)
    elif run is None or run.is_in_call:
        run = _run_of(sender)
    run.is_in_call = True
    try:
        with set_to(_run, run):
            yield
    finally:
        run.is_in_call = False
    run.refuse_replaced()


def _run_of(consumer: Consumer) -> Run:
    """Return a new run. ``on_give_up`` replies in the name of its handler."""
    owner = consumer.reacts_for or consumer
    # The events of a handler without a transaction were not rolled back, so those of on_give_up only add.
    return Run(owner.name, consumer.name if owner.mode is Mode.SEEN else "")


def note_replies(
    database: Database, rows: Sequence[NewMessage], duplicates: Sequence[NewMessage]
) -> None:
    """Record these events, which were enqueued with ``on_conflict="ignore"``, if a handler is running."""
    run = _run.get()
    if run and uses_sql(database.connection):
        replies = [row for row in rows if row.causation_id and not row.is_fresh]
        run.note(database, replies, {row.message_id for row in duplicates})


def _reply_model() -> Any:
    """Return ``Reply``. A Celery app imports this module before Django is set up."""
    return apps.get_model("django_outbox", "Reply")


def short_hash(*parts: str | None) -> str:
    """Return a part of a ``Reply.digest``."""
    return blake2b(json.dumps(parts).encode(), digest_size=8).hexdigest()
