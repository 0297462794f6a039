"""Events from another service: as arrivals for the durable inbox, and as messages in a real queue."""

import json
from datetime import UTC, datetime
from uuid import uuid4

import pika
import pytest

from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.receiving import Arrival, DurableInbox
from django_outbox.messages import Message, event_identity
from django_outbox.messages.amqp import to_amqp
from tests.support.woken import project_of
from tests.transports import woken_app

QUEUE = "orders"
#: What turns the durable inbox on, in ``OUTBOX["CELERY"]``.
STORING = {"RECEIVE_FROM": [QUEUE], "DURABLE_INBOX": True}


def foreign(payload=None, topic="order.placed", *, event_id=None, aggregate=None, **others):
    """Return an event of the service ``/billing``, as a receiver decodes it."""
    event_id = str(event_id or uuid4())
    values = {"source": "/billing", "created_at": datetime.now(UTC), **others}
    values.setdefault("body", json.dumps({} if payload is None else payload))
    if aggregate is not None:
        values |= {"aggregate_type": "order", "aggregate_id": str(aggregate)}
    identity = event_identity(values["source"], event_id)
    return Message(id=identity, event_id=event_id, topic=topic, **values)


def receive(*messages, consumer="", inbox=None):
    """Store the events as a reader does. With ``consumer``, they are Celery messages for its task."""
    inbox = inbox or DurableInbox(outbox_alias())
    while not inbox.store([Arrival(each, QUEUE, consumer) for each in messages]):
        pass


class Sender:
    """Writes to a queue of RabbitMQ as another service would."""

    def __init__(self, broker, queue):
        self.broker, self.queue = broker, queue

    def send(self, *messages, task=""):
        """Publish CloudEvents, or Celery messages for a task. Return their ids."""
        for message in messages:
            if task:
                call = to_celery(message, task)
                self.publish(call.body, call.headers)
            else:
                self.publish(message.body, to_amqp(message).headers)
        return [str(each.id) for each in messages]

    def publish(self, body, headers):
        properties = pika.BasicProperties("application/json", headers=headers, delivery_mode=2)
        self.broker.channel.basic_publish("", self.queue, body, properties)

    def consumers(self):
        return self.broker.channel.queue_declare(self.queue, passive=True).method.consumer_count


@pytest.fixture
def receiver(request, database, workers, outbox_settings, monkeypatch, rabbitmq):
    """A ``Woken`` project with the durable inbox, and its ``sender``. The parameter is the queue's type."""
    queue, kind = f"orders-{uuid4().hex[:8]}", getattr(request, "param", "classic")
    request.param = "rabbitmq"
    celery = {"RECEIVE_FROM": [queue], "DURABLE_INBOX": True}
    for project in project_of(woken_app, request, workers, outbox_settings, monkeypatch, **celery):
        project.outbox["TOPOLOGY"] = {"EXCHANGE": queue, "QUEUES": {queue: {"TYPE": kind}}}
        outbox_settings(TOPOLOGY=project.outbox["TOPOLOGY"])
        project.sender = Sender(rabbitmq, queue)
        yield project
    for end in ("", ".dead", ".retry.1s", ".retry.10s", ".retry.60s", ".retry.300s"):
        rabbitmq.channel.queue_delete(queue + end)
        rabbitmq.channel.exchange_delete(queue + end)
