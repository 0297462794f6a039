"""The line in which a worker's messages wait for its pool.

Celery's pools have queues of their own, in which nothing can keep its place or go ahead. So a request
stays here until the pool has a free slot. There are three rules:

1. Messages start in the order of their arrival. One that is not ready blocks those behind it.
2. A limited or ordered call that has already waited for the whole queue goes ahead, and so does a ticket
   for such calls. A free slot can be reserved for a moment, while the keeper looks for one.
3. If rule 2 has kept all other messages from starting for a ``SLICE``, they go first for just as long.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from math import inf
from time import monotonic
from typing import Final, TypeAlias

from django_outbox.celery_workers.durable.slots import Slots

#: The seconds for which calls go ahead before the other messages get their turn, and a reservation lasts.
SLICE: Final = 1.0
#: The seconds for which a call that is not ready also blocks the messages that do not need its database.
BLOCKS_OTHERS: Final = 5.0

#: The name of a broker's queue, and a priority. Messages that agree in both arrive in order.
Route: TypeAlias = tuple[str, int]


@dataclass(slots=True, eq=False)
class Place:
    """The place of one message in the line."""

    start: Callable[[], object] | None = None
    """It is None while the message is not ready."""
    database: str = ""
    """The alias of its outbox. It is empty for a task that is not durable."""
    route: Route = ("", 0)
    sent_at: float = 0.0
    made_at: float = 0.0
    """As in ``Envelope``."""
    is_ahead: bool = False
    is_taken: bool = False
    """Whether the keeper has taken the call for a slot that was free."""
    lane: Hashable = None
    """For a ticket, the lane that gets its slot."""
    blocks_since: float = inf
    """The monotonic time at which it was first found not to be ready."""


class Line:
    """Decides which message gets the next free slot. Any thread may use it."""

    def __init__(self, advance_in: Callable[[float], None]) -> None:
        """``advance_in`` must arrange for a call of ``advance()`` after this many seconds."""
        self.slots = Slots()
        self._advance_in = advance_in
        self._lock = threading.RLock()
        self._has_room = threading.Condition(self._lock)
        self._arrived, self._ahead = deque[Place](), deque[Place]()
        self._taken = deque[Place]()
        self._granted: dict[Place, float] = {}
        """The tickets that have a slot, and until when."""
        self._reserved: dict[Hashable, float] = {}
        self._reached: dict[Route, float] = {}
        """For each route, when the latest message was sent that has reached the front."""
        self._is_advancing = self._lacks_slot = self._last_was_ahead = False
        self._overtaken_since, self._yields_until = inf, -inf
        self._moved_at = monotonic()
        """When the latest message has started."""
        self.pace = 0.0
        """The seconds from the latest start in the order of arrival until the next start."""

    @property
    def is_busy(self) -> bool:
        """Whether messages are waiting, so that the broker's queue may be long."""
        return bool(self._arrived)

    def room(self, lane: Hashable, size: int, growth: int) -> int:
        """Return how many calls of the lane could start now, in a pool of this size that can still grow."""
        with self._lock:
            if not self.slots.is_open():
                return 0
            now, granted = monotonic(), sum(each.lane == lane for each in self._granted)
            if self._arrived and self._must_yield(now):
                return granted
            free = min(self.slots.free(), size) + growth - self._promised(now)
            return granted + max(free - sum(each.lane != lane for each in self._ahead), 0)

    def reach(self, route: Route, sent_at: float) -> None:
        """Note that a message which was sent at this Unix time has reached the front in some worker."""
        with self._lock:
            self._reached[route] = max(sent_at, self.reached(route))

    def reached(self, route: Route) -> float:
        """Return the latest time that ``reach()`` was given, or 0."""
        return self._reached.get(route, 0.0)

    def has_queued(self, route: Route, made_at: float) -> bool:
        """Return whether a message that was sent at this Unix time would have reached the front by now."""
        return 0 < made_at <= self.reached(route)

    def join(self, place: Place) -> None:
        """Add a message that has arrived."""
        with self._lock:
            if not self._arrived:  # Those that were overtaken may have left without starting.
                self._overtaken_since = inf
            place.is_ahead = self.has_queued(place.route, place.made_at)
            self._part_of(place).append(place)

    def add_ticket(self, ticket: Place) -> None:
        """Let a ticket go ahead, unless one is waiting for its lane. It keeps its slot for up to a ``SLICE``."""
        with self._lock:
            if not any(each.lane == ticket.lane for each in self._ahead):
                self._ahead.append(ticket)
                self._advance_in(0.0)

    def return_slot(self, ticket: Place) -> None:
        """Free the ticket's slot, unless a call has got it."""
        with self._lock:
            if self._granted.pop(ticket, None):
                self._advance_in(0.0)

    def put_back(self, place: Place) -> None:
        """Return a message to the front, because the pool could not start it."""
        with self._lock:
            self._part_of(place).appendleft(place)

    def leave(self, place: Place) -> None:
        """Remove a message that will not start."""
        with self._lock:
            if place in self._part_of(place):
                self._part_of(place).remove(place)
                place.start = None
                self._advance_in(0.0)

    def reserve(self, key: Hashable, seconds: float = SLICE) -> None:
        """Keep one slot for the calls that go ahead, until ``release()`` or for this long."""
        with self._lock:
            self._reserved[key] = monotonic() + seconds

    def release(self, key: Hashable) -> None:
        """End a reservation, if it exists. If the key is a lane, also free the slots of its tickets."""
        with self._lock:
            for ticket in [each for each in self._granted if each.lane == key]:
                self.return_slot(ticket)
            if self._reserved.pop(key, None) and self._arrived:
                self._advance_in(0.0)

    def disconnect(self) -> None:
        """Forget the messages that the broker will deliver again, unless Celery's pool would keep them."""
        with self._lock:
            for part in (self._arrived, self._ahead, self._taken):
                kept = [] if self.slots.is_flushed else [each for each in part if each.start]
                for each in set(part).difference(kept):
                    each.start = None
                part.clear()
                part.extend(kept)

    def advance(self) -> None:
        """Start the messages whose turn it is. Call this only where Celery may use its pool."""
        __traceback_hide__ = True
        while self._arrived or self._ahead or self._taken:
            with self._lock:
                if self._is_advancing or (start := self._take_next()) is None:
                    return
                self._is_advancing = True
            try:
                start()
            finally:
                self._is_advancing = False

    def wait_for_room(self) -> None:
        """Block Celery's consumer as a full gevent pool does. At its prefetch limit, it would sleep for seconds."""
        while self.slots.blocks_consumer and self._is_waiting_for_slot():
            with self._lock:
                self._has_room.wait(SLICE)
            self.advance()  # The pool may have grown.

    def _is_waiting_for_slot(self) -> bool:
        return self._lacks_slot and self.is_busy and self.slots.is_open()

    def _take_next(self) -> Callable[[], object] | None:
        now = monotonic()
        if (place := self._choose(now)) is None:
            return None
        self._part_of(place).remove(place)
        if not self._last_was_ahead:
            self.pace = now - self._moved_at
        self._moved_at, self._last_was_ahead = now, place.is_ahead
        if place.lane:
            self._granted[place] = now + SLICE
        elif place.sent_at and not place.is_ahead:
            self.reach(place.route, place.sent_at)
        if self.slots.blocks_consumer and not self._arrived:
            self._has_room.notify_all()
        start, place.start = place.start, None
        return start

    def _choose(self, now: float) -> Place | None:
        free = self.slots.free() if self.slots.is_open() else 0
        self._lacks_slot = free <= 0
        if self._lacks_slot:
            return None
        if taken := self._first_ready(self._taken, now):
            if self._arrived:
                self._overtaken_since = min(self._overtaken_since, now)
            return taken
        if (free := free - self._promised(now)) <= 0:
            self._lacks_slot = True
            self._advance_in(SLICE / 4)
            return None
        first = self._first_ready(self._arrived, now)
        if first and (self._ahead or self._reserved) and not self._must_yield(now):
            self._overtaken_since = min(self._overtaken_since, now)
            if ahead := self._first_ready(self._ahead, now):
                return ahead
            self._reserved = {key: ends for key, ends in self._reserved.items() if ends > now}
            if free <= len(self._reserved) + len(self._ahead):
                self._lacks_slot = True
                self._advance_in(SLICE / 4)
                return None
        self._overtaken_since = inf
        return first or self._first_ready(self._ahead, now)

    def _promised(self, now: float) -> int:
        """Return how many of the free slots belong to tickets and taken calls."""
        if not (self._granted or self._taken):
            return 0
        self._granted = {ticket: ends for ticket, ends in self._granted.items() if ends > now}
        is_blocked = self._taken and now > self._taken[0].blocks_since + BLOCKS_OTHERS
        return len(self._granted) + (0 if is_blocked else len(self._taken))

    def _must_yield(self, now: float) -> bool:
        if (seconds := now - self._overtaken_since) >= SLICE:
            self._yields_until = now + seconds
        return now < self._yields_until

    def _first_ready(self, places: deque[Place], now: float) -> Place | None:
        blocked = set[str]()
        for place in places:
            if place.database in blocked:
                continue
            if place.start:
                return place
            place.blocks_since = min(place.blocks_since, now)
            if (seconds := place.blocks_since + BLOCKS_OTHERS - now) > 0:
                self._advance_in(seconds)
                return None
            blocked.add(place.database)
        return None

    def _part_of(self, place: Place) -> deque[Place]:
        if place.is_taken:
            return self._taken
        return self._ahead if place.is_ahead else self._arrived
