"""The line in which a worker's messages wait for its pool.

Celery's pools have queues of their own, in which nothing can keep its place or go ahead. So a request
stays here until the pool has a free slot. There are four rules:

1. Messages start in the order of their arrival. One that is not ready blocks those behind it.
2. A ticket (see tickets.py) may go ahead of the messages of its own queue whose priority is not higher.
   When its turn comes, it borrows the slot, and is then exchanged for a call or leaves.
3. If rule 2 has kept the other messages from starting for a ``SLICE``, they go first for just as long.
4. No ticket goes ahead of a message that has waited here for ``LONGEST_DELAY``.

A call whose claim has failed waits here too, and not in the pool, where its time limits would run.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import count
from math import inf
from time import monotonic
from typing import Final

from django_outbox.durable.worker.queues import Progress, Route
from django_outbox.durable.worker.slots import Slots

#: The seconds for which calls go ahead before the other messages get their turn.
SLICE: Final = 1.0
#: The seconds for which a call that is not ready also blocks the messages that do not need its database.
BLOCKS_OTHERS: Final = 5.0
#: A message that arrived more seconds ago must not wait for a further call. A broker that gets no
#: acknowledgement in time delivers the message again, or ends the worker.
LONGEST_DELAY: Final = 60.0


@dataclass(slots=True, eq=False)
class Place:
    """The place of one message or ticket in the line."""

    start: Callable[[], object] | None
    """It is None while the message is not ready."""
    route: Route
    database: str = ""
    """The alias of its outbox. It is empty for a task that is not durable."""
    sent_at: float = 0.0
    """The Unix time at which an envelope or a wake-up was sent."""
    is_ticket: bool = False
    number: int = field(default_factory=count().__next__)
    """A later place has a higher number."""
    joined_at: float = inf
    """The monotonic time at which it joined the end of the line."""
    blocks_since: float = inf
    """The monotonic time at which it was first found not to be ready."""

    @property
    def is_message(self) -> bool:
        """Whether it has waited in its queue. Of the tickets, only a wake-up can have done so."""
        return not self.is_ticket or self.sent_at > 0


class Line:
    """Decides which message gets the next free slot. Any thread may use it."""

    def __init__(self, advance_in: Callable[[float], None]) -> None:
        """``advance_in`` must arrange for a call of ``advance()`` after this many seconds."""
        self.slots = Slots()
        self.progress = Progress()
        self.last_queue = ""
        """The queue of the task that has started last."""
        self.pace = 0.0
        """The seconds that the latest task in the order of arrival has kept the line from moving."""
        self._advance_in = advance_in
        self._lock = threading.RLock()
        self._has_room = threading.Condition(self._lock)
        self._arrived = deque[Place]()
        self._ahead = deque[Place]()
        """The tickets that go ahead."""
        self._with_slot: list[Place] = []
        """The tickets that have borrowed a slot, and the calls for which they were exchanged."""
        self._is_advancing = False
        self._paced_since: float | None = None
        self._overtaken_since = inf
        self._yields_until = -inf

    # What the line knows.

    @property
    def is_busy(self) -> bool:
        """Whether tasks are waiting, so that the broker's queue may be long."""
        with self._lock:
            return any(not each.is_ticket for each in self._arrived)

    def has_spare_slot(self) -> bool:
        """Return whether a slot is left when everything in the line has got one."""
        with self._lock:
            starting = 1 if self._is_advancing else 0
            return self._lendable() > starting + len(self._arrived) + len(self._ahead)

    def has_slot_for_ticket(self) -> bool:
        """Return whether a slot is left when the other tickets have got theirs."""
        with self._lock:
            own_tickets = [each for each in self._arrived if not each.is_message]
            return self._lendable() > len(own_tickets) + len(self._ahead)

    def note_overtaking(self) -> None:
        """Note that a call goes ahead of waiting messages."""
        with self._lock:
            self._overtaken_since = min(self._overtaken_since, monotonic())

    def must_yield(self) -> bool:
        """Return whether it is the turn of the messages that have been overtaken, or have waited for long."""
        with self._lock:
            now = monotonic()
            seconds = now - self._overtaken_since
            if seconds >= SLICE:
                self._yields_until = now + seconds
            is_overdue = bool(self._arrived) and now > self._arrived[0].joined_at + LONGEST_DELAY
            return is_overdue or now < self._yields_until

    # Entering and leaving.

    def join(self, place: Place) -> None:
        """Add a message or a ticket at the end."""
        with self._lock:
            if place.is_message and not self._arrived:
                self._overtaken_since = inf  # No message in the line has been overtaken.
            place.joined_at = monotonic()
            self._arrived.append(place)

    def go_ahead(self, ticket: Place) -> None:
        """Add a ticket that may pass messages."""
        with self._lock:
            self._ahead.append(ticket)

    def lend_now(self, ticket: Place) -> bool:
        """Give a slot to the ticket and return True, if it is its turn. Its ``start`` is then not called."""
        with self._lock:
            if self._is_advancing or self._choose() is not ticket:
                self._advance_in(0.0)
                return False
            self._move_on(ticket)
            return True

    def exchange(self, ticket: Place, call: Place) -> None:
        """Give the ticket's slot to a call. If the ticket has lost it, the call gets the next one."""
        with self._lock:
            if ticket in self._with_slot:
                self._with_slot.remove(ticket)
            self._with_slot.append(call)

    def put_back(self, place: Place) -> None:
        """Return a message to the front, because the pool could not start it."""
        with self._lock:
            self._arrived.appendleft(place)

    def leave(self, place: Place) -> None:
        """Remove a message that will not start, or a ticket."""
        with self._lock:
            if self._remove(place):
                place.start = None
                self._advance_in(0.0)

    def disconnect(self) -> None:
        """Forget the tickets, and the messages unless Celery's pool would keep them without its broker."""
        with self._lock:
            for each in [*self._arrived, *self._ahead, *self._with_slot]:
                if self.slots.is_flushed or each.is_ticket or each.start is None:
                    self._remove(each)
                    each.start = None

    def _remove(self, place: Place) -> bool:
        for part in (self._with_slot, self._ahead, self._arrived):
            if place in part:
                part.remove(place)
                return True
        return False

    # Starting.

    def advance(self) -> None:
        """Start the messages whose turn it is. Call this only where Celery may use its pool."""
        __traceback_hide__ = True
        while self._arrived or self._ahead or self._with_slot:
            with self._lock:
                place = None if self._is_advancing else self._choose()
                if place is None or place.start is None:
                    return
                start = place.start
                self._move_on(place)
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
        return bool(self._arrived) and self.slots.is_open() and self._unlent() <= 0

    def _choose(self) -> Place | None:
        """Return the place that can start now, if there is one."""
        if not self.slots.is_open():
            return None
        for call in self._with_slot:
            if call.start and self.slots.free() > 0:
                return call
        if self._lendable() <= 0:
            return None
        place = self._next_in_turn()
        if place and (place.is_ticket or self._unlent() > 0):
            return place
        return None

    def _next_in_turn(self) -> Place | None:
        first = self._first_ready(self._arrived)
        place = first
        if self._ahead and not (first and self.must_yield()):
            place = self._ahead[0]
        if place is None or not place.is_ticket:
            return place
        # Even an early wake-up may stand for a call that would pass these messages.
        tasks = [each for each in self._arrived if not each.is_ticket]
        obstacles = [each for each in tasks if not self._may_pass(place, each)]
        if obstacles:
            return self._first_ready(obstacles) or first
        return place

    def _may_pass(self, ticket: Place, other: Place) -> bool:
        if other.route.niceness < ticket.route.niceness:
            return False
        if other.route.queue == ticket.route.queue:
            return True
        # Queues take turns, or else the arrivals of a busy queue would keep the ticket waiting forever.
        return other.number > ticket.number and self.last_queue != ticket.route.queue

    def _first_ready(self, places: Iterable[Place]) -> Place | None:
        blocked = set[str]()
        for place in places:
            if place.database in blocked:
                continue
            if place.start:
                return place
            now = monotonic()
            place.blocks_since = min(place.blocks_since, now)
            seconds = place.blocks_since + BLOCKS_OTHERS - now
            if seconds > 0:
                self._advance_in(seconds)
                return None
            blocked.add(place.database)
        return None

    def _move_on(self, place: Place) -> None:
        """Give the chosen place its slot."""
        if self._paced_since is not None:
            self.pace = monotonic() - self._paced_since
            self._paced_since = None
        if self._arrived and place is self._arrived[0] and place.is_message:
            self._overtaken_since = inf
            self._paced_since = None if place.is_ticket else monotonic()
        elif self._arrived and place in self._ahead:
            self.note_overtaking()
        self._remove(place)
        place.start = None
        if place.is_ticket:
            self._with_slot.append(place)
        else:
            self.last_queue = place.route.queue
        if place.sent_at:
            self.progress.reach(place.route, place.sent_at)
        if self.slots.blocks_consumer and not self._arrived:
            self._has_room.notify_all()

    def _unlent(self) -> int:
        return self.slots.free() - len(self._with_slot)

    def _lendable(self) -> int:
        """Return the number of slots for tickets. The autoscaler adds slots only once their calls are there."""
        if not self.slots.is_open():  # A pool that has stopped has no size.
            return 0
        return self._unlent() + self.slots.growth()
