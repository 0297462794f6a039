"""Read expired rows a chunk at a time, without reading those that must stay again for each chunk."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from math import inf
from typing import Any, Final

from django.db.models import QuerySet

from django_outbox.databases import database_for

#: Times are compared with this margin, because SQLite and MongoDB store fewer digits than a parameter has.
_MARGIN: Final = timedelta(milliseconds=1)


@dataclass(slots=True)
class Walk:
    """A position in an index whose values need not be unique. Call ``read()`` and ``advance()`` in turn."""

    column: str
    """The indexed column, which is a time or the id."""
    kept: int = 0
    """The number of rows that were passed without being deleted."""
    is_finished: bool = False
    rests_until: float = inf
    """The monotonic time after which a finished walk is started again."""
    _after: Any = None
    # If a whole chunk has the same time, the rows up to ``_tied_until`` are read in the order of their ids.
    _tied_until: datetime | None = None
    _last_id: Any = None
    _read: list[tuple[Any, Any]] = field(default_factory=list)
    _passed: set[Any] = field(default_factory=set)

    def read(self, rows: QuerySet[Any], most: int) -> list[Any]:
        """Return the ids of up to ``most`` further rows. ``rows`` must be ordered by the column."""
        if self._after is not None:
            rows = rows.filter(**{f"{self.column}__gt": self._after})
        if self._tied_until is None:
            self._read = read_in_order(rows.values_list("pk", self.column)[:most])
        else:
            rows = rows.filter(**{f"{self.column}__lte": self._tied_until}).order_by("pk")
            rows = rows if self._last_id is None else rows.filter(pk__gt=self._last_id)
            self._read = list(rows.values_list("pk", self.column)[:most])
        return [pk for pk, _ in self._read if pk not in self._passed]

    def advance(self, most: int, deleted: int) -> None:
        """Move past the latest chunk, of which ``deleted`` rows are gone."""
        ids, is_full = {pk for pk, _ in self._read}, len(self._read) == most
        self.kept += max(len(ids - self._passed) - deleted, 0)
        if self._tied_until is not None:
            self._last_id = self._read[-1][0] if is_full else None
            if not is_full:
                self._after, self._tied_until = self._tied_until, None
            return
        self._passed, self.is_finished = ids, not is_full
        if not is_full:
            return
        first, last = self._read[0][1], self._read[-1][1]
        if not isinstance(last, datetime):
            self._after = last
            return
        # The next chunk overlaps this one, because more rows may have the last one's time.
        self._after = max(last - _MARGIN, self._after or last - _MARGIN)
        if deleted < most and last - first <= 2 * _MARGIN:
            self._tied_until = last + _MARGIN


def read_in_order(rows: QuerySet[Any]) -> list[Any]:
    """Evaluate a queryset through the index of its order, even if the table's statistics are out of date."""
    database = database_for(rows.db)
    with database.transaction() as cursor:
        database.walk_indexes(cursor)
        return list(rows)
