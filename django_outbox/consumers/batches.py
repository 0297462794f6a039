"""Process many messages in one transaction, for a consumer with ``batch``.

The handler receives a list, and all inbox rows are inserted with one statement. If the handler
raises, the transaction is rolled back and each half of the batch is tried separately, until the
failing message is found. The other messages are processed, and an attempt is counted only for the
failing one. The exception is a handler that has committed early, which is not called again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby

from django_outbox.consumers.attempt import (
    HeldLease,
    OnError,
    Timing,
    decide,
    new_attempt,
    report_failure,
    retry_policy,
)
from django_outbox.consumers.commit import BeforeCommit
from django_outbox.consumers.effect import Effect, apply_once
from django_outbox.consumers.inbox import failure_of, inbox_alias, refuse_unrecordable
from django_outbox.consumers.outages import IN_A_ROW, is_answer, pause_by_age, waiting
from django_outbox.consumers.policy import Disposition, Failed, Failure, GiveUp, Processed, Result
from django_outbox.consumers.registry import Consumer
from django_outbox.consumers.sessions import end_spoiled_sessions
from django_outbox.databases.transactions import INBOX_LOCK_TIMEOUT
from django_outbox.event_types.reading import read_message
from django_outbox.exceptions import (
    HandlerStopped,
    MessageInProgress,
    PartlyCommitted,
    is_interrupt,
)
from django_outbox.foundation.logs import class_name
from django_outbox.messages import Message
from django_outbox.observers import Consuming, consuming
from django_outbox.runtime.isolation import own_context
from django_outbox.runtime.limits import process
from django_outbox.tenants import in_tenant_of, tenant_of, unscoped

#: The lock timeout, in seconds, for the parts of a batch that has already timed out on a lock.
_SHORT_LOCK_TIMEOUT = 0.1

#: A callback that receives each failing message, its exception and the classified failure.
type OnFailure = Callable[[Message, BaseException, Failed], object]


def deliver_batch(
    consumer: Consumer,
    messages: Sequence[Message],
    *,
    in_order: bool = False,
    stop_at_dead: bool = False,
    leases: Sequence[HeldLease | None] = (),
    before_commit: BeforeCommit | None = None,
    on_error: OnError | None = None,
) -> list[Disposition]:
    """Process the messages with a batch consumer, and return their dispositions in the same order.

    With ``in_order``, processing stops at the first message that must be redelivered, so the result
    can be shorter than ``messages``. With ``stop_at_dead`` too, processing also stops at the first
    message that must be dead-lettered. The other arguments are as for an ``Attempt``.
    """
    report = partial(report_failure, consumer)
    results = process_batch(
        consumer,
        messages,
        report,
        in_order=in_order,
        stop_at_dead=stop_at_dead,
        before_commit=before_commit,
        on_error=on_error,
        refuses_clashes=True,
    )
    dispositions = []
    for position, result in enumerate(results):
        lease = leases[position] if leases else None
        attempt = new_attempt(consumer, messages[position], lease)
        dispositions.append(attempt.execute(result))
    return dispositions


def process_batch(
    consumer: Consumer,
    messages: Sequence[Message],
    on_failure: OnFailure,
    *,
    in_order: bool = False,
    stop_at_dead: bool = False,
    before_commit: BeforeCommit | None = None,
    on_error: OnError | None = None,
    refuses_clashes: bool = False,
) -> list[Result]:
    """Process the messages with a batch consumer, and return their results in the same order.

    The handler receives the messages that are neither duplicates nor stale, in their original order
    and at most ``consumer.batch`` at a time. One call never contains messages of two tenants.

    If the handler raises, the batch is split until the failing message is found. That message is
    passed to ``on_failure``, and its result is a ``Failed``. If the database is down, the
    unprocessed messages get a ``Failed`` for which no attempt is counted.

    With ``in_order``, processing stops at the first message that must be redelivered, so there can
    be fewer results than messages. With ``stop_at_dead`` too, processing also stops at the first
    message that must be dead-lettered.
    """
    results: dict[int, Result] = {}
    hold: Failed | None = None  # A postponement of the whole consumer applies to all tenants.
    for group in _by_tenant(messages, in_order=in_order):
        batch = _Batch(
            consumer,
            on_failure,
            in_order,
            stop_at_dead,
            INBOX_LOCK_TIMEOUT,
            before_commit,
            on_error,
            refuses_clashes,
        )
        batch.outage = hold
        batch.process_in_tenant(group)
        if batch.outage and batch.outage.holds_consumer:
            hold = batch.outage
        results |= batch.results
        if batch.is_over or (in_order and batch.outage):
            break
    return [results[position] for position in sorted(results)]


#: A list of messages, each with its position in the received batch.
type _Group = list[tuple[int, Message]]


def _by_tenant(messages: Sequence[Message], *, in_order: bool) -> list[_Group]:
    """Split the messages by tenant. With ``in_order``, only consecutive messages are grouped."""
    if in_order:
        runs = groupby(enumerate(messages), key=lambda pair: tenant_of(pair[1]))
        return [list(run) for _, run in runs]
    groups: dict[str | None, _Group] = {}
    for position, message in enumerate(messages):
        groups.setdefault(tenant_of(message), []).append((position, message))
    return list(groups.values())


@dataclass
class _Batch:
    """The state of one tenant's part of a batch, including the result of each message so far."""

    consumer: Consumer
    on_failure: OnFailure
    in_order: bool
    stop_at_dead: bool
    lock_timeout: float
    before_commit: BeforeCommit | None
    on_error: OnError | None
    refuses_clashes: bool
    results: dict[int, Result] = field(default_factory=dict)
    is_over: bool = False
    """Whether processing has stopped, because later messages must wait for a failed one."""
    outage: Failed | None = None
    """The result of all remaining messages, once a database, a key provider or a service is down."""
    in_a_row: int = 0
    """How many single messages have raised an exception of ``outage_on`` since the last answer."""

    def process_in_tenant(self, group: _Group) -> None:
        """Activate the messages' tenant, validate and decrypt them, and process those that are valid."""
        with ExitStack() as stack:
            _, first = group[0]
            try:
                stack.enter_context(in_tenant_of(first))
            except Exception as error:
                self._fail(group, error)
                return
            readable: _Group = []
            for position, message in group:
                try:
                    read = read_message(
                        unscoped(message.identified()), may_decrypt=self.consumer.open
                    )
                    refuse_unrecordable(read)
                    readable.append((position, read))
                except BaseException as error:
                    self._catch(error)
                    if self.in_order:
                        self._process_all(readable)
                        readable = []
                    if self.is_over:
                        break
                    self._fail([(position, message)], error)
            self._process_all(readable)

    def _catch(self, error: BaseException) -> None:
        if is_interrupt(error):
            raise error
        if self.on_error:
            self.on_error(error)

    def _fail(self, group: _Group, error: BaseException) -> None:
        """Store the error as the result of each message, and call ``on_failure``.

        If order matters, stop after the first message that must be redelivered.
        """
        for position, message in group:
            if self.is_over:
                return
            failed = failure_of(error, inbox_alias(self.consumer))
            self.results[position] = failed
            self.on_failure(message, error, failed)
            options = self.consumer.options_for(message)
            is_outage = options.means_outage(failed.exception, failed.refused_because)
            if is_outage:
                self.in_a_row += 1
            elif is_answer(failed):
                self.in_a_row = 0
            if self.in_order:
                disposition = decide(failed, message.attempt, retry_policy(self.consumer))
                self.is_over = self.stop_at_dead or is_outage or not isinstance(disposition, GiveUp)
            elif is_outage and self.in_a_row >= IN_A_ROW:
                self.outage = waiting(class_name(error), pause_by_age(message))

    def _fail_together(self, group: _Group, error: PartlyCommitted, failed: Failed) -> None:
        """Dead-letter all messages that the handler has got, because another call would repeat changes."""
        for position, message in group:
            if message.id in error.message_ids:
                self.results[position] = failed
                self.on_failure(message, error, failed)
            else:  # It was a duplicate or stale, and the inbox has it now.
                self.results[position] = Processed.DUPLICATE
        self.is_over = self.in_order and self.stop_at_dead

    def _process_all(self, group: _Group) -> None:
        size = self.consumer.batch or 1
        for start in range(0, len(group), size):
            self._process(group[start : start + size])

    def _process(self, group: _Group) -> None:
        """Process the messages in one transaction, and add their results to ``results``.

        If that fails, process each half separately, until the failing message is found.
        """
        if self.is_over:
            return
        positions, messages = zip(*group, strict=True)
        if self.outage:
            self.results |= dict.fromkeys(positions, self.outage)
            return
        end_spoiled_sessions()  # What the whole batch has left behind must not fail its parts.
        context = own_context()
        try:
            outcomes = context.run(self._apply, messages)
            self.results |= zip(positions, outcomes, strict=True)
            self.in_a_row = 0
        except BaseException as error:
            self._catch(error)
            failed = failure_of(error, inbox_alias(self.consumer))
            stopped = error.message_ids if isinstance(error, HandlerStopped) else frozenset()
            concerns_all = failed.failure is Failure.UNAVAILABLE or failed.holds_consumer
            if concerns_all or process.is_shutdown(error):
                self.outage = failed
                self._process(group)
            elif len(group) == 1:
                context.run(self._fail, group, error)
            elif isinstance(error, PartlyCommitted):
                self._fail_together(group, error, failed)
            elif any(message.id in stopped for message in messages):
                # Fail the messages that an operator has stopped, and process the others again.
                for is_stopped, run in groupby(group, lambda pair: pair[1].id in stopped):
                    if is_stopped:
                        self._fail(list(run), error)
                    else:
                        self._process(list(run))
            else:
                if isinstance(error, MessageInProgress):
                    self.lock_timeout = _SHORT_LOCK_TIMEOUT
                middle = len(group) // 2
                self._process(group[:middle])
                self._process(group[middle:])

    def _apply(self, messages: Sequence[Message]) -> list[Processed]:
        work = Consuming(self.consumer.name, list(messages))
        with consuming(work), Timing(work):
            outcomes = apply_once(
                self.consumer,
                messages,
                Effect(is_read=True),
                self.lock_timeout,
                before_commit=self.before_commit,
                refuses_clashes=self.refuses_clashes,
            )
            work.processed = list(outcomes)
        return outcomes
