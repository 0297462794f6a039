"""Take limited and ordered calls from their rows into this worker's line, without the broker.

Such a call has no envelope while it waits. If it got one at the end of the queue, each call of a lane
would wait for the whole queue again. A worker takes only what it can soon run, so that the other calls
reach other workers through the broker.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from time import monotonic, time
from typing import Final, Protocol

from django_outbox.brokers.celery.durable import compat
from django_outbox.brokers.celery.durable.envelopes import Envelope
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Hints, Job, Work
from django_outbox.brokers.celery.wakeups.sender import wake_in_background
from django_outbox.celery_workers.durable.line import SLICE, Line, Route
from django_outbox.celery_workers.durable.readers import readers_of
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.conf import outbox_settings
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.limits import offset_of
from django_outbox.deliveries.store import Lane, LaneKey
from django_outbox.tenants import claiming

#: How many ordered calls a busy worker holds in addition to one for each slot.
_MORE_ORDERED: Final = 32
#: A call that has started less than this many seconds ago may be about to end.
_QUICK: Final = 0.2
#: If a call has waited in the line for this many seconds, another worker may be faster.
_STUCK: Final = 2.0
#: The seconds after which the workers of a queue are counted again.
_RECOUNT: Final = 2.0


def route_of(lane: Lane) -> Route:
    """Return the queue and the priority of the lane's messages."""
    return lane.queue, abs(lane.niceness - offset_of(lane))


class TiedCall(Protocol):
    """A limited or ordered call that the worker holds."""

    envelope: Envelope
    is_in_pool: bool

    def pass_on(self) -> None: ...


class Taker(Protocol):
    """What ``Taking`` needs of ``Reception``."""

    keeper: Keeper
    line: Line

    def take(self, outbox: OutboxTable, envelope: Envelope) -> TiedCall | None: ...

    def tied_calls(self, outbox: OutboxTable) -> Sequence[TiedCall]: ...


class Taking:
    """Decides which calls of one outbox this worker takes. Use it in the keeper's jobs."""

    def __init__(self, reception: Taker, outbox: OutboxTable) -> None:
        self._reception, self._outbox = reception, outbox
        self._keeper, self._line = reception.keeper, reception.line
        self._woken_at: dict[LaneKey, float] = {}
        self._readers: dict[str, tuple[float, int]] = {}
        """For each queue, when its workers were counted, and their number."""

    def has_queued(self, route: Route, made_at: float) -> bool:
        """Return whether this worker reads the route, and has got to a call that was made at this time."""
        consumer = self._keeper.consumer
        return self._line.has_queued(route, made_at) and compat.is_reading(consumer, route[0])

    def has_backlog(self, queue: str) -> bool:
        """Return whether this worker takes calls of the queue, and messages are waiting for it."""
        return bool(self._line.is_busy and self.slots()) and compat.is_reading(
            self._keeper.consumer, queue
        )

    def await_wake_ups(self, lane: Lane, made_at: Mapping[int, float]) -> set[int]:
        """Return the deliveries that have not queued yet, and make sure that a wake-up follows them.

        Their own wake-ups may have been lost, or have reached another worker too early.
        """
        route, now = route_of(lane), time()
        queuing = {
            pk: at for pk, at in made_at.items() if at < now and not self.has_queued(route, at)
        }
        if queuing:
            oldest, woken_at = min(queuing.values()), self._woken_at.get(lane.key, 0.0)
            pause = max(outbox_settings().celery.tick.total_seconds(), woken_at - oldest)
            if woken_at < oldest or now > woken_at + pause:
                self._woken_at[lane.key] = now
                named = lane.destination_id, lane.name, lane.queue, lane.niceness, lane.due_since
                job = Job(Work.CONSUMER, *self._outbox, lane.name, *route)
                wake_in_background(job, hints=Hints(lanes=[named]))
        return set(queuing)

    def room(self, queue: str, limited_topic: str | None) -> int:
        """Return how many more calls of this limited task the worker may take, or else how many ordered calls."""
        slots = self.slots()
        if self._line.wait_ahead() > _STUCK and not self.is_alone(queue):
            # Otherwise a slow worker would collect the lanes and order keys of faster ones.
            return max(slots - len(self._held(None)), 0)
        more = _MORE_ORDERED if slots and self._line.is_busy and not limited_topic else 0
        return max(slots + more - len(self._held(limited_topic)), 0)

    def slots(self) -> int:
        """Return the size of the pool, or 0 if this worker takes no calls."""
        consumer = self._keeper.consumer
        if consumer is None or not (consumer.hub or consumer.pool.is_green):
            return 0  # Without an event loop, Celery's timer could take a second for each call.
        return compat.pool_size(consumer.pool)

    def is_alone(self, queue: str) -> bool:
        """Return whether no other worker reads the queue, so that an envelope would only come back later."""
        if not self.slots():
            return False
        if queue not in self._readers or monotonic() > self._readers[queue][0] + _RECOUNT:
            with claiming():
                self._readers[queue] = (
                    monotonic(),
                    len(list(readers_of(self._outbox.database, queue))),
                )
        return self._readers[queue][1] == 1

    def waiting(self, topic: str) -> int:
        """Return how many calls of the limited task wait in the line."""
        return sum(not each.is_in_pool for each in self._held(topic))

    def is_about_to_start(self, queue: str, topic: str) -> bool:
        """Return whether this worker can use the next start that the task's rate allows sooner than an envelope."""
        held, still_for = self._held(topic), monotonic() - self._line.moved_at
        if not (held and self._line.is_busy):
            return False
        if not self.waiting(topic):
            return still_for < _QUICK and not self.room(queue, topic)
        return still_for < _STUCK

    def take(self, envelope: Envelope) -> bool:
        """Put the call into the line and return True, unless it must go through the broker."""
        is_known = envelope.task in project_app().tasks
        if not (is_known and self.has_queued(envelope.route, envelope.made_at)):
            return False
        if (held := self._reception.take(self._outbox, envelope)) is None:
            return False
        self._line.release((self._outbox, envelope.topic))
        self._keeper.after(_STUCK, partial(self._pass_on_if_stuck, held))
        return True

    def await_rate(self, queue: str, topic: str, seconds: float) -> None:
        """Reserve a slot for the task's next start, if another task would keep the slot for much longer."""
        is_worth_it = seconds < min(self._line.pace / 2, SLICE) and not self._held(topic)
        if is_worth_it and compat.is_reading(self._keeper.consumer, queue):
            self._line.reserve((self._outbox, topic), seconds + _QUICK)

    def _pass_on_if_stuck(self, held: TiedCall) -> float | None:
        """Send an envelope too if long tasks fill the pool, because another worker may be idle."""
        if held.is_in_pool or held not in self._held(None):
            return None
        if (stuck_for := monotonic() - self._line.moved_at) < _STUCK:
            return _STUCK - stuck_for
        held.pass_on()
        return stuck_for  # This worker may receive the envelope itself, and drop it as a duplicate.

    def _held(self, topic: str | None) -> list[TiedCall]:
        tied = self._reception.tied_calls(self._outbox)
        return [each for each in tied if topic in (None, each.envelope.topic)]
