"""Notice that a worker has created a queue that had existed before, so its messages may be lost."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Final

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.rabbitmq.topology import (
    Item,
    Topology,
    WorkQueue,
    configured_connection,
    declare,
)
from django_outbox.databases.connection_cache import (
    in_background,
    shared_connection,
    tenants_connection,
)
from django_outbox.databases.errors import is_transient, is_unmigrated
from django_outbox.databases.outboxes import all_outboxes
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.observers import untraced
from django_outbox.operations.monitoring.recreated_queues import (
    Sighting,
    log_not_recorded,
    note_sighting,
    sightings_of,
)
from django_outbox.publishers.broker import Finding

#: The seconds after which a sighting is stored again, if the database was down or not migrated yet.
_AGAIN: Final = 5.0
_TRACK: Final = Track("queue sightings")


class WatchedQueue:
    """Declares one work queue for a worker, and tells its first creation from a later one."""

    def __init__(self, topology: Topology, queue: WorkQueue) -> None:
        self.queue = queue
        self.topology = replace(topology, queues=(queue,))
        self._seen: set[str] = set()

    def declare(self, *, dry_run: bool = False) -> list[Finding[Item]]:
        """Create what the queue needs, and return the result for each item.

        This never waits for the database.

        :raises BrokerUnavailable: If RabbitMQ is unreachable.
        """
        began_at = monotonic()
        findings: list[Finding[Item]] = []
        try:
            for finding in declare(self.topology, configured_connection(), dry_run=dry_run):
                findings.append(finding)  # noqa: PERF402 - a later item may raise
        finally:
            for sighting in sightings_of(self.queue, findings, began_at):
                if sighting.was_created or sighting.name not in self._seen:
                    self._seen.add(sighting.name)
                    agenda.plan(partial(_store, sighting), track=_TRACK)
        return findings


def _store(sighting: Sighting, *, has_failed: bool = False) -> None:
    """Store the sighting, and log if it shows a loss."""
    try:
        with untraced(), in_background():
            was_deleted = _note_in_each_outbox(sighting)
    except Exception as error:  # The worker must keep reading.
        if not has_failed:
            log_not_recorded(sighting, error)
        if is_transient(error) or is_unmigrated(error):
            agenda.plan(partial(_store, sighting, has_failed=True), _AGAIN, track=_TRACK)
        return
    if was_deleted:
        logger.error(
            "The queue %r was deleted, and this worker has created it again. If it had messages,"
            " replay them in the service that publishes them.",
            sighting.name,
            extra={"event": "queue_recreated", "queue": sighting.work_queue},
        )


def _note_in_each_outbox(sighting: Sighting) -> bool:
    with tenants_connection():
        outboxes = all_outboxes()
    was_deleted = False
    for outbox in outboxes:
        with shared_connection(outbox.database), outbox.served():
            was_deleted |= note_sighting(sighting, outbox.database)
    return was_deleted
