"""Write and read ``HistoryInterval``, which has one ring of rows for each period.

A row is reused when its interval has left the period, so nothing is ever deleted. A write succeeds
only if the row still has the version that was read, so no lock is held between two statements.

The history has its own rows, because messages are pruned, a past backlog leaves no trace, and many
projects have no Prometheus.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from time import sleep
from typing import Any, Final, NamedTuple

from django.db import IntegrityError
from django.db.models.fields.json import KeyTransform

from django_outbox.consumers.history.figures import (
    ANY_TASK,
    MISSING_CALLS,
    RELAYS,
    TOTAL,
    UNKNOWN,
    Figures,
    Series,
)
from django_outbox.databases.clock import EPOCH
from django_outbox.foundation.orm.reading_once import read_once
from django_outbox.models import HistoryInterval

#: The seconds after the end of a minute by which the running processes have stored their counts.
SETTLING: Final = 15
#: The most series in one row. It bounds the row's size if task names are generated.
MOST_SERIES: Final = 5_000
#: The number of processes whose last batch a row remembers.
_MOST_WRITERS: Final = 500
#: How often a write is tried while other processes change the row.
_TRIES = 10
#: The longest pause between two tries, in seconds.
_PAUSE = 0.1


@dataclass(frozen=True, slots=True)
class Period:
    """A span of time that ends now, divided into intervals. Times are minutes since 1970."""

    name: str
    step: int
    """The minutes in one interval."""
    length: int
    """The number of intervals."""

    def start_of(self, minute: int) -> int:
        """Return the first minute of the interval that contains this minute."""
        return minute - minute % self.step

    def slot_of(self, minute: int) -> str:
        """Return the primary key of the row for the interval that contains this minute."""
        # Two more rows hold the intervals that have begun but are not shown yet.
        return f"{self.name}-{minute // self.step % (self.length + 2)}"


HOUR: Final = Period("hour", 1, 60)
DAY: Final = Period("day", 15, 96)
PERIODS: Final = (HOUR, DAY)


class Batch(NamedTuple):
    """Figures to add to the history of one minute."""

    minute: int
    """The minute by the clock of the process that has collected the figures."""
    figures: Mapping[Series, Figures]
    writer: str = ""
    """Identifies the process, if the figures contain counts that must be added only once."""
    number: int = 0
    """A number that is higher for each later batch of the writer."""


class Contended(Exception):
    """Other processes changed a row each time before it could be written."""


class MinuteRows:
    """The rows to which one minute belongs, one for each period."""

    def __init__(self, alias: str, minute: int) -> None:
        self._table = HistoryInterval.objects.using(alias)
        self._minute = minute
        self._rows = self._table.in_bulk([period.slot_of(minute) for period in PERIODS])

    def claim_measuring(self) -> bool:
        """Return True to the first process that asks, which should measure this minute's backlog."""
        return self._change(HOUR, lambda row: None if row.is_measured else {"is_measured": True})

    def add(self, batch: Batch) -> None:
        """Merge the batch into the rows. After an error, it is safe to add the same batch again."""
        for period in PERIODS:
            self._change(period, partial(_with_batch, batch))

    def _change(
        self, period: Period, change: Callable[[HistoryInterval], dict[str, Any] | None]
    ) -> bool:
        slot = period.slot_of(self._minute)
        start = period.start_of(self._minute)
        for _ in range(_TRIES):
            stored = self._rows.get(slot)
            row = stored
            if row is None or row.start != start:  # The slot is new, or has an earlier interval.
                row = HistoryInterval(slot, start)
            changes = change(row)
            if changes is None:
                return False
            changes["version"] = stored.version + 1 if stored else 0
            for name, value in changes.items():
                setattr(row, name, value)
            if self._write(row, stored, changes):
                self._rows[slot] = row
                return True
            sleep(random.uniform(0, _PAUSE))  # noqa: S311 - spreads load
            self._rows.pop(slot, None)
            self._rows |= self._table.in_bulk([slot])
        raise Contended

    def _write(
        self, row: HistoryInterval, stored: HistoryInterval | None, changes: dict[str, Any]
    ) -> bool:
        if row is not stored:
            names = ("start", "version", "is_measured", "totals", "series", "writers")
            changes = {name: getattr(row, name) for name in names}
        if stored is not None:
            return bool(self._table.filter(pk=row.pk, version=row.version - 1).update(**changes))
        try:
            self._table.create(pk=row.pk, **changes)
        except IntegrityError:
            return False
        return True


def _column(series: Series) -> str:
    # The dashboard reads only the totals, which stay small however many consumers there are.
    return "totals" if series in (TOTAL, RELAYS, MISSING_CALLS) else "series"


def _figures(stored: Sequence[Any] | None) -> Figures:
    if not stored:
        return UNKNOWN
    return Figures(*stored[: len(Figures._fields)])  # A newer release may store more fields.


def _with_batch(batch: Batch, row: HistoryInterval) -> dict[str, Any] | None:
    """Return the columns that the batch changes, or None if it changes nothing."""
    writers = dict(row.writers)
    if batch.writer and writers.pop(batch.writer, -1) >= batch.number:
        return None
    columns = {"totals": dict(row.totals), "series": dict(row.series)}
    for series, figures in batch.figures.items():
        column = columns[_column(series)]
        key = series.key
        if key in column or len(column) < MOST_SERIES:
            column[key] = list(_figures(column.get(key)).merged(figures))
    changes: dict[str, Any] = {
        name: value for name, value in columns.items() if value != getattr(row, name)
    }
    if batch.writer:
        writers[batch.writer] = batch.number
        pairs = [[writer, number] for writer, number in writers.items()]
        changes["writers"] = pairs[-_MOST_WRITERS:]
    return changes or None


class Interval(NamedTuple):
    """One interval of a period, with the figures of the series that were asked for."""

    begins: datetime
    ends: datetime
    is_over: bool
    figures: Mapping[Series, Figures]


def with_companion(series: Series) -> tuple[Series, Series]:
    """Return the series, and the one from the same column that its charts may need as well."""
    companion = RELAYS if _column(series) == "totals" else ANY_TASK
    return series, companion


@read_once
def _stored(alias: str, wanted: tuple[Series, ...]) -> dict[tuple[str, int], dict[Series, Figures]]:
    """Return the figures of these series in every row, by the row's slot and start."""
    paths = {series.key: KeyTransform(series.key, _column(series)) for series in wanted}
    rows = HistoryInterval.objects.using(alias).annotate(**paths)
    return {
        (slot, start): dict(zip(wanted, map(_figures, values), strict=True))
        for slot, start, *values in rows.values_list("slot", "start", *paths)
    }


def stored_figures(
    alias: str, period: Period, now: datetime, only: Series | None = None
) -> Iterator[Figures]:
    """Yield the figures that the period has so far for all consumers, tasks and queues, or ``only`` one."""
    first = period.start_of(int(now.timestamp()) // 60) - period.length * period.step
    prefix = f"{period.name}-"
    if only is not None:
        # This is the query of the charts, so a page that shows both runs it once.
        for (slot, start), figures in _stored(alias, with_companion(only)).items():
            if slot.startswith(prefix) and start >= first:
                yield figures[only]
        return
    rows = HistoryInterval.objects.using(alias).filter(slot__startswith=prefix, start__gte=first)
    for column in rows.values_list("series", flat=True).iterator(chunk_size=10):
        yield from map(_figures, column.values())


def last_minute(alias: str, wanted: Iterable[Series], now: datetime) -> dict[Series, Figures]:
    """Return the figures of consumers or tasks in the last minute that is complete, from one row."""
    last = int(now.timestamp() - SETTLING) // 60 - 1
    rows = HistoryInterval.objects.using(alias).filter(slot=HOUR.slot_of(last), start=last)
    stored = rows.values_list("series", flat=True).first() or {}
    return {series: _figures(stored.get(series.key)) for series in wanted}


def read(alias: str, wanted: Sequence[Series], now: datetime) -> dict[Period, list[Interval]]:
    """Return all intervals of each period, oldest first. This takes one query.

    ``now`` is the database's time. The periods end with the last minute that is complete.
    """
    last = int(now.timestamp() - SETTLING) // 60 - 1
    stored = _stored(alias, tuple(wanted))
    unknown = dict.fromkeys(wanted, UNKNOWN)
    intervals: dict[Period, list[Interval]] = {}
    for period in PERIODS:
        intervals[period] = []
        for steps_ago in reversed(range(period.length)):
            start = period.start_of(last) - steps_ago * period.step
            interval = Interval(
                begins=EPOCH + timedelta(minutes=start),
                ends=EPOCH + timedelta(minutes=start + period.step),
                is_over=start + period.step - 1 <= last,
                figures=stored.get((period.slot_of(start), start), unknown),
            )
            intervals[period].append(interval)
    return intervals
