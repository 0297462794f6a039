"""Store that a worker has the envelopes which wait for its pool, so that nobody sends others."""

from __future__ import annotations

from datetime import timedelta
from time import monotonic, time

from django.db.models import Q

from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.worker.held import HeldCall
from django_outbox.models import Delivery


def vouch_for(outbox: OutboxTable, calls: list[HeldCall]) -> None:
    """Move ``Delivery.offered_at`` forward for those of the calls that would soon seem lost."""
    now = monotonic()
    due = [each for each in calls if each.envelope.eta < time() and each.vouched_until < now]
    for some in chunks(due):
        # If this worker dies, its envelopes are not missed until then.
        waited = now - max(each.due_since for each in some)
        ahead = min(timedelta(seconds=max(waited, 0) / 4), outbox_settings().lease)
        rows = Delivery.objects.using(outbox.database)
        rows = rows.filter(message_id__in=[each.offer.message_id for each in some])
        is_offered = Q(offered_at__isnull=False)
        stored = store_for(outbox.database).update_unlocked(
            rows, is_offered, offered_at=DatabaseNow() + ahead
        )
        if len(stored) == len(some):
            for call in some:
                call.vouched_until = now + ahead.total_seconds()


def vouching_interval() -> float:
    """Return the seconds between two calls of ``vouch_for()``."""
    return outbox_settings().celery.tick.total_seconds() / 3
