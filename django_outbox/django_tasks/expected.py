"""Describe the call of a Django task that a test expects, for ``Outbox.assert_enqueued()``."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any

from django.utils.module_loading import import_string

from django_outbox.conf import TASK_BACKEND
from django_outbox.django_tasks import OutboxBackend
from django_outbox.django_tasks.compat import framework_of
from django_outbox.django_tasks.results import arguments_of
from django_outbox.messages.routing import django_task_path
from django_outbox.models import OutboxMessage
from django_outbox.parts import should_encrypt

if TYPE_CHECKING:
    from django.tasks.base import Task


class ExpectedTask:
    """The ``ExpectedCall`` of a Django task. It includes the options that ``using()`` has changed."""

    def __init__(self, task: Task[..., Any], given: Mapping[str, Any]) -> None:
        backend = task.get_backend()
        self.name: str = task.module_path
        if not isinstance(backend, OutboxBackend):
            raise TypeError(
                f"The task {self.name} never reaches the outbox, because TASKS[{task.backend!r}] is"
                f" {type(backend).__name__}. Set its BACKEND to {TASK_BACKEND!r} for this test."
            )
        self.is_encrypted: bool = should_encrypt(backend.seal)
        normalize = framework_of(task).normalize_json
        self.arguments = {name: normalize(value) for name, value in given.items()}
        declared = import_string(self.name)
        self.options = {
            name: getattr(task, name)
            for name in ("queue_name", "priority", "run_after", "backend")
            if getattr(task, name) != getattr(declared, name, None)
        }

    def is_task_of(self, message: OutboxMessage) -> bool:
        if django_task_path(message.topic, message.payload) != self.name:
            return False
        stored = dict(message.payload)
        if stored["run_after"]:
            stored["run_after"] = datetime.fromisoformat(stored["run_after"])
        return all(stored.get(name) == value for name, value in self.options.items())

    def arguments_in(self, message: OutboxMessage) -> Any:
        return arguments_of(message)
