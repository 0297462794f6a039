"""Summarise repeated log records, so that one recurring problem does not hide the others.

While ``counting_repeats()`` is active, only the first warning or error of each kind is logged in
full. Later ones are counted and reported in summaries after 10, 20, 40 seconds and so on. A last
summary says that the problem has stopped. ``Repeats`` is added as a filter to every logger of this
package, and a background thread writes the summaries.
"""

from __future__ import annotations

import logging
import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from time import monotonic
from typing import Final

from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.logs import package_loggers
from django_outbox.foundation.logs.times import in_words

#: Seconds until the first summary. The interval doubles after each summary.
_FIRST_INTERVAL: Final = 10.0
_LONGEST_INTERVAL: Final = 600.0
#: A problem counts as over when no record has arrived for twice the longest gap between its
#: records. These are the limits of that time, in seconds.
_SHORTEST_QUIET: Final = 60.0
_LONGEST_QUIET: Final = 600.0
#: Seconds between two checks for summaries that are due.
_DUE_INTERVAL: Final = 2.0
#: The maximum number of groups of similar log records that are counted separately, and how many of
#: these groups may differ only in their reason.
_MOST_KINDS: Final = 500
_MOST_REASONS: Final = 10

#: The attributes by which similar log records are grouped, in addition to their event and reason.
#: They contain names from code and settings, never values from a message.
_FIELDS = (
    "topic",
    "consumer",
    "queue",
    "publisher",
    "database",
    "error",
    "raised_at",
    "path",
    "task",
    "option",
)
#: This event is summarised even below the warning level, because it follows every failure.
_FREQUENT: Final = "delivery_retried"
#: These events are never summarised, because each is the only record of work that must be repeated.
_ONLY_RECORDS: Final = {"call_missing"}
#: Maps each event that ends an outage to the event that starts it.
_ENDS: Final = {
    "breaker_closed": "breaker_opened",
    "database_back": "database_away",
    "receiving_again": "receiving_ended",
}
#: The events of an outage. Their reason is ignored because it can change during the outage, and
#: they need no final summary because another event reports the end.
_OUTAGES: Final = {*_ENDS, *_ENDS.values()}

type SeriesKey = tuple[str, ...]
"""The values by which similar log records are grouped: the event, ``_FIELDS`` and the reason."""


def _kind_of(record: logging.LogRecord) -> SeriesKey:
    event = str(getattr(record, "event", ""))
    if event == "breaker_still_open":
        event = "breaker_opened"
    reason = "" if event in _OUTAGES else str(getattr(record, "reason", ""))
    fields = (str(getattr(record, name, "")) for name in _FIELDS)
    return event, *fields, re.sub(r"\d+", "", reason)


class _Summary(logging.LogRecord):
    """A log record that reports how many similar records were suppressed."""


class _Series:
    """Counts the similar log records that follow a first one, which was logged in full.

    All times are seconds from the clock of ``Repeats``.
    """

    def __init__(self, first: logging.LogRecord, now: float) -> None:
        self._latest, self._level = first, first.levelno
        self._began_at = self._last_at = self._counted_at = now
        self._interval = _FIRST_INTERVAL
        self._longest_pause = 0.0
        self._total = _messages_of(first)
        self.uncounted = 0
        """The number of messages in suppressed log records that no summary has reported yet."""
        self.repeats = 0

    def add(self, record: logging.LogRecord, now: float) -> None:
        self._longest_pause = max(self._longest_pause, now - self._last_at)
        self._latest, self._level, self._last_at = record, record.levelno, now
        self._total += _messages_of(record)
        self.uncounted += _messages_of(record)
        self.repeats += 1

    def restart(self, now: float) -> None:
        """Reset the count of suppressed records, and make the time between summaries short again.

        This is called when an outage ends, so that the next outage is reported without a long
        delay.
        """
        self.uncounted, self._counted_at, self._interval = 0, now, _FIRST_INTERVAL

    def is_due(self, now: float) -> bool:
        # After a gap the problem may be over, so leave the remaining count to the final summary.
        is_recent = now - self._last_at < _FIRST_INTERVAL
        return is_recent and now >= self._counted_at + self._interval

    def is_over(self, now: float) -> bool:
        quiet = min(max(2 * self._longest_pause, _SHORTEST_QUIET), _LONGEST_QUIET)
        # Wait longer after a single record, because it may be the first of an infrequent series.
        return now - self._last_at >= (quiet if self.repeats else _LONGEST_QUIET)

    def count(self, now: float) -> logging.LogRecord:
        """Return a summary record that says how many records were suppressed since the last
        summary.
        """
        words = f"{self.uncounted:,} more of these in {_in_words(now - self._counted_at)}"
        self._counted_at, self._interval = now, min(2 * self._interval, _LONGEST_INTERVAL)
        return self._summary(words, self._level)

    def end(self, now: float) -> logging.LogRecord:
        """Return the final summary record, which says that the problem has stopped.

        It repeats the first line of the latest record, and adds the total count and the duration.
        """
        lasted, quiet = self._last_at - self._began_at, now - self._last_at
        words = (
            f"over: {self._total:,} of these in {_in_words(lasted)}, none for {_in_words(quiet)}"
        )
        return self._summary(words, min(self._level, logging.WARNING))

    def _summary(self, words: str, level: int) -> logging.LogRecord:
        latest, text = self._latest, self._latest.getMessage().partition("\n")[0]
        place = latest.name, level, latest.pathname, latest.lineno
        summary = _Summary(*place, "%s (%s)", (text, words), None)
        summary.__dict__ = {**vars(latest), **vars(summary), "count": self.uncounted}
        self.uncounted = 0
        return summary


def _messages_of(record: logging.LogRecord) -> int:
    return int(getattr(record, "count", 1))


def _in_words(seconds: float) -> str:
    return in_words(timedelta(seconds=round(seconds, 1)))


class Repeats(logging.Filter):
    """A thread-safe log filter that suppresses and counts repetitions of a warning or error.

    The first of a series of similar records is logged in full.
    """

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._process = os.getpid()
        self._lock = threading.Lock()
        self._series: dict[SeriesKey, _Series] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log the record.

        A record that repeats a recent problem is counted and lowered to the ``DEBUG`` level, so it
        is logged only if that level is enabled.
        """
        is_fault = record.levelno >= logging.WARNING or getattr(record, "event", "") == _FREQUENT
        # A forked process inherits the filter, but not the thread that writes the summaries.
        is_counted = is_fault and self._process == os.getpid() and not isinstance(record, _Summary)
        if not is_counted or self.admit(record):
            return True
        # At DEBUG level every delivery is logged, so log every failure too.
        record.levelno, record.levelname = logging.DEBUG, logging.getLevelName(logging.DEBUG)
        return logging.getLogger(record.name).isEnabledFor(logging.DEBUG)

    def admit(self, record: logging.LogRecord) -> bool:
        """Return True if the record should be logged, because no similar record was logged
        recently.

        Otherwise count the record for the next summary, and return False.
        """
        if getattr(record, "event", "") in _ONLY_RECORDS:
            return True
        now, kind = self._clock(), _kind_of(record)
        with self._lock:
            if outage := self._series.get((_ENDS.get(kind[0], ""), *kind[1:])):
                outage.restart(now)
            kind = self._bounded(kind)
            if kind not in self._series:
                self._series[kind] = _Series(record, now)
                return True
            self._series[kind].add(record, now)
            return False

    def due(self, *, at_the_end: bool = False) -> list[logging.LogRecord]:
        """Return the log records that summarise suppressed repetitions and should be written now.

        If ``at_the_end`` is true, return a summary for every count that has not been reported yet.
        """
        now = self._clock()
        lines = []
        with self._lock:
            for kind, series in list(self._series.items()):
                is_over = series.is_over(now)
                if is_over:
                    del self._series[kind]
                if is_over and series.repeats and kind[0] not in _OUTAGES:
                    lines.append(series.end(now))
                elif series.uncounted and (is_over or at_the_end or series.is_due(now)):
                    lines.append(series.count(now))
        return lines

    def _bounded(self, kind: SeriesKey) -> SeriesKey:
        """Return the tuple by which similar log records are grouped and counted.

        This is ``kind`` itself, or a less specific tuple if there are already too many groups.
        """
        if kind in self._series:
            return kind
        if sum(other[:-1] == kind[:-1] for other in self._series) >= _MOST_REASONS:
            kind = (*kind[:-1], "any other")
        return kind if len(self._series) < _MOST_KINDS else kind[:1]


@contextmanager
def counting_repeats() -> Iterator[None]:
    """Summarise repeated warnings and errors from all threads while the ``with`` block runs.

    It is meant for unattended processes, such as relays and consumers.
    """
    repeats, track = Repeats(), Track("logs", object())

    def write_due() -> float:
        add_filter()  # Modules that were imported later have new loggers.
        _write(repeats.due())
        return _DUE_INTERVAL

    def add_filter() -> None:
        for logger in package_loggers():
            logger.addFilter(repeats)

    add_filter()
    agenda.plan(write_due, _DUE_INTERVAL, track=track)
    try:
        yield
    finally:
        agenda.cancel(track)
        agenda.finish(track)
        for logger in package_loggers():
            logger.removeFilter(repeats)
        _write(repeats.due(at_the_end=True))


def _write(lines: list[logging.LogRecord]) -> None:
    for line in lines:
        logging.getLogger(line.name).handle(line)
