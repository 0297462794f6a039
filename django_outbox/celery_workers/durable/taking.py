"""Take limited and ordered calls from their rows, whenever this worker has a free slot for them.

With an envelope at the end of the queue, each such call would wait for the whole queue again. So it stays
unoffered until a worker can start it. A full worker lets a *ticket* for the lane wait in its line, and reads
the lane again when that gets a slot. Idle workers are reached by a wake-up, to which no call is tied.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from time import monotonic
from typing import Final, NamedTuple, Protocol

from django_outbox.brokers.celery.durable import compat
from django_outbox.brokers.celery.durable.envelopes import Envelope
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Hints, Job, Work
from django_outbox.brokers.celery.wakeups.sender import wake_in_background
from django_outbox.celery_workers.durable.lengths import is_drained, length_of
from django_outbox.celery_workers.durable.line import SLICE, Line, Place, Route
from django_outbox.celery_workers.durable.slots import growth_of
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.celery_workers.turns import read_progress
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.limits import offset_of
from django_outbox.deliveries.store import Lane, LaneKey

#: The seconds that the keeper may need to take a call.
_QUICK: Final = 0.2
#: The bounds of the seconds between two wake-ups for a lane whose calls nobody takes.
_SHORTEST_PAUSE, _LONGEST_PAUSE = 2.0, 60.0
#: From this many calls on, a batch of envelopes is much cheaper than taking each call for its slot.
_MANY: Final = 20
#: The seconds for which a queue that had messages is not measured again.
_MEASURE_EVERY: Final = 0.25


def route_of(lane: Lane) -> Route:
    """Return the queue and the priority of the lane's messages."""
    return lane.queue, abs(lane.niceness - offset_of(lane))


def wake_for_lane(outbox: OutboxTable, lane: Lane) -> None:
    """Ask any worker of the lane's queue to read the lane."""
    named = lane.destination_id, lane.name, lane.queue, lane.niceness, lane.due_since
    job = Job(Work.CONSUMER, *outbox, lane.name, *route_of(lane))
    wake_in_background(job, hints=Hints(lanes=[named]))


class Taker(Protocol):
    """What ``Taking`` needs of ``Reception``."""

    keeper: Keeper
    line: Line

    def take(self, outbox: OutboxTable, envelope: Envelope) -> bool: ...


class _Left(NamedTuple):
    """A lane in which this worker has left calls that may start. The times are monotonic."""

    first: int
    since: float
    next_wake_up: float


class Taking:
    """Decides which calls of one outbox this worker takes. Use it in the keeper's jobs."""

    def __init__(
        self, reception: Taker, outbox: OutboxTable, watch: Callable[[Lane], None]
    ) -> None:
        """``watch`` must plan a job that offers the lane's calls."""
        self._reception, self._outbox, self._watch = reception, outbox, watch
        self._keeper, self._line = reception.keeper, reception.line
        self._left: dict[LaneKey, _Left] = {}
        self._filled_until: dict[str, float] = {}

    def reads(self, queue: str) -> bool:
        """Return whether this worker takes messages from the queue."""
        return compat.is_reading(self._keeper.consumer, queue)

    def is_possible(self) -> bool:
        """Return False without an event loop, where Celery's timer could take a second for each call."""
        consumer = self._keeper.consumer
        return bool(consumer and (consumer.hub or consumer.pool.is_green))

    def queued(self, lane: Lane, made_at: Mapping[int, float]) -> list[int]:
        """Return those of the deliveries that have waited for their queue, if this worker reads it."""
        if not self.reads(lane.queue):
            return []
        route = route_of(lane)
        if not self._line.has_queued(route, max(made_at.values())):
            self._line.reach(route, read_progress(self._outbox.database, *route))
        return [pk for pk, at in made_at.items() if self._line.has_queued(route, at)]

    def room(self, lane: Lane) -> int:
        """Return how many of the lane's calls this worker could start now."""
        if (consumer := self._keeper.consumer) is None:
            return 0
        size = compat.pool_size(consumer.pool)
        return self._line.room((self._outbox, lane.key), size, growth_of(consumer))

    def take(self, lane: Lane, envelope: Envelope) -> bool:
        """Give the call a slot and return True, unless it must go through the broker."""
        app = project_app()
        # Such a worker has already asked the broker for one message, which would wait behind a taken call.
        awaits_message = app.conf.get("worker_disable_prefetch") and is_drained(lane.queue)
        may_take = envelope.task in app.tasks and not awaits_message
        is_taken = may_take and self._reception.take(self._outbox, envelope)
        self._line.release((self._outbox, lane.key))
        return is_taken

    def prefers_envelopes(self, lane: Lane, calls: int) -> bool:
        """Return whether many calls lack a slot while their queue is empty, so that they lose no place there."""
        if calls < _MANY or self._line.is_busy:
            return False
        if monotonic() < self._filled_until.get(lane.queue, 0.0):
            return False
        self._filled_until[lane.queue] = monotonic() + _MEASURE_EVERY
        return length_of(lane.queue) == 0

    def await_slot(self, lane: Lane) -> None:
        """Let a ticket wait in the line, and read the lane again when it has a slot."""
        key, later = (self._outbox, lane.key), partial(self._keeper.do, self._outbox)

        def read_lane() -> None:
            self._watch(lane)  # The job that this plans runs before the next one.
            later(partial(self._line.return_slot, ticket))

        ticket = Place(partial(later, read_lane), self._outbox.database, is_ahead=True, lane=key)
        self._line.add_ticket(ticket)

    def await_rate(self, lane: Lane, seconds: float) -> None:
        """Reserve a slot for the lane's next start, if another task would keep the slot for much longer."""
        if seconds < min(self._line.pace / 2, SLICE) and self.reads(lane.queue):
            self._line.reserve((self._outbox, lane.key), seconds + _QUICK)

    def leave(self, lane: Lane, ids: list[int]) -> None:
        """Wake another worker for these deliveries, and again at growing intervals while any are left.

        There is no hurry if messages wait for this worker, because then the others are hardly idle.
        """
        now, known = monotonic(), self._left.pop(lane.key, None)
        if not ids:
            return
        left = known or _Left(0, now, now + _SHORTEST_PAUSE)
        has_backlog = self._line.is_busy and self.reads(lane.queue)
        if left.first != ids[0] and not has_backlog:
            left = _Left(ids[0], now, now)
        if now >= left.next_wake_up:
            wake_for_lane(self._outbox, lane)
            pause = min(max((now - left.since) / 2, _SHORTEST_PAUSE), _LONGEST_PAUSE)
            left = left._replace(next_wake_up=now + pause)
        self._left[lane.key] = left
