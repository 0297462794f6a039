"""A stepped worker whose messages wait in its line for one slot."""

from contextlib import contextmanager
from time import monotonic
from types import SimpleNamespace

import pytest
from django.db import transaction
from kombu import Queue

from django_outbox.brokers.celery.wakeups.sender import flush_wake_ups
from django_outbox.durable.worker import line, offering, taking, waiting
from django_outbox.durable.worker.slots import Slots
from django_outbox.foundation.background.agenda import agenda
from tests.support.durable_shop import book, booked
from tests.support.durable_steps import (
    SteppedWorker,
)
from tests.support.threads import PATIENCE


class LinedWorker(SteppedWorker, Slots):
    """A worker with an event loop and one slot."""

    def __init__(self, shop):
        super().__init__(shop)
        self.line, self.readers = self.main.reception.line, 0
        self.line.slots = self
        self.consumer.hub, self.consumer.on_task_message = True, ()
        self.consumer.pool.num_processes = 1
        self.consumer.task_consumer = SimpleNamespace(queues=[Queue(shop.queue)])

    def read_another_queue(self):
        name = f"{self._shop.queue}.other"
        self.consumer.task_consumer.queues.append(self.app.amqp.queues[name])
        return name

    def free(self):
        return 1 - len(self.calls)

    def step(self):
        """Let the pool finish its call."""
        self.calls.pop().run().report()
        self.line.advance()
        self.run_jobs()

    def finish(self):
        """Run what the worker holds, without reading the queue."""
        while self.calls:
            self.step()
        return booked()


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=monotonic())
    for module in (line, taking, waiting):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    return clock


@pytest.fixture
def worker(durable, clock, monkeypatch):
    worker = LinedWorker(durable.shop)
    monkeypatch.setattr(offering, "readers_of", lambda *args: [True] * worker.readers)
    return worker


@pytest.fixture
def call(durable):
    """Return a function that calls a task once for each amount, and waits until the messages are sent."""
    ordinary = durable.task("shop.book")(book)

    def call(*amounts, task=ordinary, **options):
        for each in amounts:
            task.apply_async([each], **options)
        flush_wake_ups()

    return call


@contextmanager
def one_wake_up():
    """Hold the sender back, which would send several wake-ups for a commit on a busy machine."""
    assert agenda.pause(PATIENCE)
    try:
        yield
    finally:
        agenda.resume()


def call_together(*amounts, task, **options):
    """Make calls that have one wake-up."""
    with one_wake_up(), transaction.atomic():
        for each in amounts:
            task.apply_async([each], **options)
    flush_wake_ups()
