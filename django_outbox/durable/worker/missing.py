"""Report the calls that reach a worker although the database does not have them.

Such a call must not run, because the changes that it belongs to are missing too.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from functools import partial
from typing import Final
from uuid import UUID

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.wakeups.jobs import NamedCall
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.conf import outbox_settings
from django_outbox.consumers.history.figures import MISSING_CALLS, Figures
from django_outbox.consumers.history.table import Batch, Contended, MinuteRows
from django_outbox.databases import database_for
from django_outbox.databases.clock import EPOCH, read_clock
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.durable.envelopes import Envelope
from django_outbox.durable.worker.settling import is_recorded
from django_outbox.messages.routing import DURABLE_CONSUMER, pattern_regex
from django_outbox.models import OutboxMessage
from django_outbox.operations.messages.task_names import patterns_of_task
from django_outbox.tenants import in_served_outbox, unscoped

#: The seconds after which the counts are written again if other workers were in the way.
_AGAIN: Final = 1.0


class MissingCalls:
    """Only the keeper's thread for the outbox's database may use this object."""

    def __init__(self, keeper: Keeper, outbox: OutboxTable) -> None:
        self._keeper = keeper
        self._outbox = outbox
        self._unwritten = Counter[str]()

    def look_for(self, calls: Sequence[NamedCall]) -> None:
        """Report those of a wake-up's calls that are missing."""
        rows = OutboxMessage.objects.using(self._outbox.database)
        rows = rows.filter(message_id__in=[each.id for each in calls])
        found = set(rows.values_list("message_id", flat=True))
        for each in calls:
            if UUID(each.id) not in found:
                envelope = Envelope(niceness=0, payload=None, headers={}, **each._asdict())
                self._keeper.run_in_outbox(self._outbox, partial(self.report, envelope))

    def report(self, envelope: Envelope) -> None:
        """Log the call and count it for the status, unless pruning explains why it is gone."""
        if not self._is_pruned(envelope):
            log_missing(envelope, self._outbox.database)
            self._unwritten[envelope.task] += 1
            self._keeper.run_in_outbox(self._outbox, self._write, key="missing calls")

    def _is_pruned(self, envelope: Envelope) -> bool:
        alias = self._outbox.database
        with in_served_outbox():
            if OutboxMessage.objects.using(alias).filter(message_id=envelope.id).exists():
                return False  # Only its requeue is missing.
            if is_recorded(database_for(alias), unscoped(envelope.message.identified())):
                return True
        made_at = EPOCH + timedelta(milliseconds=UUID(envelope.id).int >> 80)  # It is a UUIDv7.
        return read_clock(alias) - made_at > _remembered_for(envelope.topic)

    def _write(self) -> float | None:
        alias = self._outbox.database
        minute = int(read_clock(alias).timestamp()) // 60
        batch = Batch(minute, {MISSING_CALLS: Figures(tasks=dict(self._unwritten))})
        try:
            with in_served_outbox():
                MinuteRows(alias, minute).add(batch)
        except Contended:
            return _AGAIN
        self._unwritten.clear()
        return None


def _remembered_for(topic: str) -> timedelta:
    """Return the shortest time after which pruning can have deleted every trace of a call."""
    retention = outbox_settings().retention
    periods = [retention.discarded, retention.dead]
    if retention.published is not None and retention.processed is not None:
        periods.append(max(retention.published, retention.processed))
    for tasks, period in retention.dead_tasks.items():
        [pattern] = patterns_of_task(tasks, DURABLE_CONSUMER)
        if re.match(pattern_regex(pattern), topic):
            periods.append(period)
    return min((each for each in periods if each is not None), default=timedelta.max)


def log_missing(envelope: Envelope, alias: str) -> None:
    """Log that the call does not run, because it is not in this database."""
    logger.error(
        "Task %s[%s] does not run, because its call is not in the database %r. If a failover or a"
        " restore has lost it, call the task again if you still need it. If a project with another"
        " database also uses the queue %r, give each project its own queues.",
        envelope.task,
        envelope.task_id,
        alias,
        envelope.queue,
        extra={
            "event": "call_missing",
            "task": envelope.task,
            "task_id": envelope.task_id,
            "message_id": str(UUID(envelope.id)),
            "queue": envelope.queue,
        },
    )
