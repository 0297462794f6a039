"""An event that cannot be sent yet keeps later events of other topics behind it, if they have the same reader."""

import random
import sys
from collections import defaultdict
from datetime import timedelta

import pytest
from celery import Celery

from django_outbox import enqueue
from django_outbox.causes import Cause
from django_outbox.consumers.registry import Consumer
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import read_clock
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_consumers
from django_outbox.models import Delivery, OutboxMessage, UnsentEvent
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.messages.selection import every_message
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.requeue import requeue
from django_outbox.publishers.base import InProcessPublisher, Outcome, Receipt
from django_outbox.publishers.registry import publisher_for
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database, on_every_database_and_mongodb

pytestmark = pytest.mark.slow

HOUR = timedelta(hours=1)
OLD = {"q1": ["invoice.*"], "q2": ["refund.*"]}
NEW = {"q1": ["invoice.*", "pay.*", "refund.*"], "q2": ["refund.*"]}


class Queue(InProcessPublisher):
    """Notes the numbers of its events. It returns them while it does not exist."""

    cause = Cause.RETURNED

    def __init__(self):
        super().__init__("queue", {})
        self.exists = True
        self.numbers = []

    def publish(self, messages):
        if not self.exists:
            returned = (Outcome.REJECTED, "returned", self.cause, True)
            return [Receipt(each.id, *returned) for each in messages]
        self.numbers += [each.payload["n"] for each in messages]
        return [Receipt(each.id, Outcome.CONFIRMED) for each in messages]


@pytest.fixture
def queues():
    return defaultdict(Queue)


@pytest.fixture
def release(database, outbox_settings, monkeypatch, queues):
    """Return a function that changes ``SEND_TO``, and returns a relay with those settings."""
    app = Celery("billing", broker="memory://", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "billing", app, raising=False)

    def find(alias):
        return publisher_for(alias) if alias == "default" else queues[alias]

    def release(send_to, **others):
        outbox_settings(
            CELERY={"APP": f"{__name__}:billing", "SEND_TO": send_to},
            PUBLISHERS={"default": {"BACKEND": DATABASE_PUBLISHER}},
            BACKOFF_BASE=HOUR,
            BACKOFF_CAP=HOUR,
            BREAKER_CAP=HOUR,
            **others,
        )
        return Relay(publisher_for=find)

    return release


def put(number, topic, aggregate="x"):
    with database_for(outbox_alias()).atomic():
        enqueue(topic, {"n": number}, aggregate=("invoice", aggregate))


def ago(age):
    return read_clock(outbox_alias()) - age


def end_backoff(**filters):
    OutboxMessage.objects.retrying().filter(**filters).update(available_at=ago(timedelta(0)))


def summaries():
    return " ".join(each.summary for each in diagnose(collect_status(with_brokers=False)))


@on_every_database_and_mongodb
@pytest.mark.parametrize("is_early", [False, True])
def test_a_queue_that_is_created_late_gets_all_its_topics_in_order(release, queues, is_early):
    relay = release(OLD)
    queues["q1"].exists = False
    put(1, "invoice.paid")
    relay.drain()
    queues["q1"].exists = not is_early
    put(2, "invoice.cancelled")
    put(3, "invoice.paid")
    put(4, "invoice.cancelled")
    put(5, "refund.made")
    relay.drain()
    queues["q1"].exists = True
    end_backoff(topic="invoice.cancelled")
    put(9, "invoice.cancelled", "other")
    relay.drain()
    assert (queues["q1"].numbers, queues["q2"].numbers) == ([9], [5])
    assert "No queue is bound to 'invoice.paid'" in summaries()

    end_backoff(topic="invoice.paid")
    relay.drain()
    assert queues["q1"].numbers == [9, 1, 2, 3, 4]


@on_every_database_and_mongodb
def test_a_queue_gets_nothing_of_an_aggregate_before_its_dead_event(release, queues):
    relay = release(OLD)
    put(1, "invoice.paid")
    OutboxMessage.objects.update(
        status="dead", attempts=2, last_cause=Cause.RETURNED, unroutable_since=ago(48 * HOUR)
    )
    put(2, "invoice.cancelled")
    put(3, "refund.made")
    relay.drain()
    OutboxMessage.objects.pending().update(unroutable_since=ago(48 * HOUR))
    end_backoff()
    relay.drain()
    assert (queues["q1"].numbers, queues["q2"].numbers) == ([], [3])
    requeue(every_message().dead())
    relay.drain()
    assert queues["q1"].numbers == [1, 2]


@on_every_database_and_mongodb
def test_a_missing_exchange_keeps_the_order_of_its_topics(database, outbox_settings):
    class Broker(Queue):
        cause = Cause.NO_DESTINATION

        def destination_of(self, topic):
            return topic.partition(".")[0]

    outbox_settings(BACKOFF_BASE=HOUR, BACKOFF_CAP=HOUR, BREAKER_CAP=HOUR)
    broker = Broker()
    relay = Relay(publisher_for=lambda alias: broker)
    broker.exists = False
    put(1, "invoice.paid")
    relay.drain()
    broker.exists = True
    put(2, "invoice.cancelled")
    put(3, "invoice.paid")
    put(4, "invoice.closed")
    relay.drain()
    assert broker.numbers == []
    end_backoff()
    relay.drain()
    assert broker.numbers == [1, 2, 3, 4]


@on_every_database
def test_a_consumer_that_is_stored_late_gets_all_its_topics_in_order(release):
    relay = release({})
    for number, topic in enumerate(["invoice.viewed", "invoice.paid", "invoice.cancelled"]):
        put(number, topic)
    relay.drain()
    patterns = ("invoice.paid", "invoice.cancelled", "invoice.closed")
    store_consumers([Consumer(name="ledger", patterns=patterns, handler=print)])
    put(3, "invoice.closed")
    end_backoff(topic="invoice.cancelled")
    relay.drain()
    assert not Delivery.objects.exists()
    end_backoff(topic="invoice.paid")
    relay.drain()
    assert tuple(Delivery.objects.order_by("id").values_list("topic", flat=True)) == patterns


@on_every_database
@pytest.mark.parametrize("topic", ["pay.made", "refund.made"])
@pytest.mark.parametrize("is_one_batch", [False, True])
def test_an_old_relay_does_not_overtake_a_topic_that_is_added_to_a_queue(
    release, queues, topic, is_one_batch
):
    release(NEW)
    put(1, topic)
    if not is_one_batch:
        release(OLD).drain()
        release(NEW)
    put(2, "invoice.paid")
    put(9, "invoice.paid", "other")
    release(OLD).drain()
    end_backoff()
    release(OLD).drain()
    assert queues["q1"].numbers == [9]

    end_backoff(topic=topic)
    release(NEW).drain()
    assert queues["q1"].numbers == [9, 1, 2]


@on_every_database_and_mongodb
@pytest.mark.parametrize("topic", ["pay.made", "refund.made"])
def test_a_topic_that_is_removed_from_a_queue_delays_the_others_for_minutes(release, queues, topic):
    routes = [("refund.*", {"publisher": "q2"})]
    release({"q1": ["invoice.*", "pay.*", "refund.*"], "q2": ["other.*"]})
    put(1, topic)
    put(2, "invoice.paid")
    relay = release(OLD, ROUTES=routes)
    relay.drain()
    assert queues["q1"].numbers == []
    held = OutboxMessage.objects.get(topic="invoice.paid")
    assert f"{topic!r}, must go first, and waits for a relay" in held.last_error
    expected = "No route matches" if topic == "pay.made" else "wait for earlier ones"
    assert expected in summaries()

    UnsentEvent.objects.update(created_at=ago(HOUR / 4))
    OutboxMessage.objects.pending().update(unroutable_since=ago(HOUR / 4))
    end_backoff()
    relay.drain()
    assert queues["q1"].numbers == [2]


@on_every_database
@pytest.mark.parametrize("seed", [1, 2])
def test_any_course_of_a_deployment_with_a_missing_queue_keeps_the_order(release, queues, seed):
    chance = random.Random(seed)
    queues["q1"].exists = False
    topics = ["invoice.paid", "invoice.cancelled", "pay.made", "refund.made"]
    for number in range(24):
        release(NEW)
        put(number, chance.choice(topics))
        queues["q1"].exists |= chance.random() < 0.1
        end_backoff(topic=chance.choice(topics))
        if chance.random() < 0.6:
            settings = NEW if number > 8 and chance.random() < 0.4 else OLD
            release(settings, BATCH_SIZE=chance.choice([1, 3, 50])).drain()
    queues["q1"].exists = True
    for _ in range(3):
        end_backoff()
        Delivery.objects.filter(status="pending").update(available_at=ago(HOUR))
        release(NEW).drain()
    assert queues["q1"].numbers == [*range(24)]
