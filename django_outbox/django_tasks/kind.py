"""Answer the core's questions about Django's tasks."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

from django.utils.module_loading import import_string

from django_outbox.consumers.options import AttemptOptions
from django_outbox.django_tasks import conf, options, running
from django_outbox.messages import Message
from django_outbox.messages.routing import DJANGO_TASKS, fitting_topic
from django_outbox.messages.task_kinds import TaskKind


class DjangoTasks(TaskKind):
    """The kind of Django's tasks. The name of a task is its import path."""

    def timeout_of(self, name: str) -> timedelta | None:
        """Import the task, which can raise any exception, and return its time limit."""
        task = import_string(name)
        return options.options_for(task, name, task.backend).timeout

    def longest_timeout(self) -> float:
        return options.longest_timeout()

    def topics_with(self, option: Callable[[AttemptOptions], object]) -> dict[str, str]:
        return {
            task.module_path: fitting_topic(DJANGO_TASKS, task.queue_name, task.module_path)
            for task in options.tasks_with(option)
        }

    def encrypting_backends(self) -> list[str]:
        return conf.encrypting_backends()

    def is_atomic(self, message: Message) -> bool:
        return running.is_atomic(message)
