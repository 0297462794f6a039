"""Hide paused messages and deliveries from claims by moving their due time, and restore them.

A row is *parked* by adding 7,200 years to its due time. It stays pending, keeps its order among the other
parked rows, and gets its exact due time back when it is restored. docs/decisions/pauses.md gives the reasons.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any, Final

from django.conf import settings
from django.db import connections
from django.db.models import DateTimeField, F, Func, Q, Value

#: The number of years that are added to the due time of a paused row. The calendar repeats every
#: 400 years, so only the year changes. Do not change this number, because stored rows depend on it.
_YEARS: Final = 7200
SHIFT: Final = timedelta(days=146_097 * _YEARS // 400)
#: A due time in this range means that the row is parked: a pause has moved it into the far future.
PARKED_FROM: Final = datetime(9100, 1, 1, tzinfo=UTC)
PARKED_UNTIL: Final = datetime(9700, 1, 1, tzinfo=UTC)

_SHIFTED: Final = {
    # In hours, because PostgreSQL would add days and years in the session's time zone.
    "postgresql": f"(%(expressions)s {{sign}} INTERVAL '{SHIFT.days * 24} hours')",
    "mysql": f"(%(expressions)s {{sign}} INTERVAL {_YEARS} YEAR)",
    # SQLite compares timestamps as text, so the digits after the year must not be reformatted.
    "sqlite": f"((substr(%(expressions)s, 1, 4) {{sign}} {_YEARS}) || substr(%(expressions)s, 5))",
}

# For each given row, the first parked row of its aggregate that was never attempted, and the first that was. The
# comparisons are written as ranges, so that only the indexes by aggregate have the requested order. The last
# condition is evaluated once, and saves these lookups if no row is parked.
FIRST_PARKED: Final = """
SELECT (
    SELECT id FROM {table} AS other {by_aggregate}
    WHERE status = 'pending' AND attempts = 0 AND aggregate_id <> ''
        AND {from_first_parked} AND aggregate_type = one.aggregate_type AND {parked} AND NOT {unordered}
    ORDER BY aggregate_id, aggregate_type, available_at, id LIMIT 1
), (
    SELECT id FROM {table} AS other {by_aggregate}
    WHERE status = 'pending' AND attempts > 0 AND aggregate_type = one.aggregate_type
        AND {same_id} AND {parked} AND NOT {unordered}
    ORDER BY aggregate_id, id LIMIT 1
)
FROM {table} AS one WHERE id IN ({ids}) AND (
    SELECT id FROM {table} AS other {by_due_time} WHERE status = 'pending' AND {parked}
    ORDER BY available_at LIMIT 1
) IS NOT NULL
"""
_FROM, _UNTIL = (f"'{each:%Y-%m-%d %H:%M:%S}'" for each in (PARKED_FROM, PARKED_UNTIL))
_SAME_ID: Final = "aggregate_id = one.aggregate_id"
#: The conditions that are inserted into the ``FIRST_PARKED`` template. Only PostgreSQL needs them
#: written as ranges.
PARKED_WORDS: Final = {
    "parked": f"available_at >= {_FROM} AND available_at < {_UNTIL}",
    "from_first_parked": _SAME_ID,
    "same_id": _SAME_ID,
}
POSTGRESQL_PARKED_WORDS: Final = PARKED_WORDS | {
    "from_first_parked": "(aggregate_id, aggregate_type, available_at)"
    f" >= (one.aggregate_id, one.aggregate_type, {_FROM}) AND aggregate_id <= one.aggregate_id",
    "same_id": "aggregate_id BETWEEN one.aggregate_id AND one.aggregate_id",
}


class _Bound(Value):
    """A time that reads ``USE_TZ`` when a query is built, so that its filter can be a constant."""

    def resolve_expression(self, *args: Any, **kwargs: Any) -> Any:
        return self.value if settings.USE_TZ else self.value.replace(tzinfo=None)


def is_parked() -> Q:
    """Return a filter for the messages or deliveries whose due time a pause has moved far ahead."""
    return Q(available_at__gte=_Bound(PARKED_FROM), available_at__lt=_Bound(PARKED_UNTIL))


def is_parked_time(due: datetime) -> bool:
    """Return whether this due time is one that a pause has moved into the far future."""
    return PARKED_FROM.year <= due.year < PARKED_UNTIL.year


def shifted(alias: str, *, parks: bool) -> Any:
    """Return an expression for ``available_at`` that hides a paused row from claims or restores it.

    If ``parks`` is true, the expression adds 7,200 years. Otherwise it subtracts them.
    """
    due = F("available_at")
    template = _SHIFTED.get(connections[alias].vendor)
    if template is None:
        return due + SHIFT if parks else due - SHIFT
    template = template.format(sign="+" if parks else "-")
    return Func(due, template=template, output_field=DateTimeField())
