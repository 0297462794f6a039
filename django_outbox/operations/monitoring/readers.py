"""Add the readers of the durable inbox, as their heartbeats describe them, to the rows of their queues."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from django_outbox.conf import outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.operations.monitoring.figures import Count, missing_processes
from django_outbox.operations.monitoring.flow import QUEUE, ConsumerSeen, FlowRow, ReaderSeen
from django_outbox.tenants import current_tenant


def with_readers(
    rows: Sequence[FlowRow], processes: Sequence[ConsumerSeen], now: datetime
) -> list[FlowRow]:
    """Return the rows, in which each stored queue has its readers. This function runs no query."""
    stored = set(outbox_settings().celery.receive_from)
    if not stored and not any(each.readers for each in processes):
        return list(rows)
    from django_outbox.brokers.rabbitmq.topology import topology  # It imports pika.

    try:
        planned = topology()
    except ImproperlyConfiguredOutbox:  # The system checks report it.
        return list(rows)
    stored = set(filter(planned.queue_of, stored))  # On other brokers, Celery reads them.
    readers = defaultdict[str, list[ReaderSeen]](list)
    for process in processes:
        for report in process.readers:
            name = planned.work_queue(report.queue).name
            age = now - process.seen_at
            if process.is_alive:
                age += timedelta(seconds=report.reader_for)
                stored.add(name)  # The workers may have other settings than this process.
            readers[name].append(ReaderSeen(process, report, age))

    def completed(row: FlowRow) -> FlowRow:
        if row.kind != QUEUE or row.name not in stored:
            return row
        # The readers serve all tenants, so a tenant's own tables may lack their heartbeats.
        if not readers[row.name] and current_tenant() is not None:
            return row
        names = {each.process.name for each in readers[row.name]}
        own = [each for each in processes if each.name in names or row.name in each.consumes]
        return replace(
            row,
            stored_parts=tuple(planned.work_queue(row.name).names),
            oldest=timedelta(0) if row.backlog == Count(0) else row.oldest,
            readers=tuple(readers[row.name]),
            missing=missing_processes(own, now),
            last_process=next(iter(own), None),
        )

    return [completed(row) for row in rows]
