"""Events that have waited for a consumer reach it in order, in linear time, and without stopping the reader."""

import random
from importlib import import_module

import pytest
from django.apps import apps
from django.db import connection

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries import receiving
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.receiving import Arrival, DurableInbox
from django_outbox.models import Delivery, DestinationKind, OutboxMessage
from tests.support.costs import analyze, cost_of
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS
from tests.support.receiving import QUEUE, foreign, receive

pytestmark = [pytest.mark.slow, on_every_database]


@pytest.fixture(autouse=True)
def transport(database, outbox_settings):
    outbox_settings(**SETTINGS)
    with isolated_registry():
        yield


@pytest.fixture
def small_steps(monkeypatch):
    monkeypatch.setattr(receiving, "RELEASE_ROWS", 2)


def deploy(name, *topics):
    consumer(*topics, name=name)(lambda message: None)
    store_consumers()


def hand_over(inbox=None):
    inbox = inbox or DurableInbox("default")
    while inbox.release_waiting():
        pass


def given_to(name):
    rows = Delivery.objects.filter(destination__name=name).order_by("id")
    return list(rows.values_list("message_id", flat=True))


def waiting():
    return Delivery.objects.filter(destination__kind=DestinationKind.UNHANDLED)


def events_of(topics, aggregate=7):
    return [foreign(topic=topic, aggregate=aggregate) for topic in topics]


def ids(events):
    return [each.id for each in events]


def store(inbox, events, task=""):
    return inbox.store([Arrival(each, QUEUE, task) for each in events])


def test_other_consumers_get_new_events_during_a_handover(small_steps):
    deploy("old", "b")
    receive(*events_of("a" * 9))
    deploy("new", "a")
    events = events_of("ab") + events_of("a", aggregate=None)
    assert store(DurableInbox("default"), events)
    assert given_to("old") == [events[1].id]
    assert events[2].id in given_to("new")
    assert waiting().filter(message_id=events[0].id).exists()


@pytest.mark.parametrize("seed", range(3))
def test_every_consumer_keeps_the_order_while_a_reader_and_a_tick_take_turns(small_steps, seed):
    chance = random.Random(seed)
    topics = {"new": "abc", "linked": "cd", "last": "de"}
    deploy("linked", *topics["linked"])
    deploy("last", *topics["last"])
    events = events_of(chance.choices("abz", k=30))
    receive(*events)
    deploy("new", *topics["new"])
    reader, tick = DurableInbox("default"), DurableInbox("default")
    for _ in range(12):
        arrived = events_of(chance.choices("abcdez", k=2))
        assert store(reader, arrived)
        events += arrived
        for _ in range(chance.randrange(3)):
            tick.release_waiting()
    hand_over(tick)
    for name, own in topics.items():
        assert given_to(name) == [each.id for each in events if each.topic in own]
    assert set(waiting().values_list("topic", flat=True)) == {"z"}


def test_a_celery_message_is_not_stored_ahead_of_its_tasks_waiting_events(small_steps):
    events = events_of("aaaaab")
    receive(*events[:5])
    deploy("new", "a")
    inbox = DurableInbox("default")
    assert not store(inbox, events[5:], "new")
    assert OutboxMessage.objects.count() == 5
    assert store(inbox, events_of("b"), "other")
    receive(events[5], consumer="new", inbox=inbox)
    assert given_to("new") == ids(events)


def test_a_migration_gives_lanes_to_the_events_of_an_earlier_release(small_steps, monkeypatch):
    long = "a" * 120
    events = events_of([long, "b", long + "z", long, "b", "b", "b"])
    deploy("other", "c")
    receive(*events[:6], *events_of("c"))
    waiting().filter(message_id=events[5].id).update(status="discarded")
    lanes = dict(Delivery.objects.values_list("id", "queue"))
    waiting().exclude(message_id=events[4].id).update(queue="")

    migration = import_module("django_outbox.migrations.0040_unhandled_lanes")
    monkeypatch.setattr(migration, "BATCH", 1)
    migration.give_lanes(apps, connection.schema_editor())

    assert dict(Delivery.objects.values_list("id", "queue")) == lanes
    deploy("new", long, "b")
    receive(events[6])
    hand_over()
    assert given_to("new") == ids(events[:2] + events[3:5] + events[6:])


def test_an_event_that_is_discarded_during_the_handover_stays_so(small_steps):
    receive(*(events := events_of("aaaa")))
    deploy("new", "a")
    inbox = DurableInbox("default")
    inbox.release_waiting()
    waiting().filter(message_id=events[2].id).update(status="discarded")
    hand_over(inbox)
    assert given_to("new") == ids(events[:2] + events[3:])


def let_wait(topics, number):
    inbox = DurableInbox("default")
    for _ in range(number // 200):
        receive(*events_of(topics * (200 // len(topics)), aggregate=None), inbox=inbox)


@pytest.mark.parametrize("has_statistics", [False, True])
def test_the_cost_of_a_handover_is_linear_and_that_of_an_idle_tick_is_flat(has_statistics):
    analyze()
    costs = []
    for topics, number in [("abyz", 400), ("cdyz", 4000)]:
        let_wait(topics, number)
        if has_statistics:
            analyze()
        idle = cost_of(hand_over)
        deploy(topics, *topics[:2])
        costs.append((idle, cost_of(hand_over) / number))
        assert len(given_to(topics)) == number // 2
    (idle_before, each_before), (idle, each) = costs
    assert idle < 2 * idle_before
    assert each < 1.5 * each_before
