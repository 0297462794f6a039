"""Decide whether a task has missed its deadline, and record that instead of running it."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from django.db import connections

from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import DatabaseNow, as_moment, read_clock
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.vendors import store_for
from django_outbox.django_tasks.compat import FAILED
from django_outbox.django_tasks.deliveries import delivery_of
from django_outbox.django_tasks.results import error_entry, runs_alias
from django_outbox.exceptions import TaskExpired
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.messages.deadlines import deadline_of
from django_outbox.models import TaskRun

logger = get_logger("django_outbox.consumers")


def expire_if_late(message: Message, delivery: ClaimedDelivery | None) -> bool:
    """Return whether the task did not start by its deadline, and if so store that it has expired.

    ``delivery`` is the task's delivery if it came from the database transport.
    """
    deadline = message.created_at and deadline_of(message.payload, message.created_at)
    if deadline is None or _first_start(message, delivery) <= deadline:
        return False
    reason = f"the task expired, because it had not started by {deadline.isoformat(' ', 'seconds')}"
    now: Any = DatabaseNow()
    times = dict.fromkeys(("started_at", "last_attempted_at", "finished_at", "expired_at"), now)
    errors = [error_entry(reason, TaskExpired)]
    runs = TaskRun.objects.using(runs_alias()).filter(message_id=message.id)
    # If an attempt has stored a row, the task has started in time, and the row stays.
    run = TaskRun(message_id=message.id, status=FAILED, errors=errors, **times)
    database_for(runs.db).insert_missing([run])
    if not runs.filter(status=FAILED, expired_at__isnull=False).exists():
        return False
    if delivery is not None:
        store_for().expire(delivery, reason)
    extra = {"event": "task_expired", "message_id": str(message.id), "topic": message.topic}
    logger.info("Message %s (%r): %s.", message.id, message.topic, reason, extra=extra)
    return True


def _first_start(message: Message, delivery: ClaimedDelivery | None) -> datetime:
    """Return the database's time now, or that of the first attempt if a delivery has recorded it.

    A worker that dies during the first attempt may leave no ``TaskRun``.
    """
    stored = delivery_of(message.id) if delivery is not None else None
    if stored and stored.started_at:
        return as_moment(stored.started_at, connections[outbox_alias()])
    return read_clock(runs_alias())
