"""Warn about a second Celery app in the project, and about another project that uses the same queue.

The system checks see neither, so the workers report them. This module can be imported before Django
has its settings.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.project import project_app
from django_outbox.conf import celery_app_path, outbox_settings

_PROJECT_HEADER: Final = "outbox_project"


def name_project(headers: dict[str, Any], **kwargs: Any) -> None:
    """Add this project's name to the headers of a call. It receives ``before_task_publish``."""
    if celery_app_path():
        headers[_PROJECT_HEADER] = _project_name()


def warn_of_other_project(headers: Mapping[str, Any]) -> None:
    """Log a warning if the headers of a call name another project, once for each project."""
    sender = headers.get(_PROJECT_HEADER)
    if sender and celery_app_path() and sender != _project_name():
        _warn_once(str(sender))


def _project_name() -> str:
    # Staging has the SOURCE of production, but on the same broker it needs another default queue.
    return f"{outbox_settings().source} (default queue {_default_queue(project_app())})"


@lru_cache(maxsize=1)
def _default_queue(app: Any) -> str:
    """Read the setting once, because Celery's configuration is too slow for every message."""
    return str(app.conf.task_default_queue)


@lru_cache(maxsize=32)
def _warn_once(sender: str) -> None:
    logger.warning(
        "This worker of %s has received a wake-up from %s. If that project has another outbox, its"
        " events are delayed. Give each project its own queues in task_routes and task_default_queue.",
        _project_name(),
        sender,
        extra={"event": "wake_up_of_other_project"},
    )


def warn_of_second_app(sender: Any, **kwargs: Any) -> None:
    """Log the worker's tasks with ``topics`` that the project's app lacks. It receives ``worker_ready``."""
    if not celery_app_path() or sender.app is project_app():
        return
    from django_outbox.brokers.celery.wakeups.discovery import project_tasks

    served = {task.name for task in project_tasks().by_consumer.values()}
    with_topics = {name for name, task in sender.app.tasks.items() if getattr(task, "topics", None)}
    if unserved := with_topics - served:
        logger.warning(
            "These tasks have topics, but get no events unless a CeleryPublisher sends them: %s. They"
            " do not belong to OUTBOX['CELERY']['APP'], which is %r. Move them to that app.",
            ", ".join(sorted(unserved)),
            celery_app_path(),
            extra={"event": "tasks_of_other_app"},
        )
