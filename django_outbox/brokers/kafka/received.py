"""Records received from Kafka, and the copies that are sent to retry or dead-letter them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from confluent_kafka import Message as Polled
from confluent_kafka import TopicPartition

from django_outbox.brokers.kafka.records import PREFIX, KafkaRecord
from django_outbox.messages.amqp import OWN_PREFIX
from django_outbox.transports.headers import EXCHANGE, ROUTING_KEY

#: The header that points to the original record, if its value was too large for the dead letter.
LEFT_AT: Final = f"{OWN_PREFIX}left-at"


class Wait(NamedTuple):
    """The retry state of the record at a group's committed offset.

    It is stored as the metadata of that commit, so it disappears when the offset advances.
    """

    offset: int
    failures: int
    due_at: datetime

    @property
    def metadata(self) -> str:
        """Return the text to commit with the offset."""
        return json.dumps([self.offset, self.failures, self.due_at.timestamp()])

    @classmethod
    def read(cls, metadata: str | None) -> Wait | None:
        """Parse the metadata of a commit, or return None if it is empty or another program's."""
        try:
            offset, failures, due_at = json.loads(metadata or "")
            return cls(int(offset), max(int(failures), 0), datetime.fromtimestamp(due_at, UTC))
        except TypeError, ValueError, OverflowError, OSError:
            return None


@dataclass(eq=False, slots=True)
class AssignedPartition:
    """A partition that is currently assigned to this process."""

    topic: str
    number: int
    proven: int = 0
    """The number of this partition's messages that this process has handled successfully.

    It limits the size of the next batch. The first messages may have crashed the partition's
    previous owner, so batches start with one message and at most double.
    """
    is_ours: bool = True
    is_at_end: bool = False
    """Whether the client has read the partition's last record."""
    wait: Wait | None = None
    """The retry state that an earlier ``outbox_consume --once`` has left for a record."""
    is_wait_known: bool = False
    next_offset: int | None = None
    skips: list[tuple[int | None, int]] = field(default_factory=list)
    """Each offset that was expected, with the one that came instead. None stands for the committed one."""

    def reach(self, offset: int, *, is_end: bool) -> None:
        """Note the offset of a polled record, or that of the partition's end."""
        if offset != self.next_offset:
            self.skips.append((self.next_offset, offset))
        self.next_offset = offset if is_end else offset + 1
        self.is_at_end = is_end

    def at(self, offset: int) -> TopicPartition:
        """Return the client's ``TopicPartition`` for an offset in this partition."""
        return TopicPartition(self.topic, self.number, offset)


class ReceivedRecord(NamedTuple):
    """A received record, with its partition and offset."""

    partition: AssignedPartition
    offset: int
    record: KafkaRecord
    timestamp: int | None
    """The record's timestamp in milliseconds since 1970, or None if it has none."""

    @classmethod
    def of(cls, partition: AssignedPartition, polled: Polled) -> ReceivedRecord:
        """Create a ``ReceivedRecord`` from a message that confluent-kafka's ``poll()`` returned."""
        headers: Any = polled.headers()
        record = KafkaRecord(polled.key(), polled.value(), tuple(headers or ()))
        kind, timestamp = polled.timestamp()
        return cls(partition, polled.offset() or 0, record, timestamp if kind else None)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self}>"

    def __str__(self) -> str:
        return f"{self.partition.topic}-{self.partition.number}@{self.offset}"


def copy_of(
    delivery: ReceivedRecord, added: Mapping[str, str], *, with_value: bool = True
) -> KafkaRecord:
    """Return a copy of a received record, to retry, dead-letter or requeue it.

    The headers that this library added to earlier copies are replaced with ``added``. If
    ``with_value`` is false, the copy has no value, and a header points to the original record
    instead.
    """
    record = delivery.record
    first = {name: value for name, value in record.headers if name in (EXCHANGE, ROUTING_KEY)}
    first.setdefault(EXCHANGE, delivery.partition.topic.encode())
    if topic := dict(record.headers).get(f"{PREFIX}type"):
        first.setdefault(ROUTING_KEY, topic)
    headers = [each for each in record.headers if not each[0].startswith(OWN_PREFIX)]
    headers += [*first.items(), *((name, text.encode()) for name, text in added.items())]
    if not with_value:
        headers.append((LEFT_AT, str(delivery).encode()))
    return KafkaRecord(record.key, record.value if with_value else None, tuple(headers))
