"""What a worker's process does for one wake-up. Start with ``Passes._make_pass()``.

Without a backlog, a pass publishes the new messages, which gives them deliveries, and then runs the
handlers of those deliveries. On a first reading, skip the branches that ask ``Backlog``. They are for work
that does not fit into one pass, which backlog.py explains.

The relay and the workers are kept from one pass to the next, because they have measured how fast their
publishers and handlers are, and know where they have left off.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import replace
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

from django_outbox.brokers.celery.wakeups.jobs import (
    LONG_SLICE,
    NO_HINTS,
    SCHEDULES,
    Hints,
    Job,
    WakeUp,
    Work,
)
from django_outbox.brokers.celery.wakeups.sender import wake_in_background
from django_outbox.celery_workers.passes.backlog import Backlog
from django_outbox.celery_workers.passes.consuming import Budget, RouteWorker, Share
from django_outbox.celery_workers.passes.publishing import Published, Publishing
from django_outbox.celery_workers.passes.waking import Waker, hints_for, lanes_in
from django_outbox.conf import outbox_settings, with_call_route, with_durable_route, without_mail
from django_outbox.consumers.history.recorder import Recorder
from django_outbox.consumers.registry import Consumer
from django_outbox.databases import database_for
from django_outbox.deliveries.dispatch import lanes_served
from django_outbox.deliveries.lanes import SurveySpacing
from django_outbox.deliveries.runners import runner_named
from django_outbox.deliveries.store import Lane
from django_outbox.relay.health import TaskHeartbeat, WakeUpHeartbeat
from django_outbox.relay.loop import Relay
from django_outbox.relay.outcomes import Totals
from django_outbox.runtime.stop import StopAfter

#: If searches need fewer seconds than this between them, every tick makes one.
_SHORTEST_SPACING: Final = 5.0


class Passes:
    """Makes this process's passes over one outbox. Any thread may use it, inside ``serving()``."""

    #: A tick's searches may use this many times the share of its time that a single loop may.
    _search_share = 1

    def __init__(self, relay: Job, waker: Waker | None = None) -> None:
        self.settings = outbox_settings()
        self.waker = waker or Waker(relay)
        self.recorder = Recorder(relay.database)
        self._relay = relay
        self._database = database_for(relay.database)
        self._mail = relay.on_same_outbox(Work.MAIL)
        self._publishing = {relay: Publishing(), self._mail: Publishing()}
        self._idle = defaultdict[Hashable, list[Any]](list)
        self._backlog = Backlog(self.settings.celery.tick.total_seconds())
        self._relays_on: set[Sequence[Any]] = set()
        """The routes on which this process has been asked to relay."""
        self._spacing = SurveySpacing()
        self._searches_at = -inf
        """The monotonic time from which a tick searches again."""

    def answer(self, wake_up: WakeUp, budget: Budget) -> None:
        """Do the wake-up's work within the budget, and wake other workers for what is left."""
        if wake_up.job.work is Work.MAIL:
            self._publish(self._mail, wake_up, budget.seconds)
        elif wake_up.job.work is Work.TICK:
            self.tick(budget.seconds, runs_schedules=wake_up.job.name == SCHEDULES)
        elif wake_up.job.work is Work.RUNNER:
            self._call_runner(wake_up)
        else:
            self._make_pass(wake_up, budget)

    def _make_pass(self, wake_up: WakeUp, budget: Budget) -> None:
        """Publish, wake the other routes, handle the deliveries of this one, and pass on the rest."""
        if wake_up.hints.asks_for_relay:
            self._relays_on.add(wake_up.route)
        created = self._publish(self._relay, wake_up, budget.seconds / 2)
        share = self._share_out(wake_up, created)
        self.waker.wake_if_due(share.for_others)
        if created and monotonic() > budget.ends:  # The relay has used up this pass's time.
            self._hand_over(share.own, wake_up)
        elif share.own or share.skipped or share.searches:
            with self._borrowed_worker(wake_up, share.consumers) as worker:
                unfinished = worker.handle(share, wake_up, budget)
            self._continue_lanes(unfinished, wake_up.route)

    def tick(self, seconds: float, *, runs_schedules: bool) -> Totals:
        """Publish for about ``seconds``, and wake the workers for all due work.

        If searching for that work is slow, as it is beside an old snapshot, some calls leave it out.
        """
        is_full = monotonic() >= self._searches_at
        published = self._catch_up(Hints(since=0 if is_full else None), seconds, runs_schedules)
        if is_full:
            began = monotonic()
            self._search()
            self._spacing.record((monotonic() - began) / self._search_share)
            interval = self._spacing.interval()
            if interval > _SHORTEST_SPACING:
                self._searches_at = began + interval
        else:
            self.waker.wake_if_due(published.lanes)
        self.waker.wake_runners(is_tick=True)
        return published.totals

    def _catch_up(self, hints: Hints, seconds: float, runs_schedules: bool) -> Published:
        job = self._relay
        publishing = self._publishing[self._relay]
        publishing.note(hints)
        with self._borrowed_relays(job, is_tick=True, runs_schedules=runs_schedules) as relays:
            published = publishing.publish_due(relays, seconds)
        if publishing.is_behind:
            wake_in_background(job, hints=Hints(publishing.position))
        return published

    def _search(self) -> None:
        self.waker.search()

    def _publish(self, job: Job, wake_up: WakeUp, seconds: float) -> list[Lane]:
        """Publish if the wake-up asks for that, and return the lanes that have got deliveries."""
        if not wake_up.hints.asks_for_relay:
            return []
        publishing = self._publishing[job]
        work = (job, wake_up.route)
        publishing.note(wake_up.hints)
        if not self._backlog.supersedes(wake_up, work):
            with self._borrowed_relays(job) as relays:
                once = self._are_handlers_behind(wake_up, work)
                published = publishing.publish_due(relays, seconds, once=once)
            if publishing.is_behind:
                self._backlog.continue_later(job, Hints(publishing.position), [work])
        elif publishing.is_behind:
            with self._borrowed_relays(job) as relays:
                published = publishing.publish_committed(relays)
        else:
            return []  # The newer wake-up publishes these messages, together with later ones.
        if published.totals.published and job.work is Work.RELAY:
            self.waker.wake_runners()
        return published.lanes

    def _are_handlers_behind(self, wake_up: WakeUp, work: tuple[Job, Sequence[Any]]) -> bool:
        """Return whether handlers have a backlog, so that the relay should publish only one batch.

        Otherwise the relay would use all its time for as long as new commits keep coming.
        """
        if wake_up.hints.lanes:
            return True
        job, _ = work
        return self._backlog.has_continued(work) and not self._publishing[job].is_behind

    def _share_out(self, wake_up: WakeUp, created: list[Lane]) -> Share:
        """Divide the lanes that the wake-up names, or the relay has filled, between this pass and others."""
        job = wake_up.job
        named = lanes_in(wake_up.hints)
        share = Share(self.waker.consumers_of(wake_up))
        if wake_up.hints.searches:
            share.searches = bool(share.consumers) and not self._backlog.supersedes(wake_up, job)
            if not self.waker.agrees_with(wake_up):  # It may stand for consumers that have moved.
                self.waker.wake_consumers(but=share.consumers)
        serves = lanes_served(share.consumers, [job.queue] if job.queue else [])
        for lane in (*named, *created):
            if not serves(lane):
                share.for_others.append(lane)
            elif not self._backlog.supersedes(wake_up, lane.key):
                share.own.append(lane)
            elif lane in created:
                # The newer wake-up may have been answered before the relay created this delivery.
                share.for_others.append(lane)
            else:
                share.skipped.append(lane)
        return share

    def _hand_over(self, lanes: Sequence[Lane], wake_up: WakeUp) -> None:
        """Leave these lanes to another pass, because the relay has used up this one's time."""
        if wake_up.hints.lanes:  # The next pass must not relay, or the handlers might never run.
            self.waker.wake_if_due(lanes)
        else:  # The new wake-up supersedes those of the commits that are waiting in the queue.
            self._continue_lanes(lanes, wake_up.route)

    def _continue_lanes(self, lanes: Sequence[Lane], route: Sequence[Any]) -> None:
        """Send a wake-up that continues with these unfinished lanes.

        If the wake-ups of commits take the same route, the new one also runs the relay in their place.
        """
        if not lanes:
            return
        job = self.waker.job_of(lanes[0])
        publishing = self._publishing[self._relay]
        hints = hints_for(lanes)
        work: list[Hashable] = [job, *(lane.key for lane in lanes)]
        if route in self._relays_on and not publishing.is_behind:
            hints = replace(hints, since=publishing.position)
            work.append((self._relay, route))
        self._backlog.continue_later(job, hints, work)

    def _call_runner(self, wake_up: WakeUp) -> None:
        job = wake_up.job
        if self._backlog.supersedes(wake_up, job):
            return
        create = partial(runner_named, job.name, job.database)
        with self._borrowed(job, create) as runner, closing(StopAfter(LONG_SLICE)) as stop:
            if runner and runner.run_due(stop) and stop.is_set:
                self._backlog.continue_later(job, NO_HINTS, [job])

    def _borrowed_relays(
        self, job: Job, *, is_tick: bool = False, runs_schedules: bool = False
    ) -> AbstractContextManager[list[Relay]]:
        def create() -> list[Relay]:
            if job.work is Work.MAIL:
                from django_outbox.mail.relays import mail_relays

                return mail_relays(self._database, self.settings, is_task=True)
            relay = Relay(
                self._database,
                without_mail(with_call_route(with_durable_route(self.settings))),
                runs_schedules=runs_schedules,
                task_heartbeat=TaskHeartbeat if is_tick else WakeUpHeartbeat,
                pauses=self.waker.pauses,
            )
            return [relay]

        return self._borrowed((job, is_tick, runs_schedules), create)

    def _borrowed_worker(
        self, wake_up: WakeUp, consumers: Mapping[str, Consumer]
    ) -> AbstractContextManager[RouteWorker]:
        job = self._relay.on_same_outbox(Work.CONSUMER, next(iter(consumers)), wake_up.job.queue)
        create = partial(RouteWorker, job, consumers, self.waker)
        return self._borrowed((job, *consumers.values()), create)

    @contextmanager
    def _borrowed(self, key: Hashable, create: Callable[[], Any]) -> Iterator[Any]:
        """Yield an idle relay, worker or runner, or a new one. After an exception, it is not used again."""
        try:
            loop = self._idle[key].pop()
        except IndexError:
            loop = create()
        yield loop
        self._idle[key].append(loop)
