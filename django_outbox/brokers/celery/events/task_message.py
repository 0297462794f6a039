"""Process an event that a Celery task message carries, and retry or dead-letter that message.

Such a message comes from ``CeleryPublisher``, or from a call such as ``task.delay(payload)``. The
broker holds the event, so a retry or a dead letter is a new message (see republishing.py). A task
that gets deliveries through ``OUTBOX["CELERY"]["APP"]`` does not use this module for them.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import cache
from typing import Any, Final, NoReturn

from celery.exceptions import Ignore, Reject, Retry, SoftTimeLimitExceeded

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.attempt import CeleryAttempt, open_transactions
from django_outbox.brokers.celery.events.format import from_celery
from django_outbox.brokers.celery.events.republishing import (
    DeadLettered,
    NotRepublished,
    copied_headers,
    dead_letter,
    may_be_poison,
    requeuing,
    sending,
)
from django_outbox.brokers.celery.hooks import (
    HandlerSkipped,
    ending_of,
    error_before_start,
    reason_of,
)
from django_outbox.brokers.celery.project import is_on_rabbitmq
from django_outbox.brokers.celery.state import (
    attempt_number,
    count_repeats,
    is_from_broker,
    is_from_pool,
)
from django_outbox.conf import outbox_settings
from django_outbox.consumers.crashes import AttemptRecord
from django_outbox.consumers.failures import report_of, store_failure
from django_outbox.consumers.inbox import failure_of, inbox_alias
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
from django_outbox.consumers.registry import Consumer
from django_outbox.exceptions import MalformedMessage, PartlyCommitted, RejectMessage, is_interrupt
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.error_details import error_message, error_summary
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.logs.text import printable
from django_outbox.messages import Message
from django_outbox.transports.headers import still_to_wait
from django_outbox.transports.wire import refuse_too_large

logger = get_logger("django_outbox.consumers.celery")

#: How many seconds a task waits for its database before it postpones the message.
_OUTAGE_TIMEOUT: Final = 60.0
_NEEDS_MESSAGE: Final = (
    "To call a consumer task directly, pass a Message as its only positional argument:"
    " task(django_outbox.testing.make_message(topic, payload))."
)


class TaskMessage:
    """The Celery message for which a consumer task is being called.

    ``task`` is a ``ConsumerMixin``, and ``new_attempt`` returns its attempt to process an event.
    """

    def __init__(self, task: Any, new_attempt: Callable[[Message], CeleryAttempt]) -> None:
        self._task, self._new_attempt = task, new_attempt

    @property
    def _consumer(self) -> Consumer:
        consumer: Consumer = self._task.outbox_consumer
        return consumer

    def process(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Process the task's arguments as ``ConsumerMixin.__call__()`` describes."""
        request = self._task.request
        if not is_from_broker(request):
            return self._decide(args, kwargs)
        # Remember the ending, because a __call__ that surrounds this one must not change it.
        if isinstance(ending := ending_of(request), Exception):
            raise ending from None
        try:
            result = self._decide(args, kwargs)
        except Exception as error:
            request.outbox_ending = error
            raise
        # In a transaction of a surrounding __call__, the result is final only if that commits.
        if open_transactions() and result != "duplicate":
            request.outbox_uncommitted = result
        elif not hasattr(request, "outbox_uncommitted"):
            request.outbox_ending = result
        return result

    def _decide(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Process the event of a task message, and retry or dead-letter it if that fails."""
        if is_from_broker(self._task.request):
            count_repeats()
            if rest_of_delay := still_to_wait(self._task.request.headers or {}):
                self._send_again(rest_of_delay, is_counted=False)
        deadline = time.monotonic() + self._outage_timeout
        while True:
            result, error, message = self._attempt(args, kwargs)
            disposition = disposition_of(
                result, attempt_number(self._task.request), self._task.retry_policy
            )
            self._task.request.outbox_disposition = disposition  # For the worker's heartbeat.
            self._keep_for_hooks(error)
            if isinstance(result, Failed) and message is not None:
                store_failure(self._consumer.name, message, result, disposition)
            match disposition:
                case Ack(processed):
                    return processed.name.lower()
                case GiveUp(reason, cause):
                    raise self._dead_letter(reason, cause, error)
                case Postpone(delay, reason, is_outage=True) if (
                    time.monotonic() + delay.total_seconds() < deadline
                ):
                    # Wait here during the outage, because any other message would fail too.
                    logger.warning(
                        "%s: waiting for the outage to end: %s",
                        self._consumer.name,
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
                        self._consumer.name,
                        self._id,
                        again.delay.total_seconds(),
                        again.reason,
                        extra=self._extra("delivery_retried", again.reason),
                    )
                    self._send_again(again.delay, is_counted=isinstance(again, RetryLater))

    def _attempt(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[Result, Exception | None, Message | None]:
        """Try once to process the event, and return ``(result, error, message)``.

        ``error`` is the exception that was caught, or None. ``message`` is None if the task's
        arguments are not a valid event. Celery's ``Retry``, ``Reject`` and ``Ignore`` are raised
        instead of returned.
        """
        try:
            message = self._message(args, kwargs)
        except Exception as error:
            return failure_of(error, inbox_alias(self._consumer)), error, None
        is_plain_call = message.topic == self._consumer.name  # It came from delay(payload).
        if self._task.topics and not is_plain_call and not self._consumer.handles(message.topic):
            reason = "the task does not handle the message's topic"
            return Failed(Failure.REJECTED, reason), None, message
        attempt = self._new_attempt(message)
        if is_from_broker(self._task.request):
            self._task.request.outbox_is_recorded = attempt.is_recorded
        try:
            early = error_before_start(self._task.request)
            if isinstance(early, HandlerSkipped):
                return attempt.without_handler(), None, message
            if early:
                raise early
            request = self._task.request
            if may_be_poison(request) or (is_from_broker(request) and attempt.is_only_chance):
                return attempt.apply_outage_on(self._process_recorded(attempt)), None, message
            return attempt.apply_outage_on(self._process(attempt)), None, message
        # Celery logs these exceptions with their causes, whose texts may contain personal data.
        except Retry as error:
            self._store_retry(message, error)
            self._keep_for_hooks(error.exc)
            raise _without_values(error) from None
        except NotRepublished as error:
            raise error from None
        except Reject as error:
            raise Reject(reason_of(error), requeue=error.args[1]) from None
        except Ignore as error:
            raise error from None
        except Exception as error:
            return attempt.apply_outage_on(attempt.fail(error)), error, message

    def _keep_for_hooks(self, error: object) -> None:
        if is_from_broker(self._task.request):
            self._task.request.outbox_error = error if isinstance(error, BaseException) else None

    def _store_retry(self, message: Message, retry: Any) -> None:
        """Record an attempt that ended in ``self.retry()``, which has already sent the message again."""
        cause = retry.exc if isinstance(retry.exc, BaseException) else retry
        failed = Failed(Failure.RAISED, class_name(cause), report=report_of(cause))
        seconds = retry.when if isinstance(retry.when, int | float) else 0
        again = RetryLater(timedelta(seconds=seconds), failed.reason)
        store_failure(self._consumer.name, message, failed, again)

    def _process(self, attempt: CeleryAttempt) -> Result:
        began = time.monotonic()
        try:
            processed = attempt.process()
        except PartlyCommitted as error:
            ending = error.__context__
            if isinstance(ending, SystemExit) and is_from_pool(ending):
                # The worker sends the message again after a hard time limit, so it must count as a crash.
                raise ending from None
            raise
        except BaseException as error:
            if isinstance(error, Exception) or is_interrupt(error) or is_from_pool(error):
                raise
            return failure_of(error, inbox_alias(self._consumer))
        finally:
            self._check_prefetch(time.monotonic() - began)
        if attempt.is_ignored:  # The replacement has taken over the task's result and callbacks.
            raise Ignore("Replaced by new task")
        return processed

    def _check_prefetch(self, seconds: float) -> None:
        """Warn if tasks are so slow that RabbitMQ would time out the prefetched messages.

        ``seconds`` is how long the last task took.
        """
        fetched = self._task.app.conf.worker_prefetch_multiplier
        if not fetched or not is_from_broker(self._task.request):
            return
        timeout = outbox_settings().consumers.consumer_timeout.total_seconds()
        prefetch = _prefetch(fetched, timeout)
        prefetch.record_duration(seconds, 1)
        if prefetch.needs_resize(fetched) and is_on_rabbitmq(self._task.app):
            logger.warning(
                "%s: a message takes %.1f s, and the worker prefetches %d per process. RabbitMQ"
                " redelivers messages that are not acknowledged within %g s (consumer_timeout), so"
                " they could reach their delivery limit. Set worker_prefetch_multiplier to %d.",
                self._consumer.name,
                prefetch.seconds,
                fetched,
                timeout,
                prefetch.fitting,
                extra={
                    "event": "prefetch_too_large",
                    "consumer": self._consumer.name,
                    "prefetch": prefetch.fitting,
                },
            )

    def _process_recorded(self, attempt: CeleryAttempt) -> Result:
        """Process the message, and record the attempt so that a crash can be detected.

        If an earlier attempt started but did not finish, the handler is not run. The result is then
        a duplicate if the message was processed after all, a postponement if another worker may
        still be processing it, and otherwise a failure that reports the crash.
        """
        # In every pool except prefork, a crash stops the whole worker, and its unsent
        # acknowledgements are lost.
        # An only attempt is recorded after a requeue too, which must not find the old record.
        is_kept = not (compat.is_pool_process() or attempt.is_only_chance)
        message = attempt.message
        # The record's name is stored in the inbox, so it must not change.
        record = AttemptRecord(
            message, (self._consumer,), f"at work: {self._consumer.name}", is_kept
        )
        # After waiting out an outage, this delivery's own record may still exist. Do not treat it
        # as a crash.
        if not getattr(self._task.request, "outbox_recorded", False) and (
            unfinished := record.unfinished(self._task.retry_policy.max_attempts)
        ):
            number, result = unfinished
            self._task.request.retries = number - 1
            return result
        self._task.request.outbox_recorded = True
        with record.recorded(attempt.number):
            return self._process(attempt)

    def _message(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Message:
        try:
            if len(args) != 1 or kwargs:
                raise MalformedMessage("task", "is not called with one argument, the event")
            message = from_celery(
                args[0],
                headers=self._task.request.headers,
                task_id=self._task.request.id or "",
                task=self._consumer.name,
                attempt=attempt_number(self._task.request),
            )
        except MalformedMessage as error:
            if self._task.request.called_directly:
                error.args = (f"{error}. {_NEEDS_MESSAGE}",)
            raise
        refuse_too_large(message.body.encode())
        return message

    def _extra(self, event: str, reason: str) -> dict[str, Any]:
        return {
            "event": event,
            "consumer": self._consumer.name,
            "message_id": self._id,
            "attempt": attempt_number(self._task.request),
            "reason": reason,
        }

    @property
    def _id(self) -> str:
        return str(self._task.request.id)

    @property
    def _outage_timeout(self) -> float:
        """The seconds for which the task waits out an outage before it postpones the message.

        The wait must end before the hard time limit, which would count as a failed attempt.
        """
        if error_before_start(self._task.request):
            return 0.0  # Only another delivery runs the hook again.
        limit = (self._task.request.timelimit or (None,))[0] or self._task.time_limit
        return min(_OUTAGE_TIMEOUT, limit / 2) if limit else _OUTAGE_TIMEOUT

    def _send_again(self, delay: timedelta, *, is_counted: bool) -> NoReturn:
        """Republish the message with a delay, and end the task by raising ``Retry``.

        If ``is_counted`` is false, this does not use up one of the task's retries, unless the task
        was called directly or eagerly. If publishing fails, raise ``Reject``, which requeues the
        original.
        """
        countdown = delay.total_seconds()
        if is_counted or not is_from_broker(self._task.request):
            raise self._task.retry(countdown=countdown)
        given = {"countdown": countdown, "headers": copied_headers(self._task.request)}
        try:
            with sending(self._task, given) as options:
                signature = self._task.signature_from_request(
                    retries=self._task.request.retries, **options
                )
                signature.apply_async()
        except Exception as error:
            raise requeuing(class_name(error), (self._task.request.retries, countdown)) from None
        raise Retry(f"Postponed for {countdown:.1f} s", sig=signature)

    def _dead_letter(self, reason: str, cause: str, error: Exception | None) -> Exception:
        """Log and dead-letter the message, and return the exception that the task should raise.

        ``reason`` describes the failure in words, and ``cause`` is its ``Cause`` code. ``error`` is
        the exception that ended the attempt, if any. If no broker delivered the task, nothing is
        dead-lettered.
        """
        logger.error(
            "%s: message %r will not be retried: %s",
            self._consumer.name,
            self._id,
            reason,
            extra=self._extra("delivery_set_aside", reason),
        )
        if not is_from_broker(self._task.request):
            return RejectMessage(reason) if error is None else error
        # Do not raise the handler's own error. Celery would log its text, which may contain
        # personal data.
        details = "" if error is None else error_message(error)
        result = printable(reason)
        if details not in result:
            result += f": {details}"
        # If the copy fails, the main process tries again, and holds the message if it must.
        with suppress(Exception):
            if dead_letter(self._task, reason, cause):
                return DeadLettered(result)
        rejection = RejectMessage(result)
        vars(rejection)["outbox_failure"] = reason, str(cause)  # rejection_of() reads it.
        return rejection


@cache
def _prefetch(fetched: int, timeout: float) -> Prefetch:
    """Return this process's tracker of task run times, which detects too large a prefetch limit.

    ``fetched`` is that limit, and ``timeout`` is how many seconds RabbitMQ waits for an
    acknowledgement.
    """
    return Prefetch(fetched, 1, timeout)


def _without_values(retry: Any) -> Any:
    """Replace the cause of a ``Retry`` with a summary, so that Celery logs no personal data."""
    if isinstance(retry.exc, BaseException):
        compat.replace_retry_cause(retry, error_summary(retry.exc))
    return retry
