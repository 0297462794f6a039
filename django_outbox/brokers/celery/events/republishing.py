"""Publish a copy of a consumer task's message, to retry it later or to dead-letter it.

This applies only to an event that a Celery message carries. See task_message.py.

On RabbitMQ, the original is acknowledged only after the broker has confirmed that a queue received
the copy. The message can briefly exist twice, but it is never lost.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any, Final

from amqp.exceptions import AMQPError, MessageNacked
from celery.exceptions import Reject, Retry, SoftTimeLimitExceeded
from kombu import Connection, Exchange, Queue, pools
from kombu.exceptions import OperationalError

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.events.format import ARGS_REPR, KWARGS_REPR
from django_outbox.brokers.celery.state import is_from_broker, resending
from django_outbox.brokers.rabbitmq.topology import WorkQueue, topology
from django_outbox.causes import Cause
from django_outbox.exceptions import RejectMessage
from django_outbox.foundation.logs import class_name
from django_outbox.messages.amqp import OWN_PREFIX, is_broker_header
from django_outbox.transports.headers import (
    POISON,
    STILL_TO_WAIT,
    dead_letter_headers,
    has_poison_mark,
)

#: The header with which a worker's main process tells a task that the wait queues would lose its
#: retry. Celery's own countdown is used instead. The header is never published.
NO_WAIT_QUEUES: Final = f"{OWN_PREFIX}no-wait-queues"
#: The AMQP reply codes for a copy that is too large or invalid, or that the user may not publish.
_NEVER_COPIED: Final = (311, 403, 406, 501, 502)
#: How many seconds to wait before requeuing a message that could not be republished. The broker
#: redelivers a requeued message immediately.
_REQUEUE_DELAY: Final = 1.0


class DeadLettered(RejectMessage):
    """Tells the worker to acknowledge a message that was copied to the dead-letter queue."""


class NotRepublished(Reject):
    """Says that the message's retry could not be published.

    If the queue is in ``OUTBOX["TOPOLOGY"]``, the worker's main process takes over. Otherwise, the
    message is requeued.
    """

    next_attempt: tuple[int, float]
    """The retry's header ``retries``, and its delay in seconds."""


def rejection_of(error: BaseException) -> tuple[str, str]:
    """Return the reason and the ``Cause`` of a message whose task has ended with this exception."""
    cause = Cause.HANDLER_REJECTED if isinstance(error, Reject) else Cause.RAISED
    if isinstance(error, RejectMessage):
        cause = error.outbox_cause
    return getattr(error, "outbox_failure", (class_name(error), cause))


def may_be_poison(request: Any) -> bool:
    """Return whether the message has ever been redelivered, and so may have crashed a worker."""
    if not is_from_broker(request):
        return False
    was_delivered = (request.delivery_info or {}).get("redelivered")
    return bool(was_delivered) or has_poison_mark(request.headers or {})


def copied_headers(request: Any) -> dict[str, Any]:
    """Return the headers to use when the running task's message is republished.

    Two kinds of header are removed: those that apply only to this delivery, and those
    that the broker added, because RabbitMQ drops a message whose ``x-death`` header looks like a
    cycle. If the message was ever redelivered, a header is added to remember that.
    """
    headers = {
        name: value
        for name, value in (request.headers or {}).items()
        if name not in (STILL_TO_WAIT, NO_WAIT_QUEUES) and not is_broker_header(name)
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
    if not is_from_broker(task.request):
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


def requeuing(reason: str, next_attempt: tuple[int, float]) -> NotRepublished:
    """Sleep briefly to avoid a busy loop, and return the exception that gives the message back."""
    with contextlib.suppress(SoftTimeLimitExceeded):
        time.sleep(_REQUEUE_DELAY)
    error = NotRepublished(f"the message could not be sent again: {reason}", requeue=True)
    error.next_attempt = next_attempt
    return error


def may_pass(error: BaseException) -> bool:
    """Return whether a copy whose publishing has raised this error may be accepted later."""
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
    if NO_WAIT_QUEUES in (request.headers or {}):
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
