"""Decide what happens to a stored call that has not succeeded. Nothing here uses the database."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

from celery.exceptions import Reject

from django_outbox.brokers.celery.durable.run import is_atomic
from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.failures import report_of
from django_outbox.consumers.inbox import failure_of
from django_outbox.consumers.options import MAX_ATTEMPTS
from django_outbox.consumers.policy import Failed, Failure, GiveUp, Postpone, RetryLater
from django_outbox.exceptions import PostponeMessage, RejectMessage
from django_outbox.logs import class_name
from django_outbox.logs.error_details import error_message
from django_outbox.messages.policies import retry_delay

INTERRUPTED: Final = Failed(
    Failure.RAISED,
    "the call was interrupted, because its process ended. It may have had some or all of its effects",
    specific_cause=Cause.CRASHED,
)
TIMED_OUT: Final = Failed(
    Failure.RAISED, "the task ignored its time limit", specific_cause=Cause.TIMED_OUT
)
#: A retry without an exception is no failure, although it counts as an attempt.
POLLS: Final = Failed(
    Failure.RAISED, "the task asked for a retry", specific_cause=Cause.HANDLER_POSTPONED
)
#: Added to the reason if Celery has failed a finished task, for example for a result that it cannot encode.
AFTER_RETURNING: Final = " after the task had returned, so a requeue repeats its effects"
#: How long a call waits after ``Reject(requeue=True)``.
_REQUEUE_DELAY: Final = timedelta(seconds=1)


def failure_in_task(error: BaseException, alias: str) -> Failed:
    """Classify an exception that the task has raised.

    Unlike for a consumer, a lost connection is the task's own failure, which repeats nothing.
    """
    if isinstance(error, Reject):
        reason, requeue = error.args
        text = class_name(reason) if isinstance(reason, BaseException) else "the task rejected it"
        error = PostponeMessage(_REQUEUE_DELAY, text) if requeue else RejectMessage(text)
    failed = failure_of(error, alias)
    is_waiting = failed.failure in (Failure.POSTPONED, Failure.UNAVAILABLE)
    if isinstance(error, PostponeMessage) or not is_waiting:
        return failed
    details, report = error_message(error), report_of(error)
    own = Failed(Failure.RAISED, class_name(error), None, details, report=report)
    return replace(own, exception=type(error))


def as_asked(failed: Failed, delay: timedelta, attempt: int) -> RetryLater | Postpone:
    """Return the disposition of a call whose task has asked to run again, which has no limit."""
    if attempt >= MAX_ATTEMPTS:  # The column of attempts is full.
        return Postpone(delay, failed.reason, cause=failed.cause.value)
    return RetryLater(delay, failed.reason, failed.cause.value, failed.details)


def may_repeat(task: Any, *, after_time_limit: bool) -> bool:
    """Return whether the task's options allow another run after its process has ended."""
    if task is None:
        return False
    if after_time_limit:
        acknowledges = getattr(task, "acks_on_timeout", None)  # It is new in Celery 5.7.
        if acknowledges is None:
            acknowledges = task.acks_on_failure_or_timeout
        return bool(task.acks_late and not acknowledges)
    return bool(is_atomic(task) or task.acks_late or getattr(task, "retry_on_worker_lost", False))


def repeat_or_give_up(failed: Failed, runs: int, *, is_allowed: bool) -> RetryLater | GiveUp:
    """Return what happens to a call that has been cut short in ``runs`` attempts in a row."""
    policy, cause = outbox_settings().consumers.retry, failed.cause.value
    if is_allowed and runs < policy.max_attempts:
        return RetryLater(retry_delay(runs, policy), failed.reason, cause, failed.details)
    reason = f"{failed.reason}, attempt {runs} of {runs}" if is_allowed else failed.reason
    return GiveUp(reason, cause, failed.details)
