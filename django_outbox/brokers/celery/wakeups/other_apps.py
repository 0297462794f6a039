"""Refuse a second Celery app with consumers, and warn about another project that uses the same queue.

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
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.parts import has_events_in_celery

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


def refuse_second_app(app: Any) -> None:
    """Raise ``ImproperlyConfiguredOutbox`` if the app has tasks with ``topics`` that would get no events."""
    if not celery_app_path() or app is project_app() or has_events_in_celery():
        return
    from django_outbox.brokers.celery.task import ConsumerMixin
    from django_outbox.brokers.celery.wakeups.discovery import project_tasks

    served = {task.name for task in project_tasks().by_consumer.values()}
    consumers = {name: task for name, task in app.tasks.items() if isinstance(task, ConsumerMixin)}
    if unserved := {name for name, task in consumers.items() if task.topics} - served:
        raise ImproperlyConfiguredOutbox(
            f"These tasks have topics, but would get no events: {', '.join(sorted(unserved))}. They do"
            f" not belong to OUTBOX['CELERY']['APP'], which is {celery_app_path()!r}. Move them to that"
            " app. If another service sends its events to them by name, remove their topics instead."
        )
