"""A queue on Kafka is a consumer group, with topics of its own::

    TOPICS, for all groups --> group "ledger" --given up--> ledger.dead
                                  ^ |
                                  | | only with RETRY_DELAYS, where order need not be kept
                  after the delay | v
                              ledger.retry.10s       ledger.retry: dead letters that are requeued

No client is loaded.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from django_outbox.conf import (
    Problem,
    SettingsReader,
)
from django_outbox.consumers.queues import ConsumedQueue, read_queue
from django_outbox.consumers.registry import all_consumers
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.kafka.options import KafkaOptions

#: Letters wait for a person. Kafka deletes after seven days unless it is told otherwise.
_FOR_EVER: Final = {"retention.ms": "-1", "retention.bytes": "-1", "cleanup.policy": "delete"}


@dataclass(frozen=True, slots=True)
class KafkaTopic:
    """A topic that should exist."""

    name: str
    partitions: int | None = None
    """None: as many as the brokers give it."""
    config: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"topic     {self.name}"


@dataclass(frozen=True, slots=True)
class GroupQueue(ConsumedQueue):
    """A consumer group, and the topics that belong to it alone."""

    events: tuple[str, ...] = ()
    """The Kafka topics that it shares with other groups."""

    @property
    def is_ordered(self) -> bool:
        """Unless there are topics to wait in, a message that fails waits in its place."""
        return not self.retry_delays

    @property
    def entrance(self) -> str:
        """The topic by which a message gets to this group and no other."""
        return f"{self.name}.retry"

    @property
    def topics(self) -> tuple[str, ...]:
        """All that the group reads."""
        return (*self.events, self.entrance, *(name for _, name in self.wait_queues))


def where(alias: str) -> str:
    """The place of a publisher in the settings."""
    return f"OUTBOX['PUBLISHERS'][{alias!r}]"


def queue_of(alias: str, options: KafkaOptions, name: str) -> GroupQueue:
    """The queue of this name; one that is not configured is for all consumers.

    Raises ``ImproperlyConfiguredOutbox`` where its options are wrong.
    """
    queue, problems = read_group(alias, options, name)
    if problems:
        raise ImproperlyConfiguredOutbox("\n".join(problem for problem, _ in problems))
    return queue


def read_group(alias: str, options: KafkaOptions, name: str) -> tuple[GroupQueue, list[Problem]]:
    """The queue, and all that is wrong with its options as (problem, hint)."""
    reader = SettingsReader(options.queues.get(name, {}), f"{where(alias)}['QUEUES'][{name!r}]")
    read = read_queue(name, reader, ())
    reader.find_unknown()
    if not read["patterns"]:
        read["patterns"] = tuple(
            dict.fromkeys(each for consumer in all_consumers() for each in consumer.patterns)
        )
    events = options.topics_with(read["patterns"])
    if read["patterns"] and not events:
        reader.add(
            f"The queue {name!r} is for {', '.join(read['patterns'])}, and {where(alias)}['TOPICS'] has no"
            " Kafka topic for any of it.",
            "TOPICS says where events are, also those of other services.",
        )
    return GroupQueue(**read, events=events), reader.problems


def topics_of(alias: str, options: KafkaOptions) -> Iterator[KafkaTopic]:
    """Every topic that publishing and receiving need. Raises ``ImproperlyConfiguredOutbox``."""
    for name in dict.fromkeys(options.topics.values()):
        yield KafkaTopic(name, options.partitions)
    for each in options.queues:
        queue = queue_of(alias, options, each)
        for name in (queue.entrance, *(name for _, name in queue.wait_queues)):
            yield KafkaTopic(name, options.partitions)
        yield KafkaTopic(queue.dead_letter_queue, 1, _FOR_EVER)
