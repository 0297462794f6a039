"""The Celery integration, for use in a project's ``celery.py`` and in its tasks.

See docs/consumers.md and docs/howto/celery-calls.md.
"""

from django_outbox.brokers.celery.events.queues import add_consumer_queue
from django_outbox.brokers.celery.task import ConsumerMixin, ConsumerTask
from django_outbox.celery_workers.periodic import add_periodic_tasks
from django_outbox.exceptions import PostponeConsumer, PostponeMessage, RejectMessage, RetryMessage
lazy from django_outbox.durable.calls.app import OutboxCelery, send_through_outbox
lazy from django_outbox.durable.calls.keys import cancel_task, send_with_key
lazy from django_outbox.durable.calls.task_classes import OutboxTask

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
    "send_through_outbox",
    "send_with_key",
]
