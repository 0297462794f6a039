"""Find a pass's deliveries without a search: read only the lanes that somebody has named."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Container, Iterable

from django_outbox.deliveries.lanes import LATE_COMMIT, full_survey, unblock_after
from django_outbox.deliveries.store import DeliveryStore, Lane, LaneKey
from django_outbox.models import DestinationKind


class NamedLanes:
    """The ``Finder`` of a pass. A wake-up or the relay names its lanes.

    Between passes, it remembers up to which due time each lane was empty, and it reads on from there.
    So it reads the index entry of a finished delivery about once, and a new delivery does not overtake a
    backlog. If a delivery becomes claimable before that time, a wake-up or the next tick names its due time.
    """

    def __init__(
        self, store: DeliveryStore, serves: Callable[[Lane], bool], limited: Container[str] = ()
    ) -> None:
        """For the ``limited`` consumers, it also finds more urgent lanes that nobody has named to it.

        Their wake-up may have reached another process, which would rarely get the consumer's next start.
        """
        self._store = store
        self._serves = serves
        self._limited = limited
        self._positions = defaultdict[int, dict[LaneKey, Lane]](dict)
        """By destination id, the lanes that were ever named. Their ``due_since`` is the position."""
        self._named: set[int] = set()
        """The destinations to read. All their lanes are read, so that the highest priority comes first."""
        self._must_search = False
        self._confirmed: set[tuple[LaneKey, str]] = set()
        """The lanes in which a survey has found deliveries, so that their ids and names belong together."""
        self._nonempty: set[LaneKey] = set()
        """The lanes that had deliveries in the last survey."""
        self.finished: deque[tuple[Lane, int | None]] = deque()
        """The arguments of the calls of ``look_again()`` that ``lanes()`` has not dealt with yet."""

    def begin(self, lanes: Iterable[Lane], unblock_from: int | None = None) -> None:
        """Begin a pass over these lanes. ``unblock_from`` is as in ``Hints``."""
        self._named = set()
        self.finished.extend((lane, unblock_from) for lane in lanes)

    def expected(self) -> Lane | None:
        """Return the pass's only lane if it was empty before, so that a survey would find just the new work."""
        if self._must_search or len(self.finished) != 1:
            return None
        [(lane, unblock_from)] = self.finished
        is_known = (lane.key, lane.name) in self._confirmed and lane.key not in self._nonempty
        if not is_known or lane.runs_tasks or unblock_from is not None:
            return None
        self.rewind([lane])
        positions = self._positions[lane.destination_id]
        return positions[lane.key] if len(positions) == 1 else None

    def rewind(self, lanes: Iterable[Lane]) -> None:
        """Move the positions back to these lanes' due times. An unknown lane is read from its beginning."""
        for lane in lanes:
            known = self._positions[lane.destination_id].get(lane.key)
            if known:
                self._move(lane, min(lane.due_since, known.due_since))
            else:
                self._move(lane, 0)

    def look_again(self, lane: Lane, first_ordered: int | None = None) -> None:
        """Read the lane again, after unblocking the successors of the deliveries from this id on."""
        self.finished.append((lane, first_ordered))

    def forget(self) -> None:
        """Make the next call of ``lanes()`` a full survey."""
        self._must_search = True

    def lanes(self, names: Collection[str]) -> list[Lane]:
        """Unblock what can proceed, and return those named lanes of these consumers that have deliveries."""
        self._name([lane for lane, _ in self.finished])
        if unblocked := unblock_after(self._store, self.finished):
            by_id = {lane.destination_id: lane.name for lane, _ in self.finished}
            self._name(list(filter(self._serves, self._store.lanes_of(unblocked, by_id))))
        self.finished.clear()
        found = self._search(names) if self._must_search else self._read_named(names)
        self._named = {lane.destination_id for lane in found}
        self._nonempty = {lane.key for lane in found}
        self._confirmed.update((lane.key, lane.name) for lane in found)
        return found

    def _name(self, lanes: Collection[Lane]) -> None:
        self.rewind(lanes)
        self._named.update(lane.destination_id for lane in lanes)

    def _search(self, names: Collection[str]) -> list[Lane]:
        found = full_survey(self._store, DestinationKind.CONSUMER.value, names)
        self._must_search = False
        served = list(filter(self._serves, found))
        self.rewind(served)
        return served

    def _read_named(self, names: Collection[str]) -> list[Lane]:
        known = (lane for pk in self._named for lane in self._positions[pk].values())
        asked = [lane for lane in known if lane.name in names]
        if not asked:
            return []
        limited = {lane for lane in asked if lane.name in self._limited}
        found, now = self._store.survey_from(asked, above=limited)
        first = {lane.key: lane.due_since for lane in found}
        for lane in (*asked, *found):
            self._move(lane, min(first.get(lane.key, now), now - LATE_COMMIT))
        return found

    def _move(self, lane: Lane, position: int) -> None:
        self._positions[lane.destination_id][lane.key] = lane._replace(due_since=position)
