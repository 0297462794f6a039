"""Pass on the work that does not fit into one pass, and notice the wake-ups that this makes needless.

Unfinished work goes to the end of its queue as a new wake-up, so that other tasks get their turn. The
older wake-ups for the same work are then *superseded*. If each of them still took a whole slice and was
sent again, other tasks would wait for more and more of them.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from math import inf
from time import time

from django_outbox.brokers.celery.wakeups.jobs import LONG_SLICE, Hints, Job, WakeUp
from django_outbox.brokers.celery.wakeups.sender import continue_in_background


class Backlog:
    """The work that this process has left unfinished. ``work`` is any key, such as a job or a lane's."""

    def __init__(self, tick_seconds: float) -> None:
        self._tick_seconds = tick_seconds
        self._continued_at: dict[Hashable, float] = {}

    def continue_later(self, job: Job, hints: Hints, work: Iterable[Hashable]) -> None:
        """Send a wake-up that continues the work."""
        self._continued_at |= dict.fromkeys(work, time())
        continue_in_background(job, hints)

    def has_continued(self, work: Hashable) -> bool:
        """Return whether this process has just sent a wake-up to continue the work.

        The answer is only briefly True, because that wake-up may be lost, and a sender's clock may be wrong.
        """
        brief = min(LONG_SLICE, self._tick_seconds)
        return 0 <= time() - self._continued_at.get(work, -inf) < brief

    def supersedes(self, wake_up: WakeUp, work: Hashable) -> bool:
        """Return whether this process has just sent a newer wake-up than this one for the work."""
        return self.has_continued(work) and wake_up.sent_at < self._continued_at[work]
