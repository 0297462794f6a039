"""Find the topics that the code lists for a queue or consumer, but that nobody has subscribed it to.

A consumer's subscription on the database transport is its ``Destination`` row. AMQP cannot list the
bindings of a queue, so ``outbox_topology`` records those that it declares in such a row too, and the
heartbeats say which ones the workers have declared. Kafka needs no subscription in advance.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Final

from django.db import connections

from django_outbox.databases import outbox_alias
from django_outbox.databases.features import uses_sql
from django_outbox.deliveries.destinations import (
    has_deliveries,
    routed_consumers,
    store_destinations,
)
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.routing import covers
from django_outbox.operations.monitoring.flow import CONSUMER, LOG_TRANSPORTS, QUEUE, FlowRow
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import stored_patterns
from django_outbox.operations.receivers import broker_queues

logger = get_logger("django_outbox.operations")

#: The length of ``Destination.name``. The bindings of a queue with a longer name are not recorded.
_LONGEST_NAME: Final = 100


def record_bindings(declared: Sequence[object]) -> None:
    """Store which topic patterns these declared items bind to each queue. A failure is only logged."""
    from django_outbox.brokers.rabbitmq.topology import topology  # It imports pika.

    planned, alias = topology(), outbox_alias()
    patterns = {
        queue.name: tuple(each.key for each in planned.topic_bindings(queue) if each in declared)
        for queue in planned.queues
        if len(queue.name) <= _LONGEST_NAME
    }
    try:
        if has_deliveries(alias):
            store_destinations(QUEUE, patterns, using=alias)
    except Exception as error:  # The command must work without a database.
        logger.warning(
            "The bindings were declared, but recording them for the dashboard raised %s. If it reports"
            " a missing subscription, run this command again.",
            class_name(error),
            extra={"event": "bindings_not_recorded", "error": class_name(error)},
        )


def with_subscriptions(stats: Stats, alias: str) -> tuple[FlowRow, ...]:
    """Return the rows of ``stats.flow`` with the topic patterns that are not known to be subscribed."""
    try:
        wanted = {(CONSUMER, each.name): each.patterns for each in routed_consumers()}
        if any(row.kind == QUEUE for row in stats.flow):
            wanted |= {(QUEUE, each.name): each.patterns for each in broker_queues()}
    except ImproperlyConfiguredOutbox:  # The system checks report it.
        return stats.flow
    stored: dict[tuple[str, str], list[str]] = {}
    if wanted and uses_sql(connections[alias]):
        stored = {(each.kind, each.name): each.patterns for each in stored_patterns(alias)}
    bound, refused = defaultdict[str, set[str]](set), defaultdict[str, set[str]](set)
    connecting = set()
    for process in stats.consumers:
        for report in process.reports:
            if process.state == "disconnected":  # It binds the topics once it is connected.
                connecting.add(report.queue)
            for pattern, is_bound in report.bindings.items():
                if is_bound or process.is_alive:
                    (bound if is_bound else refused)[report.queue].add(pattern)

    for row in stats.flow:
        for reader in row.readers:
            for pattern, is_bound in reader.report.bindings.items():
                if is_bound or reader.is_running:
                    (bound if is_bound else refused)[row.name].add(pattern)

    def completed(row: FlowRow) -> FlowRow:
        key = row.kind, row.name
        if row.kind == CONSUMER and not row.queue and stored.get(key):
            return replace(row, unsubscribed=_without(wanted.get(key, ()), stored[key]))
        if row.kind != QUEUE or row.transport in LOG_TRANSPORTS or row.name in connecting:
            return row
        if key not in stored:
            return replace(row, unconfirmed=_without(refused[row.name], bound[row.name]))
        # A worker may have newer code than this process.
        patterns = {*wanted.get(key, ()), *refused[row.name]}
        return replace(row, unsubscribed=_without(patterns, {*stored[key], *bound[row.name]}))

    return tuple(map(completed, stats.flow))


def _without(patterns: Iterable[str], subscribed: Collection[str]) -> tuple[str, ...]:
    return tuple(sorted(each for each in patterns if not covers(subscribed, each)))
