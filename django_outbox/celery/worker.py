"""What a Celery worker does so that it loses no consumer task: before there is a task, and when its process dies."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from celery import bootsteps, current_app
from celery.exceptions import QueueNotFound
from celery.worker.request import Request

from django_outbox.celery import compat
from django_outbox.celery.task import ConsumerMixin, DeadLettered
from django_outbox.consumers.headers import POISON
from django_outbox.logs import class_name

logger = logging.getLogger("django_outbox.consumers.celery")

# What the worker does with a message before it has a task: nobody's message may end the worker or be lost.
#
# Celery trusts task messages. A body that is no list of three ends the whole worker with an error, and
# comes back to end the next one; on Redis a missing id counts as a lost connection, again and again;
# what cannot be decoded is acknowledged, so it is gone. Here all of these are rejected, to the queue's
# dead-letter exchange where there is one. No body is logged: it may hold values.

_HIDDEN: Final = b"(not shown: it may hold personal values)"


class LoseNoMessage(bootsteps.Step):
    """A step of the worker's consumer, for all tasks of the app.

    It rejects what Celery trips over, and takes a Redis that refuses to write for an outage.
    """

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        compat.guard_consumer(
            consumer, partial(_on_message, consumer), partial(_on_decode_error, consumer)
        )
        # Tasks compare it with how long they take, and --prefetch-multiplier is not in the configuration.
        consumer.app.conf.worker_prefetch_multiplier = consumer.prefetch_multiplier
        if consumer.conninfo.transport.driver_type == "redis":
            # That it is full or read-only is an answer, for which Celery would end the worker.
            compat.reconnect_on_channel_errors(consumer)


def _on_message(consumer: Any, handle: Callable[[Any], Any], message: Any) -> Any:
    """Validate the message, and pass it to Celery's handler or reject it."""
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
        except Exception as error:  # what Celery trips over depends on its version
            if message.acknowledged or _is_lost_connection(error, consumer):
                raise
            fault = f"the worker cannot make a task of it: {class_name(error)}"
    return _reject(consumer, message, task, fault)


def _is_lost_connection(error: Exception, consumer: Any) -> bool:
    # For Redis, kombu counts KeyError among them. Here it is a header that the message does not have.
    return isinstance(error, consumer.connection_errors) and not isinstance(error, KeyError)


def _task_and_fault(message: Any) -> tuple[str, str]:
    """Which task a message names, and what is wrong with it; empty: nothing that can be seen here."""
    task = message.headers.get("task")
    try:
        body = message.payload
    except Exception as error:  # whatever the decoder of its content type raises
        return str(task), f"its body cannot be decoded: {class_name(error)}"
    if task is None and isinstance(body, Mapping):
        task = body.get("task")  # Celery's first protocol
    if not isinstance(task, str):
        return "", "it names no task"
    return task, _fault_of_body(body)


def _fault_of_body(body: object) -> str:
    if isinstance(body, Mapping):
        return "" if "args" in body else "its body has no args"
    if not isinstance(body, list | tuple) or len(body) != 3:
        return "its body is no list of arguments, keywords and options"
    arguments, keywords, options = body
    if not isinstance(arguments, list | tuple) or not isinstance(keywords, Mapping):
        return "its arguments are no list, or its keywords no object"
    if not isinstance(options, Mapping | None):
        return "its options are no object"
    return ""


def _on_decode_error(consumer: Any, message: Any, error: Exception) -> None:
    fault = f"its body cannot be decoded: {class_name(error)}"
    _reject(consumer, message, str(message.headers.get("task")), fault)


def _reject(consumer: Any, message: Any, task: str, fault: str) -> None:
    name = task if compat.knows_task(consumer, task) else "no known task"
    logger.error(
        "%s: a message is rejected to the dead-letter exchange: %s",
        name,
        fault,
        extra={"event": "delivery_rejected", "consumer": name, "reason": fault},
    )
    message.reject_log_error(logger, consumer.connection_errors)


class ConsumerRequest(compat.IgnoresStoredSuccess, Request):
    """The worker's view of one delivery to a consumer task: when it is acknowledged.

    Celery requeues the message of a lost process or of a hard time limit, at once and without end. The
    task itself brings it to an end: see ``ConsumerMixin._process_recorded``.

    Only the inbox decides what is a duplicate. The task id is the event's, so a success that Celery finds under
    it in the result backend may be another task's.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        request: Any = self.request_dict
        delivery = request["delivery_info"]
        if delivery["redelivered"] and self.task.app.conf.worker_deduplicate_successful_tasks:
            # Celery skips only redelivered tasks. The task learns of the redelivery by the header.
            delivery["redelivered"], request[POISON] = False, 1

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        error = getattr(exc_info.exception, "exc", exc_info.exception)
        if isinstance(error, DeadLettered):
            self.acknowledge()  # its copy is where it belongs
        return super().on_failure(exc_info, *args, **kwargs)

    def reject(self, requeue: bool = False) -> None:
        if not self.acknowledged:  # Celery rejects a hard time limit twice
            super().reject(requeue=requeue)


# Which queues the consumer tasks of the loaded Celery app read, for the system checks.

#: What a task may say itself of where its messages come from.
_OF_A_TASK: Final = ("queue", "exchange", "routing_key")


def queues_of_tasks() -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    """Of each consumer task that is registered: its name, its queue, and that queue's arguments.

    As the app describes its queues; what the broker has may differ.
    """
    app: Any = current_app
    for name, task in sorted(app.tasks.items()):
        if not isinstance(task, ConsumerMixin):
            continue
        given = {each: getattr(task, each, None) for each in _OF_A_TASK}
        options = {each: value for each, value in given.items() if value}
        try:
            queue = app.amqp.router.route(options, name).get("queue")
        except QueueNotFound:
            continue  # the worker says so when it starts
        if queue is not None:
            yield name, queue.name, queue.queue_arguments or {}
