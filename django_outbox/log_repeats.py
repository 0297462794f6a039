"""Count the log records of a fault that repeats itself, so that it hides no other.

While ``counting_repeats`` lasts, only the first warning or error of a kind is written as it is. Those that
follow are counted, in lines that come after 10 s, 20 s, 40 s and so on; the last one says that it is over.

``Repeats`` is a filter in every logger of this package, and a thread writes the lines that are due.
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
from typing import Final, TypeAlias

from django_outbox.logs import package_loggers
from django_outbox.times import in_words

#: Seconds until the first line that counts; each further one takes twice as long as the one before.
_FIRST_INTERVAL: Final = 10.0
_LONGEST_INTERVAL: Final = 600.0
#: Seconds without another record after which a fault is over: twice its longest pause, within these bounds.
_SHORTEST_QUIET: Final = 60.0
_LONGEST_QUIET: Final = 600.0
#: Seconds between two searches for lines that are due.
_DUE_INTERVAL: Final = 2.0
#: Kinds that are told apart, and how many of them may differ by their reason alone.
_MOST_KINDS: Final = 500
_MOST_REASONS: Final = 10

#: What makes a kind, beside event and reason: names out of code and settings, never a value of a message.
_FIELDS = ("topic", "consumer", "queue", "publisher", "database", "error", "raised_at", "path")
#: No warning, but as frequent as the failures that it follows.
_FREQUENT: Final = "delivery_retried"
#: The event that ends an outage, and the one that began it.
_ENDS: Final = {
    "breaker_closed": "breaker_opened",
    "database_back": "database_away",
    "receiving_again": "receiving_ended",
}
#: Their reason may change while the outage lasts, and its end has a line of its own.
_OUTAGES: Final = {*_ENDS, *_ENDS.values()}

SeriesKey: TypeAlias = tuple[str, ...]
"""Event, ``_FIELDS`` and reason."""


def _kind_of(record: logging.LogRecord) -> SeriesKey:
    event = str(getattr(record, "event", ""))
    if event == "breaker_still_open":
        event = "breaker_opened"
    reason = "" if event in _OUTAGES else str(getattr(record, "reason", ""))
    fields = (str(getattr(record, name, "")) for name in _FIELDS)
    return event, *fields, re.sub(r"\d+", "", reason)


class _Summary(logging.LogRecord):
    """A record that counts others."""


class _Series:
    """The records of one kind, the first of which was written. Times are those of the clock."""

    def __init__(self, first: logging.LogRecord, now: float) -> None:
        self._latest, self._level = first, first.levelno
        self._began_at = self._last_at = self._counted_at = now
        self._interval = _FIRST_INTERVAL
        self._longest_pause = 0.0
        self._total = _messages_of(first)
        self.uncounted = 0
        """Messages since the last line."""
        self.repeats = 0

    def add(self, record: logging.LogRecord, now: float) -> None:
        self._longest_pause = max(self._longest_pause, now - self._last_at)
        self._latest, self._level, self._last_at = record, record.levelno, now
        self._total += _messages_of(record)
        self.uncounted += _messages_of(record)
        self.repeats += 1

    def restart(self, now: float) -> None:
        """The outage has ended, which another record says. Should it begin again, that is counted soon."""
        self.uncounted, self._counted_at, self._interval = 0, now, _FIRST_INTERVAL

    def is_due(self, now: float) -> bool:
        # After a pause it may be over, and the last line counts the rest.
        is_recent = now - self._last_at < _FIRST_INTERVAL
        return is_recent and now >= self._counted_at + self._interval

    def is_over(self, now: float) -> bool:
        quiet = min(max(2 * self._longest_pause, _SHORTEST_QUIET), _LONGEST_QUIET)
        # One alone may be the first of many that come rarely.
        return now - self._last_at >= (quiet if self.repeats else _LONGEST_QUIET)

    def count(self, now: float) -> logging.LogRecord:
        """A record like the latest one that counts those since the last line."""
        words = f"{self.uncounted:,} more of these in {_in_words(now - self._counted_at)}"
        self._counted_at, self._interval = now, min(2 * self._interval, _LONGEST_INTERVAL)
        return self._summary(words, self._level)

    def end(self, now: float) -> logging.LogRecord:
        """A record like the latest one that says that no more of them come."""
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
    """Lets the first record of each kind pass and counts the others. Any thread may use it."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._process = os.getpid()
        self._lock = threading.Lock()
        self._series: dict[SeriesKey, _Series] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether the record is written: it is no fault, or the first of its kind."""
        is_fault = record.levelno >= logging.WARNING or getattr(record, "event", "") == _FREQUENT
        # A forked process has the filter and not the thread that writes what was counted.
        is_counted = is_fault and self._process == os.getpid() and not isinstance(record, _Summary)
        if not is_counted or self.admit(record):
            return True
        # Whoever asks for a line about every delivery gets one about every failure, too.
        record.levelno, record.levelname = logging.DEBUG, logging.getLevelName(logging.DEBUG)
        return logging.getLogger(record.name).isEnabledFor(logging.DEBUG)

    def admit(self, record: logging.LogRecord) -> bool:
        """Whether the fault is the first of its kind. False: it was counted."""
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
        """The lines whose time has come; ``at_the_end`` those for all that no line has counted."""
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
        """The kind itself, or one that stands for several where there are too many."""
        if kind in self._series:
            return kind
        if sum(other[:-1] == kind[:-1] for other in self._series) >= _MOST_REASONS:
            kind = (*kind[:-1], "any other")
        return kind if len(self._series) < _MOST_KINDS else kind[:1]


@contextmanager
def counting_repeats() -> Iterator[None]:
    """While the block lasts, write the first record of each kind and count the others, in all threads.

    For processes that work on their own.
    """
    repeats, ended = Repeats(), threading.Event()

    def write_due() -> None:
        while not ended.wait(_DUE_INTERVAL):
            add_filter()  # modules may be imported late
            _write(repeats.due())

    def add_filter() -> None:
        for logger in package_loggers():
            logger.addFilter(repeats)

    add_filter()
    writer = threading.Thread(target=write_due, name="outbox logs", daemon=True)
    writer.start()
    try:
        yield
    finally:
        ended.set()
        writer.join()
        for logger in package_loggers():
            logger.removeFilter(repeats)
        _write(repeats.due(at_the_end=True))


def _write(lines: list[logging.LogRecord]) -> None:
    for line in lines:
        logging.getLogger(line.name).handle(line)
