"""Dead letters in a RabbitMQ queue and in the dead-letter table."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pika
import pytest

from django_outbox import Message
from django_outbox.models import DeadLetterStatus, StoredDeadLetter
from django_outbox.operations.dead_letters.mover import move_queue
from django_outbox.operations.dead_letters.queues import dead_letter_queues
from tests.support.plants import Plant
from tests.support.threads import wait_until

_DEAD_AT = (datetime.now(UTC) - timedelta(hours=1)).isoformat(timespec="seconds")
IN_TABLE = {"DEAD_LETTERS_IN": "table"}

dead = StoredDeadLetter.objects.filter(status=DeadLetterStatus.DEAD)


def give_up(plant: Plant, *messages: Message, reason: str = "ValueError", **changes: Any) -> None:
    """Put the messages into the dead-letter queue, as a consumer would."""
    notes = {"x-outbox-reason": reason, "x-outbox-queue": plant.queue, "x-outbox-attempts": 10}
    notes["x-outbox-dead-at"] = _DEAD_AT
    before = plant.broker.count(plant.dead_letter_queue)
    for message in messages:
        properties = pika.BasicProperties(
            headers={"ce-id": str(message.id), "ce-type": message.topic, **notes, **changes},
            message_id=str(message.id),
            type=message.topic,
            content_type="application/json",
            delivery_mode=2,
        )
        plant.send_to_queue(message.body.encode(), properties, plant.dead_letter_queue)
    plant.wait_for_dead(before + len(messages))


@pytest.fixture
def plant(request, database, rabbitmq, outbox_settings):
    made = Plant(rabbitmq, TYPE=getattr(request, "param", "classic"))
    outbox_settings(TOPOLOGY=made.settings, CONSUMERS=IN_TABLE)
    yield made
    made.remove()


def move(plant):
    return move_queue(dead_letter_queues()[plant.dead_letter_queue])


def wait_for(plant, queue, number):
    wait_until(lambda: plant.broker.count(queue) == number, f"{queue} has {number} messages")
