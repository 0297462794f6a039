"""Withdraw a message for the application. ``cancel()``, keys and Celery's ``revoke()`` all end here."""

from __future__ import annotations

import json
from typing import Any

from django_outbox.databases import Database, lifecycle
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.fan_out import OFFERED
from django_outbox.deliveries.recovery.marks import CANCELLED, REVOKED
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, OutboxMessage, Status


def withdraw(database: Database, message: OutboxMessage, mark: str) -> None:
    """Keep a message from running.

    The caller must have locked it, and checked with ``deliveries/recovery/rules.py`` that this is allowed.
    ``mark`` is from ``deliveries/recovery/marks.py``. A cancelled or replaced message ends at once. A revoked
    call that waits becomes due instead, because a worker has to tell Celery and the call's chord.
    """
    __traceback_hide__ = True
    if mark == REVOKED:
        _revoke(database, message)
        return
    store = store_for(database.alias)
    if message.status == Status.PUBLISHED:
        store.cancel(message.message_id, mark, is_ordered=bool(message.aggregate_id))
    lifecycle.cancel(OutboxMessage.objects.using(database.alias).filter(pk=message.pk), mark)


def _revoke(database: Database, message: OutboxMessage) -> None:
    __traceback_hide__ = True
    store = store_for(database.alias)
    row = OutboxMessage.objects.using(database.alias).filter(pk=message.pk)
    deliveries = Delivery.objects.using(database.alias).filter(message_id=message.message_id)
    requeues = next(iter(deliveries.values_list("requeues", flat=True)), None) or 0
    payload: dict[str, Any] = {**message.payload, REVOKED: requeues + 1}
    if message.status == Status.DISCARDED:  # No worker will get it.
        lifecycle.cancel(row, CANCELLED)
    elif lifecycle.make_due(row.pending().filter(available_at__gt=DatabaseNow())):
        payload[OFFERED] = False
    row.update(payload=payload, size=len(json.dumps(payload)))
    store.revoke(deliveries)
