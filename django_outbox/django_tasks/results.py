"""Building a task's ``TaskResult`` from its message, its ``TaskRun`` row and its delivery."""

from __future__ import annotations

import json
from datetime import datetime
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.utils.module_loading import import_string

from django_outbox.databases import alias_for, outbox_alias
from django_outbox.databases.outboxes import serving_message
from django_outbox.django_tasks.compat import (
    FAILED,
    READY,
    RUNNING,
    SUCCESSFUL,
    Framework,
    default_framework,
    framework_of,
    is_task,
)
from django_outbox.django_tasks.deliveries import (
    delivery_of,
    first_run,
)
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.jwe import WRAPPER, is_wrapper, open_member, seal_member, wrap
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.exceptions import (
    OutboxError,
)
from django_outbox.messages.routing import DJANGO_TASKS
from django_outbox.models import OutboxMessage, ProcessedMessage, Status, TaskRun
from django_outbox.producer.validation import json_text
from django_outbox.tenants import (
    TENANT_HEADER,
    current_tenant,
    is_of_predecessor,
    sharing_tenant,
)

if TYPE_CHECKING:
    from django.tasks.base import Task, TaskResult


def find_result(result_id: str, framework: Framework) -> TaskResult[..., Any]:
    """Return the current result of the task with this id, or raise ``TaskResultDoesNotExist``."""
    try:
        message_id = UUID(str(result_id))
    except ValueError:
        raise framework.no_result(result_id) from None
    with serving_message(message_id):
        return _find_result(message_id, result_id, framework)


def _find_result(message_id: UUID, result_id: str, framework: Framework) -> TaskResult[..., Any]:
    messages = OutboxMessage.objects.using(outbox_alias())
    message = messages.filter(message_id=message_id, topic__startswith=f"{DJANGO_TASKS}.").first()
    tenant = current_tenant()
    # A tenant must not read another tenant's arguments and results from a shared outbox.
    if message is None or (tenant and message.headers.get(TENANT_HEADER, tenant) != tenant):
        raise framework.no_result(result_id)
    if is_of_predecessor(sharing_tenant(OutboxMessage), message.created_at):
        raise framework.no_result(result_id)
    # The delivery is read first. If the task ends between the two queries, the TaskRun row then has
    # the result.
    delivery = delivery_of(message_id)
    run = TaskRun.objects.using(runs_alias()).filter(message_id=message_id).first()
    status = _status(message, run, getattr(delivery, "task_status", None))
    run = run or first_run(delivery, message_id)
    errors = run.errors if run else []
    has_own_errors = run is not None and run.status != RUNNING
    reason = (delivery and delivery.error_and_reason) or message.error_and_reason
    if status == FAILED and reason and not has_own_errors:
        errors = [*errors, error_entry(reason)]
    return build_result(
        message_id, message.topic, message.payload, message.created_at, run, status, errors
    )


def arguments_of(message: OutboxMessage) -> Any:
    """Return the ``args`` and ``kwargs`` of a task message in a dict, decrypted if necessary."""
    return decrypt_value(
        message.payload["arguments"], message.topic, message.message_id, "arguments"
    )


def runs_alias() -> str:
    """Return the inbox's database alias, so that a result commits with the task's changes."""
    return alias_for(ProcessedMessage)


def _status(message: OutboxMessage, run: TaskRun | None, of_delivery: str | None) -> str:
    """Return the task's status, based on its message, its ``TaskRun`` and its delivery.

    ``of_delivery`` is the ``task_status`` from ``delivery_of()``, or None. If a relay runs the
    task, a final failure is recorded on the message. If a consumer receives the task from a broker,
    the failure is recorded on the ``TaskRun``.
    """
    # A return value is stored only in the commit of a task that succeeded, so it outranks the status column.
    if run and (run.status == SUCCESSFUL or run.return_value is not None):
        return SUCCESSFUL
    if message.status in (Status.DEAD, Status.DISCARDED):
        return FAILED
    if of_delivery:
        return of_delivery
    is_requeued = message.status == Status.PENDING and run and run.status == FAILED
    return READY if run is None or is_requeued else run.status


def build_result(
    message_id: UUID,
    topic: str,
    payload: Any,
    enqueued_at: datetime | None,
    run: TaskRun | None = None,
    status: str = READY,
    errors: list[dict[str, str]] | None = None,
) -> TaskResult[Any, Any]:
    __traceback_hide__ = True
    arguments = decrypt_value(payload["arguments"], topic, message_id, "arguments")
    task = import_task(payload)
    framework = framework_of(task)
    started_at = last_attempted_at = finished_at = None
    worker_ids = []
    if run is not None:
        finished_at = run.finished_at
        worker_ids = list(run.worker_ids)
        errors = errors or run.errors
        if not (run.expired_at and run.status == FAILED):  # An expired task was never attempted.
            started_at = run.started_at
            last_attempted_at = run.last_attempted_at
    result = framework.result(
        task=task,
        id=str(message_id),
        status=status,
        enqueued_at=enqueued_at,
        started_at=started_at,
        last_attempted_at=last_attempted_at,
        finished_at=finished_at,
        args=arguments["args"],
        kwargs=arguments["kwargs"],
        backend=payload["backend"],
        errors=errors or [],
        worker_ids=worker_ids,
    )
    if run is not None and run.return_value is not None:
        value = decrypt_value(run.return_value, topic, message_id, "return_value")
        framework.update(result, _return_value=value["return_value"])
    return result


def import_task(payload: Any) -> Task[..., Any]:
    """Import the task that the payload names, and apply the options it was enqueued with."""
    task = import_string(payload["task"])
    if not is_task(task):
        raise default_framework().invalid_task(
            f"{payload['task']} is not a task. Workers import a task by the path of its function,"
            " so decorate that function with @task."
        )
    run_after = payload["run_after"] and datetime.fromisoformat(payload["run_after"])
    options = (payload.get("priority"), payload["queue_name"], run_after, payload["backend"])
    if options == (task.priority, task.queue_name, task.run_after, task.backend):
        return task  # using() is slow, because it validates the task again.
    return task.using(
        priority=payload.get("priority"),
        queue_name=payload["queue_name"],
        run_after=run_after,
        backend=payload["backend"],
    )


def encrypt_value(
    value: Any, topic: str, message_id: UUID, name: str, using: str
) -> dict[str, str]:
    """Encrypt the value so that it can only be decrypted as the field ``name`` of this message.

    The keyring is first checked against the key fingerprints in the database ``using``.
    """
    __traceback_hide__ = True
    default_keyring = keyring()
    verify_for_writing(default_keyring, using)
    text = json_text(topic, value)
    return wrap(
        seal_member(
            text, keyring=default_keyring, topic=topic, message_id=message_id, pointer=f"/{name}"
        )
    )


def decrypt_value(value: Any, topic: str, message_id: UUID, name: str) -> Any:
    """Decrypt a result of ``encrypt_value()``. Return a value that is not encrypted unchanged."""
    __traceback_hide__ = True
    if not is_wrapper(value):
        return value
    token = value[WRAPPER]
    pointer = f"/{name}"
    return json.loads(
        open_member(token, keyring=keyring(), topic=topic, message_id=message_id, pointer=pointer)
    )


def error_entry(reason: str, kind: type[Exception] = OutboxError) -> dict[str, str]:
    """Return an ``errors`` entry for a task that failed without raising an exception."""
    path = f"{kind.__module__}.{kind.__qualname__}"
    return {"exception_class_path": path, "traceback": f"{path}: {reason}\n"}
