"""Run one test for each way in which an event can reach the project's consumers.

A test takes the fixture ``origin``, and its module imports ``origin`` and ``shop``. A received event is
encoded as its sender would publish it, and goes through the code with which a worker stores it. Only the
socket is left out.
"""

import json
from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest
from django.conf import settings
from django.db import transaction
from django.test import override_settings

from django_outbox import enqueue
from django_outbox.brokers.celery.events.arrivals import arrival_of
from django_outbox.brokers.celery.events.format import event_text, to_celery
from django_outbox.brokers.celery.outgoing import encoded
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.rabbitmq.frames import encoded_properties, parse_properties
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.consumers.registry import consumers_for
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.receiving import DurableInbox
from django_outbox.messages.amqp import safe_from_celery
from django_outbox.publishers.base import Outcome
from django_outbox.publishers.celery import CeleryPublisher
from django_outbox.relay.loop import Relay
from django_outbox.testing import make_message
from tests.support.celery_shop import PATH
from tests.support.receiving import QUEUE, STORING
from tests.support.stored_calls import run
from tests.support.storing_worker import StoringWorker

SENDER = "/billing"
CELERY_PUBLISHER = "django_outbox.publishers.celery.CeleryPublisher"


def arrive(message):
    """Let a message from another service's outbox reach the reader as a CloudEvent."""
    message = safe_from_celery(message)
    _read(encoded_properties(message), message.body, {})


def _read(properties, body, tasks):
    parsed = parse_properties(properties)
    amqp = AmqpDelivery(None, 1, QUEUE, "", QUEUE, False, parsed, body.encode())
    arrival, inbox = arrival_of(amqp, tasks), DurableInbox(outbox_alias())
    while not inbox.store([arrival]):
        pass


def _tasks_for(topic):
    """Return the names that a sender must call, so that the topic's consumers get an event."""
    return [each.task_name or each.name for each in consumers_for(topic)]


class Own:
    """The project enqueues the event, and the database publisher creates the deliveries."""

    is_received = False

    def send(self, topic, payload, **options):
        """Give the declared consumers an event with these arguments of ``enqueue()``. Return its id."""
        store_consumers()
        with transaction.atomic():
            row = enqueue(topic, payload, **options)
        Relay().drain()
        return row.message_id


class RelayAlone(Own):
    """A project without settings enqueues the event, and ``outbox_relay`` does everything else."""

    def __init__(self, shop, settings):
        settings.OUTBOX = {}
        shop.tick = partial(run, "outbox_relay", "--once")

    def send(self, topic, payload, **options):
        with transaction.atomic():
            return enqueue(topic, payload, **options).message_id


class Received:
    """Another service sends a CloudEvent, and the reader stores it."""

    is_received = True

    def __init__(self, source=SENDER):
        self.source = source

    def send(self, topic, payload, **options):
        """Do the same from another service, which encrypts with an imported key if there is one."""
        store_consumers()
        message = make_message(topic, payload, source=SENDER, **options)
        self.arrive(replace(message, source=self.source))
        return message.id

    def arrive(self, message):
        arrive(message)


class ReceivedCall(Received):
    """Another service sends a Celery message to each consumer, and the reader stores it."""

    def arrive(self, message):
        for task in _tasks_for(message.topic):
            call = to_celery(message, task)
            properties = encoded(call.headers, {"content_type": call.content_type})
            _read(properties, call.body, project_app().tasks)


class _ThroughCelery:
    """Celery's own consumer receives the messages, from a queue that is not in ``RECEIVE_FROM``."""

    def __init__(self, shop):
        super().__init__()
        self.queue = f"{shop.queue}-events"
        self.worker = StoringWorker(shop)

    def options_for(self, task):
        return {"APP": PATH, "QUEUE": self.queue, "TASKS": {"#": task}}

    def read(self):
        messages = self.worker.read(self.queue)
        assert messages
        assert all(each.acknowledged for each in messages)


class Published(_ThroughCelery, Received):
    """Another service's ``CeleryPublisher`` calls each consumer."""

    def arrive(self, message):
        for task in _tasks_for(message.topic):
            with closing(CeleryPublisher("sender", self.options_for(task))) as publisher:
                [receipt] = publisher.publish([message])
            assert receipt.outcome is Outcome.CONFIRMED
        self.read()


class Delayed(_ThroughCelery, Received):
    """Some code calls each consumer task with the event, which then shares the queue of the wake-ups."""

    def __init__(self, shop):
        super().__init__(shop)
        self.queue = shop.queue

    def arrive(self, message):
        for task in _tasks_for(message.topic):
            event = json.loads(event_text(message))
            project_app().tasks[task].apply_async([event], headers=dict(message.headers))
        self.read()


class RoundTrip(_ThroughCelery, Own):
    """The project enqueues the event, and its own ``CeleryPublisher`` calls each consumer."""

    def send(self, topic, payload, **options):
        publishers = {
            task: {"BACKEND": CELERY_PUBLISHER, **self.options_for(task)}
            for task in _tasks_for(topic)
        }
        routing = {"PUBLISHERS": publishers, "ROUTES": [("#", {"publisher": list(publishers)})]}
        with override_settings(OUTBOX=settings.OUTBOX | routing):
            message_id = super().send(topic, payload, **options)
        self.read()
        return message_id


#: The function that creates each origin for a ``Shop``.
WAYS_IN = {
    "own": lambda shop: Own(),
    "received": lambda shop: Received(),
    "received call": lambda shop: ReceivedCall(),
    "published": Published,
    "round trip": RoundTrip,
    "delay": Delayed,
}


@pytest.fixture(params=["own", "received"])
def origin(request, shop, outbox_settings):
    """Where the test's events come from. The project's settings are the same for all."""
    outbox_settings(CELERY={"APP": PATH, **STORING})
    return WAYS_IN[request.param](shop)
