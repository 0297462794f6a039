"""Enqueuing a Django task as a message. The arguments are stored only in the message."""

from __future__ import annotations

import warnings
from contextlib import nullcontext
from dataclasses import asdict
from datetime import UTC, timedelta
from typing import TYPE_CHECKING, Any
from uuid import UUID, uuid7

from django_outbox.databases.guarding import refuse_other_thread
from django_outbox.django_tasks.compat import (
    framework_of,
)
from django_outbox.django_tasks.locks import lock_aggregate
from django_outbox.django_tasks.options import options_for, start_options
from django_outbox.django_tasks.results import build_result, encrypt_value, import_task
from django_outbox.keys import Key, KeyedResult, KeyOutcome
from django_outbox.messages.routing import DJANGO_TASKS, fitting_topic
from django_outbox.models import OutboxMessage
from django_outbox.producer import enqueue
from django_outbox.producer.placement import database_to_write
from django_outbox.producer.validation import refuse_oversized
from django_outbox.tenants import (
    scoped_id,
    sharing_tenant,
)

if TYPE_CHECKING:
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import Task, TaskResult


def enqueue_task[**P, R](
    backend: BaseTaskBackend,
    task: Task[P, R],
    args: Any,
    kwargs: Any,
    *,
    seal: bool,
    key: Key | None = None,
    headers: dict[str, str] | None = None,
    given_id: UUID | None = None,
) -> KeyedResult[TaskResult[P, R]]:
    """Write the task message in the current transaction, or in a new one if none is open.

    With ``seal``, the arguments are encrypted. ``key`` is a ``Replace`` or ``Unique`` message key.
    Return the ``TaskResult`` and a ``KeyOutcome``, which says for example that the task was dropped
    as a duplicate. In that case, the ``TaskResult`` is that of the task which is already waiting.
    """
    __traceback_hide__ = True
    given_id = given_id or uuid7()
    topic = fitting_topic(DJANGO_TASKS, task.queue_name, task.module_path)
    # The id that enqueue will store, to which encrypted arguments are bound.
    message_id = scoped_id(given_id, sharing_tenant(OutboxMessage))
    refuse_oversized(topic, [args, kwargs])
    framework = framework_of(task)
    arguments = framework.normalize_json({"args": args, "kwargs": kwargs})
    options = start_options(task, backend.alias)
    aggregate = None
    if lock := options.get("lock"):
        given = arguments["args"], arguments["kwargs"]
        aggregate = lock_aggregate(lock, task, backend, topic, *given)
    database = database_to_write()
    refuse_other_thread(database)
    with nullcontext() if database.is_in_transaction else database.atomic():
        if seal:
            arguments = encrypt_value(arguments, topic, message_id, "arguments", database.alias)
        payload = {
            "task": task.module_path,
            "backend": backend.alias,
            "queue_name": task.queue_name,
            "priority": int(task.priority),
            "run_after": task.run_after and task.run_after.isoformat(),
            "arguments": arguments,
        }
        # A worker that has not imported the task needs these after the task has crashed another.
        own = options_for(task, task.module_path, backend.alias)
        if own.attempts:
            payload["max_attempts"] = own.attempts
        if own.on_give_up:
            payload["on_give_up"] = True
        if own.limits:
            payload |= {name: value for name, value in asdict(own.limits).items() if value}
        if expires := options.get("expires"):
            is_relative = isinstance(expires, timedelta)
            payload["expires"] = expires.total_seconds() if is_relative else expires.isoformat()
            if not is_relative and task.run_after and expires <= task.run_after.astimezone(UTC):
                warnings.warn(
                    f"The task {task.module_path} will never run, because its deadline is not after"
                    " run_after. Pass a later time or a duration to with_expiry().",
                    RuntimeWarning,
                    stacklevel=5,
                )
        import_task(payload)  # Fail now if a worker would be unable to import the task.
        message = enqueue(
            topic,
            payload,
            aggregate=aggregate,
            message_id=given_id,
            available_at=task.run_after,
            key=key,
            headers=headers,
        )
        if message.key_outcome is KeyOutcome.DROPPED:
            waiting = build_result(
                message.message_id, message.topic, message.payload, message.created_at
            )
            return KeyedResult(waiting, KeyOutcome.DROPPED)
    result: TaskResult[P, R] = build_result(message_id, topic, payload, message.created_at)
    framework.signals.task_enqueued.send_robust(type(backend), task_result=result)
    return KeyedResult(result, message.key_outcome or KeyOutcome.NEW)
