"""Run a consumer for a received message, and decide what the broker should do with the message.

That decision is called the disposition: acknowledge, retry, postpone or dead-letter. The worker
(transports/) reads messages from its source, passes them to ``deliver``, and applies the returned
dispositions. A Celery task (brokers/celery/task.py) must also handle Celery's retries and time limits, so
it calls ``process_once``, ``failure_of`` and ``disposition_of`` itself.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import groupby
from operator import attrgetter
from time import monotonic
from types import MappingProxyType
from typing import Any, Final, TypeAlias
from uuid import UUID

from django.db import Error as DatabaseError

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.commit import effect_transaction
from django_outbox.consumers.failures import NO_CONSUMER, store_failure
from django_outbox.consumers.inbox import (
    InboxTable,
    RefusingUndoneErasure,
    advance_all,
    call,
    failure_of,
    handling,
    inbox_alias,
    inbox_for,
    inbox_name,
    inbox_row,
    process_once,
    processed_unbound,
)
from django_outbox.consumers.lost_connections import count_lost_connection
from django_outbox.consumers.policy import (
    UNKNOWN_CAUSES,
    Ack,
    Disposition,
    Failed,
    Failure,
    GiveUp,
    Processed,
    Result,
    disposition_of,
    wait_for_new_code,
)
from django_outbox.consumers.registry import Consumer, Mode
from django_outbox.consumers.timing import Timing
from django_outbox.context import context
from django_outbox.databases import database_for
from django_outbox.databases.base import INBOX_LOCK_TIMEOUT
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.errors import lost_connection
from django_outbox.encryption.exceptions import is_about_erased
from django_outbox.event_types.reading import read_message
from django_outbox.exceptions import HandlerStopped, MessageInProgress, is_interrupt
from django_outbox.logs import Traceback, class_name, raised_at
from django_outbox.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.messages.policies import RetryPolicy
from django_outbox.models import ProcessedMessage, ProcessedMessageQuerySet
from django_outbox.observers import Consuming, consuming
from django_outbox.signals import consumer_failed, notify
from django_outbox.tenants import (
    in_tenant_of,
    scoped_id,
    tenant_of,
    unscoped,
)

logger = get_logger("django_outbox.consumers")

#: The messages that can wait for a worker with newer code without using attempts, by id, and for
#: how long each has done so. The database transport sets this for the thread that handles them.
waiting_for_new_code: ContextVar[Mapping[UUID, timedelta | None]] = ContextVar(
    "django_outbox_waiting_for_new_code", default=MappingProxyType({})
)


def deliver(consumer: Consumer, message: Message) -> Disposition:
    """Process the message, and return whether to acknowledge, retry, postpone or dead-letter it.

    Exceptions from the handler are not raised, except for ``KeyboardInterrupt``. When this function
    returns, the handler's transaction has been committed or rolled back.
    """
    return dispose(consumer, message, attempt(consumer, message))


def deliver_batch(
    consumer: Consumer,
    messages: Sequence[Message],
    *,
    in_order: bool = False,
    stop_at_dead: bool = False,
) -> list[Disposition]:
    """Process the messages with a batch consumer, and return their dispositions in the same order.

    With ``in_order``, processing stops at the first message that must be redelivered, so the result
    can be shorter than ``messages``. With ``stop_at_dead`` too, processing also stops at the first
    message that must be dead-lettered.
    """
    report = partial(report_failure, consumer)
    results = process_batch(
        consumer, messages, report, in_order=in_order, stop_at_dead=stop_at_dead
    )
    return [
        dispose(consumer, message, result)
        for message, result in zip(messages, results, strict=not in_order)
    ]


def attempt(consumer: Consumer, message: Message) -> Result:
    """Process the message with ``process_once``, and return its ``Processed`` result.

    An exception is logged, sent in the ``consumer_failed`` signal, and returned as a ``Failed``.
    Only ``KeyboardInterrupt`` is raised.
    """
    try:
        return process_once(consumer, message)
    except BaseException as error:
        if is_interrupt(error):
            raise
        failed = failure_of(error, inbox_alias(consumer))
        report_failure(consumer, message, error, failed)
        return failed


def dispose(consumer: Consumer, message: Message, result: Result) -> Disposition:
    """Return whether to acknowledge, retry, postpone or dead-letter a message after an attempt.

    The consumer's retry policy is applied to ``result``. A failure is also stored for the admin,
    and a retry is logged. The caller must apply the decision.
    """
    if isinstance(result, Processed):
        if logger.isEnabledFor(logging.DEBUG):  # This runs for every message.
            logger.debug(
                "%s: %s: %s",
                consumer.name,
                message.id,
                result.name.lower(),
                extra=_extra("delivery_done", consumer, message),
            )
        return Ack(result)
    disposition = _decide(result, message, retry_policy(consumer, message))
    store_failure(consumer.name, message, result, disposition)
    # Dead-lettering is logged by the worker, because another consumer of the same message may
    # still ask for a retry.
    if not isinstance(disposition, Ack | GiveUp):
        logger.info(
            "%s: message %s will be retried in %.1f s: %s",
            consumer.name,
            message.id,
            disposition.delay.total_seconds(),
            disposition.reason,
            extra=_extra("delivery_retried", consumer, message),
        )
    return disposition


def dispose_unknown(message: Message, *, is_ordered: bool) -> Disposition:
    """Return whether to retry or dead-letter a message whose topic no consumer handles.

    The message is retried up to ``OUTBOX["CONSUMERS"]["MAX_ATTEMPTS"]``, because a deployment may
    add a consumer. If its queue is ordered (``is_ordered``), it is dead-lettered at once, because
    it would block later messages. On the database transport, it waits for ``UNROUTABLE_TIMEOUT``
    instead. The failure is stored for the admin.
    """
    reason = f"topic {message.topic!r} is handled by no consumer of this queue"
    failed = Failed(Failure.UNKNOWN_TOPIC, reason)
    disposition: Disposition = GiveUp(reason, Cause.UNHANDLED.value)
    if not is_ordered:
        disposition = _decide(failed, message, outbox_settings().consumers.retry)
    store_failure(NO_CONSUMER, message, failed, disposition)
    if not isinstance(disposition, Ack | GiveUp):
        logger.warning(
            "Message %s (%r) will be retried in %.1f s, because its %s",
            message.id,
            message.topic,
            disposition.delay.total_seconds(),
            reason,
            extra={
                "event": "delivery_retried",
                "message_id": str(message.id),
                "topic": message.topic,
                "attempt": message.attempt,
            },
        )
    return disposition


def _decide(result: Result, message: Message, policy: RetryPolicy) -> Disposition:
    waiting = waiting_for_new_code.get()
    if isinstance(result, Failed) and result.cause in UNKNOWN_CAUSES and message.id in waiting:
        waited, timeout = waiting[message.id] or timedelta(0), outbox_settings().unroutable_timeout
        return wait_for_new_code(result, waited, timeout, policy)
    return disposition_of(result, message.attempt, policy)


def retry_policy(consumer: Consumer, message: Message | None = None) -> RetryPolicy:
    """Return the consumer's maximum attempts and retry delays, by default from the settings.

    Pass the message if there is one, because a Django task can have its own.
    """
    return consumer.options_for(message).applied_to(outbox_settings().consumers.retry)


def report_failure(
    consumer: Consumer, message: Message, error: BaseException, failed: Failed
) -> None:
    """Log the handler's exception, and send the ``consumer_failed`` signal."""
    is_unexpected = failed.failure is Failure.RAISED
    logger.warning(
        "%s: %s (%r), attempt %d: %s\n%s" if is_unexpected else "%s: %s (%r), attempt %d: %s%s",
        consumer.name,
        message.id,
        message.topic,
        message.attempt,
        failed.full_reason,
        Traceback(error) if is_unexpected else "",
        extra=_extra(
            "consumer_failed",
            consumer,
            message,
            error=class_name(error),
            raised_at=raised_at(error),
        ),
    )
    notify(consumer_failed, consumer=consumer, message=message, error=error, failed=failed)


def _extra(event: str, consumer: Consumer, message: Message, **more: str) -> dict[str, Any]:
    return {
        "event": event,
        "consumer": consumer.name,
        "message_id": str(message.id),
        "topic": message.topic,
        "attempt": message.attempt,
        **more,
    }


# Poison messages. A message that crashes its worker must run out of attempts like any other failing
# message.
#
# The broker's redelivery count is not enough, because restarts, crashes caused by other messages
# and lost connections increase it too. So each attempt on a redelivered message is recorded as a
# row in the inbox table. The row is committed before the handler is called, and deleted when the
# attempt has a result. If such a row already exists, either that attempt crashed its process, or it
# is still running in a worker that lost its broker connection.

#: How long to postpone a message that another worker may still be processing.
_ASK_AGAIN: Final = timedelta(seconds=5)
#: The result of an attempt that killed its worker.
PROCESS_ENDED: Final = Failed(
    Failure.RAISED, "its worker's process ended", specific_cause=Cause.CRASHED
)


@dataclass(frozen=True, slots=True)
class AttemptRecord:
    """A database row that marks an attempt as started, so that a crash can be detected later.

    Database errors are ignored here, because the attempt itself will report the outage.
    """

    message: Message = field(repr=False)
    consumers: Sequence[Consumer]
    name: str
    """The name of the queue or task on which the attempt was made.

    It is stored in the ``consumer`` column of the inbox row that records the attempt.
    """
    is_kept: bool = False
    """Whether the record of a crashed attempt is kept until the next attempt or until pruning.

    Workers that cannot flush their acknowledgements need this. Otherwise, a message whose
    acknowledgement was lost would repeat the same attempt.
    """

    def unfinished(self, max_attempts: int) -> tuple[int, Result] | None:
        """Look for an earlier attempt that started but did not finish.

        Return None if there is none, in which case the message can be handled. Otherwise return
        that attempt's number, and a result to use instead of calling the handlers: ``DUPLICATE`` if
        all consumers have processed the message, a postponement if another worker may still be
        processing it, or else the failure ``PROCESS_ENDED``, which means that the worker died.

        ``max_attempts`` is the number of the last allowed attempt. If that attempt is unfinished, a
        consumer with ``mode="seen"``, which holds no lock, is assumed to be running until
        ``CONSUMER_TIMEOUT`` has passed.
        """
        with self._in_tenant() as is_active:
            return self._unfinished(max_attempts) if is_active else None

    def _unfinished(self, max_attempts: int) -> tuple[int, Result] | None:
        attempt = self._recorded_attempt()
        if not attempt or (self.is_kept and attempt < self.message.attempt):
            return None
        # Check the locks first. If another worker commits between the two checks, the second one
        # sees it.
        at_work = any(self._is_locked(each) for each in self.consumers)
        missing = [each for each in self.consumers if not self._is_processed(each)]
        if missing and (at_work or (attempt >= max_attempts and self._may_be_at_work(missing))):
            reason = "another worker may still be processing the message"
            return attempt, Failed(Failure.POSTPONED, reason, _ASK_AGAIN)
        if not missing:
            self._delete()
            return attempt, Processed.DUPLICATE
        if not self.is_kept:
            self._delete()
        return attempt, PROCESS_ENDED

    @contextmanager
    def recorded(self, attempt: int) -> Iterator[None]:
        """Record the attempt while the block runs. If the process crashes, the record remains."""
        with (
            self._in_tenant() as is_active,
            self._recorded(attempt) if is_active else nullcontext(),
        ):
            yield

    def leave(self, attempt: int | None) -> None:
        """Leave a record of this unfinished attempt for the next worker, or with None, leave none."""
        with self._in_tenant() as is_active:
            if is_active:
                self._delete() if attempt is None else self._add(attempt)

    @contextmanager
    def _in_tenant(self) -> Iterator[bool]:
        """Activate the message's tenant inside the block, and yield whether that succeeded.

        An error is ignored here, because it occurs again and is reported when the message is
        processed.
        """
        with ExitStack() as stack:
            is_active = False
            with suppress(Exception):
                stack.enter_context(in_tenant_of(self.message))
                is_active = True
            yield is_active

    def _add(self, attempt: int) -> None:
        row = {
            "message_id": self._record_id,
            "topic": self.message.topic[:255],
            "sequence": attempt,
        }
        with suppress(DatabaseError, MessageInProgress):
            InboxTable(self._alias).add(self.name[:100], row)
            if self.is_kept:
                earlier = self._rows.filter(sequence__lt=attempt)
                earlier.update(sequence=attempt, processed_at=DatabaseNow())

    @contextmanager
    def _recorded(self, attempt: int) -> Iterator[None]:
        self._add(attempt)
        try:
            yield
        except Exception:
            self._delete()
            raise
        self._delete()

    def _recorded_attempt(self) -> int:
        with suppress(DatabaseError):
            return self._rows.values_list("sequence", flat=True).first() or 0
        return 0

    def _is_locked(self, consumer: Consumer) -> bool:
        """Return whether another open transaction has inserted the consumer's inbox row."""
        database = database_for(inbox_alias(consumer))
        row = {"message_id": self._message_id}
        try:
            with database.rolled_back():
                database.insert_new(inbox_name(consumer), [row])
        except (DatabaseError, MessageInProgress):
            # Also assume a lock if the database is down or the SQLite file is locked.
            return True
        return False

    def _is_processed(self, consumer: Consumer) -> bool:
        try:
            processed = inbox_for(inbox_alias(consumer), consumer.mode)
            return processed.contains(inbox_name(consumer), self.message)
        except Exception:  # Each cache backend raises its own errors when it is down.
            return False

    def _may_be_at_work(self, consumers: Sequence[Consumer]) -> bool:
        """Return whether another worker may still be running the handler of a ``mode="seen"``
        consumer.

        Such a consumer holds no lock, so it counts as running until the consumer timeout has
        passed.
        """
        if all(each.mode is not Mode.SEEN for each in consumers):
            return False
        timeout = outbox_settings().consumers.consumer_timeout
        return not self._rows.older_than(timeout).exists()

    def _delete(self) -> None:
        with suppress(DatabaseError):
            self._rows.delete()

    @property
    def _message_id(self) -> UUID:
        return self.message.identified().id

    @property
    def _record_id(self) -> UUID:
        return scoped_id(self._message_id, tenant_of(self.message))

    @property
    def _alias(self) -> str:
        return inbox_alias(self.consumers[0])

    @property
    def _rows(self) -> ProcessedMessageQuerySet:
        rows = ProcessedMessage.objects.using(self._alias)
        return rows.filter(consumer=self.name[:100], message_id=self._record_id)


# Batches: many messages are processed in one transaction.
#
# The handler receives a list, and all inbox rows are inserted with one statement. If the handler
# raises, the transaction is rolled back and each half of the batch is tried separately, until the
# failing message is found. The other messages are processed, and an attempt is counted only for the
# failing one.

#: The lock timeout, in seconds, for the parts of a batch that has already timed out on a lock.
_SHORT_LOCK_TIMEOUT = 0.1

#: A callback that receives each failing message, its exception and the classified failure.
OnFailure: TypeAlias = Callable[[Message, BaseException, Failed], object]


def process_batch(
    declared: Consumer,
    messages: Sequence[Message],
    on_failure: OnFailure,
    *,
    in_order: bool = False,
    stop_at_dead: bool = False,
) -> list[Result]:
    """Process the messages with a batch consumer, and return their results in the same order.

    The handler receives the messages that are neither duplicates nor stale, in their original order
    and at most ``declared.batch`` at a time. One call never contains messages of two tenants.

    If the handler raises, the batch is split until the failing message is found. That message is
    passed to ``on_failure``, and its result is a ``Failed``. If the database is down, the
    unprocessed messages get a ``Failed`` for which no attempt is counted.

    With ``in_order``, processing stops at the first message that must be redelivered, so there can
    be fewer results than messages. With ``stop_at_dead`` too, processing also stops at the first
    message that must be dead-lettered.
    """
    results: dict[int, Result] = {}
    for group in _by_tenant(messages, in_order=in_order):
        with ExitStack() as stack:
            problem = None
            try:
                stack.enter_context(in_tenant_of(group[0][1]))
            except Exception as error:
                problem = error
            batch = _Batch(declared, on_failure, in_order=in_order, stop_at_dead=stop_at_dead)
            if problem is None:
                _read_and_process(batch, group, in_order=in_order)
            else:
                batch.fail_all(group, problem)
        results |= batch.results
        if batch.is_over or (in_order and batch.has_outage):
            break
    return [results[position] for position in sorted(results)]


#: A list of messages, each with its position in the received batch.
_Group: TypeAlias = list[tuple[int, Message]]


def _by_tenant(messages: Sequence[Message], *, in_order: bool) -> list[_Group]:
    """Split the messages by tenant. With ``in_order``, only consecutive messages are grouped."""
    if in_order:
        runs = groupby(enumerate(messages), key=lambda each: tenant_of(each[1]))
        return [list(run) for _, run in runs]
    groups: dict[str | None, _Group] = {}
    for position, message in enumerate(messages):
        groups.setdefault(tenant_of(message), []).append((position, message))
    return list(groups.values())


def _read_and_process(batch: _Batch, group: _Group, *, in_order: bool) -> None:
    readable: list[_BatchItem] = []
    for position, message in group:
        try:
            readable.append(_BatchItem(position, message, batch.declared))
        except BaseException as error:
            if is_interrupt(error):
                raise
            if in_order:
                batch.process_all(readable)
                readable = []
            if batch.is_over:
                break
            batch.fail(position, message, error)
    batch.process_all(readable)


class _BatchItem:
    """One message of a batch, with its position in the batch and its inbox row."""

    __slots__ = ("message", "position", "row")

    def __init__(self, position: int, message: Message, declared: Consumer) -> None:
        self.position = position
        self.message = read_message(unscoped(message.identified()), open_sealed=declared.open)
        self.row = inbox_row(self.message)


class _Batch:
    """The state of a batch that is being processed, including the result of each message so far."""

    def __init__(
        self, declared: Consumer, on_failure: OnFailure, *, in_order: bool, stop_at_dead: bool
    ) -> None:
        self.is_over = False
        """Whether processing has stopped, because later messages must wait for a failed one."""
        self._in_order, self._stop_at_dead = in_order, stop_at_dead
        self.declared = declared
        self.alias = inbox_alias(declared)
        self.database = database_for(self.alias)
        self._inbox_name = inbox_name(declared)
        self.results: dict[int, Result] = {}
        self._on_failure = on_failure
        self._outage: Failed | None = None
        self._lock_timeout = INBOX_LOCK_TIMEOUT

    def fail(self, position: int, message: Message, error: BaseException) -> None:
        """Store the failure as the result at ``position`` in the batch, and call ``on_failure``.

        If the batch is processed in order, also decide whether this failure ends it.
        """
        self.results[position] = failed = failure_of(error, self.alias)
        self._on_failure(message, error, failed)
        if self._in_order:
            disposition = _decide(failed, message, retry_policy(self.declared))
            self.is_over = self._stop_at_dead or not isinstance(disposition, GiveUp)

    def fail_all(self, group: _Group, error: Exception) -> None:
        """Record the same error for each message.

        If order matters, stop after the first message that must be redelivered.
        """
        for position, message in group:
            if not self.is_over:
                self.fail(position, message, error)

    @property
    def has_outage(self) -> bool:
        """Whether messages were left unprocessed because a database or a key provider is down."""
        return self._outage is not None

    def process_all(self, received: Sequence[_BatchItem]) -> None:
        """Process the messages in groups no larger than the consumer's batch size."""
        size = self.declared.batch or 1
        for start in range(0, len(received), size):
            self.process(received[start : start + size])

    def process(self, received: Sequence[_BatchItem]) -> None:
        """Process the messages in one transaction, and add their results to ``results``.

        If that fails, process each half separately, until the failing message is found. If a
        database or a key provider is down, all the messages get that failure as their result
        instead.
        """
        if self.is_over:
            return
        if self._outage:
            self.results |= {each.position: self._outage for each in received}
            return
        work = Consuming(self.declared.name, [each.message for each in received])
        try:
            with consuming(work), Timing(work):
                self.database.notice_lost_client()
                results = self._commit(received)
                work.processed = [results[each.position] for each in received]
            self.results |= results
        except BaseException as error:
            if is_interrupt(error):
                raise
            failed = failure_of(error, self.alias)
            if failed.failure is Failure.UNAVAILABLE:
                self._outage = failed
                self.process(received)
            elif len(received) == 1:
                self.fail(received[0].position, received[0].message, error)
            elif isinstance(error, HandlerStopped) and any(
                each.message.id in error.message_ids for each in received
            ):
                self._process_around(received, error)
            else:
                if isinstance(error, MessageInProgress):
                    self._lock_timeout = _SHORT_LOCK_TIMEOUT
                middle = len(received) // 2
                self.process(received[:middle])
                self.process(received[middle:])

    def _process_around(self, received: Sequence[_BatchItem], error: HandlerStopped) -> None:
        """Fail the messages that an operator has stopped, and process the others again."""
        for is_stopped, run in groupby(received, lambda it: it.message.id in error.message_ids):
            if is_stopped:
                self.fail_all([(each.position, each.message) for each in run], error)
            else:
                self.process(list(run))

    def _commit(self, received: Sequence[_BatchItem]) -> dict[int, Processed]:
        run = partial(self._in_one_transaction, received)
        try:
            with RefusingUndoneErasure():
                return self.database.retrying(run)
        except Exception as error:
            # A larger batch is split first, to find the message about the erased person.
            if len(received) > 1 or not is_about_erased(error):
                raise
        return self.database.retrying(partial(run, is_erased=True))

    def _in_one_transaction(
        self, received: Sequence[_BatchItem], *, is_erased: bool = False
    ) -> dict[int, Processed]:
        handled: list[Message] = []
        began = monotonic()
        messages = [each.message for each in received]
        try:
            with effect_transaction(self.database, self.declared, messages):
                new = self._insert(received)
                fresh = self._advance(new)
                if fresh and not is_erased:
                    effect = self.database.begin_effect()
                    self._handle([each.message for each in fresh])
                    handled = [each.message for each in fresh]
                    self.database.refuse_undone(effect)
        except Exception as error:
            # call() has not counted this lost connection, because it was only detected at the
            # commit or the handler caught the error.
            if handled and lost_connection(error):
                seconds = monotonic() - began
                count_lost_connection(self.declared.name, self.alias, handled, error, seconds)
            raise
        return {
            **{each.position: Processed.DUPLICATE for each in received},
            **{each.position: Processed.STALE for each in new},
            **{
                each.position: Processed.ERASED if is_erased else Processed.HANDLED
                for each in fresh
            },
        }

    def _insert(self, received: Sequence[_BatchItem]) -> list[_BatchItem]:
        """Insert the inbox rows, and return the messages that are not duplicates."""
        # Use the ids as integers, which are faster to hash and compare than UUID objects.
        first = {each.message.id.int: each for each in reversed(received)}
        messages = [each.message for each in first.values()]
        for known in processed_unbound(self.alias, self._inbox_name, messages):
            del first[known.int]
        # Always insert in sorted order, so that two batches with common messages cannot deadlock.
        rows = [first[number].row for number in sorted(first)]
        inserted = self.database.insert_new(self._inbox_name, rows, self._lock_timeout)
        return sorted((first[each.int] for each in inserted), key=attrgetter("position"))

    def _advance(self, new: list[_BatchItem]) -> list[_BatchItem]:
        """Return the messages to handle, leaving out stale ones if the consumer has ``drop_stale``.

        A message is stale if its sequence is not higher than the highest that the consumer has seen
        for its aggregate. With ``drop_stale``, the new highest sequences are also stored.
        """
        if not self.declared.drop_stale or not new:
            return new
        messages = [each.message for each in new]
        with self.database.lock_timeout(self._lock_timeout):
            passed = advance_all(self.alias, self._inbox_name, messages)
        return [each for each, is_fresh in zip(new, passed, strict=True) if is_fresh]

    def _handle(self, messages: list[Message]) -> None:
        name = self.declared.name
        # A batch has no single causation id. The handler can choose one with handling().
        around = handling(name, messages[0]) if len(messages) == 1 else context(consumer=name)
        with around:
            call(self.declared, [message.unread() for message in messages], messages)
