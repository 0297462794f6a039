"""Handle an event at once, because its consumer task was called eagerly, directly or with ``apply()``."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from celery.exceptions import Ignore, Reject, Retry

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.attempt import CeleryAttempt
from django_outbox.brokers.celery.events.format import from_celery
from django_outbox.brokers.celery.hooks import reason_of
from django_outbox.brokers.celery.state import attempt_number
from django_outbox.consumers.failures import store_failure
from django_outbox.consumers.policy import Failed, Postpone, RetryLater, disposition_of
from django_outbox.exceptions import MalformedMessage, RejectMessage
from django_outbox.foundation.libraries.json_encoder import ExactJSONEncoder
from django_outbox.foundation.logs.error_details import error_summary
from django_outbox.messages import Message
from django_outbox.runtime.isolation import own_context, run_for_caller
from django_outbox.transports.sizes import refuse_large_payload

_NEEDS_MESSAGE: Final = (
    "To call a consumer task directly, pass a Message as its only positional argument:"
    " task(django_outbox.testing.make_message(topic, payload))."
)


def run_at_once(
    task: Any,
    new_attempt: Callable[[Message], CeleryAttempt],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> str:
    """Process the task's arguments as ``ConsumerMixin.__call__()`` describes. Celery runs any retry at once."""
    message = _event_in(task, args, kwargs)
    if not task.for_deliveries.accepts(message):
        raise RejectMessage("the task does not handle the message's topic")
    return run_for_caller(own_context(), partial(_run, task, new_attempt(message)))


def _event_in(task: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Message:
    request = task.request
    try:
        if len(args) != 1 or kwargs:
            raise MalformedMessage("task", "is not called with one argument, the event")
        message = from_celery(
            args[0],
            headers=request.headers,
            task_id=request.id or "",
            task=task.outbox_consumer.name,
            attempt=attempt_number(request),
            encoder=ExactJSONEncoder,
        )
    except MalformedMessage as error:
        if request.called_directly:
            error.args = (f"{error}. {_NEEDS_MESSAGE}",)
        raise
    refuse_large_payload(message.body)
    return message


def _run(task: Any, attempt: CeleryAttempt) -> str:
    try:
        processed = attempt.process()
    # Celery logs these exceptions with their causes, whose texts may contain personal data.
    except Retry as error:
        retry: Any = error
        if isinstance(retry.exc, BaseException):
            compat.replace_retry_cause(retry, error_summary(retry.exc))
        raise retry from None
    except Reject as error:
        raise Reject(reason_of(error), requeue=error.args[1]) from None
    except Ignore as error:
        raise error from None
    except Exception as error:
        failed = cast("Failed", attempt.apply_outage_on(attempt.fail(error)))
        disposition = disposition_of(failed, attempt.number, task.retry_policy)
        store_failure(attempt.consumer.name, attempt.message, failed, disposition)
        if not isinstance(disposition, RetryLater | Postpone):
            raise
    else:
        if attempt.is_ignored:  # The replacement has taken over the task's result and callbacks.
            raise Ignore("Replaced by new task")
        return processed.name.lower()
    raise task.retry(countdown=disposition.delay.total_seconds())
