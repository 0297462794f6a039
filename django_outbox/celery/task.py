"""ConsumerMixin and ConsumerTask: the task as a consumer of the inbox."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from asyncio import CancelledError
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache, cached_property
from typing import Any, ClassVar, Final, NoReturn

from celery import Celery, Task
from celery.exceptions import (
    Ignore,
    MaxRetriesExceededError,
    Reject,
    Retry,
    SoftTimeLimitExceeded,
)
from celery.signals import worker_process_shutdown
from celery.utils.time import maybe_make_aware
from kombu import Connection, Exchange, Queue, pools

from django_outbox.amqp import is_brokers
from django_outbox.celery import compat
from django_outbox.celery.format import ARGS_REPR, KWARGS_REPR, from_celery
from django_outbox.celery.state import resending
from django_outbox.conf import outbox_settings
from django_outbox.consumers.delivery import AttemptRecord, report_failure
from django_outbox.consumers.headers import (
    POISON,
    STILL_TO_WAIT,
    dead_letter_headers,
    has_poison_mark,
    still_to_wait,
)
from django_outbox.consumers.inbox import failure_of, inbox_alias, process_once
from django_outbox.consumers.policy import (
    Ack,
    Failed,
    Failure,
    GiveUp,
    Postpone,
    Prefetch,
    Result,
    RetryLater,
    disposition_of,
)
from django_outbox.consumers.receiver import refuse_too_large
from django_outbox.consumers.registry import Consumer, Mode
from django_outbox.databases.errors import is_retryable, lost_connection
from django_outbox.encryption.exceptions import provider_outage
from django_outbox.error_details import error_message, error_summary
from django_outbox.exceptions import (
    ImproperlyConfiguredOutbox,
    MalformedMessage,
    PostponeMessage,
    RejectMessage,
    is_interrupt,
)
from django_outbox.log_repeats import counting_repeats
from django_outbox.logs import class_name
from django_outbox.messages import Message
from django_outbox.policies import RetryPolicy
from django_outbox.rabbitmq.topology import WorkQueue, topology
from django_outbox.text import printable

logger = logging.getLogger("django_outbox.consumers.celery")

# Republish a consumer task's own message: to be tried again later, or into the dead-letter queue.
#
# On RabbitMQ the copy is confirmed and mandatory, and only then is the delivery acknowledged: a message
# is in two places for a moment and never in none.


class DeadLettered(RejectMessage):
    """A copy of the message is in the dead-letter queue, so its delivery is to be acknowledged."""


def is_delivery(request: Any) -> bool:
    """Whether the task runs for a message of a broker: not eagerly, not called as a function."""
    return not (request.called_directly or request.is_eager)


def may_be_poison(request: Any) -> bool:
    """Whether the message, or the one that it is a copy of, was delivered before: every broker tells that much."""
    if not is_delivery(request):
        return False
    was_delivered = (request.delivery_info or {}).get("redelivered")
    return bool(was_delivered) or has_poison_mark(request.headers or {})


def is_on_rabbitmq(app: Any) -> bool:
    """Whether the app's messages come from RabbitMQ."""
    return bool(app.connection_for_read().transport.driver_type == "amqp")


def copied_headers(request: Any) -> dict[str, Any]:
    """The headers of a copy of the message.

    Without the rest of a wait that is over, and without what brokers write: RabbitMQ drops a message whose
    x-death looks like a cycle.
    """
    headers = {
        name: value
        for name, value in (request.headers or {}).items()
        if name != STILL_TO_WAIT and not is_brokers(name)
    }
    return {**headers, POISON: 1} if may_be_poison(request) else headers


@contextlib.contextmanager
def sending(task: Any, options: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The options of a call that sends this message again, with all that its broker can do.

    What Celery would show in place of the arguments stays a constant: it would be the payload.
    """
    options = {"argsrepr": ARGS_REPR, "kwargsrepr": KWARGS_REPR, **options}
    if not is_delivery(task.request):
        yield options
        return
    confirming: Connection = task.app.connection_for_write(
        transport_options={"confirm_publish": True}
    )
    if confirming.transport.driver_type != "amqp":
        with resending():
            yield {**options, **_visibility_options(confirming, options)}
        return
    with resending(), pools.connections[confirming].acquire(block=True) as connection:
        yield {
            "connection": connection,
            "mandatory": True,
            **options,
            **_wait_options(task.request, options),
        }


def dead_letter(task: Any, reason: str) -> bool:
    """Put a copy with the reason into the dead-letter queue. Raises whatever the transport raises.

    False: ``OUTBOX["TOPOLOGY"]`` does not have the queue it came from, so nobody knows where to.
    """
    work_queue = _work_queue(task.request)
    if work_queue is None:
        return False
    dead_letters = Queue(
        work_queue.dead_letter_queue,
        Exchange(topology().dead_letter_exchange),
        routing_key=work_queue.name,
        no_declare=True,
    )
    request = task.request
    notes = dead_letter_headers(reason, request.delivery_info["routing_key"])
    with sending(task, {"headers": {**copied_headers(request), **notes}}) as options:
        if "mandatory" not in options:
            return False
        # By its name: Celery would hold the arguments against the task's, and they may be what is wrong.
        task.app.send_task(
            task.name,
            request.args,
            request.kwargs,
            **{
                **request.as_execution_options(),
                **options,
                "expires": None,  # it stays until a person decides
                "queue": dead_letters,
                "exchange": dead_letters.exchange.name,
                "routing_key": dead_letters.routing_key,
            },
        )
    return True


def _visibility_options(connection: Any, options: dict[str, Any]) -> dict[str, Any]:
    """The first part of a wait that is too long for a worker's memory.

    Redis and its like deliver again what a worker has held for longer than ``visibility_timeout``.
    """
    longest = compat.visibility_timeout(connection) / 2
    countdown = options.get("countdown") or 0
    if not longest or countdown <= longest:
        return {}
    rest = {STILL_TO_WAIT: round((countdown - longest) * 1000)}
    return {"countdown": longest, "headers": {**options["headers"], **rest}}


def _wait_options(request: Any, options: dict[str, Any]) -> dict[str, Any]:
    work_queue, countdown = _work_queue(request), options.get("countdown")
    if not countdown or work_queue is None or not work_queue.wait_queues:
        return {}
    wait = work_queue.wait_for(timedelta(seconds=countdown))
    rest = {STILL_TO_WAIT: wait.left} if wait.left else {}
    return {
        "queue": Queue(wait.queue, Exchange(""), routing_key=wait.queue, no_declare=True),
        "exchange": "",
        "routing_key": wait.queue,
        "expiration": wait.time / 1000,
        "countdown": 0,
        "headers": {**options["headers"], **rest},
    }


def _work_queue(request: Any) -> WorkQueue | None:
    """The queue of ``OUTBOX["TOPOLOGY"]`` that the message was sent to by its name."""
    delivery = request.delivery_info or {}
    if delivery.get("exchange") or not delivery.get("routing_key"):
        return None
    return topology().queue_of(delivery["routing_key"])


#: Seconds that a task waits in place for its database before it gives its process to another message.
_OUTAGE_TIMEOUT: Final = 60.0
#: Seconds that a task holds a message whose copy the broker did not take: requeued, it comes again at once.
_REQUEUE_DELAY: Final = 1.0

#: What may not be changed without losing messages, and what would happen.
_SAFE_OPTIONS = {
    "acks_late": (True, "the message would be acknowledged before its effect is committed"),
    "reject_on_worker_lost": (True, "the message of a killed process would be acknowledged"),
    "acks_on_failure": (False, "a message whose handler raises would be acknowledged"),
    "acks_on_timeout": (False, "a message that ran out of time would be acknowledged"),
    "acks_on_failure_or_timeout": (False, "a message that fails would be acknowledged"),
    "retry_on_worker_lost": (False, "what kills its process would come again without a count"),
}
_LOSE_NO_MESSAGE = "django_outbox.celery.worker:LoseNoMessage"
_MISSING = object()


class ConsumerMixin:
    """Makes a Celery task class a consumer: ``class BookInvoice(ConsumerMixin, Task)``.

    ``run(self, message)`` is the handler. What it returns is ignored; the task's result is
    ``"handled"``, ``"duplicate"`` or ``"stale"``. ``self.retry``, ``autoretry_for`` and time limits
    work as in any task, and what they interrupt is rolled back. Raise ``RejectMessage`` or
    ``PostponeMessage`` to decide yourself.

    The attributes may be given to the decorator: ``@shared_task(base=ConsumerTask, topics=[…])``.
    """

    # Celery's own, for type checkers.
    app: Any
    name: Any
    request: Any
    run: Any
    default_retry_delay: Any
    time_limit: Any

    # By its name: only workers load it.
    Request: ClassVar[Any] = "django_outbox.celery.worker:ConsumerRequest"
    #: What a message that is given up ends with: a line in the worker's log, without a traceback.
    throws = (RejectMessage,)
    acks_late = True
    reject_on_worker_lost = True
    acks_on_failure = False
    acks_on_timeout = False
    #: What Celery below 5.7 reads in place of the two above.
    acks_on_failure_or_timeout = False
    retry_on_worker_lost = False

    #: The name in the inbox: keep it when the task moves. Empty: the task's name.
    consumer_name: str = ""
    #: Topic patterns that the task takes; a message of another topic is dead-lettered. Empty: all.
    topics: tuple[str, ...] | list[str] = ()
    mode: Mode | str = Mode.TRANSACTIONAL
    drop_stale: bool = False
    #: Attempts before the dead-letter exchange; None: ``max_retries + 1`` where the task has that
    #: option, else ``OUTBOX["CONSUMERS"]["MAX_ATTEMPTS"]``.
    max_attempts: int | None = None
    #: The alias that inbox row and effect are written to; None: what the routers say.
    database: str | None = None

    def __call__(self, argument: object = _MISSING, *args: Any, **kwargs: Any) -> str:
        """Handle the event once. Celery calls this with the event, tests may with a ``Message``."""
        if isinstance(argument, Message):
            return process_once(self.declared, argument).name.lower()
        if is_delivery(self.request):
            _count_repeats()
            if left := still_to_wait(self.request.headers or {}):
                self._send_again(left, is_counted=False)
        deadline = time.monotonic() + self._outage_timeout
        while True:
            result, error = self._attempt(argument, args, kwargs)
            match disposition_of(result, self._attempts, self.retry_policy):
                case Ack(processed):
                    return processed.name.lower()
                case GiveUp(reason):
                    raise self._give_up(reason, error)
                case Postpone(delay, reason, is_outage=True) if (
                    time.monotonic() + delay.total_seconds() < deadline
                ):
                    # Every message that is fetched meanwhile would fail as well.
                    logger.warning(
                        "%s: waiting: %s",
                        self.declared.name,
                        reason,
                        extra=self._extra("delivery_waits", reason),
                    )
                    try:
                        time.sleep(delay.total_seconds())
                    except SoftTimeLimitExceeded:
                        self._send_again(delay, is_counted=False)
                case again:
                    logger.warning(
                        "%s: message %r comes again in %.1f s: %s",
                        self.declared.name,
                        self._id,
                        again.delay.total_seconds(),
                        again.reason,
                        extra=self._extra("delivery_retried", again.reason),
                    )
                    self._send_again(again.delay, is_counted=isinstance(again, RetryLater))

    @classmethod
    def on_bound(cls, app: Celery) -> None:
        """Refuse options under which messages would be lost, and have the app's workers lose none.

        Called by Celery.
        """
        for option, (safe, danger) in _SAFE_OPTIONS.items():
            if getattr(cls, option) is not safe:
                raise ImproperlyConfiguredOutbox(
                    f"Task {getattr(cls, 'name', cls.__name__)!r}: {option}={not safe} is not for a"
                    f" consumer: {danger}. Leave the option out."
                )
        app.steps["consumer"].add(_LOSE_NO_MESSAGE)
        parent: Any = super()
        parent.on_bound(app)

    @cached_property
    def declared(self) -> Consumer:
        """This task as a consumer of the inbox."""
        return Consumer(
            name=self.consumer_name or self.name,
            patterns=tuple(self.topics),
            handler=self.run,
            mode=Mode(self.mode),
            drop_stale=self.drop_stale,
            max_attempts=self.max_attempts,
            database=self.database,
        )

    @property
    def retry_policy(self) -> RetryPolicy:
        """How often and how long apart the task is tried."""
        configured = outbox_settings().consumers.retry
        limit = self.max_attempts
        option = getattr(type(self), "max_retries", None)
        if limit is None and isinstance(option, int):
            limit = option + 1
        return replace(configured, max_attempts=limit or configured.max_attempts)

    @property
    def max_retries(self) -> int:
        """What ``self.retry`` and ``autoretry_for`` hold to, too. A task may set a number instead."""
        return self.retry_policy.max_attempts - 1

    def retry(
        self,
        *args: Any,
        countdown: float | None = None,
        eta: datetime | None = None,
        **kwargs: Any,
    ) -> Any:
        """Celery's ``retry``, with the new message confirmed by the broker before this one is done.

        Where ``OUTBOX["TOPOLOGY"]`` has the queue, the message waits in a wait queue instead of in
        this worker's memory. Where it could not be sent, the delivery is put back, not given up. It
        always raises: a task that returned would be done with its message. Asked for because of an
        error that decides by itself what becomes of the message, it raises that one.
        """
        if _is_no_failed_attempt(kwargs.get("exc")):
            raise kwargs["exc"]
        parent: Any = super()
        wait: Any = countdown
        if wait is None:
            wait = self.default_retry_delay if eta is None else _seconds_until(eta)
        given = {"headers": copied_headers(self.request), **kwargs, "countdown": wait}
        try:
            with sending(self, given) as options:
                return parent.retry(*args, **{**options, "throw": True})
        except Reject as error:
            raise self._requeue(_reason(error)) from None
        except Retry as error:
            error.when = wait  # for the log: the call's own countdown is none where a queue waits
            raise
        except Ignore:
            raise
        except MaxRetriesExceededError:
            # Its text holds the arguments, so the payload.
            raise RejectMessage("no retries are left") from None
        except Exception:
            # The handler's own error: no retries left, or called outside of a worker.
            self.request.outbox_gave_up = True
            raise

    def _attempt(
        self, argument: object, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[Result, Exception | None]:
        """Make one attempt; its result, and the error that it ended with."""
        message: Message | None = None
        try:
            message = self._message(argument, args, kwargs)
            if self.topics and not self.declared.takes(message.topic):
                return Failed(Failure.REJECTED, "the task does not take its topic"), None
            if may_be_poison(self.request):
                return self._process_recorded(message), None
            return self._process(message), None
        # Celery logs these with all that led to them, whose texts may hold values.
        except Retry as error:
            raise _without_values(error) from None
        except Reject as error:
            raise Reject(_reason(error), requeue=error.args[1]) from None
        except Ignore as error:
            raise error from None
        except Exception as error:
            failed = failure_of(error, inbox_alias(self.declared))
            if getattr(self.request, "outbox_gave_up", False):
                reason = f"{failed.reason}, no retries are left"
                failed = Failed(Failure.REJECTED, reason, details=failed.details)
            if message is not None:
                report_failure(self.declared, message, error, failed)
            return failed, error

    def _process(self, message: Message) -> Result:
        began = time.monotonic()
        try:
            return process_once(self.declared, message)
        except SystemExit:
            # It ends a process of the pool, whose worker notices. A thread's end nobody would notice, and
            # the message would never be acknowledged.
            if threading.current_thread() is threading.main_thread():
                raise
            return Failed(Failure.RAISED, "SystemExit")
        except (CancelledError, GeneratorExit, BaseExceptionGroup) as error:
            # Not every BaseException: gevent and eventlet stop a task with exceptions of their own.
            if isinstance(error, Exception) or is_interrupt(error):
                raise
            return Failed(Failure.RAISED, class_name(error), details=error_message(error))
        finally:
            self._check_prefetch(time.monotonic() - began)

    def _check_prefetch(self, seconds: float) -> None:
        """Warn where the last message that the worker fetches for this process would wait too long."""
        fetched = self.app.conf.worker_prefetch_multiplier
        if not fetched or not is_delivery(self.request):
            return
        timeout = outbox_settings().consumers.consumer_timeout.total_seconds()
        prefetch = _prefetch(fetched, timeout)
        prefetch.record_duration(seconds, 1)
        if prefetch.needs_resize(fetched) and is_on_rabbitmq(self.app):
            logger.warning(
                "%s: a message takes %.1f s in this process, for which the worker fetches %d in advance."
                " RabbitMQ waits %g s for an ack (consumer_timeout), then takes them all back, until they"
                " reach their delivery limit. Set worker_prefetch_multiplier to %d.",
                self.declared.name,
                prefetch.seconds,
                fetched,
                timeout,
                prefetch.fitting,
                extra={
                    "event": "prefetch_too_large",
                    "consumer": self.declared.name,
                    "prefetch": prefetch.fitting,
                },
            )

    def _process_recorded(self, message: Message) -> Result:
        """Process what may be a poison message: see ``AttemptRecord``."""
        # In every pool but prefork a task's crash ends the worker itself, with the acks that it has not sent yet.
        is_kept = not compat.is_pool_process()
        record = AttemptRecord(message, (self.declared,), f"at work: {self.declared.name}", is_kept)
        # An outage that is waited for in place may have kept this delivery's own record from being deleted.
        if not getattr(self.request, "outbox_recorded", False) and (
            unfinished := record.unfinished(self.retry_policy.max_attempts)
        ):
            attempt, result = unfinished
            self.request.retries = attempt - 1
            return result
        self.request.outbox_recorded = True
        with record.recorded(message.attempt):
            return self._process(message)

    def _message(self, argument: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Message:
        if argument is _MISSING or args or kwargs:
            raise MalformedMessage("task", "is not called with one argument, the event")
        message = from_celery(
            argument,
            headers=self.request.headers,
            task_id=self.request.id or "",
            task=self.declared.name,
            attempt=self._attempts,
        )
        refuse_too_large(message.body.encode())
        return message

    def _extra(self, event: str, reason: str) -> dict[str, Any]:
        return {
            "event": event,
            "consumer": self.declared.name,
            "message_id": self._id,
            "attempt": self._attempts,
            "reason": reason,
        }

    @property
    def _id(self) -> str:
        return str(self.request.id)

    @property
    def _attempts(self) -> int:
        """How often it was tried, this attempt included.

        Not by its deliveries: the broker counts those too that a worker had only fetched in advance.
        """
        return int(self.request.retries or 0) + 1

    @property
    def _outage_timeout(self) -> float:
        """Seconds to wait in place for the database: a hard time limit would charge the message."""
        limit = (self.request.timelimit or (None,))[0] or self.time_limit
        return min(_OUTAGE_TIMEOUT, limit / 2) if limit else _OUTAGE_TIMEOUT

    def _send_again(self, delay: timedelta, *, is_counted: bool) -> NoReturn:
        """Send the message again and end this delivery: raises ``Retry``."""
        countdown = delay.total_seconds()
        if is_counted or not is_delivery(self.request):
            raise self.retry(countdown=countdown)
        task: Any = self
        given = {"countdown": countdown, "headers": copied_headers(self.request)}
        try:
            with sending(self, given) as options:
                signature = task.signature_from_request(retries=self.request.retries, **options)
                signature.apply_async()
        except Exception as error:
            raise self._requeue(class_name(error)) from None
        raise Retry(f"Postponed for {countdown:.1f} s", sig=signature)

    def _give_up(self, reason: str, error: Exception | None) -> Exception:
        """What to raise for a message that is not to be tried again."""
        logger.error(
            "%s: message %r is given up: %s",
            self.declared.name,
            self._id,
            reason,
            extra=self._extra("delivery_set_aside", reason),
        )
        if not is_delivery(self.request):
            return error or RejectMessage(reason)
        # The handler's own error is not raised: Celery would log its text, which may hold values.
        details = "" if error is None else error_message(error)
        result = printable(reason)
        if details not in result:
            result += f": {details}"
        try:
            return DeadLettered(result) if dead_letter(self, reason) else RejectMessage(result)
        except Exception as trouble:  # each transport has errors of its own
            logger.warning(
                "%s: message %r is rejected, without the reason in its headers: %s",
                self.declared.name,
                self._id,
                type(trouble).__name__,
                extra=self._extra("delivery_rejected", reason),
            )
            return RejectMessage(result)

    def _requeue(self, reason: str) -> Reject:
        """What to raise where the broker did not take the message; after a moment, for it comes at once."""
        with contextlib.suppress(SoftTimeLimitExceeded):
            time.sleep(_REQUEUE_DELAY)
        return Reject(f"the message could not be sent again: {reason}", requeue=True)


class ConsumerTask(ConsumerMixin, Task):  # type: ignore[misc, type-arg] # generic in the stubs only
    """The base of a consumer: ``@shared_task(base=ConsumerTask, bind=True, name="ledger.book")``."""

    abstract = True


@cache
def _count_repeats() -> None:
    """Once in each process of a worker: those of a pool are forked from one that handles nothing."""
    counting = contextlib.ExitStack()
    counting.enter_context(counting_repeats())
    worker_process_shutdown.connect(lambda **kwargs: counting.close(), weak=False)


@cache
def _prefetch(fetched: int, timeout: float) -> Prefetch:
    """How long messages take in this process, whichever tasks they are for."""
    return Prefetch(fetched, 1, timeout)


def _is_no_failed_attempt(error: object) -> bool:
    """Whether Celery is not to count the error as a failed attempt, as ``autoretry_for=(Exception,)`` would.

    The handler has decided, a database or a key provider is down, or the database took the transaction back.
    """
    if isinstance(error, RejectMessage | PostponeMessage):
        return True
    return isinstance(error, BaseException) and (
        lost_connection(error) or is_retryable(error) or provider_outage(error) is not None
    )


def _seconds_until(eta: datetime) -> float:
    return max((maybe_make_aware(eta) - datetime.now(UTC)).total_seconds(), 0.0)


def _without_values(retry: Any) -> Any:
    """Celery logs and stores the error for which a task is retried, whose text may hold values."""
    if isinstance(retry.exc, BaseException):
        compat.replace_retry_cause(retry, error_summary(retry.exc))
    return retry


def _reason(reject: Reject) -> str:
    reason = reject.args[0]
    return class_name(reason) if isinstance(reason, BaseException) else str(reason)
