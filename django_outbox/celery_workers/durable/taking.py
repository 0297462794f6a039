"""Take limited and ordered calls from their rows into this worker's line, without the broker.

Such a call has no envelope while it waits. If it got one at the end of the queue, each call of a lane
would wait for the whole queue again. A worker takes only what it can soon run, so that the other calls
reach other workers through the broker.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from time import monotonic
from typing import Final, Protocol

from django_outbox.brokers.celery.durable import compat
from django_outbox.brokers.celery.durable.envelopes import Envelope
from django_outbox.brokers.celery.project import project_app
from django_outbox.celery_workers.durable.line import SLICE, Line, Route
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.databases.outboxes import OutboxTable

#: How many ordered calls a busy worker holds in addition to one for each slot.
_MORE_ORDERED: Final = 32
#: A call that has started less than this many seconds ago may be about to end.
_QUICK: Final = 0.2
#: If the pool has started nothing for this many seconds, another worker may be faster.
_STUCK: Final = 2.0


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

    def has_queued(self, route: Route, made_at: float) -> bool:
        """Return whether this worker reads the route, and has got to a call that was made at this time."""
        consumer = self._keeper.consumer
        return self._line.has_queued(route, made_at) and compat.is_reading(consumer, route[0])

    def room(self, limited_topic: str | None) -> int:
        """Return how many more calls of this limited task the worker may take, or else how many ordered calls."""
        consumer = self._keeper.consumer
        if consumer is None or not (consumer.hub or consumer.pool.is_green):
            return 0  # Without an event loop, Celery's timer could take a second for each call.
        more = _MORE_ORDERED if self._line.is_busy and not limited_topic else 0
        return max(compat.pool_size(consumer.pool) + more - len(self._held(limited_topic)), 0)

    def is_about_to_start(self, topic: str) -> bool:
        """Return whether this worker can use the next start that the task's rate allows sooner than an envelope."""
        held, still_for = self._held(topic), monotonic() - self._line.moved_at
        if not (held and self._line.is_busy):
            return False
        if all(each.is_in_pool for each in held):
            return still_for < _QUICK and not self.room(topic)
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

    def await_rate(self, route: Route, topic: str, seconds: float) -> None:
        """Reserve a slot for the task's next start, if another task would keep the slot for much longer."""
        is_worth_it = seconds < min(self._line.pace / 2, SLICE) and not self._held(topic)
        if is_worth_it and compat.is_reading(self._keeper.consumer, route[0]):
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
