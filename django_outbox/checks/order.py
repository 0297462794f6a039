"""The system check for ordered queues whose later events would pass a dead letter."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.core import checks

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import consumer_named
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.operations.receivers import broker_queues
from django_outbox.transports.order import passed_dead_letters


def check_dead_letters(**kwargs: Any) -> Iterator[checks.Error]:
    """Report the queues that name their consumers. For the others, only ``outbox_consume`` knows them."""
    try:
        queues = broker_queues()
    except ImproperlyConfiguredOutbox, ImportError:  # Other checks report these errors.
        return
    for queue in queues:
        if queue.name not in outbox_settings().celery.receive_from:
            # Celery's workers may read the queue of a task, and they store its events as deliveries.
            listed = [it for it in map(consumer_named, queue.consumers) if not it.is_celery_task]
            if error := passed_dead_letters(queue, listed):
                yield error
