"""A project that sets ``APP``, whose wake-ups the test runs itself, from a broker in memory."""

import sys
from uuid import uuid4

import pytest
from celery import Celery
from kombu.transport import memory, virtual

from django_outbox.brokers.celery import state
from django_outbox.brokers.celery.wakeups import sender
from django_outbox.brokers.celery.wakeups.sender import flush_wake_ups
from django_outbox.celery_workers.passes import waking
from django_outbox.consumers.registry import isolated_registry
from django_outbox.contrib.celery import ConsumerTask, add_periodic_tasks

PATH = f"{__name__}:app"


class Shop:
    def __init__(self):
        self.app = Celery("shop", broker="memory://", set_as_current=False, fixups=[])
        self.app.conf.task_default_queue = self.queue = uuid4().hex
        self.outbox = {"CELERY": {"APP": PATH}}
        add_periodic_tasks(self.app)

    def task(self, name="ledger", base=ConsumerTask, topics=("order.*",), **options):
        def declare(function):
            function.__name__ = function.__name__.strip("<>").replace("lambda", "handler")
            options.update(base=base, name=name, topics=topics, shared=False)
            return self.app.task(**options)(function)

        return declare

    def take(self, queue=""):
        """Remove the waiting messages from the queue, and return them."""
        flush_wake_ups()
        with self.app.connection_for_read() as connection:
            channel = connection.default_channel
            return list(iter(lambda: channel.basic_get(queue or self.queue, no_ack=True), None))

    def work(self, queue=""):
        """Run the wake-ups as a worker would, until none is left. Return their routes."""
        routes = []
        while messages := self.take(queue):
            for each in messages:
                routes.append(each.headers["shadow"])
                self.answer(each)
        return routes

    def answer(self, message):
        args, kwargs, _ = message.decode()
        self.app.tasks[message.headers["task"]].apply(args, kwargs, throw=True)

    def tick(self):
        self.app.tasks["django_outbox.tasks.relay"].apply(throw=True)
        return self.work()


def _create_once(channel, queue, **kwargs):
    """If the sender and the test create a queue at the same time, kombu drops the first one's messages."""
    return channel.queues.get(queue) or channel.queues.setdefault(queue, memory.Queue())


@pytest.fixture
def shop(database, settings, monkeypatch):
    for name in ("_new_queue", "_queue_for"):
        monkeypatch.setattr(memory.Channel, name, _create_once)
    # Its own close() iterates over the queues, to which the sender's thread may be adding one.
    monkeypatch.setattr(memory.Channel, "close", virtual.Channel.close)
    monkeypatch.setattr(state, "periodic_apps", set())
    monkeypatch.setattr(sender, "_sender", sender._Sender())
    made = Shop()
    monkeypatch.setattr(sys.modules[__name__], "app", made.app, raising=False)
    monkeypatch.setattr(waking.Waker, "set_timer", lambda *args: None)
    settings.OUTBOX = made.outbox
    with isolated_registry():
        yield made
        flush_wake_ups()
        with sender._sender._changed:
            sender._sender._pending.clear()  # A later wake-up would reach the next test's queue.
