"""Decode fetched messages, run their consumers, and decide what happens to each message.

The decision, called a disposition, is to acknowledge, retry, postpone or dead-letter the message.
The worker carries it out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import lru_cache, partial
from itertools import product
from time import monotonic, time
from typing import Final
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.activity import Activity, Subscriber, attempted
from django_outbox.consumers.attempt import (
    Attempt,
    LeaseLost,
    OnError,
    dispose_unknown,
    new_attempt,
    report_failure,
    retry_policy,
)
from django_outbox.consumers.batches import deliver_batch
from django_outbox.consumers.commit import BeforeCommit
from django_outbox.consumers.crashes import PROCESS_ENDED, AttemptRecord
from django_outbox.consumers.history.recorder import count_attempt, count_running_time
from django_outbox.consumers.inbox import database_answers, failure_of, inbox_alias
from django_outbox.consumers.policy import (
    UNKNOWN_CAUSES,
    Ack,
    Disposition,
    Failed,
    Failure,
    GiveUp,
    Postpone,
    Processed,
    Result,
    RetryLater,
    combined,
)
from django_outbox.consumers.registry import Consumer, Mode, all_consumers
from django_outbox.exceptions import MalformedMessage, PostponeMessage
from django_outbox.foundation.logs.names import with_kind
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.messages.routing import overlap
from django_outbox.runtime.isolation import own_context
from django_outbox.runtime.limits import Call, running_calls
from django_outbox.signals import message_unwanted, notify
from django_outbox.tenants import tenant_of
from django_outbox.transports.base import (
    Incoming,
    Leased,
    Source,
    SourceUnavailable,
    Timed,
    Transactional,
)
from django_outbox.transports.sizes import OversizedMessage, abridged
from django_outbox.transports.turns import Turns

logger = get_logger("django_outbox.consumers")

#: The decision to acknowledge a message for which no handler ran.
SKIP: Final = Ack(Processed.DUPLICATE)
_NO_TURN: Final = nullcontext()
#: How long a message is postponed if its source was unavailable in ``ack_in_transaction()``.
_AFTER_VETO: Final = timedelta(seconds=1)
TAKEN_OVER: Final = "because another worker took the message over after CONSUMER_TIMEOUT"
_TAKEN_OVER: Final = Failed(
    Failure.RAISED,
    "the handler ran for longer than CONSUMER_TIMEOUT",
    specific_cause=Cause.TIMED_OUT,
)
#: The maximum number of unhandled topics about which one worker logs a warning.
MAX_WARNED_TOPICS = 1_000


@dataclass(slots=True)  # A frozen class is three times slower to create.
class Decoded:
    """A fetched message that has been decoded, together with the consumers that handle it."""

    item: Incoming
    message: Message = field(repr=False)
    consumers: tuple[Consumer, ...]

    @property
    def is_ordered(self) -> bool:
        """Return whether later messages must wait for this message if it fails.

        That applies to the messages that must stay in order with it, which have the same
        ``Incoming.ordering_key``.
        """
        return self.item.ordering_key is not None and not self.item.retries_may_reorder

    @property
    def retries_in_place(self) -> bool:
        """Return whether the worker keeps this message in memory for its retry if it fails.

        Otherwise the message is given back to the source with ``Source.retry()``.
        """
        return self.is_ordered and not self.item.retries_durably

    @property
    def is_for_batches(self) -> bool:
        """Return whether this message may be passed to a batch consumer together with other
        messages.

        It may not if none of its consumers takes batches, if it may have crashed a worker or needs a
        record of its attempt, or if it is ordered and has several consumers.
        """
        item = self.item
        if not _has_batch_consumer(self.consumers) or item.redelivered or item.crashed:
            return False
        if self.needs_record:
            return False
        # If order matters, all consumers finish a message before any of them gets the next one.
        return not (self.is_ordered and len(self.consumers) > 1)

    @property
    def needs_record(self) -> bool:
        """Return whether the attempt must be recorded in the database first, so that a crash is noticed.

        That is so if the message may have crashed a worker, or if a handler must not run twice. A lease
        is such a record already.
        """
        return self.item.redelivered or bool(self.start_records)

    @property
    def start_records(self) -> dict[Consumer, AttemptRecord]:
        """Return the records that show which handlers have used their only chance.

        They outlast the attempt, because a broker redelivers the message if another consumer needs that,
        or if the connection is lost before the message is dead-lettered.
        """
        if self.item.lease is not None:
            return {}
        return {
            consumer: AttemptRecord(self.message, (consumer,), consumer=consumer.name)
            for consumer in self.consumers
            if consumer.mode is Mode.SEEN and self.attempt_of(consumer).is_only_chance
        }

    @property
    def max_attempts(self) -> int:
        """Return the highest ``max_attempts`` among the consumers that handle this message."""
        return max(retry_policy(consumer, self.message).max_attempts for consumer in self.consumers)

    @property
    def identity(self) -> tuple[str, UUID]:
        """Return a value by which the worker can recognise this message if it is redelivered."""
        return f"{self.item.queue} {self.item.consumer} {tenant_of(self.message)}", self.message.id

    def attempt_of(self, consumer: Consumer, before_commit: BeforeCommit | None = None) -> Attempt:
        """Return the consumer's attempt to process this message."""
        return new_attempt(consumer, self.message, self.item.lease, before_commit)

    def conclude(self, consumer: Consumer, result: Result) -> Disposition:
        """Finish an attempt whose handler never returned, and return its disposition."""
        return own_context().run(self.attempt_of(consumer).execute, result)

    def at_attempt(self, attempt: int) -> Decoded:
        """Return a copy of this object whose message has the given attempt number."""
        return replace(self, message=replace(self.message, attempt=attempt))


@dataclass(slots=True)
class Undecoded:
    """A fetched message that is malformed or is not an event, so that no consumer receives it.

    ``disposition`` says whether to dead-letter it or only acknowledge it.
    """

    item: Incoming
    disposition: Ack | GiveUp
    outline: Decoded | None = None
    """For an oversized event of an ordered queue, the event without its payload."""


type Fetched = Decoded | Undecoded


class Handlers:
    """Runs a worker's consumers, and returns a decision for each message.

    The decision is to acknowledge, retry, postpone or dead-letter the message. The worker carries
    it out.
    """

    def __init__(
        self,
        source: Source,
        consumers: tuple[Consumer, ...],
        wait_for_database: Callable[[str], bool],
    ) -> None:
        """Prepare to run the consumers on messages from ``source``.

        ``wait_for_database(alias)`` must block until that database is reachable again, and return
        False if the worker is stopped first.
        """
        self._source = source
        self._consumers = consumers
        self._by_name = {consumer.name: consumer for consumer in consumers}
        self._wait_for_database = wait_for_database
        # isinstance() is slow for protocols, so it is called once.
        self._leased = source if isinstance(source, Leased) else None
        self._timed = source if isinstance(source, Timed) else None
        self._transactional = source if isinstance(source, Transactional) else None
        self._timeout = outbox_settings().consumers.consumer_timeout.total_seconds()
        self._delivering: tuple[Consumer, Sequence[Decoded]] | None = None
        self._warned_topics: set[str] = set()
        self._slow_consumers: set[str] = set()
        self._queue_names = {name: queue.name for name, queue in source.queues.items()}
        self._only_queue = source.only_queue
        subscriber = source if isinstance(source, Subscriber) else None
        self.activity = Activity(
            source.transport or type(source).__name__, self._subscriptions(), subscriber
        )
        """The counts that the process's heartbeat reports."""
        self.on_error: OnError | None = None
        """A function that is called with each exception that has ended an attempt or a batch."""
        self.turns: Turns | None = None
        """Coordinates the handlers of the process's threads, so that one can run alone.

        It is None if there is only one thread, or if the source does this itself.
        """

    def _subscriptions(self) -> Iterator[tuple[str, str]]:
        """Yield the (queue, consumer) pairs of names that this worker reports in its heartbeats.

        Each queue also gets a pair with an empty consumer, for unhandled messages. If the source
        has no queues, the queue's name is ``Source.only_queue``.
        """
        for queue in self._source.queues.values():
            yield queue.name, ""
            for consumer in queue.readers(self._consumers):
                pairs = product(queue.patterns or ["#"], consumer.patterns)
                if any(overlap(bound, handled) for bound, handled in pairs):
                    yield queue.name, consumer.name
        if not self._source.queues:
            for consumer in self._consumers:
                yield self._only_queue, consumer.name

    def count(
        self,
        item: Incoming,
        consumer: str,
        disposition: Disposition,
        message: Message | None = None,
    ) -> None:
        """Add a message's outcome to the statistics that this process regularly stores for the
        dashboard.

        ``consumer`` is the consumer's name, or empty if no consumer received the message.
        """
        if isinstance(disposition, GiveUp) and disposition.cause == Cause.STOPPED:
            return  # The consumer has not failed.
        queue = self._queue_names.get(item.queue, self._only_queue)
        if message and queue:  # The database transport has no queue, and stores this itself.
            if isinstance(disposition, RetryLater | Postpone):
                self.activity.expect_again(
                    (queue, consumer),
                    attempted(message.id, message.topic, message.attempt),
                    disposition,
                    is_blocking=item.ordering_key is not None and not item.retries_may_reorder,
                )
            else:
                self.activity.finish((queue, consumer), message.id)
        if isinstance(disposition, Ack):
            self.activity.count(queue, consumer)
            count_attempt(queue, consumer, message, has_failed=False)
            return
        if isinstance(disposition, Postpone) and disposition.cause in UNKNOWN_CAUSES:
            return  # Waiting for a worker with newer code is not an attempt, and has its own report.
        message_id = str(message.id) if message else ""
        self.activity.count(queue, consumer, disposition.cause, disposition.reason, message_id)
        if disposition.cause != Cause.HANDLER_POSTPONED:
            count_attempt(queue, consumer, message, has_failed=True)

    def read(self, item: Incoming) -> Fetched:
        """Decode a fetched message, and return a ``Decoded`` with the consumers that handle it,
        which may be none.

        Return an ``Undecoded`` if the message is malformed or ``Source.decode()`` returns None.
        """
        try:
            message = self._source.decode(item)
        except OversizedMessage as error:
            return Undecoded(item, GiveUp(str(error), Cause.TOO_LARGE.value), self._outline(item))
        except MalformedMessage as error:
            return Undecoded(item, GiveUp(str(error), Cause.MALFORMED.value))
        if message is None:
            return Undecoded(item, SKIP)
        if message.attempt != item.failures + 1:
            message = replace(message, attempt=item.failures + 1)
        if item.consumer is not None:
            consumer = self._by_name.get(item.consumer)
            if consumer and consumer.accepts(item.message or message):
                return Decoded(item, message, (consumer,))
            return Decoded(item, message, ())
        matching = _matching(self._consumers, message.topic)
        queue = self._source.queues.get(item.queue)
        if queue:
            matching = queue.readers(matching)
        return Decoded(item, message, matching)

    def _outline(self, item: Incoming) -> Decoded | None:
        if item.ordering_key is None:
            return None
        body = abridged(item.headers, item.body)
        outline = self.read(replace(item, body=body)) if body != item.body else None
        return outline if isinstance(outline, Decoded) else None

    def run_alone(self, received: Decoded) -> list[tuple[Decoded, Disposition]]:
        """Run the consumers on one message, and return a list with its (message, disposition) pair.

        If the previous attempt started but did not finish, for example because its worker crashed,
        the handlers are not called and the disposition reflects that attempt. They are not called
        either if a crash has used up the last attempt.

        The list is empty if the message can no longer be acknowledged, or if the worker is stopped
        while it waits for a database.
        """
        item = received.item
        if item.crashed and item.failures >= received.max_attempts:
            result = _TAKEN_OVER if item.cause == Cause.TIMED_OUT else PROCESS_ENDED
            return [_without_running(received, item.failures, result)]
        if self.turns and self._take_over(received):
            return [_without_running(received, received.message.attempt, _TAKEN_OVER)]
        if not received.needs_record:
            with self._turn(received, alone=False):
                return self._dispose([received])
        record = _record_of(received)
        unfinished = record.unfinished(received.max_attempts)
        if unfinished:
            received, disposition = _without_running(received, *unfinished)
            for consumer in received.consumers:
                self.count(item, consumer.name, disposition, received.message)
            return [(received, disposition)]
        self._source.flush()
        attempt = received.message.attempt
        # A crash in the last attempt dead-letters the message, so no other handler may cause one.
        is_last = any(
            attempt >= retry_policy(consumer, received.message).max_attempts
            for consumer in received.consumers
        )
        alone = is_last and item.redelivered
        with self._turn(received, alone=alone), record.recorded(attempt):
            return self._dispose([received])

    def _take_over(self, received: Decoded) -> bool:
        """Interrupt another thread that has handled the message for longer than ``CONSUMER_TIMEOUT``.

        Return whether there was one.
        """
        names = {consumer.name for consumer in received.consumers}
        overdue = []
        for call in running_calls():
            if call.error is not None or call.is_committed or call.consumer not in names:
                continue
            if call.is_overdue(self._timeout) and _is_in(call, received):
                overdue.append(call)
        for call in overdue:
            call.time_out(TAKEN_OVER)
        return bool(overdue)

    def abandoned(self, call: Call) -> list[tuple[Decoded, Disposition | None]]:
        """Report the failure of a handler that will never return, and return its messages.

        Their disposition is None if they must be redelivered as they would be after a crash. That
        applies to a batch, in which it is unknown which message is to blame.
        """
        self.activity.end()
        if self.turns:
            self.turns.end(call.thread)
        if self._delivering is None or call.error is None:
            return []
        consumer, part = self._delivering
        affected = list(part)
        if len(part) > 1:
            affected = [received for received in part if _is_in(call, received)]
        failed = failure_of(call.error, inbox_alias(consumer))
        if call.is_committed or not affected or failed.failure is Failure.POSTPONED:
            for received in affected:
                _record_of(received).leave(None)
            return []
        if len(affected) > 1:
            return [(received, None) for received in affected]
        [received] = affected
        report_failure(consumer, received.message, call.error, failed)
        disposition = received.conclude(consumer, failed)
        self.count(received.item, consumer.name, disposition, received.message)
        count_running_time(consumer.name, received.message, monotonic() - call.began)
        # A retry in memory would end with the process, and its attempt would not count.
        if received.retries_in_place and isinstance(disposition, RetryLater):
            _record_of(received).leave(received.message.attempt)
            return [(received, None)]
        _record_of(received).leave(None)
        return [(received, disposition)]

    def _turn(self, received: Decoded, *, alone: bool) -> AbstractContextManager[None]:
        if self.turns is None:
            return _NO_TURN
        return self.turns.taking(received.consumers[0].name, alone=alone)

    def run(self, batch: Sequence[Decoded]) -> list[tuple[Decoded, Disposition]]:
        """Run the consumers on the messages, and return (message, disposition) pairs in the same
        order.

        Messages that can no longer be acknowledged are left out. If order matters, so are the
        messages after the first one that must be redelivered.

        If a consumer's database is down and ``Source.waits_for_database()`` is True, wait for it
        and try again. The result is empty if, during that wait, the worker is stopped or the
        transport takes a message back.
        """
        with self._turn(batch[0], alone=False):
            return self._dispose(batch)

    def _dispose(self, batch: Sequence[Decoded]) -> list[tuple[Decoded, Disposition]]:
        """Run the consumers as ``run()`` describes, in a turn that the caller has taken."""
        if self._leased:
            self._leased.start([received.item for received in batch])
        batch = [received for received in batch if not self._source.is_lost(received.item)]
        in_order = any([received.is_ordered for received in batch])  # noqa: C419 - a generator is slower
        while batch:
            began = monotonic()
            if _have_one_consumer(batch):
                consumer = batch[0].consumers[0]
                decided = self._deliver(consumer, batch, in_order)
                down = _unreachable_database(consumer, decided)
            else:
                decided, down = self._deliver_to_each(batch, in_order)
            if self._timed:
                self._timed.record_duration(monotonic() - began, len(batch))
            if not down or not self._source.waits_for_database(down):
                return list(zip(batch, decided, strict=False))
            # No message is acknowledged or retried, because no other message would succeed either.
            is_back = self._wait_for_database(down)
            if not is_back or any(self._source.is_lost(received.item) for received in batch):
                break
        return []

    def _deliver_to_each(
        self, batch: Sequence[Decoded], in_order: bool
    ) -> tuple[list[Disposition], str]:
        """Return the decisions about the first messages, and the alias of a database that is down.

        There are fewer decisions than messages if later messages must wait for a failed one. The
        alias is empty if no consumer failed because of its database.
        """
        dispositions: list[list[Disposition]] = [[] for _ in batch]
        end = len(batch)  # The messages from this position on must wait for a failed one.
        down = ""
        consumers = self._consumers if len(batch) > 1 else batch[0].consumers
        for consumer in consumers:
            positions = [
                position for position in range(end) if consumer in batch[position].consumers
            ]
            if not positions:
                continue
            own = [batch[position] for position in positions]
            decided = self._deliver(consumer, own, in_order)
            for position, disposition in zip(positions, decided, strict=not in_order):
                dispositions[position].append(disposition)
            if len(decided) < len(positions):
                end = positions[len(decided)]
            if not down:
                down = _unreachable_database(consumer, decided)
        return [combined(of_message) for of_message in dispositions[:end]], down

    def _deliver(
        self, consumer: Consumer, batch: Sequence[Decoded], in_order: bool
    ) -> list[Disposition]:
        """Run one consumer on the messages, and return the decision about each message.

        With ``in_order``, stop after the first message that must be redelivered.
        """
        dispositions: list[Disposition] = []
        parts = [batch] if consumer.batch else [[received] for received in batch]
        for part in parts:
            began = monotonic()
            first = part[0]
            queue = self._queue_names.get(first.item.queue, self._only_queue)
            messages = [received.message for received in part]
            self.activity.begin(queue, consumer.name, _age(first.message), messages)
            self._delivering = consumer, part
            ack = self._ack_in_transaction(part)
            if consumer.batch:
                decided = deliver_batch(
                    consumer,
                    messages,
                    in_order=in_order,
                    stop_at_dead=in_order,  # The later events may have to wait for it.
                    leases=[received.item.lease for received in part],
                    before_commit=ack,
                    on_error=self.on_error,
                )
            else:
                attempt = first.attempt_of(consumer, ack)
                attempt.on_error = self.on_error
                attempt.is_of_worker = True
                if start := first.start_records.get(consumer):
                    attempt.claim_only_chance = start.claim
                decided = [own_context().run(attempt.execute)]
                if start and attempt.has_used_only_chance and not isinstance(decided[0], GiveUp):
                    start.leave(None)  # It has succeeded, or has asked to run again.
            self._delivering = None
            self.activity.end()
            dispositions += decided
            for received, disposition in zip(part, decided, strict=False):
                self.count(received.item, consumer.name, disposition, received.message)
            seconds = monotonic() - began
            self._warn_if_slow(consumer, seconds)
            if in_order and isinstance(dispositions[-1], RetryLater | Postpone):
                break
        return dispositions

    def _ack_in_transaction(self, batch: Sequence[Decoded]) -> BeforeCommit | None:
        """Return the function that acknowledges messages just before the commit, if the source can."""
        source = self._transactional
        if source is None:
            return None

        def ack(messages: Sequence[Message], using: str) -> None:
            to_ack = [received for received in batch if len(received.consumers) == 1]
            if len(messages) < len(batch):  # The batch was split, by tenant or after a failure.
                included = set(map(_event_key, messages))
                to_ack = [
                    received for received in to_ack if _event_key(received.message) in included
                ]
            if not to_ack:
                return
            items = [received.item for received in to_ack]
            try:
                is_acked = source.ack_in_transaction(items, using)
            except SourceUnavailable as error:
                raise PostponeMessage(_AFTER_VETO, "the source is unavailable") from error
            if not is_acked:
                raise LeaseLost

        return ack

    def announce(self, received: Decoded, disposition: GiveUp) -> bool:
        """Call each consumer's ``on_dead_letter`` hook, and return whether the message may now be
        dead-lettered.

        If a hook fails because its consumer's database is down, wait for the database if
        ``Source.waits_for_database()`` is True. Return False only if the worker is stopped during
        that wait.
        """
        for consumer in received.consumers:
            call = partial(received.attempt_of(consumer).announce_dead, disposition.reason)
            if not self._call_through_outages(call, inbox_alias(consumer)):
                return False
        for consumer in received.start_records:  # allow_requeue() needs their databases.
            alias = inbox_alias(consumer)
            is_down = self._source.waits_for_database(alias) and not database_answers(alias)
            if is_down and not self._wait_for_database(alias):
                return False
        return True

    def allow_requeue(self, received: Decoded) -> None:
        """Delete the records of only chances, now that the message is a dead letter."""
        if starts := received.start_records:
            with suppress(SourceUnavailable):  # The broker then redelivers the message.
                self._source.flush()
                for record in (*starts.values(), _record_of(received)):
                    record.leave(None)

    def _call_through_outages(self, call: Callable[[], object], alias: str) -> bool:
        """Call the function, and call it again if it raises an error.

        While the database ``alias`` is down, wait between the calls if
        ``Source.waits_for_database()`` is True. Otherwise, give up silently after the second error.
        Return False if the worker is stopped during a wait, and True in all other cases.
        """
        errors = 0
        # One error can come from a broken connection. If it recurs on a new one, waiting will not help.
        while errors < 2:
            with suppress(Exception):
                own_context().run(call)
                break
            if database_answers(alias) or not self._source.waits_for_database(alias):
                errors += 1
            elif not self._wait_for_database(alias):
                return False
        return True

    def _warn_if_slow(self, consumer: Consumer, seconds: float) -> None:
        is_slow = seconds > self._timeout and not consumer.may_run_long
        if is_slow and consumer.name not in self._slow_consumers:
            self._slow_consumers.add(consumer.name)
            logger.error(
                "%s took %.1f s in one call. %s",
                consumer.name,
                seconds,
                self._source.timeout_advice.format(self._timeout),
                extra={"event": "handler_too_long", "consumer": consumer.name},
            )

    def unhandled(self, received: Decoded) -> Disposition:
        """Return the disposition (acknowledge, retry or dead-letter) of a message that no consumer
        of this worker handles.
        """
        item = received.item
        message = received.message
        queue = self._source.queues.get(item.queue)
        # The queue's other consumers may run in another process.
        readers = queue.readers(all_consumers()) if queue else all_consumers()
        if item.consumer is None and not any(reader.handles(message.topic) for reader in readers):
            is_skipped = queue is not None and queue.acknowledges_unwanted
            self._warn_of_unhandled(item.queue, message.topic, is_skipped=is_skipped)
            if is_skipped:
                notify(message_unwanted, queue=item.queue, message=message)
                return SKIP
        return dispose_unknown(message, is_ordered=received.retries_in_place, lease=item.lease)

    def _warn_of_unhandled(self, queue: str, topic: str, *, is_skipped: bool) -> None:
        warning = f"{queue} {topic}"
        # Senders choose the topics, so there may be any number of them.
        if warning in self._warned_topics or len(self._warned_topics) >= MAX_WARNED_TOPICS:
            return
        self._warned_topics.add(warning)
        option = f"{self._source.settings_path}['QUEUES'][{queue!r}]['WITHOUT_CONSUMER']"
        advice = "Such messages become dead letters, because a later version may handle them."
        if is_skipped:
            advice = f"Such messages are acknowledged, as {option} says."
        elif self._source.settings_path:
            advice += f" To drop them instead, set {option} to 'acknowledge'."
        logger.warning(
            "The queue %r delivers the topic %r, which no consumer handles. %s",
            queue,
            topic,
            advice,
            extra={"event": "topic_unwanted", "queue": queue, "topic": topic},
        )


def log_dead_letter(message_id: str, queue: str, reason: str) -> None:
    """Log that a message has been dead-lettered."""
    logger.error(
        "Message %r from the %s is dead-lettered: %s",
        message_id,
        with_kind("queue", queue, quoted=True),
        reason,
        extra={
            "event": "delivery_set_aside",
            "queue": queue,
            "message_id": message_id,
            "reason": reason,
        },
    )


def _age(message: Message) -> float | None:
    """Return the seconds since the message was enqueued, or None if this is not its first attempt."""
    if message.attempt > 1 or message.created_at is None:
        return None
    return time() - message.created_at.timestamp()


def _without_running(
    received: Decoded, attempt: int, result: Result
) -> tuple[Decoded, Disposition]:
    """Finish this attempt of each consumer with ``result``, without calling the handlers."""
    received = received.at_attempt(attempt)
    dispositions = [received.conclude(consumer, result) for consumer in received.consumers]
    return received, combined(dispositions)


def _record_of(received: Decoded) -> AttemptRecord:
    return AttemptRecord(received.message, received.consumers, queue=received.item.queue)


def _is_in(call: Call, received: Decoded) -> bool:
    """Return whether the call is handling this message."""
    key = _event_key(received.message)
    return any(key == _event_key(message) for message in call.messages)


def _have_one_consumer(batch: Sequence[Decoded]) -> bool:
    """Return whether one and the same consumer is the only one that handles each of the messages."""
    consumers = batch[0].consumers
    if len(consumers) != 1:
        return False
    return all([received.consumers == consumers for received in batch])  # noqa: C419 - a generator is slower


def _event_key(message: Message) -> tuple[str | None, UUID, str] | None:
    """Return what tells the events of a batch apart. Two stored events can have the same id."""
    try:
        return tenant_of(message), message.identified().id, message.topic
    except MalformedMessage:
        return None


@lru_cache(maxsize=4096)
def _matching(consumers: tuple[Consumer, ...], topic: str) -> tuple[Consumer, ...]:
    return tuple(consumer for consumer in consumers if consumer.handles(topic))


@lru_cache(maxsize=4096)
def _has_batch_consumer(consumers: tuple[Consumer, ...]) -> bool:
    return any(consumer.batch for consumer in consumers)


def _unreachable_database(consumer: Consumer, dispositions: Sequence[Disposition]) -> str:
    """Return the alias of the consumer's database if the messages failed because it is down.

    Otherwise, return an empty string.
    """
    for disposition in dispositions:
        if isinstance(disposition, Postpone) and disposition.is_outage:
            alias = inbox_alias(consumer)
            return "" if database_answers(alias) else alias
    return ""
