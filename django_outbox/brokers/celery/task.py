"""``ConsumerMixin`` and ``ConsumerTask``, which make a Celery task skip duplicate messages.

A project's ``celery.py`` may import this module before Django is set up, so code that needs models is
imported where it is used.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache, cached_property, partial
from typing import TYPE_CHECKING, Any, ClassVar, Final, NoReturn, cast

from amqp.exceptions import AMQPError, MessageNacked
from celery import Celery, Task, current_app
from celery.app.task import Context
from celery.app.utils import find_app
from celery.exceptions import (
    Ignore,
    MaxRetriesExceededError,
    Reject,
    Retry,
    SoftTimeLimitExceeded,
)
from celery.utils.time import maybe_make_aware
from kombu import Connection, Exchange, Queue, pools
from kombu.exceptions import OperationalError

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.app import send_heartbeats
from django_outbox.brokers.celery.format import ARGS_REPR, KWARGS_REPR, from_celery
from django_outbox.brokers.celery.hooks import ending_of, error_before_start, guard_hooks
from django_outbox.brokers.celery.queues import is_on_rabbitmq
from django_outbox.brokers.celery.state import count_repeats, resending
from django_outbox.brokers.rabbitmq.topology import WorkQueue, topology
from django_outbox.causes import Cause
from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.consumers.options import AttemptOptions, Exceptions, takes_arguments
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
from django_outbox.consumers.registry import Consumer, Mode
from django_outbox.consumers.retry_schedules import Schedule, read_schedule
from django_outbox.databases.errors import is_disk_full, is_retryable, lost_connection
from django_outbox.encryption.exceptions import is_about_erased, provider_outage
from django_outbox.exceptions import (
    ImproperlyConfiguredOutbox,
    MalformedMessage,
    PostponeMessage,
    RejectMessage,
    RetryMessage,
    is_interrupt,
)
from django_outbox.logs import class_name
from django_outbox.logs.error_details import error_message, error_summary
from django_outbox.logs.safety import get_logger
from django_outbox.logs.text import printable
from django_outbox.messages import Message
from django_outbox.messages.amqp import is_brokers
from django_outbox.messages.policies import RetryPolicy, retry_delay
from django_outbox.transports.headers import (
    POISON,
    STILL_TO_WAIT,
    dead_letter_headers,
    has_poison_mark,
    still_to_wait,
)

if TYPE_CHECKING:
    from django_outbox.brokers.celery.attempt import CeleryAttempt

logger = get_logger("django_outbox.consumers.celery")

# Republishing a consumer task's message, to retry it later or to dead-letter it.
#
# On RabbitMQ, the original is acknowledged only after the broker has confirmed that a queue
# received the copy. The message can briefly exist twice, but it is never lost.

#: The AMQP reply codes for a copy that is too large or invalid, or that the user may not publish.
_NEVER_COPIED: Final = (311, 403, 406, 501, 502)


class DeadLettered(RejectMessage):
    """Tells the worker to acknowledge a message that was copied to the dead-letter queue."""


def rejection_of(error: BaseException) -> tuple[str, str]:
    """Return the reason and the ``Cause`` of a message whose task has ended with this exception."""
    cause = Cause.HANDLER_REJECTED if isinstance(error, Reject) else Cause.RAISED
    if isinstance(error, RejectMessage):
        cause = error.outbox_cause
    return getattr(error, "outbox_failure", (class_name(error), cause))


def is_delivery(request: Any) -> bool:
    """Return whether the task was delivered by a broker, rather than run eagerly or called
    directly.
    """
    return not (request.called_directly or request.is_eager)


def may_be_poison(request: Any) -> bool:
    """Return whether the message has ever been redelivered, and so may have crashed a worker."""
    if not is_delivery(request):
        return False
    was_delivered = (request.delivery_info or {}).get("redelivered")
    return bool(was_delivered) or has_poison_mark(request.headers or {})


def copied_headers(request: Any) -> dict[str, Any]:
    """Return the headers to use when the running task's message is republished.

    Two kinds of header are removed: the one that holds the rest of a long retry delay, and those
    that the broker added, because RabbitMQ drops a message whose ``x-death`` header looks like a
    cycle. If the message was ever redelivered, a header is added to remember that.
    """
    headers = {
        name: value
        for name, value in (request.headers or {}).items()
        if name != STILL_TO_WAIT and not is_brokers(name)
    }
    return {**headers, POISON: 1} if may_be_poison(request) else headers


@contextlib.contextmanager
def sending(task: Any, options: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield ``options`` for ``apply_async``, extended for republishing the running task's message.

    The added options hide the payload from Celery's logs. If a broker delivered the task, messages
    sent inside the ``with`` block bypass the outbox. On RabbitMQ, sending then also waits for the
    broker's confirmation.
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
        try:
            yield {
                "connection": connection,
                "mandatory": True,
                **options,
                **_wait_options(task.request, options),
            }
        except Retry:
            raise
        except BaseException:
            # A confirmation may still arrive, and py-amqp would take it for that of the next copy.
            connection.collect()
            raise


def dead_letter(task: Any, reason: str, cause: str = "") -> bool:
    """Publish a copy of the task's message, with the reason, to its dead-letter queue.

    Return True once RabbitMQ has confirmed the copy. Return False without publishing if the
    dead-letter queue is unknown: the broker is not RabbitMQ, the message came through a named
    exchange, or its queue is not in ``OUTBOX["TOPOLOGY"]``. Errors from publishing are not caught.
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
    notes = dead_letter_headers(reason, request.delivery_info["routing_key"], cause)
    with sending(task, {"headers": {**copied_headers(request), **notes}}) as options:
        if "mandatory" not in options:
            return False
        # Send the task by name. Otherwise Celery would validate the arguments, which may be
        # invalid.
        task.app.send_task(
            task.name,
            request.args,
            request.kwargs,
            **{
                **request.as_execution_options(),
                **options,
                "expires": None,  # A dead letter must not expire.
                "queue": dead_letters,
                "exchange": dead_letters.exchange.name,
                "routing_key": dead_letters.routing_key,
            },
        )
    return True


def _must_requeue(request: Any, error: BaseException) -> bool:
    """Return whether to requeue a message after ``dead_letter()`` failed with this error.

    The alternative is to reject the message, so that RabbitMQ dead-letters it without a reason.
    That is safe on a quorum queue, but a classic queue loses the message if the dead-letter queue
    is unavailable. The result is therefore True only for a configured classic queue and an error
    that may be temporary.
    """
    work_queue = _work_queue(request)
    if work_queue is None or work_queue.kind == "quorum":
        return False
    if isinstance(error, OperationalError):  # kombu wraps some errors of py-amqp.
        error = error.__cause__ or error
    if isinstance(error, AMQPError):
        return error.reply_code not in _NEVER_COPIED
    return isinstance(error, OSError | OperationalError | MessageNacked | SoftTimeLimitExceeded)


def _visibility_options(connection: Any, options: dict[str, Any]) -> dict[str, Any]:
    """Return Celery options that shorten a long countdown, and put the rest of it in a header.

    Brokers such as Redis redeliver a message that a worker holds for longer than
    ``visibility_timeout``, so the countdown is limited to half of that time. The result is empty if
    the countdown needs no shortening.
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
    """Return the configured queue that the task's message was addressed to by name.

    Return None if the message was routed through a named exchange, or if the queue is not in
    ``OUTBOX["TOPOLOGY"]``.
    """
    delivery = request.delivery_info or {}
    if delivery.get("exchange") or not delivery.get("routing_key"):
        return None
    return topology().queue_of(delivery["routing_key"])


#: How many seconds a task waits for its database before it postpones the message.
_OUTAGE_TIMEOUT: Final = 60.0
#: How many seconds to wait before requeuing a message that could not be republished. The broker
#: redelivers a requeued message immediately.
_REQUEUE_DELAY: Final = 1.0

#: The task options that must not be changed, each with its required value and the risk of changing
#: it.
_SAFE_OPTIONS = {
    "acks_late": (True, "the message would be acknowledged before its effect is committed"),
    "reject_on_worker_lost": (True, "the message of a killed process would be acknowledged"),
    "acks_on_failure": (False, "a message whose handler raises would be acknowledged"),
    "acks_on_timeout": (False, "a message whose task exceeds its time limit would be acknowledged"),
    "acks_on_failure_or_timeout": (False, "a message that fails would be acknowledged"),
    "retry_on_worker_lost": (False, "a message that crashes its process would be retried forever"),
}
_LOSE_NO_MESSAGE = "django_outbox.brokers.celery.worker:LoseNoMessage"
_MISSING = object()


class _NoRetriesLeft(RejectMessage, MaxRetriesExceededError):
    """Dead-letters the message, unless the handler catches it as Celery's exception."""

    outbox_cause = Cause.RAISED


class ConsumerMixin:
    """Makes a Celery task class a consumer, as in ``class BookInvoice(ConsumerMixin, Task)``.

    ``run(self, message)`` is the handler. Its return value is ignored, and the task's result is
    ``"handled"``, ``"duplicate"``, ``"stale"`` or ``"erased"``.

    ``self.retry``, ``autoretry_for`` and time limits work as in any task. In the default ``mode``,
    they roll back the handler's transaction. Raise ``RejectMessage`` to dead-letter the message,
    ``RetryMessage`` to choose the delay of a retry, or ``PostponeMessage`` to count no attempt.

    You can also pass the attributes to the decorator: ``@shared_task(base=ConsumerTask,
    topics=[…])``.
    """

    # Attributes of Celery's Task class, declared here for type checkers.
    app: Any
    name: Any
    request: Any
    run: Any
    default_retry_delay: Any
    time_limit: Any

    # Given as an import path, so that only workers import the class.
    Request: ClassVar[Any] = "django_outbox.brokers.celery.worker:ConsumerRequest"
    #: A dead-lettered message ends with this exception, which Celery logs without a traceback.
    throws = (RejectMessage,)
    acks_late = True
    reject_on_worker_lost = True
    acks_on_failure = False
    acks_on_timeout = False
    #: Celery versions before 5.7 use this option instead of ``acks_on_failure`` and
    #: ``acks_on_timeout``.
    acks_on_failure_or_timeout = False
    retry_on_worker_lost = False

    #: The name under which the inbox records processed messages. It defaults to the task's name.
    #: Keep it unchanged when you move or rename the task.
    consumer_name: str = ""
    #: The topic patterns that the task handles. With ``OUTBOX["CELERY"]["APP"]``, the task gets every
    #: such event. If it is empty, the task handles whatever a ``CeleryPublisher`` sends it.
    topics: tuple[str, ...] | list[str] = ()
    mode: Mode | str = Mode.TRANSACTIONAL
    drop_stale: bool = False
    #: How many times a message is tried before it is dead-lettered. The default is ``max_retries +
    #: 1`` if the task sets ``max_retries``, or else follows from ``retry_schedule`` or the settings.
    max_attempts: int | None = None
    #: The delays between the attempts, like the ``retry`` option of ``@consumer``. They also apply
    #: to ``self.retry()`` and ``autoretry_for``, unless you give those a delay.
    retry_schedule: Schedule | None = None
    #: The exceptions that are retried, and those that dead-letter the message at once, like the
    #: options of ``@consumer``. An exception that ``autoretry_for`` names is always retried.
    retry_on: Exceptions | None = None
    fail_on: Exceptions | None = None
    #: The exceptions which mean that the service that the task calls is down, like the option of
    #: ``@consumer``. It comes before ``autoretry_for`` and ``self.retry(exc=…)``.
    outage_on: Exceptions | None = None
    #: A function or method that is called with the message and its ``Cause`` each time a message
    #: becomes a dead letter. It needs ``topics`` and ``OUTBOX["CELERY"]["APP"]``.
    on_give_up: Any = None
    #: The database alias for the inbox row and the transaction. If None, the routers choose it.
    database: str | None = None

    def __call__(self, argument: object = _MISSING, *args: Any, **kwargs: Any) -> str:
        """Run the handler for the event, unless the inbox shows that it was already processed.

        :param argument: The CloudEvent from the task message. Tests can pass a ``Message`` instead,
            which is tried only once, and any exception from the handler is then raised unchanged.
        :returns: ``"handled"``, ``"duplicate"``, ``"stale"`` (skipped because of ``drop_stale``) or
            ``"erased"`` (the handler tried to store data for an erased person).
        :raises celery.exceptions.Retry: If the message will be tried again later.
        :raises RejectMessage: If the message is dead-lettered. If the task was called directly or
            eagerly, the handler's own exception is raised instead.
        """
        if isinstance(argument, Message):
            running = getattr(self.request, "outbox_attempt", None)
            if running is None or running.is_in_handler:
                return self._new_attempt(argument).process().name.lower()
            parent: Any = super()  # An EventAttempt is on its way to run().
            return cast("str", parent.__call__(argument, *args, **kwargs))
        request = self.request
        if not is_delivery(request):
            return self._decide(argument, args, kwargs)
        # Remember the ending, because a __call__ that surrounds this one must not change it.
        if isinstance(ending := ending_of(request), Exception):
            raise ending from None
        try:
            result = self._decide(argument, args, kwargs)
        except Exception as error:
            request.outbox_ending = error
            raise
        from django_outbox.brokers.celery.attempt import open_transactions

        # In a transaction of a surrounding __call__, the result is final only if that commits.
        if open_transactions() and result != "duplicate":
            request.outbox_uncommitted = result
        elif not hasattr(request, "outbox_uncommitted"):
            request.outbox_ending = result
        return result

    def _decide(self, argument: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Process the event of a task message, and retry or dead-letter it if that fails."""
        from django_outbox.consumers.failures import store_failure

        if is_delivery(self.request):
            count_repeats()
            if left := still_to_wait(self.request.headers or {}):
                self._send_again(left, is_counted=False)
        deadline = time.monotonic() + self._outage_timeout
        while True:
            result, error, message = self._attempt(argument, args, kwargs)
            disposition = disposition_of(result, self._attempts, self.retry_policy)
            self.request.outbox_disposition = disposition  # For the worker's heartbeat.
            self._keep_for_hooks(error)
            if isinstance(result, Failed) and message is not None:
                store_failure(self.declared.name, message, result, disposition)
            match disposition:
                case Ack(processed):
                    return processed.name.lower()
                case GiveUp(reason, cause):
                    raise self._give_up(reason, cause, error)
                case Postpone(delay, reason, is_outage=True) if (
                    time.monotonic() + delay.total_seconds() < deadline
                ):
                    # Wait here during the outage, because any other message would fail too.
                    logger.warning(
                        "%s: waiting for the outage to end: %s",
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
                        "%s: message %r will be retried in %.1f s: %s",
                        self.declared.name,
                        self._id,
                        again.delay.total_seconds(),
                        again.reason,
                        extra=self._extra("delivery_retried", again.reason),
                    )
                    self._send_again(again.delay, is_counted=isinstance(again, RetryLater))

    @classmethod
    def on_bound(cls, app: Celery) -> None:
        """Check the task's options, and make the app's workers reject malformed task messages.

        Celery calls this method when it binds the task to an app. It raises
        ``ImproperlyConfiguredOutbox`` for an invalid ``retry_schedule``, or for an option that
        could lose messages, such as ``acks_late=False``.
        """
        for option, (safe, danger) in _SAFE_OPTIONS.items():
            if getattr(cls, option) is not safe:
                raise ImproperlyConfiguredOutbox(
                    f"Task {getattr(cls, 'name', cls.__name__)!r}: {option}={not safe} is not allowed"
                    f" for a consumer, because {danger}. Remove the option."
                )
        cls._retries()  # An invalid option is reported at startup.
        if cls.on_give_up is not None and not (cls.topics and celery_app_path()):
            raise ImproperlyConfiguredOutbox(
                f"Task {getattr(cls, 'name', cls.__name__)!r}: on_give_up needs the database"
                " transport. Give the task topics and set OUTBOX['CELERY']['APP'], or remove it."
            )
        app.steps["consumer"].add(_LOSE_NO_MESSAGE)
        guard_hooks(cls, ConsumerMixin)
        send_heartbeats()
        parent: Any = super()
        parent.on_bound(app)

    @cached_property
    def declared(self) -> Consumer:
        """The ``Consumer`` that represents this task, with ``run`` as its handler."""
        from django_outbox.brokers.celery.attempt import EventAttempt

        return Consumer(
            name=self.consumer_name or self.name,
            patterns=tuple(self.topics),
            handler=self.run,
            mode=Mode(self.mode),
            drop_stale=self.drop_stale,
            max_attempts=self.max_attempts,
            retry=self._retries().retry,
            database=self.database,
            retry_on=self.retry_on,
            fail_on=self.fail_on,
            outage_on=self.outage_on,
            attempt_class=partial(EventAttempt, self),
        )

    @cached_property
    def for_deliveries(self) -> Consumer:
        """The ``Consumer`` that gets this task's deliveries, with the task's retries and time limit."""
        if isinstance(cast("object", self.topics), str):
            raise ImproperlyConfiguredOutbox(f"topics must be a list: topics=[{self.topics!r}].")
        timeout = timedelta(seconds=self.time_limit) if self.time_limit else None
        options = replace(self._retries(), max_attempts=self._max_attempts, timeout=timeout)
        # A function that was passed to the decorator must not become a method.
        given = type(self).on_give_up
        return replace(
            self.declared,
            timeout=timeout,
            options_of=lambda _: options,
            is_celery_task=True,
            on_give_up=self.on_give_up
            if takes_arguments(self.on_give_up, 2) and not takes_arguments(given, 2)
            else given,
        )

    @classmethod
    def _retries(cls) -> AttemptOptions:
        schedule = cls.retry_schedule
        try:
            delays = None if schedule is None else read_schedule(schedule, "retry_schedule")
            return AttemptOptions.read(
                retry=delays, retry_on=cls.retry_on, fail_on=cls.fail_on, outage_on=cls.outage_on
            )
        except ValueError as error:
            name = getattr(cls, "name", cls.__name__)
            raise ImproperlyConfiguredOutbox(f"Task {name!r}: {error}") from None

    @property
    def retry_policy(self) -> RetryPolicy:
        """The task's maximum number of attempts and the delays between them."""
        options = replace(self._retries(), max_attempts=self._max_attempts)
        return options.applied_to(outbox_settings().consumers.retry)

    @property
    def _max_attempts(self) -> int | None:
        option = getattr(type(self), "max_retries", None)
        if self.max_attempts is None and isinstance(option, int):
            return option + 1
        return self.max_attempts

    @property
    def max_retries(self) -> int:
        """The number of retries allowed, which is one less than the number of attempts.

        Celery applies it to ``self.retry`` and ``autoretry_for``. A task can override it.
        """
        return self.retry_policy.max_attempts - 1

    def retry(
        self,
        *args: Any,
        countdown: float | None = None,
        eta: datetime | None = None,
        **kwargs: Any,
    ) -> Any:
        """Retry the task as Celery does. On RabbitMQ, wait until the new message is confirmed.

        If the message was sent directly to a queue in ``OUTBOX["TOPOLOGY"]`` that has retry queues,
        it spends the delay in one of those instead of in the worker's memory. If the new message
        cannot be sent, the original is requeued.

        This method always raises, even with ``throw=False``, because returning would mark the
        message as processed. If ``exc`` is an error that does not count as an ordinary failure,
        such as ``RejectMessage`` or a lost database connection, that error is raised instead of
        ``Retry``. Nothing is sent if the message is already handled, retried or dead-lettered.
        """
        attempt = getattr(self.request, "outbox_attempt", None)
        ending = ending_of(self.request) if attempt is None else attempt.ending
        if ending is not None:
            raise (ending if isinstance(ending, Exception) else Retry("Already handled")) from None
        exc: Any = kwargs.get("exc")
        if _is_not_for_celery_to_retry(exc) or self._retries().means_outage(type(exc)):
            raise kwargs["exc"]
        parent: Any = super()
        wait: Any = countdown
        if wait is None and eta is None and self.retry_schedule:
            wait = retry_delay(self._attempts, self.retry_policy).total_seconds()
        elif wait is None:
            wait = self.default_retry_delay if eta is None else _seconds_until(eta)
        given = {"headers": copied_headers(self.request), **kwargs, "countdown": wait}
        try:
            with (
                self._eager_unless(attempt is None or attempt.sends_retries),
                sending(self, given) as options,
            ):
                return parent.retry(*args, **{**options, "throw": True})
        except Reject as error:
            raise self._requeue(_reason(error)) from None
        except Retry as error:
            error.when = wait  # For the log. The real countdown is 0 if a wait queue is used.
            raise
        except Ignore:
            raise
        except MaxRetriesExceededError:
            # The text of this error contains the task's arguments, which include the payload.
            raise _NoRetriesLeft("no retries are left") from None
        except Exception:
            # Celery re-raised the handler's error, because no retries are left or this is not a
            # worker.
            if attempt is not None:
                attempt.is_out_of_retries = True
            raise

    def update_state(self, task_id: str | None = None, *args: Any, **kwargs: Any) -> None:
        """Store a state as Celery does, except for an event that no Celery message has carried.

        Such an event has no result, and ``result_extended`` would store its payload.
        """
        parent: Any = super()
        if not getattr(self.request, "outbox_is_event", False):
            parent.update_state(task_id, *args, **kwargs)
        elif task_id not in (None, self.request.id):
            with compat.as_current(self, Context()):
                parent.update_state(task_id, *args, **kwargs)

    @contextlib.contextmanager
    def _eager_unless(self, sends: bool) -> Iterator[None]:
        """Make Celery's ``retry()`` only decide, and send no message, unless ``sends`` is true."""
        request, is_eager = self.request, self.request.is_eager
        request.is_eager = is_eager or not sends
        try:
            yield
        finally:
            request.is_eager = is_eager

    def _attempt(
        self, argument: object, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[Result, Exception | None, Message | None]:
        """Try once to process the event, and return ``(result, error, message)``.

        ``error`` is the exception that was caught, or None. ``message`` is None if the task's
        arguments are not a valid event. Celery's ``Retry``, ``Reject`` and ``Ignore`` are raised
        instead of returned.
        """
        from django_outbox.consumers.inbox import failure_of, inbox_alias

        try:
            message = self._message(argument, args, kwargs)
        except Exception as error:
            return failure_of(error, inbox_alias(self.declared)), error, None
        is_plain_call = message.topic == self.declared.name  # It came from delay(payload).
        if self.topics and not is_plain_call and not self.declared.takes(message.topic):
            reason = "the task does not handle the message's topic"
            return Failed(Failure.REJECTED, reason), None, message
        attempt = self._new_attempt(message)
        if is_delivery(self.request):
            self.request.outbox_is_recorded = attempt.is_recorded
        try:
            if early := error_before_start(self.request):
                raise early
            if may_be_poison(self.request):
                return attempt.weigh(self._process_recorded(attempt)), None, message
            return attempt.weigh(self._process(attempt)), None, message
        # Celery logs these exceptions with their causes, whose texts may contain personal data.
        except Retry as error:
            self._store_retry(message, error)
            self._keep_for_hooks(error.exc)
            raise _without_values(error) from None
        except Reject as error:
            raise Reject(_reason(error), requeue=error.args[1]) from None
        except Ignore as error:
            raise error from None
        except Exception as error:
            return attempt.weigh(attempt.fail(error)), error, message

    def _new_attempt(self, message: Message) -> CeleryAttempt:
        from django_outbox.brokers.celery.attempt import CeleryAttempt

        parent: Any = super()
        return CeleryAttempt(self, parent.__call__, self.declared, message)

    def _keep_for_hooks(self, error: object) -> None:
        if is_delivery(self.request):
            self.request.outbox_error = error if isinstance(error, BaseException) else None

    def _store_retry(self, message: Message, retry: Any) -> None:
        """Record an attempt that ended in ``self.retry()``, which has already sent the message again."""
        from django_outbox.consumers.failures import report_of, store_failure

        cause = retry.exc if isinstance(retry.exc, BaseException) else retry
        failed = Failed(Failure.RAISED, class_name(cause), report=report_of(cause))
        seconds = retry.when if isinstance(retry.when, int | float) else 0
        again = RetryLater(timedelta(seconds=seconds), failed.reason)
        store_failure(self.declared.name, message, failed, again)

    def _process(self, attempt: CeleryAttempt) -> Result:
        from django_outbox.consumers.inbox import failure_of, inbox_alias

        began = time.monotonic()
        try:
            return attempt.process()
        except BaseException as error:
            if isinstance(error, Exception) or is_interrupt(error) or is_from_pool(error):
                raise
            return failure_of(error, inbox_alias(self.declared))
        finally:
            self._check_prefetch(time.monotonic() - began)

    def _check_prefetch(self, seconds: float) -> None:
        """Warn if tasks are so slow that RabbitMQ would time out the prefetched messages.

        ``seconds`` is how long the last task took.
        """
        fetched = self.app.conf.worker_prefetch_multiplier
        if not fetched or not is_delivery(self.request):
            return
        timeout = outbox_settings().consumers.consumer_timeout.total_seconds()
        prefetch = _prefetch(fetched, timeout)
        prefetch.record_duration(seconds, 1)
        if prefetch.needs_resize(fetched) and is_on_rabbitmq(self.app):
            logger.warning(
                "%s: a message takes %.1f s, and the worker prefetches %d per process. RabbitMQ"
                " redelivers messages that are not acknowledged within %g s (consumer_timeout), so"
                " they could reach their delivery limit. Set worker_prefetch_multiplier to %d.",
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

    def _process_recorded(self, attempt: CeleryAttempt) -> Result:
        """Process a redelivered message, and record the attempt so that a crash can be detected.

        If an earlier attempt started but did not finish, the handler is not run. The result is then
        a duplicate if the message was processed after all, a postponement if another worker may
        still be processing it, and otherwise a failure that reports the crash.
        """
        from django_outbox.consumers.crashes import AttemptRecord

        # In every pool except prefork, a crash stops the whole worker, and its unsent
        # acknowledgements are lost.
        is_kept, message = not compat.is_pool_process(), attempt.message
        record = AttemptRecord(message, (self.declared,), f"at work: {self.declared.name}", is_kept)
        # After waiting out an outage, this delivery's own record may still exist. Do not treat it
        # as a crash.
        if not getattr(self.request, "outbox_recorded", False) and (
            unfinished := record.unfinished(self.retry_policy.max_attempts)
        ):
            number, result = unfinished
            self.request.retries = number - 1
            return result
        self.request.outbox_recorded = True
        with record.recorded(attempt.number):
            return self._process(attempt)

    def _message(self, argument: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Message:
        from django_outbox.transports.wire import refuse_too_large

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
        """Return the number of the current attempt, starting at 1.

        The broker's delivery count is not used, because it includes messages that were only
        prefetched.
        """
        return int(self.request.retries or 0) + 1

    @property
    def _outage_timeout(self) -> float:
        """The seconds for which the task waits out an outage before it postpones the message.

        The wait must end before the hard time limit, which would count as a failed attempt.
        """
        if error_before_start(self.request):
            return 0.0  # Only another delivery runs the hook again.
        limit = (self.request.timelimit or (None,))[0] or self.time_limit
        return min(_OUTAGE_TIMEOUT, limit / 2) if limit else _OUTAGE_TIMEOUT

    def _send_again(self, delay: timedelta, *, is_counted: bool) -> NoReturn:
        """Republish the message with a delay, and end the task by raising ``Retry``.

        If ``is_counted`` is false, this does not use up one of the task's retries, unless the task
        was called directly or eagerly. If publishing fails, raise ``Reject``, which requeues the
        original.
        """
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

    def _give_up(self, reason: str, cause: str, error: Exception | None) -> Exception:
        """Log and dead-letter the message, and return the exception that the task should raise.

        ``reason`` describes the failure in words, and ``cause`` is its ``Cause`` code. ``error`` is
        the exception that ended the attempt, if any. If no broker delivered the task, nothing is
        dead-lettered.
        """
        logger.error(
            "%s: message %r will not be retried: %s",
            self.declared.name,
            self._id,
            reason,
            extra=self._extra("delivery_set_aside", reason),
        )
        if not is_delivery(self.request):
            return RejectMessage(reason) if error is None else error
        # Do not raise the handler's own error. Celery would log its text, which may contain
        # personal data.
        details = "" if error is None else error_message(error)
        result = printable(reason)
        if details not in result:
            result += f": {details}"
        try:
            if dead_letter(self, reason, cause):
                return DeadLettered(result)
        except Exception as trouble:  # Each kombu transport raises its own errors.
            if _must_requeue(self.request, trouble):
                return self._requeue(class_name(trouble))
            logger.warning(
                "%s: message %r is rejected without its reason, because publishing a copy to the"
                " dead-letter queue raised %s",
                self.declared.name,
                self._id,
                type(trouble).__name__,
                extra=self._extra("delivery_rejected", reason),
            )
        rejection = RejectMessage(result)
        vars(rejection)["outbox_failure"] = reason, str(cause)  # rejection_of() reads it.
        return rejection

    def _requeue(self, reason: str) -> Reject:
        """Sleep briefly to avoid a busy loop, and return a ``Reject`` that requeues the message."""
        with contextlib.suppress(SoftTimeLimitExceeded):
            time.sleep(_REQUEUE_DELAY)
        return Reject(f"the message could not be sent again: {reason}", requeue=True)


class ConsumerTask(ConsumerMixin, Task):  # type: ignore[misc, type-arg] # generic in the stubs only
    """The base class for a Celery task that consumes events and skips duplicates.

    Use it as ``@shared_task(base=ConsumerTask, bind=True, name="ledger.book")``. See
    ``ConsumerMixin`` for the options.
    """

    abstract = True


def consumer_task_named(name: str, app_path: str) -> ConsumerMixin | None:
    """Return the consumer task of the app with this import path, or of the current app, if it exists."""
    app: Any = find_app(app_path) if app_path else current_app
    if name not in app.tasks:
        app.loader.import_default_modules()  # A worker does this when it starts.
    task = app.tasks.get(name)
    return task if isinstance(task, ConsumerMixin) else None


@cache
def _prefetch(fetched: int, timeout: float) -> Prefetch:
    """Return this process's tracker of task run times, which detects too large a prefetch limit.

    ``fetched`` is that limit, and ``timeout`` is how many seconds RabbitMQ waits for an
    acknowledgement.
    """
    return Prefetch(fetched, 1, timeout)


def is_from_pool(error: BaseException) -> bool:
    """Return whether Celery or its pool may have raised this in order to end the task or the process."""
    packages = {str(each.__module__).partition(".")[0] for each in type(error).__mro__}
    if packages & {"celery", "billiard", "gevent", "eventlet", "greenlet"}:
        return True
    return isinstance(error, SystemExit) and compat.is_pool_process()  # The worker replaces it.


def _is_not_for_celery_to_retry(error: object) -> bool:
    """Return whether ``retry()`` must raise the error unchanged, even with ``autoretry_for=(Exception,)``.

    This is true if the handler has chosen what happens to the message, if a database or a key
    provider is down, if the database aborted the transaction, or if the message is about an erased person.
    """
    if isinstance(error, RejectMessage | RetryMessage | PostponeMessage):
        return True
    tests = (lost_connection, is_disk_full, is_retryable, provider_outage, is_about_erased)
    return isinstance(error, BaseException) and any(test(error) for test in tests)


def _seconds_until(eta: datetime) -> float:
    return max((maybe_make_aware(eta) - datetime.now(UTC)).total_seconds(), 0.0)


def _without_values(retry: Any) -> Any:
    """Replace the cause of a ``Retry`` with a summary, so that Celery logs no personal data."""
    if isinstance(retry.exc, BaseException):
        compat.replace_retry_cause(retry, error_summary(retry.exc))
    return retry


def _reason(reject: Reject) -> str:
    reason = reject.args[0]
    return class_name(reason) if isinstance(reason, BaseException) else str(reason)
