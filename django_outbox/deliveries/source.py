"""The ``Source`` through which a worker receives messages from the database transport.

Each received message is a delivery that a ``Claimer`` has claimed.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum, auto
from functools import partial
from time import monotonic, sleep
from typing import Final

from django.db import Error as DatabaseError

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.attempt import LeaseLost, new_attempt, retry_policy
from django_outbox.consumers.outages import SHORTEST_PAUSE, Requests
from django_outbox.consumers.policy import UNKNOWN_CAUSES
from django_outbox.consumers.registry import REACTION_SUFFIX
from django_outbox.databases import compat
from django_outbox.databases.errors import describe_error, is_transient, is_unmigrated, is_void_plan
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.destinations import store_destinations
from django_outbox.deliveries.dispatch import MOST_ROWS, Claim, Claimer
from django_outbox.deliveries.leases import KeptLease, own_leases, querying
from django_outbox.deliveries.lifecycle import STOPPED, ClaimedDelivery
from django_outbox.deliveries.limits import Limiter
from django_outbox.deliveries.outages import Services
from django_outbox.deliveries.store import DeliveryStore
from django_outbox.deliveries.table import Statement
from django_outbox.exceptions import HandlerStopped, MalformedMessage
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.models import DestinationKind, Status
from django_outbox.runtime.board import Flag
from django_outbox.runtime.limits import Call, process, running_in
from django_outbox.tenants import current_tenant, in_served_outbox, tenant_of, unscoped
from django_outbox.transports import Incoming, Source, SourceMisconfigured, SourceUnavailable
from django_outbox.transports.handling import TAKEN_OVER
from django_outbox.transports.turns import Turns

__all__ = ["DatabaseSource", "LeasedDelivery"]

logger = get_logger("django_outbox.consumers")

#: If a claimed delivery has not started after this many seconds, because earlier handlers are slow,
#: it is released to other workers.
LONGEST_HOLD: Final = 0.5
#: After these causes, ``on_give_up`` does not run. There is no dead letter, or no tenant to run it in.
_WITHOUT_REACTION: Final = (Cause.STOPPED, Cause.TENANT_RETIRED, Cause.OTHER_TENANT)


class _State(Enum):
    CLAIMED = auto()
    STARTING = auto()
    """The delivery was marked as started, but it is not yet known whether that was committed."""
    STARTED = auto()
    """The delivery's started mark is committed, but its handler has not been called yet."""
    RUNNING = auto()
    DONE = auto()
    """The delivery was marked as done in the transaction of its handler, which has committed."""
    LOST = auto()


@dataclass(slots=True, eq=False)
class LeasedDelivery:
    """A delivery that this worker has claimed, and the state of its attempt.

    It is the ``HeldLease`` of the delivery's attempt.
    """

    delivery: ClaimedDelivery
    store: DeliveryStore
    services: Services
    limiter: Limiter
    state: _State = _State.CLAIMED
    result: Statement | None = None
    """A statement that stores the handler's result just before its transaction commits.

    It runs only if that transaction is on the alias of ``store``. On PostgreSQL, it normally becomes
    part of the statement that marks the delivery as done.
    """
    decoded: Message | None = None
    """The worker's copy of the message, whose payload is parsed only once."""

    @property
    def unknown_for(self) -> timedelta:
        """For how long no worker has known the message's topic, task or schema version."""
        return self.delivery.unroutable_for or timedelta(0)

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Lock the delivery during the block, or raise ``LeaseLost`` if it was taken over."""
        with self.store.database.transaction():
            # If this attempt has finished the delivery, no other worker can have taken it over.
            is_finished = self.state is _State.DONE
            if not is_finished and not self.store.still_leased([self.delivery], lock=True):
                raise LeaseLost
            yield

    def note_outage(self, topic: str, error: str, requests: Requests) -> timedelta | None:
        """Store a failure of the service. Return the delay, or None if the attempt counts."""
        try:
            return self.services.note_failure(self.delivery, topic, error, requests)
        except DatabaseError:  # Storing the delivery's result reports the outage of the database.
            return SHORTEST_PAUSE

    def note_answer(self, topic: str, requests: Requests, *, is_success: bool) -> None:
        """Note that the service is up."""
        self.services.note_answer(topic, requests, is_success=is_success)

    def hold_consumer(self, message: Message, delay: timedelta) -> None:
        """Postpone all messages of this message's consumer or task."""
        with suppress(DatabaseError):  # Storing the delivery's result reports the outage.
            self.limiter.hold(message, delay)

    def forbid_repeat(self) -> None:
        """Make the attempt count even if the delivery is released without a result."""
        self.delivery.must_not_repeat = True


class DatabaseSource(Source):
    """The ``Source`` that gives one worker thread its messages from the table of deliveries.

    Each ``fetch()`` is one claim of one consumer's deliveries. A background job renews their
    leases. If a handler is slow, that job releases the deliveries that have not started, so that
    other workers can take them.
    """

    transport = "database"
    obeys_pauses = True
    limits_postponements = True
    fetch_size = MOST_ROWS
    timeout_advice = (
        "That is more than OUTBOX['CONSUMERS']['CONSUMER_TIMEOUT'] ({:g} s), after which its lease is no longer"
        " extended and another worker may take the delivery. Make the handler faster, or raise that setting."
    )

    def __init__(
        self,
        claimer: Claimer,
        *,
        skipping: Callable[[], Collection[str]] = frozenset,
        turns: Turns | None = None,
    ) -> None:
        """Create a source. Whoever created the claimer must close it.

        :param claimer: Claims the deliveries. The sources of several threads can share one.
        :param skipping: Returns the names of the consumers whose deliveries must not be fetched now.
        :param turns: Lets a handler run while no other thread runs one, to find out whether it causes
            a crash. If the process has several sources, pass the same object to all of them.
        """
        self._claimer = claimer
        self._store = claimer.store
        self._gate = claimer.gate
        self._database = claimer.store.database
        self._skipping = skipping
        self._turns = turns
        if turns:
            claimer.starts_at_once = False
        self.name = f"the database {self._database.alias!r}"
        settings = outbox_settings()
        self._lease = settings.lease.total_seconds()
        self._longest_call = settings.consumers.consumer_timeout.total_seconds()
        self._lock = threading.Lock()
        """A lock for the two attributes below, which ``_review()`` also uses.

        No query runs while it is held.
        """
        self._claim: Claim | None = None
        self._leased: dict[LeasedDelivery, None] = {}
        """The claimed deliveries that this worker has neither finished nor given up, in order."""
        self._called_at = 0.0
        """The monotonic time at which the latest handler was called."""
        self._thread = 0
        """The identifier of the thread that calls the handlers."""
        self._overdue: Call | None = None
        self._has_worked = False
        self._is_session_used = False
        """Whether a handler has run since the last error, and may have changed the session's settings."""
        self._has_crash_retry_lock = False
        self._settles_with_effect = False
        self._reviewing = threading.Lock()

    @property
    def busy_with(self) -> tuple[str, float] | None:
        """Return the consumer name and the elapsed seconds of the handler that is running.

        Return None if no handler is running. Any thread may read this property.
        """
        claim = self._claim
        if claim is None or not self._leased or self._called_at < claim.began:
            return None
        return claim.consumer.name, monotonic() - self._called_at

    def fetch(self, limit: int, timeout: float) -> Sequence[Incoming]:
        """Claim up to ``limit`` due deliveries of one consumer, waiting up to ``timeout`` seconds
        for some.

        The claimer chooses the consumer, so that all consumers get a fair share of the time.
        """
        self._end_turns()
        skip = self._skipping()
        if len(skip) == len(self._claimer.consumers):
            sleep(timeout)
            return []
        with self._errors_as_outages():
            self._release_lost()
            if self._leased:  # Their results could not be written. The worker is repeating that.
                sleep(timeout)
                return []
            if self._has_worked:
                self._has_worked = False
                self._database.refresh_connection()
                if self._claim:
                    self._claimer.finish(self._claim)
            with in_served_outbox():
                claim = self._claimer.claim(limit, timeout, skip)
            if claim is None:
                return []
            self._settles_with_effect = self._store.can_settle_with_effect
            interrupted = [delivery for delivery in claim.deliveries if delivery.was_interrupted]
            overdue: set[int] = set()
            if interrupted:
                overdue = self._store.overdue(interrupted)
        self._database.prepare_inbox(is_on=True)
        claimed = self._accept(claim)
        for delivery in interrupted:
            _log_take_over(claim.consumer.name, delivery)
        for leased in claimed:
            if leased.delivery.is_stopped:
                self._end_stopped(leased)
        return _as_incoming(claim.consumer.name, claimed, overdue)

    def _accept(self, claim: Claim) -> list[LeasedDelivery]:
        """Make this the worker's current claim, start renewing its lease, and return its deliveries."""
        leased: list[LeasedDelivery] = []
        for delivery in claim.deliveries:
            state = _State.STARTED if delivery.is_started else _State.CLAIMED
            leased.append(
                LeasedDelivery(delivery, self._store, claim.services, claim.limiter, state)
            )
        with self._lock:
            self._claim = claim
            self._leased = dict.fromkeys(leased)
        self._has_worked = True
        self._keep_lease(claim)
        with suppress(DatabaseError):  # The handler's own statements report the outage.
            self._claimer.observer.claimed(claim)
        return leased

    def _end_stopped(self, leased: LeasedDelivery) -> None:
        """Discard a claimed delivery whose earlier attempt an operator has asked to stop."""
        delivery = leased.delivery
        is_stored = False
        with suppress(DatabaseError):  # It is then released, and the next claim tries again.
            is_stored = self._store.end(
                delivery, Status.DISCARDED, delivery.failures, STOPPED, Cause.STOPPED
            )
        leased.state = _State.LOST
        self._settled(leased, is_stored=is_stored, blocks=False)

    def decode(self, item: Incoming) -> Message:
        """Return the delivery's message, which was loaded from the outbox when it was claimed.

        :raises MalformedMessage: If the message is no longer in the outbox.
        """
        if item.message is None:
            raise MalformedMessage("message", "is no longer in the outbox")
        message = item.message.identified()
        item.handle.decoded = message
        claim = self._claim
        if claim and claim.consumer.prepare:
            item.handle.delivery.prepared = claim.consumer.prepare(message)
        return message

    def is_lost(self, item: Incoming) -> bool:
        """Return whether the delivery was released, cancelled or taken over by another worker."""
        return item.handle.state is _State.LOST

    def waits_for_database(self, alias: str) -> bool:
        """Return whether the worker should stop handling messages while the database ``alias`` is
        down.

        That is true only for the outbox's database. The outage of a database that only some
        consumers use must not delay the other consumers.
        """
        return alias == self._database.alias

    def start(self, items: Sequence[Incoming]) -> None:
        """Mark the deliveries as started and commit, so that a crash in the handler can be detected.

        No write is needed for deliveries that their claim or the previous handler's transaction has
        already marked. If a delivery cannot be started, for example because it was cancelled,
        ``is_lost()`` returns True for it afterwards.
        """
        batch: list[LeasedDelivery] = [item.handle for item in items]
        has_crashed = items[0].crashed
        self._thread = threading.get_ident()
        if self._turns:
            self._turns.end()
        if has_crashed and not self._has_crash_retry_lock:
            self._has_crash_retry_lock = self._claimer.crash_retry_lock.acquire(timeout=self._lease)
        now = monotonic()
        with self._lock:
            claim = self._claim
            # More urgent deliveries or other consumers may be waiting. So if the claim has taken
            # too long, release its deliveries that have not started.
            if claim and claim.began < self._called_at and now > claim.began + LONGEST_HOLD:
                self._lose_unstarted()
            new = [leased for leased in batch if leased.state in (_State.CLAIMED, _State.STARTING)]
            for leased in new:
                leased.state = _State.STARTING
        is_counted = True
        remaining = [leased for leased in batch if leased.state is not _State.LOST]
        if self._turns and claim and remaining:
            # A crash in the last attempt counts only if no other handler could have caused it, or
            # if the handler must not run twice.
            message = remaining[0].delivery.message
            policy = retry_policy(claim.consumer, message)
            is_last = items[0].failures + 1 >= policy.max_attempts
            is_counted = not is_last or has_crashed
            if message and not is_counted:
                is_counted = new_attempt(claim.consumer, message).is_only_chance
            self._called_at = now  # The lease is extended during the wait.
            self._turns.begin(claim.consumer.name, alone=is_last and has_crashed)
            now = monotonic()
        if new:
            self._mark_started(new, is_counted=is_counted and len(remaining) == 1)
        batch[0].limiter.wait()
        self._called_at = now
        self._is_session_used = True
        for leased in batch:
            if leased.state is not _State.LOST:
                leased.state = _State.RUNNING
                leased.delivery.may_have_run = True

    def _mark_started(self, batch: Sequence[LeasedDelivery], *, is_counted: bool) -> None:
        """Commit the start of the deliveries, and give up those that could not be started."""
        with self._errors_as_outages():
            deliveries = [leased.delivery for leased in batch]
            started = self._store.start(deliveries, is_counted=is_counted)
        with self._lock:
            self._lose([leased for leased in batch if leased.delivery not in started])

    def record_duration(self, seconds: float, messages: int) -> None:
        """Record how long the handler took.

        The claimer uses this to choose the next consumer and the size of the next claim.
        """
        self._release_crash_retry_lock()
        if self._claim:
            self._claimer.paces[self._claim.consumer.name].record(seconds, messages)

    def ack_in_transaction(self, items: Sequence[Incoming], using: str) -> bool:
        """Mark the deliveries as done in the handler's transaction, if that is possible.

        It is not possible if the transaction is in another database, is nested in a test's
        transaction, or does not use READ COMMITTED. ``ack()`` then marks them later.

        Return False if a delivery's lease was lost, so that the transaction is rolled back.
        Otherwise return True, whether or not the deliveries were marked.
        """
        if using != self._database.alias:
            return True
        batch: list[LeasedDelivery] = [item.handle for item in items]
        connection = self._database.connection
        result = batch[0].result
        batch[0].result = None
        # A nested transaction is that of a test, which never commits.
        if not self._settles_with_effect or compat.in_nested_block(connection):
            if result:
                self._store.execute(result, batch[0].delivery)
            return True
        following = None
        # An on_commit callback of the handler could kill the process, and the next delivery would be blamed.
        if compat.commit_callbacks(connection) <= 1:
            following = self._take_following()
        next_delivery = following.delivery if following else None
        try:
            has_lease, is_started = self._store.finish(
                [leased.delivery for leased in batch], next_delivery, result=result
            )
        except DatabaseError as error:
            if is_void_plan(error):
                raise SourceUnavailable("a prepared statement was lost") from error
            raise
        if has_lease:
            started = following if is_started else None
            connection.on_commit(partial(self._note_commit, batch, started))
        elif len(batch) == 1:
            with self._lock:
                self._lose(batch)
        return has_lease

    def _take_following(self) -> LeasedDelivery | None:
        """Reserve and return the claimed delivery that comes after the one being handled.

        The caller marks it as started in the current handler's transaction, which saves one commit.
        Return None if there is no such delivery, or if it has to be started in its own transaction.
        """
        claim = self._claim
        if claim is None or claim.consumer.batch or monotonic() > claim.began + LONGEST_HOLD:
            return None
        with self._lock:
            in_order = iter(self._leased)
            next(in_order, None)  # The first delivery is the one being handled.
            following = next(in_order, None)
            if following is None or following.state is not _State.CLAIMED:
                return None
            if following.delivery.was_attempted:
                return None
            # If the process is killed between two handlers, the second one loses an attempt.
            options = claim.consumer.options_for(following.decoded)
            if options.attempt_limit(outbox_settings().consumers.retry) == 1:
                return None
            following.state = _State.STARTING
            return following

    def _note_commit(self, done: Sequence[LeasedDelivery], started: LeasedDelivery | None) -> None:
        for leased in done:
            leased.state = _State.DONE
        if started and started.state is _State.STARTING:
            started.state = _State.STARTED

    def ack(self, item: Incoming) -> None:
        """Mark the delivery as done, unless its handler's transaction has done so."""
        leased: LeasedDelivery = item.handle
        has_lease = True
        if leased.state is not _State.DONE:
            with self._errors_as_outages():
                has_lease, _ = self._database.retrying(
                    lambda: self._store.finish([leased.delivery])
                )
        self._settled(leased, is_stored=has_lease, blocks=False)

    def retry(self, item: Incoming, delay: timedelta, *, failures: int) -> None:
        """Make the delivery due again after ``delay``. Later deliveries of its aggregate stay blocked.

        ``failures`` is the total number of failed attempts to store. If it has not increased, the
        delivery is only postponed, and ``PollingClaimer.postponement()`` may lengthen the delay.
        """
        delivery = item.handle.delivery
        if failures == delivery.failures:
            delay = self._claimer.postponement(delivery, delay)
        is_unknown = item.cause in UNKNOWN_CAUSES
        with self._errors_as_outages():
            is_stored = self._store.retry(
                delivery, delay, failures, item.reason, item.cause, is_unroutable=is_unknown
            )
        self._settled(item.handle, is_stored=is_stored, blocks=True)

    def dead_letter(self, item: Incoming, reason: str) -> None:
        """Mark the delivery as dead, or as discarded if an operator has stopped its handler."""
        delivery: ClaimedDelivery = item.handle.delivery
        is_attempt = delivery.may_have_run or not delivery.was_interrupted
        attempts = delivery.failures
        if is_attempt and item.cause not in UNKNOWN_CAUSES:
            attempts += 1
        status = Status.DISCARDED if item.cause == Cause.STOPPED else Status.DEAD
        end = partial(self._store.end, delivery, status, attempts, reason, item.cause)

        def end_and_react(destination_id: int) -> bool:
            with self._database.transaction():
                is_ended = end()
                if is_ended:
                    self._store.add_reaction(delivery, destination_id, item.cause)
                return is_ended

        with self._errors_as_outages():
            reaction = self._reaction_to(item)
            if reaction:
                self._claimer.finder.forget()  # It does not know the reaction's lane.
                is_stored = self._database.retrying(partial(end_and_react, reaction))
            else:
                is_stored = end()
        self._settled(item.handle, is_stored=is_stored, blocks=delivery.blocks_when_dead)

    def _reaction_to(self, item: Incoming) -> int | None:
        """Return the id of the destination that runs ``on_give_up`` for this dead letter, if there is one."""
        consumer = self._claimer.consumers[item.queue]
        message = item.message
        if not consumer.on_give_up or message is None or item.cause in _WITHOUT_REACTION:
            return None
        if not consumer.accepts(message) or not new_attempt(consumer, message).has_reaction:
            return None
        name = consumer.name + REACTION_SUFFIX
        alias = self._database.alias
        return store_destinations(DestinationKind.CONSUMER, {name: ()}, using=alias)[0].id

    def release(self, items: Sequence[Incoming]) -> None:
        """Give the deliveries back without counting an attempt, or using a probe or a limit."""
        with self._lock:
            self._lose([item.handle for item in items])
        with self._errors_as_outages():
            self._release_lost()
            claim = self._claim
            if claim is None:
                return
            claim.services.give_back([item.handle.delivery for item in items])
            may_have_run = any(delivery.may_have_run for delivery in claim.deliveries)
            if not self._leased and not may_have_run:
                claim.limiter.give_back()

    def forsake(self, item: Incoming) -> None:
        """Let the lease of a started delivery run out, as it would after a crash."""
        with self._lock:
            self._leased.pop(item.handle, None)

    def close(self) -> None:
        """Release all unfinished deliveries, and stop renewing their leases.

        The source can be used again afterwards.
        """
        self._end_turns()
        self._database.prepare_inbox(is_on=False)
        with self._reviewing:  # A release in the background must end before the process does.
            claim = self._claim
            self._claim = None
        self._lose(list(self._leased))
        if self._has_worked and claim:
            self._claimer.finish(claim)
        with suppress(SourceUnavailable), self._errors_as_outages():
            self._release_lost()

    def _end_turns(self) -> None:
        self._release_crash_retry_lock()
        if self._turns:
            self._turns.end(self._thread)

    def _release_crash_retry_lock(self) -> None:
        if self._has_crash_retry_lock:
            self._has_crash_retry_lock = False
            self._claimer.crash_retry_lock.release()

    def _settled(self, leased: LeasedDelivery, *, is_stored: bool, blocks: bool) -> None:
        """Forget a delivery whose attempt has ended, and give up the claimed ones that must now wait.

        ``is_stored`` says whether its result was written, and ``blocks`` whether it still blocks the
        later deliveries of its aggregate.
        """
        with self._lock:
            self._leased.pop(leased, None)
            if not is_stored:  # It may have been locked.
                self._gate.give_up([leased.delivery])
            if blocks or not is_stored:
                self._lose(self._successors([leased]))
        try:
            is_down = leased.services.settled(leased.delivery)
            if not self._leased:
                leased.limiter.finish()
        except DatabaseError:  # The next claim reports it, and a later probe makes up for this.
            return
        if is_down or leased.limiter.is_holding:  # The claim's other deliveries must wait too.
            with self._lock:
                self._lose_unstarted()

    def _successors(self, earlier: Sequence[LeasedDelivery]) -> list[LeasedDelivery]:
        """Return the claimed deliveries that come after one of these in the same aggregate."""
        first_ids: dict[int, int] = {}
        for leased in earlier:
            if leased.delivery.ordering_key is not None:
                first_ids.setdefault(leased.delivery.ordering_key, leased.delivery.id)
        if not first_ids:
            return []
        successors = []
        for leased in self._leased:
            key = leased.delivery.ordering_key
            if key in first_ids and leased.delivery.id > first_ids[key]:
                successors.append(leased)
        return successors

    def _lose_unstarted(self) -> None:
        """Give up the claimed deliveries that have not started. The caller must hold ``_lock``."""
        self._lose([leased for leased in self._leased if leased.state is _State.CLAIMED])

    def _lose(self, lost: Sequence[LeasedDelivery]) -> None:
        """Give up these deliveries and the later claimed deliveries of the same aggregates.

        They are not handled, and ``_release_lost()`` ends their leases later. The caller must hold
        ``_lock``.
        """
        for leased in (*lost, *self._successors(lost)):
            if leased in self._leased and leased.state is not _State.DONE:
                del self._leased[leased]
                leased.state = _State.LOST
                self._gate.give_up([leased.delivery])

    def _release_lost(self) -> bool:
        """End the leases of the deliveries that this worker has given up, so that others can claim
        them. Return whether there were any.

        If a delivery is locked or a database error occurs, the next call tries again.
        """
        has_released = self._gate.release()
        if has_released:
            self._claimer.wake_up()
        return has_released

    def _keep_lease(self, claim: Claim) -> None:
        # Another thread could not see the rows of an open transaction, such as that of a test.
        if not self._database.is_in_transaction:
            outbox = OutboxTable(self._database.alias, current_tenant())
            token = claim.deliveries[0].token
            name = claim.consumer.name
            own_leases.keep(KeptLease(outbox, token, name, review=self._review, on_stop=self._stop))

    def _review(self, lease: KeptLease) -> None:
        with self._reviewing:
            claim = self._claim
            is_open = bool(self._leased) or self._gate.has_unreleased
            if claim and is_open and claim.deliveries[0].token == lease.token:
                self._review_claim(claim, lease)
            else:
                own_leases.drop(lease.token)

    def _review_claim(self, claim: Claim, lease: KeptLease) -> None:
        """Decide which deliveries keep their lease. This runs in the background.

        No lease is renewed after a handler has run for longer than both ``CONSUMER_TIMEOUT`` and its
        time limit, unless the supervisor has spared it. If handling the claim takes longer than
        ``LONGEST_HOLD``, its deliveries that have not started are released.
        """
        now = monotonic()
        with self._lock:
            if claim is not self._claim:
                return
            if now > claim.began + LONGEST_HOLD and claim.began < self._called_at:
                self._lose_unstarted()
            lease.ids = [leased.delivery.id for leased in self._leased]
        call = running_in(self._thread)
        is_in_time = now < max(claim.began, self._called_at) + self._longest_call
        is_overdue = call is not None and call.is_overdue(self._longest_call)
        may_go_on = call is not None and (not is_overdue or process.has(Flag.KEEPS_LEASES))
        lease.is_renewed = is_in_time or may_go_on
        if busy := self.busy_with:
            _consumer, seconds = busy
            self._claimer.observer.held_up(claim, seconds)
        if call and is_overdue:
            with querying(lease.outbox):
                self._watch_overdue(call)
        if self._gate.has_unreleased:
            with querying(lease.outbox):
                if self._release_lost():
                    self._claimer.observer.released(claim)

    def _stop(self, asked: Collection[int]) -> None:
        """Interrupt the handler if it is running any of the deliveries with these ids."""
        call = running_in(self._thread)
        with self._lock:
            running = [leased.delivery for leased in self._leased if leased.state is _State.RUNNING]
        if not call or call.is_committed or call.error:
            return
        keys = set()
        for delivery in running:
            if delivery.id in asked and delivery.message:
                message = delivery.message.identified()
                keys.add((tenant_of(message), unscoped(message).id))
        error = HandlerStopped()
        error.message_ids = frozenset(
            message.id for message in call.messages if (tenant_of(message), message.id) in keys
        )
        if error.message_ids:
            call.time_out("because an operator stopped it", error)

    def _watch_overdue(self, call: Call) -> None:
        """Interrupt a handler whose lease is no longer extended, once another worker has its delivery."""
        with self._lock:
            running = [leased for leased in self._leased if leased.state is _State.RUNNING]
        deliveries = [leased.delivery for leased in running]
        if not running or call.is_committed:
            return
        if call is not self._overdue:
            if len(running) == 1:  # start() may not have counted a last attempt.
                self._store.start(deliveries)
                self._store.note_overdue(deliveries[0])
            self._overdue = call
            logger.error(
                "%s has been running for longer than CONSUMER_TIMEOUT (%g s). It will be interrupted"
                " if another worker takes its delivery over.",
                call.consumer,
                self._longest_call,
                extra={"event": "handler_overdue", "consumer": call.consumer},
            )
        if not self._store.still_leased(deliveries) and running_in(self._thread) is call:
            with self._lock:
                self._lose(running)
            call.time_out(TAKEN_OVER)

    @contextmanager
    def _errors_as_outages(self) -> Iterator[None]:
        try:
            yield
        except DatabaseError as error:
            # A handler's SET search_path or SET ROLE may have caused the error. Treat it as an outage
            # once, so that the statement is repeated on a new connection.
            may_be_spoiled = self._is_session_used and self._thread == threading.get_ident()
            if may_be_spoiled:
                self._is_session_used = False
            elif is_unmigrated(error):
                raise SourceMisconfigured(
                    f"The tables for deliveries do not exist in {self.name}. Run migrate."
                ) from error
            elif not is_transient(error):
                raise
            # Not is_in_transaction, which can also be true for a connection that is merely broken.
            if not compat.in_atomic_block(self._database.connection):
                self._database.connection.close()
            cause = describe_error(error)
            raise SourceUnavailable(f"{self.name} is unavailable ({cause})") from error


def _as_incoming(
    consumer: str, claimed: Sequence[LeasedDelivery], overdue: Collection[int]
) -> list[Incoming]:
    """Convert the deliveries of a claim for the worker. ``overdue`` has the ids of those that timed out."""
    all_keys = [leased.delivery.ordering_key for leased in claimed]
    keys = [key for key in all_keys if key is not None]
    has_successors = len(set(keys)) < len(keys)
    items = []
    for leased in claimed:
        delivery = leased.delivery
        item = Incoming(
            message=delivery.message,
            handle=leased,
            lease=leased,
            queue=consumer,
            consumer=consumer,
            failures=delivery.failures,
            crashed=delivery.was_interrupted,
            retries_durably=True,
        )
        if delivery.id in overdue:
            item.cause = Cause.TIMED_OUT.value
        if has_successors:
            item.ordering_key = delivery.ordering_key
        items.append(item)
    return items


def _log_take_over(consumer: str, delivery: ClaimedDelivery) -> None:
    message_id = str(delivery.message.id) if delivery.message else ""
    logger.warning(
        "%s: an earlier attempt for message %s has not finished, because its worker died or its lease was"
        " not renewed. In the second case, that handler may still be running, so the message can run"
        " twice at once. Look for a killed worker, or for a warning about its lease.",
        consumer,
        message_id,
        extra={"event": "attempt_interrupted", "consumer": consumer, "message_id": message_id},
    )
