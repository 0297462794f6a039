"""Tickets, with which a worker gets a slot for a limited or ordered call that is still in its row.

A ticket waits in the line. When it gets a slot, the keeper reads the rows, and either exchanges the ticket
for a call or returns the slot. So no call is tied to a worker that cannot start it. There are three kinds:

- A wake-up, which has waited in the queue for its calls.
- The ticket of a lane, whose calls have queued and need only a slot.
- The ticket for the successor of a call that has just ended.

The last two go ahead in the line. If the worker must not prefetch, they need a share of its limit instead
(see prefetch.py), which they get when a task ends.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from functools import partial
from time import monotonic
from typing import Final

from django_outbox.celery_workers.keeper import Keeper
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.store import LaneKey
from django_outbox.durable.worker.line import SLICE, Line, Place
from django_outbox.durable.worker.prefetch import Prefetch, Share
from django_outbox.durable.worker.queues import Route

#: After this many seconds without a slot, the rows are read anyway, because another worker may be idle.
_PATIENCE: Final = 0.5
#: The seconds after which a ticket loses its slot, even if the database is down.
_LONGEST_LOAN: Final = 2 * SLICE


class Ticket:
    """The right to start one call of these lanes, or of any lane of the route if none is named."""

    def __init__(
        self,
        outbox: OutboxTable,
        route: Route,
        read_rows: Callable[[], None],
        lanes: Collection[LaneKey] = (),
    ) -> None:
        """``read_rows`` runs in the keeper, and must plan the jobs that offer the calls."""
        self.outbox = outbox
        self.read_rows = read_rows
        self.lanes = lanes
        self.place = Place(None, route, outbox.database, is_ticket=True)
        self.share: Share | None = None
        self.is_wake_up = False
        """Whether the broker has chosen this worker and this moment."""
        self.kept_until = 0.0
        """The monotonic time until which it keeps its slot for a call that is almost due."""

    def is_for(self, outbox: OutboxTable, lane: LaneKey, route: Route) -> bool:
        """Return whether a call of this lane may use the ticket."""
        if outbox != self.outbox:
            return False
        return lane in self.lanes if self.lanes else route == self.place.route


class Tickets:
    """The tickets of one worker. Any thread may use it."""

    def __init__(self, keeper: Keeper, line: Line) -> None:
        self.prefetch = Prefetch(keeper, line)
        self._keeper = keeper
        self._line = line
        self._lock = threading.RLock()
        self._without_share: list[Ticket] = []
        self._in_line: list[Ticket] = []
        self._with_slot: list[Ticket] = []

    # The ways into the line.

    def add_wake_up(self, ticket: Ticket, sent_at: float, ack: Callable[[], object]) -> None:
        """Let a wake-up wait behind the messages that have arrived before it.

        ``sent_at`` is 0 if it has gone ahead in the broker.
        """
        ticket.is_wake_up = True
        ticket.place.sent_at = sent_at
        ticket.share = self.prefetch.share_of_wake_up(ack)
        self._enter(ticket, self._line.join)

    def go_ahead(self, ticket: Ticket) -> None:
        """Let a ticket pass the prefetched messages."""
        self._enter(ticket, self._line.go_ahead)

    def borrow(self, ticket: Ticket) -> bool:
        """Let a lane's ticket go ahead, and return whether it has a slot already. Call this in the keeper."""
        with self._lock:
            if any(self._is_same(each, ticket) for each in self._in_line):
                return False
            has_slot = self._try_for_slot(ticket, self._line.go_ahead)
        if has_slot:
            self._plan_return(ticket)
        return has_slot

    def await_share(self, ticket: Ticket) -> None:
        """Let a lane's ticket wait for the end of a task, unless one is waiting for the same lane."""
        with self._lock:
            if not any(self._is_same(each, ticket) for each in self._without_share):
                self._without_share.append(ticket)

    def hand_over(self, get_share: Callable[[], Share | None]) -> None:
        """Give the slot and the share of a task that has ended to the ticket that has waited longest.

        Queues take turns, so a ticket of another queue than that task's comes first.
        """
        with self._lock:
            if not self._without_share:
                return
            last_queue = self._line.last_queue
            others = (each for each in self._without_share if each.place.route.queue != last_queue)
            ticket = next(others, self._without_share[0])
            if self.join_with_share(ticket, get_share):
                self._without_share.remove(ticket)

    def join_with_share(self, ticket: Ticket, get_share: Callable[[], Share | None]) -> bool:
        """Add a ticket in place of the broker's next message and return True, if that is allowed now."""
        if not self._line.has_slot_for_ticket() or self._line.must_yield():
            return False
        ticket.share = self.prefetch.share_after_task(get_share)
        if ticket.share is None:
            return False
        self._enter(ticket, self._line.join)
        return True

    def _is_same(self, known: Ticket, new: Ticket) -> bool:
        return not known.is_wake_up and known.outbox == new.outbox and known.lanes == new.lanes

    def _enter(self, ticket: Ticket, enter: Callable[[Place], None]) -> None:
        if self._try_for_slot(ticket, enter):
            self._read_rows(ticket)
        else:
            self._keeper.set_timer(_PATIENCE, partial(self._read_rows_if_waiting, ticket))

    def _try_for_slot(self, ticket: Ticket, enter: Callable[[Place], None]) -> bool:
        ticket.place.start = partial(self._start, ticket)
        with self._lock:
            self._in_line.append(ticket)
            enter(ticket.place)
            return self._line.lend_now(ticket.place) and self._note_slot(ticket)

    def _read_rows_if_waiting(self, ticket: Ticket) -> None:
        if ticket in self._in_line:
            self._keeper.run_in_outbox(ticket.outbox, ticket.read_rows)

    # The time with a slot.

    def _start(self, ticket: Ticket) -> None:
        if self._note_slot(ticket):
            self._read_rows(ticket)

    def _note_slot(self, ticket: Ticket) -> bool:
        with self._lock:
            if ticket not in self._in_line:  # The broker's connection was lost.
                return False
            self._in_line.remove(ticket)
            self._with_slot.append(ticket)
        self._keeper.set_timer(_LONGEST_LOAN, partial(self._return_slot, ticket))
        return True

    def _read_rows(self, ticket: Ticket) -> None:
        def job() -> None:
            ticket.read_rows()
            self._plan_return(ticket)

        self._keeper.run_in_outbox(ticket.outbox, job)

    def _plan_return(self, ticket: Ticket) -> None:
        """Return the slot after the keeper's jobs that are due, unless one of them uses or keeps it."""

        def job() -> float | None:
            seconds = ticket.kept_until - monotonic()
            if seconds > 0:
                return seconds
            self._return_slot(ticket)
            return None

        self._keeper.run_in_outbox(ticket.outbox, job)

    def with_slot(self, outbox: OutboxTable, lane: LaneKey, route: Route) -> list[Ticket]:
        """Return the tickets that have a slot for a call of this lane."""
        with self._lock:
            return [each for each in self._with_slot if each.is_for(outbox, lane, route)]

    def exchange(self, ticket: Ticket, call: Place) -> Share | None:
        """Give the ticket's slot to a call, and return the ticket's share, which the call must free."""
        share = self._end(ticket)
        self._line.exchange(ticket.place, call)
        return share

    def _return_slot(self, ticket: Ticket) -> None:
        if ticket not in self._with_slot:
            return
        share = self._end(ticket)
        self._line.leave(ticket.place)
        if share:
            self._keeper.in_main_loop(share.free)

    def _end(self, ticket: Ticket) -> Share | None:
        with self._lock:
            if ticket not in self._with_slot:
                return None
            self._with_slot.remove(ticket)
            return ticket.share

    def disconnect(self) -> None:
        """Forget all tickets. The search after the next connect finds their calls."""
        self.prefetch.disconnect()
        with self._lock:
            self._without_share.clear()
            self._in_line.clear()
            self._with_slot.clear()
