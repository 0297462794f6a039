"""What a worker's process does for one wake-up. Start with ``Passes.answer()``.

The relay and the workers are kept from one pass to the next, because they have measured how fast their
publishers and handlers are.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from math import inf
from time import monotonic, time
from typing import Any

from django_outbox.brokers.celery.wakeups.jobs import LONG_SLICE, Job, WakeUp, Work
from django_outbox.brokers.celery.wakeups.sender import continue_in_background, wake_in_background
from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import Consumer
from django_outbox.databases import database_for
from django_outbox.databases.keeping import borrowed_connection
from django_outbox.deliveries.runners import runner_named
from django_outbox.history.recorder import Recorder
from django_outbox.passes.consuming import RouteWorker
from django_outbox.passes.waking import Waker
from django_outbox.relay.health import TaskHeartbeat, WakeUpHeartbeat
from django_outbox.relay.loop import Relay
from django_outbox.relay.settle import Totals
from django_outbox.relay.threads import mail_relays, without_mail
from django_outbox.runtime.stop import StopFlag


class Passes:
    """Makes this process's passes over one outbox. Any thread may use it, inside ``serving()``."""

    def __init__(self, relay: Job) -> None:
        self.settings = outbox_settings()
        self.waker = Waker(relay)
        self.recorder = Recorder(relay.database)
        self._relay, self._database = relay, database_for(relay.database)
        self._idle = defaultdict[Hashable, list[Any]](list)
        self._continued_at: dict[Hashable, float] = {}
        """When this process last left each kind of work unfinished, and sent a wake-up to continue it."""

    def answer(self, wake_up: WakeUp, seconds: float) -> None:
        """Do the wake-up's work for about ``seconds``, and wake other workers for what is left."""
        job = wake_up.job
        if job.work is Work.MAIL:
            self._send_mail(wake_up, seconds)
            return
        if job.work is Work.RUNNER:
            self._call_runner(wake_up)
            return
        own, others = self.waker.split_consumers(wake_up)
        if self._is_superseded(wake_up, (own, job.queue)):
            own, others = (), own + others
        if job.work is Work.RELAY:
            self._relay_and_consume(own, others, wake_up, seconds)
            return
        if not self.waker.agrees_with(wake_up):  # It may stand for consumers that have moved.
            self.waker.wake_consumers(others)
        if own:
            self._consume(own, wake_up, monotonic() + seconds)

    def sweep(self, seconds: float, *, is_tick: bool) -> Totals:
        """Publish for about ``seconds``, and wake the workers for all due work."""
        began = monotonic()
        with self._borrowed_relay(is_tick=is_tick) as relay:
            totals = relay.publish_due(seconds)
        if totals.claimed and monotonic() > began + seconds:
            wake_in_background(self._relay)
        self.waker.wake_all()
        return totals

    def _relay_and_consume(
        self, own: Sequence[Consumer], others: Sequence[Consumer], wake_up: WakeUp, seconds: float
    ) -> None:
        """Publish, run the handlers of ``own``, and wake the workers of ``others``.

        The relay's last claim seldom finds anything, so it is left to a second round, after the handlers.
        """
        ends = monotonic() + seconds
        with self._borrowed_relay(is_tick=False) as relay:
            for is_hurried in (bool(own), False):
                if self._publish(relay, wake_up, seconds / 2, is_hurried=is_hurried):
                    if monotonic() > ends:  # A handler would lack the time that has been used.
                        own, others = (), (*own, *others)
                    self.waker.wake_consumers(others)
                    self.waker.wake_runners()
                    if own:
                        self._consume(own, wake_up, ends, relay)
                if not relay.owes_claim:
                    return

    def _publish(
        self, relay: Relay, wake_up: WakeUp, seconds: float, *, is_hurried: bool = False
    ) -> int:
        """Return the number of published messages. Those of the wake-up's commits go before a backlog."""
        if self._is_superseded(wake_up, relay):
            return relay.publish_first(wake_up.ids).published
        began = monotonic()
        totals = relay.publish_due(seconds, is_hurried=is_hurried)
        if totals.claimed and monotonic() > began + seconds:
            totals.add(relay.publish_first(wake_up.ids))
            self._continue(wake_up.job, relay)
        return totals.published

    def _consume(
        self,
        consumers: Sequence[Consumer],
        wake_up: WakeUp,
        ends: float,
        relay: Relay | None = None,
    ) -> None:
        """Handle the consumers' due deliveries. ``relay`` is the one that has just created some."""
        work = consumers, wake_up.job.queue
        job = self._relay.on_same_outbox(Work.CONSUMER, consumers[0].name, wake_up.job.queue)
        with ExitStack() as stack:
            for alias in {each.database for each in consumers if each.database}:
                stack.enter_context(borrowed_connection(alias))
            create = partial(RouteWorker, job, consumers, self.waker)
            worker = stack.enter_context(self._borrowed(work, create))
            if relay:
                worker.expect(relay.receivers)
            postponed = wake_up.job if relay and relay.owes_claim else None
            unfinished = worker.handle_until(ends, wake_up.call_id, postponed)
        if unfinished and monotonic() > ends:
            self._continue(unfinished, work)
        elif unfinished:  # It has a rate limit, which keeps its wake-ups from piling up.
            wake_in_background(unfinished)

    def _send_mail(self, wake_up: WakeUp, seconds: float) -> None:
        create = partial(mail_relays, self._database, self.settings, is_task=True)
        with self._borrowed(wake_up.job, create) as relays:
            for relay in relays:
                self._publish(relay, wake_up, seconds)

    def _call_runner(self, wake_up: WakeUp) -> None:
        job = wake_up.job
        if self._is_superseded(wake_up, job):
            return
        create = partial(runner_named, job.name, job.database)
        with self._borrowed(job, create) as runner, closing(_StopAfter(LONG_SLICE)) as stop:
            if runner and runner.run_due(stop) and stop.is_set:
                self._continue(job, job)

    def _continue(self, job: Job, work: Hashable) -> None:
        """Send unfinished work to the end of its queue, so that other tasks get their turn."""
        self._continued_at[work] = time()
        continue_in_background(job)

    def _is_superseded(self, wake_up: WakeUp, work: Hashable) -> bool:
        """Return whether this process has just sent a newer wake-up to continue the work.

        During a backlog, every wake-up would otherwise take a whole slice and be sent again, and other
        tasks would wait for more and more of them. The answer is only briefly True, because the newer
        wake-up may be lost, and the sender's clock may be wrong.
        """
        continued_at = self._continued_at.get(work, -inf)
        brief = min(LONG_SLICE, self.settings.celery.tick.total_seconds())
        return wake_up.sent_at < continued_at <= time() < continued_at + brief

    @contextmanager
    def _borrowed_relay(self, *, is_tick: bool) -> Iterator[Relay]:
        def create() -> Relay:
            return Relay(
                self._database,
                without_mail(self.settings),
                runs_schedules=is_tick,
                task_heartbeat=TaskHeartbeat if is_tick else WakeUpHeartbeat,
                pauses=self.waker.pauses,
            )

        with self._borrowed((self._relay, is_tick), create) as relay:
            yield relay

    @contextmanager
    def _borrowed(self, key: Hashable, create: Callable[[], Any]) -> Iterator[Any]:
        """Yield an idle loop or a new one. After an exception, the loop is not used again."""
        try:
            loop = self._idle[key].pop()
        except IndexError:
            loop = create()
        yield loop
        self._idle[key].append(loop)


class _StopAfter(StopFlag):
    """A ``StopFlag`` that is also set once its time is over."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._ends = monotonic() + seconds

    @property
    def is_set(self) -> bool:
        return super().is_set or monotonic() > self._ends
