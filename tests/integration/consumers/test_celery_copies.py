"""A consumer task whose retry or dead letter RabbitMQ does not accept."""

import json
from unittest import mock

import pytest
from amqp import Channel, spec
from celery import Celery
from celery.exceptions import Reject, Retry, SoftTimeLimitExceeded
from kombu import pools

from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.brokers.celery.events.republishing import DeadLettered
from django_outbox.brokers.rabbitmq.topology import declare
from django_outbox.consumers.celery import ConsumerTask
from django_outbox.exceptions import RejectMessage
from tests.support.messages import received
from tests.support.plants import Plant

pytestmark = pytest.mark.usefixtures("database")


@pytest.fixture
def plant(request, rabbitmq, outbox_settings, monkeypatch):
    monkeypatch.setattr(
        "django_outbox.brokers.celery.events.task_message.count_repeats", lambda: None
    )
    monkeypatch.setattr("django_outbox.brokers.celery.events.republishing._REQUEUE_DELAY", 0)
    made = Plant(rabbitmq, TYPE=getattr(request, "param", "classic"))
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
    ("queue", "error", "success"),
    [("dead", RejectMessage("no"), DeadLettered), ("retry.1s", ValueError(), Retry)],
)
def test_a_message_is_requeued_while_its_retry_or_dead_letter_queue_is_missing(
    plant, deliver, queue, error, success
):
    plant.broker.channel.queue_delete(f"{plant.queue}.{queue}")
    endings = [deliver(error) for _ in range(3)]
    assert [(type(each), getattr(each, "requeue", None)) for each in endings] == [
        (Reject, True)
    ] * 3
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
        assert deliver(RejectMessage("no")).requeue
        assert type(deliver(RejectMessage("no"))) is DeadLettered
    assert channels[0] is not channels[1]


def test_a_message_is_requeued_if_the_dead_letter_exchange_is_missing(plant, deliver):
    plant.broker.channel.exchange_delete(plant.topology.dead_letter_exchange)
    assert deliver(RejectMessage("no")).requeue


@pytest.mark.parametrize("plant", ["quorum"], indirect=True)
def test_on_a_quorum_queue_the_message_is_rejected_if_the_dead_letter_queue_is_missing(
    plant, deliver
):
    plant.broker.channel.queue_delete(plant.dead_letter_queue)
    assert [type(deliver(RejectMessage("no"))) for _ in range(2)] == [RejectMessage] * 2


@pytest.mark.parametrize("header", [object(), "x" * 140_000], ids=["unencodable", "too large"])
def test_a_message_whose_headers_cannot_be_republished_is_rejected_and_not_requeued(
    deliver, header
):
    assert type(deliver(RejectMessage("no"), odd=header)) is RejectMessage
