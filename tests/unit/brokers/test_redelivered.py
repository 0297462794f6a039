"""When a delivery is taken for one that may end its consumer: by what the broker says of its past."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from django_outbox.brokers.rabbitmq.source import may_be_poison


@pytest.mark.parametrize(
    ("headers", "is_suspicious"),
    [
        ({}, False),
        ({"x-delivery-count": 1}, False),
        ({"x-delivery-count": 2}, True),
        # RabbitMQ 4.3, after it took the message back twice because no ack came in time.
        ({"x-acquired-count": 2}, True),
        ({"x-acquired-count": 3, "x-delivery-count": 1}, True),
    ],
)
def test_a_message_that_was_redelivered_twice_is_suspected_of_crashing_its_worker(
    headers: dict[str, Any], is_suspicious: bool
) -> None:
    delivery: Any = SimpleNamespace(headers=headers, redelivered=False)
    assert may_be_poison(delivery) is is_suspicious
