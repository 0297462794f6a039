"""One attempt to run a stored call. Start with ``DurableAttempt.apply()``.

The engine repeats a consumer's attempt whenever it is in doubt. A task has not agreed to that, so from
the moment it is called, every outcome is decided here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from time import monotonic, sleep
from typing import Any

from celery.exceptions import Ignore, Reject, Retry
from django.db import Error as DatabaseError
from django.db import IntegrityError
from kombu.exceptions import EncodeError, SerializationError, SerializerNotInstalled
from kombu.utils import json

from django_outbox.brokers.celery.calls.storing import stored_call
from django_outbox.brokers.celery.durable import endings, rows
from django_outbox.brokers.celery.durable.consumer import task_named_in
from django_outbox.brokers.celery.durable.installing import intercept_calls
from django_outbox.brokers.celery.durable.request import StoredRequest
from django_outbox.brokers.celery.durable.rows import CallRow
from django_outbox.brokers.celery.durable.run import (
    NextCall,
    Run,
    current_run,
    in_transaction,
    is_atomic,
    surround,
)
from django_outbox.brokers.celery.durable.session import own_session
from django_outbox.brokers.celery.durable.time_limits import time_limits
from django_outbox.brokers.celery.durable.waking import wake_for_retry
from django_outbox.brokers.celery.durable.worker import WorkerState
from django_outbox.brokers.celery.project import project_app
from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.attempt import Attempt, LeaseLost, decide
from django_outbox.consumers.commit import effect_transaction
from django_outbox.consumers.effect import caused_by, report_unrecorded
from django_outbox.consumers.guard import restoring_state
from django_outbox.consumers.inbox import InboxTable, inbox_name, inbox_row
from django_outbox.consumers.options import MAX_ATTEMPTS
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
    wait_for_new_code,
)
from django_outbox.context import uncommitted_consumer
from django_outbox.databases import Database, set_to
from django_outbox.databases.errors import is_retryable, is_transient, lost_connection
from django_outbox.deliveries.source import LeasedDelivery
from django_outbox.exceptions import (
    HandlerStopped,
    MalformedMessage,
    MessageInProgress,
    PostponeMessage,
    TimeLimitExceeded,
    UnknownTask,
    is_interrupt,
)
from django_outbox.logs import class_name
from django_outbox.messages import Message
from django_outbox.messages.routing import niceness_of
from django_outbox.signals import consumer_failed, notify
from django_outbox.tenants import UnknownTenant, in_tenant_of, keeping_tenant

#: For how many seconds a process waits for the database in order to store the outcome of a task.
PATIENCE = 600.0


class DurableAttempt(Attempt):
    """An attempt to run the call of a durable task."""

    lease: LeasedDelivery
    _run: Run | None = None
    """It is set when the call is handed to Celery's tracer."""
    _ending: tuple[Failed, Disposition] | None = None
    """What has ended the run, and what follows from it, unless that is a success."""
    _has_committed = False
    """Whether the transaction of a task with ``atomic=True`` has committed, now or before a crash."""
    _is_revoked = False

    # The run.

    def execute(self, result: Result | None = None) -> Disposition:
        """Take the steps of the attempt. A ``result`` is known only for a call that was cut short."""
        if result is None and self.lease.delivery.was_interrupted:
            result = endings.INTERRUPTED
        if isinstance(result, Failed):
            result = self._after_crash(is_timeout=result.cause is Cause.TIMED_OUT)
        return super().execute(result)

    def apply(self, message: Message) -> Processed:
        """Run the task, unless the call is revoked, has expired or has already run."""
        __traceback_hide__ = True
        if self._task is None:
            self.lease.delivery.may_have_run = False
            raise UnknownTask(f"the task {message.payload['task']!r} is not in this worker's code")
        self._has_committed = self._is_recorded(message)
        if self._has_committed and not self._owes_next_steps:
            return Processed.DUPLICATE
        if message.payload.get(rows.RETRIED_AT, 0) > self.lease.delivery.failures:
            self._reset_retries()
        is_revoked = bool(message.payload.get(rows.REVOKED))
        if not self._has_committed and not self._request.receive(is_revoked=is_revoked):
            return self._skip()
        with caused_by(self.consumer.name, message):
            error = self._trace(message)
            if error is None:
                self._store_success(message)
                return Processed.HANDLED
            self._store_failure(error)
        raise error

    def _trace(self, message: Message) -> BaseException | None:
        """Give the call to Celery's tracer. Return what has ended it, or None if it has succeeded."""
        __traceback_hide__ = True
        request, task, database = self._request, self._task, self._database
        surround(task)
        self._run = run = Run(task, request.fields, partial(self._invoke, message))
        self.lease.delivery.must_not_repeat = True
        is_shared = bool(task.app.conf.get("CELERY_DB_REUSE_MAX"))
        try:
            with (
                keeping_tenant(),
                own_session(database, is_shared=is_shared),
                set_to(current_run, run),
                restoring_state(self.consumer, [message]) as call,
                time_limits(call, self._worker.pool, *request.time_limits, self._note_stuck),
            ):
                error = call.invoke(request.trace)
            error = run.error or error
        except BaseException as raised:
            if is_interrupt(raised):
                raise
            if self.on_error:  # The pool may want to end the process.
                self.on_error(raised)
            error = raised
        return None if self._has_succeeded(run, error) else error

    def _invoke(self, message: Message, function: Callable[[], Any]) -> Any:
        """Call the task's function for the tracer. If the call must wait, that sees a ``Retry``."""
        __traceback_hide__ = True
        with keeping_tenant():  # The tenant may be a setting of the session, and this one is new.
            pass
        if self._has_committed:
            returned = stored_call(self.message).returned or []
            return rows.returned_value(returned, self._task.app.conf.accept_content)
        try:
            return self._atomically(message, function) if is_atomic(self._task) else function()
        except Exception as error:
            self._ending = self._reason_to_wait(error)
            if self._ending is None or isinstance(error, Retry):
                raise
            raise Retry(self._ending[0].reason, error) from None

    def _atomically(self, message: Message, function: Callable[[], Any]) -> Any:
        """Call the function in one transaction with the inbox row, and with what a crash must not lose."""
        __traceback_hide__ = True
        database, savepoint = self._database, None

        def effect() -> Any:
            __traceback_hide__ = True
            nonlocal savepoint
            if not self._record(message):
                raise MessageInProgress
            savepoint = database.begin_effect()
            with set_to(uncommitted_consumer, self._task.name):
                returned = function()
            if self._request.has_next_steps:
                self._keep_returned(returned)
            return returned

        def before_commit(*args: object) -> None:
            self._write(self._take_calls())
            database.refuse_undone(savepoint)

        transaction = effect_transaction(database, self.consumer, [message], before_commit)
        try:
            returned = in_transaction(transaction, effect)
        except Ignore:
            self._has_committed = True
            raise
        self._has_committed = True
        return returned

    def _keep_returned(self, value: Any) -> None:
        """Store the return value. As in Celery, one that nobody reads need not be serializable."""
        __traceback_hide__ = True
        row, serializer = CallRow(self._database, self.message.id), self._task.serializer
        try:
            row.keep_returned(value, serializer)
        except EncodeError:
            if self._request.is_value_read:
                raise
            row.keep_returned(None, serializer)

    def _has_succeeded(self, run: Run, error: BaseException | None) -> bool:
        """Return whether the call is finished. After the task, only its next steps can still fail it."""
        if error is None or isinstance(error, Ignore):
            return True
        if isinstance(error, Retry):  # Its retry may have gone to the broker.
            return run.retry is None and self._ending is None
        if error is run.error and isinstance(error, tuple(run.task.throws)):
            return self._ending is None  # Celery has stored the failure, which the task expects.
        are_made = bool(run.held) and not run.request.get("chord")
        has_all_steps = are_made or not self._request.has_next_steps
        return run.has_returned and has_all_steps and not isinstance(error, EncodeError)

    # Storing the outcome.

    def _store_success(self, message: Message) -> None:
        """Finish the delivery, and store the calls that follow it, in one transaction."""
        calls, run = self._take_calls(), self._run
        has_stored_value = bool(run and run.has_returned and self._request.has_next_steps)

        def store(*, with_inbox_row: bool = True) -> None:
            if not self._has_committed:
                is_first = (
                    self._record(message) if with_inbox_row else not self._is_recorded(message)
                )
            elif has_stored_value:
                is_first = CallRow(self._database, self.message.id).forget_returned()
            else:
                is_first = True
            if is_first:  # Otherwise, a worker that took the call over has stored the same steps.
                self._write(calls)
            try:
                if self.before_commit:
                    self.before_commit([message], self._database.alias)
            except LeaseLost:
                self.lease.store.finish_late(self.lease.delivery)

        try:
            self._persist(store)
        except IntegrityError:  # A sequence is behind. A dead letter would invite a second run.
            if self._has_committed:
                raise
            self._persist(partial(store, with_inbox_row=False))
            report_unrecorded(self.consumer, message)

    def _store_failure(self, error: BaseException) -> None:
        """Decide what follows the error, and store a retry."""
        run = self._run
        if self._ending is None and run and run.retry and isinstance(error, Retry):
            self._store_retry(run.retry, error)
            return
        is_cut_short = isinstance(error, TimeLimitExceeded) or not isinstance(error, Exception)
        is_kept = self._ending is None and not is_cut_short and not is_atomic(self._task)
        calls = self._take_calls() if is_kept or self._has_committed else []
        # This also waits for the database, so that the worker can store the disposition.
        self._persist(partial(self._write_if_leased, calls))
        self._ending = self._ending or self._ending_after(error)

    def _store_retry(self, retry: NextCall, error: Retry) -> None:
        lane, due_at = retry.new.payload, retry.call.due_at or datetime.now(UTC)
        held = [each for each in self._take_calls() if each is not retry]

        def store() -> None:
            row = CallRow(self._database, self.message.id)
            with suppress(LeaseLost), self.writing():
                if any(row.payload[each] != lane[each] for each in ("queue_name", "priority")):
                    store = self.lease.store
                    store.change_lane(self.lease.delivery, lane["queue_name"], niceness_of(lane))
                row.replace(retry, min(self.number, MAX_ATTEMPTS - 1))
                self._write(held)

        self._persist(store)
        if self._worker.hostname:
            wake_for_retry(self._database.alias, self.lease.delivery.destination_id, lane, due_at)
        cause = error.exc
        failed = endings.POLLS
        if isinstance(cause, BaseException):
            failed = endings.failure_in_task(cause, self._database.alias)
        delay = max(due_at - datetime.now(UTC), timedelta(0))
        self._ending = failed, endings.as_asked(failed, delay, self.number)

    def _persist(self, store: Callable[[], object]) -> None:
        """Call ``store`` in a transaction, and again on a new connection until the database is back."""
        database, began = self._database, monotonic()
        while True:
            try:
                with effect_transaction(database, self.consumer, [self.message], None):
                    store()
            except (DatabaseError, PostponeMessage) as error:
                may_pass = isinstance(error, PostponeMessage) or is_transient(error)
                if not may_pass or database.is_in_transaction or monotonic() > began + PATIENCE:
                    raise
                with suppress(DatabaseError):
                    database.connection.close()
                sleep(min(monotonic() - began, 1.0))
                with suppress(DatabaseError), keeping_tenant():
                    pass
            else:
                return

    def _take_calls(self) -> list[NextCall]:
        """Return the calls that were held back. A retry that did not end the task is an ordinary call."""
        run = self._run
        if run is None:
            return []
        calls = [*filter(None, [run.retry]), *run.held]
        run.retry, run.held = None, []
        return calls

    def _write(self, calls: Iterable[NextCall]) -> None:
        for each in calls:
            each.new.write(self._database)

    def _write_if_leased(self, calls: Iterable[NextCall]) -> None:
        with suppress(LeaseLost), self.writing():
            self._write(calls)

    def _record(self, message: Message) -> bool:
        """Insert the call's inbox row, and return whether it is new."""
        return bool(self._database.insert_new(inbox_name(self.consumer), [inbox_row(message)]))

    def _is_recorded(self, message: Message) -> bool:
        return InboxTable(self._database.alias).contains(inbox_name(self.consumer), message)

    def _reset_retries(self) -> None:
        with self._database.atomic():
            row = CallRow(self._database, self.message.id)
            row.reset_retries()
        self.message = replace(self.message, body=json.dumps(row.payload))

    def _skip(self) -> Processed:
        """Discard a call that is revoked or has expired."""
        if self._request.has_expired:
            self.lease.store.expire(self.lease.delivery, "the call had expired")
        else:
            self.lease.delivery.may_have_run, self._is_revoked = False, True
        return Processed.EXPIRED

    def _note_stuck(self) -> None:
        """Let the next worker know that the process was ended for a time limit, and not by a crash."""
        self.lease.store.note_overdue(self.lease.delivery)
        self.lease.store.extend([self.lease.delivery], 0)

    # Deciding what follows.

    def _reason_to_wait(self, error: Exception) -> tuple[Failed, Disposition] | None:
        """Return why the call runs again although its task has raised this, if there is a reason."""
        cause: Any = getattr(error, "exc", None) if isinstance(error, Retry) else error
        if not isinstance(cause, Exception) or isinstance(cause, Ignore | Reject):
            return None
        options = self.consumer.options_for(self.message)
        # The task cannot know whether such a transaction was rolled back or committed. The inbox does.
        is_doubtful = is_atomic(self._task) and (lost_connection(error) or is_retryable(error))
        if not (options.outage_on or is_doubtful or isinstance(error, PostponeMessage)):
            return None
        failed = endings.failure_in_task(cause, self._database.alias)
        result = self.apply_outage_on(failed)
        if isinstance(result, Failed) and result.failure is not Failure.RAISED:
            disposition = super().decide(result)
            if isinstance(disposition, Postpone):
                return result, disposition
        if is_doubtful and cause is error:
            again = endings.repeat_or_give_up(failed, self._runs, is_allowed=True)
            return (failed, again) if isinstance(again, RetryLater) else None
        return None

    def _ending_after(self, error: BaseException) -> tuple[Failed, Disposition]:
        if not isinstance(error, Exception):  # Celery would have lost the process.
            return self._cut_short(endings.INTERRUPTED)
        failed = endings.failure_in_task(error, self._database.alias)
        if isinstance(error, TimeLimitExceeded):
            return self._cut_short(failed)
        if isinstance(error, HandlerStopped):
            self._request.report_terminated()
        if failed.failure is Failure.POSTPONED:  # It counts, so that the next run is "redelivered".
            return failed, endings.as_asked(failed, failed.delay or timedelta(0), self.number)
        if self._run and self._run.has_returned and not self._has_committed:
            failed = replace(failed, reason=f"{failed.reason}{endings.AFTER_RETURNING}")
        return failed, GiveUp(failed.reason, failed.cause.value, failed.details)

    def _after_crash(self, *, is_timeout: bool) -> Result:
        """Return the result of an attempt whose process has ended."""
        failed = endings.TIMED_OUT if is_timeout else endings.INTERRUPTED
        with suppress(UnknownTenant), in_tenant_of(self.message):
            if self._is_recorded(self.message) and not self._owes_next_steps:
                return Processed.DUPLICATE
            self._ending = self._cut_short(failed)
        return failed

    def _cut_short(self, failed: Failed) -> tuple[Failed, Disposition]:
        """Repeat a call that could not finish if its task allows that, or else tell Celery that it has failed."""
        is_timeout = failed.cause is Cause.TIMED_OUT
        is_allowed = endings.may_repeat(self._task, after_time_limit=is_timeout)
        disposition = endings.repeat_or_give_up(failed, self._runs, is_allowed=is_allowed)
        if isinstance(disposition, GiveUp) and self._task is not None:
            with suppress(Exception):  # The call cannot be read, which a requeue would report.
                (self._request.report_time_limit if is_timeout else self._request.report_lost)()
        return failed, disposition

    def catch(self, error: BaseException) -> Failed:
        """Return the result for an exception. Once the task has been called, Celery has logged it."""
        if self._run is None or is_interrupt(error):
            return super().catch(error)
        if self._ending is None:  # The outcome could not be stored.
            self._ending = self._cut_short(endings.INTERRUPTED)
        failed = self._ending[0]
        consumer, message = self.consumer, self.message
        notify(consumer_failed, consumer=consumer, message=message, error=error, failed=failed)
        return failed

    def decide(self, result: Result) -> Disposition:
        """Return what happens to the call. A failure before the task was called may be retried."""
        if self._ending is not None:
            return self._ending[1]
        if self._is_revoked:
            return GiveUp("the call was revoked", Cause.STOPPED.value)
        if isinstance(result, Processed):
            return Ack(result)
        policy = outbox_settings().consumers.retry
        if result.cause in UNKNOWN_CAUSES:
            return wait_for_new_code(result, self.lease.unknown_for, timedelta.max, policy)
        if self.lease.delivery.was_interrupted:
            return GiveUp(result.reason, result.cause.value)
        return decide(result, self._runs, policy)

    # What the call is.

    @property
    def _database(self) -> Database:
        return self.lease.store.database

    @property
    def _runs(self) -> int:
        """The number of attempts since the task last asked for a retry, including this one."""
        return max(self.number - int(self.message.payload.get(rows.RETRIED_AT, 0)), 1)

    @property
    def _owes_next_steps(self) -> bool:
        return bool(self.message.payload.get(rows.HAS_RETURNED))

    @cached_property
    def _task(self) -> Any:
        intercept_calls(project_app())  # This worker may lack the setting.
        return task_named_in(self.message)

    @cached_property
    def _worker(self) -> WorkerState:
        return WorkerState.of(project_app())

    @cached_property
    def _request(self) -> StoredRequest:
        __traceback_hide__ = True
        call, is_repeated = stored_call(self.message), self._runs > 1
        try:
            return StoredRequest(self._task, call, self._worker, is_repeated=is_repeated)
        except (SerializationError, SerializerNotInstalled) as error:
            problem = f"cannot be decoded ({class_name(error)}). Check Celery's accept_content"
        raise MalformedMessage("call", problem)
