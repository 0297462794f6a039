"""Settings with one work queue on a real RabbitMQ."""

from collections.abc import Callable
from typing import Any
from uuid import uuid4

import pytest

from django_outbox.brokers.rabbitmq.topology import Exchange, Queue, topology
from tests.support.rabbitmq import Broker


@pytest.fixture
def ask_for(outbox_settings: Any, request: pytest.FixtureRequest) -> Callable[..., str]:
    """Settings with one queue of a unique name on a broker; what was made is removed afterwards."""

    def ask(broker: Broker, **options: Any) -> str:
        queue = f"ledger.{uuid4().hex[:8]}"
        outbox_settings(
            TOPOLOGY={
                "URL": broker.url,
                "EXCHANGE": f"{queue}.events",
                "QUEUES": {queue: {"BINDINGS": ["invoice.*"], "RETRY_DELAYS": [1], **options}},
            }
        )
        items = list(topology().items())

        def remove() -> None:
            for item in items:
                if isinstance(item, Queue):
                    broker.channel.queue_delete(item.name)
                elif isinstance(item, Exchange):
                    broker.channel.exchange_delete(item.name)

        request.addfinalizer(remove)
        return queue

    return ask
