"""Measure the backlogs and waiting times for the history. One process does this once a minute."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import chain
from typing import Any, Final

from django.db import connections
from django.db.models import BooleanField, Case, Q, QuerySet, When

from django_outbox.consumers.history.figures import (
    ANY_TASK,
    IDLE,
    RELAYS,
    TOTAL,
    UNKNOWN,
    Figures,
    Series,
)
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import database_for
from django_outbox.databases.bounded import ScalarQuery
from django_outbox.databases.clock import as_moment
from django_outbox.databases.features import uses_sql
from django_outbox.databases.parking import IS_DUE
from django_outbox.deliveries import conditions
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.messages.routing import TASK_CONSUMERS
from django_outbox.models import Delivery, OutboxMessage, Status
from django_outbox.models.deliveries import LANE_ORDER
from django_outbox.operations.messages.task_names import configured_task_consumers
from django_outbox.operations.monitoring.backlog import close_monitors, delivery_row
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import (
    CONSUMER,
    QUEUE,
    FlowRow,
    consumer_processes,
)
from django_outbox.operations.monitoring.stats import stats_of_due
from django_outbox.operations.monitoring.status import with_flow
from django_outbox.operations.monitoring.tallies import TASK, count_deliveries, with_all_calls
from django_outbox.operations.monitoring.waiting_calls import with_calls_in_outbox
from django_outbox.operations.receivers import broker_queues

#: Up to this many due messages, blocked deliveries and pending deliveries are few enough to read each.
_PROBED: Final = 1_000
_NO_ATTEMPTS: Final = Figures(0, 0)


def measure(alias: str) -> dict[Series, Figures]:
    """Return the backlog and the waiting time that the dashboard would show for each series.

    The numbers of attempts are zero if the workers report their own, and otherwise unknown. If
    nothing is waiting, this takes only two queries, and those of any ``StatusExtension``.
    """
    now, is_idle = _probe(alias)
    due, *deliveries = _unfinished(alias)
    due_ids = [] if is_idle else _ids_if_few(alias, [due])
    stats = stats_of_due(alias, due_ids, now)
    if not is_idle:
        among = _ids_if_few(alias, deliveries)
        stats = replace(stats, tallies=count_deliveries(database=alias, among=among))
        is_due = IS_DUE if due_ids is None else Q(id__in=due_ids)
        stats = with_calls_in_outbox(stats, alias, is_due)
    stats = replace(stats, consumers=consumer_processes(alias))
    try:
        # A broker's queues serve all tenants.
        stats = with_flow(stats, alias, with_brokers=confined_tenant() is None)
    finally:
        close_monitors()  # Otherwise, every worker would in time keep another connection.
    oldest = stats.oldest_due or timedelta(0)
    outbox = FlowRow(kind="outbox", name="", backlog=stats.counts["ready"], oldest=oldest)
    tasks = [delivery_row(each) for each in stats.tallies.values() if each.kind == TASK]
    found = _figures(outbox, list(map(_with_backlog, stats.flow)), tasks)
    for each in stats.tallies.values():
        whole = with_all_calls(stats.tallies, each)
        if whole != each:  # The total already has these calls, as messages in the outbox.
            found[Series(CONSUMER, each.name)] = _sum([delivery_row(whole)]).merged(_NO_ATTEMPTS)
    return found


def _unfinished(alias: str) -> list[QuerySet[Any]]:
    """Return the due messages and, except on MongoDB, the blocked and the pending deliveries."""
    found: list[QuerySet[Any]] = [
        OutboxMessage.objects.using(alias).due().order_by("available_at", "id")
    ]
    if uses_sql(connections[alias]):
        deliveries = Delivery.objects.using(alias)
        found += [
            deliveries.filter(status=Status.BLOCKED).order_by("finished_at"),
            deliveries.filter(status=Status.PENDING).order_by("destination_id", *LANE_ORDER),
        ]
    return [each.order_by() for each in found] if database_for(alias).reads_by_page else found


def _probe(alias: str) -> tuple[datetime, bool]:
    """Return the database's time, and whether it is certain that no message or delivery is waiting."""
    due, *deliveries = _unfinished(alias)
    queries = [ScalarQuery(due.values("id")[:1])]
    if deliveries:
        blocked, pending = deliveries
        is_later = When(conditions.RETRYING | conditions.POSTPONED, then=False)
        flagged = pending.annotate(waits=Case(is_later, default=True, output_field=BooleanField()))
        queries += [
            ScalarQuery(blocked.values("id")[:1]),
            ScalarQuery(flagged.values("waits")[:_PROBED], where="waits"),
            ScalarQuery(pending.values("id")[_PROBED : _PROBED + 1]),
        ]
    now, *found = database_for(alias).scalars_by_page(queries)
    return as_moment(now, connections[alias]), not any(found)


def _ids_if_few(alias: str, querysets: list[QuerySet[Any]]) -> list[Any] | None:
    """Return the ids of these rows, or None if there are too many of them.

    Counting without the ids reads the indexes in order. Beside an old snapshot, that costs a page
    for each old row version, however little is waiting.
    """
    found = [database_for(alias).some_ids(rows, _PROBED + 1) for rows in querysets]
    return None if any(len(ids) > _PROBED for ids in found) else list(chain(*found))


def _with_backlog(row: FlowRow) -> FlowRow:
    """Give a backlog of zero to a consumer on the database that only a heartbeat has named."""
    has_no_tally = row.transport == "database" and row.backlog is None
    return replace(row, backlog=Count(0), oldest=timedelta(0)) if has_no_tally else row


def _figures(
    outbox: FlowRow, flow: list[FlowRow], tasks: Iterable[FlowRow]
) -> dict[Series, Figures]:
    steps = [row for row in flow if not row.queue]
    queues = {row.name: row for row in steps if row.kind == QUEUE}
    # Workers that send no heartbeat, such as those of another service, do not record attempts.
    unreported = {
        name for name, row in queues.items() if row.handled_per_minute is None and not row.is_stored
    }
    attempts = UNKNOWN if unreported else _NO_ATTEMPTS
    found = {RELAYS: _NO_ATTEMPTS, TOTAL: _sum([outbox, *steps]).merged(attempts)}
    for name, row in queues.items():
        found[Series(QUEUE, name)] = _sum([row]).merged(
            UNKNOWN if name in unreported else _NO_ATTEMPTS
        )
    # A consumer of a broker's queues gets their backlog, because a broker does not divide it.
    sources: dict[str, list[FlowRow]] = {}
    for row in flow:
        if row.kind == CONSUMER:
            sources.setdefault(row.name, []).append(queues.get(row.queue, row))
    for name, row in _unread(queues):
        if row not in sources.setdefault(name, []):
            sources[name].append(row)
    for name, rows in sources.items():
        found[Series(CONSUMER, name)] = _sum(rows).merged(_NO_ATTEMPTS)
    # These have no running worker, or are called by the relay. If nothing waits, nothing waits for them.
    total = found[TOTAL]
    others = (
        IDLE if total.backlog == 0 and not total.is_lower_bound and not unreported else attempts
    )
    for name in {
        *configured_task_consumers(),
        *(each.name for each in all_consumers()),
    } - sources.keys():
        found[Series(CONSUMER, name)] = others
    found |= {Series(TASK, row.name): _sum([row]) for row in tasks}
    runners = {it: found[key] for it in TASK_CONSUMERS if (key := Series(CONSUMER, it)) in found}
    found[ANY_TASK] = IDLE._replace(is_lower_bound=any(e.is_lower_bound for e in runners.values()))
    for name, all_tasks in runners.items():
        is_divided = all_tasks.backlog == 0 or (
            name in sources and all(row.kind == CONSUMER for row in sources[name])
        )
        if not is_divided:
            found[ANY_TASK] = Figures(all_tasks.handled, all_tasks.failed)
    return found


def _unread(queues: dict[str, FlowRow]) -> list[tuple[str, FlowRow]]:
    """Return each queue that no worker reads, once with each consumer that the settings list for it."""
    unread = {name for name, row in queues.items() if row.attached == 0 and not row.is_stored}
    configured = [each for each in broker_queues() if each.name in unread] if unread else []
    return [(name, queues[each.name]) for each in configured for name in each.consumers]


def _sum(rows: list[FlowRow]) -> Figures:
    """Return the sum of the backlogs that are known, and the longest waiting time."""
    counts = [row.backlog for row in rows if row.backlog is not None]
    waits = [row.without_progress if row.is_judged_by_progress else row.oldest for row in rows]
    return Figures(
        backlog=sum(each.counted for each in counts) if counts else None,
        wait=max(
            (round(each.total_seconds(), 1) for each in waits if each is not None), default=None
        ),
        is_lower_bound=bool(counts)
        and (len(counts) < len(rows) or any(each.is_estimate for each in counts)),
    )
