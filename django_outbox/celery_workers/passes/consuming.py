"""Handle the due deliveries of the consumers that share a route, and ask for help if that takes long."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from time import monotonic, sleep
from typing import Final

from django.db import Error as DatabaseError

from django_outbox.brokers.celery.state import is_from_pool
from django_outbox.brokers.celery.wakeups.jobs import LONG_SLICE, Job, WakeUp, has_rate_limit
from django_outbox.brokers.celery.wakeups.sender import wake_in_background
from django_outbox.celery_workers.heartbeats.job_reports import (
    report_attempts,
    report_lease,
    report_running,
)
from django_outbox.celery_workers.passes.finding import NamedLanes
from django_outbox.celery_workers.passes.waking import Waker
from django_outbox.consumers.registry import Consumer
from django_outbox.databases import set_to
from django_outbox.databases.connection_cache import are_shared, borrowed_connection
from django_outbox.deliveries.dispatch import Claim, Claimer, ClaimObserver, lanes_served
from django_outbox.deliveries.leases import querying
from django_outbox.deliveries.limits import is_limited
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.store import Lane, LaneKey
from django_outbox.deliveries.vendors import store_for
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.runtime.stop import is_in_celery
from django_outbox.runtime.ticker import call_logged
from django_outbox.tenants import in_served_outbox
from django_outbox.transports import Worker

#: Another process is woken if due deliveries would otherwise wait for more than this many seconds.
#: It may need half of that time to connect.
_WORTH_HELP: Final = 0.08
#: How often, and for how many seconds, a process tries to release its deliveries after an outage.
_RELEASE_INTERVAL: Final = 0.5
_LONGEST_OUTAGE: Final = 3600.0


@dataclass(frozen=True, slots=True)
class Budget:
    """The time that one call of Celery's task may take."""

    seconds: float
    """For how long it starts handlers."""
    patience: float = 0.0
    """For how long it may stay with a consumer that is waiting for its ``max_rate``."""
    began: float = field(default_factory=monotonic)

    @property
    def ends(self) -> float:
        """The monotonic time after which it starts no handler, unless it stays for a rate."""
        return self.began + self.seconds


@dataclass(slots=True)
class Share:
    """Which of the lanes that a pass knows of it handles itself."""

    consumers: Mapping[str, Consumer]
    """The consumers that may run in this pass, by name."""
    own: list[Lane] = field(default_factory=list)
    skipped: list[Lane] = field(default_factory=list)
    """The lanes that a newer wake-up continues."""
    for_others: list[Lane] = field(default_factory=list)
    searches: bool = False
    """Whether the pass must survey all its consumers, because the wake-up has named no lane."""


@dataclass(slots=True)
class _Slice:
    """One call's time for handlers, and what has happened in it. It is the worker's ``Stop``."""

    worker: Worker
    ends: float
    call_id: str = ""
    served: dict[LaneKey, Lane] = field(default_factory=dict)
    """The lanes from which deliveries have been claimed."""
    has_asked_for_help: bool = False
    slow_claim: Claim | None = None
    """The claim whose handler has been reported as running."""
    ending: BaseException | None = None
    """The exception with which Celery's pool wants to end the call or the process."""

    @property
    def is_set(self) -> bool:
        if self.ending is not None:
            return True
        late = monotonic() - self.ends
        if self.worker.count:
            return late > 0
        return late > LONG_SLICE  # Even a call that is late should handle one message.

    def wait(self, seconds: float) -> bool:
        sleep(seconds)
        return self.is_set


class RouteWorker(ClaimObserver):
    """The worker for the consumers of one route. It serves one thread at a time.

    It claims one consumer's deliveries only when it is about to handle them. So a handler that hangs or
    crashes neither holds the deliveries of the others nor uses their attempts.
    """

    def __init__(self, job: Job, consumers: Mapping[str, Consumer], waker: Waker) -> None:
        """``job`` is the job of any of these consumers."""
        self._job = job
        self._waker = waker
        store = store_for(job.database)
        queues = [job.queue] if job.queue else []
        limited = {name for name, each in consumers.items() if each.options_for(None).limits}
        self._finder = NamedLanes(store, lanes_served(consumers, queues), limited)
        self._claimer = Claimer(store, consumers.values(), self._finder, waker.pauses)
        self._claimer.observer = self
        self._claimer.gives_grace = are_shared()  # The keepers take over from dead workers.
        self._worker = Worker(DatabaseSource(self._claimer), consumers.values())
        self._worker.report_errors_to(self._note_error)
        self._databases = {
            consumer.database for consumer in consumers.values() if consumer.database
        }
        self._reported = {counts.consumer: counts for counts in self._worker.activity.reports()}
        # Celery's rate limit counts wake-ups, so each may then handle only one message.
        self._max_messages = 1 if has_rate_limit(job.name) else None
        self._slice = _Slice(self._worker, 0.0)

    def handle(self, share: Share, wake_up: WakeUp, budget: Budget) -> list[Lane]:
        """Handle the share's due deliveries. Return the lanes that need another wake-up."""
        self._finder.rewind(share.skipped)
        if not (share.own or share.searches):
            return []
        self._finder.begin(share.own, wake_up.hints.unblock_from)
        if share.searches:
            self._finder.forget()
        self._claimer.expected = None if wake_up.hints.asks_for_relay else self._finder.expected()
        with ExitStack() as stack:
            for alias in self._databases:
                stack.enter_context(borrowed_connection(alias))
            lanes = self._handle_until(budget.ends, wake_up.call_id)
            has_stayed = False
            leaves_at = budget.began + budget.patience
            # Wait here for a consumer's max_rate. In a long queue, a wake-up would come far too late.
            pause = self._seconds_to_next_start(lanes)
            while monotonic() + pause < leaves_at:
                sleep(pause)
                has_stayed = True
                ends = min(monotonic() + budget.seconds, leaves_at)
                lanes = self._handle_until(ends, wake_up.call_id)
                pause = self._seconds_to_next_start(lanes)
        is_unfinished = any(lane.due_in <= 0 for lane in lanes) and self._slice.is_set
        if is_unfinished or (has_stayed and pause < inf):
            return self._waker.soon_due(lanes)
        self._waker.wake(lanes)
        return []

    def _handle_until(self, ends: float, call_id: str) -> list[Lane]:
        """Handle due deliveries until this monotonic time, and return the lanes that have more."""
        current = _Slice(self._worker, ends, call_id)
        self._slice = current
        try:
            with set_to(is_in_celery, True):
                count = self._worker.handle_due(current, self._max_messages)
        finally:
            if self._claimer.gate.has_unreleased:
                self._release_later()
            self._report_attempts({lane.name for lane in current.served.values()})
        if current.ending:  # The attempt is stored, so the pool may now end the call.
            wake_in_background(self._job)
            raise current.ending
        if current.is_set or count == self._max_messages:
            with in_served_outbox():
                paused = self._waker.pauses.current().consumers
                return self._finder.lanes(self._claimer.consumers.keys() - paused)
        # Any deliveries that are still due are locked, and another wake-up would only spin.
        return [lane for lane in self._claimer.lanes if lane.due_in > 0]

    def _seconds_to_next_start(self, lanes: Sequence[Lane]) -> float:
        """Return the time until a limit lets the last slice go on, or infinity if it is not waiting for one.

        Only the process that got the last start waits for the next, so a limit occupies only one.
        """
        if self._max_messages or any(lane.due_in <= 0 for lane in lanes):
            return inf
        waits = [
            lane.due_in
            for lane in lanes
            if lane.key in self._slice.served
            and is_limited(self._claimer.consumers[lane.name], lane)
        ]
        return min((seconds for seconds in waits if seconds < LONG_SLICE), default=inf)

    def _report_attempts(self, names: Iterable[str]) -> None:
        after = self._worker.activity.reports_on(names)
        before = [self._reported[counts.consumer] for counts in after]
        self._reported |= {counts.consumer: counts for counts in after}
        report_attempts(self._job.outbox, before, after)

    def claimed(self, claim: Claim) -> None:
        """Wake another process if work is left that this one will not reach soon."""
        current = self._slice
        following = self._claimer.next_lanes
        current.served[claim.lane.key] = claim.lane
        report_lease(current.call_id, self._job.outbox, claim)
        if current.slow_claim:
            current.slow_claim = None
            report_running(current.call_id, "", 0.0)
        if current.has_asked_for_help:
            return
        paces = self._claimer.paces
        if claim.is_full:
            due = [lane for lane in self._claimer.lanes if lane.due_in <= 0]
            # A consumer's first claim takes one delivery, so it is full however little work there is.
            if len(due) > 1 and paces[claim.lane.name].timed:
                current.has_asked_for_help = self._waker.wake(due)
            else:
                current.has_asked_for_help = self._waker.wake_if_due([claim.lane])
        elif following:
            seconds = paces[claim.lane.name].seconds * len(claim.deliveries)
            seconds += sum(paces[lane.name].seconds for lane in following[:-1])
            if seconds > _WORTH_HELP:  # The last lane would wait that long.
                current.has_asked_for_help = self._waker.wake(following)

    def held_up(self, claim: Claim, seconds: float) -> None:
        """Tell the dashboard who is slow, and let another process serve the other lanes."""
        current = self._slice
        if seconds > _WORTH_HELP:
            report_running(current.call_id, claim.consumer.name, seconds)
            if current.slow_claim is not claim:
                others = [lane for lane in self._claimer.lanes if lane.key != claim.lane.key]
                firsts = (first for _, first in self._finder.finished.copy() if first is not None)
                self._waker.wake(others, min(firsts, default=None))
            current.slow_claim = claim

    def released(self, claim: Claim) -> None:
        """Let another process take the deliveries."""
        self._waker.wake([claim.lane])

    def _note_error(self, error: BaseException) -> None:
        if not isinstance(error, Exception) and is_from_pool(error):
            self._slice.ending = error

    def _release_later(self) -> None:
        """Give back the deliveries that an outage has left leased, once the database answers.

        Otherwise they would wait for the end of their lease, and count as interrupted by a crash.
        """
        gate = self._claimer.gate
        ends = monotonic() + _LONGEST_OUTAGE

        def release() -> float | None:
            # The tasks report the outage.
            with suppress(DatabaseError), querying(self._job.outbox), in_served_outbox():
                if gate.release():
                    wake_in_background(self._job)
            return _RELEASE_INTERVAL if gate.has_unreleased and monotonic() < ends else None

        job = partial(call_logged, "outbox release", release)
        agenda.plan(job, _RELEASE_INTERVAL, self, Track("release", self._job.database))
