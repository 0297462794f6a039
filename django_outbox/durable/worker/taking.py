"""Decide how a limited or ordered call that may start reaches a slot.

With an envelope at the end of a long queue, each such call would wait for the whole queue again. So a
worker takes the call from its row instead, under these rules:

1. No call waits while a worker of its queue is idle. A call is taken only for a ticket that has a slot.
   For the calls that it leaves, a worker sends wake-ups, which reach the idle workers.
2. A worker holds no more messages than its prefetch settings allow. See prefetch.py.
3. A call goes ahead only of messages of its own queue whose priority is not higher. The line checks
   the prefetched messages. A worker that does not prefetch asks the broker.
4. A call waits for its queue once. It has done so when a message that was sent after it has started.
   It waits again if the other rules, or those of the line, leave no other way.

These calls wait in their rows, because thousands of envelopes would fill the workers. No worker owns
them, so nothing has to be taken over after a crash.

Rule 3 cannot see the priorities in a quorum queue. Rule 4 compares the clocks of two hosts, but an
error only makes a call start early or queue again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial
from math import inf
from time import monotonic
from typing import Final, NamedTuple, Protocol

from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Hints, Job, Work
from django_outbox.brokers.celery.wakeups.sender import flush_wake_ups, wake_in_background
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.limits import RECOUNT
from django_outbox.deliveries.store import Lane, LaneKey
from django_outbox.durable import compat
from django_outbox.durable.envelopes import Envelope
from django_outbox.durable.worker.announcements import announce_lane, read_progress
from django_outbox.durable.worker.keeper import CallKeeper
from django_outbox.durable.worker.line import SLICE, Line
from django_outbox.durable.worker.queues import Backlog, Queues, Route
from django_outbox.durable.worker.tickets import Ticket, Tickets
from django_outbox.tenants import in_served_outbox

#: The seconds that the keeper may need to take a call.
_QUICK: Final = 0.2
#: The bounds of the seconds between two wake-ups for a lane whose calls nobody takes.
_SHORTEST_PAUSE: Final = 2.0
_LONGEST_PAUSE: Final = 60.0
#: From this many calls on, a batch of envelopes is much cheaper than taking each call for its slot.
_MANY: Final = 20


def route_of(lane: Lane) -> Route:
    """Return the route of the lane's messages."""
    return Route(lane.queue, lane.niceness)


def wake_for_lane(outbox: OutboxTable, lane: Lane, *, goes_ahead: bool = False) -> None:
    """Ask any worker of the lane's queue to read the lane.

    With ``goes_ahead``, the wake-up gets RabbitMQ's next higher priority, so it passes the lane's route.
    """
    priority = route_of(lane).priority + (1 if goes_ahead else 0)
    job = Job(Work.CONSUMER, *outbox, lane.name, lane.queue, priority)
    wake_in_background(job, hints=Hints(lanes=[lane.hint]))


class Taker(Protocol):
    """What ``Taking`` needs of ``Reception``."""

    keeper: CallKeeper
    line: Line
    queues: Queues
    tickets: Tickets

    def take(self, ticket: Ticket, envelope: Envelope) -> bool: ...


class TiedCall(NamedTuple):
    """A limited or ordered call that may start."""

    pk: int
    """The id of its delivery."""
    task: str
    made_at: float
    """The Unix time at which it was made."""


class WakeUps(Enum):
    """How the other workers hear of the calls that a worker leaves."""

    AT_ONCE = auto()
    """A worker may be idle, so each new first call gets a wake-up."""
    SLOWLY = auto()
    """Messages are waiting, so the others are hardly idle."""
    AHEAD = auto()
    """Only the broker can let the calls pass its backlog, and a slot is free for the first one."""


class Ways(NamedTuple):
    """The ids of the deliveries that this worker takes, and of those that it leaves. The others get envelopes."""

    taken: dict[int, Ticket]
    left: list[int]
    wake_ups: WakeUps = WakeUps.AT_ONCE


class _Left(NamedTuple):
    """A lane in which this worker has left calls that may start. The times are monotonic."""

    first: int
    since: float
    next_wake_up: float
    has_gone_ahead: bool = False
    """Whether a wake-up with a higher priority was sent for the first call."""


class Taking:
    """Decides which calls of one outbox this worker takes. Use it in the keeper's jobs."""

    def __init__(
        self, reception: Taker, outbox: OutboxTable, watch: Callable[[list[Lane]], None]
    ) -> None:
        """``watch`` must plan a job that offers the calls of these lanes."""
        self._reception = reception
        self._line = reception.line
        self._queues = reception.queues
        self._tickets = reception.tickets
        self._outbox = outbox
        self._watch = watch
        self._left: dict[LaneKey, _Left] = {}
        self._announced_at: dict[LaneKey, float] = {}

    def reads(self, queue: str) -> bool:
        """Return whether this worker takes messages from the queue."""
        return queue in self._queues.names

    def is_possible(self) -> bool:
        """Return False without an event loop, where Celery's timer could take a second for each call."""
        consumer = self._reception.keeper.consumer
        return bool(consumer and (consumer.hub or consumer.pool.is_green))

    def choose_ways(self, lane: Lane, calls: Sequence[TiedCall]) -> Ways:
        """Decide what happens to each of the calls, and make sure that those which are left get their turn."""
        ids = [each.pk for each in calls]
        if not (calls and self.reads(lane.queue)):
            ways = Ways({}, ids)
        elif self._need_shares(calls):
            ways = self._without_prefetching(lane, ids, self._queued(lane, calls))
        else:
            ways = self._with_prefetching(lane, ids, self._queued(lane, calls))
        self._leave(lane, ways.left, ways.wake_ups)
        return ways

    def _need_shares(self, calls: Sequence[TiedCall]) -> bool:
        tasks = [project_app().tasks.get(name) for name in {each.task for each in calls}]
        return any(self._tickets.prefetch.needs_share(each) for each in tasks)

    def _queued(self, lane: Lane, calls: Sequence[TiedCall]) -> list[int]:
        """Return the ids of the calls that have waited for their queue."""
        route = route_of(lane)
        progress = self._line.progress
        if max(each.made_at for each in calls) > progress.reached(route):
            progress.reach(route, read_progress(self._outbox.database, route.queue, route.priority))
        return [each.pk for each in calls if each.made_at <= progress.reached(route)]

    def _with_prefetching(self, lane: Lane, ids: list[int], queued: list[int]) -> Ways:
        """Take a call for each slot that the line gives to the lane."""
        tickets = self._tickets_with_slot(lane)
        most = min(len(queued), self._pool_limit())
        while len(tickets) < most and self._tickets.borrow(ticket := self._ticket_for(lane)):
            tickets.append(ticket)
        taken = dict(zip(queued, tickets, strict=False))
        if len(queued) - len(taken) >= _MANY and not self._has_backlog(lane):
            return Ways(taken, [])
        left = [pk for pk in ids if pk not in taken]
        return Ways(taken, left, WakeUps.SLOWLY if self._line.is_busy else WakeUps.AT_ONCE)

    def _without_prefetching(self, lane: Lane, ids: list[int], queued: list[int]) -> Ways:
        """Take calls only for wake-ups, or to pass a backlog. Otherwise the broker decides."""
        tickets = [each for each in self._tickets_with_slot(lane) if each.share]
        wake_ups = [each for each in tickets if each.is_wake_up]
        taken = dict(zip(queued, wake_ups, strict=False))
        backlog = self._queues.backlog(route_of(lane)) if len(taken) < len(ids) else Backlog.NONE
        if self._may_pass(lane, backlog):
            taken = dict(zip(queued, tickets, strict=False))
            if len(taken) > len(wake_ups):
                self._line.note_overtaking()
        if backlog is Backlog.NONE:
            return Ways(taken, [])
        left = [pk for pk in ids if pk not in taken]
        if len(taken) < len(queued):
            self._tickets.await_share(self._ticket_for(lane))
            if backlog is Backlog.MIXED and len(taken) < len(tickets):
                return Ways(taken, left, WakeUps.AHEAD)
        # A wake-up is replaced, in case this worker gets no share, or another worker is idle.
        return Ways(taken, left, WakeUps.AT_ONCE if wake_ups else WakeUps.SLOWLY)

    def _may_pass(self, lane: Lane, backlog: Backlog) -> bool:
        if backlog is Backlog.OTHER_QUEUE:  # The other queue must just have had its turn.
            return self._line.last_queue != lane.queue
        return backlog is Backlog.OWN

    def _has_backlog(self, lane: Lane) -> bool:
        return self._line.is_busy or self._queues.backlog(route_of(lane)) is not Backlog.NONE

    def _pool_limit(self) -> int:
        """Return the most calls to take at a time, in case the pool's free slots cannot be counted."""
        consumer = self._reception.keeper.consumer
        if consumer is None or not self._line.slots.is_open():
            return 0
        # The last ticket finds no slot, and waits for the next one.
        return compat.pool_size(consumer.pool) + self._line.slots.growth() + 1

    def _ticket_for(self, lane: Lane) -> Ticket:
        return Ticket(self._outbox, route_of(lane), partial(self._watch, [lane]), [lane.key])

    def _tickets_with_slot(self, lane: Lane) -> list[Ticket]:
        return self._tickets.with_slot(self._outbox, lane.key, route_of(lane))

    def take(self, ticket: Ticket, envelope: Envelope) -> bool:
        """Give the call the ticket's slot and return True, unless it must go through the broker."""
        return envelope.task in project_app().tasks and self._reception.take(ticket, envelope)

    def await_rate(self, lane: Lane, seconds: float) -> None:
        """Keep a ticket's slot for the lane's next start, if another task would keep it for much longer."""
        if seconds < min(self._line.pace / 2, SLICE):
            for ticket in self._tickets_with_slot(lane)[:1]:
                ticket.kept_until = monotonic() + seconds + _QUICK

    def _leave(self, lane: Lane, ids: list[int], wake_ups: WakeUps) -> None:
        """Tell the other workers of these deliveries, and again at growing intervals while any are left."""
        now = monotonic()
        known = self._left.pop(lane.key, None)
        if not ids:
            return
        self._announce(lane)
        left = known or _Left(0, now, now + _SHORTEST_PAUSE)
        if wake_ups is WakeUps.AHEAD and not (left.first == ids[0] and left.has_gone_ahead):
            self._line.note_overtaking()
            wake_for_lane(self._outbox, lane, goes_ahead=True)
            flush_wake_ups()  # It must be in the queue before the worker asks for its next message.
            left = _Left(ids[0], now, now + _SHORTEST_PAUSE, has_gone_ahead=True)
        elif wake_ups is WakeUps.AT_ONCE and left.first != ids[0]:
            left = _Left(ids[0], now, now)
        if now >= left.next_wake_up:
            wake_for_lane(self._outbox, lane)
            pause = min(max((now - left.since) / 2, _SHORTEST_PAUSE), _LONGEST_PAUSE)
            left = left._replace(next_wake_up=now + pause)
        self._left[lane.key] = left

    def _announce(self, lane: Lane) -> None:
        """Name the lane to the busy workers, which would get its wake-up only after their backlog."""
        now = monotonic()
        if now >= self._announced_at.get(lane.key, -inf) + RECOUNT.total_seconds():
            with in_served_outbox():
                announce_lane(self._outbox.database, lane.key)
            self._announced_at[lane.key] = now
