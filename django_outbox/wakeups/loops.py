"""The relay, consumer, mail and webhook loops that a Celery worker's process runs for a slice of time.

The loops are kept from one wake-up to the next, because they have measured how fast their handlers are.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from math import inf
from time import monotonic, sleep
from typing import Any, Final

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.state import is_from_pool
from django_outbox.brokers.celery.wakeups.jobs import Job, Work, is_routed_like_relay, task_of
from django_outbox.brokers.celery.wakeups.presence import report_attempts
from django_outbox.brokers.celery.wakeups.sender import wake_in_background
from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import consumer_named, is_registered
from django_outbox.databases import database_for
from django_outbox.databases.outboxes import Outbox
from django_outbox.deliveries.dispatch import Claimer
from django_outbox.deliveries.runners import runner_named
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.history.recorder import Recorder
from django_outbox.relay.health import TaskHeartbeat, WakeUpHeartbeat
from django_outbox.relay.loop import Relay
from django_outbox.relay.settle import Totals
from django_outbox.relay.threads import mail_relays, without_mail
from django_outbox.runtime.stop import Stop
from django_outbox.runtime.threads import start_thread
from django_outbox.signals import consumer_failed
from django_outbox.tenants import claiming
from django_outbox.transports import Worker
from django_outbox.wakeups.waking import Waker, wake_when_due

#: The longest slice, in seconds. It applies to a wake-up that has long waited in its queue, and to
#: the webhook sender, which keeps connections open.
LONG_SLICE: Final = 5.0
#: A consumer is *quick* if its handler takes less than this many seconds on average. The relay's task
#: may run such a consumer itself, for a slice of this length.
_QUICK: Final = 0.05
#: How often, and for how many seconds, a process tries to release its deliveries after an outage.
_RELEASE_INTERVAL: Final = 0.5
_LONGEST_OUTAGE: Final = 3600.0


class OutboxLoops:
    """The loops that this process keeps for one outbox. Each serves one thread at a time."""

    def __init__(self, relay: Job) -> None:
        self.settings = outbox_settings()
        self.waker = Waker(relay)
        self.recorder = Recorder(relay.database)
        self._relay, self._database = relay, database_for(relay.database)
        self._idle = defaultdict[object, list[Any]](list)

    def run(self, job: Job, seconds: float) -> None:
        """Run the job's loop for about ``seconds``."""
        if job.work is Work.RELAY:
            self.run_relay(seconds, runs_quick=True)
        elif job.work is Work.MAIL:
            self._send_mail(job, seconds)
        elif job.work is Work.RUNNER:
            self._run_runner(job)
        elif is_registered(job.name):  # Otherwise, only workers with newer code have the consumer.
            with self._borrowed(job, partial(_ConsumerLoop, job, self.waker)) as loop:
                loop.run(seconds)

    def run_relay(
        self, seconds: float, *, is_tick: bool = False, runs_quick: bool = False
    ) -> Totals:
        """Publish for about ``seconds``, and wake the jobs that have new work as a result.

        With ``runs_quick``, one quick consumer is run here instead of being woken. Pass it only in
        the thread in which Celery has called the task.
        """
        heartbeat_class = TaskHeartbeat if is_tick else WakeUpHeartbeat
        create = partial(
            Relay,
            self._database,
            without_mail(self.settings),
            runs_schedules=is_tick,
            task_heartbeat=heartbeat_class,
        )
        began = monotonic()
        with self._borrowed((self._relay, is_tick), create) as relay:
            totals: Totals = relay.publish_due(seconds)
        is_cut_short = monotonic() > began + seconds
        quick = None
        if totals.published and not is_tick:
            due = [job for job, wait in self.waker.waits().items() if wait <= 0]
            if runs_quick and not is_cut_short:
                quick = next(filter(self._is_quick, due), None)
            for job in due:
                if job != quick:
                    self.waker.wake(job)
            self.waker.wake_runners()
        if totals.claimed and is_cut_short:
            self.waker.wake(self._relay)
        if quick:
            self.run(quick, _QUICK)
        return totals

    def _is_quick(self, job: Job) -> bool:
        """Return whether the relay's task may run this consumer itself, which saves a wake-up."""
        return any(loop.is_quick for loop in self._idle.get(job, [])[-1:])

    def _send_mail(self, job: Job, seconds: float) -> None:
        create = partial(mail_relays, self._database, self.settings, is_task=True)
        has_more = False
        with self._borrowed(job, create) as relays:
            for relay in relays:
                began = monotonic()
                totals = relay.publish_due(seconds)
                has_more |= bool(totals.published) and monotonic() > began + seconds
        if has_more:
            self.waker.wake(job)

    def _run_runner(self, job: Job) -> None:
        create = partial(runner_named, job.name, job.database)
        with self._borrowed(job, create) as runner, closing(_Slice(LONG_SLICE)) as stop:
            if runner and runner.run_due(stop) and stop.is_set:
                self.waker.wake(job)

    @contextmanager
    def _borrowed(self, key: object, create: Callable[[], Any]) -> Iterator[Any]:
        """Yield an idle loop or a new one. After an exception, the loop is not used again."""
        try:
            loop = self._idle[key].pop()
        except IndexError:
            loop = create()
        yield loop
        self._idle[key].append(loop)


class _Slice(Stop):
    """A ``Stop`` that is also set once its time is over, and ``has_progress`` returns True."""

    def __init__(self, seconds: float, has_progress: Callable[[], object] = lambda: True) -> None:
        super().__init__()
        self._ends, self._has_progress = monotonic() + seconds, has_progress

    @property
    def is_set(self) -> bool:
        late = monotonic() - self._ends
        return super().is_set or (late > 0 and (bool(self._has_progress()) or late > LONG_SLICE))


class _ConsumerLoop:
    """A worker for the deliveries of one consumer, or of one queue of Django tasks."""

    def __init__(self, job: Job, waker: Waker) -> None:
        self._job, self._waker = job, waker
        consumers = [consumer_named(job.name)]
        task_queues = [job.queue] if job.queue else []
        claimer = Claimer(store_for(job.database), consumers, task_queues)
        claimer.on_surplus = self._wake_another
        self._worker = Worker(DatabaseSource(claimer), consumers)
        [self._reported] = self._worker.activity.reports()
        # Celery's rate limit counts wake-ups, so each may then handle only one message.
        self._max_messages = 1 if getattr(task_of(job), "rate_limit", None) else None
        self._pace, self._gate = claimer.paces[job.name], claimer.gate
        # One handler runs all Django tasks, so its pace says nothing about the next one.
        self._may_run_in_relay_task = not job.queue and is_routed_like_relay(project_app(), job)

    @property
    def is_quick(self) -> bool:
        """Return whether the handler has been fast, and may run wherever the relay does."""
        return self._may_run_in_relay_task and self._pace.timed > 0 and self._pace.seconds < _QUICK

    def run(self, seconds: float) -> None:
        """Handle due deliveries for about ``seconds``, and send another wake-up if more are due."""
        worker = self._worker
        ending: list[BaseException] = []
        thread = threading.get_ident()

        def note_failure(error: BaseException, **kwargs: Any) -> None:
            is_own = threading.get_ident() == thread
            if is_own and not isinstance(error, Exception) and is_from_pool(error):
                ending.append(error)
                stop.set("the pool")

        consumer_failed.connect(note_failure)
        try:
            with closing(_Slice(seconds, lambda: worker.count)) as stop:
                worker.run(stop, max_messages=self._max_messages, until_empty=True)
                is_cut_short = stop.is_set or worker.count == self._max_messages
        finally:
            consumer_failed.disconnect(note_failure)
            if self._gate.has_unreleased:
                self._release_later()
            before, [self._reported] = self._reported, worker.activity.reports()
            report_attempts(Outbox(self._job.database, self._job.tenant), before, self._reported)
        if ending:  # The attempt is stored, and the pool may now end the call or the process.
            raise ending[0]
        wait = self._waker.waits([self._job.name]).get(self._job, inf)
        # Without progress, the due deliveries are locked, and another wake-up would only spin.
        if wait <= 0 and (worker.count or is_cut_short):
            self._waker.wake(self._job)
        wake_when_due({self._job: wait})

    def _release_later(self) -> None:
        """Give back the deliveries that an outage has left leased, in a thread, once the database answers.

        Otherwise they would wait for the end of their lease, and count as interrupted by a crash.
        """
        ends = monotonic() + _LONGEST_OUTAGE

        def wait(seconds: float) -> bool:
            sleep(seconds)
            return monotonic() > ends

        def release() -> None:
            while self._gate.has_unreleased and not wait(_RELEASE_INTERVAL):
                try:
                    with claiming():
                        if self._gate.release():
                            wake_in_background(self._job)
                except DatabaseError:  # The tasks report the outage.
                    connections.close_all()

        start_thread(release, "outbox release", wait)

    def _wake_another(self) -> None:
        """Wake another process if due deliveries are left for it."""
        if self._waker.waits([self._job.name]).get(self._job, inf) <= 0:
            self._waker.wake(self._job)
