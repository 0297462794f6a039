"""Read the lag of Kafka's consumer groups, with clients that stay connected."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, cast

from confluent_kafka import Consumer, ConsumerGroupState, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from django_outbox.brokers.kafka.client import Handshakes, error_name, new_reader
from django_outbox.brokers.kafka.dead_letters import count_in_topic, partitions_of
from django_outbox.brokers.kafka.options import GroupQueue, KafkaOptions
from django_outbox.brokers.kafka.publisher import describe_error
from django_outbox.publishers.broker import BrokerUnavailable, QueueDepth

#: The timeout in seconds for each request.
_TIMEOUT: Final = 5.0


class KafkaMonitor:
    """Reads the backlog and the number of dead letters of one publisher's consumer groups.

    A group's backlog is its lag. On a Kafka topic that groups share, the lag includes events that the group will
    skip. The clients never join a group or commit an offset.
    """

    transport = "kafka"

    def __init__(self, groups: Sequence[GroupQueue], options: KafkaOptions) -> None:
        self._groups, self._options = groups, options
        self._handshakes = Handshakes()
        self._clients: dict[str, Consumer] = {}
        self._admin: AdminClient | None = None
        self.queues = [QueueDepth(each.name, each.dead_letter_queue) for each in groups]

    def read(self) -> list[QueueDepth]:
        """Return each consumer group's numbers of waiting, retrying and dead messages.

        Raise ``BrokerUnavailable`` if Kafka cannot be queried.
        """
        return [self._depth(*each) for each in zip(self.queues, self._groups, strict=True)]

    def close(self) -> None:
        """Close the clients."""
        self._admin = None
        while self._clients:
            self._clients.popitem()[1].close()

    def _depth(self, depth: QueueDepth, group: GroupQueue) -> QueueDepth:
        client = self._client(group.name)
        try:
            client.poll(0)  # Otherwise the client's events would pile up.
            self._handshakes.failure = ""
            backlog = _lag(client, (*group.events, group.entrance))
            waits = [name for _, name in group.wait_queues]
            return replace(
                depth,
                backlog=backlog,
                retrying=_lag(client, waits) if waits else None,
                # Kafka still lists a killed consumer for a while, so only an empty group is
                # reported. Otherwise the workers' heartbeats give a better count.
                attached=0 if self._is_empty(group.name) else None,
                dead=self._dead_letters(group.dead_letter_queue),
                problem="one of its Kafka topics does not exist" if backlog is None else "",
            )
        except KafkaException as error:
            if error_name(error).endswith("AUTHORIZATION_FAILED"):
                return replace(depth, problem=describe_error(error_name(error)))
            reason = describe_error(self._handshakes.cause_of(error, client))
            raise BrokerUnavailable(f"Kafka at {self._options.address}: {reason}.") from None

    def _is_empty(self, group: str) -> bool:
        """Return whether Kafka confirms that the consumer group has no members or does not exist."""
        if self._admin is None:
            self._admin = AdminClient(self._options.admin_config())
        self._admin.poll(0)
        try:
            (answer,) = self._admin.describe_consumer_groups(
                [group], request_timeout=_TIMEOUT
            ).values()
            # Some Kafka-compatible brokers list no members even for a group that is in use.
            return answer.result().state in (ConsumerGroupState.EMPTY, ConsumerGroupState.DEAD)
        except KafkaException as error:
            return error_name(error) == "GROUP_ID_NOT_FOUND"

    def _dead_letters(self, topic: str) -> int | None:
        client = self._client(topic)
        try:
            return count_in_topic(client, topic, _TIMEOUT)
        except KafkaException as error:
            if error_name(error).endswith("AUTHORIZATION_FAILED"):
                return None
            raise
        finally:
            client.unassign()

    def _client(self, group: str) -> Consumer:
        if group not in self._clients:
            self._clients[group] = new_reader(self._options, group, _TIMEOUT, self._handshakes)
        return self._clients[group]


def _lag(client: Consumer, topics: Sequence[str]) -> int | None:
    """Return how many records of these topics the client's consumer group has yet to process.

    Return None if a topic is missing or its offsets cannot be read.
    """
    places = []
    for topic in topics:
        partitions = partitions_of(client, topic, _TIMEOUT)
        if not partitions:
            return None
        places += [TopicPartition(topic, number) for number in partitions]
    lag = 0
    for place in client.committed(places, _TIMEOUT):
        # The client's type hints omit that it returns None after a timeout.
        marks = cast("tuple[int, int] | None", client.get_watermark_offsets(place, _TIMEOUT))
        if marks is None:
            return None
        # The offset is negative if the group has committed none, and it then starts at the first record.
        lag += max(marks[1] - max(place.offset, marks[0]), 0)
    return lag
