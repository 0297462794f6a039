"""The metrics that are read from the outbox's status when Prometheus scrapes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta

from django_outbox.conf import outbox_settings
from django_outbox.operations.diagnoses import Diagnosis, diagnose
from django_outbox.operations.monitoring.extensions import Gauge, extensions
from django_outbox.operations.monitoring.figures import Count, in_seconds
from django_outbox.operations.monitoring.flow import FlowRow
from django_outbox.operations.monitoring.stats import Stats


def gauges(stats: Stats) -> Iterator[Gauge]:
    """Yield every gauge with its values from ``stats``. An unknown value is None, and is not
    exported.
    """
    yield from _of_outbox(stats, outbox_settings().publishers)
    yield from _of_flow(stats)
    yield from _of_deliveries(stats)
    yield from _of_task_queues(stats)
    yield _problems(diagnose(stats))
    for extension in extensions():
        yield from extension.gauges(stats)


def described() -> Iterator[Gauge]:
    """Yield the built-in gauges with placeholder values, so that a registry can learn their names.

    Gauges that optional apps add are left out. This reads neither the settings nor the database.
    """
    empty = Stats(datetime.now(UTC), {})
    yield from _of_outbox(empty, ())
    yield from _of_flow(empty)
    yield from _of_deliveries(empty)
    yield from _of_task_queues(empty)
    yield _problems([])


def _problems(diagnoses: list[Diagnosis]) -> Gauge:
    return Gauge(
        "problems",
        "Current problems, as the dashboard lists them.",
        ("code", "level", "subject"),
        Counter((each.code, str(each.level), each.subject) for each in diagnoses),
    )


def _single(name: str, description: str, value: float) -> Gauge:
    return Gauge(name, description, (), {(): value})


def _of_outbox(stats: Stats, publishers: Iterable[str]) -> Iterator[Gauge]:
    alive, none = stats.relays_alive, timedelta(0)
    yield Gauge(
        "messages",
        "Messages in the table by state; large numbers are estimates.",
        ("state",),
        {(state,): count.number for state, count in stats.counts.items()},
    )
    yield Gauge(
        "relay_breakers_open",
        "Running relays that report the publisher's broker as down.",
        ("publisher",),
        {(alias,): sum(alias in relay.open_breakers for relay in alive) for alias in publishers},
    )
    yield Gauge(
        "broker_up",
        "1 if the publisher's broker answered its last checks, otherwise 0.",
        ("publisher",),
        {(alias,): int(not problem) for alias, problem in stats.broker_problems.items()},
    )
    yield Gauge(
        "dead_letters",
        "Messages that this service's consumers dead-lettered, by queue.",
        ("queue",),
        {(queue,): number for queue, number in stats.dead_letters.items()},
    )
    yield Gauge(
        "paused_seconds",
        "How long each topic, consumer or queue has been paused.",
        ("kind", "name"),
        {
            (each.kind, each.name): (stats.taken_at - each.paused_at).total_seconds()
            for each in reversed(stats.pauses)  # The oldest pause of a target counts.
            if not each.problem
        },
    )
    yield Gauge(
        "outage_seconds",
        "How long each consumer or task has waited for a service, by the class of its error.",
        ("kind", "name", "error"),
        {
            (each.kind, each.name, each.error): (stats.taken_at - each.since).total_seconds()
            for each in stats.outages
        },
    )
    yield _single(
        "oldest_due_seconds",
        "How long the oldest due message has been due, or 0 if none is due.",
        (stats.oldest_due or none).total_seconds(),
    )
    yield _single("relays_alive", "Relays seen within the last minute.", len(alive))
    yield _single(
        "relays_missing",
        "Relays that disappeared within the last hour and have not been replaced.",
        len(stats.relays_missing),
    )
    yield _single(
        "calls_unresolved", "External requests whose outcome is unknown.", stats.calls.count.number
    )
    yield _single(
        "oldest_unresolved_call_seconds",
        "Age of the oldest external request with an unknown outcome, or 0.",
        (stats.calls.oldest or none).total_seconds(),
    )


def _of_flow(stats: Stats) -> Iterator[Gauge]:
    def gauge(name: str, description: str, read: Callable[[FlowRow], float | None]) -> Gauge:
        values: dict[tuple[str, ...], float | None] = {
            (row.kind, row.name, row.queue, row.transport): read(row) for row in stats.flow
        }
        return Gauge(f"flow_{name}", description, ("kind", "name", "queue", "transport"), values)

    states = Counter(each.state for each in stats.consumers)
    yield Gauge(
        "consumer_processes",
        "Consumer processes that were seen within the last day, by state.",
        ("state",),
        {(state,): states[state] for state in ("running", "disconnected", "stopped", "killed")},
    )
    yield gauge("backlog", "Messages that wait to be handled.", lambda row: _number(row.backlog))
    yield gauge("retrying", "Messages that wait for a retry.", lambda row: _number(row.retrying))
    yield gauge("dead", "Messages that are no longer retried.", lambda row: _number(row.dead))
    yield gauge("attached", "Consumers that are connected.", lambda row: row.attached)
    yield gauge(
        "oldest_seconds",
        "How long the oldest message has waited; an estimate on brokers.",
        lambda row: in_seconds(row.oldest),
    )
    yield gauge(
        "without_progress_seconds",
        "How long no message has been finished, while there is work.",
        lambda row: in_seconds(row.without_progress),
    )
    yield gauge(
        "handled_per_minute",
        "Messages handled in the last minute.",
        lambda row: row.handled_per_minute,
    )
    yield gauge(
        "failed_per_minute",
        "Attempts that failed in the last minute.",
        lambda row: row.failed_per_minute,
    )


def _of_deliveries(stats: Stats) -> Iterator[Gauge]:
    labels = ("kind", "name", "state")
    tallies = [
        ((each.kind, each.name, state), tally)
        for each in stats.tallies.values()
        for state, tally in each.items()
    ]
    yield Gauge(
        "deliveries",
        "Stored deliveries of each consumer, task and publisher, by state.",
        labels,
        {key: tally.count.number for key, tally in tallies},
    )
    yield Gauge(
        "deliveries_oldest_seconds",
        "The age of the oldest delivery in each state that has any.",
        labels,
        {key: in_seconds(tally.oldest) for key, tally in tallies},
    )


def _of_task_queues(stats: Stats) -> Iterator[Gauge]:
    queues = stats.task_queues
    yield Gauge(
        "task_queue_calls",
        "Durable calls of each Celery queue, by state.",
        ("queue", "state"),
        {
            (it.name, state): tally.count.number
            for it in queues
            for state, tally in it.calls.items()
        },
    )
    yield Gauge(
        "task_queue_oldest_seconds",
        "How long the oldest due call of each Celery queue has waited, or 0.",
        ("queue",),
        {(each.name,): each.wait.total_seconds() for each in queues},
    )
    yield Gauge(
        "task_queue_workers",
        "Connected workers that run the durable calls of each Celery queue.",
        ("queue",),
        {(each.name,): len(each.workers) for each in queues},
    )


def _number(count: Count | None) -> int | None:
    return None if count is None else count.number
