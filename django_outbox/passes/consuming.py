"""Handle the due deliveries of the consumers that share a route, and ask for help if that takes long."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from time import monotonic, sleep
from typing import Final

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.brokers.celery.state import is_from_pool
from django_outbox.brokers.celery.wakeups.jobs import LONG_SLICE, Job, task_of
from django_outbox.brokers.celery.wakeups.presence import report_attempts, report_running
from django_outbox.brokers.celery.wakeups.sender import wake_in_background
from django_outbox.consumers.registry import Consumer
from django_outbox.databases.outboxes import Outbox
from django_outbox.deliveries.dispatch import Claim, Claimer, ClaimObserver
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.passes.waking import Waker
from django_outbox.runtime.threads import start_thread
from django_outbox.tenants import claiming
from django_outbox.transports import Worker

#: Another process is woken if due deliveries would otherwise wait for more than this many seconds.
#: It may need half of that time to connect.
_WORTH_HELP: Final = 0.08
#: How often, and for how many seconds, a process tries to release its deliveries after an outage.
_RELEASE_INTERVAL: Final = 0.5
_LONGEST_OUTAGE: Final = 3600.0


@dataclass(slots=True)
class _Slice:
    """One call's time for handlers, and what has happened in it. It is the worker's ``Stop``."""

    worker: Worker
    ends: float
    call_id: str = ""
    postponed: Job | None = None
    """A job that this call does after the handlers. If one of them is slow, another process is woken."""
    has_asked_for_help: bool = False
    slow_claim: Claim | None = None
    """The claim whose handler has been reported as running."""
    ending: BaseException | None = None
    """The exception with which Celery's pool wants to end the call or the process."""

    @property
    def is_set(self) -> bool:
        late = monotonic() - self.ends  # However late it is, a call should handle one message.
        return self.ending is not None or late > (0 if self.worker.count else LONG_SLICE)

    def wait(self, seconds: float) -> bool:
        sleep(seconds)
        return self.is_set


class RouteWorker(ClaimObserver):
    """The worker for the consumers of one route. It serves one thread at a time.

    It claims one consumer's deliveries only when it is about to handle them. So a handler that hangs or
    crashes neither holds the deliveries of the others nor uses their attempts.
    """

    def __init__(self, job: Job, consumers: Sequence[Consumer], waker: Waker) -> None:
        """``job`` is the job of any of these consumers."""
        self._job, self._waker = job, waker
        self._claimer = Claimer(
            store_for(job.database), consumers, [job.queue] if job.queue else [], waker.pauses
        )
        self._claimer.observer = self
        self._worker = Worker(DatabaseSource(self._claimer), consumers)
        self._worker.report_errors_to(self._note_error)
        self._reported = self._worker.activity.reports()
        # Celery's rate limit counts wake-ups, so each may then handle only one message.
        self._max_messages = 1 if getattr(task_of(job), "rate_limit", None) else None
        self._slice = _Slice(self._worker, 0.0)

    def expect(self, receivers: Mapping[int, str]) -> None:
        """Note the consumers that have just got deliveries. ``receivers`` has their names by id."""
        self._claimer.expect(receivers)

    def handle_until(self, ends: float, call_id: str, postponed: Job | None = None) -> Job | None:
        """Handle due deliveries until this monotonic time. Return a job that has more, if there is one."""
        self._slice = current = _Slice(self._worker, ends, call_id, postponed)
        try:
            count = self._worker.handle_due(current, self._max_messages)
        finally:
            if self._claimer.gate.has_unreleased:
                self._release_later()
            before, self._reported = self._reported, self._worker.activity.reports()
            report_attempts(Outbox(self._job.database, self._job.tenant), before, self._reported)
        if current.ending:  # The attempt is stored, and the pool may now have its way.
            for job in filter(None, (self._job, current.postponed)):
                wake_in_background(job)
            raise current.ending
        if current.is_set or count == self._max_messages:
            return self._due_job()
        # Any deliveries that are still due are locked, and another wake-up would only spin.
        self._waker.wake_when_due(self._waker.waits_of(self._claimer.lanes))
        return None

    def claimed(self, claim: Claim) -> None:
        """Wake another process if work is left that this one will not reach soon."""
        current, following = self._slice, self._claimer.next_lanes
        if current.slow_claim:
            current.slow_claim = None
            report_running(current.call_id, "", 0.0)
        if current.has_asked_for_help:
            return
        paces, job = self._claimer.paces, None
        if claim.is_full:
            due = [it for it in self._claimer.lanes if it.due_in <= 0 and it != claim.lane]
            job = self._waker.job_of(due[0]) if due else self._due_job()
        elif following:
            seconds = paces[claim.lane.name].seconds * len(claim.deliveries)
            if seconds + sum(paces[each.name].seconds for each in following[:-1]) > _WORTH_HELP:
                job = self._waker.job_of(following[0])
        if job:
            current.has_asked_for_help = True
            wake_in_background(job)

    def held_up(self, claim: Claim, seconds: float) -> None:
        """Tell the dashboard who is slow, and let another process serve the other consumers."""
        current = self._slice
        if seconds > _WORTH_HELP:
            report_running(current.call_id, claim.consumer.name, seconds)
            # The lanes may be only those of the last event, and other consumers may have work too.
            has_others = len(self._claimer.lanes) > 1 or len(self._claimer.consumers) > 1
            if current.slow_claim is not claim and has_others:
                wake_in_background(self._job)
            if current.postponed:
                wake_in_background(current.postponed)
            current.slow_claim, current.postponed = claim, None

    def released(self, claim: Claim) -> None:
        """Let another process take the deliveries."""
        wake_in_background(self._waker.job_of(claim.lane))

    def _due_job(self) -> Job | None:
        waits = self._waker.waits(self._claimer.consumers)
        own = {job: wait for job, wait in waits.items() if job.queue == self._job.queue}
        self._waker.wake_when_due(own)
        return next((job for job, wait in own.items() if wait <= 0), None)

    def _note_error(self, error: BaseException) -> None:
        if not isinstance(error, Exception) and is_from_pool(error):
            self._slice.ending = error

    def _release_later(self) -> None:
        """Give back the deliveries that an outage has left leased, in a thread, once the database answers.

        Otherwise they would wait for the end of their lease, and count as interrupted by a crash.
        """
        ends = monotonic() + _LONGEST_OUTAGE

        def wait(seconds: float) -> bool:
            sleep(seconds)
            return monotonic() > ends

        def release() -> None:
            while self._claimer.gate.has_unreleased and not wait(_RELEASE_INTERVAL):
                try:
                    with claiming():
                        if self._claimer.gate.release():
                            wake_in_background(self._job)
                except DatabaseError:  # The tasks report the outage.
                    connections.close_all()

        start_thread(release, "outbox release", wait)
