"""Wake the workers of a call's own queue, at the time when the call is due."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from math import ceil
from time import time
from typing import Any, Final

from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Hints, Job, Work
from django_outbox.brokers.celery.wakeups.sender import wake_for_commit, wake_in_background
from django_outbox.databases.clock import as_microseconds
from django_outbox.deliveries.lanes import LATE_COMMIT
from django_outbox.messages.routing import DURABLE_CONSUMER, niceness_of
from django_outbox.models import OutboxMessage
from django_outbox.tenants import current_tenant, sharing_tenant

#: Calls that are due within the same part of a second share a wake-up. It comes at least one part
#: late, in case the database's clock is behind.
_STEP: Final = 0.2
#: A longer countdown ends at a tick. Brokers redeliver a message that a worker holds for half an hour.
_LONGEST_TIMER: Final = 900.0


def wake_for_call(
    job: Job, payload: Mapping[str, Any], hints: Hints, due_at: datetime | None
) -> None:
    """Send ``job`` to the queue of the call with this payload. ``due_at`` is None if it is due now.

    The wake-up for a countdown has Celery's ``eta``, so that it does not depend on this process.
    """
    priority = abs(payload["priority"])
    job = replace(job, name=DURABLE_CONSUMER, queue=payload["queue_name"], priority=priority)
    if due_at is None:
        wake_for_commit(job, hints)
        return
    eta = (ceil(max(due_at.timestamp(), time()) / _STEP) + 1) * _STEP
    if (seconds := eta - time()) < _LONGEST_TIMER:
        wake_in_background(replace(job, eta=eta), seconds if _has_quorum_queues() else 0.0, hints)


def wake_for_retry(
    alias: str, destination_id: int, payload: Mapping[str, Any], due_at: datetime
) -> None:
    """Wake the queue of the retry with this payload, when its delivery is due again."""
    owner = None if sharing_tenant(OutboxMessage) else current_tenant()
    since = as_microseconds(due_at) - LATE_COMMIT
    lane = destination_id, DURABLE_CONSUMER, payload["queue_name"], niceness_of(payload), since
    wake_for_call(Job(Work.CONSUMER, alias, owner), payload, Hints(lanes=[lane]), due_at)


def _has_quorum_queues() -> bool:
    """Return whether a message with an ``eta`` could block a worker, so that this process must wait."""
    queues = list(project_app().amqp.queues.values())
    return any((each.queue_arguments or {}).get("x-queue-type") == "quorum" for each in queues)
