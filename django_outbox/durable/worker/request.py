"""Turn a stored call back into Celery's message, and tell Celery of an ending that its tracer has not seen."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any
from uuid import UUID

from celery import signals
from celery.exceptions import WorkerLostError
from kombu import Message as KombuMessage
from kombu.serialization import prepare_accept_content

from django_outbox.brokers.celery.hooks import exception_info
from django_outbox.brokers.celery.log import logger
from django_outbox.causes import Cause
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.recovery.stages import REVOKE_LIFTED
from django_outbox.durable import compat, rows
from django_outbox.durable.calls.storing import read_call
from django_outbox.durable.envelopes import Envelope
from django_outbox.foundation.logs import Traceback, class_name
from django_outbox.messages import Message


class CallMessage(KombuMessage):
    """The message that Celery would have got from the broker."""

    held: Any = None
    """In a worker, what it knows about the call's envelope."""

    def __init__(
        self,
        app: Any,
        envelope: Envelope,
        accepted: Collection[str] = (),
    ) -> None:
        """Decrypt the call, and apply what its delivery says.

        ``accepted`` is the app's ``accept_content``, if the caller has it. Reading that is slow.

        :raises EncryptionError: The call cannot be decrypted.
        """
        __traceback_hide__ = True
        payload = envelope.payload or {}
        attempts = envelope.attempts
        requeues = envelope.requeues
        call = read_call(payload, envelope.headers, envelope.topic, UUID(envelope.id))
        headers = call.headers
        self.sent_event = call.sent_event
        if has_old_retries := rows.has_old_retries(payload, attempts):
            headers |= {"retries": 0, "eta": None}
        self.is_wanted = bool(
            requeues or payload.get(REVOKE_LIFTED) or payload.get(rows.HAS_RETURNED)
        )
        """Whether the call must run although a worker remembers an earlier revoke."""
        is_just_requeued = requeues and (has_old_retries or not payload.get(rows.RETRIED_AT))
        if is_just_requeued or payload.get(rows.HAS_RETURNED):
            headers |= {"expires": None}
        body: Any = call.body
        super().__init__(
            body,
            content_type=call.properties.get("content_type"),
            content_encoding=call.properties.get("content_encoding"),
            delivery_info={"exchange": call.exchange, "routing_key": call.routing_key},
            properties=call.properties,
            headers=headers,
            accept=prepare_accept_content(accepted or app.conf.accept_content),
        )


def outside_worker(task: Any, message: Message, delivery: ClaimedDelivery) -> Any:
    """Return the task's ``Request`` for a claimed call, in a process that is no Celery worker."""
    __traceback_hide__ = True
    envelope = Envelope(
        message.id.hex,
        message.topic,
        delivery.queue,
        delivery.niceness,
        message.payload,
        message.headers,
        delivery.failures,
        delivery.requeues,
    )
    request = compat.request_for(task, CallMessage(task.app, envelope))
    signals.task_received.send(sender=None, request=request)
    return request


def error_in(einfo: Any) -> BaseException:
    """Return the exception that Celery's ``ExceptionInfo`` describes."""
    error = einfo.exception
    found: BaseException = error.exc if class_name(error).endswith("WithTraceback") else error
    return found


def announce(request: Any, cause: Cause | None, *, has_run: bool, einfo: Any = None) -> None:
    """Let Celery store and signal that the call was revoked, has expired, or has ended with its process.

    ``einfo`` is the pool's report of a lost process, if there is one.
    """
    if cause in (Cause.STOPPED, Cause.EXPIRED):
        compat.announce_revoked(request, terminated=has_run, expired=cause is Cause.EXPIRED)
    elif cause is Cause.CRASHED:
        if einfo is None or not isinstance(error_in(einfo), WorkerLostError):
            einfo = exception_info(
                WorkerLostError("The task's process ended while it was running.")
            )
        # The row has decided that the call is not repeated.
        with compat.replaced(request.task, reject_on_worker_lost=False, retry_on_worker_lost=False):
            request.on_failure(einfo)


def log_unreported(request: Any) -> None:
    """Log that a call has ended without a report to Celery."""
    logger.error(
        "Task %s[%s] has failed, and each worker that reported this to Celery has died. Its result,"
        " error callbacks and chord may be unfinished. Check whether one of its error callbacks or"
        " a signal receiver ends the process.",
        request.name,
        request.id,
        extra={"event": "task_failure_unreported", "task": request.name},
    )


@contextmanager
def reporting(request: Any) -> Iterator[None]:
    """Only log an error of a hook or of the result backend, because it does not change the call's outcome."""
    try:
        yield
    except Exception as error:
        logger.error(
            "%s: reporting the outcome of a call to Celery raised %s.\n%s",
            request.task.name,
            class_name(error),
            Traceback(error),
            extra={"event": "task_hook_failed", "error": class_name(error)},
        )
