"""Pausing consumers and queues, and the deliveries of a paused topic."""

from contextlib import closing, contextmanager
from datetime import timedelta
from functools import partial

import pytest
from django.db import transaction
from django.db.models import F

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_consumers
from django_outbox.exceptions import PauseRefused
from django_outbox.models import ConsumerProcess, Delivery, OutboxMessage, Pause
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.pauses import pause, resume
from django_outbox.operations.pauses.status import pause_warnings
from django_outbox.publishers import locmem
from django_outbox.publishers.registry import receiver_for
from django_outbox.relay import on_commit
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag
from django_outbox.signals import message_enqueued
from django_outbox.transports import InMemorySource, Worker
from tests.support import threads
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, book, booked, consume, running, send, states
from tests.support.plants import Plant
from tests.support.publishing import make_messages
from tests.support.tenants import HOOK, SharedTables, tenant
from tests.support.threads import wait_until

pytestmark = pytest.mark.slow


WHO = {"by": "ada", "reason": "wrong prices"}
LOCMEM = {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}
LOCAL = {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}


@pytest.fixture(autouse=True)
def project(database, outbox_settings, monkeypatch):
    outbox_settings(**SETTINGS)
    monkeypatch.setattr("django_outbox.models.paused.INTERVAL", 0.02)
    with isolated_registry():
        yield


def declare(name, *patterns):
    def handler(message):
        book(message, name)

    consumer(*patterns or ["order.#"], name=name)(handler)


def refusal(**target):
    with pytest.raises(PauseRefused) as raised:
        pause(**target, **WHO)
    assert not Pause.objects.exists()
    return raised.value.code


def codes():
    return {each.code for each in diagnose(collect_status())} - {"no_relay"}


@contextmanager
def working(worker):
    with closing(StopFlag()) as stop:
        thread = threads.Worker(worker.run, stop)
        try:
            yield
        finally:
            stop.set()
            thread.result()


@on_every_database
def test_a_paused_consumer_waits_and_is_not_late_while_the_others_go_on():
    declare("ledger")
    declare("mailer")
    pause(consumer="ledger", **WHO)
    send(1, 2, aggregate="a")
    consume()
    assert (booked(), booked("mailer")) == ([], [1, 2])
    assert states() == [("pending", 0), ("blocked", 0)]
    Delivery.objects.update(available_at=F("available_at") - timedelta(hours=1))
    stats = collect_status()
    assert {row.name: row.paused for row in stats.flow} == {
        "ledger": "ada: wrong prices",
        "mailer": "",
    }
    assert [each.code for each in diagnose(stats) if each.subject == "ledger"] == ["paused"]
    resume(consumer="ledger", by="ada")
    consume()
    assert (booked(), states()) == ([1, 2], [("done", 1)] * 2)


def test_a_running_worker_notices_a_pause_and_its_end(caplog):
    declare("ledger")
    declare("mailer")
    store_consumers()
    # A running relay would log the pause too, but only if it happened to claim.
    with caplog.at_level("INFO", "django_outbox.pauses"), running():
        send(1)
        Relay().drain()
        wait_until(lambda: booked() == [1], "the first message is handled")
        pause(consumer="ledger", **WHO)
        wait_until(lambda: "Paused now: consumer ledger" in caplog.text, "the worker has read it")
        send(2)
        Relay().drain()
        wait_until(lambda: booked("mailer") == [1, 2], "the other consumer has its message")
        assert booked() == [1]
        resume(consumer="ledger", by="ada")
        wait_until(lambda: booked() == [1, 2], "the consumer has caught up")


@on_every_database
def test_existing_deliveries_of_a_paused_topic_wait_and_keep_their_order():
    declare("ledger")
    store_consumers()
    send(1, topic="order.paid", aggregate="a")
    send(2, 3, aggregate="a")
    send(4, topic="order.paid", aggregate="a")
    send(5, 6)
    send(7, topic="order.paid")
    Relay().drain()
    pause(topic="order.placed", **WHO)
    consume()
    assert sorted(booked()) == [1, 7]
    assert {attempts for status, attempts in states() if status != "done"} == {0}
    assert collect_status().flow[0].backlog.number == 5
    resume(topic="order.placed", by="ada")
    consume()
    assert [n for n in booked() if n < 5] == [1, 2, 3, 4]
    assert states() == [("done", 1)] * 7
    assert not Pause.objects.exists()


@on_every_database
def test_forwarded_deliveries_of_a_paused_topic_wait(outbox_settings, monkeypatch):
    outbox_settings(
        PUBLISHERS={"broker": LOCMEM, "database": {"BACKEND": DATABASE_PUBLISHER}},
        ROUTES=[("#", {"publisher": ["broker", "database"]})],
    )
    send(1, aggregate="a")
    send(2, topic="order.paid", aggregate="a")
    send(3, topic="order.paid")
    with monkeypatch.context() as outage:
        outage.setattr(Relay, "_forward", lambda self: False)
        Relay().drain()
    pause(topic="order.placed", **WHO)
    Relay().drain()
    assert [each.payload["n"] for each in locmem.outbox] == [3]
    resume(topic="order.placed", by="ada")
    Relay().drain()
    assert [each.payload["n"] for each in locmem.outbox] == [3, 1, 2]
    assert states("broker") == [("done", 1)] * 3


def test_publishing_on_commit_obeys(outbox_settings, settings):
    outbox_settings(PUBLISHERS={"default": LOCMEM}, PUBLISH_ON_COMMIT=True)
    settings.DEBUG = True
    on_commit.publish_on_commit()
    try:
        pause(topic="order.placed", **WHO)
        send(1)
        send(2, topic="order.paid")
    finally:
        message_enqueued.disconnect(dispatch_uid=on_commit.__name__)
    assert [each.payload["n"] for each in locmem.outbox] == [2]


def test_a_consumer_inside_the_relay_is_paused_through_its_topics(outbox_settings):
    outbox_settings(PUBLISHERS={"default": LOCAL})
    declare("ledger", "order.placed")
    declare("mailer", "order.paid")
    declare("archive", "*.paid")
    assert refusal(consumer="mailer") == "shared_topic"
    pause(consumer="ledger", **WHO)
    send(1)
    send(2, topic="order.paid")
    Relay().drain()
    assert (booked(), booked("mailer"), OutboxMessage.objects.paused().count()) == ([], [2], 1)
    resume(consumer="ledger", by="ada")
    Relay().drain()
    assert booked() == [1]


def test_a_worker_on_any_source_stops_between_two_fetched_messages():
    handled = []

    @consumer("#", name="ledger")
    def handler(message):
        handled.append(message.id)
        if len(handled) == 1:
            pause(consumer="ledger", **WHO)
            worker._pauses.forget()

    messages, source = make_messages(3), InMemorySource()
    source.fetch_size = 3
    for each in messages:
        source.send(each)
    worker = Worker(source)
    assert worker.run(until_empty=True) == 1
    resume(consumer="ledger", by="ada")
    worker.run(until_empty=True)
    assert handled == [each.id for each in messages]


@pytest.fixture
def plant(rabbitmq, outbox_settings):
    plant = Plant(rabbitmq)
    outbox_settings(**plant.outbox)
    yield plant
    plant.remove()


def attached(plant, queue=None):
    found = plant.broker.channel.queue_declare(queue or plant.queue, passive=True)
    return found.method.consumer_count


def test_a_worker_leaves_a_paused_rabbitmq_queue_and_keeps_its_other_one(plant, outbox_settings):
    other, handled = Plant(plant.broker), []
    consumer("#", name="ledger")(lambda message: handled.append((message.id, message.attempt)))
    queues = {**plant.settings["QUEUES"], **other.settings["QUEUES"]}
    outbox_settings(TOPOLOGY={**plant.settings, "QUEUES": queues})
    *waiting, passing = make_messages(4)
    with working(receiver_for(list(queues))):
        wait_until(partial(attached, plant), "the worker has subscribed")
        pause(queue=plant.queue, **WHO)
        wait_until(lambda: not attached(plant), "the worker has left the queue")
        # The worker has bound both queues to the exchange in its settings.
        plant.broker.channel.queue_unbind(other.queue, plant.exchange, "#")
        for each in waiting:
            plant.publish(each)
        other.publish(passing)
        wait_until(lambda: handled and plant.broker.count(plant.queue) == 3, "all have arrived")
        assert codes() == {"paused"}
        resume(queue=plant.queue, by="ada")
        wait_until(lambda: len(handled) == 4, "the queue is handled")
    other.remove()
    assert handled == [(each.id, 1) for each in (passing, *waiting)]


def test_one_consumer_of_a_shared_queue_is_refused(plant):
    declare("ledger")
    assert pause(consumer="ledger", **WHO).topics == ""
    assert [row.paused for row in collect_status().flow] == ["ada: wrong prices"]
    resume(consumer="ledger", by="ada")
    declare("mailer")
    assert refusal(consumer="ledger") == "shared_queue"
    assert refusal(queue="misspelt") == refusal(consumer="misspelt") == "unknown"


def test_a_subscriber_without_a_heartbeat_is_reported(plant):
    declare("ledger")
    assert pause_warnings(pause(queue=plant.queue, **WHO)) == []
    tag = plant.broker.channel.basic_consume(plant.queue, lambda *arguments: None)
    wait_until(partial(attached, plant), "the subscription counts")
    assert len(pause_warnings(pause(queue=plant.queue, **WHO))) == 1
    assert "pause_ignored" in codes()
    plant.broker.channel.basic_cancel(tag)


def test_what_celery_workers_consume_is_refused(plant):
    report = {"transport": "celery", "queue": plant.queue, "consumer": "book"}
    ConsumerProcess.objects.create(name="host:1", reports=[report])
    assert refusal(consumer="book") == refusal(queue=plant.queue) == "celery"


def test_a_tenant_with_its_own_outbox_cannot_pause_everybodys_queue(plant, settings, monkeypatch):
    settings.OUTBOX_TENANTS = HOOK
    monkeypatch.setattr(SharedTables, "is_shared", lambda self, model: False)
    with tenant("acme"):
        assert refusal(queue=plant.queue) == "tenant"


def test_in_a_shared_outbox_a_pause_covers_all_tenants_but_aggregates_stay_apart(
    outbox_settings, settings
):
    outbox_settings(PUBLISHERS={"default": LOCMEM})
    settings.OUTBOX_TENANTS = HOOK
    pause(topic="order.placed", **WHO)
    for name, topic in [("acme", "order.placed"), ("acme", "order.paid"), ("beta", "order.paid")]:
        with tenant(name), transaction.atomic():
            enqueue(topic, {"tenant": name}, aggregate=("order", 7))
    Relay().drain()
    assert [each.payload for each in locmem.outbox] == [{"tenant": "beta"}]


@pytest.mark.thorough
def test_a_kafka_worker_commits_leaves_its_group_and_goes_on_later(outbox_settings):
    pytest.importorskip("confluent_kafka", reason="the Kafka client is not installed")
    from tests.support.kafka import FaultyCluster, Group

    cluster, handled = FaultyCluster(), []
    group = Group(cluster, partitions=1)
    group.settings["CONFIG"] = {"session.timeout.ms": 2000, "heartbeat.interval.ms": 200}
    outbox_settings(**group.outbox)
    consumer("#", name="ledger")(lambda message: handled.append((message.id, message.attempt)))
    messages, worker = make_messages(3), receiver_for([group.queue])
    try:
        with working(worker):
            group.publish(messages[0])
            wait_until(lambda: handled, "the first record is handled")
            pause(consumer="ledger", **WHO)
            wait_until(lambda: not worker.source.is_connected(), "the worker has left the group")
            group.publish(*messages[1:])
            wait_until(lambda: group.committed() == 1, "the offset is committed")
            assert len(handled) == 1
            resume(consumer="ledger", by="ada")
            wait_until(lambda: len(handled) == 3, "the rest is handled")
    finally:
        group = None  # Its producer would go on connecting.
        cluster.stop()
    assert handled == [(each.id, 1) for each in messages]
