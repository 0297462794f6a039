"""Let the workers take turns at a job, through the rows of the table ``WakeUpCount``."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django_outbox.context import fitted
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import WakeUpCount


def take_turn(alias: str, name: str, interval: timedelta) -> bool:
    """Return True to only one of the processes that ask about this name during each ``interval``."""
    row = row_of(alias, name)
    if row.filter(sent_at__lte=DatabaseNow() - interval).update(sent_at=DatabaseNow()):
        return True
    is_new = not row.exists()
    if is_new:
        database_for(alias).insert_missing([WakeUpCount(job=fitted(name, 255))])
    return is_new


def row_of(alias: str, name: str) -> Any:
    """Return a queryset for the row with this name."""
    return WakeUpCount.objects.using(alias).filter(job=fitted(name, 255))
