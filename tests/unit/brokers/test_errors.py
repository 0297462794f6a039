"""What pika's errors say to people, whatever version of pika made them."""

from __future__ import annotations

import pytest
from pika import exceptions

from django_outbox.brokers.rabbitmq.connection import why_lost

REFUSED = "ConnectionClosedByBroker: (403) 'ACCESS_REFUSED - Login was refused. See the log.'"


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(REFUSED, id="pika 1.4"),
        pytest.param(f"{REFUSED} (host='10.0.0.1', port=5672)", id="pika 1.5"),
    ],
)
def test_a_refused_login_quotes_the_broker_and_nothing_else(text: str) -> None:
    ours, _, quoted = why_lost(exceptions.ProbableAuthenticationError(text)).partition(": ")
    assert "password" in ours
    assert quoted == "403 ACCESS_REFUSED - Login was refused. See the log"
