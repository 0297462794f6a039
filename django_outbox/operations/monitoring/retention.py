"""Find out from the oldest stored rows whether pruning runs."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final

from django.db import connections
from django.db.models import Exists, OuterRef

from django_outbox.conf import outbox_settings
from django_outbox.databases import alias_for
from django_outbox.databases.clock import DatabaseNow, as_moment
from django_outbox.databases.features import uses_sql
from django_outbox.databases.partitioning import partitions_of
from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage, Status
from django_outbox.operations.inbox_retention import still_stored

#: A row may outlive its retention period by that period again, within these limits. With the default
#: retention, that is enough for a job that runs once a week.
_LEAST_SLACK, _MOST_SLACK = timedelta(days=2), timedelta(days=8)
#: In a partitioned table, a message also waits for the end of its month, and a week more if another
#: row keeps its partition.
_PARTITION_SLACK: Final = timedelta(days=38)
#: The number of oldest rows among which one is looked for that is not needed any more.
_INSPECTED: Final = 1_000


def unpruned_for(alias: str, now: datetime) -> timedelta | None:
    """Return by how much the oldest published message or inbox row has outlived its retention.

    Return None if no row has been kept for so long that pruning cannot be running.
    """
    retention = outbox_settings().retention
    if retention.published is None and retention.processed is None:
        return None
    is_partitioned = bool(partitions_of(alias, OutboxMessage._meta.db_table))
    found = []
    for kept, oldest in ((retention.published, _message), (retention.processed, _inbox_row)):
        if kept is None:
            continue
        age = kept + min(max(kept, _LEAST_SLACK), _MOST_SLACK)
        if is_partitioned:
            age += _PARTITION_SLACK
        moment = oldest(alias, age)
        if moment is not None:
            found.append(now - as_moment(moment, connections[alias]) - kept)
    return max(found, default=None)


def _message(alias: str, age: timedelta) -> datetime | None:
    limit = DatabaseNow() - age
    old = OutboxMessage.objects.using(alias).published().filter(published_at__lt=limit)
    old = old.order_by("published_at")
    if not uses_sql(connections[alias]):
        return old.values_list("published_at", flat=True).first()
    needing = Delivery.objects.filter(message_id=OuterRef("message_id")).exclude(
        status=Status.DONE, finished_at__lt=limit
    )
    rows = old.values_list("published_at", Exists(needing))[:_INSPECTED]
    return next((published_at for published_at, is_needed in rows if not is_needed), None)


def _inbox_row(alias: str, age: timedelta) -> datetime | None:
    # The outage of another database must not make the whole status unavailable.
    if alias_for(ProcessedMessage) != alias or not has_table(ProcessedMessage, alias):
        return None
    old = ProcessedMessage.objects.db_manager(alias).older_than(age).order_by("processed_at")
    rows = list(old.values_list("processed_at", "message_id")[:_INSPECTED])
    needed = still_stored([each for _, each in rows], [alias])
    return next((processed_at for processed_at, each in rows if each not in needed), None)
