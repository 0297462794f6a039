"""A worker that must not prefetch asks RabbitMQ for fewer messages while it has reserved slots."""

from contextlib import ExitStack
from types import SimpleNamespace
from uuid import uuid4

import pytest
from celery import Celery
from celery.worker.consumer.tasks import Tasks
from kombu import Queue

from django_outbox.durable.worker.line import Line
from django_outbox.durable.worker.prefetch import Prefetch
from django_outbox.durable.worker.slots import Slots
from django_outbox.durable.worker.subscription import Subscription
from tests.support.threads import PATIENCE

pytestmark = [pytest.mark.slow, pytest.mark.canary]

BACKLOG = 8


class Worker(Slots):
    """Celery's own subscription to a queue with a backlog."""

    def __init__(self, connection, queue, size, is_per_channel):
        self.connection, self.queue = connection, queue
        self.reserved = 0
        self.messages = []
        app = Celery(set_as_current=False, fixups=[])
        app.conf.task_queues = [queue]
        app.conf.task_default_queue = queue.name
        pool = SimpleNamespace(is_green=False, num_processes=size)
        self.consumer = consumer = SimpleNamespace(
            app=app,
            connection=connection,
            pool=pool,
            hub=True,
            prefetch_multiplier=1,
            initial_prefetch_count=size,
            update_strategies=lambda: None,
            on_decode_error=None,
        )
        step = Tasks(consumer)
        step.qos_global = lambda _: is_per_channel
        step.start(consumer)
        for number in range(BACKLOG):
            connection.Producer().publish(number, routing_key=queue.name)
        self.subscription = Subscription(consumer, self, lambda: self.reserved)
        consumer.task_consumer.on_message = self.messages.append
        consumer.task_consumer.consume()
        consumer.qos.update()  # Celery's event loop begins with this.
        self.wait_for(size)

    def wait_for(self, received):
        while len(self.messages) < received:
            self.connection.drain_events(timeout=PATIENCE)

    def reserve_after(self, index):
        assert self.subscription.can_reserve()
        self.reserved += 1
        self.messages[index].ack()

    def free_one(self):
        self.reserved -= 1
        self.subscription.update()

    def left(self):
        """Return how many messages and consumers the queue has, after it has seen the acknowledgements."""
        channel = self.connection.default_channel
        channel.queue_declare(self.queue.name, passive=True)
        found = channel.queue_declare(self.queue.name, passive=True)
        return found.message_count, found.consumer_count


@pytest.fixture
def worker_of(rabbitmq):
    with ExitStack() as stack:

        def make(size, is_per_channel, **options):
            app = Celery(broker=rabbitmq.url, set_as_current=False, fixups=[])
            connection = app.connection_for_read(transport_options={"confirm_publish": True})
            stack.enter_context(connection).connect()
            if is_per_channel and connection.connection.server_properties["version"] >= "4":
                pytest.skip("RabbitMQ 4 does not limit a whole channel")
            queue = Queue(uuid4().hex, **options)
            stack.callback(connection.default_channel.queue_delete, queue.name)
            return Worker(connection, queue, size, is_per_channel)

        yield make


def test_a_reserved_slot_gets_no_message_but_the_other_slots_do(worker_of):
    worker = worker_of(2, is_per_channel=True)
    worker.reserve_after(0)
    assert worker.left() == (BACKLOG - 2, 1)
    worker.messages[1].ack()
    worker.wait_for(3)
    assert worker.left() == (BACKLOG - 3, 1)
    worker.free_one()
    worker.wait_for(4)
    assert worker.left() == (BACKLOG - 4, 1)


def test_celerys_own_change_of_the_limit_respects_a_reserved_slot(worker_of):
    worker = worker_of(2, is_per_channel=True)
    worker.reserve_after(0)
    worker.consumer.qos.increment_eventually()
    worker.consumer.qos.update()
    worker.wait_for(3)
    assert worker.left() == (BACKLOG - 3, 1)


@pytest.mark.parametrize("is_per_channel", [True, False])
def test_a_worker_whose_only_slot_is_reserved_gets_no_message(worker_of, is_per_channel):
    worker = worker_of(1, is_per_channel)
    worker.reserve_after(0)
    assert worker.left() == (BACKLOG - 1, 0)
    worker.free_one()
    worker.wait_for(2)
    assert worker.left() == (BACKLOG - 2, 1)


def test_one_of_several_slots_cannot_be_reserved_under_a_limit_for_each_subscription(worker_of):
    worker = worker_of(2, is_per_channel=False)
    prefetch = Prefetch(None, Line(print))
    prefetch.connect(worker.consumer, "amqp")
    worker.consumer.qos.callback(prefetch_count=2)
    assert prefetch.share_after_task(lambda: None) is None


def test_a_worker_that_is_stopping_asks_nothing_of_its_broker(worker_of):
    worker = worker_of(1, is_per_channel=False)
    worker.reserve_after(0)
    worker.is_open = lambda: False
    worker.consumer.qos.callback = None
    worker.free_one()
    assert worker.left() == (BACKLOG - 1, 0)


def test_a_slot_that_is_freed_during_an_update_gets_a_message(worker_of):
    worker = worker_of(1, is_per_channel=False)
    send_limit = worker.consumer.qos.callback

    def free_and_send(prefetch_count):
        if worker.reserved:
            worker.free_one()
        send_limit(prefetch_count=prefetch_count)

    worker.consumer.qos.callback = free_and_send
    worker.reserve_after(0)
    worker.wait_for(2)
    assert worker.left() == (BACKLOG - 2, 1)


def test_a_new_subscription_does_not_keep_the_room_for_messages_with_an_eta(worker_of):
    worker = worker_of(1, is_per_channel=False)
    worker.consumer.qos.increment_eventually(3)
    worker.reserve_after(0)
    worker.free_one()
    worker.wait_for(2)
    assert worker.left() == (BACKLOG - 2, 1)


@pytest.mark.parametrize(
    "options",
    [
        {"auto_delete": True},
        {"expires": 600},
        {"queue_arguments": {"x-single-active-consumer": True}},
    ],
)
def test_a_worker_stays_with_a_queue_that_needs_its_consumer(worker_of, options):
    worker = worker_of(1, is_per_channel=False, **options)
    assert not worker.subscription.can_reserve()


def test_a_worker_stays_with_a_queue_that_is_declared_elsewhere(worker_of):
    worker = worker_of(1, is_per_channel=False)
    worker.consumer.task_consumer.queues[0].no_declare = True
    assert not worker.subscription.can_reserve()
