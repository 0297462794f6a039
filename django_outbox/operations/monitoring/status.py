"""Collect all statistics: those of the outbox and its relays, and those of queues and consumers."""

from __future__ import annotations

from dataclasses import replace

from django_outbox.conf import outbox_settings
from django_outbox.consumers.activity import ActivityReport
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import is_secondary, outbox_alias
from django_outbox.databases.vacuum import vacuum_holders
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.models import OutboxMessage, PauseKind
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.missing_events import missing_events
from django_outbox.operations.monitoring.backlog import BrokerReadings, delivery_rows, read_brokers
from django_outbox.operations.monitoring.blocking import blocking_letters
from django_outbox.operations.monitoring.extensions import extensions, readings
from django_outbox.operations.monitoring.flow import (
    CONSUMER,
    QUEUE,
    ConsumerSeen,
    FlowRow,
    consumer_processes,
    reported_queues,
    with_reports,
)
from django_outbox.operations.monitoring.limits import reached_limits
from django_outbox.operations.monitoring.outages import outages
from django_outbox.operations.monitoring.queues import with_configured_queues
from django_outbox.operations.monitoring.readers import with_readers
from django_outbox.operations.monitoring.received import (
    apart_from_unhandled,
    unhandled_topics,
)
from django_outbox.operations.monitoring.recreated_queues import recreated_queues
from django_outbox.operations.monitoring.reported import reported_tallies
from django_outbox.operations.monitoring.retention import unpruned_for
from django_outbox.operations.monitoring.stats import (
    PauseSeen,
    Stats,
    collect_stats,
    failure_groups,
    stats_of_backlog,
)
from django_outbox.operations.monitoring.subscriptions import with_subscriptions
from django_outbox.operations.monitoring.tallies import count_deliveries
from django_outbox.operations.monitoring.waiting_calls import with_calls_in_outbox
from django_outbox.operations.monitoring.waiting_events import unrouted_events, unsent_events
from django_outbox.operations.receivers import broker_queues


def collect_status(
    *, database: str | None = None, with_brokers: bool = True, with_estimates: bool = True
) -> Stats:
    """Return the statistics of the outbox, its relays, the brokers' queues and the consumers.

    Each ``StatusExtension`` that an app has registered adds its own values.

    Brokers that are down delay this function by at most two seconds.

    :param database: The database alias. The default is the database that the outbox writes to.
    :param with_brokers: If false, leave out the brokers' queues.
    :param with_estimates: If false, a count of the outbox above 10,000 is returned as 10,000.
    """
    alias = database or outbox_alias()
    stats = collect_stats(database=alias, with_estimates=with_estimates)
    stats = _with_destinations(stats, alias, with_brokers=with_brokers)
    return replace(
        stats,
        blocking_letters=blocking_letters(alias, stats.counts, stats.tallies.values()),
        unpruned_for=unpruned_for(alias, stats.taken_at),
        vacuum_holders=tuple(vacuum_holders(alias, outbox_settings().alert_age)),
        missing_events=missing_events(alias),
        unsent_events=unsent_events(stats, alias),
    )


def status_of_destinations(*, with_brokers: bool) -> Stats:
    """Return the part of ``collect_status()`` that explains where messages wait, and why.

    It lacks the outbox's throughput, the errors of its dead messages, the external calls, and the
    state of pruning and vacuuming. No consumer, task or queue has a figure or a problem from those.
    """
    alias = outbox_alias()
    stats = stats_of_backlog(alias, with_estimates=False)
    retrying = failure_groups(
        OutboxMessage.objects.using(alias), [MessageState.RETRYING], has_held=stats.has_held
    )
    return _with_destinations(replace(stats, failures=retrying), alias, with_brokers=with_brokers)


def _with_destinations(stats: Stats, alias: str, *, with_brokers: bool) -> Stats:
    stats = replace(stats, tallies=count_deliveries(database=alias))
    stats = with_calls_in_outbox(stats, alias)
    processes = tuple(_with_stored_consumers(each, stats) for each in consumer_processes(alias))
    stats = replace(
        stats,
        consumers=processes,
        unrouted=unrouted_events(stats, alias),
        pauses=tuple(map(_with_queues, stats.pauses)),
    )
    for read, is_in_use in readings.items():
        if is_in_use():
            stats = read(stats, alias)
    stats = with_flow(stats, alias, with_brokers=with_brokers)
    stats = replace(stats, flow=with_subscriptions(stats, alias), reported=reported_tallies(stats))
    stats = replace(stats, unhandled_topics=unhandled_topics(stats, alias))
    stats = replace(stats, recreated_queues=recreated_queues(stats, alias))
    stats = replace(stats, limited=tuple(reached_limits(stats, alias)))
    return replace(stats, outages=tuple(outages(stats, alias)))


def with_flow(stats: Stats, alias: str, *, with_brokers: bool) -> Stats:
    """Add a row for each destination to statistics that have the tallies and the processes.

    The dashboard and the history both get their backlogs and waiting times from these rows.
    """
    stats = apart_from_unhandled(stats)
    reported = reported_queues(stats.consumers, stats.taken_at)
    with_brokers &= not is_secondary(alias)  # The brokers' consumers report to the main outbox.
    brokers = read_brokers(reported) if with_brokers else BrokerReadings()
    found = with_reports([*delivery_rows(stats), *brokers.rows], stats.consumers, stats.taken_at)
    rows = with_readers(list(found), stats.consumers, stats.taken_at)
    rows = with_configured_queues(rows, alias, stats.taken_at)
    flow = tuple(_with_pause(row, stats) for row in rows)
    stats = replace(stats, flow=flow, dead_letters=brokers.dead_letters, brokers=brokers.problems)
    for extension in extensions():
        stats = extension.extend(stats, alias)
    return stats


def _with_stored_consumers(process: ConsumerSeen, stats: Stats) -> ConsumerSeen:
    """Return the process without its reports on consumers that get no deliveries.

    By default, a worker of the database transport offers every consumer, even those of a broker.
    """
    if process.state == "disconnected":  # It may not have stored its consumers yet.
        return process
    reports = tuple(
        each
        for each in (*process.reports, *_for_stored_calls(process))
        if each.transport != "database" or (CONSUMER, each.consumer) in stats.tallies
    )
    return replace(process, reports=reports)


def _for_stored_calls(process: ConsumerSeen) -> list[ActivityReport]:
    """Return a report for a Celery worker without ``DURABLE``, which still runs the stored calls."""
    if DURABLE_CONSUMER in process.consumes:
        return []
    return [
        ActivityReport(
            transport="database",
            consumer=DURABLE_CONSUMER,
            celery_queue=each.celery_queues[0],
            celery_queues=each.celery_queues,
            busy_for=each.busy_for,
        )
        for each in process.reports[:1]
        if each.celery_queues
    ]


def _with_queues(pause: PauseSeen) -> PauseSeen:
    """Return a copy of a consumer's pause, with ``queues`` set to the consumer's broker queues.

    The pause of a topic or a queue is returned unchanged.
    """
    if pause.kind != PauseKind.CONSUMER:
        return pause
    try:
        paused = [each for each in all_consumers() if each.name == pause.name]
        queues = [queue.name for queue in broker_queues() if queue.receivers(paused)]
    except ImproperlyConfiguredOutbox:  # The system checks report it.
        return pause
    stored = outbox_settings().celery.receive_from  # Their readers ignore a consumer's pause.
    return replace(pause, queues=tuple(each for each in queues if each not in stored))


def _with_pause(row: FlowRow, stats: Stats) -> FlowRow:
    pause = stats.pause_of(row.kind, row.name) or stats.pause_of(QUEUE, row.queue)
    return replace(row, paused=pause.note) if pause else row
