"""Tell the workers of a call that has just been stored.

Most calls get their envelope at once. If a call may have to wait for its order or a limit, its queue gets
a plain wake-up instead, and the worker that receives it reads the row when the call may start.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from math import ceil
from time import time
from typing import Any, Final

from django.db import connections

from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Hints, Job, NamedCall
from django_outbox.brokers.celery.wakeups.sender import wake_for_commit, wake_in_background
from django_outbox.databases.clock import as_moment
from django_outbox.databases.outboxes import outbox_in
from django_outbox.deliveries.fan_out import OFFERED
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.durable.calls.storing import ORDER_KEY, Captured
from django_outbox.durable.consumer import options_of_task
from django_outbox.durable.envelopes import Envelope, send_envelope
from django_outbox.durable.rows import RETRIED_AT
from django_outbox.messages.routing import DURABLE_CONSUMER, niceness_of
from django_outbox.models import OutboxMessage

#: Calls that are due within the same part of a second share a wake-up. It comes at least one part
#: late, in case the database's clock is behind.
_STEP: Final = 0.2
#: A longer countdown ends at a tick. Brokers redeliver a message that a worker holds for half an hour.
_LONGEST_TIMER: Final = 900.0


def is_offered_at_once(app: Any, call: Captured, *, has_key: bool) -> bool:
    """Return whether whoever stores this call sends its envelope. Celery then waits for its countdown."""
    if call.message["headers"].get(ORDER_KEY) is not None:
        return False
    if options_of_task(app.tasks.get(call.task)).limits:
        return False
    if (due_at := call.due_at) is None:
        return True
    return due_at.timestamp() < time() + _LONGEST_TIMER and not (has_key or _has_quorum_queues())


def due_time_of(row: OutboxMessage, alias: str) -> datetime | None:
    """Return the end of a new call's countdown, or None if the call is due now."""
    if row.available_at > row.created_at:
        return as_moment(row.available_at, connections[alias])
    return None


def wake_for_call(job: Job, row: OutboxMessage, hints: Hints, due_at: datetime | None) -> None:
    """Send the envelope or the wake-up of a committed call. ``due_at`` is None if it is due now.

    The message for a countdown has Celery's ``eta``, so that it does not depend on this process.
    """
    payload = row.payload
    if payload.get(OFFERED):
        envelope = _envelope(row.message_id.hex, row, payload, due_at)
        send_envelope(job.outbox, envelope, row.size, hints.since)
        return
    priority = abs(payload["priority"])
    job = replace(job, name=DURABLE_CONSUMER, queue=payload["queue_name"], priority=priority)
    call = NamedCall(row.message_id.hex, row.topic, job.queue, row.correlation_id)
    hints = replace(hints, calls=[call])
    if due_at is None:
        wake_for_commit(job, hints)
        return
    eta = (ceil(max(due_at.timestamp(), time()) / _STEP) + 1) * _STEP
    if (seconds := eta - time()) < _LONGEST_TIMER:
        wake_in_background(replace(job, eta=eta), seconds if _has_quorum_queues() else 0.0, hints)


def offer_retry(
    alias: str, delivery: ClaimedDelivery, payload: Mapping[str, Any], due_at: datetime | None
) -> None:
    """Send the envelope of a call whose row has just got this payload."""
    if message := delivery.message:
        envelope = _envelope(message.id.hex, message, payload, due_at)
        envelope = envelope._replace(attempts=payload[RETRIED_AT], requeues=delivery.requeues)
        send_envelope(outbox_in(alias), envelope, len(str(payload["call"])))


def _envelope(key: str, row: Any, payload: Mapping[str, Any], due_at: datetime | None) -> Envelope:
    lane, eta = (payload["queue_name"], niceness_of(payload)), due_at.timestamp() if due_at else 0.0
    return Envelope(
        key, row.topic, *lane, payload, dict(row.headers), eta=eta, task_id=row.correlation_id
    )


def _has_quorum_queues() -> bool:
    """Return whether a message with an ``eta`` could block a worker, so that this process must wait."""
    queues = list(project_app().amqp.queues.values())
    return any((each.queue_arguments or {}).get("x-queue-type") == "quorum" for each in queues)
