"""The Celery integration, for use in a project's ``celery.py``.

See docs/howto/celery.md and docs/howto/celery-calls.md.
"""

from django_outbox.brokers.celery.app import OutboxCelery, send_through_outbox
from django_outbox.brokers.celery.keys import cancel_task, send_with_key
from django_outbox.brokers.celery.periodic import add_periodic_tasks
from django_outbox.brokers.celery.queues import add_consumer_queue, use_topology_queues
from django_outbox.brokers.celery.receiver import install
from django_outbox.brokers.celery.task_classes import OutboxTask

__all__ = [
    "OutboxCelery",
    "OutboxTask",
    "add_consumer_queue",
    "add_periodic_tasks",
    "cancel_task",
    "install",
    "send_through_outbox",
    "send_with_key",
    "use_topology_queues",
]
