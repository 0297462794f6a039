"""Find a worker's due deliveries at a cost that does not grow with the history or with idle consumers.

A *lane* is a group of pending deliveries (see store.py), and a *survey* is a query for the lanes that
have work. A full survey reads the start of every lane of every consumer. That is slow if there are many
consumers, and while an open snapshot keeps PostgreSQL from removing the index entries of finished
deliveries. So a worker remembers the lanes that have work, and the due time from which each has
any. Between full surveys it reads only those lanes, and only from that time on.

A delivery can become claimable before that time, for example because it commits late or is
released. Whoever causes that sends a notification with the lane and the due time. Without
notifications, a worker reads one second further back. The next full survey finds everything else,
such as expired leases.

A high-water mark on the id would lose a late commit. An index on the due time alone would cost
every delivery one more entry, and each worker would read the deliveries of all consumers. With
rotating tables, as in PgQ, a delivery could not be retried, cancelled or kept in order where it is.

The cost is that work which only a full survey finds can be up to 30 seconds late. Beside an old
snapshot, the old index entries are still read to keep an aggregate in order, by the commands on
MySQL and MariaDB, and by a relay with ``--tasks`` or while a topic is paused.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from math import inf
from time import monotonic
from typing import Final, Protocol

from django_outbox.deliveries.store import DeliveryStore, Lane, LaneKey
from django_outbox.models import DestinationKind

#: The time between two full surveys is the duration of one, multiplied by a factor, but at most the
#: cap in seconds. The smaller factor applies if there may be work that no notification describes.
_SPACING: Final = 200
_URGENT_SPACING: Final = 50
_SPACING_CAP: Final = 30.0
#: Without notifications: how many microseconds a delivery may take to commit, and for how many
#: seconds a lane is still read after its last delivery.
LATE_COMMIT: Final = 1_000_000
_REMEMBERED: Final = 60.0


class Finder(Protocol):
    """Tells a claimer which lanes have deliveries."""

    def lanes(self, names: Collection[str]) -> list[Lane]:
        """Unblock what can proceed, and return the lanes of these consumers that have deliveries."""

    def look_again(self, lane: Lane, first_ordered: int | None = None) -> None:
        """Note that a claim from ``lane`` has ended, so its deliveries may have become due again.

        ``first_ordered`` is the lowest id among its ordered deliveries, which may unblock others.
        """

    def forget(self) -> None:
        """Make the next call of ``lanes()`` a full survey."""


class SurveySpacing:
    """Spaces full surveys by their cost, so that they take only a small share of the time."""

    def __init__(self) -> None:
        self._costs = deque([0.0], maxlen=2)
        """The seconds that the last full surveys took. One slow survey may just be a busy machine."""

    def record(self, seconds: float) -> None:
        """Note how long a full survey has taken."""
        self._costs.append(seconds)

    def interval(self, *, is_urgent: bool = True) -> float:
        """Return the seconds between two full surveys. They are urgent if work may come unannounced."""
        factor = _URGENT_SPACING if is_urgent else _SPACING
        return min(min(self._costs) * factor, _SPACING_CAP)


def full_survey(store: DeliveryStore, kind: str, names: Collection[str]) -> list[Lane]:
    """Unblock what can proceed, and return all lanes of these destinations that have deliveries."""
    survey = store.survey(kind, names)
    if store.unblock(dict.fromkeys(survey.to_unblock, 0)):
        survey = store.survey(kind, names)
    return survey.lanes


def unblock_after(store: DeliveryStore, finished: Iterable[tuple[Lane, int | None]]) -> list[int]:
    """Unblock the successors of claims, which are given as for ``look_again()``. Return their ids.

    Other workers' successors are left to them, so that workers do not queue for the lock on the
    consumer's row.
    """
    first_ids: dict[int, int] = {}
    for lane, first in finished:
        if first is not None:
            first_ids[lane.destination_id] = min(first_ids.get(lane.destination_id, first), first)
    return store.unblock(first_ids)


@dataclass(slots=True)
class _Watched:
    lane: Lane
    """Its ``due_since`` is the due time from which to read."""
    look_at: float
    """The monotonic time at which its first delivery is due."""
    seen_at: float
    is_announced: bool = False
    """Whether a notification has named it, and it has not been read since."""


class LaneFinder:
    """Knows where the consumers of one worker, or the publishers of one relay, have work.

    Any thread may call ``look_again()``, and one thread at a time the other methods.
    """

    def __init__(
        self,
        store: DeliveryStore,
        serves: Callable[[Lane], bool],
        interval: float,
        clock: Callable[[], float] = monotonic,
        *,
        kind: str = DestinationKind.CONSUMER,
    ) -> None:
        """Watch the lanes that ``serves`` accepts, among those of the destinations of this ``kind``.

        ``interval`` is the minimum number of seconds between full surveys while notifications arrive.
        """
        self._store = store
        self._serves = serves
        self._interval = interval
        self._clock = clock
        self._kind = str(kind)
        self._watched: dict[LaneKey, _Watched] = {}
        self._finished: deque[tuple[Lane, int | None]] = deque()
        self._names = frozenset[str]()
        self._surveyed_at = -inf
        self._spacing = SurveySpacing()
        self.is_unsure = True
        """Whether there may be work that no notification has described."""
        self.is_listening = False
        """Whether notifications are arriving. The claimer sets this."""
        self.was_partial = False
        """Whether the last call of ``lanes()`` read only the lanes that are known to have work."""

    def note_notifications(self, payloads: Iterable[str]) -> bool:
        """Note the texts of notifications, and return whether any may concern this process."""
        is_relevant = False
        for payload in payloads:
            try:
                lanes = [
                    Lane(pk, name, queue, niceness, 0.0, since, task)
                    for pk, name, queue, niceness, since, task in json.loads(payload)
                ]
            except ValueError, TypeError:  # It is empty, or from another release.
                self.is_unsure = True
                is_relevant = True
                continue
            for lane in filter(self._serves, lanes):
                self._rewind(lane, is_announced=True)
                is_relevant = True
        return is_relevant

    def look_again(self, lane: Lane, first_ordered: int | None = None) -> None:
        """Note that a claim from ``lane`` has ended, so its deliveries may have become due again.

        ``first_ordered`` is the lowest id among its ordered deliveries, which may unblock others.
        """
        self._finished.append((lane, first_ordered))

    def expect(self, names: Collection[str]) -> None:
        """Note that these destinations have new deliveries, which no notification will announce."""
        watched_names = {watched.lane.name for watched in self._watched.values()}
        if not watched_names.issuperset(names):
            self.forget()

    def forget(self) -> None:
        """Make the next call of ``lanes()`` a full survey."""
        self._surveyed_at = -inf

    @property
    def seconds_to_survey(self) -> float:
        """Return the seconds until the next full survey is due."""
        is_urgent = self.is_unsure or not self.is_listening
        interval = self._spacing.interval(is_urgent=is_urgent)
        if not is_urgent:
            interval = max(interval, self._interval)
        return max(self._surveyed_at + interval - self._clock(), 0.0)

    def announced(self, names: Collection[str]) -> Lane | None:
        """Return the lane that a notification has just named, if there is nothing else to look at.

        It probably has a due delivery, so claiming from it without calling ``lanes()`` saves a query.
        """
        if self._finished or self.seconds_to_survey <= 0:
            return None
        now = self._clock()
        due = [watched for watched in self._watched.values() if watched.look_at <= now]
        if len(due) != 1:
            return None
        [watched] = due
        if not watched.is_announced or watched.lane.name not in names:
            return None
        watched.is_announced = False
        return watched.lane

    def lanes(self, names: Collection[str]) -> list[Lane]:
        """Unblock what can proceed, and return the lanes of these consumers that have deliveries."""
        finished = [self._finished.popleft() for _ in range(len(self._finished))]
        is_known = self._store.surveys_from_a_time and self._names.issuperset(names)
        try:
            is_partial = is_known and self.seconds_to_survey > 0
            self.was_partial = is_partial
            self._unblock_after(finished, is_unheard=is_partial and not self.is_listening)
            if is_partial:
                return self._survey_watched(frozenset(names))
            return self._survey(names)
        except BaseException:
            self.forget()
            raise

    def _survey(self, names: Collection[str]) -> list[Lane]:
        began = self._clock()
        found = full_survey(self._store, self._kind, names)
        self._spacing.record(self._clock() - began)
        self._names = frozenset(names)
        self._surveyed_at = began
        self.is_unsure = False
        self._watched = {
            key: watched for key, watched in self._watched.items() if self._is_kept(watched)
        }
        lanes = list(filter(self._serves, found))
        for lane in lanes:
            self._note(lane)
        return lanes

    def _survey_watched(self, names: Collection[str]) -> list[Lane]:
        now = self._clock()
        asked: list[Lane] = []
        later: list[Lane] = []  # A notification will come if one of these becomes due sooner.
        for watched in self._watched.values():
            if watched.lane.name not in names:
                continue
            lane = watched.lane._replace(due_in=watched.look_at - now)
            if lane.due_in > 0 and self.is_listening:
                later.append(lane)
            else:
                asked.append(lane)
        if not asked:
            return later
        with_work, database_now = self._store.survey_from(asked)
        for lane in asked:
            watched = self._watched[lane.key]
            since = max(lane.due_since, database_now - LATE_COMMIT)
            watched.lane = lane._replace(due_since=since)
            if not self._is_kept(watched):
                del self._watched[lane.key]
        for lane in with_work:
            self._note(lane)
        return [*with_work, *later]

    def _unblock_after(self, finished: list[tuple[Lane, int | None]], *, is_unheard: bool) -> None:
        """Unblock the successors of these claims. ``is_unheard`` says that nothing will announce them."""
        for lane, _ in finished:
            self._rewind(lane)
            self._hurry_above(lane)
        unblocked = unblock_after(self._store, finished)
        # After a retry, they are due before the one that they waited for.
        if unblocked and is_unheard:
            names = {lane.destination_id: lane.name for lane, _ in finished}
            for lane in filter(self._serves, self._store.lanes_of(unblocked, names)):
                self._rewind(lane)

    def _hurry_above(self, lane: Lane) -> None:
        """Make the next survey read the more urgent lanes, which may have waited for this one's quota."""
        for watched in self._watched.values():
            other = watched.lane
            if other.destination_id == lane.destination_id and other.niceness < lane.niceness:
                watched.look_at = -inf

    def _is_kept(self, watched: _Watched) -> bool:
        """Return whether to go on reading a lane in which no delivery was found."""
        return not self.is_listening and self._clock() < watched.seen_at + _REMEMBERED

    def _note(self, lane: Lane) -> None:
        """Remember a lane whose first delivery has just been read."""
        now = self._clock()
        since = lane.due_since
        if not self.is_listening:
            database_now = since - round(lane.due_in * 1_000_000)
            since = min(since, database_now - LATE_COMMIT)
        self._watched[lane.key] = _Watched(lane._replace(due_since=since), now + lane.due_in, now)

    def _rewind(self, lane: Lane, *, is_announced: bool = False) -> None:
        """Make the next survey read the lane, from its ``due_since`` or from an earlier known time."""
        if known := self._watched.get(lane.key):
            lane = lane._replace(due_since=min(lane.due_since, known.lane.due_since))
        self._watched[lane.key] = _Watched(lane, -inf, self._clock(), is_announced)
