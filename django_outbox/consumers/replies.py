"""Refuse to drop a reply as a duplicate if a later run of its handler has replaced it.

A reply is an event that a handler or task enqueues with its own id and ``on_conflict="ignore"``. If three
runs reply A, B and A, the third reply has the id of the first, and the receiver would be left with B.

Each reply has a ``Reply`` row with the times of the first and the last run that enqueued it. A reply was
*replaced* by a newer one that a later run enqueued without it. That is harmless if this run enqueues both,
which is known only when the handler returns.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime
from hashlib import blake2b
from typing import Any
from uuid import UUID

from django.apps import apps
from django.utils import timezone

from django_outbox.context import fitted
from django_outbox.databases import Database, set_to
from django_outbox.databases.features import uses_sql
from django_outbox.databases.rows import NewMessage
from django_outbox.exceptions import ReplacedEvent
from django_outbox.tenants import current_tenant


class _History:
    """The stored replies of one sender to one message."""

    def __init__(self, alias: str, prefix: str) -> None:
        replies = _reply_model().objects.using(alias)
        own = replies.filter(digest__range=(prefix + "0" * 16, prefix + "f" * 16))
        self._runs_by_id: dict[UUID, tuple[datetime, datetime]] = {}
        self._ids_by_runs: dict[tuple[datetime, datetime], set[UUID]] = defaultdict(set)
        for message_id, first, last in own.values_list("message_id", "first_run_at", "last_run_at"):
            self._runs_by_id[message_id] = first, last
            self._ids_by_runs[first, last].add(message_id)

    def is_replaced(self, message_id: UUID, enqueued: set[UUID]) -> bool:
        """Return whether a reply that is not in ``enqueued`` has replaced this one."""
        own = self._runs_by_id.get(message_id)  # A reply from an earlier release has no row.
        return any(
            not ids <= enqueued
            for (first, last), ids in self._ids_by_runs.items()
            if own is None or (first > own[0] and last > own[1])
        )


class _Run:
    """The replies of one call of a handler."""

    def __init__(self, sender: str) -> None:
        self._sender = sender
        self._time = timezone.now()
        self._enqueued: set[UUID] = set()
        self._histories: dict[tuple[str, str], _History] = {}
        self._doubtful: list[tuple[NewMessage, _History]] = []

    def note(self, database: Database, rows: Sequence[NewMessage], skipped: set[UUID]) -> None:
        self._enqueued.update(row.message_id for row in rows)
        replies = {}
        for row in rows:
            prefix = _hash(current_tenant(), self._sender, row.causation_id)
            if row.message_id in skipped:
                place = database.alias, prefix
                if place not in self._histories:
                    self._histories[place] = _History(database.alias, prefix)
                if self._histories[place].is_replaced(row.message_id, self._enqueued):
                    # Its row stays as it is, so that a retry without a transaction is refused too.
                    self._doubtful.append((row, self._histories[place]))
                    continue
            digest = prefix + _hash(str(row.message_id))
            replies[digest] = _reply_model()(
                digest=digest,
                sender=fitted(self._sender),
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


_run: ContextVar[_Run | None] = ContextVar("django_outbox_replies", default=None)


@contextmanager
def checking_replies(sender: str) -> Iterator[None]:
    """Surround the call of a handler, and raise ``ReplacedEvent`` at its end if a reply would be lost."""
    __traceback_hide__ = True
    run = _Run(sender)
    with set_to(_run, run):
        yield
    run.refuse_replaced()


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


def _hash(*parts: str | None) -> str:
    """Return one half of a ``Reply.digest``."""
    return blake2b(json.dumps(parts).encode(), digest_size=8).hexdigest()
