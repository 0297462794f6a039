"""Decide which tasks and queues get their events in Celery's own messages, which no pause stops."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Final
from uuid import UUID

from django.db import Error as DatabaseError

from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import inbox_alias
from django_outbox.consumers.registry import Consumer, is_registered
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.messages.routing import fitting_topic
from django_outbox.models import PauseKind, ProcessedMessage
from django_outbox.operations.inbox_retention import outboxes_of_inbox, still_stored
from django_outbox.operations.messages.task_names import declared_durable_tasks
from django_outbox.operations.monitoring.flow import ConsumerSeen
from django_outbox.operations.monitoring.tallies import TASK
from django_outbox.operations.receivers import routes_of, task_consumers

#: Stands for the name of a queue that the settings do not tell.
_SOME_QUEUE: Final = "QUEUE"
#: How many of a consumer's latest inbox rows are searched for another service's event.
_LATEST: Final = 100


def celery_queue_of(kind: str, name: str, processes: Sequence[ConsumerSeen]) -> str:
    """Return the queue from which Celery fetches the events of a task, a consumer or a queue, or else "".

    With such a queue, the target cannot be paused. Refusals, warnings and the admin's buttons all ask
    this function. A queue of the durable inbox cannot be paused either, but its consumers can.
    """
    stored = outbox_settings().celery.stored_queues
    received = () if stored else outbox_settings().celery.receive_from
    reports = [
        report
        for each in processes
        for report in each.reports
        if report.transport == "celery" and (each.is_alive or report.queue in received)
        if report.queue not in stored
    ]
    if kind == PauseKind.QUEUE:
        known = {*stored, *received, *called_queues().values(), *(each.queue for each in reports)}
        return name if name in known else ""
    if kind == TASK and name in declared_durable_tasks():
        return ""
    own = [
        consumer
        for task, consumer in task_consumers().items()
        if consumer.name == name or (kind == TASK and fitting_topic(task) == name)
    ]
    if kind == TASK and not own:
        return next((queue for task, queue in _calls() if fitting_topic(task) == name), "")
    consumer_name = own[0].name if own else name
    reported = (each.queue for each in reports if each.consumer == consumer_name)
    if queue := next(reported, "") or called_queues().get(consumer_name):
        return queue
    if not own:
        return ""
    # A task with topics gets deliveries. Only the sender's settings say whether it gets messages too.
    if is_registered(consumer_name) and not (received and _has_handled_foreign_event(own[0])):
        return ""
    return received[0] if len(received) == 1 else _SOME_QUEUE


def called_queues() -> dict[str, str]:
    """Return the queue of each of our tasks that a ``CeleryPublisher`` calls, by the consumer's name."""
    calls = list(_calls())
    own = task_consumers() if calls else {}
    return {own[task].name: queue for task, queue in calls if task in own}


def _calls() -> Iterator[tuple[str, str]]:
    """Yield the name and the queue of each task that a ``CeleryPublisher`` calls, in any service."""
    for alias, config in outbox_settings().publishers.items():
        tasks = config.options.get("TASKS")
        if not isinstance(tasks, Mapping):
            continue
        for pattern, task in tasks.items():
            if any(alias in each.publishers for each in routes_of(pattern)):
                yield task, config.options.get("QUEUE") or _SOME_QUEUE


def _has_handled_foreign_event(consumer: Consumer) -> bool:
    """Return whether the inbox has an event that would still be in our outbox if it were ours."""
    if configured() is not None:
        return False  # It may be in another tenant's outbox.
    alias = inbox_alias(consumer)
    rows = ProcessedMessage.objects.using(alias).filter(consumer=consumer.name)
    latest = rows.order_by("-processed_at").values_list("message_id", flat=True)[:_LATEST]
    try:
        ids = set(filter(_is_too_young_to_prune, latest))
        return bool(ids - still_stored(ids, outboxes_of_inbox(alias)))
    except DatabaseError:
        return False  # A consumer whose own database is down must remain pausable.


def _is_too_young_to_prune(message_id: UUID) -> bool:
    if message_id.version != 7:
        return False
    retention = outbox_settings().retention.published
    created_at = (message_id.int >> 80) / 1000  # The id begins with the time in milliseconds.
    age = datetime.now(UTC).timestamp() - created_at
    return retention is None or 0 <= age < retention.total_seconds() / 2
