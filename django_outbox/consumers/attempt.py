"""Make one attempt to process a message, and decide what the broker should do with the message.

``Attempt.execute`` lists the steps. It ends with a disposition: acknowledge, retry, postpone or
dead-letter, which the worker (transports/) applies. The handler's transaction is in effect.py. Django
tasks (django_tasks/running.py) and Celery tasks (brokers/celery/attempt.py) have subclasses.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import Any, Protocol, cast

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.commit import BeforeCommit
from django_outbox.consumers.crashes import PROCESS_ENDED
from django_outbox.consumers.effect import Effect, apply_once, apply_unless_seen
from django_outbox.consumers.failures import NO_CONSUMER, report_of, store_failure
from django_outbox.consumers.history.recorder import count_running_time
from django_outbox.consumers.inbox import failure_of, inbox_alias, refuse_unrecordable
from django_outbox.consumers.outages import (
    LocalOutage,
    Requests,
    current_requests,
    is_answer,
    local_outages,
    waiting,
)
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
from django_outbox.consumers.registry import Consumer, Handler, Mode, consumer_named, is_registered
from django_outbox.consumers.sessions import end_spoiled_sessions, note_failure
from django_outbox.databases import set_to
from django_outbox.databases.errors import is_write_conflict
from django_outbox.exceptions import (
    CallInProgress,
    MessageInProgress,
    PostponeMessage,
    UnknownTask,
    is_interrupt,
)
from django_outbox.foundation.logs import Traceback, class_name, raised_at
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.messages.policies import RetryPolicy
from django_outbox.observers import Consuming, consuming
from django_outbox.runtime.isolation import handlers_part, own_context, run_for_caller
from django_outbox.runtime.limits import ProcessReplaced, process
from django_outbox.signals import consumer_failed, notify
from django_outbox.tenants import in_tenant_of, unscoped

logger = get_logger("django_outbox.consumers")

#: A function that is called with each exception that has ended an attempt or a batch.
type OnError = Callable[[BaseException], object]


class HeldLease(Protocol):
    """A worker's claim on a message, which another worker can take over."""

    @property
    def unknown_for(self) -> timedelta:
        """How long the message has waited for a worker that knows its topic, task or schema version."""

    def holding(self) -> AbstractContextManager[object]:
        """Return a transaction during which nobody can take the lease over.

        :raises LeaseLost: Another worker has already taken the lease over.
        """

    def note_outage(self, topic: str, error: str, requests: Requests) -> timedelta | None:
        """Store that the handler has raised an exception of ``outage_on``, whose class is ``error``.

        Return for how long to postpone the message, or None if its attempt counts.
        """

    def note_answer(self, topic: str, requests: Requests, *, is_success: bool) -> None:
        """Note that a handler with ``outage_on`` has succeeded, or has failed for another reason."""

    def hold_consumer(self, message: Message, delay: timedelta) -> None:
        """Postpone all messages of this message's consumer or task, in all workers."""

    def forbid_repeat(self) -> None:
        """Make the attempt count even if the message is given back without a result."""


class LeaseLost(PostponeMessage):
    """Another worker has taken the message over, so this attempt must store nothing."""

    def __init__(self) -> None:
        super().__init__(timedelta(seconds=1), "another worker took over the message")


#: The postponements that this package raises in a handler, which has not asked for them.
_NOT_ASKED_FOR = (LeaseLost, MessageInProgress, CallInProgress, ProcessReplaced)
_REQUEUE_UNKNOWN = (
    "A function of once_outside() has raised, so the outcome of its request is unknown. If it has no"
    " look_up, check that it has sent nothing, and requeue with manage.py outbox_calls --no-effect --requeue"
)


class Attempt:
    """One attempt of one consumer to process one message. Create it with ``new_attempt()``."""

    on_error: OnError | None = None
    is_of_worker = False
    """Whether a worker makes the attempt, and can therefore keep a dead letter."""
    claim_only_chance: Callable[[], object] | None = None
    """Stores the start of an only chance that no lease records, and raises if it is not the first."""
    has_used_only_chance = False
    """Whether the handler has started, and must not start again unless it asks for that."""
    _outage_result: Failed | None = None
    _is_interrupted = False
    """Whether this package has postponed the message, which shows nothing about the handler's service."""
    _failures_before = 0
    """How often the consumer's service had failed in this process when the attempt was created."""

    def __init__(
        self,
        consumer: Consumer,
        message: Message,
        lease: HeldLease | None = None,
        before_commit: BeforeCommit | None = None,
    ) -> None:
        """Prepare the attempt.

        ``lease`` is None unless the message comes from the database transport.
        ``before_commit`` acknowledges the message in the handler's transaction.
        """
        self.consumer = consumer
        self.message = message
        self.lease = lease
        self.before_commit = before_commit
        self._requests = Requests(message)
        if local_outages:
            outage = local_outages.get(self._service)
            if outage:
                self._failures_before = outage.failures

    @property
    def _service(self) -> tuple[str, str]:
        """The key of the consumer's service in ``local_outages``."""
        return self.consumer.name, self.consumer.outage_topic(self.message)

    @property
    def has_reaction(self) -> bool:
        """Whether ``on_give_up`` must run if the message becomes a dead letter."""
        return self.consumer.on_give_up is not None

    @property
    def has_transaction(self) -> bool:
        """Whether a crash rolls back what the handler has done."""
        return self.consumer.mode is not Mode.SEEN

    @property
    def is_only_chance(self) -> bool:
        """Whether the handler must not run again, whatever ends it: a crash, an outage or a shutdown."""
        has_one_attempt = retry_policy(self.consumer, self.message).max_attempts == 1
        return has_one_attempt and not self.has_transaction

    @property
    def number(self) -> int:
        """The number of this attempt, starting at 1."""
        return self.message.attempt

    def execute(self, result: Result | None = None) -> Disposition:
        """Take the steps of the attempt, and return the disposition that the caller must apply.

        Call this method in ``own_context()``. If the ``result`` is already known, as after a crash
        or for a message of a batch, the handler is not called. Of the handler's exceptions, only
        ``KeyboardInterrupt`` is raised.
        """
        if result is None:
            try:
                result = self.process()
            except BaseException as error:
                result = self.catch(error)
        if self.lease and isinstance(result, Failed) and result.holds_consumer and result.delay:
            self.lease.hold_consumer(self.message, result.delay)
        result = self.apply_outage_on(result)
        self.note_answer(result)
        disposition = self.decide(result)
        self.record(result, disposition)
        self.call_hooks(disposition)
        end_spoiled_sessions()
        return disposition

    def process(self, *, is_direct: bool = False) -> Processed:
        """Process the message in its tenant and its trace, as ``process_once()`` describes."""
        message = unscoped(self.message.identified())
        work = Consuming(self.consumer.name, (message,), is_direct=is_direct)
        with (
            set_to(current_requests, self._requests),
            consuming(work),
            Timing(work),
            handlers_part(),
            in_tenant_of(message),
        ):
            refuse_unrecordable(message)
            processed = self.apply(message)
            work.processed = (processed,)
        return processed

    def process_directly(self) -> Processed:
        """Process the message for a caller other than a worker, and share the caller's context variables."""
        return run_for_caller(own_context(), partial(self.process, is_direct=True))

    def apply(self, message: Message) -> Processed:
        """Call the handler, unless the inbox has the message."""
        __traceback_hide__ = True
        consumer = self.consumer
        if consumer.mode is Mode.SEEN and self.is_only_chance:
            consumer = consumer.with_handler(partial(self.use_only_chance, consumer.handler))
        if consumer.keeps_inbox:
            returned = consumer.handler(message)
            return returned if isinstance(returned, Processed) else Processed.HANDLED
        refuses_clashes = self.is_of_worker or self.lease is not None
        if consumer.mode is Mode.SEEN:
            return apply_unless_seen(consumer, message, refuses_clashes=refuses_clashes)
        [processed] = apply_once(
            consumer,
            [message],
            Effect(),
            before_commit=self.before_commit,
            refuses_clashes=refuses_clashes,
        )
        return processed

    def use_only_chance(self, handler: Callable[..., object], *arguments: object) -> object:
        """Call a handler that must not run twice. From now on, every ending counts as an attempt."""
        __traceback_hide__ = True
        if self.lease:
            self.lease.forbid_repeat()
        elif self.claim_only_chance:
            self.claim_only_chance()
        self.has_used_only_chance = True
        return handler(*arguments)

    def counted(self, error: BaseException, failed: Failed) -> Failed:
        """Return ``failed``, but as a counted attempt if it would repeat an only chance unasked."""
        if not self.has_used_only_chance:
            return failed
        if process.is_shutdown(error):
            return PROCESS_ENDED
        if not _is_repeated_unasked(error, failed):
            return failed
        return Failed(
            Failure.RAISED,
            f"{failed.reason} after the handler had started",
            failed.delay,
            report=report_of(error),
            exception=type(error),  # outage_on may name it.
        )

    def catch(self, error: BaseException) -> Failed:
        """Return the result for an exception of ``process()``, or raise it if it is Ctrl-C."""
        if is_interrupt(error):
            raise error
        if not isinstance(error, UnknownTask):  # It is raised before the project's code runs.
            note_failure()
        if self.on_error:
            self.on_error(error)
        self._is_interrupted = isinstance(error, _NOT_ASKED_FOR) or process.is_shutdown(error)
        return self.counted(error, self.fail(error))

    def fail(self, error: BaseException) -> Failed:
        """Classify and report the exception that has ended the attempt."""
        failed = failure_of(error, inbox_alias(self.consumer))
        if failed.cause is Cause.ERASED and self._requests.unknown:
            failed = replace(failed, reason=f"{failed.reason}. {_REQUEUE_UNKNOWN}")
        report_failure(self.consumer, self.message, error, failed)
        return failed

    def writing(self) -> AbstractContextManager[object]:
        """Return the block in which to store a result outside the handler's transaction.

        :raises LeaseLost: Another worker has taken the message over.
        """
        return nullcontext() if self.lease is None else self.lease.holding()

    def apply_outage_on(self, result: Result) -> Result:
        """Apply ``outage_on`` to the result, which may turn a failure into a postponement."""
        options = self.consumer.options_for(self.message)
        if not options.outage_on:
            return result
        if isinstance(result, Failed) and options.means_outage(
            result.exception, result.refused_because
        ):
            if self._outage_result is None:
                self._outage_result = self._note_outage(result)
            return self._outage_result
        return result

    def note_answer(self, result: Result) -> None:
        """End the outage of the service if the result shows that it is up."""
        if self._outage_result or self._is_interrupted:
            return
        if not self.consumer.options_for(self.message).outage_on:
            return
        is_success = result is Processed.HANDLED
        has_answered = isinstance(result, Failed) and is_answer(result)
        if self.lease and (is_success or has_answered):
            topic = self.consumer.outage_topic(self.message)
            self.lease.note_answer(topic, self._requests, is_success=is_success)
        elif is_success and (outage := local_outages.get(self._service)):
            outage.note_success(self._failures_before, self._requests)

    def _note_outage(self, failed: Failed) -> Failed:
        error = failed.report.exception if failed.report else failed.reason
        if self.lease:
            topic = self.consumer.outage_topic(self.message)
            pause = self.lease.note_outage(topic, error, self._requests)
        else:
            outage = local_outages.setdefault(self._service, LocalOutage())
            pause = outage.note_failure(self.message, self._requests)
        if pause is None:  # Without its exception, the failure is retried whatever retry_on says.
            return replace(failed, exception=None, refused_because=None)
        return waiting(error, pause, failed.report)

    def decide(self, result: Result) -> Disposition:
        """Return what happens to the message after this result, without storing or logging it."""
        if isinstance(result, Processed):
            return Ack(result)
        policy = retry_policy(self.consumer, self.message)
        return decide(result, self.number, policy, self.lease)

    def record(self, result: Result, disposition: Disposition) -> None:
        """Log the outcome, and store a failure for the admin."""
        consumer = self.consumer
        message = self.message
        if isinstance(result, Processed):
            if logger.isEnabledFor(logging.DEBUG):  # This runs for every message.
                logger.debug(
                    "%s: %s: %s",
                    consumer.name,
                    message.id,
                    result.name.lower(),
                    extra=_extra("delivery_done", consumer, message),
                )
            return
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

    def call_hooks(self, disposition: Disposition) -> None:
        """Tell the consumer about the disposition. Only a Celery task has such hooks."""

    def announce_dead(self, reason: str) -> None:
        """Tell the consumer that the message is about to be dead-lettered. This may be repeated."""
        if self.consumer.on_dead_letter:
            self.consumer.on_dead_letter(self.message.identified(), reason)


def _is_repeated_unasked(error: BaseException, failed: Failed) -> bool:
    """Return whether the failure counts no attempt, although the handler has not asked for that."""
    if isinstance(error, PostponeMessage):
        return isinstance(error, _NOT_ASKED_FOR)
    if failed.failure is Failure.POSTPONED:  # Celery's Reject is a request too.
        return is_write_conflict(error)
    return failed.failure is Failure.UNAVAILABLE or failed.cause in UNKNOWN_CAUSES


def new_attempt(
    consumer: Consumer,
    message: Message,
    lease: HeldLease | None = None,
    before_commit: BeforeCommit | None = None,
) -> Attempt:
    """Return an attempt of the class that the consumer needs."""
    create: Callable[..., Attempt] = consumer.attempt_class or Attempt
    return create(consumer, message, lease, before_commit)


def deliver(consumer: Consumer, message: Message) -> Disposition:
    """Process the message, and return whether to acknowledge, retry, postpone or dead-letter it.

    Exceptions from the handler are not raised, except for ``KeyboardInterrupt``. When this function
    returns, the handler's transaction has been committed or rolled back.
    """
    return own_context().run(new_attempt(consumer, message).execute)


def process_once(
    consumer: Consumer | str, message: Message, handler: Handler | None = None
) -> Processed:
    """Run a consumer's handler for a message, unless the consumer has already processed it.

    The handler runs in ``atomic()`` on the consumer's database. If the handler raises, its changes
    are rolled back and the exception is re-raised. A transaction that the caller has open remains
    usable.

    If another worker is processing the same message, this function waits. It returns ``DUPLICATE``
    if the other worker commits, and runs the handler if that worker rolls back.

    If the database aborts the transaction, for example because of a deadlock, the handler is
    retried a few times, unless the caller has a transaction open. An error in an ``on_commit``
    callback is logged instead of raised, because the handler's changes are already committed.

    For a consumer with ``mode="seen"``, this function opens no transaction around the handler, does
    not wait for other workers and does not retry. It records the message after the handler returns.

    :param consumer: The consumer, or its name.
    :param message: The received message.
    :param handler: A function to call instead of the consumer's own handler. If you pass one,
        ``consumer`` can be any name, even one that was not declared with ``@consumer``.
    :returns: ``Processed.HANDLED``, ``Processed.DUPLICATE`` or ``Processed.STALE``.
    :raises MessageInProgress: Another worker is still processing the message after a few seconds of
        waiting. Try again later.
    :raises UnknownConsumer: No consumer has this name, and no ``handler`` was given.
    :raises MalformedMessage: The message has no usable id, or its topic or aggregate is too long.
    :raises UnknownTenant: The message's tenant does not exist.
    """
    if isinstance(cast("object", message), dict | list):
        raise TypeError(
            "process_once() takes one Message. See django_outbox.testing.make_message()."
        )
    if not isinstance(cast("object", consumer), Consumer | str):
        raise TypeError("process_once() takes the consumer's name, not its function or task.")
    return new_attempt(_resolve(consumer, handler), message).process_directly()


def _resolve(consumer: Consumer | str, handler: Handler | None) -> Consumer:
    if isinstance(consumer, str):
        if handler is not None and not is_registered(consumer):
            return Consumer(name=consumer, handler=handler)
        consumer = consumer_named(consumer)
    if handler is None:
        return consumer
    return replace(consumer, handler=handler, keeps_inbox=False, attempt_class=None)


class Timing:
    """Records the running time of its block, unless the messages were skipped or postponed."""

    __slots__ = ("_began", "_work")

    def __init__(self, work: Consuming) -> None:
        self._work = work

    def __enter__(self) -> None:
        self._began = monotonic()

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        work = self._work
        has_failed = error is not None and not isinstance(error, PostponeMessage | UnknownTask)
        if has_failed or Processed.HANDLED in work.processed:
            count_running_time(work.consumer, work.messages[0], monotonic() - self._began)


def dispose_unknown(
    message: Message, *, is_ordered: bool, lease: HeldLease | None = None
) -> Disposition:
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
        disposition = decide(failed, message.attempt, outbox_settings().consumers.retry, lease)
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


def decide(
    result: Result, number: int, policy: RetryPolicy, lease: HeldLease | None = None
) -> Disposition:
    """Return what happens to a message after the result of the attempt with this number.

    A leased message can wait for a worker with newer code without using attempts.
    """
    if lease and isinstance(result, Failed) and result.cause in UNKNOWN_CAUSES:
        timeout = outbox_settings().unroutable_timeout
        return wait_for_new_code(result, lease.unknown_for, timeout, policy)
    return disposition_of(result, number, policy)


def retry_policy(consumer: Consumer, message: Message | None = None) -> RetryPolicy:
    """Return the consumer's maximum attempts and retry delays, by default from the settings.

    Pass the message if there is one, because a Django task can have its own.
    """
    return consumer.options_for(message).applied_to(outbox_settings().consumers.retry)


def report_failure(
    consumer: Consumer, message: Message, error: BaseException, failed: Failed
) -> None:
    """Log the handler's exception, and send the ``consumer_failed`` signal."""
    text = "%s: %s (%r), attempt %d: %s%s"
    traceback: Traceback | str = ""
    if failed.failure is Failure.RAISED:
        text = "%s: %s (%r), attempt %d: %s\n%s"
        traceback = Traceback(error)
    logger.warning(
        text,
        consumer.name,
        message.id,
        message.topic,
        message.attempt,
        failed.full_reason,
        traceback,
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
