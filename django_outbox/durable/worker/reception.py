"""Receive envelopes in a worker's main process, and give their calls to Celery.

Nothing here waits for the database. Whatever needs it is a job of the keeper.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import monotonic, time
from typing import Any, Final

from django_outbox.brokers.celery.wakeups.jobs import WakeUp
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.store import Lane
from django_outbox.durable.envelopes import Envelope
from django_outbox.durable.worker.announcements import store_progress
from django_outbox.durable.worker.held import HeldCall
from django_outbox.durable.worker.holding import HeldCalls
from django_outbox.durable.worker.keeper import CallKeeper
from django_outbox.durable.worker.line import Line, Place
from django_outbox.durable.worker.missing import MissingCalls
from django_outbox.durable.worker.opening import Opener
from django_outbox.durable.worker.queues import Backlog, Queues
from django_outbox.durable.worker.recovery import Recovery
from django_outbox.durable.worker.slots import watch_slots
from django_outbox.durable.worker.taking import route_of
from django_outbox.durable.worker.tickets import Ticket, Tickets
from django_outbox.durable.worker.unknown import UnknownTasks
from django_outbox.durable.worker.vouching import vouch_for, vouching_interval
from django_outbox.durable.worker.waiting import DatabaseWaits
from django_outbox.foundation.libraries.guards import skip
from django_outbox.tenants import in_served_outbox

#: How often a call returns to its place. The pool waits for half a second each time.
_TRIES: Final = 10
#: The seconds between two looks of a busy worker for calls that it could take.
_LOOK: Final = 1.0
#: The other workers hear of a queue's progress after this many seconds, so that one write covers many wake-ups.
_SHARE: Final = 0.2
#: A limited or ordered call that has not started after this many seconds may wait behind a long task.
_STUCK: Final = 2.0


class Reception:
    """The calls that one worker holds, from the arrival of their envelopes until their end."""

    def __init__(self, keeper: CallKeeper) -> None:
        self.keeper = keeper
        self.line = Line(self._advance_in)
        self.queues = Queues(keeper)
        self.tickets = Tickets(keeper, self.line)
        self._calls = HeldCalls()
        self._waits = DatabaseWaits(keeper)
        self._opener = Opener(keeper, self.line, self._calls, self._waits)
        self._looks = 0
        self._next_look = 0.0
        self._recoveries: dict[OutboxTable, Recovery] = {}
        self._missing: dict[OutboxTable, MissingCalls] = {}
        self._unknown: dict[OutboxTable, UnknownTasks] = {}

    def recovery(self, outbox: OutboxTable) -> Recovery:
        """Return the outbox's ``Recovery``. Call this only in a job of the keeper."""
        if outbox not in self._recoveries:
            self._recoveries[outbox] = Recovery(self, outbox)
        return self._recoveries[outbox]

    def missing(self, outbox: OutboxTable) -> MissingCalls:
        """Return the outbox's ``MissingCalls``. Call this only in a job of the keeper."""
        if outbox not in self._missing:
            self._missing[outbox] = MissingCalls(self.keeper, outbox)
        return self._missing[outbox]

    def unknown(self, outbox: OutboxTable) -> UnknownTasks:
        """Return the outbox's ``UnknownTasks``. Call this only in a job of the keeper."""
        if outbox not in self._unknown:
            recovery = self.recovery(outbox)
            missing = self.missing(outbox)
            self._unknown[outbox] = UnknownTasks(self.keeper, outbox, recovery, missing)
        return self._unknown[outbox]

    # The ways into the line.

    def stand_before_pool(self, worker: Any) -> None:
        """Let the requests of all tasks wait in the line. Call this before the worker connects."""
        self.line.slots = watch_slots(worker, self._after_task, self.line.advance)
        to_pool = worker.consumer.on_task_request
        self._opener.to_pool = to_pool

        def line_up(request: Any) -> None:
            __traceback_hide__ = True
            self.line.join(Place(partial(to_pool, request), self.queues.route_of_request(request)))
            self.line.advance()
            self._after_arrival()

        worker.consumer.on_task_request = line_up

    def connect(self, consumer: Any) -> None:
        """Note that the worker has connected to its broker."""
        self.tickets.prefetch.connect(consumer, self.queues.driver)

    def receive(
        self,
        outbox: OutboxTable,
        envelope: Envelope,
        ack: Callable[[], Any],
        callbacks: Any,
        sent_at: float,
    ) -> None:
        """Give the call to Celery, unless this worker already holds the same offer."""
        held = HeldCall(self, outbox, envelope, ack)
        held.place.sent_at = min(sent_at, time())
        if not self._hold(held):
            ack()
            return
        if not envelope.eta:  # Celery's timer brings the others to the line.
            self.line.join(held.place)
        self._opener.prepare(held, callbacks)
        self._after_arrival()

    def take(self, ticket: Ticket, envelope: Envelope) -> bool:
        """Give the ticket's slot to a call that the keeper has read, or return False if this worker cannot."""
        held = HeldCall(self, ticket.outbox, envelope, skip)
        with self._calls.lock:
            if (consumer := self.keeper.consumer) is None or not self._hold(held):
                return False
            held.use_share(self.tickets.exchange(ticket, held.place))
        self.keeper.in_main_loop(partial(self._opener.prepare, held, consumer.on_task_message))
        return True

    def _pass_on_if_stuck(self, held: HeldCall, since: float) -> float | None:
        """Send another envelope for a tied call if a worker may be idle. The call keeps its place here."""
        if held.is_in_pool or held not in self._calls:
            return None
        if self.queues.backlog(held.place.route) is Backlog.NONE:
            held.pass_on()  # This worker may receive the envelope itself, and drop it as a duplicate.
        return max(monotonic() - since, _STUCK)

    def put_back(self, failed: HeldCall) -> bool:
        """Return a call that could not be claimed to the front, or return False if it has waited for too long."""
        held = failed.next_try()
        outbox = failed.offer.outbox
        with self._calls.lock:
            if (
                self.keeper.consumer is None
                or held.tries > _TRIES
                or outbox.database in self._waits.down
            ):
                return False
            self.add(held)
            self.line.put_back(held.place)

        def try_again() -> None:
            failed.undo_claim()
            self.keeper.in_main_loop(partial(self._opener.prepare, held, ()))

        self._waits.begin(held, try_again, on_failure=failed.drop_lease)
        return True

    def receive_wake_up(
        self, wake_up: WakeUp, priority: int, offer: Callable[[], None], ack: Callable[[], Any]
    ) -> None:
        """Let a wake-up wait in the line for its limited or ordered calls, and then run ``offer`` in the keeper."""
        job = wake_up.job
        route = self.queues.route(job.queue, priority)

        def share_progress() -> None:
            reached = self.line.progress.reached(route)
            with in_served_outbox():
                store_progress(job.database, route.queue, route.priority, reached)

        def read_rows() -> None:
            offer()
            self.keeper.run_in_outbox(job.outbox, share_progress, _SHARE, ("progress", route))

        lanes = [Lane(*each[:4], 0.0, 0, *each[5:]) for each in wake_up.hints.lanes]
        ticket = Ticket(job.outbox, route, read_rows, [each.key for each in lanes])
        has_queued = all(route_of(each).niceness <= route.niceness for each in lanes)
        self.tickets.add_wake_up(ticket, wake_up.sent_at if has_queued else 0.0, ack)
        self._after_arrival()

    def _after_task(self) -> None:
        self.tickets.hand_over(lambda: None)  # Only the message of a durable call can be handed on.

    def pass_slot_on(self, held: HeldCall) -> bool:
        """Offer the slot of a call that has ended to a ticket. Return whether that will look for its successor."""
        self.tickets.hand_over(held.give_up_share)
        if not (held.envelope.made_at and self.line.has_slot_for_ticket()):
            return False
        ticket = Ticket(held.offer.outbox, held.place.route, held.follow)
        if self.tickets.prefetch.needs_share(held.task):
            return self.tickets.join_with_share(ticket, held.give_up_share)
        self.tickets.go_ahead(ticket)
        return True

    def _after_arrival(self) -> None:
        """If the pool is full, look for calls to take, in one outbox after the other."""
        now = monotonic()
        if now > self._next_look and self.line.slots.free() <= 0:
            self._looks += 1
            self._next_look = now + _LOOK
            if outboxes := list(self._recoveries):
                outbox = outboxes[self._looks % len(outboxes)]
                self.keeper.run_in_outbox(outbox, self._recoveries[outbox].look, _LOOK / 2, "look")
        self.line.wait_for_room()

    def _hold(self, held: HeldCall) -> bool:
        """Hold the call and return True, unless it is a duplicate."""
        outbox = held.offer.outbox
        if not self._calls.add_unless_duplicate(held):
            return False
        self.keeper.run_in_outbox(
            outbox, partial(self._vouch, outbox), vouching_interval(), "vouch", is_urgent=True
        )
        if held.envelope.made_at:
            pass_on = partial(self._pass_on_if_stuck, held, monotonic())
            self.keeper.run_on_track("broker", "", pass_on, _STUCK, None)
        return True

    def _advance_in(self, seconds: float) -> None:
        advance = partial(self.keeper.in_main_loop, self.line.advance)
        if seconds:
            self.keeper.set_timer(seconds, advance, "advance")
        else:
            advance()

    # The held calls.

    def add(self, held: HeldCall) -> None:
        """Hold a call. It may have started although the broker's connection was lost."""
        self._calls.add(held)

    def remove(self, held: HeldCall) -> None:
        """Forget a call that has ended."""
        if not held.is_in_pool:
            self._waits.end(held)
            self.line.leave(held.place)
        self._calls.remove(held)

    def disconnect(self) -> None:
        """Forget the calls that have not started, as Celery does when it loses its broker.

        Those that stay in the line still run, and the claim then refuses their second envelopes.
        """
        self._opener.disconnect()
        with self._calls.lock:
            self.tickets.disconnect()
            self.line.disconnect()
            calls = list(self._calls)
            self._calls.clear()
            for each in calls:
                self._waits.end(each)
                if each.is_accepted:
                    self.add(each)
                elif not each.is_in_broker:
                    each.pass_on()

    def close(self) -> None:
        """Settle the calls that a cold shutdown has ended. Call this once the pool has stopped."""
        for each in self._calls:
            if each.is_accepted:
                each.on_shutdown()

    def _vouch(self, outbox: OutboxTable) -> float | None:
        own = [each for each in self._calls if each.offer.outbox == outbox and not each.is_accepted]
        vouch_for(outbox, own)
        return vouching_interval() if own else None
