"""When a reader may subscribe to a quorum queue that has a consumer.

RabbitMQ counts the consumer of a lost node like any other. Here it is a real one without credit.
The seeded runner crashes real nodes.
"""

from contextlib import closing
from datetime import timedelta
from time import monotonic
from types import SimpleNamespace
from uuid import uuid4

import pika
import pytest

from django_outbox.brokers.rabbitmq.options import read_connection_options
from django_outbox.brokers.rabbitmq.paced_subscription import CHUNK_BYTES, PacedSubscription
from django_outbox.brokers.rabbitmq.sole_subscription import (
    JOINED,
    WAS_NOT_LOST,
    QueueCount,
    SoleSubscription,
)
from django_outbox.celery_workers.events import reader_lease
from django_outbox.celery_workers.events.reader_lease import ReaderLease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.connection_cache import close_kept_connections
from django_outbox.models import ConsumerProcess, QueueLease
from tests.support.databases import on_postgresql
from tests.support.threads import wait_until

pytestmark = [pytest.mark.slow, on_postgresql]

LONG_AGO = 600


@pytest.fixture
def queue(database, rabbitmq):
    name = f"lease-{uuid4().hex[:8]}"
    rabbitmq.channel.queue_declare(name, durable=True, arguments={"x-queue-type": "quorum"})
    yield name
    rabbitmq.disconnect()
    rabbitmq.channel.queue_delete(name)


@pytest.fixture
def options(rabbitmq):
    return read_connection_options({"URL": f"{rabbitmq.url}?heartbeat=600"}, "test")[0]


@pytest.fixture
def subscription(options, queue):
    with closing(SoleSubscription(options, queue, prefetch=5, on_change=lambda: None)) as made:
        wait_until(lambda: made.count, "it has connected")
        # From version 4.3, a reader must have watched the queue for a minute.
        made.pika.server_properties["version"] = "4.2.5"
        yield made


@pytest.fixture
def lease(database, queue, monkeypatch):
    monkeypatch.setattr(reader_lease, "RENEWAL", 0.0)
    made = ReaderLease(queue, lambda: None)
    made.may_be_quorum = True
    yield made
    close_kept_connections()


def leave_row(queue, age, own=0, returned=0):
    renewed_at = DatabaseNow() - timedelta(seconds=age)
    QueueLease.objects.create(
        queue=queue, own_consumers=own, lost_consumers=returned, renewed_at=renewed_at
    )


def is_granted(lease, subscription, queue, count, looks=3):
    row = QueueLease.objects.filter(queue=queue).values_list("renewed_at")
    before = row.all().first()
    for _ in range(looks):
        lease.ask(subscription, count)
    return row.all().first() != before


@pytest.mark.parametrize(
    ("consumers", "age", "own", "returned", "expected"),
    [
        pytest.param(1, LONG_AGO, 1, 0, True, id="a lost reader"),
        pytest.param(1, 60, 1, 0, False, id="its messages may still be kept"),
        pytest.param(1, 20, 2, 1, True, id="the successor of a lost reader has stopped"),
        pytest.param(1, 5, 2, 1, False, id="the lost node has returned"),
        pytest.param(1, LONG_AGO, 0, 0, False, id="another program"),
        pytest.param(2, LONG_AGO, 1, 0, False, id="another program beside a lost reader"),
    ],
)
def test_a_reader_takes_over_only_from_lost_readers(
    lease, subscription, queue, consumers, age, own, returned, expected
):
    leave_row(queue, age, own, returned)
    assert is_granted(lease, subscription, queue, QueueCount(3, consumers)) is expected


def test_a_reader_waits_again_for_a_queue_that_keeps_messages_and_has_a_new_leader(
    lease, subscription, queue
):
    subscription.pika.server_properties["version"] = "4.3.0"
    leave_row(queue, LONG_AGO, own=1, returned=1)
    assert not is_granted(lease, subscription, queue, QueueCount(3, 1))


def test_the_first_two_readers_of_a_queue_do_not_both_begin(lease, subscription, queue):
    assert is_granted(lease, subscription, queue, QueueCount(0, 0), looks=1)
    assert not is_granted(lease, subscription, queue, QueueCount(0, 0), looks=1)


def test_a_reader_leaves_a_node_that_cannot_reach_the_leader(subscription):
    subscription.begin(monotonic() + 60, lost_consumers=0)
    wait_until(lambda: subscription.is_alone, "it reads")
    nothing = SimpleNamespace(message_count=0, consumer_count=0)

    def answer_without_leader():
        subscription._certain_at -= 60
        subscription._on_counted(nothing, was_consuming=True)

    subscription.call(answer_without_leader)
    wait_until(lambda: subscription.is_closed, "it has left")
    assert "no leader" in subscription.close_reason.text


def test_a_senders_delivery_count_is_not_a_return(subscription, queue, rabbitmq):
    properties = pika.BasicProperties(headers={"x-delivery-count": 20})
    rabbitmq.channel.basic_publish("", queue, b"", properties)
    subscription.begin(monotonic() + 60, lost_consumers=0)
    assert subscription.chunk(1, 30)
    assert subscription.most_returns() == 0


def test_one_look_after_an_outage_is_not_enough(lease, subscription, queue):
    leave_row(queue, LONG_AGO, own=1)
    assert not is_granted(lease, subscription, queue, QueueCount(3, 1), looks=1)
    assert lease.is_taking_over


@pytest.mark.parametrize("report", [{"transport": "celery"}, {"reader": "reading"}])
def test_a_worker_that_does_not_renew_the_row_is_not_taken_for_lost(
    lease, subscription, queue, report
):
    leave_row(queue, LONG_AGO, own=1)
    ConsumerProcess.objects.create(name="old", reports=[{"queue": queue, **report}])
    assert not is_granted(lease, subscription, queue, QueueCount(3, 1))


@pytest.mark.parametrize(("messages", "expected"), [(0, False), (1, True)])
def test_a_count_of_nothing_does_not_end_a_renewed_lease(
    lease, subscription, queue, messages, expected
):
    leave_row(queue, 4, own=1)
    assert is_granted(lease, subscription, queue, QueueCount(messages, 0), looks=1) is expected


def test_the_row_follows_a_reader_beside_a_lost_one(lease, subscription, queue, rabbitmq):
    lost = rabbitmq.channel.basic_consume(queue, lambda *_: None)
    leave_row(queue, LONG_AGO, own=1)
    wait_until(lambda: subscription.count == (0, 1), "it counts the other consumer")
    assert is_granted(lease, subscription, queue, subscription.count)
    wait_until(lambda: subscription.is_alone, "it reads")
    for number in range(3):
        rabbitmq.channel.basic_publish("", queue, str(number))
    assert [each.body for each in subscription.chunk(3, 30)] == [b"0", b"1", b"2"]

    numbers = QueueLease.objects.filter(queue=queue).values_list("own_consumers", "lost_consumers")
    lease.keep(subscription)
    wait_until(lambda: numbers.all().get() == (2, 1), "the row has both")
    rabbitmq.channel.basic_cancel(lost)
    wait_until(lambda: numbers.all().get() == (1, 0), "the row has only the reader")
    rabbitmq.channel.basic_consume(queue, lambda *_: None)
    wait_until(lambda: subscription.close_reason is JOINED, "it gives way")
    lease.release(subscription)
    wait_until(lambda: numbers.all().get() == (0, 0), "the row has no consumer")


def test_a_subscription_leaves_if_the_lost_consumer_gives_way(options, subscription, queue):
    with closing(SoleSubscription(options, queue, prefetch=5, on_change=lambda: None)) as other:
        other.begin(monotonic() + 60, lost_consumers=0)
        wait_until(lambda: other.is_alone, "the other one reads")
        subscription.begin(monotonic() + 60, lost_consumers=1)
        wait_until(lambda: subscription.is_closed, "it has left")
    assert subscription.close_reason is WAS_NOT_LOST
    assert not subscription.is_alone


def test_a_subscription_does_not_begin_if_the_count_has_changed(subscription, queue, rabbitmq):
    subscription.begin(monotonic() + 60, lost_consumers=1)
    rabbitmq.channel.basic_publish("", queue, b"")
    wait_until(lambda: subscription.count == (1, 0), "it has counted again")
    assert not subscription.is_consuming


def test_rabbitmq_drops_a_frozen_reader_soon_whatever_the_url_says(subscription):
    assert subscription.pika.params.heartbeat == 20


def test_large_messages_wait_in_the_broker_until_they_are_taken(options, queue, rabbitmq):
    bodies = [bytes([number]) * CHUNK_BYTES for number in range(12)]
    rabbitmq.channel.confirm_delivery()
    for body in bodies:
        rabbitmq.channel.basic_publish("", queue, body)
    with closing(PacedSubscription(options, [queue], prefetch=200)) as paced:
        wait_until(lambda: paced.unacked >= 4, "it has paused once")
        assert paced.unacked < 8
        chunks = [[each.body for each in paced.chunk(200, 30)] for _ in bodies]
        assert chunks == [[body] for body in bodies]
    assert not paced.unsettled
