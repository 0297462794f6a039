"""Withdraw a message for the application. ``cancel()``, keys and Celery's ``revoke()`` all end here.

The caller must have locked the message, and checked with ``deliveries/recovery/rules.py`` that this is allowed.
"""

from __future__ import annotations

import json
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.databases import Database, lifecycle
from django_outbox.databases.clock import as_moment, as_parameter, read_clock
from django_outbox.databases.columns import DISCARD_LABEL
from django_outbox.databases.parking import IS_DUE
from django_outbox.deliveries.fan_out import OFFERED
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, OutboxMessage, Status

_CANCELLED: Final = f"{DISCARD_LABEL}cancelled by the application"


def withdraw(database: Database, message: OutboxMessage, *, successor: UUID | None = None) -> None:
    """End a message that is cancelled, or that the message with the id ``successor`` replaces."""
    __traceback_hide__ = True
    reason = f"{DISCARD_LABEL}replaced by message {successor}" if successor else _CANCELLED
    cause = Cause.REPLACED if successor else Cause.CANCELLED
    if message.status == Status.PUBLISHED:
        is_ordered = bool(message.aggregate_id)
        store_for(database.alias).cancel(message.message_id, reason, cause, is_ordered=is_ordered)
    row = OutboxMessage.objects.using(database.alias).filter(pk=message.pk)
    lifecycle.cancel(row, reason, cause)


def revoke(database: Database, message: OutboxMessage) -> None:
    """Keep a durable call from running. If it waits, it becomes due, because a worker has to tell Celery."""
    __traceback_hide__ = True
    row = OutboxMessage.objects.using(database.alias).filter(pk=message.pk)
    deliveries = Delivery.objects.using(database.alias).filter(message_id=message.message_id)
    revoked_at = read_clock(database.alias)
    requeued_at = next(iter(deliveries.values_list("requeued_at", flat=True)), None)
    if requeued_at:  # The revoke must count, even if the clock is coarse or has been set back.
        after_requeue = as_moment(requeued_at, database.connection) + timedelta(microseconds=1)
        revoked_at = max(revoked_at, after_requeue)
    values: dict[str, Any] = {"revoked_at": as_parameter(revoked_at, database.connection)}
    if message.status == Status.DISCARDED:  # No worker will get it.
        lifecycle.cancel(row, _CANCELLED, Cause.CANCELLED)
    elif lifecycle.make_due(row.pending().exclude(IS_DUE)):
        payload = {**message.payload, OFFERED: False}
        values |= {"payload": payload, "size": len(json.dumps(payload))}
    row.update(**values)
    store_for(database.alias).revoke(deliveries)
