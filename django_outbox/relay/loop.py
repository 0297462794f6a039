"""The relay's main loop, which claims, publishes and settles messages.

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
from dataclasses import asdict, replace
from datetime import datetime, timedelta
from functools import partial
from math import inf
from operator import attrgetter
from time import monotonic, sleep

from django.db import Error as DatabaseError

from django_outbox.conf import OutboxSettings, outbox_settings, settings_error
from django_outbox.consumers.history.figures import RELAYS
from django_outbox.consumers.history.recorder import count_attempts
from django_outbox.databases import Database, database_for, describe_database, outbox_alias, serving
from django_outbox.databases.clock import read_clock
from django_outbox.databases.errors import is_transient
from django_outbox.deliveries.destinations import uses_deliveries
from django_outbox.deliveries.fan_out import relaying
from django_outbox.deliveries.store import Lane
from django_outbox.foundation.logs.repeats import counting_repeats
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.batches import Batch, Claimed, Limits
from django_outbox.messages.policies import UnroutablePolicy, retry_delay
from django_outbox.messages.routing import EVERY_TOPIC, Ordering, TopicSelection
from django_outbox.models import Delivery
from django_outbox.models.paused import PauseWatch
from django_outbox.publishers.base import Publisher, creates_deliveries, own_retry_policies
from django_outbox.publishers.registry import lease_problems
from django_outbox.publishers.registry import publisher_for as registered_publisher
from django_outbox.publishers.several import combined_publishers
from django_outbox.relay.breakers import Breakers
from django_outbox.relay.forwarding import Forwarder
from django_outbox.relay.gate import PauseGate
from django_outbox.relay.health import BrokerProbes, Condition, Heartbeat, TaskHeartbeat, Watcher
from django_outbox.relay.jobs import RelayJob, jobs_for
from django_outbox.relay.missed_topics import MissedTopics
from django_outbox.relay.overtaking import overtaking
from django_outbox.relay.policy import BatchSize, ClaimCursor, Postponements, settlements
from django_outbox.relay.process import Wakeup, running_in_threads, wakeup_for
from django_outbox.relay.publish import InFlightBatch, InFlightBatches
from django_outbox.relay.settle import DATABASE_BACKOFF, Totals, begin_alone, prolong_lease, settle
from django_outbox.relay.unroutable import UnroutableMessages
from django_outbox.runtime.liveness import Progress
from django_outbox.runtime.stop import StopFlag
from django_outbox.tenants import claiming

logger = get_logger(__name__)

#: Seconds that the loop waits for receipts before it checks for a stop request and new rows.
_RECEIPTS_WAIT = 0.2
#: While all remaining messages wait for earlier messages that are in flight, the relay attempts
#: only one in this many claims, because the others would find nothing.
BLOCKED_CLAIM_INTERVAL = 16
#: Seconds between two progress records in the log. No record is written if nothing happened.
_PROGRESS_INTERVAL = 30.0


def limits_of(settings: OutboxSettings, topics: TopicSelection) -> Limits:
    """Return the batch size, lease and topics for a claim, assuming that all brokers are up."""
    return Limits(
        rows=settings.batch_size,
        bytes=settings.batch_bytes,
        lease=settings.lease,
        topics=topics,
        unordered=settings.routes.topics_by_ordering(Ordering.NONE),
        blocking=settings.routes.topics_blocked_by_dead(),
        kinds=settings.routes.kinds,
    )


class Relay:
    """Publishes the messages in the outbox.

    Any number of relays can run at the same time, each in its own process or thread.
    """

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
        self.settings = settings or outbox_settings()
        self.database = database or database_for(outbox_alias())
        self.totals = Totals()
        routes = self.settings.routes
        self._publishers = {alias: publisher_for(alias) for alias in routes.publishers}
        if problems := lease_problems(self.settings, self._publishers):
            raise settings_error(problems)
        self._publishers |= combined_publishers(routes, self._publishers)
        self._name = f"{socket.gethostname()}:{os.getpid()} {label}".rstrip()
        self._for_label = f" for {label}" if label else ""
        self._limits = replace(limits_of(self.settings, topics), by_priority=by_priority)
        self._batch_size = BatchSize(self._limits.rows, self._limits.lease.total_seconds())
        self._breakers = Breakers(routes, self._publishers, self.settings.breaker_cap)
        self._gate = PauseGate(self.database, pauses)
        self._cursor = ClaimCursor()
        self._forwarder = Forwarder(
            self.database, self.settings, self._publishers, self._limits, self._name
        )
        self._missed_topics = MissedTopics()
        self._expects_deliveries = uses_deliveries(self.settings)
        self._heartbeat: Heartbeat
        if is_task or task_heartbeat:
            self._heartbeat = (task_heartbeat or TaskHeartbeat)(self.database, label, topics)
        else:
            self._heartbeat = Heartbeat(self.database, self._name, topics, probes)
        self._watcher = watcher
        self._jobs: list[RelayJob] = []
        if runs_schedules:
            self._jobs = [job for job in jobs_for(self.database.alias) if job.is_needed()]
        self._progress = Progress()
        self.new_lanes: set[Lane] = set()
        """The lanes in which the last call has created deliveries for consumers."""
        self.has_backlog = False
        """Whether the last claim took as much as it could, so that more messages were probably due."""
        self._since: datetime | None = None
        """The due time from which the running ``publish_due()`` reads the outbox."""
        self._may_find_more = True
        self._blocked_at = inf
        """The number of batches that were in flight when a claim last found only blocked messages.

        Until fewer batches are in flight, most claims are skipped.
        """
        self._blocked_claims = 0
        """The number of opportunities to claim since a claim found all remaining rows blocked."""
        self._unroutable_policy = UnroutablePolicy(
            self.settings.unroutable_timeout, self.settings.breaker_cap
        )
        self._unroutable = UnroutableMessages(self.database, self.settings.retry.cap)
        self._postponed: Postponements | None = None
        """Tracks postponed messages during ``drain()``. It is None at other times."""
        self._database_failures = 0
        self._logged = Totals()
        self._progress_at = monotonic() + _PROGRESS_INTERVAL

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
            # Asked first, so that an outage that begins during the batch is reported in the totals.
            forwards = bool(self._forwarder.aliases())
            self._claim()
            if forwards:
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
        self._postponed = postponed = Postponements()
        self._since = since
        ends = inf if max_seconds is None else monotonic() + max_seconds
        try:
            self._loop(
                lambda: self._iterate() and not (once or postponed.are_repeating), stop, ends
            )
        finally:
            self._postponed = self._since = None
        return self.totals.since(before)

    def publish_first(self, ids: Collection[int]) -> Totals:
        """Publish the messages with these row ids before a backlog, as far as their order allows."""
        if not ids:
            return Totals()
        before = replace(self.totals)
        with self._batches_in_flight(None):
            with claiming():
                limits = overtaking(self.database, self._limits_now(), ids)
                batch = self._gate.claim(limits, self._name) if limits else None
            if batch is not None:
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
            logger.info(
                "The relay%s is running.",
                self._for_label,
                extra={"event": "relay_started", "relay": self._name},
            )
            self._breakers.probe_first(self._limits.topics)
            self._forget_pauses()
            self._loop(lambda: self._iterate_or_sleep(stop, wakeup), stop, is_daemon=True)
        self._log_progress()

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
        with self._progress.expected(), self._batches_in_flight(stop):
            # drain() ends when a claim finds nothing, so its claims must always scan from the first
            # row.
            self._moves_cursor = (
                is_daemon and self.database.supports_cursor and not self._limits.by_priority
            )
            self._forwarder.is_exact = not is_daemon and self._since is None
            self._heartbeat.beat(self.totals, self._breakers.outages)
            while not self._is_stopping and monotonic() < ends and iterate():
                pass
            if stop is not None and stop.is_set:
                logger.info(
                    "Stopping%s: %s.",
                    self._for_label and f" the relay{self._for_label}",
                    stop.reason,
                    extra={"event": "relay_stopping", "relay": self._name},
                )
            self._report_condition(is_stopping=True)
        self._heartbeat.beat(self.totals, self._breakers.outages, stopped=True)

    def _iterate(self) -> bool:
        """Run one loop iteration: claim and publish due messages, and settle a batch that has finished.

        Return False if there was nothing to claim and no batch was in flight.
        """
        self._may_find_more |= self._unroutable.make_due()
        # Settle only one batch between two claims. Receipts of several batches often arrive
        # together, and the broker would be idle while all of them are settled.
        has_claimed = self._is_claim_worthwhile() and self._claim()
        has_claimed |= self._forward()
        has_worked = has_claimed or len(self._in_flight) > 0
        if has_worked:
            wait = 0 if has_claimed else _RECEIPTS_WAIT
            has_settled = self._settle_next(wait)
            self._may_find_more |= has_settled or not has_claimed
            if not has_claimed and not has_settled:
                # While a slow broker keeps its batches in flight, messages for another broker may
                # arrive.
                self._blocked_at = inf
        self._heartbeat.beat(self.totals, self._breakers.outages)
        self._report_condition()
        return has_worked

    def _iterate_or_sleep(self, stop: StopFlag, wakeup: Wakeup) -> bool:
        """Run one loop iteration, and return True so that the loop continues.

        Sleep if nothing is due, and wait if the database is down.
        """
        try:
            self._breakers.probe()
            if self._iterate():
                wakeup.had_work()
            else:
                self._sleep(stop, wakeup)
        except DatabaseError as error:
            if not is_transient(error):
                raise
            self._wait_for_database(error)
            return True
        # If no broker is reachable, this iteration did not query the database, so it may still be
        # down.
        if self._database_failures and not self._limits_now().reachable.is_nothing:
            logger.warning(
                "The database is back.",
                extra={"event": "database_back", "database": self.database.alias},
            )
            self._database_failures = 0
        if monotonic() >= self._progress_at:
            self._log_progress()
        return True

    def _is_claim_worthwhile(self) -> bool:
        """Return whether a claim is likely to find rows.

        If a claim found nothing while batches were in flight, those batches block the remaining
        rows, and another claim would scan the same rows without success.
        """
        if not self._may_find_more:
            return False
        if len(self._in_flight) < self._blocked_at:
            return True
        self._blocked_claims += 1
        return self._blocked_claims % BLOCKED_CLAIM_INTERVAL == 0

    def _claim(self) -> bool:
        """Claim a batch and pass it to its publishers. Return whether there was anything to do.

        The result is True if a batch was claimed, or if another claim should follow at once, for
        example because this one only hid or restored the messages of a paused topic. It is False if
        no message can be claimed now, or if every publisher's broker is down or has too many
        batches in flight.
        """
        if self._cursor.expire(monotonic()):
            self._cursor.renew(*self.database.earliest_skipped(self._limits_now()), monotonic())
        began = monotonic()
        limits = self._limits_now(self._in_flight.full_publishers)
        if limits.reachable.is_nothing:
            return False
        in_flight = len(self._in_flight)
        with claiming():
            batch = self._gate.claim(limits, self._name)
        if self._gate.watch.paused.topic_pauses:
            self._cursor = ClaimCursor()  # Restored rows have their old due times.
        self.has_backlog = batch is not None or self._gate.has_more
        if batch is None and self._gate.has_more:
            return True
        if batch is None and not limits.unroutable_apart and self._unroutable.search():
            self._cursor, self._since = ClaimCursor(), None
            return self._claim()
        self._move_cursor(batch, began, limits.rows)
        if batch is None:
            self._may_find_more = False
            self._blocked_at = max(2, in_flight) if in_flight else inf
            return False
        if in_flight >= self._blocked_at:
            self._blocked_at = inf
        is_full = len(batch) >= limits.rows
        if any(each.is_suspect for each in batch.claimed):
            self._publish_with_suspects(batch)
            self._may_find_more = True
            return True
        self._publish(batch, is_full=is_full)
        # If the batch was not full, do not claim again until something has changed.
        size = sum(each.size for each in batch.claimed)
        self.has_backlog = is_full or 2 * size >= limits.bytes or self._gate.has_more
        self._may_find_more = self.has_backlog
        return True

    def _forward(self) -> bool:
        """Publish the waiting deliveries of routes that have several publishers.

        Each available publisher gets at most one batch.

        Return whether there was anything to do.
        """
        has_claimed = False
        unavailable = {*self._breakers.outages, *self._in_flight.full_publishers}
        for alias, batch in self._forwarder.claim(unavailable):
            has_claimed = self.has_backlog = True
            self._publish(batch, publisher=alias)
        return has_claimed or self._forwarder.has_parked

    def _publish(
        self, batch: Batch, *, is_full: bool = False, publisher: str | None = None
    ) -> None:
        self._missed_topics.report(batch)
        self._in_flight.send(batch, publisher)
        if is_full:
            self._batch_size.grow(self._in_flight.publishers)
        while self._in_flight.must_settle_first and self._settle_next(_RECEIPTS_WAIT):
            pass
        self._in_flight.publish_inline()

    def _publish_with_suspects(self, batch: Batch) -> None:
        """Publish the batch's ordinary rows, then each suspect row while nothing else is in flight.

        A row is *suspect* if a relay died or lost its lease while it held the row. Publishing such
        a row alone shows which message was being published if the process dies again.
        """
        suspects: list[Claimed] = []
        others: list[Claimed] = []
        for each in batch.claimed:
            if each.is_suspect and not self._in_flight.is_exhausted(each):
                suspects.append(each)
            else:
                others.append(each)
        # A row that has crashed a relay by itself has more attempts. Publish it last, so that it
        # does not delay the others again.
        suspects.sort(key=attrgetter("attempts"))
        with self._in_flight.holding_unsent(replace(batch, claimed=tuple(suspects))) as unsent:
            self._publish(replace(batch, claimed=tuple(others)))
            for suspect in suspects:
                self._settle_all()
                if self._is_stopping or monotonic() > batch.half_time:
                    break
                if suspect.message.topic not in self._breakers.reachable():
                    continue
                if alone := begin_alone(self.database, batch, suspect):
                    rest = tuple(each for each in unsent.batch.claimed if each is not suspect)
                    unsent.batch = replace(unsent.batch, claimed=rest)
                    self._publish(alone)
            self._settle_all()
        self._settle(unsent)

    def _settle_all(self) -> None:
        """Wait for all batches in flight and record their outcomes, unless a stop is requested
        first.
        """
        while self._in_flight and not self._is_stopping:
            self._settle_next(_RECEIPTS_WAIT)
            self._heartbeat.beat(self.totals, self._breakers.outages)
            self._report_condition()

    def _move_cursor(self, batch: Batch | None, began: float, row_limit: int) -> None:
        """If the last claim was slow, make the next claims skip the rows that it has already scanned.

        Once there is a cursor, it also follows every claim that has caught up with the producers.
        ``batch`` is what the last claim returned, ``began`` is the monotonic time at which it
        started, and ``row_limit`` is the number of rows that it asked for.
        """
        now, rows = monotonic(), len(batch or ())
        if not self._moves_cursor:
            return
        is_slow = self._cursor.record_claim(rows, began, now)
        if not is_slow and (self._cursor.due_since is None or rows in (0, row_limit)):
            return
        if self._in_flight.full_publishers:
            return  # The claim skipped those publishers' rows, and they will be needed soon.
        # Run no query between a claim and its publishing, because the query could fail.
        if batch is not None:
            reached = max(filter(None, (each.message.created_at for each in batch.claimed)))
        else:
            reached = read_clock(self.database.alias) - timedelta(seconds=now - began)
            self._cursor.record_round_trip(monotonic() - now)
        if is_slow:
            self._cursor.advance(reached, began, now)
        else:
            self._cursor.follow(reached)

    def _limits_now(self, full_publishers: Collection[str] = ()) -> Limits:
        return replace(
            self._limits,
            rows=self._batch_size.rows(full_publishers),
            due_since=self._cursor.due_since or self._since,
            reachable=self._breakers.reachable(full_publishers),
            unroutable_apart=self._unroutable.are_expected,
        )

    def _forget_pauses(self) -> None:
        self._gate.look_again()
        self._forwarder.pauses.forget()

    @contextmanager
    def _batches_in_flight(self, stop: StopFlag | None) -> Iterator[None]:
        """Track batches in flight during the ``with`` block, and settle them when it ends.

        After a stop request, wait for their receipts for at most ``SHUTDOWN_TIMEOUT``.
        """
        self._stop = stop
        self._cursor, self._moves_cursor = ClaimCursor(), False
        self.new_lanes, self.has_backlog = set(), False
        self._may_find_more = True
        self._forwarder.look_again()
        self._forwarder.is_exact = True
        self._in_flight: InFlightBatches = InFlightBatches(
            self.settings,
            self._publishers,
            stop,
            self._prolong,
            self._beat_in_background,
            lambda: self.database.connection.connection,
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
        while self._in_flight and monotonic() < self._stop_deadline:
            self._settle_next(_RECEIPTS_WAIT)
        for each in self._in_flight.abandon():
            self._settle(each)

    def _prolong(self, batch: Batch, waiting: Set[int]) -> Batch:
        if self._forwarder.holds(batch):
            return self._forwarder.prolong(batch, waiting)
        return prolong_lease(self.database, batch, waiting)

    def _settle_next(self, wait: float) -> bool:
        """Wait up to ``wait`` seconds for a publisher to finish a batch, and settle that batch.

        Return False if no batch finished in time.
        """
        finished = self._in_flight.next_finished(wait)
        if finished is not None:
            self._settle(finished)
        return finished is not None

    def _settle(self, part: InFlightBatch) -> None:
        receipts, began = part.receipts.values(), part.batch.started
        if part.publisher is not None:
            self._breakers.record(part.publisher, receipts, began)
        claimed = part.batch.claimed
        publisher, retry = self._publishers.get(part.publisher or ""), self.settings.retry
        own_policies = own_retry_policies(publisher, (each.message for each in claimed), retry)
        outcomes = settlements(
            claimed, part.receipts, retry, self._unroutable_policy, own_policies=own_policies
        )
        if self._forwarder.holds(part.batch):
            settled = self._forwarder.settle(part, outcomes, self._pause)
        else:
            if part.publisher is not None:
                self._batch_size.record(part.publisher, receipts, began, monotonic())
            settled = settle(
                self.database,
                part.batch,
                outcomes,
                delete_published=self._deletes_published(part),
                pause=self._pause,
                before=partial(self._in_flight.confirm_deliveries, part),
            )
            self._cursor.rewind(claimed, outcomes)
            self._unroutable.record(claimed, outcomes)
            self._forwarder.expect(part.publisher)
        self._forwarder.look_again()
        self.totals.add(settled)
        count_attempts(RELAYS, handled=settled.published, failed=settled.retried + settled.dead)
        self.totals.add(Totals(claimed=part.released, released=part.released))
        if self._postponed is not None:
            self._postponed.record(part.receipts)

    def _deletes_published(self, part: InFlightBatch) -> bool:
        """Return whether to delete the batch's messages as soon as they are published.

        That is the case if ``RETENTION["published"]`` is zero and no delivery needs the messages.
        """
        if self.settings.retention.published != timedelta(0):
            return False
        if creates_deliveries(self._publishers.get(part.publisher or "")):
            return False
        if not self._expects_deliveries:
            return True
        # A message that is published again may have deliveries from the time of an earlier route.
        ids = [each.message.id for each in part.batch.claimed]
        try:
            return (
                not Delivery.objects.using(self.database.alias).filter(message_id__in=ids).exists()
            )
        except DatabaseError:
            return False

    def _sleep(self, stop: StopFlag, wakeup: Wakeup) -> None:
        """Sleep until a message may be due, or until the next broker probe or heartbeat."""
        self.database.refresh_connection()
        self.database.require_primary()
        at_most = min(
            self._breakers.seconds_to_probe(), max(self._heartbeat.seconds_to_next, _RECEIPTS_WAIT)
        )
        at_most = min(at_most, self._forwarder.seconds_to_look(), self._gate.seconds_to_look)
        limits = self._limits_now()
        if limits.due_since is not None:
            at_most = min(at_most, max(self._cursor.ends - monotonic(), 0))
        if limits.reachable.is_nothing:
            wakeup.pause(stop, at_most)
            self._may_find_more = True
        else:
            until_due = partial(self.database.seconds_until_due, limits)
            is_worthwhile = wakeup.sleep(stop, until_due, at_most)
            # seconds_until_due() knows nothing of pauses, and misses the rows before a cursor. In
            # these cases, claim again whatever it has returned.
            is_limited = limits.due_since is not None or bool(self._gate.watch.paused.topic_pauses)
            self._may_find_more = is_worthwhile or is_limited
            self.database.refresh_connection()
        self._forwarder.look_again()

    def _wait_for_database(self, error: DatabaseError) -> None:
        self._database_failures += 1
        logger.warning(
            "The %s is unavailable (%s). The relay will continue when it is back.",
            describe_database(self.database.alias),
            type(error.__cause__ or error).__name__,
            extra={"event": "database_away", "database": self.database.alias},
        )
        self._report_condition(database_answers=False)
        self.database.connection.close()
        self._pause(retry_delay(self._database_failures, DATABASE_BACKOFF).total_seconds())

    def _pause(self, seconds: float) -> bool:
        """Sleep during a database outage. Return False if a stop was requested over ``SHUTDOWN_TIMEOUT`` ago."""
        if self._stop is None or self._stop.is_set:
            sleep(seconds)
        else:
            self._stop.wait(seconds)
        return monotonic() < self._stop_deadline

    @property
    def _is_stopping(self) -> bool:
        return self._stop is not None and self._stop.is_set

    @property
    def _stop_deadline(self) -> float:
        """Return the monotonic time at which shutdown stops waiting, or infinity if not stopping."""
        asked_at = inf if self._stop is None else self._stop.asked_at
        return asked_at + self.settings.shutdown_timeout.total_seconds()

    def _report_condition(
        self, *, database_answers: bool = True, is_stopping: bool = False
    ) -> None:
        self._progress.beat()
        brokers_down = tuple(sorted(self._breakers.outages))
        self._watcher(Condition(database_answers, brokers_down, is_stopping))

    def _beat_in_background(self) -> None:
        """Write a heartbeat while a handler blocks the relay's own thread.

        The background thread that extends the leases calls this method.
        """
        self._report_condition()
        self._heartbeat.beat_in_background()

    def _log_progress(self) -> None:
        """Log the totals since the last progress line, unless all are zero."""
        self._progress_at = monotonic() + _PROGRESS_INTERVAL
        progress = self.totals.since(self._logged)
        self._logged = replace(self.totals)
        if progress != Totals():
            logger.info(
                "Progress: %s.",
                progress,
                extra={"event": "relay_progress", "relay": self._name, **asdict(progress)},
            )
