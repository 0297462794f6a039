"""A consumer task whose retry or dead letter RabbitMQ does not accept."""

import json
from unittest import mock

import pytest
from amqp import Channel, spec
from celery import Celery
from celery.exceptions import Reject, Retry, SoftTimeLimitExceeded
from kombu import pools

from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.brokers.celery.events.republishing import DeadLettered, NotRepublished
from django_outbox.brokers.rabbitmq.topology import declare
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.exceptions import RejectMessage
from tests.support.messages import received
from tests.support.plants import Plant

pytestmark = pytest.mark.usefixtures("database")


@pytest.fixture
def plant(rabbitmq, outbox_settings, monkeypatch):
    monkeypatch.setattr(
        "django_outbox.brokers.celery.events.task_message.count_repeats", lambda: None
    )
    monkeypatch.setattr("django_outbox.brokers.celery.events.republishing._REQUEUE_DELAY", 0)
    made = Plant(rabbitmq, TYPE="classic")
    outbox_settings(**made.outbox)
    yield made
    made.remove()


@pytest.fixture
def deliver(plant):
    """Call a task whose handler raises the error, as a worker would, and return how it ends."""

    def deliver(error, **headers):
        errors.append(error)
        message = received()
        arguments = json.loads(to_celery(message, book.name).body)[0]
        delivery = {"exchange": "", "routing_key": plant.queue}
        book.push_request(
            id=str(message.id),
            args=arguments,
            kwargs={},
            headers=headers,
            called_directly=False,
            delivery_info=delivery,
        )
        with pytest.raises((Reject, Retry, RejectMessage)) as ended:
            book(*arguments)
        book.pop_request()
        return ended.value

    errors = []
    with Celery(broker=plant.broker.url, set_as_current=False, fixups=[]) as app:

        @app.task(base=ConsumerTask, name="ledger.book", shared=False, ignore_result=True)
        def book(message):
            raise errors.pop()

        yield deliver
    pools.reset()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("queue", "error", "failure", "success"),
    [
        ("dead", RejectMessage("no"), RejectMessage, DeadLettered),
        ("retry.1s", ValueError(), NotRepublished, Retry),
    ],
)
def test_a_message_is_left_to_the_main_process_while_the_queue_for_its_copy_is_missing(
    plant, deliver, queue, error, failure, success
):
    plant.broker.channel.queue_delete(f"{plant.queue}.{queue}")
    assert [type(deliver(error)) for _ in range(3)] == [failure] * 3
    list(declare(plant.topology, plant.connection))
    assert type(deliver(error)) is success


def test_a_late_confirm_does_not_count_for_the_next_dead_letter(plant, deliver):
    def wait(channel, methods, *args, original=Channel.wait, **kwargs):
        if methods == [spec.Basic.Ack, spec.Basic.Nack]:
            channels.append(channel)
            if len(channels) == 1:
                raise SoftTimeLimitExceeded
        return original(channel, methods, *args, **kwargs)

    channels = []
    with mock.patch.object(Channel, "wait", wait):
        assert type(deliver(RejectMessage("no"))) is RejectMessage
        assert type(deliver(RejectMessage("no"))) is DeadLettered
    assert channels[0] is not channels[1]


def test_a_message_is_left_to_the_main_process_if_the_dead_letter_exchange_is_missing(
    plant, deliver
):
    plant.broker.channel.exchange_delete(plant.topology.dead_letter_exchange)
    assert type(deliver(RejectMessage("no"))) is RejectMessage


@pytest.mark.parametrize("header", [object(), "x" * 140_000], ids=["unencodable", "too large"])
def test_a_message_whose_headers_cannot_be_republished_is_rejected_and_not_requeued(
    deliver, header
):
    assert type(deliver(RejectMessage("no"), odd=header)) is RejectMessage
