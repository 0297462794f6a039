"""The steps that give an existing RabbitMQ queue partitions, while it has events and a dead letter."""

import re
from uuid import uuid4

import pytest

from tests.support.pages import section
from tests.support.small_project import SETTINGS, small_project
from tests.support.threads import wait_until

pytestmark = [pytest.mark.thorough, pytest.mark.full]

STEPS = section("howto/rabbitmq.md", "Ordered consumption")
[SCRIPT] = re.findall(r"```python\n(.*?)```", STEPS, re.DOTALL)
OUTBOX = """
QUEUE = env("QUEUE")
ORDER = {"PARTITIONS": 4} if env.bool("MOVED", False) else {"NEEDS_ORDER": False}
OUTBOX = {
    "SOURCE": "/shop",
    "PUBLISHERS": {"default": {
        "BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher",
        "URL": env("OUTBOX_BROKER_URL"), "EXCHANGE": QUEUE,
    }},
    "TOPOLOGY": {"QUEUES": {QUEUE: {"CONSUMERS": ["ledger"], "RETRY_DELAYS": [1], **ORDER}}},
}
"""
CONSUMERS = """
import os
from django_outbox.consumers import consumer
from django_outbox.exceptions import RejectMessage

@consumer("payment.*", name="ledger", retry=[1])
def book(message):
    number = message.payload["number"]
    if "MOVED" not in os.environ:
        raise RejectMessage("closed") if number == 0 else RuntimeError
    print("Booked", number)
"""
AGGREGATES = 5


def pay(numbers):
    return f"""
from django.db import transaction
from django_outbox import enqueue

with transaction.atomic():
    for number in {numbers}:
        enqueue("payment.received", {{"number": number}}, aggregate=("invoice", number % {AGGREGATES}))
"""


def booked(output):
    return [int(number) for number in re.findall(r"^Booked (\d+)", output, re.MULTILINE)]


def test_no_event_is_lost_or_overtaken(tmp_path, rabbitmq_node):
    rabbitmq = rabbitmq_node.broker
    queue = f"ledger-{uuid4().hex[:8]}"
    relay, consume = "$ outbox_relay --once", f"$ outbox_consume --queue {queue} --once"
    with small_project(tmp_path, "sqlite", "django_outbox", "shop") as project:
        project.write("settings.py", SETTINGS + OUTBOX)
        project.write("shop/consumers.py", CONSUMERS)
        project.env |= {"QUEUE": queue, "OUTBOX_BROKER_URL": rabbitmq.url}
        stop_after_both = f"$ outbox_consume --queue {queue} --max-messages 2"
        project.run("$ migrate", "$ outbox_topology", pay(range(2)), relay, stop_after_both)
        rabbitmq.disconnect()  # The connection has been idle.
        wait_until(lambda: rabbitmq.count(queue) == 1, "the retry has returned")
        project.run(pay(range(2, 30)), relay)

        project.env["MOVED"] = "1"
        refusal = project.run("$ outbox_topology", consume, fails=True)
        assert "still has 29 messages" in refusal
        project.run(SCRIPT.replace('"ledger', f'"{queue}'))

        numbers = booked(project.run(pay(range(30, 40)), relay, consume))
        assert sorted(numbers) == list(range(1, 40))
        for aggregate in range(AGGREGATES):
            own = [number for number in numbers if number % AGGREGATES == aggregate]
            assert own == sorted(own)
        assert booked(project.run("$ outbox_dead_letters --requeue --all", consume)) == [0]
