"""What Kafka's receiver does before an attempt that may end its process. The client is a mock."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import Mock

import pytest

pytest.importorskip("confluent_kafka", reason="the Kafka client is not installed")

from confluent_kafka import KafkaError, KafkaException

from django_outbox.consumers.registry import all_consumers, consumer, isolated_registry
from django_outbox.databases import Database
from django_outbox.kafka.consumer import AssignedPartition, Delivery, GroupReceiver
from django_outbox.kafka.options import GroupQueue, valid_options
from django_outbox.kafka.records import to_kafka
from django_outbox.messages import Message
from django_outbox.models import ProcessedMessage
from tests.support.messages import received


def die(message: Message) -> None:
    raise SystemExit


@pytest.fixture
def client() -> Mock:
    return Mock(spec=["commit", "list_topics", "store_offsets"])


@pytest.fixture
def receiver(client: Mock) -> Iterator[GroupReceiver]:
    options = valid_options("default", {"SERVERS": "kafka:9092", "TOPICS": "events"})
    queue = GroupQueue("ledger", patterns=("#",), acknowledges_unwanted=True)
    with isolated_registry():
        consumer("invoice.issued", name="ledger")(die)
        receiver = GroupReceiver(options, queue, tuple(all_consumers()), "OUTBOX")
        receiver._client, receiver.stop = client, Mock(is_set=False)
        yield receiver


def test_the_attempt_of_a_poison_message_behind_an_unwanted_one_is_recorded(
    database: Database, receiver: GroupReceiver
) -> None:
    partition = AssignedPartition("events", 0)
    records = map(to_kafka, [replace(received(), topic="product.added"), received()])
    with pytest.raises(SystemExit):
        receiver.handle([Delivery(partition, n, each, None) for n, each in enumerate(records)])
    assert ProcessedMessage.objects.get().consumer == "at work from ledger"


def test_no_commit_is_waited_for_in_an_outage(receiver: GroupReceiver, client: Mock) -> None:
    error = KafkaError(KafkaError._ALL_BROKERS_DOWN)
    client.list_topics.side_effect = KafkaException(error)
    receiver._on_error(error)
    receiver.flush()
    client.commit.assert_not_called()
    client.list_topics.side_effect = None
    receiver._probe()
    receiver.flush()
    client.commit.assert_called_once_with(asynchronous=False)


def test_one_lost_connection_does_not_keep_offsets_from_being_committed(
    receiver: GroupReceiver, client: Mock
) -> None:
    receiver._on_error(KafkaError(KafkaError._TRANSPORT))
    receiver.flush()
    client.commit.assert_called_once_with(asynchronous=False)
