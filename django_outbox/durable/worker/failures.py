"""Classify the errors of a run, and describe them for the delivery and the admin."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from celery.exceptions import InvalidTaskError, Reject, Retry
from kombu.exceptions import EncodeError, SerializationError, SerializerNotInstalled

from django_outbox.brokers.celery.attempt import as_own_error
from django_outbox.causes import Cause
from django_outbox.consumers.failures import report_of
from django_outbox.consumers.inbox import failure_of
from django_outbox.consumers.policy import Failed, Failure
from django_outbox.databases.errors import lost_connection
from django_outbox.durable.worker.outcomes import Fault
from django_outbox.encryption.exceptions import JournalError
from django_outbox.exceptions import HandlerStopped, MalformedMessage, PostponeMessage
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.error_details import error_message

INTERRUPTED: Final = Failed(
    Failure.RAISED,
    "the call was interrupted, because its process ended. It may have had some or all of its effects",
    specific_cause=Cause.CRASHED,
)
TIMED_OUT: Final = Failed(
    Failure.RAISED, "the task exceeded its time limit", specific_cause=Cause.TIMED_OUT
)
REVOKED: Final = Failed(Failure.REJECTED, "the call was revoked", specific_cause=Cause.STOPPED)
EXPIRED: Final = Failed(Failure.REJECTED, "the call had expired", specific_cause=Cause.EXPIRED)
#: A retry without an exception is no failure, although it counts as an attempt.
POLLS: Final = Failed(
    Failure.RAISED, "the task asked for a retry", specific_cause=Cause.HANDLER_POSTPONED
)
_UNDECODABLE: Final = (SerializationError, SerializerNotInstalled, InvalidTaskError)
#: Each broker and result backend has its own errors for an outage, so the others are listed instead.
_LASTING: Final = (
    *_UNDECODABLE,
    TypeError,
    ValueError,
    LookupError,
    AttributeError,
    HandlerStopped,
)


def fault_of(error: BaseException | None) -> Fault:
    """Classify an error that Celery has met outside the task's function."""
    if error is None:
        return Fault.NONE
    if isinstance(error, EncodeError):
        return Fault.UNENCODABLE
    is_lasting = isinstance(error, _LASTING) and not lost_connection(error)
    return Fault.LASTING if is_lasting else Fault.PASSING


def cause_of(error: BaseException) -> BaseException:
    """Return the exception for which a task has raised ``Retry``, or else the error itself."""
    cause: Any = getattr(error, "exc", None) if isinstance(error, Retry) else None
    return cause if isinstance(cause, BaseException) else error


def failure_in_task(error: BaseException, alias: str) -> Failed:
    """Classify an exception that the task has raised.

    Unlike for a consumer, a lost connection is the task's own failure, which repeats nothing.
    """
    if isinstance(error, Reject):
        reason = error.args[0]
        text = class_name(reason) if isinstance(reason, BaseException) else "the task rejected it"
        error = as_own_error(error, text)
    failed = failure_of(error, alias)
    is_waiting = failed.failure in (Failure.POSTPONED, Failure.UNAVAILABLE)
    if isinstance(error, PostponeMessage) or not is_waiting:
        return failed
    details = error_message(error)
    report = report_of(error)
    reason = class_name(error)
    if isinstance(error, JournalError):  # Its text says what to do, and has no personal value.
        reason = f"{reason}: {failed.reason}"
    own = Failed(Failure.RAISED, reason, None, details, report=report)
    return replace(own, exception=type(error))


def as_malformed(error: Exception) -> Exception:
    """Return ``MalformedMessage`` if Celery could not decode a call, or else the error itself."""
    if not isinstance(error, _UNDECODABLE) or lost_connection(error):
        return error
    problem = f"cannot be decoded ({class_name(error)}). Check Celery's accept_content"
    return MalformedMessage("call", problem)
