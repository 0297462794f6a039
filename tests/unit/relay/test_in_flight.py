"""The worker threads that publish: used again, gone at the end, and never lost to a publisher."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing
from datetime import timedelta
from time import monotonic
from uuid import uuid4

import pytest

from django_outbox import Message
from django_outbox.conf import outbox_settings
from django_outbox.messages.batches import Batch, Claimed
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.relay.publish import InFlightBatch, InFlightBatches
from django_outbox.testing import ScriptedPublisher
from tests.support.publishing import make_message
from tests.support.threads import wait_until


class Concurrent(ScriptedPublisher):
    supports_concurrent_publish = True

    def __init__(self) -> None:
        super().__init__()
        self.threads: list[threading.Thread] = []

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        self.threads.append(threading.current_thread())
        return super().publish(messages)


@pytest.fixture
def publisher() -> Concurrent:
    return Concurrent()


@pytest.fixture
def in_flight(publisher: Concurrent) -> Iterator[InFlightBatches]:
    settings = outbox_settings()
    publishers = {route.publisher: publisher for route in settings.routes.routes}
    with closing(InFlightBatches(settings, publishers, None)) as made:
        yield made


def published(in_flight: InFlightBatches) -> InFlightBatch:
    """One batch, sent and finished."""
    claimed = (Claimed(1, 1, 1, make_message()),)
    in_flight.send(Batch(uuid4(), claimed, timedelta(minutes=1), monotonic()))
    finished = in_flight.next_finished(30)
    assert finished is not None
    return finished


def test_a_thread_publishes_one_batch_after_the_other_and_ends_with_the_relay(
    in_flight: InFlightBatches, publisher: Concurrent
) -> None:
    for _ in range(20):
        assert published(in_flight).receipts
    [thread] = set(publisher.threads)
    assert thread.daemon, "or a publisher that hangs would keep the process alive"
    in_flight.close()
    wait_until(lambda: not thread.is_alive(), "the thread has ended")


def test_a_publisher_that_calls_sys_exit_is_an_outage_and_the_next_batch_is_published(
    in_flight: InFlightBatches, publisher: Concurrent
) -> None:
    publisher.script = lambda message: sys.exit(1)
    assert published(in_flight).receipts[1].outcome is Outcome.BROKER_DOWN
    publisher.script = ScriptedPublisher().script
    assert published(in_flight).receipts
