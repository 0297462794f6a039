"""Dead letters in RabbitMQ, for the tests of the admin's page that shows them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pika
import pytest

from django_outbox import Message
from tests.integration.admin.conftest import LIST, NAME, TOPIC
from tests.support.plants import Plant
from tests.support.publishing import make_message
from tests.support.rabbitmq import Broker

PAGE = f"{LIST}dead-letters/"


@pytest.fixture
def plant(rabbitmq: Broker, outbox_settings: Any) -> Iterator[Plant]:
    made = Plant(rabbitmq, TYPE="classic")
    outbox_settings(TOPOLOGY=made.settings)
    yield made
    made.remove()


def give_up(plant: Plant, *messages: Message, **headers: str) -> None:
    """Put the messages into the dead-letter queue, as a consumer would."""
    for message in messages:
        properties = pika.BasicProperties(
            headers={"x-outbox-reason": "ValueError", "x-outbox-queue": plant.queue, **headers},
            message_id=str(message.id),
            type=message.topic,
            content_type="application/json",
        )
        plant.send_to_queue(message.body.encode(), properties, plant.dead_letter_queue)
    plant.wait_for_dead(len(messages))


@pytest.fixture
def letters(plant: Plant, person_registered: None) -> list[str]:
    """The ids of an invoice and a person that a consumer gave up."""
    body = f'{{"id": 17, "person": {{"name": "{NAME}"}}}}'
    given_up = [make_message(), make_message(topic=TOPIC, body=body)]
    give_up(plant, *given_up)
    return [str(message.id) for message in given_up]
