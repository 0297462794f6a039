"""The loop that fetches messages from any ``Source``, runs their consumers and acknowledges them.

The rules that prevent lost or repeated effects do not depend on the broker, so a transport only
fetches and settles. kombu has many transports, but no confirmed delayed retries, dead letters or
ordering keys, and those are the parts in which brokers differ.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from math import inf
from time import monotonic, sleep
from typing import Final, assert_never
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.activity import Activity
from django_outbox.consumers.heartbeat import heartbeat
from django_outbox.consumers.history.recorder import recording
from django_outbox.consumers.inbox import inbox_alias, reconnect
from django_outbox.consumers.policy import Ack, Disposition, GiveUp, Postpone, Processed, RetryLater
from django_outbox.consumers.registry import Consumer, all_consumers
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.connecting import refresh_all
from django_outbox.foundation.logs import safety as log_safety
from django_outbox.foundation.logs.repeats import counting_repeats
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.policies import retry_delay
from django_outbox.runtime.limits import Call
from django_outbox.runtime.liveness import forget_queries
from django_outbox.transports.base import (
    Incoming,
    KeptAlive,
    Leased,
    Source,
    SourceUnavailable,
    Stop,
)
from django_outbox.transports.draining import Drain
from django_outbox.transports.extending import Extender
from django_outbox.transports.handling import (
    Decoded,
    Fetched,
    Handlers,
    Undecoded,
    log_dead_letter,
)
from django_outbox.transports.pausing import SourcePauses
from django_outbox.transports.places import Places, blocks_when_dead
from django_outbox.transports.turns import Turns
from django_outbox.transports.waiting import Blocked, Waiting

logger = get_logger("django_outbox.consumers")

#: The longest wait in one call, in seconds. An idle worker notices a stop after this time.
_IDLE: Final = 0.5


class _NeverStop:
    is_set = False

    def wait(self, seconds: float) -> bool:
        sleep(seconds)
        return False


class Worker:
    """Fetches messages from one ``Source`` and runs consumers on them, in the calling thread.

    A message that a handler has processed is acknowledged only after, or together with, the commit
    of the handler's transaction.
    """

    def __init__(
        self,
        source: Source,
        consumers: Iterable[Consumer] | None = None,
        *,
        on_turn: Callable[[], object] = lambda: None,
    ) -> None:
        """Create a worker. Nothing is connected until ``run()`` is called.

        :param source: Where the messages come from.
        :param consumers: The consumers to run. The default is all that are declared.
        :param on_turn: Called between messages and regularly while idle, for example for a liveness probe.
        """
        log_safety.install()  # The source may have a logger of its own.
        self.source = source
        if consumers is None:
            consumers = all_consumers()
        self.consumers = tuple(consumers)
        self.on_turn = on_turn
        self._handlers = Handlers(source, self.consumers, self._wait_for_database)
        self._kept_alive = source if isinstance(source, KeptAlive) else None
        self._leased = source if isinstance(source, Leased) else None
        self._extender = Extender(source)
        self._pauses = SourcePauses(source, self.consumers)
        self._places = Places(source, self._wait_for_database)
        self._largest_batch = max((consumer.batch or 1 for consumer in self.consumers), default=1)
        self._stop: Stop = _NeverStop()
        self._waiting = Waiting(source)
        self._unsettled: dict[Incoming, None] = {}
        """The fetched messages that are not yet acknowledged, retried or dead-lettered, in order.

        They are tracked only for a ``Leased`` source, which gets them back when the worker stops.
        """
        self._background = ExitStack()
        """The heartbeat and the extension of deadlines, which other threads do for this worker."""
        self._count = 0
        self._max_messages: float = inf
        self._until_empty = False
        self._drain: Drain | None = None
        self._shared_drain: Drain | None = None

    @property
    def count(self) -> int:
        """Return how many messages ``run()`` has handled so far, including failures and duplicates."""
        return self._count

    @property
    def activity(self) -> Activity:
        """The counts of this worker's attempts, which a heartbeat reports."""
        return self._handlers.activity

    @property
    def is_in_handler(self) -> bool:
        """Return whether a consumer is handling a message. Any thread may read this property."""
        return self._handlers.activity.is_running

    def report_errors_to(self, callback: Callable[[BaseException], object]) -> None:
        """Call ``callback`` with each exception that ends an attempt."""
        self._handlers.on_error = callback

    def run(
        self,
        stop: Stop | None = None,
        *,
        max_messages: int | None = None,
        until_empty: bool = False,
    ) -> int:
        """Handle messages until one of the conditions is met, then close the source.

        :param stop: When it is set, the worker finishes and settles the current message and returns.
        :param max_messages: Return after this many messages. Failed attempts and duplicates count.
        :param until_empty: Return when no message is due, or when a pause stops the worker. Retries
            that are not due yet, and messages that a handler postpones, are left for later.
        :returns: The number of messages, counted as for ``max_messages``.
        :raises SourceMisconfigured: The source cannot work.
        :raises SourceUnavailable: The transport or a consumer's database is down. It is raised only
            with ``until_empty``. Otherwise the worker waits for the end of the outage.
        """
        if until_empty:
            return self.handle_due(stop, max_messages)
        self._until_empty = False
        self._drain = None
        with counting_repeats(), self._background:
            self._background.enter_context(heartbeat(self._handlers.activity))
            self._background.enter_context(recording())
            with self._receiving(stop, max_messages):
                # The outbox's database holds the pauses and the deliveries.
                for alias in {outbox_alias(), *map(inbox_alias, self.consumers)}:
                    database_for(alias).notice_lost_server()
                self._loop()
        return self._count

    def handle_due(self, stop: Stop | None = None, max_messages: int | None = None) -> int:
        """Handle the messages that are due, as ``run()`` does with ``until_empty``.

        The process belongs to the caller, such as a Celery worker or a test. So this method writes no
        heartbeat, and leaves the logging and the connections as they are.
        """
        self._until_empty = True
        self.source.begin_pass()
        if self.source.limits_postponements:
            self._drain = None
        else:
            self._drain = self._shared_drain or Drain()
        with self._background, self._receiving(stop, max_messages):
            self._loop()
        if self._waiting.failed_calls:
            raise SourceUnavailable(self._waiting.last_error)
        return self._count

    @contextmanager
    def _receiving(self, stop: Stop | None, max_messages: int | None) -> Iterator[None]:
        """Prepare for a run of the loop. Afterwards, give back what is left, and close the source."""
        self._stop = stop or _NeverStop()
        self._count = 0
        self._max_messages = inf if max_messages is None else max_messages
        self._waiting = Waiting(self.source)
        self._pauses.forget()
        self._background.enter_context(self._extender.running())
        with closing(self.source):
            try:
                yield
                self._waiting.repeat_failed_calls(now=True)
            finally:
                self._release(list(self._unsettled))

    def finish_for(self, call: Call) -> None:
        """Finish ``run()`` from another thread, because the worker's thread is stuck in ``call``.

        Record the handler's failure, give back the other fetched messages, and close the source.
        """
        if call.on_abandon and call.error:
            with suppress(Exception):  # The failure must be recorded below in any case.
                call.on_abandon(call.error)
        with self._background, closing(self.source):
            for received, disposition in self._handlers.abandoned(call):
                if disposition is not None:
                    self._carry_out(received, disposition)
                else:
                    self._unsettled.pop(received.item, None)
                    forsake = getattr(self.source, "forsake", None)
                    if forsake:
                        forsake(received.item)
            self._waiting.repeat_failed_calls(now=True)
            self._release(list(self._unsettled))

    def _loop(self) -> None:
        """Fetch and handle messages until the worker must stop."""
        outages = 0
        timeout = 0.0
        while self._should_continue():
            self.on_turn()
            forget_queries()
            if not self._wait_while_paused():
                break
            try:
                self._catch_up()
                if not self._should_continue():
                    break
                if not self._until_empty:
                    timeout = _IDLE
                items = self._fetch(timeout)
                is_connected = self.source.is_connected()
                if is_connected != self._handlers.activity.is_connected:
                    self._handlers.activity.set_connected(is_connected)
                if outages and is_connected:
                    self.source.logger.warning(
                        "Receiving again.", extra={"event": "receiving_again"}
                    )
                    outages = 0
                self._handle_fetched(items)
                if items:
                    timeout = 0.0
                    continue
                timeout = _IDLE
                if not self._until_empty:
                    refresh_all()
                elif not self._waiting.due_keys() and self.source.is_drained():
                    break
            except SourceUnavailable as error:
                if self._until_empty:
                    raise
                outages += 1
                self._wait_for_source(error, outages)

    def _wait_while_paused(self) -> bool:
        """Wait while an operator's pause prevents this worker from reading.

        Return False if the worker should stop instead of continuing.
        """
        while self._pauses.stop_worker():
            if self._until_empty or self._sleep(_IDLE):
                return False
            # A paused worker need not be subscribed, so it must not be reported as disconnected.
            self._handlers.activity.set_connected(True)
            refresh_all()
        return True

    def _should_continue(self) -> bool:
        return not self._stop.is_set and self._count < self._max_messages

    def _fetch(self, timeout: float) -> Sequence[Incoming]:
        wanted = max(self._largest_batch, self.source.fetch_size)
        limit = int(min(wanted, self._max_messages - self._count))
        timeout = min(timeout, self._waiting.seconds_until_due())
        items = self.source.fetch(limit, timeout)
        self._extender.add(items)
        if self._leased:
            self._unsettled |= dict.fromkeys(items)
        # The source may have reconnected, and these items must not queue up behind lost ones.
        self._waiting.forget_lost()
        return items

    def _handle_fetched(self, items: Sequence[Incoming]) -> None:
        # Decoding them in one go is much faster than decoding each between two transactions.
        fetched = [self._handlers.read(item) for item in items]
        self._places.forget()
        for received in fetched:
            if isinstance(received, Decoded) and self._may_be_taken_away(received.item):
                self._repeating_in_outage(self._keep_place, received)
        self._handle(fetched, catch_up=True)
        if self._unsettled:
            lost = [item for item in self._unsettled if self.source.is_lost(item)]
            self._release(lost)

    def _may_be_taken_away(self, item: Incoming) -> bool:
        """Return whether the broker may dead-letter the message without telling any worker."""
        if not item.redelivered or item.ordering_key is None:
            return False
        queue = self.source.queues.get(item.queue)
        return queue is not None and queue.has_delivery_limit

    def _keep_place(self, received: Decoded) -> None:
        if not self.source.is_lost(received.item):
            self._places.keep(received, blocks=blocks_when_dead(received.message))

    def _release(self, items: Sequence[Incoming]) -> None:
        for item in items:
            del self._unsettled[item]
        if self._leased and items:
            with suppress(SourceUnavailable):  # They are redelivered when their lease ends.
                self._leased.release(items)

    def _catch_up(self) -> None:
        """Continue with the messages that wait in memory and whose delay has passed.

        First repeat the acknowledge, retry and dead-letter calls that failed while the source was
        down.
        """
        waiting = self._waiting
        if waiting.failed_calls:
            waiting.repeat_failed_calls()
        if not waiting.blocked:
            return
        waiting.forget_lost()
        for key in waiting.due_keys():
            if not self._should_continue():
                return
            blocked = waiting.blocked[key]
            if not blocked.is_settled and self.source.is_lost(blocked.first):
                continue
            del waiting.blocked[key]
            if blocked.then:
                blocked.then()
            self._handle(blocked.behind)
            waiting.resume(key)

    def _handle(self, fetched: Iterable[Fetched], *, catch_up: bool = False) -> None:
        """Run the consumers on the fetched messages, and report each outcome to the ``Source``.

        A message waits in memory instead if it must stay in order with an earlier message that is
        waiting. With ``catch_up``, messages in memory that become due meanwhile are handled too.
        """
        remaining = deque(fetched)
        batch: list[Decoded] = []
        batch_consumers: dict[Hashable, tuple[Consumer, ...]] = {}  # by ordering key
        is_closed = False  # Whether the batch must run before the next message is looked at.
        while remaining or batch:
            self._between_messages(idle=False)
            if not self._wait_while_paused() or not self._should_continue():
                return
            if batch and self.source.is_lost(batch[0].item):  # A pause has ended its subscription.
                batch = [received for received in batch if not self.source.is_lost(received.item)]
                continue
            is_closed = is_closed and bool(batch)
            if remaining and not (
                is_closed or self._ends_batch(remaining[0], batch, batch_consumers)
            ):
                current = remaining.popleft()
                if self.source.is_lost(current.item) or self._queue_if_blocked(current):
                    continue
                if isinstance(current, Decoded):
                    if self._defer(current):
                        continue
                    earlier = self._repeating_in_outage(self._places.first_ahead_of, current)
                    if self._stop.is_set or self.source.is_lost(current.item):
                        continue
                    if earlier and batch:  # The batch may end that place.
                        remaining.appendleft(current)
                        is_closed = True
                        continue
                    if earlier:
                        self._put_behind(current, earlier)
                        continue
                    consumers = self._batched_by(current)
                    if consumers:
                        batch.append(current)
                        batch_consumers[current.item.ordering_key] = consumers
                        continue
                self._handle_alone(current)
            else:
                undecided = self._handle_batch(batch)
                remaining.extendleft(reversed(undecided))
                batch = []
                batch_consumers = {}
            if catch_up and not batch:
                self._catch_up()

    def _batched_by(self, fetched: Fetched) -> tuple[Consumer, ...]:
        """Return the consumers by which the message is grouped into a batch.

        Messages with the same ordering key share a batch only if this method returns the same
        consumers for them. The result is the message's own consumers if it is ordered, and
        otherwise all of the worker's consumers. It is ``()`` if the message must be handled alone.
        """
        if isinstance(fetched, Undecoded) or not fetched.is_for_batches:
            return ()
        return fetched.consumers if fetched.is_ordered else self.consumers

    def _ends_batch(
        self,
        following: Fetched,
        batch: Sequence[Decoded],
        batch_consumers: dict[Hashable, tuple[Consumer, ...]],
    ) -> bool:
        """Return whether the message ``following`` cannot join the batch, so the batch must run
        first.
        """
        if not batch:
            return False
        item = following.item
        if item.consumer != batch[0].item.consumer:
            return True
        if self._count + len(batch) >= self._max_messages:
            return True
        if item.ordering_key is None or item.ordering_key not in batch_consumers:
            return False
        if _seconds_until(item.hold_until) > 0 or _seconds_until(item.due_at) > 0:
            return True
        if isinstance(following, Decoded) and self._waiting.was_interrupted(following):
            return True
        return batch_consumers[item.ordering_key] != self._batched_by(following)

    def _queue_if_blocked(self, fetched: Fetched) -> bool:
        """If an earlier message with the same ordering key waits, put this one behind it and return True."""
        blocked = self._waiting.blocking(fetched.item)
        if blocked:
            blocked.behind.append(fetched)
        return blocked is not None

    def _defer(self, received: Decoded) -> bool:
        """Delay the message if it is not due yet, and return whether it was delayed.

        It either waits in memory or is given back with ``Source.retry()``.
        """
        item = received.item
        if self._drain and self._drain.is_left(received):
            if item.ordering_key is not None:
                self._waiting.block(Blocked(item, inf))
            return True
        interrupted = self._waiting.interrupted_wait(received)
        if interrupted:
            until, attempt = interrupted
            self._retry_in_place(received.at_attempt(attempt), until)
            return True
        if item.ordering_key is not None:
            seconds = _seconds_until(item.hold_until)
            if seconds > 0:
                again = partial(self._handle, [received])
                self._waiting.block(Blocked(item, monotonic() + seconds, again))
                return True
        if item.due_at:
            delay = item.due_at - datetime.now(UTC)
            if delay.total_seconds() > 0:
                if self._drain:
                    self._drain.leave(received)
                self._settle(received, Postpone(delay, ""), received.message.attempt)
                return True
        return False

    def _put_behind(self, received: Decoded, earlier: UUID) -> None:
        """Dead-letter an event without an attempt, because an earlier one of its aggregate is dead."""
        reason = f"it waits for the dead letter {earlier}, an earlier event of its aggregate"
        disposition = GiveUp(reason, Cause.BEHIND_DEAD_LETTER.value)
        self._count += 1
        self._handlers.count(received.item, "", disposition, received.message)
        self._settle(received, disposition, received.message.attempt)

    def _handle_alone(self, fetched: Fetched) -> None:
        if isinstance(fetched, Undecoded):
            if isinstance(fetched.disposition, GiveUp):
                self._count += 1
            self._handlers.count(fetched.item, "", fetched.disposition)
            self._settle(fetched, fetched.disposition, 1)
        elif not fetched.consumers:
            disposition = self._handlers.unhandled(fetched)
            self._handlers.count(fetched.item, "", disposition, fetched.message)
            self._carry_out(fetched, disposition)
        else:
            decisions = self._repeating_in_outage(self._handlers.run_alone, fetched)
            for received, disposition in decisions or ():
                self._carry_out(received, disposition)

    def _handle_batch(self, batch: Sequence[Decoded]) -> list[Decoded]:
        """Run the consumers on a batch, then acknowledge, retry or dead-letter its messages.

        Return the messages for which nothing was decided, for example because they follow a failed
        message and must stay in order.
        """
        decided = set()
        for received, disposition in self._repeating_in_outage(self._handlers.run, batch) or ():
            decided.add(received.item)
            if not self._queue_if_blocked(received):
                self._carry_out(received, disposition)
        return [received for received in batch if received.item not in decided]

    def _repeating_in_outage[T, R](self, run: Callable[[T], R], work: T) -> R | None:
        """Return ``run(work)``, and repeat the call after a wait whenever it raises
        ``SourceUnavailable``.

        Skipping the messages instead would break their order. Return None if the worker is
        stopped. With ``until_empty``, the error propagates instead.
        """
        outages = 0
        while not self._stop.is_set:
            try:
                return run(work)
            except SourceUnavailable as error:
                if self._until_empty:
                    raise
                outages += 1
                self._wait_for_source(error, outages)
        return None

    def _carry_out(self, received: Decoded, disposition: Disposition) -> None:
        """Apply the disposition: keep the message in memory for its retry, or settle it at the source."""
        self._count += 1
        attempt = received.message.attempt
        if self._drain:
            self._drain.record(received, disposition)
        if self.source.is_lost(received.item):
            return
        if isinstance(disposition, RetryLater | Postpone) and received.retries_in_place:
            is_postponed = isinstance(disposition, Postpone)
            again = received.at_attempt(attempt if is_postponed else attempt + 1)
            until = monotonic() + disposition.delay.total_seconds()
            self._retry_in_place(again, until, is_postponed=is_postponed)
            return
        if isinstance(disposition, GiveUp) and not self._handlers.announce(received, disposition):
            return
        self._settle(received, disposition, attempt)

    def _retry_in_place(self, again: Decoded, until: float, *, is_postponed: bool = False) -> None:
        then = partial(self._handle_alone, again)
        if self._drain:
            due_at = datetime.now(UTC) + timedelta(seconds=until - monotonic())
            self.source.note_wait(again.item, due_at, failures=again.message.attempt - 1)
            if is_postponed:
                until = inf
        self._waiting.block(Blocked(again.item, until, then, again, is_postponed))

    def _settle(self, fetched: Fetched, disposition: Disposition, attempt: int) -> None:
        """Tell the source to acknowledge, retry or dead-letter the message."""
        source = self.source
        item = fetched.item
        if not isinstance(disposition, Ack):
            item.cause = disposition.cause
        match disposition:
            case Ack(processed):
                item.was_handled = processed is not Processed.DUPLICATE
                call = partial(self._ack, fetched)
            case RetryLater(delay, reason):
                item.reason = reason
                call = partial(source.retry, item, delay, failures=attempt)
            case Postpone(delay, reason):
                item.reason = reason
                call = partial(source.retry, item, delay, failures=attempt - 1)
            case GiveUp(reason):
                call = partial(self._dead_letter, fetched, reason)
            case _ as never:
                assert_never(never)
        self._unsettled.pop(item, None)
        self._extender.remove(item)
        self._waiting.settle(item, call)

    def _ack(self, fetched: Fetched) -> None:
        if isinstance(fetched, Decoded):
            self._places.end(fetched)
        self.source.ack(fetched.item)

    def _dead_letter(self, fetched: Fetched, reason: str) -> None:
        item = fetched.item
        if event := fetched if isinstance(fetched, Decoded) else fetched.outline:
            if item.cause == Cause.BEHIND_DEAD_LETTER or blocks_when_dead(event.message):
                self._places.keep(event, blocks=True)
            else:
                self._places.end(event)
        self.source.dead_letter(item, reason)
        if isinstance(fetched, Decoded):
            self._handlers.allow_requeue(fetched)
        if item.cause != Cause.STOPPED:  # A stop is not an error, and has already been logged.
            log_dead_letter(self.source.id_of(item), item.queue, reason)

    def _between_messages(self, *, idle: bool) -> None:
        self.on_turn()
        forget_queries()
        self._extender.progressed_at = monotonic()
        if self._kept_alive:
            try:  # noqa: SIM105 - suppress() is slower, and this runs for every message
                self._kept_alive.keep_alive(idle=idle)
            except SourceUnavailable:
                pass  # The next fetch reports the outage.

    def _wait_for_source(self, error: SourceUnavailable, outages: int) -> None:
        if self._stop.is_set:
            return
        self._handlers.activity.set_connected(False, str(error).rstrip("."))
        delay = retry_delay(outages, outbox_settings().outage).total_seconds()
        self.source.logger.warning(
            "Receiving ended: %s. Connecting again in %.1f s.",
            str(error).rstrip("."),
            delay,
            extra={"event": "receiving_ended", "reason": str(error)},
        )
        self._sleep(delay)

    def _wait_for_database(self, alias: str) -> bool:
        """Wait until the database answers and return True, or return False if the worker is stopped
        first.

        With ``until_empty``, raise ``SourceUnavailable`` instead of waiting.
        """
        if self._until_empty:
            raise SourceUnavailable(f"The database {alias!r} is unreachable.")
        failures = 0
        problem = ""
        while True:
            failures += 1
            delay = retry_delay(failures, outbox_settings().outage).total_seconds()
            logger.warning(
                "The database %r is unreachable%s. Trying again in %.1f s.",
                alias,
                f" ({problem})" if problem else "",
                delay,
                extra={"event": "database_away", "database": alias},
            )
            if self._sleep(delay):
                return False
            problem = reconnect(alias)
            if not problem:
                logger.warning(
                    "The database %r is reachable again.",
                    alias,
                    extra={"event": "database_back", "database": alias},
                )
                return True

    def _sleep(self, seconds: float) -> bool:
        """Sleep for ``seconds`` or until the worker is asked to stop, and return whether it was
        asked.

        Meanwhile, ``on_turn`` and the source's ``keep_alive()`` are called regularly.
        """
        until = monotonic() + seconds
        while True:
            self._between_messages(idle=True)
            seconds_left = until - monotonic()
            if self._stop.wait(min(max(seconds_left, 0.0), _IDLE)):
                return True
            if seconds_left <= _IDLE:
                return False


def share_process(workers: Sequence[Worker]) -> None:
    """Prepare workers to run as threads of one process, so that a crash is blamed correctly.

    When a redelivered message is on its last attempt, its handler runs while the other workers
    wait. Otherwise, a crash caused by another worker's handler would dead-letter that message.
    """
    turns = Turns() if len(workers) > 1 else None
    for worker in workers:
        worker._handlers.turns = turns


def share_drain(workers: Sequence[Worker]) -> Drain:
    """Make these workers share one ``Drain`` for all their runs with ``until_empty``, and return it."""
    shared = Drain()
    for worker in workers:
        worker._shared_drain = shared
    return shared


def _seconds_until(time: datetime | None) -> float:
    return 0.0 if time is None else (time - datetime.now(UTC)).total_seconds()
