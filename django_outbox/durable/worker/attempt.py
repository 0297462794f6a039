"""One attempt to run a claimed call: ``review()`` it, ``run()`` it, and ``settle()`` what has come of that.

The engine repeats a consumer's attempt whenever it is in doubt. A task has not agreed to that, so every
outcome is decided by outcomes.py and stored by settling.py.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from time import monotonic, sleep
from typing import Any, Final

from celery.exceptions import Ignore, InvalidTaskError, Reject, Retry
from django.db import Error as DatabaseError
from kombu.exceptions import EncodeError

from django_outbox.brokers.celery.project import project_app
from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.attempt import Attempt, Timing, decide
from django_outbox.consumers.effect import caused_by
from django_outbox.consumers.guard import restoring_state
from django_outbox.consumers.lost_connections import is_outage
from django_outbox.consumers.outages import current_requests
from django_outbox.consumers.policy import (
    UNKNOWN_CAUSES,
    Disposition,
    Failed,
    Failure,
    Postpone,
    Processed,
    Result,
    RetryLater,
    wait_for_new_code,
)
from django_outbox.consumers.registry import Consumer
from django_outbox.consumers.replies import checking_replies
from django_outbox.databases import outbox_alias
from django_outbox.databases.errors import (
    is_retryable,
    is_transient,
    is_unknown_savepoint,
)
from django_outbox.databases.outboxes import outbox_in
from django_outbox.deliveries.source import LeasedDelivery
from django_outbox.durable import compat, rows
from django_outbox.durable.calls.storing import stored_call
from django_outbox.durable.consumer import options_of_task, task_of
from django_outbox.durable.installing import intercept_calls
from django_outbox.durable.run import (
    Run,
    Unfinished,
    follow_backend,
    is_atomic,
    surround,
)
from django_outbox.durable.steps import REVOKED_STEPS, withdrawn_steps
from django_outbox.durable.worker import failures, request
from django_outbox.durable.worker.atomic import (
    TaskTransaction,
    encoded_result,
    ending_transactions,
)
from django_outbox.durable.worker.deduplication import prepare_repeat
from django_outbox.durable.worker.outcomes import Ending, Facts, RunOutcome, outcome_of
from django_outbox.durable.worker.settling import (
    Ended,
    is_recorded,
    may_pass,
    store_outcome,
)
from django_outbox.exceptions import (
    EffectUndone,
    HandlerStopped,
    PartlyCommitted,
    PostponeMessage,
    TimeLimitExceeded,
    UnknownTask,
    UnsafeWrite,
    is_interrupt,
)
from django_outbox.foundation.logs import class_name
from django_outbox.messages import Message
from django_outbox.messages.policies import retry_delay
from django_outbox.observers import Consuming, consuming
from django_outbox.signals import consumer_failed, notify
from django_outbox.tenants import in_tenant_of, restoring_tenant, unscoped

#: For how many seconds a process that could otherwise end waits for the database, in order to store the outcome of a task.
PATIENCE = 600.0
#: A call that could not begin waits for a quarter of its age, within these bounds.
_SHORTEST_WAIT: Final = timedelta(seconds=1)
_LONGEST_WAIT: Final = timedelta(seconds=30)
#: How often the report of a failure is tried if the call has no attempts left.
_LAST_REPORTS: Final = 2


class DurableAttempt(Attempt):
    """An attempt to run the call of a durable task."""

    lease: LeasedDelivery

    def __init__(
        self, consumer: Consumer, message: Message, lease: LeasedDelivery, *args: Any
    ) -> None:
        delivery = lease.delivery
        number = max(delivery.failures + (not delivery.was_interrupted), 1)
        message = message if message.attempt == number else replace(message, attempt=number)
        super().__init__(consumer, unscoped(message.identified()), lease)
        app = project_app()
        intercept_calls(app)  # This worker may lack the setting.
        self.task = task_of(app, self.message.payload)
        self._database = lease.store.database
        self.task_options = options_of_task(self.task)
        self.shared_connection: Callable[[], AbstractContextManager[object]] = nullcontext
        """Returns the block in which to use the database outside the task's own session."""
        self.traced: Any = None
        """What Celery's tracer has returned, unless it has raised."""
        self.errors: Sequence[BaseException | None] = ()
        """What the run has raised. Through their tracebacks, these form cycles with the call."""
        self._transaction = TaskTransaction(self._database, self.message)
        self._wait: Failed | None = None
        """Why the call must wait, although its function has raised."""

    def execute(self, result: Result | None = None) -> Disposition:
        """Run and settle the call outside a Celery worker, as ``drain()`` does."""
        __traceback_hide__ = True
        self.lease.delivery.may_have_run = False
        plain = None
        try:
            ended = self.review()
            with suppress(Exception) if ended else nullcontext():
                plain = request.outside_worker(self.task, self.message, self.lease.delivery)
            ended = ended or self._run_request(plain)
        except Exception as error:
            ended = self.refuse(error)
        except BaseException as error:
            if is_interrupt(error):
                raise
            ended = self.lost(failures.INTERRUPTED)
        if self._settle_patiently(ended) and plain:
            with request.reporting(plain):
                if self.traced:
                    plain.on_success(self.traced)
                elif ended.outcome is RunOutcome.FAILED:
                    request.announce(plain, ended.cause, has_run=self.lease.delivery.may_have_run)
        return ended.disposition

    def _run_request(self, plain: Any) -> Ended:
        __traceback_hide__ = True
        if compat.has_expired(plain):
            return Ended(RunOutcome.FAILED, failures.EXPIRED)
        return self.run(compat.pool_arguments(plain))

    # Before the run.

    def review(self) -> Ended | None:
        """Return how the attempt ends if the task must not be called, and otherwise None."""
        delivery = self.lease.delivery
        payload = self.message.payload
        if self.task is None:
            name = payload.get("task")
            return self.refuse(UnknownTask(f"the task {name!r} is not in this worker's code"))
        if delivery.was_interrupted:
            return self.lost(
                failures.TIMED_OUT if self.lease.store.overdue([delivery]) else failures.INTERRUPTED
            )
        if delivery.was_attempted and self._is_finished():
            return Ended(RunOutcome.SUCCEEDED, Processed.DUPLICATE, is_recorded=True)
        is_revoked = delivery.is_revoked and not self._transaction.is_committed
        if is_revoked or delivery.is_stopped:
            return Ended(RunOutcome.FAILED, failures.REVOKED)
        if rows.has_old_retries(payload, delivery.failures):
            with self._database.atomic():
                rows.CallRow(self._database, self.message.id).reset_retries()
        return None

    def refuse(self, error: Exception) -> Ended:
        """Return how the attempt ends after an error that came before the task was called."""
        if self.lease.delivery.was_interrupted:
            return self.lost(failures.INTERRUPTED)
        failed = self.fail(failures.as_malformed(error))
        policy = outbox_settings().consumers.retry
        disposition = decide(failed, self._runs, policy)
        if failed.cause in UNKNOWN_CAUSES:
            disposition = wait_for_new_code(failed, self.lease.unknown_for, timedelta.max, policy)
        if isinstance(disposition, Postpone):
            return Ended(RunOutcome.WAIT, failed, disposition.delay)
        outcome = RunOutcome.CUT_SHORT if isinstance(disposition, RetryLater) else RunOutcome.FAILED
        return Ended(outcome, failed, self._backoff)

    def lost(self, why: Failed) -> Ended:
        """Return how the attempt ends whose process has ended, or was ended."""
        if self._is_finished():
            return Ended(RunOutcome.SUCCEEDED, Processed.DUPLICATE, is_recorded=True)
        if why is failures.REVOKED or self.lease.delivery.is_stopped:
            return Ended(RunOutcome.FAILED, failures.REVOKED)
        is_allowed = self._transaction.is_committed or _may_repeat(self.task, why)
        outcome = outcome_of(
            Facts(Ending.LOST, may_repeat=is_allowed, has_attempts=self._has_attempts)
        )
        if is_allowed and outcome is RunOutcome.FAILED:
            why = replace(why, reason=f"{why.reason}, attempt {self._runs} of {self._runs}")
        return Ended(outcome, why, self._backoff)

    def _is_finished(self) -> bool:
        """Read the inbox, and return whether an earlier run has left nothing to do."""
        transaction = self._transaction
        transaction.is_committed = is_recorded(self._database, self.message)
        return transaction.is_committed and not transaction.has_value

    # The run.

    def run(self, arguments: Sequence[Any]) -> Ended:
        """Call Celery's tracer with the pool's arguments. Raise only what ends the process."""
        __traceback_hide__ = True
        message = self.message
        fields = arguments[2]
        ended = None
        fields["delivery_info"]["redelivered"] = self._runs > 1
        steps = list(message.payload.get(rows.STEPS) or ())
        revoked = set(message.payload.get(REVOKED_STEPS, ()))
        outbox = outbox_in(self._database.alias)
        run = Run(self.task, fields, self._invoke, self._runs_again, steps, outbox, revoked)
        work = Consuming(self.consumer.name, (message,))
        current_requests.set(self._requests)
        try:
            if self.lease.delivery.requeues and (run.owed or fields.get("errbacks")):
                with self.shared_connection():
                    run.revoked_steps |= withdrawn_steps(fields, self._database.alias)
            with (
                consuming(work),
                Timing(work),
                in_tenant_of(message),
                caused_by(self.consumer.name, message),
            ):
                self._trace(run, arguments)
                ended = self._ended(run)
                if isinstance(ended.result, Failed):  # The observers must see it.
                    raise run.error or run.fault or Retry()
                work.processed = (Processed.HANDLED,)
        except Exception as error:
            if ended is None:
                return self.lost(failures.INTERRUPTED) if run.has_begun else self.refuse(error)
            if isinstance(failed := ended.result, Failed):
                notify(
                    consumer_failed,
                    consumer=self.consumer,
                    message=message,
                    error=error,
                    failed=failed,
                )
        finally:
            self.errors = run.error, run.fault
        return ended

    def _trace(self, run: Run, arguments: Sequence[Any]) -> None:
        __traceback_hide__ = True
        delivery = self.lease.delivery
        surround(run.task)
        compat.renew_tracer(run.task, run.request["hostname"])
        follow_backend(run.task.backend)
        delivery.may_have_run = delivery.must_not_repeat = True
        try:
            with (
                suppress(Unfinished),
                restoring_tenant(),
                ending_transactions(self._database),
                run.tracing(),
                restoring_state(self.consumer, [self.message], options=self.task_options) as call,
            ):
                call.allow(None)  # Celery applies the time limits.
                may_skip = self._runs > 1 and prepare_repeat(run, trusts_result=self._trusts_result)
                self.traced = call.invoke(compat.trace, run.task.app, *arguments)
                if compat.has_skipped(self.traced) and not (run.has_begun or may_skip):
                    self.traced = None  # Celery would report it as a success.
                    raise InvalidTaskError("Celery has not called the task. See the worker's log.")
        except Exception as error:
            if isinstance(error, HandlerStopped) and not run.has_returned:
                run.error = error
            run.note_fault(error)
        if self.traced and self.traced[0]:
            run.note_fault(request.error_in(self.traced[1]))

    def _invoke(self, run: Run, function: Callable[[], Any]) -> Any:
        """Call the task's function for the tracer. If the call must wait, that sees a ``Retry``."""
        __traceback_hide__ = True
        with restoring_tenant():  # The tenant may be a setting of the session, and this one is new.
            pass
        if self._transaction.is_committed:
            returned = stored_call(self.message).returned or []
            return rows.returned_value(returned, run.task.app.conf.accept_content)
        if run.has_earlier_result:
            return run.returned
        run.request["delivery_info"]["redelivered"] = self._runs > 1
        function = partial(_with_checked_replies, run.task.name, function)
        try:
            return self._transaction.call(run, function) if is_atomic(run.task) else function()
        except Exception as error:
            run.error, self._wait = error, self._reason_to_wait(error)
            if self._wait:
                run.take_calls()
            if isinstance(error, Retry | Reject) or not self._runs_again(run):
                raise
            raise _Again(class_name(error), error) from None

    def _reason_to_wait(self, error: Exception) -> Failed | None:
        cause = failures.cause_of(error)
        if is_atomic(self.task) and not self._transaction.has_begun and is_transient(error):
            return self._unavailable(error)
        may_wait = (
            isinstance(error, PostponeMessage) or self.consumer.options_for(self.message).outage_on
        )
        if not may_wait or isinstance(cause, Ignore | Reject | Retry):
            return None
        result: Result = failures.failure_in_task(cause, self._database.alias)
        with ExitStack() as stack:
            with suppress(DatabaseError):  # The call then waits without a record of the outage.
                stack.enter_context(self.shared_connection())
            result = self.apply_outage_on(result)
        is_waiting = isinstance(result, Failed) and isinstance(self.decide(result), Postpone)
        return result if is_waiting and isinstance(result, Failed) else None

    def _unavailable(self, error: BaseException) -> Failed:
        now = datetime.now(UTC)
        delay = min(
            max((now - (self.message.created_at or now)) / 4, _SHORTEST_WAIT), _LONGEST_WAIT
        )
        return Failed(Failure.UNAVAILABLE, f"{class_name(error)} before the task had begun", delay)

    # The outcome.

    def _outcome(self, run: Run) -> RunOutcome:
        ending = Ending.POSTPONED if self._wait else _ending_of(run)
        fault = failures.fault_of(run.fault)
        return outcome_of(
            Facts(ending, fault, bool(run.owed), is_atomic(run.task), self._has_attempts)
        )

    def _runs_again(self, run: Run) -> bool:
        return self._outcome(run) not in (RunOutcome.SUCCEEDED, RunOutcome.FAILED)

    def _ended(self, run: Run) -> Ended:
        """Describe the outcome of the run, with everything that must be stored for it."""
        __traceback_hide__ = True
        outcome = self._outcome(run)
        error = run.error or run.fault
        transaction = self._transaction
        if outcome is RunOutcome.SUCCEEDED or error is None:
            has_value = transaction.is_committed and transaction.has_value
            thrown = None if isinstance(run.error, Ignore | Retry) else run.error
            return Ended(
                outcome,
                Processed.HANDLED,
                calls=run.take_calls(),
                is_recorded=transaction.is_committed,
                has_progress=has_value or bool(self.message.payload.get(rows.STEPS)),
                expected="" if thrown is None else class_name(thrown),
            )
        if outcome is RunOutcome.WAIT:
            failed = self._wait or self._unavailable(error)
            return Ended(outcome, failed, failed.delay or self._backoff, calls=run.held)
        failed = failures.failure_in_task(cause := failures.cause_of(error), self._database.alias)
        if outcome is RunOutcome.RETRY:
            now = datetime.now(UTC)
            delay = (run.retry.call.due_at or now) - now if run.retry else failed.delay
            failed = failures.POLLS if isinstance(cause, Retry) else failed
            return Ended(
                outcome, failed, max(delay or timedelta(0), timedelta(0)), run.retry, run.held
            )
        if run.has_returned:
            return self._after_returning(run, outcome, failed)
        return Ended(outcome, failed, self._backoff, calls=run.held)

    def _after_returning(self, run: Run, outcome: RunOutcome, failed: Failed) -> Ended:
        """Describe a run whose function has succeeded. If possible, the next run only continues it."""
        __traceback_hide__ = True
        returned = None
        is_committed = self._transaction.is_committed
        with suppress(EncodeError):
            returned = encoded_result(run, run.returned) if run.owed and not is_committed else None
        reason = f"{failed.reason} after the task had returned"
        if returned or is_committed:
            reason += ", so only its remaining steps are repeated"
        else:
            outcome = RunOutcome.FAILED
            reason = f"{reason}, so a requeue repeats its effects"
        failed = replace(failed, reason=reason)
        steps = [*run.steps, *run.earlier_steps]
        return Ended(outcome, failed, self._backoff, None, run.take_calls(), steps, returned)

    def settle(self, ended: Ended) -> bool:
        """Store the outcome, and return whether it applies. Repeating this after an error is safe."""
        __traceback_hide__ = True
        result = ended.result
        if isinstance(result, Failed) and result.holds_consumer and result.delay:
            self.lease.hold_consumer(self.message, result.delay)
        applies = store_outcome(self.lease, self.message, ended)
        if self.task_options.outage_on:
            self.note_answer(result)
        if applies and result not in (failures.REVOKED, failures.EXPIRED):
            self.record(result, ended.disposition)
        return applies

    def _settle_patiently(self, ended: Ended) -> bool:
        """Settle the call on this thread's connection, and again until the database is back."""
        __traceback_hide__ = True
        began = monotonic()
        while True:
            try:
                return self.settle(ended)
            except Exception as error:
                if (
                    not may_pass(error)
                    or self._database.is_in_transaction
                    or monotonic() > began + PATIENCE
                ):
                    raise
            with suppress(DatabaseError), restoring_tenant():
                self._database.connection.close()
            sleep(min(monotonic() - began, 1.0))

    @property
    def may_be_reported(self) -> bool:
        """Whether to tell Celery of the failure. An error callback must not kill workers forever."""
        return self._runs < outbox_settings().consumers.retry.max_attempts + _LAST_REPORTS

    @property
    def _runs(self) -> int:
        """The number of attempts since the task last asked for a retry, including this one."""
        return max(self.number - int(self.message.payload.get(rows.RETRIED_AT, 0)), 1)

    @property
    def _trusts_result(self) -> bool:
        """Whether a stored success proves that the function is done. It may be older than a requeue."""
        is_uncommitted = is_atomic(self.task) and not self._transaction.is_committed
        return not (is_uncommitted or self.lease.delivery.requeues)

    @property
    def _has_attempts(self) -> bool:
        return self._runs < outbox_settings().consumers.retry.max_attempts

    @property
    def _backoff(self) -> timedelta:
        return retry_delay(self._runs, outbox_settings().consumers.retry)


class _Again(Retry):
    """Tells Celery that a call runs again, although its task has not asked for that."""


def _ending_of(run: Run) -> Ending:
    """Return how the function has ended, unless the call must wait."""
    if run.error is None:
        return Ending.RETURNED if run.has_returned else Ending.NOT_BEGUN
    error = failures.cause_of(run.error) if isinstance(run.error, _Again) else run.error
    if isinstance(
        error, PartlyCommitted | UnsafeWrite
    ):  # It may have replaced a request for a retry.
        return Ending.RAISED
    if isinstance(error, Ignore | HandlerStopped):
        return Ending.EXCUSED if isinstance(error, Ignore) else Ending.RAISED
    if run.retry or (isinstance(error, Reject) and error.args[1]):
        return Ending.RETRIED
    if isinstance(error, Retry):  # A task that was called directly raises it, and sends nothing.
        return Ending.EXCUSED if run.has_successor else Ending.RAISED
    # The task cannot know whether such a transaction was rolled back or committed. The inbox does.
    if (
        is_atomic(run.task)
        and not isinstance(error, Reject | TimeLimitExceeded)
        and (is_outage(error, outbox_alias()) or is_retryable(error) or _has_caught_deadlock(error))
    ):
        return Ending.LOST
    is_expected = isinstance(error, tuple(run.task.throws)) and not run.has_used_up_retries
    return Ending.EXCUSED if is_expected else Ending.RAISED


def _has_caught_deadlock(error: BaseException) -> bool:
    """Return whether MySQL has rolled back the transaction, although the task did not raise that error."""
    context = error.__context__
    return isinstance(error, EffectUndone) and context is not None and is_unknown_savepoint(context)


def _may_repeat(task: Any, why: Failed) -> bool:
    """Return whether the task's options allow another run after its process has ended."""
    if task is None:
        return False
    if why.cause is Cause.TIMED_OUT:
        acknowledges = getattr(task, "acks_on_timeout", None)  # It is new in Celery 5.7.
        if acknowledges is None:
            acknowledges = task.acks_on_failure_or_timeout
        return bool(task.acks_late and not acknowledges)
    return bool(is_atomic(task) or task.acks_late or getattr(task, "retry_on_worker_lost", False))


def _with_checked_replies(task: str, function: Callable[[], Any]) -> Any:
    """Call the task's function, and refuse a replaced reply before Celery stores a result."""
    __traceback_hide__ = True
    with checking_replies(task):
        return function()
