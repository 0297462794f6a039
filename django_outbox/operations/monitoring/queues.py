"""Add what the settings and the outbox know to the figures that brokers report for their queues."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cache
from itertools import islice
from typing import Any, Final

from django.db import connections

from django_outbox.databases.clock import as_moment
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import Kind, matches
from django_outbox.models import OutboxMessage
from django_outbox.operations.monitoring.flow import QUEUE, FlowRow
from django_outbox.operations.receivers import broker_queues

#: The number of most recently published messages among which a queue's backlog is looked for.
_LATEST: Final = 5_000


def with_configured_queues(rows: Sequence[FlowRow], alias: str, now: datetime) -> list[FlowRow]:
    """Return the rows, with a waiting time for the queues that have a backlog but no consumer.

    Brokers do not report the age of a message. But if nothing reads a queue, its backlog consists of
    the last messages that were published with its topics. The time stays unknown if this outbox has
    not recently published as many.

    A queue that neither the settings nor a running process name was removed on purpose, so it does
    not count as missing.
    """
    if not any(row.kind == QUEUE for row in rows):
        return list(rows)
    try:
        patterns = {each.name: each.patterns for each in broker_queues()}
    except ImproperlyConfiguredOutbox:  # The system checks report it.
        return list(rows)

    @cache
    def latest() -> list[Any]:
        published = OutboxMessage.objects.using(alias).published().order_by("-published_at")
        found = published.values_list("topic", "published_at", "kind")[:_LATEST]
        return [(topic, at) for topic, at, kind in found if kind != Kind.RECEIVED]

    def waited(name: str, backlog: int) -> timedelta | None:
        topics = {topic for topic, _ in latest()}
        topics = {each for each in topics if any(matches(one, each) for one in patterns[name])}
        times = (published_at for topic, published_at in latest() if topic in topics)
        oldest = next(islice(times, backlog - 1, None), None)
        return oldest and max(now - as_moment(oldest, connections[alias]), timedelta(0))

    def completed(row: FlowRow) -> FlowRow:
        if row.kind != QUEUE or row.is_stored:
            return row
        if row.name not in patterns:
            is_read = row.last_process is not None and row.last_process.is_alive
            return replace(row, is_missing=row.is_missing and is_read)
        if row.attached == 0 and row.backlog and row.backlog.number:
            return replace(row, oldest=waited(row.name, row.backlog.number))
        return row

    return [completed(row) for row in rows]
