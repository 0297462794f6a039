"""Let a sender skip the finished deliveries of a busy endpoint while PostgreSQL cannot remove them.

A sender normally reads an endpoint's deliveries from the beginning. If that is slow, it remembers the
due time of the first pending one, and reads from there for a while. A delivery that becomes due before
that time is found when the cursor has ended.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from time import monotonic

from django_outbox.deliveries.store import DeliveryStore, Lane

#: A query is slow if it takes this many seconds, plus the second number for each row that it returns.
SLOW, _SECONDS_A_ROW = 0.02, 0.0002
#: A cursor lasts this many times as long as reading from the beginning takes, but at most the cap in
#: seconds.
_LIFETIME, _LIFETIME_CAP = 200, 30.0
#: The seconds between two moves of a cursor.
_STEP = 1.0
#: How many microseconds a new delivery may take to commit.
_LATE_COMMIT = 1_000_000


@dataclass(slots=True)
class _Cursor:
    due_since: int
    moves_at: float
    ends: float


class Cursors:
    """Knows from which due time one sender has to read the deliveries of each endpoint."""

    def __init__(self, store: DeliveryStore) -> None:
        self._store = store
        self._cursors: dict[int, _Cursor] = {}
        self.is_exact = False
        """Whether to read from the beginning however slow that is, because the sender runs only once."""

    def lane(self, endpoint_id: int) -> Lane:
        """Return the endpoint's lane. Its ``due_since`` is 0 unless the endpoint has a cursor."""
        cursor = self._cursors.get(endpoint_id)
        is_valid = cursor is not None and monotonic() < cursor.ends and not self.is_exact
        return Lane(endpoint_id, "", "", 0, 0.0, cursor.due_since if cursor and is_valid else 0)

    def record_claim(self, lane: Lane, rows: int, seconds: float) -> None:
        """After a claim from ``lane``, move its cursor if that is due, or make one if the claim was slow."""
        now, cursor = monotonic(), self._cursors.get(lane.destination_id)
        if lane.due_since and cursor:
            if now >= cursor.moves_at:
                cursor.due_since, cursor.moves_at = self._first_pending(lane), now + _STEP
            return
        is_slow = seconds > SLOW + rows * _SECONDS_A_ROW
        if is_slow and self._store.surveys_from_a_time and not self.is_exact:
            due_since, seconds = self._first_pending(lane), monotonic() - now
            self._cursors = {pk: each for pk, each in self._cursors.items() if each.ends > now}
            if seconds > SLOW:  # One slow query may just be a busy machine.
                ends = now + min(_LIFETIME * seconds, _LIFETIME_CAP)
                self._cursors[lane.destination_id] = _Cursor(due_since, now + _STEP, ends)

    def forget(self, endpoint_ids: Iterable[int] | None = None) -> None:
        """Read these endpoints, or all of them, from the beginning again."""
        for each in list(self._cursors if endpoint_ids is None else endpoint_ids):
            self._cursors.pop(each, None)

    def _first_pending(self, lane: Lane) -> int:
        # A leased delivery counts, because it may be released.
        found, now = self._store.survey_from([lane], with_leased=True)
        return min([now - _LATE_COMMIT, *(each.due_since for each in found)])
