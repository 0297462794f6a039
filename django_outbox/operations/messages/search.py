"""Search a large outbox table by columns that have no index.

The topic, error and creation time are not indexed. A search by these columns runs a series of
queries. Each query reads a limited number of rows in index order, and the next query continues from
the last id. See docs/decisions/admin.md.

A full index would make the search faster, but every enqueue, claim and settle would have to update it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import chain
from math import inf
from time import monotonic
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import Case, F, Max, Min, Q, QuerySet, When
from django.db.models.functions import Substr

from django_outbox.databases import database_for
from django_outbox.databases.bounded import ScalarQuery
from django_outbox.databases.clock import DatabaseNow, as_moment, as_utc
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet

#: The number of rows that one query scans.
ROWS_PER_QUERY = 100_000
#: An index range with at most this many rows is read in a single query.
AT_ONCE = 300_000
#: The number of a search's candidates that one query checks.
CANDIDATES_PER_QUERY = 10_000
#: NEAR is the size of the id range at which the binary search for a timestamp stops. _AROUND is the
#: safety margin that is added to the timestamp.
NEAR = 1_000
_AROUND = timedelta(hours=1)
#: The number of leading characters of an error that a search returns for each match.
HEAD = 60

#: The columns that a search condition may use. The payload and headers are not read.
_COLUMNS = tuple(
    column.attname
    for column in OutboxMessage._meta.concrete_fields
    if column.attname not in {"payload", "headers"} and not column.db_column
)
_RENAMED = {
    column.db_column: F(column.attname)
    for column in OutboxMessage._meta.concrete_fields
    if column.db_column
}


class Match(NamedTuple):
    """A summary of one message that a search found."""

    id: int
    status: str
    topic: str
    error: str
    """The beginning of the message's last error."""
    is_in_flight: int


class QueryResult(NamedTuple):
    """The matches that one query found, ordered by id."""

    matches: list[Match]
    looked_to: int | None
    """The last id that was scanned, or None if this query left no rows to scan."""


@dataclass(frozen=True, slots=True)
class IndexRows:
    """A range of one index in which to search for messages."""

    rows: OutboxMessageQuerySet
    """A queryset that is filtered only by indexed columns.

    With additional conditions, the query planner would underestimate the number of rows and scan
    the table instead of the index.
    """
    order: tuple[str, ...] = ()
    """The columns that precede the id in the index's sort order."""
    is_by_id: bool = True
    """Whether the index returns the rows in id order, so that a search can page through it by id.
    """


class _CappedQuery(NamedTuple):
    """The limited set of rows that one query of a search scans."""

    parts: Sequence[QuerySet[Any, Any]] = ()
    """The index ranges to read. If this is empty, the table rows within ``bounds`` are read."""
    bounds: Q = Q()
    end: int | None = None
    """The id of the last row that the query reads, or None if no rows follow it."""


@dataclass(frozen=True, slots=True)
class MessageSearch:
    """A search for messages that runs as a series of queries, each of which scans a limited number
    of rows.

    Only one query's result is in memory at a time.
    """

    wanted: OutboxMessageQuerySet
    sources: Sequence[IndexRows] = ()
    """Index ranges that together contain all wanted rows. If empty, the whole table is searched."""
    after: int = 0
    """Search only rows whose id is higher than this."""
    before: int | None = None
    """Search only rows whose id is lower than this."""
    on_progress: Callable[[int], object] | None = None
    """Called with the number of rows scanned so far, after each query that leaves more to scan."""
    reads_headers: bool = False
    """Whether the conditions of ``wanted`` use the headers."""
    reads_deliveries: bool = False
    """Whether they look up the deliveries of each message."""
    reads_aggregates: bool = False
    """Whether they look up the other messages of each message's aggregate."""
    candidates: Sequence[QuerySet[Any, Any]] = ()
    """Queries for primary keys that include those of all wanted rows. They take the place of ``sources``."""
    most_rows: int = sys.maxsize
    """Lowers the number of rows that one query scans, and so the number of matches in memory."""

    def batches(
        self, *, newest_first: bool = False, most: int | None = None, seconds: float | None = None
    ) -> Iterator[QueryResult]:
        """Run the search, and yield the ``QueryResult`` of each query.

        The search ends when all rows have been scanned or ``most`` messages have been found. After
        ``seconds``, it ends as soon as it has a position from which another search can continue.
        """
        until = None if seconds is None else monotonic() + seconds
        wanted = self.wanted.filter(_between(self.after, self.before))
        columns = (*_COLUMNS, "headers") if self.reads_headers else _COLUMNS
        looked_through = 0
        known: set[int] = set()
        for query in self._queries(newest_first=newest_first):
            with self._reading():
                found = _read(
                    query,
                    wanted,
                    columns,
                    newest_first=newest_first,
                    most=most,
                    sorts_first=self.reads_aggregates,
                )
            matches = [match for match in found if match.id not in known]
            if most is not None and len(found) >= most:
                yield QueryResult(matches, found[-1].id)
                return
            yield QueryResult(matches, query.end)
            most = None if most is None else most - len(matches)
            if query.end is None:
                # A table scan may follow and find these rows again, so remember them to avoid
                # duplicates.
                known.update(match.id for match in matches)
                continue
            looked_through += min(ROWS_PER_QUERY, self.most_rows)
            if self.on_progress is not None:
                self.on_progress(looked_through)
            if until is not None and monotonic() >= until:
                return

    def id_chunks(self, size: int) -> Iterator[list[int]]:
        """Yield the primary keys of the matching messages, in ascending lists of at most ``size``.

        Messages that were enqueued after the search began are excluded. Each chunk is checked
        against the conditions again just before it is yielded.
        """
        last = OutboxMessage.objects.using(self.wanted.db).aggregate(id=Max("id"))["id"] or 0
        before = last + 1 if self.before is None else min(last + 1, self.before)
        for batch in replace(self, before=before).batches():
            ids = [match.id for match in batch.matches]
            for start in range(0, len(ids), size):
                still = self.wanted.filter(id__in=ids[start : start + size]).order_by("id")
                if chunk := list(still.values_list("id", flat=True)):
                    yield chunk

    def _reading(self) -> AbstractContextManager[None]:
        return (
            database_for(self.wanted.db).reading_many() if self.reads_deliveries else nullcontext()
        )

    def _candidate_ids(self) -> list[int] | None:
        """Return the candidates in the range of the search, or None if it must scan instead."""
        if not self.candidates:
            return None
        with self._reading():
            found = database_for(self.wanted.db).id_lists(self.candidates, AT_ONCE + 1)
        if any(len(each) > AT_ONCE for each in found):
            return None
        return [pk for pk in set(chain(*found)) if pk and self.after < pk < (self.before or inf)]

    def _queries(self, *, newest_first: bool) -> Iterator[_CappedQuery]:
        alias = self.wanted.db
        at_once = min(AT_ONCE, self.most_rows)
        per_query = min(ROWS_PER_QUERY, self.most_rows)
        if (ids := self._candidate_ids()) is not None:
            ids.sort(reverse=newest_first)
            for start in range(0, max(len(ids), 1), CANDIDATES_PER_QUERY):
                part = ids[start : start + CANDIDATES_PER_QUERY]
                end = part[-1] if start + len(part) < len(ids) else None
                yield _CappedQuery(bounds=Q(database_for(alias).has_pk_in(part or [0])), end=end)
            return
        # Small index ranges are read in full from their start, without id bounds or a direction.
        if self.sources:
            parts = [source.rows.order_by(*source.order, "id") for source in self.sources]
            are_small = _are_small(alias, parts, at_once)
            small = [rows[:at_once] for rows, fits in zip(parts, are_small, strict=True) if fits]
            if small:
                yield _CappedQuery(small)
            if len(small) == len(parts):
                return
        # Scan the index if it is in id order. Otherwise, scan the whole table by primary key.
        is_along_index = len(self.sources) == 1 and self.sources[0].is_by_id
        source = (
            self.sources[0] if is_along_index else IndexRows(OutboxMessage.objects.using(alias))
        )
        sign = "-" if newest_first else ""
        order = [f"{sign}{name}" for name in (*source.order, "id")]
        after, before = self.after, self.before
        while True:
            rows = source.rows.filter(_between(after, before)).order_by(*order)
            end = rows.values_list("id", flat=True)[per_query - 1 : per_query].first()
            if is_along_index:
                yield _CappedQuery([rows[:per_query]], end=end)
            elif end is None:
                yield _CappedQuery(bounds=_between(after, before))
            else:
                # Bound both ends of the range, so that the primary key scan reads no other rows.
                last = Q(id__gte=end) if newest_first else Q(id__lte=end)
                yield _CappedQuery(bounds=_between(after, before) & last, end=end)
            if end is None:
                return
            after, before = (after, end) if newest_first else (end, before)


def _between(after: int, before: int | None) -> Q:
    bounds = Q(id__gt=after) if after else Q()
    return bounds if before is None else bounds & Q(id__lt=before)


def _are_small(alias: str, parts: Sequence[OutboxMessageQuerySet], most: int) -> list[bool]:
    """Return, for each queryset, whether it has no more than ``most`` rows."""
    behind = [ScalarQuery(rows.values("id")[most : most + 1]) for rows in parts]
    _now, *numbers = database_for(alias).scalars(behind)
    return [number == 0 for number in numbers]


def _read(
    query: _CappedQuery,
    wanted: OutboxMessageQuerySet,
    columns: Sequence[str],
    *,
    newest_first: bool,
    most: int | None,
    sorts_first: bool,
) -> list[Match]:
    """Run one query of a search and return the rows that match ``wanted``."""
    if not query.parts:
        in_flight = Case(When(lease_expires_at__gt=DatabaseNow(), then=1), default=0)
        shown = ("id", "status", "topic", Substr("last_error", 1, HEAD), in_flight)
        rows = wanted.filter(query.bounds).order_by("-id" if newest_first else "id")
        return [Match(*row) for row in rows.values_list(*shown)[:most]]
    # The parts stand in for the table, so their columns need the names that they have there.
    parts = [part.values(*columns, **_RENAMED) for part in query.parts]
    found = database_for(wanted.db).search(
        parts, wanted, HEAD, newest_first=newest_first, limit=most, sorts_first=sorts_first
    )
    return [Match(*row) for row in found]


def rows_of_time(
    alias: str, since: datetime | None, until: datetime | None
) -> tuple[int, int | None]:
    """Return two row ids between which lie the messages enqueued from ``since`` to ``until``.

    The first is 0 if ``since`` is None, and the second is None if ``until`` is None. The range is
    used to narrow a search that timed out. It is approximate because the order of ids can differ
    from the order of creation times by up to the duration of a bulk insert.
    """
    low = 0 if since is None else _row_at(alias, as_utc(since - _AROUND))
    if until is None:
        return low, None
    return low, _row_at(alias, as_utc(until + _AROUND)) + NEAR + 1


def _row_at(alias: str, moment: datetime) -> int:
    """Find, by binary search, an id shortly before the first message enqueued at ``moment``."""
    rows = OutboxMessage.objects.using(alias).order_by("id").values_list("id", "created_at")
    ends = rows.aggregate(low=Min("id"), high=Max("id"))
    low, high = (ends["low"] or 1) - 1, ends["high"] or 0
    while high - low > NEAR:
        middle = (low + high) // 2
        found = rows.filter(id__gt=middle).first()
        if found is not None and as_moment(found[1], connections[alias]) < moment:
            low = middle
        else:
            high = middle
    return low
