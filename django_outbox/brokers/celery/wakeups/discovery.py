"""Find the consumer tasks of the project's Celery app.

Only a worker imports a project's task modules by itself. Other processes import them here, when they
first need the list of consumers. Enqueuing does not need it.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from typing import Any

from django.core.exceptions import ObjectDoesNotExist
from django.db import Error as DatabaseError

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.task import ConsumerMixin
from django_outbox.conf import has_durable_setting
from django_outbox.consumers.registry import Consumer, InvalidConsumer
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs import class_name, raised_at


@dataclass(slots=True)
class ProjectTasks:
    """The consumer tasks of one app."""

    by_consumer: dict[str, Any] = field(default_factory=dict)
    """The tasks that get deliveries, by the name of their consumer."""
    consumers: list[Consumer] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    """Why the task modules could not be imported. The system checks report it."""
    needs_database: bool = False
    """Whether the import has failed at a query, as it does before ``migrate`` or while the database is down."""
    invalid: list[str] = field(default_factory=list)
    """What is wrong with each task that cannot get deliveries."""
    is_imported: bool = False
    task_count: int = -1
    """The number of the app's tasks when they were last inspected."""


_by_app: dict[Any, ProjectTasks] = {}
_importing = threading.local()


def project_tasks() -> ProjectTasks:
    """Return the app's tasks that get deliveries. The first call imports the task modules."""
    app = project_app().loader.app  # The setting may name a proxy, such as current_app.
    earlier = _by_app.get(app, ProjectTasks())
    is_current = earlier.is_imported and earlier.task_count == len(app.tasks)
    if is_current or getattr(_importing, "is_on", False):  # A task module may look up a consumer.
        return earlier
    current = ProjectTasks()
    _importing.is_on = True
    try:
        compat.import_task_modules(app)
        current.is_imported = True
    except Exception as error:  # It may work later, for example after migrate.
        problem = f"Importing the task modules raised {class_name(error)} at {raised_at(error)}."
        current.problems.append(problem)
        current.needs_database = isinstance(error, DatabaseError | ObjectDoesNotExist)
    finally:
        _importing.is_on = False
    tasks = list(app.tasks.values())
    for task in tasks:
        if isinstance(task, ConsumerMixin):
            _add_consumer(current, task)
    new_problems = {*current.problems, *current.invalid} - {*earlier.problems, *earlier.invalid}
    for problem in sorted(new_problems):
        logger.error(
            "Some Celery tasks get no events. %s Fix that, run migrate, and replay what they have missed.",
            problem,
            extra={"event": "tasks_not_loaded"},
        )
    current.task_count = len(tasks)
    _by_app[app] = current
    return current


def _add_consumer(found: ProjectTasks, task: ConsumerMixin) -> None:
    try:
        consumer = task.for_deliveries
    except InvalidConsumer as error:
        found.invalid.append(f"The task {task.name!r} is invalid: {error.problem}")
    except (ImproperlyConfiguredOutbox, ValueError) as error:
        found.invalid.append(f"The task {task.name!r} is invalid: {error}")
    else:
        found.consumers.append(consumer)
        found.by_consumer[consumer.name] = task


def task_consumers() -> list[Consumer]:
    """Return the consumers that stand for the app's tasks, or none if the app cannot be imported."""
    try:
        consumers = project_tasks().consumers
    except ImproperlyConfiguredOutbox:  # The system checks report it.
        return []
    if not has_durable_setting():
        return consumers
    from django_outbox.durable.consumer import CONSUMER

    return [*consumers, CONSUMER]
