"""One attempt of a Celery consumer task to process one event.

The classes here call the task as Celery would, and turn ``self.retry()``, ``Reject`` and ``Ignore``
into the results of consumers/policy.py. For a delivery, start with ``EventAttempt.apply()``.

The project's own ``__call__`` surrounds the whole attempt, including its commit, so it can take a lock
or close connections as it does for other tasks. The transaction begins when it calls ``run``, which
``intercept_run()`` in hooks.py has replaced. So an event takes this way:

1. ``CeleryAttempt.apply()`` calls the task, outside the transaction.
2. The task's ``__call__`` calls ``run``, which leads back to ``CeleryAttempt.handle()``.
3. That calls ``Attempt.apply()`` of consumers/attempt.py, which records the message in the inbox, runs
   the task's function, and commits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache, cached_property, partial
from time import monotonic
from typing import Any, Final

from celery import states
from celery.app.task import Context
from celery.exceptions import Ignore, Reject, Retry, SoftTimeLimitExceeded, WorkerLostError
from django.db import connections

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.hooks import (
    ROLLED_BACK,
    HandlerSkipped,
    call_hook,
    calling_attempts,
    exception_info,
    intercept_run,
    log_error,
    reason_of,
)
from django_outbox.brokers.celery.log import logger
from django_outbox.consumers.attempt import Attempt, report_failure
from django_outbox.consumers.inbox import (
    failure_of,
    inbox_alias,
    inbox_for,
    inbox_name,
    refuse_clashes,
)
from django_outbox.consumers.options import MAX_ATTEMPTS
from django_outbox.consumers.policy import (
    Ack,
    Disposition,
    Failed,
    Failure,
    GiveUp,
    Processed,
    Result,
    RetryLater,
)
from django_outbox.databases.features import uses_sql
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.event_types.call_arguments import with_decrypted_argument
from django_outbox.event_types.reading import read_argument
from django_outbox.exceptions import PostponeMessage, RejectMessage, RetryMessage, TimeLimitExceeded
from django_outbox.foundation.logs import forget_frames
from django_outbox.foundation.orm.transactions import is_managed_by_hand
from django_outbox.messages import Message
from django_outbox.tenants import UnknownTenant, in_tenant_of, unscoped

#: How long a delivery waits after ``Reject(requeue=True)``.
_REQUEUE_DELAY: Final = timedelta(seconds=1)


class _SoftTimeLimit(SoftTimeLimitExceeded, TimeLimitExceeded):
    """Lets ``retry_on`` and ``fail_on`` match a soft time limit by either class. It is never raised."""


class CeleryAttempt(Attempt):
    """An attempt within a call of the task that Celery or a test has made.

    ``call`` is the ``__call__`` method through which the attempt reaches the task's ``run``.
    """

    def __init__(self, task: Any, call: Callable[[Message], object], *args: Any) -> None:
        super().__init__(*args)
        self._task = task
        self._call = call
        self.is_in_handler = False
        self.is_ignored = False
        """Whether the task has ended with ``Ignore`` or ``self.replace()``, and so has no result."""
        self.is_out_of_retries = False
        """Whether ``self.retry()`` has raised the handler's error, because no retries are left."""
        self.requested_retry: Exception | None = None
        """What ``self.retry()`` has raised in the running handler, unless no retries were left."""
        self.ending: Processed | Retry | None = None
        """The handler's outcome, if it is final: it has committed, or has called ``self.retry()``."""
        self.has_run_elsewhere = False
        """Whether the task's class has run the handler in another thread, outside this attempt."""
        self._identified = self.message
        self._argument = self.message
        """What the task's class is called with. The argument of a ``delay()`` is decrypted in it."""
        self._outcome: Processed | BaseException | None = None
        """What ``handle()`` has last returned or raised. Unlike ``ending``, it may not be final."""
        self._uncommitted: Processed | None = None
        """The handler's outcome, if it has run inside a transaction of the task's class."""
        self._around_handler = 0
        """How many transactions were open when the handler was called."""

    @property
    def is_in_handlers_transaction(self) -> bool:
        """Whether the handler is inside a transaction or savepoint that it has opened itself."""
        return self.is_in_handler and open_transactions() > self._around_handler

    def apply(self, message: Message) -> Processed:
        """Call the task. If its class never calls ``run``, the attempt fails."""
        __traceback_hide__ = True
        self._identified = message
        self._argument = read_argument(message)
        self.before_call()
        calling_attempts[self._task.name, id(self._argument)] = self
        intercept_run(self._task)
        self._transactions = open_transactions()
        try:
            with self._in_request():
                self._call(self._argument)  # Its call of run() continues in handle().
        except Exception as error:
            self._confirm_commit()
            if self.ending is None:
                raise
            if error is not self.ending:
                log_error(self._task, "its __call__()", error)
        else:
            self._confirm_commit()
        # The class may have caught the error, but the handler's changes were rolled back.
        if isinstance(self._outcome, BaseException):
            raise self._outcome
        if self._outcome is None:
            return self.without_handler()
        return self._outcome

    def before_call(self) -> None:
        """Tell the task that it is about to be called, unless Celery has done that."""

    def without_handler(self) -> Processed:
        """End an attempt whose handler the task's class has not called.

        :raises HandlerSkipped: The handler has not processed the message in any other way.
        """
        if self.has_run_elsewhere:
            return Processed.HANDLED
        if self.is_recorded():
            if self.lease:
                refuse_clashes(self.consumer, [self._identified])
            return Processed.DUPLICATE
        raise HandlerSkipped

    def handle(self, _message: object = None, /, *args: Any, **kwargs: Any) -> str:
        """Run the handler in its transaction, in place of ``run``, with any arguments that the class added."""
        __traceback_hide__ = True
        consumer = self.consumer

        def handler(message: Message) -> object:
            __traceback_hide__ = True
            self._around_handler = open_transactions()
            self.requested_retry = None  # After a deadlock, the handler is called again.
            returned = consumer.handler(message, *args, **kwargs)
            if self.requested_retry is not None:  # The handler has caught it.
                raise self.requested_retry
            return returned

        self.consumer = consumer.with_handler(handler)
        self.is_in_handler = True
        self.ending = None
        try:
            # Celery's own __call__ has replaced the request's arguments, which a retry needs.
            with compat.as_current(self._task, self._in_progress):
                processed = super().apply(self._identified)  # The inbox's transaction: step 3.
                self._outcome = processed
        except BaseException as error:
            self._outcome = error
            self.ending = error if isinstance(error, Retry) else None
            raise
        finally:
            self.consumer = consumer
            self.is_in_handler = False
            self.requested_retry = None
        # If the class has opened a transaction of its own, its error can still roll the handler back.
        if open_transactions() > self._transactions and processed is not Processed.DUPLICATE:
            self._uncommitted = processed
        elif self._uncommitted is None:
            self.ending = processed
        return processed.name.lower()

    def _confirm_commit(self) -> None:
        """Find out whether a transaction of the task's class has committed the handler's changes."""
        if self._uncommitted is not None and self.ending is None:
            if self.is_recorded():
                self._outcome = self._uncommitted
                self.ending = self._uncommitted
            elif not isinstance(self._outcome, BaseException):
                self._outcome = RetryMessage(reason=ROLLED_BACK)

    def is_recorded(self) -> bool:
        """Return whether the inbox has the message.

        Only that proves a commit. Django also runs its ``on_commit`` callbacks after some rollbacks.
        """
        with in_tenant_of(self._identified):
            inbox = inbox_for(inbox_alias(self.consumer), self.consumer.mode)
            return inbox.contains(inbox_name(self.consumer), self._identified)

    def fail(self, error: BaseException) -> Failed:
        """Classify and report the exception that has ended the attempt."""
        failed = failure_of(error, inbox_alias(self.consumer))
        if failed.exception is SoftTimeLimitExceeded:
            failed = replace(failed, exception=_SoftTimeLimit)
        if self.is_out_of_retries:
            reason = f"{failed.reason}, no retries are left"
            failed = replace(
                failed, failure=Failure.REJECTED, reason=reason, specific_cause=failed.cause
            )
        report_failure(self.consumer, self.message, error, failed)
        return failed

    @contextmanager
    def _in_request(self) -> Iterator[None]:
        """Make this attempt known to ``self.request`` during the block."""
        task = self._task
        is_direct = task.request.called_directly
        if is_direct:  # All threads share that request.
            task.push_request()
        request = task.request
        self._in_progress = request
        request.outbox_attempt = self
        try:
            yield
        finally:
            request.outbox_attempt = None
            self._in_progress = None
            if is_direct:
                task.pop_request()


def as_own_error(reject: Reject, reason: str) -> Exception:
    """Return the exception that does to a delivery what Celery's ``Reject`` does to a message."""
    requeue = reject.args[1]
    if requeue:
        return PostponeMessage(_REQUEUE_DELAY, reason)
    return RejectMessage(reason)


def open_transactions() -> int:
    """Return the number of atomic blocks and manual transactions of this thread, on all databases."""
    count = 0
    for connection in connections.all(initialized_only=True):
        count += len(connection.atomic_blocks)
        if getattr(connection, "in_atomic_block_mongo", False):
            count += 1
        if uses_sql(connection) and is_managed_by_hand(connection):
            count += 1
    return count


class EventAttempt(CeleryAttempt):
    """An attempt for a delivery, or for another event that no call of the task carries.

    It does what Celery does for a task message: it provides ``self.request``, and calls the task's
    ``__call__`` and its hooks.
    """

    def __init__(self, task: Any, *args: Any) -> None:
        super().__init__(task, partial(_own_call(type(task)), task), *args)
        self._error: BaseException | None = None
        self._is_retried = False
        self._began = monotonic()

    def apply(self, message: Message) -> Processed:
        """Call the task. As in Celery, ``Ignore`` ends the message without a failure."""
        __traceback_hide__ = True
        try:
            with compat.as_current(self._task, self._request):
                return super().apply(message)
        except Ignore:
            self.is_ignored = True
            return Processed.HANDLED

    def before_call(self) -> None:
        """Call the task's ``before_start``."""
        __traceback_hide__ = True
        request = self._request
        self._task.before_start(request.id, request.args, request.kwargs)

    def fail(self, error: BaseException) -> Failed:
        """Classify and report the exception, including Celery's ``Retry`` and ``Reject``."""
        self._error = error
        if isinstance(error, Reject):
            error = as_own_error(error, reason_of(error))
        if not isinstance(error, Retry):
            return super().fail(error)
        retry: Any = error
        self._is_retried = True
        self._error = retry.exc if isinstance(retry.exc, BaseException) else retry
        seconds = retry.when if isinstance(retry.when, int | float) else 0
        return replace(super().fail(self._error), delay=timedelta(seconds=seconds))

    def decide(self, result: Result) -> Disposition:
        """Return the disposition. If ``self.retry()`` has allowed a retry, no other option overrules it."""
        if self._is_retried and isinstance(result, Failed) and self.number < MAX_ATTEMPTS:
            delay = result.delay or timedelta(0)
            return RetryLater(delay, result.reason, result.cause.value)
        return super().decide(result)

    def record(self, result: Result, disposition: Disposition) -> None:
        """Also log a success as Celery does, because its own lines are about the wake-up."""
        super().record(result, disposition)
        if isinstance(result, Processed):
            seconds = monotonic() - self._began
            outcome = "ignored" if self.is_ignored else result.name.lower()
            logger.info(
                "Task %s[%s] succeeded in %.3fs: %r",
                self._task.name,
                self.message.id,
                seconds,
                outcome,
                extra={
                    "event": "task_succeeded",
                    "consumer": self.consumer.name,
                    "message_id": str(self.message.id),
                    "topic": self.message.topic,
                    "seconds": seconds,
                },
            )

    def call_hooks(self, disposition: Disposition) -> None:
        """Call the task's hooks for the disposition, in the message's tenant."""
        if _has_hooks(self._task) and not (self.is_ignored and isinstance(disposition, Ack)):
            with (
                suppress(UnknownTenant),
                in_tenant_of(self.message),
                compat.as_current(self._task, self._request),
            ):
                self._call_hooks(disposition)
        # The errors' frames refer to this attempt, and the frame of retry() refers to its own error.
        if (self._is_retried or self.is_out_of_retries) and not self._request.is_eager:
            forget_frames(self._error, self.ending if isinstance(self.ending, Retry) else None)
        self._error = None
        self.ending = None
        self._outcome = None

    def _call_hooks(self, disposition: Disposition) -> None:
        call = self._request.id, self._request.args, self._request.kwargs
        if isinstance(disposition, Ack):
            outcome = disposition.processed.name.lower()
            self._call_hook("on_success", outcome, *call)
            self._call_hook("after_return", states.SUCCESS, outcome, *call, None)
            return
        error = self._error or WorkerLostError(disposition.reason)
        info = exception_info(error)
        if isinstance(disposition, GiveUp):
            self._call_hook("on_failure", error, *call, info)
            self._call_hook("after_return", states.FAILURE, error, *call, info)
        else:
            self._call_hook("on_retry", error, *call, info)

    def _call_hook(self, name: str, *args: object) -> None:
        call_hook(self._task, name, partial(getattr(self._task, name), *args))

    @cached_property
    def _request(self) -> Any:
        app = self._task.app
        message = unscoped(self.message)
        with suppress(EncryptionError):  # It fails the attempt, of which the hooks must still hear.
            message = with_decrypted_argument(message)
        wake_up = getattr(app.current_worker_task, "request", None)
        return Context(
            id=str(message.id),
            task=self._task.name,
            args=(message,),
            kwargs={},
            retries=self.number - 1,
            headers=dict(message.headers),
            properties={},
            hostname=getattr(wake_up, "hostname", None),
            delivery_info=getattr(wake_up, "delivery_info", None),
            called_directly=False,
            is_eager=wake_up is None,
            outbox_is_event=True,
        )


def _own_call(task_class: Any) -> Any:
    """Return the class's ``__call__``, without a wrapper that a tool such as Sentry has put around it.

    Such a tool would report the handler's exception with its text, which may contain personal data.
    """
    wrapped = getattr(task_class.__call__, "__wrapped__", None)
    return wrapped if wrapped is task_class.outbox_call else task_class.__call__


@cache
def _has_hooks(task: Any) -> bool:
    names = ("on_success", "on_retry", "on_failure", "after_return")
    return any(compat.is_overridden(type(task), name) for name in names)
