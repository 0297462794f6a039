"""Track the Kafka partitions that are down, so that they do not delay the other partitions.

The client reports a record for such a partition only after ``CONFIRM_TIMEOUT``, and the whole batch
waits for that report. So after the first report, records for the partition are postponed without
being sent. Now and then one of them is sent as a trial, and when a trial succeeds the partition is
used again.

Counting failed attempts would make the messages dead, and the circuit breaker would stop the
healthy partitions too. The metadata cannot show the recovery, because it lacks
``min.insync.replicas`` and whether this process can reach the leader. A trial in the background
would arrive after its row was postponed, so every recovery would cause a duplicate.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from time import monotonic
from typing import TYPE_CHECKING, Final

from django_outbox.brokers.kafka.options import KafkaOptions, properties

if TYPE_CHECKING:
    from django_outbox.brokers.kafka.client import Sending

type Partition = tuple[str, int]
"""A Kafka topic and a partition number."""

#: A partition counts as available again this many seconds after its last failure, even if no record
#: was sent to test it. There may never be such a record, because records without a key are sent to
#: other partitions.
_FORGET_AFTER: Final = 300.0


@dataclass(frozen=True, slots=True)
class _Failure:
    error: str
    at: float


@dataclass(slots=True)
class Split:
    """The records of one batch, divided by whether their partitions are down."""

    sendable: list[Sending] = field(default_factory=list)
    held: dict[Partition, list[Sending]] = field(default_factory=dict)
    errors: dict[Partition, str] = field(default_factory=dict)
    """The name of the last error of each partition that is down."""


class DownPartitions:
    """The partitions that one publisher has found to be down. Thread-safe."""

    def __init__(self, options: KafkaOptions, trial_interval: float) -> None:
        used = {name: value for _, name, value in properties(options.producer_config())}
        self._partitioner = str(used["partitioner"]).lower()
        self._trial_interval = trial_interval
        self._lock = threading.Lock()
        self._failures: dict[Partition, _Failure] = {}
        self._counts: dict[str, int] = {}
        self._is_trial_running = False
        self._next_trial = 0.0

    def record(self, errors: Mapping[Partition, str], counts: Mapping[str, int]) -> None:
        """Mark the partitions in ``errors`` as down, each with the name of its error.

        ``counts`` maps Kafka topics to their numbers of partitions, and may be empty.
        """
        now = monotonic()
        with self._lock:
            self._counts |= counts
            self._failures |= {each: _Failure(error, now) for each, error in errors.items()}

    def recover(self, partition: Partition) -> None:
        """Mark the partition as available, so that records are sent to it again."""
        with self._lock:
            self._failures.pop(partition, None)

    def split(self, sendings: Sequence[Sending]) -> Split:
        """Separate the records for partitions that are down from the others, keeping their order.

        If a record may go to any partition, it is assigned to one that is available, if there is
        one.
        """
        oldest = monotonic() - _FORGET_AFTER
        with self._lock:
            self._failures = {key: each for key, each in self._failures.items() if each.at > oldest}
            split = Split(errors={key: each.error for key, each in self._failures.items()})
            healthy = {
                topic: [n for n in range(self._counts[topic]) if (topic, n) not in split.errors]
                for topic in {topic for topic, _ in split.errors} & self._counts.keys()
            }
        for sending in sendings:
            topic, key, placed = sending.topic, sending.record.key, sending
            number = None
            if topic in healthy and self._is_random(key):
                number = random.choice(healthy[topic] or range(self._counts[topic]))  # noqa: S311 - no secret
                placed = replace(sending, partition=number)
            elif topic in healthy and (partition_of := self._hash_function()):
                # This only predicts which partition the client will choose. A wrong prediction does
                # not affect the order of records.
                number = partition_of(key or b"", self._counts[topic])
            if number is not None and (topic, number) in split.errors:
                split.held.setdefault((topic, number), []).append(placed)
            else:
                split.sendable.append(placed)
        return split

    @contextmanager
    def trial(self, *, delays_others: bool) -> Iterator[bool]:
        """Yield whether the caller may now send records to test if down partitions have recovered.

        Only one thread at a time may run this test. ``delays_others`` says whether the test would
        delay other records of the same batch. If so, it is allowed only once ``trial_interval``
        seconds have passed since the previous test.
        """
        with self._lock:
            is_early = delays_others and monotonic() < self._next_trial
            is_allowed = not (self._is_trial_running or is_early)
            self._is_trial_running |= is_allowed
        try:
            yield is_allowed
        finally:
            if is_allowed:
                with self._lock:
                    self._is_trial_running = False
                    self._next_trial = monotonic() + self._trial_interval

    def _is_random(self, key: bytes | None) -> bool:
        """Return whether the client may choose any partition for a record with this record key."""
        name = self._partitioner
        return name == "random" or (key is None and name.endswith("_random"))

    def _hash_function(self) -> Callable[[bytes, int], int] | None:
        """Return confluent-kafka's function that computes the partition for a record key.

        Return None if there is no such function, as in versions before 2.13.
        """
        import confluent_kafka

        return getattr(confluent_kafka, self._partitioner.removesuffix("_random"), None)
