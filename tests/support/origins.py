"""Run one test for an event that the project enqueues, and for one that its durable inbox receives.

A test takes the fixture ``origin``, and its module imports ``origin`` and ``shop``. A received event is
encoded as its sender would publish it, and goes through the reader's decoding. Only the socket is left out.
"""

from dataclasses import replace

import pytest
from django.db import transaction

from django_outbox import enqueue
from django_outbox.brokers.rabbitmq.frames import encoded_properties, parse_properties
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.brokers.celery.events.arrivals import arrival_of
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.receiving import DurableInbox
from django_outbox.messages.amqp import safe_from_celery
from django_outbox.relay.loop import Relay
from django_outbox.testing import make_message
from tests.support.celery_shop import PATH
from tests.support.receiving import QUEUE, STORING

SENDER = "/billing"


def arrive(message):
    """Let a message from another service's outbox reach the durable inbox as a CloudEvent."""
    message = safe_from_celery(message)
    properties = parse_properties(encoded_properties(message))
    amqp = AmqpDelivery(None, 1, QUEUE, "", QUEUE, False, properties, message.body.encode())
    arrival, inbox = arrival_of(amqp, {}), DurableInbox(outbox_alias())
    while not inbox.store([arrival]):
        pass


class Own:
    is_received = False

    def send(self, topic, payload, **options):
        """Give the declared consumers an event with these arguments of ``enqueue()``. Return its id."""
        store_consumers()
        with transaction.atomic():
            row = enqueue(topic, payload, **options)
        Relay().drain()
        return row.message_id


class Received:
    is_received = True

    def __init__(self, source=SENDER):
        self.source = source

    def send(self, topic, payload, **options):
        """Do the same from another service, which encrypts with an imported key if there is one."""
        store_consumers()
        message = make_message(topic, payload, source=SENDER, **options)
        arrive(replace(message, source=self.source))
        return message.id


@pytest.fixture(params=[Own, Received], ids=["own", "received"])
def origin(request, shop, outbox_settings):
    """Where the test's events come from. The project's settings are the same for both."""
    outbox_settings(CELERY={"APP": PATH, **STORING})
    return request.param()
