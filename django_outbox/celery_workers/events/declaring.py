"""Declare a queue of ``OUTBOX["TOPOLOGY"]`` for a Celery worker, and find out what is still wrong with it.

Nothing here raises if RabbitMQ refuses an item or is down, because the worker must keep reading.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from amqp.exceptions import ChannelError, NotFound

from django_outbox.brokers.rabbitmq.topology import (
    Binding,
    Exchange,
    Item,
    Queue,
)
from django_outbox.celery_workers.events.recreation import WatchedQueue
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.publishers.broker import BrokerUnavailable, Finding, State


@dataclass(frozen=True, slots=True)
class Declared:
    """The result of declaring a work queue with its dead-letter queue."""

    created: tuple[str, ...] = ()
    """The names of the queues that were missing, and exist now."""
    missing: tuple[str, ...] = ()
    """The names of the queues that are still missing."""
    fault: str = ""
    """What is missing or differs from the settings."""
    refusal: str = ""
    """Why something could not be declared, and so could not be compared with the settings."""


def declare_queue(app: Any, watched: WatchedQueue) -> Declared:
    """Create what the queue needs and does not have, as ``outbox_topology`` does."""
    planned = watched.topology
    queue = watched.queue
    own = [Queue(name) for name in queue.names]
    # Declaring partitions that are in use could move aggregates. Only outbox_topology may do that.
    dry_run = queue.is_ordered and not any(_missing(app, own))
    findings: list[Finding[Item]] = []
    try:
        findings = watched.declare(dry_run=dry_run)
    except (BrokerUnavailable, ImproperlyConfiguredOutbox) as error:
        refusal = str(error)
    else:
        refusal = next(
            (finding.reason for finding in findings if finding.state is State.REFUSED), ""
        )
    created = [finding.item for finding in findings if finding.state is State.CREATED]
    conflicts = [finding for finding in findings if finding.state is State.CONFLICT]
    missing = list(_missing(app, planned.items()))
    faults = [conflict.reason for conflict in conflicts]
    if missing:
        faults.append("Missing: " + ", ".join(item.name for item in missing))
    return Declared(
        created=tuple(item.name for item in created if isinstance(item, Queue)),
        missing=tuple(item.name for item in missing if isinstance(item, Queue)),
        fault="; ".join(faults),
        refusal=refusal,
    )


def _missing(app: Any, items: Iterable[Item]) -> Iterator[Exchange | Queue]:
    """Yield the queues and exchanges that the app's broker does not have.

    This uses the app's connection, because that of ``TOPOLOGY`` may fail or lead elsewhere.
    """
    connection = app.connection_for_read()
    # If the broker is down, the worker reports that and waits for it.
    with suppress(*connection.connection_errors), connection:
        connection.connect()
        for item in items:
            if not isinstance(item, Binding) and _is_missing(connection, item):
                yield item


def _is_missing(connection: Any, item: Exchange | Queue) -> bool:
    try:
        with connection.channel() as channel:
            if isinstance(item, Queue):
                channel.queue_declare(item.name, passive=True)
            else:
                channel.exchange_declare(item.name, item.kind, passive=True)
    except ChannelError as error:
        return isinstance(error, NotFound)
    return False
