"""Report the records that Kafka has deleted before a consumer group has read them."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

from confluent_kafka import Consumer as KafkaClient

from django_outbox.brokers.kafka.received import AssignedPartition
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.gaps import edit_series
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.counts import union
from django_outbox.models import ReceivedSeries
from django_outbox.tenants import in_served_outbox

logger = get_logger("django_outbox.consumers.kafka")
_TIMEOUT: Final = 10.0


def report_deleted(client: KafkaClient, queue: str, partition: AssignedPartition) -> None:
    """Explain the partition's skipped offsets. Call this before a later record is handled.

    Compaction and the markers of transactions skip offsets too, but do not move the partition's start.
    """
    for expected, found in partition.skips:
        first = expected
        if first is None:
            first = client.committed([partition.at(0)], _TIMEOUT)[0].offset
        if 0 <= first < found:  # A new group has a negative offset.
            last = min(_start_of(client, partition), found) - 1
            if first <= last:
                _store(queue, partition, first, last)
    partition.skips.clear()


def _start_of(client: KafkaClient, partition: AssignedPartition) -> int:
    """Return the partition's first offset. Each fetch tells it, and asking would wait for the next one."""
    start, _ = client.get_watermark_offsets(partition.at(0), cached=True)
    return start if start >= 0 else client.get_watermark_offsets(partition.at(0), _TIMEOUT)[0]


def _store(queue: str, partition: AssignedPartition, first: int, last: int) -> None:
    place = f"{partition.topic}-{partition.number}"
    until = (datetime.now(UTC) + timedelta(seconds=1)).strftime("%Y-%m-%dT%H:%M:%SZ")

    def add(row: ReceivedSeries) -> None:
        # Until a later record is handled, each new owner of the partition finds the same offsets.
        new = (row.highest + 1 if row.source else first, last)
        row.missing = union(row.missing, [new])
        row.highest = max(row.highest, last)
        row.is_reported = bool(row.missing)
        row.source = f"the Kafka partition {place}"
        row.replay_filters = f"--until {until}"

    with in_served_outbox():
        edit_series(outbox_alias(), queue, f"{place}@{first}", add)
    logger.error(
        "Kafka has deleted %d records of %s before the group %r has read them. See outbox_stats.",
        last - first + 1,
        place,
        queue,
        extra={"event": "events_missing", "queue": queue, "count": last - first + 1},
    )
