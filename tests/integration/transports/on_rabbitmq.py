"""What the conformance suite needs to run on RabbitMQ."""

from contextlib import contextmanager

import pika
import pytest

from django_outbox.brokers.rabbitmq.options import read_connection_options
from django_outbox.brokers.rabbitmq.source import ConsumerOptions, RabbitMQSource
from django_outbox.brokers.rabbitmq.topology import declare
from django_outbox.testing import TransportConformance
from tests.support.plants import Plant, reason_of
from tests.support.threads import PATIENCE


class OnRabbitMQ(TransportConformance):
    timeout = PATIENCE
    kind = "quorum"

    @pytest.fixture(autouse=True)
    def queue(self, rabbitmq, outbox_settings):
        self.plant = Plant(rabbitmq, TYPE=self.kind)
        self.letters = []
        outbox_settings(TOPOLOGY=self.plant.settings)
        with rabbitmq.proxy() as self.proxy:
            yield
        self.plant.remove()

    def publish(self, messages):
        for message in messages:
            self.plant.publish(message, correlation_id=message.correlation_id)

    def publish_malformed(self):
        self.plant.send(b"\xff", pika.BasicProperties())

    def topology(self):
        return self.plant.topology

    def create_source(self, consumer):
        plant = self.plant
        connection, _ = read_connection_options({"URL": plant.broker.through(self.proxy)}, "test")
        return RabbitMQSource(
            ConsumerOptions((plant.queue,), (consumer,), self.topology(), connection)
        )

    def dead_letters(self):
        for properties, _ in self.plant.broker.take(self.plant.dead_letter_queue):
            message_id = properties.message_id or (properties.headers or {}).get("id")
            self.letters.append((message_id, reason_of(properties)))
        return self.letters

    @contextmanager
    def refusing_writes(self):
        """RabbitMQ returns the copies, because no queue takes them."""
        plant = self.plant
        [queue] = plant.topology.queues
        for name in (queue.dead_letter_queue, *(name for _, name in queue.wait_queues)):
            plant.broker.channel.queue_delete(name)
        yield
        list(declare(plant.topology, plant.connection))

    @contextmanager
    def outage(self):
        self.proxy.refuse()
        yield
        self.proxy.accept()
