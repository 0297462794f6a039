"""Claim outbox messages, except for those that an operator has paused.

While no topic is paused, a claim only has an extra condition that makes it return nothing if a
pause has just been created. During a pause, the relay first inspects the rows that the claim would
take. It *parks* the paused ones by setting ``is_paused``, and claims only the rest. This inspection is
enough to keep messages in order.

In addition, two scans run between claims. One parks paused rows that no claim has reached, and the
other restores the parked rows whose pause has ended.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from math import inf
from time import monotonic
from typing import Final

from django.db.models import Q

from django_outbox.databases import Database
from django_outbox.databases.clock import as_parameter
from django_outbox.databases.features import uses_sql
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages.batches import Batch, Limits
from django_outbox.messages.routing import TopicSelection
from django_outbox.models import OutboxMessage
from django_outbox.models.paused import INTERVAL, Paused, PauseWatch, delete_pauses, locked_pauses
from django_outbox.relay.paused_messages import CHUNK, Row, held_back, park, restore, rows_of

_MICROSECOND: Final = timedelta(microseconds=1)


@dataclass(slots=True)
class _Sweep:
    """The position and timing of a scan that hides paused messages from claims, or restores them.

    The scan reads one chunk of rows at a time.
    """

    after: tuple[datetime, int] | None = None
    next_at: float = 0.0
    has_moved: bool = False
    """Whether the current pass through the table has hidden or restored any message."""
    has_skipped: bool = False
    """Whether the current pass has left out a row because another transaction had locked it."""


class PauseGate:
    """Claims messages for one relay, and leaves out the messages of paused topics.

    It also leaves out later messages of the same aggregates, and restores all of them when the
    pause ends.
    """

    def __init__(self, database: Database, watch: PauseWatch | None = None) -> None:
        self._database = database
        self._messages = OutboxMessage.objects.using(database.alias)
        self.watch = watch or PauseWatch(database.alias)
        self._is_fresh = True
        self._swept_for = Paused()
        self._due = _Sweep()
        self._parked = _Sweep()
        self._inspected: tuple[int, ...] = ()
        self.has_more = False
        """Whether the relay should claim again at once, even if the last claim returned nothing.

        That is the case if the claim hid or restored paused messages, or if another relay took its
        rows.
        """

    @property
    def seconds_to_look(self) -> float:
        """Return how many seconds an idle relay may sleep before it checks whether a pause has ended.

        Return infinity if the relay knows of no pause of topics.
        """
        return INTERVAL if self.watch.paused.topic_pauses else inf

    def look_again(self) -> None:
        """Discard the cached pauses, so that the next claim reads them from the database again.

        The scans that hide and restore paused messages then start from the beginning too.
        """
        self.watch.forget()
        self._is_fresh = True
        self._swept_for = Paused()

    def claim(self, limits: Limits, leased_by: str) -> Batch | None:
        """Claim a batch of due messages, except paused messages and later ones of their aggregates.

        ``leased_by`` is the relay's name. Return None if nothing was claimed. ``has_more`` then
        says whether to claim again at once.
        """
        self.has_more = False
        if self._is_fresh:
            self.watch.current()
            self._is_fresh = False
        if not self.watch.paused.topic_pauses:
            known_pauses = () if self.watch.has_table else None
            guarded = replace(limits, known_pauses=known_pauses)
            batch = self._database.claim(guarded, leased_by)
            if batch is not None or not self.watch.current().topic_pauses:
                return batch
        return self._claim_during_pause(replace(limits, due_since=None), leased_by)

    def _claim_during_pause(self, limits: Limits, leased_by: str) -> Batch | None:
        paused, free = self._database.retrying(lambda: self._inspect(limits))
        self.watch.record(paused)
        batch = None
        if free:
            only = replace(limits, known_pauses=paused.topic_pauses, only=free)
            batch = self._database.claim(only, leased_by)
            # Another relay may have taken these rows. If they are offered again, they are locked instead.
            if batch is None and free != self._inspected:
                self.has_more = True
        self._inspected = free
        return batch

    def _inspect(self, limits: Limits) -> tuple[Paused, tuple[int, ...]]:
        """Return the current pauses, and the ids of the next due messages that no pause blocks.

        On the way, park paused messages, and restore some whose pause has ended.
        """
        database = self._database
        with database.transaction_between_claims() as cursor, locked_pauses(database) as paused:
            database.walk_indexes(cursor)
            if paused != self._swept_for:
                self._swept_for = paused
                self._due = _Sweep()
                self._parked = _Sweep()
            if monotonic() >= self._parked.next_at:
                self._restore(paused)
            if monotonic() >= self._due.next_at:
                self._park(paused)
            # A paused message blocks its aggregate even if another relay or broker is responsible for it.
            wider = replace(
                limits,
                topics=_with(limits.topics, paused.topics),
                reachable=_with(limits.reachable, paused.topics),
            )
            rows = rows_of(self._messages.filter(id__in=database.claimable_ids(wider)))
            paused_ids = held_back(database.alias, rows, paused.topics)
            if park(database, paused_ids):
                self.has_more = True
                if len(paused_ids) >= limits.rows:  # The sweep is faster for a large backlog.
                    self._due = _Sweep()
            return paused, tuple(sorted({row.id for row in rows} - paused_ids))

    def _park(self, paused: Paused) -> None:
        rows = self._next_rows(self._due, parked=False)
        paused_ids = held_back(self._database.alias, rows, paused.topics)
        has_moved = park(self._database, paused_ids) > 0
        self._schedule(self._due, at_once=has_moved and len(rows) == CHUNK)

    def _restore(self, paused: Paused) -> None:
        database = self._database
        sweep = self._parked
        if paused.ended and uses_sql(database.connection):
            moved = store_for(database.alias).restore(paused.topics)
            if moved.rows:
                self.has_more = True
                return
            sweep.has_skipped |= not moved.is_complete
        rows = self._next_rows(sweep, parked=True)
        restored, has_skipped = restore(database, rows, paused.topics)
        has_moved = restored > 0
        sweep.has_moved |= has_moved
        sweep.has_skipped |= has_skipped
        if sweep.after is not None:
            self._schedule(sweep, at_once=has_moved or bool(paused.ended))
            return
        # Restoring a row can free rows that this pass has already left behind.
        self._schedule(sweep, at_once=sweep.has_moved)
        has_more_to_restore = (
            sweep.has_moved or sweep.has_skipped or (rows and paused.topics.is_nothing)
        )
        if paused.ended and not has_more_to_restore:
            delete_pauses(database.alias, paused.ended)
        sweep.has_moved = False
        sweep.has_skipped = False

    def _schedule(self, sweep: _Sweep, *, at_once: bool) -> None:
        if at_once:
            sweep.next_at = 0.0
            self.has_more = True
        else:
            sweep.next_at = monotonic() + INTERVAL

    def _next_rows(self, sweep: _Sweep, *, parked: bool) -> list[Row]:
        """Return the next chunk of due messages or, if ``parked`` is true, of paused messages.

        The position is stored in ``sweep``. After the last chunk, the scan starts from the
        beginning again.
        """
        messages = self._messages.paused() if parked else self._messages.due()
        if sweep.after is not None:
            # The margins make an equal time match in SQLite, whose texts for it can differ in trailing zeros.
            due, pk = sweep.after
            low = as_parameter(due - _MICROSECOND, self._database.connection)
            high = as_parameter(due + _MICROSECOND, self._database.connection)
            messages = messages.filter(
                Q(available_at__gt=high) | Q(id__gt=pk), available_at__gt=low
            )
        rows = rows_of(messages.order_by("available_at", "id")[:CHUNK])
        if len(rows) == CHUNK:
            sweep.after = (rows[-1].due, rows[-1].id)
        else:
            sweep.after = None
        return rows


def _with(selection: TopicSelection, more: TopicSelection) -> TopicSelection:
    return TopicSelection((*more.rules, *selection.rules), selection.default)
