"""A worker extension that keeps invalid task messages from being lost, or from stopping the worker."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from celery import bootsteps
from kombu.exceptions import ContentDisallowed

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.task import ConsumerMixin
from django_outbox.celery_workers.events.calls import StoresCalls
from django_outbox.celery_workers.events.queues import KeepsQueues
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.amqp import is_plain_event

logger = get_logger("django_outbox.consumers.celery")

# Validating messages before Celery turns them into tasks.
#
# Celery trusts task messages. A body that is not a list of three items crashes the worker, and is
# then redelivered and crashes the next one. On Redis, a missing id is repeatedly treated as a lost
# connection. A message that cannot be decoded is acknowledged and lost. If such a message may
# have an event, it becomes a dead letter in the table. Any other is rejected, so it goes to the queue's
# dead-letter exchange if it has one. Bodies are never logged, because they may contain personal data.

_HIDDEN: Final = b"(not shown: it may hold personal values)"


class LoseNoMessage(bootsteps.Step):
    """A Celery bootstep that rejects malformed messages for all tasks of the app.

    On Redis, it also makes the worker reconnect instead of exiting if Redis refuses writes.
    """

    requires = (KeepsQueues, StoresCalls)

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        compat.guard_consumer(
            consumer, partial(_on_message, consumer), partial(_on_decode_error, consumer)
        )
        driver = consumer.app.connection_for_read().transport.driver_type
        if driver == "redis":
            # A full or read-only Redis causes a channel error, which would otherwise stop the
            # worker.
            compat.reconnect_on_channel_errors(consumer)


def _may_have_event(consumer: Any, message: Any) -> bool:
    """Return whether a message is for a consumer task, perhaps under a former or a future name."""
    name = message.headers.get("task")
    tasks = consumer.app.tasks
    if isinstance(name, str) and name in tasks:
        return isinstance(tasks[name], ConsumerMixin)
    if "ce-id" in message.headers or is_plain_event(message.headers, message.content_encoding):
        return True
    return bool(name) and any(
        isinstance(task, ConsumerMixin) and task.consumer_name == name for task in tasks.values()
    )


def _on_message(consumer: Any, handle: Callable[[Any], Any], message: Any) -> Any:
    """Pass a received message to Celery, unless it may have an event or is malformed."""
    if _may_have_event(consumer, message):
        return consumer.outbox_calls.receive(message)
    task, fault = _task_and_fault(message)
    if not fault:
        if not compat.knows_task(consumer, task):
            # Celery rejects the message, and logs its body and its headers, which show the arguments.
            message.body = _HIDDEN
            message.headers |= {"argsrepr": "(not shown)", "kwargsrepr": "(not shown)"}
        try:
            return handle(message)
        except MemoryError:
            raise
        except Exception as error:  # The errors depend on the Celery version.
            if message.acknowledged or _is_lost_connection(error, consumer):
                raise
            fault = f"the worker cannot convert it to a task: {class_name(error)}"
    return _reject(consumer, message, task, fault)


def _is_lost_connection(error: Exception, consumer: Any) -> bool:
    # On Redis, kombu treats KeyError as a connection error. Here it means that a header is missing.
    return isinstance(error, compat.connection_errors(consumer)) and not isinstance(error, KeyError)


def _task_and_fault(message: Any) -> tuple[str, str]:
    """Return the message's task name, and a description of its defect or "" if it looks valid."""
    task = message.headers.get("task")
    try:
        body = message.payload
    except Exception as error:  # Each content type's decoder raises its own errors.
        return str(task), _fault_of_decoding(error)
    if task is None and isinstance(body, Mapping):
        task = body.get("task")  # Celery's protocol 1 has the name in the body.
    if not isinstance(task, str):
        return "", "it names no task"
    return task, _fault_of_body(body)


def _fault_of_decoding(error: Exception) -> str:
    if isinstance(error, ContentDisallowed):
        return "Celery's setting accept_content does not allow its content type"
    return f"its body cannot be decoded: {class_name(error)}"


def _fault_of_body(body: object) -> str:
    if isinstance(body, Mapping):
        # In Celery's protocol 1, the body has the task's name, and the arguments are optional.
        if "args" in body or {"task", "id"} <= body.keys():
            return ""
        return "its body has no args"
    if not isinstance(body, list | tuple) or len(body) != 3:
        return "its body is not a list of args, kwargs and options"
    arguments, keywords, options = body
    if not isinstance(arguments, list | tuple) or not isinstance(keywords, Mapping):
        return "its args are not a list, or its kwargs are not a dict"
    if not isinstance(options, Mapping | None):
        return "its options are not a dict"
    return ""


def _on_decode_error(consumer: Any, message: Any, error: Exception) -> None:
    if _may_have_event(consumer, message):
        consumer.outbox_calls.receive(message)
    else:
        _reject(consumer, message, str(message.headers.get("task")), _fault_of_decoding(error))


def _reject(consumer: Any, message: Any, task: str, fault: str) -> None:
    name = task if compat.knows_task(consumer, task) else "no known task"
    logger.error(
        "%s: a message is rejected to the dead-letter exchange: %s",
        name,
        fault,
        extra={"event": "delivery_rejected", "consumer": name, "reason": fault},
    )
    message.reject_log_error(logger, compat.connection_errors(consumer))
