"""A partitioned queue: each aggregate has its partition, through restarts of RabbitMQ and upgrades.

On a RabbitMQ node of the session's own, which has the plugin for consistent hashing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command

from django_outbox import Message
from django_outbox.brokers.rabbitmq.retries import Republisher
from django_outbox.brokers.rabbitmq.subscription import Subscription
from django_outbox.brokers.rabbitmq.topology import AskingConnection, declare
from django_outbox.messages.amqp import BUCKETS, bucket_of, to_amqp
from django_outbox.publishers.broker import State
from django_outbox.publishers.rabbitmq import RabbitMQPublisher
from tests.support.messages import received
from tests.support.plants import Plant
from tests.support.rabbitmq import Node
from tests.support.threads import PATIENCE, wait_until

AGGREGATES = 60
PARTITIONS = 4

Make = Callable[..., Plant]


@pytest.fixture
def make(rabbitmq_node: Node) -> Iterator[Make]:
    """Makes partitioned queues, and removes them."""
    made: list[Plant] = []

    def partitioned(**options: Any) -> Plant:
        made.append(Plant(rabbitmq_node.broker, **{"PARTITIONS": PARTITIONS, **options}))
        return made[-1]

    yield partitioned
    for plant in made:
        plant.remove()


def events(number: int) -> list[Message]:
    """One for each aggregate."""
    return [
        received(aggregate_type="shop.invoice", aggregate_id=str(aggregate), sequence=number)
        for aggregate in range(AGGREGATES)
    ]


def publish(plant: Plant, messages: list[Message]) -> None:
    """As the relay does."""
    publisher = RabbitMQPublisher("test", {"URL": plant.broker.url, "EXCHANGE": plant.exchange})
    assert {each.outcome.name for each in publisher.publish(messages)} == {"CONFIRMED"}
    publisher.close()


def publish_without_bucket(plant: Plant, messages: list[Message]) -> None:
    """As relays of earlier versions do, and other services."""
    for message in messages:
        headers = to_amqp(message).headers
        plant.publish(message, headers={n: headers[n] for n in headers if n not in BUCKETS})


def places(plant: Plant, count: int) -> dict[str, list[str]]:
    """Aggregate -> the partitions that its messages are in, once so many are there. Takes them out."""
    subscription = Subscription(plant.connection, plant.topology.queues[0].names, prefetch=count)
    found: defaultdict[str, list[str]] = defaultdict(list)
    for _ in range(count):
        [delivery] = subscription.take(1, timeout=PATIENCE)
        found[delivery.headers["ce-partitionkey"]].append(delivery.queue)
        delivery.ack()
    subscription.close()
    assert plant.is_empty(), "more have come than were sent"
    return found


def test_an_aggregate_keeps_its_partition_when_rabbitmq_restarts(
    make: Make, rabbitmq_node: Node
) -> None:
    plant = make()
    publish(plant, events(1))
    rabbitmq_node.restart()
    publish(plant, events(2))
    found = places(plant, 2 * AGGREGATES)
    assert {len(set(partitions)) for partitions in found.values()} == {1}
    assert (
        len({partition for partitions in found.values() for partition in partitions}) == PARTITIONS
    )


def test_messages_of_other_producers_are_shared_out_too(make: Make) -> None:
    plant = make()
    publish_without_bucket(plant, events(1) + events(2))
    found = places(plant, 2 * AGGREGATES)
    assert {len(set(partitions)) for partitions in found.values()} == {1}
    assert len({partition for partitions in found.values() for partition in partitions}) > 1


def test_the_partitions_of_an_earlier_version_change_only_while_nothing_is_under_way(
    make: Make,
) -> None:
    plant = make()
    declare_as_earlier_versions_did(plant)
    publish_without_bucket(plant, events(1))
    assert is_kept(plant), "messages wait"
    publish(plant, events(2))
    [work_queue] = plant.topology.queues
    consumer = Subscription(plant.connection, work_queue.names, prefetch=2 * AGGREGATES)
    waiting = [consumer.take(1, timeout=PATIENCE)[0] for _ in range(2 * AGGREGATES)]
    assert is_kept(plant), "messages are unacknowledged"
    places_now = {(each.headers["ce-partitionkey"], each.queue) for each in waiting}
    assert len(places_now) == AGGREGATES, "what is published meanwhile goes where the rest is"
    for delivery in waiting:
        delivery.ack()
    consumer.close()
    wait_until(lambda: not is_kept(plant), "it is changed", every=0.1)
    publish(plant, events(3))
    assert places(plant, AGGREGATES) == by_bucket(plant)


def test_the_partitions_of_an_earlier_version_stay_where_they_cannot_be_changed(
    make: Make,
) -> None:
    plant = make()
    declare_as_earlier_versions_did(plant)
    in_the_way = f"{plant.queue}.partitions.{PARTITIONS}"
    plant.broker.channel.exchange_declare(in_the_way, "fanout", durable=True)
    *_, last = declare(plant.topology, plant.connection)
    assert last.state is State.CONFLICT
    publish(plant, events(1))
    places(plant, AGGREGATES)


@pytest.mark.parametrize("partitions", [PARTITIONS - 1, PARTITIONS + 1])
def test_another_number_of_partitions_leaves_nothing_of_the_first(
    make: Make, partitions: int
) -> None:
    plant = make()
    [work_queue] = plant.topology.queues
    plant.topology = replace(plant.topology, queues=(replace(work_queue, partitions=partitions),))
    assert not is_kept(plant)
    publish(plant, events(1))
    assert places(plant, AGGREGATES) == by_bucket(plant)
    publish_without_bucket(plant, events(2))
    places(plant, AGGREGATES)


def test_a_dead_letter_goes_back_to_its_aggregates_partition(
    make: Make, outbox_settings: Callable[..., None]
) -> None:
    plant = make()
    outbox_settings(**plant.outbox)
    messages = events(1)
    publish(plant, messages[::2])
    publish_without_bucket(plant, messages[1::2])
    consumer = Subscription(plant.connection, plant.topology.queues[0].names, prefetch=AGGREGATES)
    republisher = Republisher(plant.connection, plant.topology)
    for _ in messages:
        [delivery] = consumer.take(1, timeout=PATIENCE)
        republisher.dead_letter(delivery, "as asked")
    consumer.close()
    republisher.close()
    call_command("outbox_dead_letters", "--requeue", "--all", stdout=StringIO())
    assert places(plant, AGGREGATES) == by_bucket(plant)


def declare_as_earlier_versions_did(plant: Plant) -> None:
    """Partitions that a hash of the aggregate's id alone chooses between."""
    plant.remove()
    broker = AskingConnection(plant.connection, "an earlier version")
    [work_queue] = plant.topology.queues
    items = plant.topology.items_of(work_queue, has_buckets=False)
    for item in (*plant.topology.exchanges(), *items):
        assert broker.declare(item) is None
    broker.close()


def is_kept(plant: Plant) -> bool:
    """Declare everything; whether the partitions were left as they are."""
    findings = list(declare(plant.topology, plant.connection))
    assert not [finding for finding in findings if finding.is_bad]
    return any(finding.state is State.KEPT for finding in findings)


def by_bucket(plant: Plant) -> dict[str, list[str]]:
    """Aggregate -> its partition, as the wire format says."""
    names = plant.topology.queues[0].names
    numbers = {str(each): BUCKETS.index(bucket_of(str(each))) for each in range(AGGREGATES)}
    return {each: [names[number % len(names)]] for each, number in numbers.items()}
