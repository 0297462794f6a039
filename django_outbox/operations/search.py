"""Find messages by unindexed columns, however large the table is.

Topics, errors and times of creation are in no index. A search by them is a series of capped queries: each
query reads a bounded number of rows, along an index, and the next one goes on from the id where it ended.
See docs/decisions/lists.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from time import monotonic
from typing import Any, NamedTuple

from django.db.models import Case, Max, Min, Q, QuerySet, When
from django.db.models.functions import Substr

from django_outbox.databases import database_for
from django_outbox.databases.bounded import ScalarQuery
from django_outbox.databases.clock import DatabaseNow, as_utc
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet

#: Rows of the table that one statement looks through.
ROWS_PER_QUERY = 100_000
#: Rows of an index up to which one query reads them all.
AT_ONCE = 300_000
#: The precision, in rows, of the bisection for a time; and the margin around that time.
NEAR = 1_000
_AROUND = timedelta(hours=1)
#: Characters of an error by which messages are told apart.
HEAD = 60

#: All that a condition may name; payload and headers are not read.
_COLUMNS = tuple(
    column.attname
    for column in OutboxMessage._meta.concrete_fields
    if column.attname not in {"payload", "headers"}
)


class Match(NamedTuple):
    """A message that was found."""

    id: int
    status: str
    topic: str
    error: str
    """The beginning of its last error."""
    is_in_flight: int


class QueryResult(NamedTuple):
    """What one statement has found, in the order of the ids."""

    matches: list[Match]
    looked_to: int | None
    """The id up to which the search has come; None: all was looked through."""


@dataclass(frozen=True, slots=True)
class IndexRows:
    """The rows of one index among which messages are looked for."""

    rows: OutboxMessageQuerySet
    """By conditions that the index knows, and no others: a planner that multiplies its guesses at these would
    expect so few rows that it reads the table instead."""
    order: tuple[str, ...] = ()
    """The columns by which the index orders them, before their ids."""
    is_by_id: bool = True
    """Whether that is the order of their ids, so that they can be read by one capped query after another."""


class _CappedQuery(NamedTuple):
    """The rows that one query reads."""

    parts: Sequence[QuerySet[Any, Any]] = ()
    """Rows of indexes; without any, those of the table within ``bounds``."""
    bounds: Q = Q()
    end: int | None = None
    """The id of its last row, where others may come behind it."""


@dataclass(frozen=True, slots=True)
class Search:
    """A search for messages. Nothing is read before it is iterated, and only one query's result is held."""

    wanted: OutboxMessageQuerySet
    sources: Sequence[IndexRows] = ()
    """Index ranges that together hold all wanted rows; empty: the whole table is searched."""
    after: int = 0
    """Only rows with a higher id."""
    before: int | None = None
    """Only rows with a lower id."""
    on_progress: Callable[[int], object] | None = None
    """Called after each query with the number of rows searched so far."""

    def batches(
        self, *, newest_first: bool = False, most: int | None = None, seconds: float | None = None
    ) -> Iterator[QueryResult]:
        """The result of each query. Ends early at ``most`` messages, and begins no query after ``seconds``."""
        until = None if seconds is None else monotonic() + seconds
        wanted = self.wanted.filter(_between(self.after, self.before))
        looked_through = 0
        known: set[int] = set()
        for query in self._queries(newest_first=newest_first):
            found = _read(query, wanted, newest_first=newest_first, most=most)
            matches = [match for match in found if match.id not in known]
            if most is not None and len(found) >= most:
                yield QueryResult(matches, found[-1].id)
                return
            yield QueryResult(matches, query.end)
            most = None if most is None else most - len(matches)
            if query.end is None:
                # Where a query of the table follows, it holds these once more.
                known.update(match.id for match in matches)
                continue
            looked_through += ROWS_PER_QUERY
            if self.on_progress is not None:
                self.on_progress(looked_through)
            if until is not None and monotonic() >= until:
                return

    def id_chunks(self, size: int) -> Iterator[list[int]]:
        """The ids of what is found, the oldest first, but nothing that was enqueued after the search began.

        Each chunk is held against the conditions once more when its turn comes.
        """
        last = OutboxMessage.objects.using(self.wanted.db).aggregate(id=Max("id"))["id"] or 0
        before = last + 1 if self.before is None else min(last + 1, self.before)
        for batch in replace(self, before=before).batches():
            ids = [match.id for match in batch.matches]
            for start in range(0, len(ids), size):
                still = self.wanted.filter(id__in=ids[start : start + size]).order_by("id")
                if chunk := list(still.values_list("id", flat=True)):
                    yield chunk

    def _queries(self, *, newest_first: bool) -> Iterator[_CappedQuery]:
        # Neither bounds nor a direction: what an index holds of a kind is read from its beginning.
        alias = self.wanted.db
        if self.sources:
            parts = [source.rows.order_by(*source.order, "id") for source in self.sources]
            are_small = _are_small(alias, parts)
            small = [rows[:AT_ONCE] for rows, fits in zip(parts, are_small, strict=True) if fits]
            if small:
                yield _CappedQuery(small)
            if len(small) == len(parts):
                return
        # Along the index where it goes by id, else along the primary key of the whole table.
        is_along_index = len(self.sources) == 1 and self.sources[0].is_by_id
        source = (
            self.sources[0] if is_along_index else IndexRows(OutboxMessage.objects.using(alias))
        )
        sign = "-" if newest_first else ""
        order = [f"{sign}{name}" for name in (*source.order, "id")]
        after, before = self.after, self.before
        while True:
            rows = source.rows.filter(_between(after, before)).order_by(*order)
            end = rows.values_list("id", flat=True)[ROWS_PER_QUERY - 1 : ROWS_PER_QUERY].first()
            if is_along_index:
                yield _CappedQuery([rows[:ROWS_PER_QUERY]], end=end)
            elif end is None:
                yield _CappedQuery(bounds=_between(after, before))
            else:
                # With both ends given, the primary key leads to no other rows.
                last = Q(id__gte=end) if newest_first else Q(id__lte=end)
                yield _CappedQuery(bounds=_between(after, before) & last, end=end)
            if end is None:
                return
            after, before = (after, end) if newest_first else (end, before)


def _between(after: int, before: int | None) -> Q:
    bounds = Q(id__gt=after) if after else Q()
    return bounds if before is None else bounds & Q(id__lt=before)


def _are_small(alias: str, parts: Sequence[OutboxMessageQuerySet]) -> list[bool]:
    """Whether each part has at most ``AT_ONCE`` rows."""
    behind = [ScalarQuery(rows.values("id")[AT_ONCE : AT_ONCE + 1]) for rows in parts]
    _now, *numbers = database_for(alias).scalars(behind)
    return [number == 0 for number in numbers]


def _read(
    query: _CappedQuery, wanted: OutboxMessageQuerySet, *, newest_first: bool, most: int | None
) -> list[Match]:
    """The wanted rows of the query."""
    if not query.parts:
        in_flight = Case(When(lease_expires_at__gt=DatabaseNow(), then=1), default=0)
        columns = ("id", "status", "topic", Substr("last_error", 1, HEAD), in_flight)
        rows = wanted.filter(query.bounds).order_by("-id" if newest_first else "id")
        return [Match(*row) for row in rows.values_list(*columns)[:most]]
    parts = [part.values(*_COLUMNS) for part in query.parts]
    found = database_for(wanted.db).search(
        parts, wanted, HEAD, newest_first=newest_first, most=most
    )
    return [Match(*row) for row in found]


def rows_of_time(
    alias: str, since: datetime | None, until: datetime | None
) -> tuple[int, int | None]:
    """The range of ids of the messages enqueued in this period, to narrow a search that ran out of time.

    Ids and times go up together, but for as long as a statement that writes many may take.
    """
    low = 0 if since is None else _row_at(alias, as_utc(since - _AROUND))
    if until is None:
        return low, None
    return low, _row_at(alias, as_utc(until + _AROUND)) + NEAR + 1


def _row_at(alias: str, moment: datetime) -> int:
    """An id shortly before that of the first message enqueued then, found by halving the table."""
    rows = OutboxMessage.objects.using(alias).order_by("id").values_list("id", "created_at")
    ends = rows.aggregate(low=Min("id"), high=Max("id"))
    low, high = (ends["low"] or 1) - 1, ends["high"] or 0
    while high - low > NEAR:
        middle = (low + high) // 2
        found = rows.filter(id__gt=middle).first()
        if found is not None and as_utc(found[1]) < moment:
            low = middle
        else:
            high = middle
    return low
