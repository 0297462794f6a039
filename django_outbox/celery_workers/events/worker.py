"""Worker extensions that keep invalid messages and crashed processes from causing message loss."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from celery import bootsteps
from celery.worker.request import Request
from kombu.exceptions import ContentDisallowed

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.events.redis_dead_letters import (
    KeptWhenRejected,
    explain_rejection,
    keeps_dead_letters,
)
from django_outbox.brokers.celery.events.republishing import (
    DeadLettered,
    NotRepublished,
    rejection_of,
)
from django_outbox.brokers.celery.task import ConsumerMixin
from django_outbox.causes import Cause
from django_outbox.celery_workers.events.queues import KeepsQueues, Rejection
from django_outbox.conf import outbox_settings
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.amqp import NEEDS_DURABLE_INBOX, is_plain_event
from django_outbox.transports.dead_letters import advice_on_rename
from django_outbox.transports.headers import POISON

logger = get_logger("django_outbox.consumers.celery")

# Validating messages before Celery turns them into tasks.
#
# Celery trusts task messages. A body that is not a list of three items crashes the worker, and is
# then redelivered and crashes the next one. On Redis, a missing id is repeatedly treated as a lost
# connection. A message that cannot be decoded is acknowledged and lost. The code below rejects all
# such messages, so they go to the queue's dead-letter exchange if it has one. Bodies are never
# logged, because they may contain personal data.

_NOT_ACCEPTED: Final = "Celery's setting accept_content does not allow its content type"
_HIDDEN: Final = b"(not shown: it may hold personal values)"


class LoseNoMessage(bootsteps.Step):
    """A Celery bootstep that rejects malformed messages for all tasks of the app.

    On Redis, it also keeps the rejected messages of consumer tasks if ``DEAD_LETTERS_IN`` is
    ``"table"``, and makes the worker reconnect instead of exiting if Redis refuses writes.
    """

    requires = (KeepsQueues,)

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        keeps = keeps_dead_letters(consumer.app)
        compat.guard_consumer(
            consumer,
            partial(_on_message, consumer, keeps=keeps),
            partial(_on_decode_error, consumer, keeps=keeps),
        )
        driver = consumer.app.connection_for_read().transport.driver_type
        wants_table = outbox_settings().consumers.dead_letters_in == "table"
        if wants_table and not keeps and driver != "amqp":
            logger.warning(
                "DEAD_LETTERS_IN is 'table', but consumer tasks keep dead letters only on RabbitMQ and"
                " Redis. On %s, the broker decides what happens to a message after its last attempt.",
                driver,
                extra={"event": "dead_letters_unsupported", "transport": driver},
            )
        compat.copy_prefetch_multiplier(consumer)  # Consumer tasks read the setting.
        if driver == "redis":
            # A full or read-only Redis causes a channel error, which would otherwise stop the
            # worker.
            compat.reconnect_on_channel_errors(consumer)


def _keep_if_rejected(consumer: Any, message: Any) -> None:
    """Keep the message as a dead letter if it is rejected, unless it is for an ordinary task."""
    task = consumer.app.tasks.get(str(message.headers.get("task")))
    is_ours = isinstance(task, ConsumerMixin) or "ce-id" in message.headers
    if is_ours and not isinstance(message.reject, KeptWhenRejected):
        message.reject = KeptWhenRejected(consumer.app, message)


def _on_message(consumer: Any, handle: Callable[[Any], Any], message: Any, *, keeps: bool) -> Any:
    """Pass a received task message to Celery, or reject it if it is malformed."""
    _follow_renaming(consumer, message)
    if not consumer.outbox_queues.receive(message):
        return None
    if keeps:
        _keep_if_rejected(consumer, message)
    task, fault = _task_and_fault(message)
    if not fault:
        if not compat.knows_task(consumer, task):
            # Celery rejects the message, and logs its body and its headers, which show the arguments.
            reason = f"the worker does not know the task. {advice_on_rename(task)}"
            explain_rejection(message, reason, Cause.UNHANDLED)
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


def _follow_renaming(consumer: Any, message: Any) -> None:
    """Address a message for an unknown task to the task that keeps that name as ``consumer_name``."""
    name = message.headers.get("task")
    if not isinstance(name, str) or not name or compat.knows_task(consumer, name):
        return
    successors = [
        task.name
        for task in consumer.app.tasks.values()
        if isinstance(task, ConsumerMixin) and task.consumer_name == name
    ]
    if len(successors) == 1:
        message.headers["task"] = successors[0]


def _is_lost_connection(error: Exception, consumer: Any) -> bool:
    # On Redis, kombu treats KeyError as a connection error. Here it means that a header is missing.
    return isinstance(error, compat.connection_errors(consumer)) and not isinstance(error, KeyError)


def _task_and_fault(message: Any) -> tuple[str, str]:
    """Return the message's task name, and a description of its defect or "" if it looks valid."""
    if is_plain_event(message.headers, message.content_encoding):
        return "", NEEDS_DURABLE_INBOX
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
        return _NOT_ACCEPTED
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


def _on_decode_error(consumer: Any, message: Any, error: Exception, *, keeps: bool) -> None:
    if not consumer.outbox_queues.receive(message):
        return
    if keeps:
        _keep_if_rejected(consumer, message)
    is_event = is_plain_event(message.headers, message.content_encoding)
    fault = NEEDS_DURABLE_INBOX if is_event else _fault_of_decoding(error)
    _reject(consumer, message, str(message.headers.get("task")), fault)


def _reject(consumer: Any, message: Any, task: str, fault: str) -> None:
    name = task if compat.knows_task(consumer, task) else "no known task"
    logger.error(
        "%s: a message is rejected to the dead-letter exchange: %s",
        name,
        fault,
        extra={"event": "delivery_rejected", "consumer": name, "reason": fault},
    )
    # The advice for a malformed message is to discard it, but a changed setting would let this one run.
    needs_setting = fault in (_NOT_ACCEPTED, NEEDS_DURABLE_INBOX)
    explain_rejection(message, fault, "" if needs_setting else Cause.MALFORMED)
    message.reject_log_error(logger, compat.connection_errors(consumer))


class ConsumerRequest(compat.IgnoresStoredSuccess, Request):
    """A Celery ``Request`` that decides when the message of a consumer task is acknowledged.

    After a lost process or a hard time limit, Celery requeues the message immediately, any number
    of times. ``ConsumerMixin._process_recorded`` limits these attempts.

    This class turns off Celery's own deduplication, so that only the inbox detects duplicates.
    Celery would skip a task whose id has a successful result. But the task id is the event's id, so
    that result may belong to another task that received the same event.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        request: Any = self.request_dict
        delivery = request["delivery_info"]
        if delivery["redelivered"] and self.task.app.conf.worker_deduplicate_successful_tasks:
            # Celery's own deduplication applies only to redelivered tasks, so clear the flag to
            # turn it off. A header tells the task about the redelivery instead.
            delivery["redelivered"] = False
            request[POISON] = 1

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        error = getattr(exc_info.exception, "exc", exc_info.exception)
        if isinstance(error, DeadLettered):
            self.acknowledge()  # A copy is already in the dead-letter queue.
        if isinstance(error, NotRepublished) and isinstance(self.message.reject, Rejection):
            self.message.reject.next_attempt = error.next_attempt
        explain_rejection(self.message, *rejection_of(error))
        return super().on_failure(exc_info, *args, **kwargs)

    def reject(self, requeue: bool = False) -> None:
        if not self.acknowledged:  # After a hard time limit, Celery calls reject() twice.
            super().reject(requeue=requeue)
