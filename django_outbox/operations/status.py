"""Collect the statistics of the whole flow, from the outbox through the relays to queues and consumers."""

from __future__ import annotations

from dataclasses import replace

from django_outbox.databases import outbox_alias
from django_outbox.operations.backlog import delivery_rows, read_brokers
from django_outbox.operations.extensions import extensions
from django_outbox.operations.flow import consumer_processes, reported_queues, with_reports
from django_outbox.operations.stats import Stats, collect_stats


def collect_status(*, database: str | None = None) -> Stats:
    """Return the statistics of ``collect_stats()``, and those of queues, consumers and extensions.

    Brokers that are down delay this function by at most two seconds.

    :param database: The database alias. The default is the database that the outbox writes to.
    """
    alias = database or outbox_alias()
    stats = replace(collect_stats(database=alias), consumers=consumer_processes(alias))
    deliveries = delivery_rows(stats, alias)
    brokers = read_brokers(reported_queues(stats))
    stats = replace(
        stats,
        flow=tuple(with_reports([*deliveries, *brokers.rows], stats)),
        dead_letters=brokers.dead_letters,
        brokers=brokers.problems,
    )
    for extension in extensions():
        stats = extension.extend(stats, alias)
    return stats
