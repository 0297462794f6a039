"""Running Django tasks in a worker, which is ``outbox_consume`` or a relay with the local publisher.

The result is stored in a ``TaskRun`` row, which is created by the first attempt. By default, a task
runs in the same transaction that writes its inbox row and its result.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from functools import lru_cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from django.db import Error as DatabaseError
from django.utils import timezone
from django.utils.module_loading import import_string

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.attempt import Attempt, LeaseLost
from django_outbox.consumers.effect import Effect, apply_once, apply_without_transaction, caused_by
from django_outbox.consumers.inbox import InboxCache, failure_of, inbox_for, inbox_name, inbox_row
from django_outbox.consumers.lost_connections import record_success
from django_outbox.consumers.policy import Failed, Failure, Processed, may_be_retried
from django_outbox.consumers.registry import (
    Consumer,
    Mode,
    is_registered,
    register_declared,
)
from django_outbox.consumers.replies import replying_as
from django_outbox.databases import Database, database_for, outbox_alias
from django_outbox.databases.clock import DatabaseNow, as_model_value
from django_outbox.databases.guarding import Remedies, TransactionGuard
from django_outbox.databases.mysql_json import json_value
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.source import LeasedDelivery
from django_outbox.django_tasks.compat import (
    FAILED,
    READY,
    RUNNING,
    SUCCESSFUL,
    default_framework,
    framework_of,
    is_task,
)
from django_outbox.django_tasks.deliveries import (
    UNKNOWN_WORKER,
    delivery_of,
    first_run,
    success_statement,
)
from django_outbox.django_tasks.expiring import expire_if_late
from django_outbox.django_tasks.options import options_loader, options_of_message
from django_outbox.django_tasks.results import build_result, encrypt_value, error_entry, runs_alias
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.exceptions import (
    EncryptionError,
    provider_outage,
)
from django_outbox.encryption.jwe import is_wrapper
from django_outbox.exceptions import (
    MessageInProgress,
    UnknownTask,
    UnstorableReturnValue,
    is_interrupt,
)
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.error_details import bare_traceback, error_traceback
from django_outbox.foundation.orm.inserting import unless_stored
from django_outbox.messages import Message
from django_outbox.messages.routing import DJANGO_TASKS
from django_outbox.models import OutboxMessage, TaskRun
from django_outbox.parts import has_keyring
from django_outbox.producer.packed import refuse_unstorable
from django_outbox.producer.validation import json_text
from django_outbox.signals import notify
from django_outbox.tenants import (
    UnknownTenant,
    bound_to_tenant,
    in_tenant_of,
)

if TYPE_CHECKING:
    from django.tasks.base import TaskResult

#: The name of the consumer that runs tasks.
CONSUMER: Final = TASK_CONSUMER
_RETURNED_NOTHING: Final = json.dumps({"return_value": None})


def register_consumer() -> None:
    """Register the consumer that runs Django tasks, unless it is already registered."""
    if not is_registered(CONSUMER):
        # Use mode "seen", which opens no transaction. The RUNNING status must be visible to other
        # processes, and a @non_atomic task must run without a transaction.
        register_declared(
            Consumer(
                name=CONSUMER,
                patterns=(f"{DJANGO_TASKS}.#",),
                handler=run_task,
                mode=Mode.SEEN,
                open=False,
                attempt_class=TaskAttempt,
                prepare=_decode_ahead,
                options_of=options_of_message,
                options_loader=options_loader,
                has_outages_by_topic=True,
                on_give_up=_react,
            )
        )


def run_task(message: Message) -> Processed:
    """Run the Django task that the message names, and store its result in its ``TaskRun`` row.

    Return ``HANDLED``, or ``DUPLICATE`` if the task has already been processed, or ``EXPIRED`` if it
    has missed its deadline. An exception from the task is stored and re-raised.
    """
    __traceback_hide__ = True
    return TaskAttempt(_EFFECTS, message).apply(message)


def _react(message: Message, cause: Cause) -> None:
    """Call the ``on_give_up`` function of a task that has become a dead letter, with its result."""
    __traceback_hide__ = True
    run = TaskRun.objects.using(runs_alias()).filter(message_id=message.id).first()
    result = _result_of(message, run, FAILED)  # This imports the task.
    if react := options_of_message(message).on_give_up:
        react(result, cause)


class TaskAttempt(Attempt):
    """An attempt to run a Django task. It changes the ``TaskRun`` only while it holds its lease."""

    lease: LeasedDelivery | None
    is_called = False
    """Whether the task's function has been called."""
    _is_success_stored = False

    @property
    def has_transaction(self) -> bool:
        """Whether the task is not ``@non_atomic``."""
        return is_atomic(self.message)

    @property
    def has_reaction(self) -> bool:
        """Whether the task has ``on_give_up``, or had it when it was enqueued."""
        payload = self.message.payload
        is_marked = isinstance(payload, dict) and payload.get("on_give_up")
        return bool(is_marked or options_of_message(self.message).on_give_up)

    def counted(self, error: BaseException, failed: Failed) -> Failed:
        """Count no outage after the task's success is stored, because the next attempt would find that."""
        return failed if self._is_success_stored else super().counted(error, failed)

    def writing(self) -> AbstractContextManager[object]:
        """Return the block in which to store a result outside the task's transaction."""
        database = self.lease.store.database if self.lease else None
        is_apart = database is not None and database.alias != runs_alias()
        if database and is_apart and not database.connection.features.has_select_for_update:
            # SQLite locks the whole file, which would keep out a write through another alias.
            with super().writing():
                return nullcontext()
        return super().writing()

    def apply(self, message: Message) -> Processed:
        """Run the task, as ``run_task()`` describes."""
        __traceback_hide__ = True
        delivery = self.lease.delivery if self.lease else None
        call = None
        if expire_if_late(message, delivery):
            return Processed.EXPIRED
        if delivery is not None:
            # A call is used only once, because the task may change its arguments.
            call = delivery.prepared
            delivery.prepared = None
        if call is None:
            if delivery is not None and (missing := _missing_from_code(message)):
                delivery.may_have_run = False
                raise UnknownTask(missing)
            _require_key_provider(message)
        with caused_by(CONSUMER, message):
            run = None
            inbox = None
            error = None
            is_recorded = _delivery_records_attempt(self.lease, message)
            if not (is_recorded and (call or is_atomic(message))):
                name = inbox_name(_EFFECTS)
                inbox = inbox_for(runs_alias(), Mode.SEEN)
                if inbox.contains(name, message):
                    return Processed.DUPLICATE
                with self.writing():
                    call = None
                    run = _begin(message, delivery)
                if run is None:
                    inbox.add(name, inbox_row(message))
                    return Processed.DUPLICATE
            try:
                call = call or _Call(message, run)
                call.start(self)
                if run and not is_atomic(message):
                    processed = self._run_without_transaction(message, run, call)
                else:
                    ack = self.before_commit
                    [processed] = apply_once(_EFFECTS, [message], call, before_commit=ack)
                if processed is Processed.HANDLED:
                    call.announce_success()
            except BaseException as raised:
                if is_interrupt(raised):
                    raise
                error = raised
                finished = self._store_error(message, run, error)
            if error is not None:
                # Send the signal outside the except block. Otherwise, Django's signal receiver would
                # log the exception's text, which may contain personal data.
                if finished:
                    _send_task_finished(message, finished)
                raise error
            if inbox and (isinstance(inbox, InboxCache) or not is_atomic(message)):
                inbox.add(name, inbox_row(message))
            return processed

    def announce_dead(self, reason: str) -> None:
        """Mark the task's ``TaskRun`` as failed, because its message is being dead-lettered.

        Do nothing if the task was never attempted or has already finished. ``reason`` is stored as an
        error if the last attempt crashed without storing one.
        """
        __traceback_hide__ = True
        message = self.message.identified()
        with suppress(UnknownTenant, LeaseLost), in_tenant_of(message):
            with self.writing():
                run = _stored_run(message, UNKNOWN_WORKER)
                if run is None or run.status in (SUCCESSFUL, FAILED):
                    return
                if run.status == RUNNING:  # The last attempt crashed without storing an error.
                    run.errors = [*run.errors, error_entry(reason)]
                now: Any = DatabaseNow()
                run.status = FAILED
                run.finished_at = now
                run.save(update_fields=["status", "finished_at", "errors"])
            _send_task_finished(message, run)

    def note_abandoned(self, message: Message, error: Exception) -> None:
        """Add the error to the result of a task that has ignored its interruption."""
        with in_tenant_of(message):
            self._note_error(message, None, error, is_final=False)

    def _run_without_transaction(self, message: Message, run: TaskRun, call: _Call) -> Processed:
        __traceback_hide__ = True
        with bound_to_tenant():
            returned = apply_without_transaction(_EFFECTS, message, call)

        def store() -> None:
            __traceback_hide__ = True
            with self.writing():
                call.store(returned)

        try:
            record_success(runs_alias(), store)
        except DatabaseError, LeaseLost:
            raise
        except Exception as error:  # A retry or a requeue would repeat work that is committed.
            self._note_error(message, run, error, is_final=True)
        else:
            self._is_success_stored = True
        return Processed.HANDLED

    def _store_error(
        self, message: Message, run: TaskRun | None, error: BaseException
    ) -> TaskRun | None:
        """Store the error of an attempt. Return the task's ``TaskRun`` if there will be no retry."""
        failed = self._classify(error)
        is_final = not self.lease and _is_final_in_relay(message, failed)
        with suppress(DatabaseError):  # Do not hide the attempt's own error.
            run = self._note_error(message, run, error, is_final=is_final)
        return run if is_final else None

    def _note_error(
        self, message: Message, run: TaskRun | None, error: BaseException, *, is_final: bool
    ) -> TaskRun | None:
        """Add the error to the task's result and return it, unless the lease was lost."""
        failed = self._classify(error)
        is_waiting = failed.failure in (Failure.POSTPONED, Failure.UNAVAILABLE)
        with suppress(LeaseLost), self.writing():
            if run := run or _stored_run(message, _worker_id()):
                # The number of worker ids is the number of attempts. Waiting for another worker or
                # for a service is not an attempt, so its id is removed.
                if is_waiting and (not self.is_called or failed.cause is Cause.SERVICE_DOWN):
                    run.worker_ids = run.worker_ids[:-1]
                _add_error(run, error, failed, is_final=is_final, has_lease=bool(self.lease))
            return run
        return None

    def _classify(self, error: BaseException) -> Failed:
        failed = self.counted(error, failure_of(error, runs_alias()))
        return result if isinstance(result := self.apply_outage_on(failed), Failed) else failed


#: The consumer whose inbox row and options apply to a task's call. Its handler is not used.
_EFFECTS: Final = Consumer(
    name=CONSUMER, handler=run_task, open=False, options_of=options_of_message
)


class _Call(Effect):
    """A decoded task message, for one attempt.

    ``run`` is the task's ``TaskRun`` row, or None if only its delivery records this attempt.
    """

    def __init__(self, message: Message, run: TaskRun | None) -> None:
        __traceback_hide__ = True
        self._message = message
        self._run = run
        self._returned = None
        self._result = _result_of(message, run)
        """What the task and the signal ``task_started`` receive."""
        self._finished = self._result if run else _result_of(message, None)
        """What ``task_finished`` receives if there is no ``TaskRun`` yet.

        It has its own copy of the arguments, because the task may change those of ``_result``.
        """
        self._framework = framework_of(self._result.task)
        self._backend = type(self._result.task.get_backend())

    def start(self, attempt: TaskAttempt) -> None:
        """Begin the attempt, and send ``task_started``."""
        self._attempt = attempt
        self._lease = attempt.lease
        self.on_abandon = partial(attempt.note_abandoned, self._message)
        if self._run is None:
            now = timezone.now()
            worker = _worker_id()
            for result in (self._result, self._finished):
                self._framework.update(
                    result, started_at=now, last_attempted_at=now, worker_ids=[worker]
                )
        if self._framework.task_started:
            notify(self._framework.task_started, self._backend, task_result=self._result)

    @contextmanager
    def prepared(self, consumer: Consumer, new: list[Message]) -> Iterator[Callable[[], object]]:
        self._attempt.is_called = True
        call = partial(self._framework.call, self._result)
        if self._attempt.is_only_chance:
            call = partial(self._attempt.use_only_chance, call)
        with replying_as(self._result.task.module_path, consumer):
            yield call

    def guard(self, consumer: Consumer, database: Database) -> TransactionGuard:
        return TransactionGuard(database, Remedies(without_transaction="give the task @non_atomic"))

    def store(self, returned: object) -> None:
        __traceback_hide__ = True
        self._returned = _succeed(self._message, self._run, self._lease, returned)

    def announce_success(self) -> None:
        if self._run:
            _send_task_finished(self._message, self._run)
            return
        result = self._finished
        now = timezone.now()
        self._framework.update(
            result, status=SUCCESSFUL, finished_at=now, _return_value=self._returned
        )
        notify(self._framework.signals.task_finished, self._backend, task_result=result)


def _missing_from_code(message: Message) -> str:
    """Return what this process lacks to run a task that newer code enqueued, or an empty string.

    Any other error, such as one inside the task's module, is left to the attempt.
    """
    with suppress(Exception):
        payload = message.payload
        module, _, name = payload["task"].rpartition(".")
        try:
            task = getattr(import_module(module), name, None)
        except ModuleNotFoundError as error:
            if not f"{module}.".startswith(f"{error.name}."):
                raise
            task = None
        if not is_task(task):
            return f"the task {payload['task']!r} is not in this worker's code"
        alias = payload["backend"]
        queue = payload["queue_name"]
        task_backends = framework_of(task).backends
        if alias not in task_backends:
            return f"the task backend {alias!r} is not in this worker's TASKS setting"
        if (queues := task_backends[alias].queues) and queue not in queues:
            return f"the task queue {queue!r} is not in this worker's TASKS setting"
    return ""


def _delivery_records_attempt(lease: LeasedDelivery | None, message: Message) -> bool:
    """Return whether an atomic task can run without first committing a ``TaskRun`` with the status
    ``RUNNING``.

    That is possible for the first attempt on the database transport. The delivery shows that the
    task is running, so the ``TaskRun`` is written only once, with the result.
    """
    if lease is None or lease.delivery.was_attempted:
        return False
    if (alias := runs_alias()) != outbox_alias() or alias != lease.store.database.alias:
        return False
    # An old message may be the replay of a task that has succeeded and whose inbox row has been pruned.
    kept = outbox_settings().retention.processed
    created = message.created_at
    return kept is None or (created is not None and datetime.now(UTC) - created < kept)


def _decode_ahead(message: Message) -> _Call | None:
    """Decode the first attempt of an atomic task before its turn, or return None.

    No module is imported and nothing is decrypted, because a crash or an error must count against
    the task that causes it.
    """
    with suppress(Exception):  # The attempt raises it again, and stores it.
        payload = message.payload
        is_imported = payload["task"].rpartition(".")[0] in sys.modules
        if is_imported and not is_wrapper(payload["arguments"]) and is_atomic(message):
            return _Call(message, None)
    return None


def is_atomic(message: Message) -> bool:
    """Return False for a ``@non_atomic`` task, and for one that cannot be imported."""
    try:
        function = import_string(message.payload["task"]).func
    except Exception:  # The attempt stores the error.
        return False
    return not getattr(function, "django_outbox_non_atomic", False)


def _stored_run(message: Message, worker: str = "") -> TaskRun | None:
    """Return the task's ``TaskRun`` row, or None if the task was never attempted.

    If there is no row yet, but the task's delivery shows an attempt, create the row from the
    delivery. ``worker`` is the worker id to record in it, by default the one in the delivery.
    """
    runs = TaskRun.objects.using(runs_alias()).filter(message_id=message.id)
    if (run := runs.first()) is not None:
        return run
    if (run := first_run(delivery_of(message.id), message.id, worker)) is None:
        return None
    database_for(runs.db).insert_missing([run])
    return runs.first()


def _worker_id() -> str:
    return _name_of_process(os.getpid())


@lru_cache(maxsize=1)
def _name_of_process(pid: int) -> str:
    return f"{socket.gethostname()}:{pid}"


def _require_key_provider(message: Message) -> None:
    """Raise an error if the arguments are encrypted and the encryption key provider is down.

    This is checked before the attempt is recorded. Any other problem with the encryption keys
    occurs during the attempt and is stored in the task's result.
    """
    __traceback_hide__ = True
    if isinstance(message.payload, dict) and is_wrapper(message.payload.get("arguments")):
        try:
            keyring()
        except EncryptionError as error:
            if provider_outage(error):
                raise


def _begin(message: Message, delivery: ClaimedDelivery | None) -> TaskRun | None:
    """Record that an attempt starts, by committing the task's ``TaskRun`` with the status
    ``RUNNING``.

    Return that row, or None if the task has already succeeded.
    """
    runs = TaskRun.objects.using(runs_alias())
    worker = _worker_id()
    if delivery is not None and delivery.was_interrupted:
        run = _stored_run(message, UNKNOWN_WORKER)
    else:
        run = runs.filter(message_id=message.id).first()
    if run is None:
        now: Any = DatabaseNow()
        run = TaskRun(message_id=message.id, started_at=now, last_attempted_at=now)
        run.status = RUNNING
        run.worker_ids = [worker]
        with unless_stored(runs.filter(message_id=message.id)):
            with database_for(runs.db).atomic():
                run.save(using=runs.db, force_insert=True)
            return run
        raise MessageInProgress
    is_new_attempt = (
        runs.filter(pk=run.pk)
        .exclude(status=SUCCESSFUL)
        .update(
            status=RUNNING,
            last_attempted_at=DatabaseNow(),
            finished_at=None,
            worker_ids=[*run.worker_ids, worker],
        )
    )
    run.refresh_from_db(using=runs.db)
    return run if is_new_attempt else None


def _succeed(
    message: Message, run: TaskRun | None, lease: LeasedDelivery | None, returned: Any
) -> Any:
    """Store that the task has succeeded, and return its return value in the form that was stored."""
    __traceback_hide__ = True
    database = database_for(runs_alias())
    text = _RETURNED_NOTHING
    with _refusing_return_value():
        if returned is not None:
            # This turns numbers that are keys into strings, as Django's other backends do.
            returned = json.loads(json.dumps(default_framework().normalize_json(returned)))
            text = json_text(message.topic, {"return_value": returned})
    value: Any = {"return_value": returned}
    if is_wrapper(message.payload["arguments"]):
        value = encrypt_value(value, message.topic, message.id, "return_value", runs_alias())
        text = json.dumps(value)
    with _refusing_return_value():
        refuse_unstorable(database, message.topic, text)
        exact = json_value(database.connection, text, message.topic)
    if run is None and lease is not None:
        lease.result = success_statement(database, _worker_id(), exact)
    elif run is not None:
        now: Any = DatabaseNow()
        run.status = SUCCESSFUL
        run.finished_at = now
        run.return_value = value
        run.save(update_fields=["status", "finished_at", "return_value"])
    return returned


@contextmanager
def _refusing_return_value() -> Iterator[None]:
    """Turn an error in the block into ``UnstorableReturnValue``, because a retry would repeat it."""
    __traceback_hide__ = True
    try:
        yield
    except DatabaseError:
        raise
    except Exception as error:
        reason = f"the task's return value cannot be stored as JSON ({class_name(error)})"
        raise UnstorableReturnValue(reason) from error


def _add_error(
    run: TaskRun, error: BaseException, failed: Failed, *, is_final: bool, has_lease: bool
) -> None:
    """Add the error to the task's result, and set its status to ``FAILED`` or ``READY``.

    The status is ``FAILED`` if ``is_final`` says that there will be no retry. A postponement or an
    outage is not added as an error, and a task that has succeeded is left unchanged. A task that
    has finally failed is changed only by the worker that holds its lease, after a replay. The
    exception's message is included only if ``SHOW_ERROR_DETAILS`` allows it and there is no keyring,
    with which the stored failure has it encrypted.
    """
    if isinstance(error, UnstorableReturnValue):
        error = error.__cause__ or error
    kind = type(error)
    if failed.failure not in (Failure.POSTPONED, Failure.UNAVAILABLE):
        path = f"{kind.__module__}.{kind.__qualname__}"
        describe = bare_traceback if has_keyring() else error_traceback
        text = f"{describe(error)}\n"
        run.errors = [*run.errors, {"exception_class_path": path, "traceback": text}]
    status = READY
    finished_at = None
    if is_final:
        status = FAILED
        finished_at = DatabaseNow()
    # The task may still have succeeded, in another worker or in a commit whose confirmation was
    # lost.
    runs = TaskRun.objects.using(runs_alias()).filter(pk=run.pk)
    if run.status != FAILED or not has_lease:
        runs = runs.exclude(status=FAILED)
    runs.exclude(status=SUCCESSFUL).update(
        status=status,
        finished_at=finished_at,
        errors=run.errors,
        worker_ids=run.worker_ids,
    )
    run.refresh_from_db(using=runs.db)


def _is_final_in_relay(message: Message, failed: Failed) -> bool:
    """Return whether a relay ran the task and will not retry it.

    For tasks that come from a broker or a delivery, the worker calls ``announce_dead()`` instead.
    """
    if failed.failure in (Failure.POSTPONED, Failure.UNAVAILABLE):
        return False
    with suppress(DatabaseError):
        messages = OutboxMessage.objects.using(outbox_alias())
        if messages.pending().filter(message_id=message.id).exists():
            policy = options_of_message(message).applied_to(outbox_settings().retry)
            return not may_be_retried(failed, policy) or message.attempt >= policy.max_attempts
    return False


def _send_task_finished(message: Message, run: TaskRun) -> None:
    # No result can be built if the task cannot be imported or the key for its arguments is missing.
    with suppress(Exception):
        result = _result_of(message, run)
        signals = framework_of(result.task).signals
        notify(signals.task_finished, type(result.task.get_backend()), task_result=result)


def _result_of(message: Message, run: TaskRun | None, status: str = "") -> TaskResult[..., Any]:
    """Return the result that ``run`` describes. Without one, its status is ``RUNNING``."""
    __traceback_hide__ = True
    enqueued_at = message.created_at and as_model_value(message.created_at)
    if not status:
        status = run.status if run else RUNNING
    return build_result(message.id, message.topic, message.payload, enqueued_at, run, status)
