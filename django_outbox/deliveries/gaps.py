"""Keep track of the numbers that have not arrived in a queue.

The reader records the numbers after it has committed their events, and before it acknowledges them.
They are in the same database as the events, so a restore takes both back.

A false alarm teaches operators to ignore real ones, so the reader reports nothing if it is in
doubt, for example while late messages may still return, or after another program has read the
queue.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from typing import Final

from django_outbox.context import fitted
from django_outbox.databases import database_for
from django_outbox.messages.counts import Count, Ranges, union, without
from django_outbox.models import ReceivedSeries

#: The most ranges in each list of a row, and so in a printed command.
MOST_RANGES: Final = 100
_CHANGING: Final = (
    *("source", "numbered", "given_out", "highest", "unconfirmed", "missing", "is_reported"),
    "replay_filters",
)


def note_count(row: ReceivedSeries, count: Count, uncounted_until: int = 0) -> None:
    """Record that events have arrived, and what their header says about others. This does no I/O.

    :param uncounted_until: Up to this time, a process that records nothing may have taken events.
    """
    is_latest = count.numbered >= row.numbered and count.numbered > uncounted_until
    if is_latest and row.numbered <= uncounted_until and count.started <= uncounted_until:
        row.unconfirmed = without(row.unconfirmed, [(1, count.highest)])
        row.highest = max(row.highest, count.highest)
    if count.numbered > row.numbered and count.highest < row.given_out:
        # The sender's database has gone back, so it gives out these numbers again.
        note_arrived(row, [(count.highest + 1, row.highest)])
        row.highest = row.given_out = count.highest
    _extend(row, count.highest)
    note_arrived(row, count.numbers)
    if is_latest:
        row.source = count.source
        row.numbered = count.numbered
        row.given_out = max(row.given_out, count.highest, count.numbers[-1][1])
        rest = without(row.unconfirmed, count.confirmed)
        row.missing = union(row.missing, without(row.unconfirmed, rest))
        row.unconfirmed = rest


def note_arrived(row: ReceivedSeries, numbers: Ranges) -> None:
    """Stop waiting for these numbers. The report ends with the last missing one."""
    _extend(row, max((last for _, last in numbers), default=0))
    row.unconfirmed = without(row.unconfirmed, numbers)
    row.missing = without(row.missing, numbers)
    row.is_reported &= bool(row.missing)


def _extend(row: ReceivedSeries, highest: int) -> None:
    row.unconfirmed = union(row.unconfirmed, [(row.highest + 1, highest)])
    row.highest = max(row.highest, highest)


def edit_series(
    alias: str, queue: str, name: str, edit: Callable[[ReceivedSeries], object]
) -> ReceivedSeries:
    """Edit a row, which is created if needed, and return it. ``edit`` is repeated if the row changes meanwhile."""
    key = {"queue": fitted(queue), "name": name}
    rows = ReceivedSeries.objects.using(alias)
    while True:
        row = next(iter(rows.filter(**key)), None)
        if row is None:
            database_for(alias).insert_missing([ReceivedSeries(**key)])
            continue
        edit(row)
        row.unconfirmed = row.unconfirmed[-MOST_RANGES:]
        row.missing = _shortened(row.missing)
        values = {field: getattr(row, field) for field in _CHANGING}
        # The version is random, because a restore could bring back one that was counted.
        if rows.filter(id=row.id, version=row.version).update(
            **values, version=secrets.randbits(62)
        ):
            return row


def _shortened(missing: Sequence[Sequence[int]]) -> Ranges:
    """Join the oldest ranges if there are too many. The numbers between them then count as missing."""
    if len(missing) <= MOST_RANGES:
        return missing
    return [[missing[0][0], missing[-MOST_RANGES][1]], *missing[1 - MOST_RANGES :]]
