"""The relay's main loop, which claims, publishes and settles messages.

Start at ``Relay._iterate()``. Each of its three steps has a module: claim.py leases a batch of due
rows, publish.py sends it and collects the receipts, and settle.py stores the outcomes.

``run_once()`` processes one batch. ``drain()`` and ``run()`` share a loop that keeps several
batches in flight, so that database work overlaps with waiting for the broker. When nothing is due,
``drain()`` returns and ``run()`` sleeps. This module depends neither on management commands nor on
a specific broker.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Collection, Iterator, Set
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import datetime
from math import inf
from operator import attrgetter
from time import monotonic

from django.db import Error as DatabaseError

from django_outbox.conf import OutboxSettings, outbox_settings, settings_error
from django_outbox.databases import Database, database_for, outbox_alias, serving
from django_outbox.databases.errors import is_transient
from django_outbox.deliveries.fan_out import relaying
from django_outbox.deliveries.store import Lane
from django_outbox.foundation.logs.repeats import counting_repeats
from django_outbox.messages.batches import Batch, Claimed
from django_outbox.messages.policies import retry_delay
from django_outbox.messages.routing import EVERY_TOPIC, TopicSelection
from django_outbox.models.paused import PauseWatch
from django_outbox.publishers.base import Publisher
from django_outbox.publishers.registry import lease_problems
from django_outbox.publishers.registry import publisher_for as registered_publisher
from django_outbox.publishers.several import combined_publishers
from django_outbox.relay.breakers import Breakers
from django_outbox.relay.claim import ClaimResult, MessageClaimer, limits_of
from django_outbox.relay.forwarding import Forwarder
from django_outbox.relay.health import BrokerProbes, Heartbeat, TaskHeartbeat, Watcher
from django_outbox.relay.holding import Holder
from django_outbox.relay.jobs import RelayJob, jobs_for
from django_outbox.relay.numbering import give_numbers
from django_outbox.relay.outcomes import DATABASE_BACKOFF, Totals, write_through_outage
from django_outbox.relay.policy import Postponements
from django_outbox.relay.process import RelayShutdown, Wakeup, running_in_threads, wakeup_for
from django_outbox.relay.publish import InFlightBatch, InFlightBatches
from django_outbox.relay.reporting import RelayReporter
from django_outbox.relay.router import Router
from django_outbox.relay.settle import BatchSettler, begin_alone, prolong_lease
from django_outbox.runtime.stop import StopFlag
from django_outbox.tenants import in_served_outbox

#: Seconds that the loop waits for receipts before it checks for a stop request and new rows.
_RECEIPTS_WAIT = 0.2


class Relay:
    """Publishes the messages in the outbox.

    Any number of relays can run at the same time, each in its own process or thread.
    """

    # _batches_in_flight() creates these two for each call of a public method.
    _in_flight: InFlightBatches
    _shutdown: RelayShutdown

    def __init__(
        self,
        database: Database | None = None,
        settings: OutboxSettings | None = None,
        *,
        publisher_for: Callable[[str], Publisher] = registered_publisher,
        topics: TopicSelection = EVERY_TOPIC,
        by_priority: bool = False,
        watcher: Watcher = lambda condition: None,
        probes: BrokerProbes | None = None,
        label: str = "",
        runs_schedules: bool = True,
        is_task: bool = False,
        task_heartbeat: type[TaskHeartbeat] | None = None,
        pauses: PauseWatch | None = None,
    ) -> None:
        """Create a relay and its publishers.

        :param database: The database to read. The default is the outbox's database.
        :param settings: The parsed settings. The default is the ``OUTBOX`` setting.
        :param publisher_for: A function that returns the publisher for an alias.
        :param topics: The topics to publish. The default is all topics.
        :param by_priority: Whether to claim only Django tasks, starting with the highest priority.
        :param watcher: A function that receives the relay's condition after each loop iteration.
        :param probes: The broker tests whose results the relay stores with its heartbeat.
        :param label: Added to the relay's name, which tells the relays of one process apart.
        :param runs_schedules: Whether ``run()`` and ``drain()`` enqueue recurring tasks and events.
        :param is_task: Whether this is one run of the relay task, which Celery beat repeats.
        :param task_heartbeat: The class that reports the relay if it runs in a Celery task.
        :param pauses: A cache of the pauses that the relay shares with other loops of its process.
        :raises ImproperlyConfiguredOutbox: If a publisher cannot be created, or may take longer
            than the lease allows.
        """
        self.settings = settings = settings or outbox_settings()
        self.database = database = database or database_for(outbox_alias())
        self.totals = Totals()
        self.new_lanes: set[Lane] = set()
        """The lanes in which the last call has created deliveries for consumers. ``note_lanes()`` adds them."""
        name = f"{socket.gethostname()}:{os.getpid()} {label}".rstrip()
        limits = replace(limits_of(settings, topics), by_priority=by_priority)

        self._publishers = _publishers_of(settings, publisher_for)
        self._breakers = Breakers(settings.routes, self._publishers, settings.breaker_cap)
        self._claimer = MessageClaimer(database, settings, limits, name, self._breakers, pauses)
        self._forwarder = Forwarder(database, settings, self._publishers, limits, name)
        self._router = Router(
            database, settings, self._publishers, publisher_for, self._breakers, self._forwarder
        )
        self._settler = BatchSettler(
            database, settings, self._publishers, self._breakers, self._claimer, self._forwarder
        )

        heartbeat: Heartbeat
        if task_heartbeat is not None:
            heartbeat = task_heartbeat(database, label, topics)
        elif is_task:
            heartbeat = TaskHeartbeat(database, label, topics)
        else:
            heartbeat = Heartbeat(database, name, topics, probes)
        self._reporter = RelayReporter(name, label, self.totals, self._breakers, heartbeat, watcher)
        self._database_failures = 0

        self._jobs: list[RelayJob] = []
        if runs_schedules:
            self._jobs = [job for job in jobs_for(database.alias) if job.is_needed()]

    @property
    def has_backlog(self) -> bool:
        """Return whether the last claim took as much as it could, so that more messages were probably due."""
        return self._claimer.has_backlog

    @property
    def is_any_broker_down(self) -> bool:
        """Return whether the circuit breaker of any publisher is open."""
        return bool(self._breakers.outages)

    def run_once(self) -> Totals:
        """Claim one batch of due messages, publish it and record the outcomes.

        If a route has several publishers, also send one batch of waiting deliveries to each of
        them.

        :returns: The number of messages for each outcome.
        """
        before = replace(self.totals)
        self._forget_pauses()
        with self._batches_in_flight(None):
            self._breakers.probe(wait=True)
            self._catch_up()
            # Asked first, so that an outage that begins during the batch is reported in the totals.
            forwards = bool(self._forwarder.aliases())
            self._publish_claimed(self._claimer.claim(self._in_flight))
            if forwards or self._forwarder.is_serving:
                self._forward()
        return self.totals.since(before)

    @counting_repeats()
    def drain(self, max_seconds: float | None = None, stop: StopFlag | None = None) -> Totals:
        """Publish messages until none are due or no broker is reachable, and then return.

        The method also returns if the publishers only postpone the same messages again, because
        such messages never run out of attempts. Batches that are in flight are settled before it
        returns. You can call this method inside the transaction of a ``TestCase``.

        :param max_seconds: Stop claiming after this many seconds. The default is no limit.
        :param stop: An object through which another thread or a signal can request a stop.
        :returns: The number of messages for each outcome.
        :raises DatabaseError: If a database query fails.
        """
        self._forget_pauses()
        return self.publish_due(max_seconds, stop)

    def publish_due(
        self,
        max_seconds: float | None = None,
        stop: StopFlag | None = None,
        *,
        since: datetime | None = None,
        once: bool = False,
    ) -> Totals:
        """Publish due messages like ``drain()``, for a process that calls this method often.

        Unlike ``drain()``, it keeps the cached pauses, and leaves it to the caller to summarise
        repeated log records.

        With ``since``, the relay may skip the messages that were due earlier, unless an aggregate's order
        depends on them. The caller must sometimes leave it out. With ``once``, it claims only one batch.
        """
        before = replace(self.totals)
        for job in self._jobs:
            job.run_due(stop)
        self._breakers.probe(wait=True)
        postponed = Postponements()
        ends = inf if max_seconds is None else monotonic() + max_seconds

        def iterate() -> bool:
            has_worked = self._iterate()
            return has_worked and not once and not postponed.are_repeating

        self._settler.postponed = postponed
        self._claimer.since = since
        try:
            self._loop(iterate, stop, ends)
        finally:
            self._settler.postponed = None
            self._claimer.since = None
        return self.totals.since(before)

    def publish_first(self, ids: Collection[int]) -> Totals:
        """Publish the messages with these row ids before a backlog, as far as their order allows."""
        if not ids:
            return Totals()
        before = replace(self.totals)
        with self._batches_in_flight(None):
            batch = self._claimer.claim_first(ids)
            if batch is not None and (batch := self._routed(batch)):
                self._publish_with_suspects(batch)
        return self.totals.since(before)

    @counting_repeats()
    def run(self, stop: StopFlag) -> None:
        """Publish messages until a stop is requested.

        The relay waits out database and broker outages. When it stops, it waits for the batches in
        flight, settles them, and releases the messages that were not sent.

        :param stop: The object through which another thread or a signal requests the stop.
        :raises DatabaseError: If a database error occurs that waiting cannot fix.
        """
        self.database.notice_lost_server()
        with (
            closing(wakeup_for(self.database, self.settings)) as wakeup,
            running_in_threads(self._jobs),
        ):
            self._reporter.log_start()
            self._breakers.probe_first(self._claimer.limits.topics)
            self._forget_pauses()
            self._loop(lambda: self._iterate_or_sleep(stop, wakeup), stop, is_daemon=True)
        self._reporter.log_progress()

    # Claim, publish, settle.

    def _iterate(self) -> bool:
        """Run one loop iteration: claim and publish due messages, and settle a batch that has finished.

        Return False if there was nothing to claim and no batch was in flight.
        """
        self._claimer.make_routable_due()
        has_claimed = self._catch_up()
        if self._claimer.is_worthwhile(len(self._in_flight)):
            claim = self._claimer.claim(self._in_flight)
            self._publish_claimed(claim)
            has_claimed |= claim.batch is not None or claim.has_more
        if self._forward():  # Only for topics with several publishers.
            has_claimed = True
        has_worked = has_claimed or len(self._in_flight) > 0
        if has_worked:
            # Settle only one batch between two claims. Receipts of several batches often arrive
            # together, and the broker would be idle while all of them are settled.
            has_settled = self._settle_next(wait=0 if has_claimed else _RECEIPTS_WAIT)
            self._claimer.note_iteration(has_claimed=has_claimed, has_settled=has_settled)
        self._reporter.beat()
        self._reporter.report_condition()
        return has_worked

    def _publish_claimed(self, claim: ClaimResult) -> None:
        """Pass the claim's batch to its publishers, if it has one."""
        if claim.batch is None or not (batch := self._routed(claim.batch)):
            return
        if claim.has_suspects:
            self._publish_with_suspects(batch)
        else:
            self._publish(batch, is_full=claim.is_full)
        self._claimer.note_published(claim)

    def _publish(
        self, batch: Batch, *, is_full: bool = False, publisher: str | None = None
    ) -> None:
        """Hand the batch to the publishers' threads, and call the publishers that need this thread."""
        self._in_flight.send(batch, publisher)
        if is_full:
            self._claimer.batch_size.grow(self._in_flight.publishers)
        while self._in_flight.must_settle_first:
            if not self._settle_next(_RECEIPTS_WAIT):
                break
        self._in_flight.publish_inline()

    def _settle_next(self, wait: float) -> bool:
        """Wait up to ``wait`` seconds for a publisher to finish a batch, and settle that batch.

        Return False if no batch finished in time.
        """
        finished = self._in_flight.next_finished(wait)
        if finished is None:
            return False
        self._settle(finished)
        return True

    def _settle(self, part: InFlightBatch) -> None:
        settled = self._settler.settle(part, self._in_flight, self._shutdown.pause)
        self.totals.add(settled)

    # The loop around these steps.

    def _loop(
        self,
        iterate: Callable[[], bool],
        stop: StopFlag | None,
        ends: float = inf,
        *,
        is_daemon: bool = False,
    ) -> None:
        """Repeat ``iterate``, which runs one loop iteration, until it returns False.

        The loop also ends when a stop is requested or the monotonic time ``ends`` is reached.
        Afterwards, wait for the batches in flight and record their outcomes.
        """
        with self._reporter.liveness.expected(), self._batches_in_flight(stop):
            # drain() ends when a claim finds nothing, so its claims must scan from the first row.
            if is_daemon:
                self._claimer.allow_cursor()
            self._forwarder.is_exact = not is_daemon and self._claimer.since is None
            self._reporter.beat()
            while not self._shutdown.is_requested and monotonic() < ends:
                if not iterate():
                    break
            if stop is not None and stop.is_set:
                self._reporter.log_stop(stop.reason)
            self._reporter.report_condition(is_stopping=True)
        self._reporter.beat(stopped=True)

    def _iterate_or_sleep(self, stop: StopFlag, wakeup: Wakeup) -> bool:
        """Run one loop iteration, and return True so that the loop continues.

        Sleep if nothing is due, and wait if the database is down.
        """
        try:
            self._breakers.probe()
            if self._iterate():
                wakeup.had_work()
                if wakeup.is_listening and not self._in_flight:
                    self._claimer.skip_empty_claim()
            else:
                self._sleep(stop, wakeup)
        except DatabaseError as error:
            if not is_transient(error):
                raise
            self._wait_for_database(error)
            return True
        # If no broker is reachable, this iteration did not query the database, so it may still be
        # down.
        if self._database_failures and not self._breakers.reachable().is_nothing:
            self._reporter.log_database_back(self.database.alias)
            self._database_failures = 0
        self._reporter.log_progress_if_due()
        return True

    def _sleep(self, stop: StopFlag, wakeup: Wakeup) -> None:
        """Sleep until a message may be due, or until the next broker probe or heartbeat."""
        self.database.refresh_connection()
        self.database.require_primary()
        at_most = min(
            self._breakers.seconds_to_probe(),
            max(self._reporter.heartbeat.seconds_to_next, _RECEIPTS_WAIT),
            self._forwarder.seconds_to_look(),
        )
        self._claimer.sleep_until_due(stop, wakeup, at_most)
        self._forwarder.look_again()

    def _wait_for_database(self, error: DatabaseError) -> None:
        self._database_failures += 1
        self._reporter.log_database_down(self.database.alias, error)
        self._reporter.report_condition(database_answers=False)
        self.database.connection.close()
        delay = retry_delay(self._database_failures, DATABASE_BACKOFF)
        self._shutdown.pause(delay.total_seconds())

    @contextmanager
    def _batches_in_flight(self, stop: StopFlag | None) -> Iterator[None]:
        """Track batches in flight during the ``with`` block, and settle them when it ends.

        After a stop request, wait for their receipts for at most ``SHUTDOWN_TIMEOUT``.
        """
        self.new_lanes = set()
        self._claimer.start_over()
        self._forwarder.look_again()
        self._forwarder.is_exact = True
        self._shutdown = RelayShutdown(stop, self.settings.shutdown_timeout)
        self._in_flight = InFlightBatches(
            self.settings,
            self._publishers,
            stop,
            prolong=self._prolong,
            beat=self._reporter.beat_in_background,
            session=lambda: self.database.connection.connection,
            give_numbers=self._give_numbers,
        )
        alias = self.database.alias
        with serving(alias), relaying(alias, self.new_lanes), closing(self._in_flight):
            try:
                yield
            except DatabaseError as error:
                # Settling waits for the database. Without it, these messages would be sent again.
                if self._in_flight and is_transient(error) and not self.database.is_in_transaction:
                    self.database.connection.close()
                    self._settle_or_abandon()
                raise
            self._settle_or_abandon()

    def _settle_or_abandon(self) -> None:
        while self._in_flight and self._shutdown.has_time_left:
            self._settle_next(_RECEIPTS_WAIT)
        for part in self._in_flight.abandon():
            self._settle(part)

    # The rarer cases: routes with several publishers, rows of a crashed relay, slow handlers, pauses.

    def _catch_up(self) -> bool:
        """Pass on some of the events that relays with other settings have left unsent, if there are any."""
        has_found = self._router.catch_up()
        if has_found:
            self._claimer.note_caught_up()
        return has_found

    def _routed(self, batch: Batch) -> Batch | None:
        """Choose the targets of a claimed batch, give back the rows that must wait, and return the others."""
        held = None
        try:
            if self._router.route(batch):
                holder = Holder(self.database, self.settings, self._router.routes, self._publishers)
                with in_served_outbox():
                    held = holder.held(batch, passes_unroutable=self._claimer.passes_unroutable)
        finally:
            if held is None:
                self._settle(InFlightBatch(None, batch))
                self._claimer.start_again()
        if held is None:
            self._claimer.note_caught_up()
            return None
        if not held:
            return batch
        self.totals.add(self._settler.hold(batch, held, self._shutdown.pause))
        return replace(batch, claimed=tuple(row for row in batch.claimed if row.row_id not in held))

    def _forward(self) -> bool:
        """Publish the waiting deliveries of routes that have several publishers.

        Each available publisher gets at most one batch. Return whether there was anything to do.
        """
        has_claimed = False
        unavailable = {*self._breakers.outages, *self._in_flight.full_publishers}
        for alias, batch in self._forwarder.claim(unavailable):
            has_claimed = True
            self._claimer.has_backlog = True
            self._publish(batch, publisher=alias)
        return has_claimed or self._forwarder.has_parked

    def _publish_with_suspects(self, batch: Batch) -> None:
        """Publish the batch's ordinary rows, then each suspect row while nothing else is in flight.

        A row is *suspect* if a relay died or lost its lease while it held the row. Publishing such
        a row alone shows which message was being published if the process dies again.
        """
        suspects: list[Claimed] = []
        others: list[Claimed] = []
        for row in batch.claimed:
            if row.is_suspect and not self._in_flight.is_exhausted(row):
                suspects.append(row)
            else:
                others.append(row)
        # A row that has crashed a relay by itself has more attempts. Publish it last, so that it
        # does not delay the others again.
        suspects.sort(key=attrgetter("attempts"))
        with self._in_flight.holding_unsent(replace(batch, claimed=tuple(suspects))) as unsent:
            self._publish(replace(batch, claimed=tuple(others)))
            for suspect in suspects:
                self._settle_all()
                if self._shutdown.is_requested or monotonic() > batch.half_time:
                    break
                if suspect.message.topic not in self._breakers.reachable():
                    continue
                alone = begin_alone(self.database, batch, suspect)
                if alone is not None:
                    rest = tuple(row for row in unsent.batch.claimed if row is not suspect)
                    unsent.batch = replace(unsent.batch, claimed=rest)
                    self._publish(alone)
            self._settle_all()
        self._settle(unsent)

    def _settle_all(self) -> None:
        """Wait for all batches in flight and settle them, unless a stop is requested first."""
        while self._in_flight and not self._shutdown.is_requested:
            self._settle_next(_RECEIPTS_WAIT)
            self._reporter.beat()
            self._reporter.report_condition()

    def _give_numbers(self, queue: str, part: InFlightBatch) -> bool:
        """Number the messages, and return False if the database stays down. They are then not sent."""

        def write() -> set[int]:
            # Each query would take ten times as long once another thread is encoding this batch.
            for earlier in self._in_flight.answered:
                self._settler.confirm(earlier)
            messages = [row.message for row in part.batch.claimed]
            part.numbers = give_numbers(self.database, queue, messages)
            return set()

        return not write_through_outage(self.database, part.batch, write, self._shutdown.pause)

    def _prolong(self, batch: Batch, waiting: Set[int]) -> Batch:
        if self._forwarder.holds(batch):
            return self._forwarder.prolong(batch, waiting)
        return prolong_lease(self.database, batch, waiting)

    def _forget_pauses(self) -> None:
        self._claimer.gate.look_again()
        self._forwarder.pauses.forget()
        self._router.look_again()


def _publishers_of(
    settings: OutboxSettings, publisher_for: Callable[[str], Publisher]
) -> dict[str, Publisher]:
    """Return the publishers of all routes by alias, and refuse those that are too slow for the lease."""
    publishers = {alias: publisher_for(alias) for alias in settings.routes.publishers}
    if problems := lease_problems(settings, publishers):
        raise settings_error(problems)
    return publishers | combined_publishers(settings.routes, publishers)
