"""Start ``outbox_consume`` on Kafka, and build the orders that it handles."""

from __future__ import annotations

import json
from typing import Any

from django_outbox import Message
from tests.support.kafka import Group
from tests.support.messages import received
from tests.support.workers import Process, Workers
from tests.testapp.models import Balance


def order(aggregate: int = 0, **payload: Any) -> Message:
    return received(body=json.dumps(payload), aggregate_id=str(aggregate or ""))


def start(workers: Workers, group: Group, *arguments: str, **more: Any) -> Process:
    Balance.objects.get_or_create(account="sales")
    process = workers.outbox_consume(group.outbox, "--queue", group.queue, *arguments, **more)
    process.wait_for_line("now reads")
    return process
