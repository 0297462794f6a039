"""The base class of this package's Celery tasks.

This module can be imported before Django has its settings.
"""

from __future__ import annotations

from typing import Any, Final

from celery import Task

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.names import ROUTING_OPTIONS, WAKE_UP_TASK
from django_outbox.conf import celery_app_path
from django_outbox.observers import untraced

_INHERITED: Final = (*ROUTING_OPTIONS, "serializer")


class OwnTask(Task):  # type: ignore[type-arg] # generic in the stubs only
    """A task that takes only its route, serializer and time limits from the project's defaults.

    The other defaults are meant for the project's tasks. For example, behind a rate limit, beat's
    calls would fill a worker's prefetch limit and block every other task.
    """

    # Celery replaces only None with the app's setting.
    rate_limit: Any = 0
    acks_late = False
    reject_on_worker_lost = False
    retry_on_worker_lost = False
    track_started = False
    ignore_result = True
    store_eager_result = False
    store_errors_even_if_ignored = False

    @classmethod
    def annotate(cls) -> None:
        """Apply the inherited options, and all options that ``task_annotations`` lists under this name."""
        app: Any = cls.app
        options = {}
        if cls.name != WAKE_UP_TASK:  # A wake-up stands for tasks that have classes of their own.
            of_class = {name: getattr(app.Task, name, None) for name in _INHERITED}
            options = {name: value for name, value in of_class.items() if value is not None}
        for annotation in app.annotations:
            if isinstance(annotation, dict):
                options |= annotation.get(cls.name, {})
        for annotation in compat.annotation_resolver()(app.annotations, cls):
            options |= {name: annotation[name] for name in _INHERITED if name in annotation}
        for name, value in options.items():
            if name.startswith("@"):
                cls.add_around(name[1:], value)
            else:
                setattr(cls, name, value)

    @classmethod
    def get_tenant_databases(cls) -> tuple[str, ...]:
        """Tell tenant-schemas-celery, which asks every task, to switch no schema for this one."""
        return ()

    def apply_async(self, *args: Any, **options: Any) -> Any:
        """Route a call like a wake-up. Start no trace, because beat sends one every few seconds."""
        from django_outbox.brokers.celery.wakeups.routes import router_of

        if celery_app_path():
            options.setdefault("router", router_of(self.app))
        with untraced():
            return super().apply_async(*args, **options)
