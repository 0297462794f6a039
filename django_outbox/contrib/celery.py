"""The Celery integration, for use in a project's ``celery.py`` and in its tasks.

See docs/consumers.md and docs/howto/celery-calls.md.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from django_outbox.brokers.celery.events.queues import add_consumer_queue
from django_outbox.brokers.celery.task import ConsumerMixin, ConsumerTask
from django_outbox.celery_workers.periodic import add_periodic_tasks
from django_outbox.exceptions import PostponeConsumer, PostponeMessage, RejectMessage, RetryMessage

if TYPE_CHECKING:
    from django_outbox.celery_workers.events.receiver import install
    from django_outbox.durable.calls.app import OutboxCelery, send_through_outbox
    from django_outbox.durable.calls.keys import cancel_task, send_with_key
    from django_outbox.durable.calls.task_classes import OutboxTask

#: The modules of the optional names, which are imported only if a project asks for them.
_HOMES = {
    "install": "django_outbox.celery_workers.events.receiver",
    "OutboxCelery": "django_outbox.durable.calls.app",
    "send_through_outbox": "django_outbox.durable.calls.app",
    "cancel_task": "django_outbox.durable.calls.keys",
    "send_with_key": "django_outbox.durable.calls.keys",
    "OutboxTask": "django_outbox.durable.calls.task_classes",
}

__all__ = [
    "ConsumerMixin",
    "ConsumerTask",
    "OutboxCelery",
    "OutboxTask",
    "PostponeConsumer",
    "PostponeMessage",
    "RejectMessage",
    "RetryMessage",
    "add_consumer_queue",
    "add_periodic_tasks",
    "cancel_task",
    "install",
    "send_through_outbox",
    "send_with_key",
]


if not TYPE_CHECKING:  # A type checker would otherwise accept any name.

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_HOMES])
