"""What people see of a dead letter; the queues are in ``tests/integration/brokers``."""

from functools import partial
from uuid import uuid4

import pika
import pytest

from django_outbox.brokers.rabbitmq.dead_letters import limit_in_force
from django_outbox.brokers.rabbitmq.topology import NO_LIMIT
from django_outbox.messages.amqp import from_amqp
from django_outbox.operations.dead_letters.reading import content
from django_outbox.transports.dead_letters import letter_of


@pytest.mark.parametrize("levels", [600, 200_000])
def test_a_dead_letter_that_is_nested_too_deeply_to_be_masked_is_not_shown(levels):
    """Its page was an error, and error pages and mails showed what is personal in it."""
    headers = {
        "ce-specversion": "1.0",
        "ce-id": str(uuid4()),
        "ce-source": "/billing",
        "ce-type": "invoice.issued",
        "ce-time": "2026-01-01T00:00:00Z",
    }
    properties = pika.BasicProperties(content_type="application/json", headers=headers)
    body = b"[" * levels + b'"Erika"' + b"]" * levels
    shown = content(letter_of(headers, body, partial(from_amqp, properties)))
    assert "nested too deep" in shown
    assert "Erika" not in shown


@pytest.mark.parametrize(
    ("own", "policy", "default", "limit"),
    [
        (None, None, 20, 20),
        (None, None, None, None),
        (None, -1, 20, None),
        (NO_LIMIT, None, 20, None),
        (NO_LIMIT, 7, 20, 7),
        (5, -1, 20, 5),
        (5, 7, 20, 5),
        (-1, 7, 20, 7),
        (-1, None, 20, None),
    ],
)
def test_the_delivery_limit_combines_the_queues_and_the_policys_as_rabbitmq_does(
    own, policy, default, limit
):
    assert limit_in_force(own, policy, default) == limit
