"""Fan-out, claim, settle and order of deliveries, on every database."""

from datetime import timedelta

import pytest
from django.core.management.sql import emit_post_migrate_signal
from django.db import transaction

from django_outbox import enqueue
from django_outbox.causes import Cause
from django_outbox.consumers.registry import Consumer, isolated_registry, register_declared
from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_consumers
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, Destination, OutboxMessage, Status
from django_outbox.publishers.base import Outcome
from django_outbox.publishers.database import DatabasePublisher
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database
from tests.support.threads import elsewhere

pytestmark = on_every_database

HOUR = timedelta(hours=1)
LARGE = 10**7


def declared(name, *patterns):
    return Consumer(name=name, patterns=patterns, handler=lambda message: None)


@pytest.fixture(autouse=True)
def store(database, outbox_settings):
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": DATABASE_PUBLISHER}},
        ROUTES=[
            ("order.loose", {"ordering": "none"}),
            ("order.blocking", {}),
            ("#", {"on_dead": "pass"}),
        ],
    )
    store_consumers([declared("ledger", "order.#", "django-task.#")])
    return store_for()


def send(*numbers, topic="order.placed", aggregate=None):
    with transaction.atomic():
        for number in numbers:
            enqueue(topic, {"n": number}, aggregate=aggregate and ("order", aggregate))
    return Relay().drain()


def lanes(store, name="ledger"):
    for destination_id in store.survey("consumer", [name]).to_unblock:
        store.unblock({destination_id: 0})
    return store.survey("consumer", [name]).lanes


def claim(store, name="ledger", rows=100, size=LARGE):
    due = [each for each in lanes(store, name) if each.due_in <= 0]
    return store.claim(due[0], rows, size, Lease.new(HOUR, "test")) if due else []


def numbers(claimed):
    return [each.message.payload["n"] for each in claimed]


def expire_leases():
    Delivery.objects.exclude(lease_token=None).update(lease_expires_at=DatabaseNow() - HOUR)


def test_each_stored_consumer_of_a_topic_gets_its_own_delivery(store):
    store_consumers([declared("mail", "order.*"), declared("other", "invoice.*")])
    send(1, 2)
    first, second = claim(store)
    assert store.retry(first, HOUR, 1, "ValueError")
    assert store.finish([second]) == (True, False)
    assert claim(store) == []
    assert numbers(claim(store, "mail")) == [1, 2]
    assert claim(store, "other") == []
    assert 3500 < lanes(store)[0].due_in <= 3601


def test_publishing_a_message_again_does_not_repeat_its_finished_delivery(store):
    send(1, aggregate="a")
    [delivery] = claim(store)
    store.finish([delivery])
    [receipt] = DatabasePublisher("default", {}).publish([delivery.message])
    assert receipt.outcome is Outcome.CONFIRMED
    assert Delivery.objects.get().status == Status.DONE


def test_a_message_waits_until_a_consumer_of_its_topic_is_stored(store):
    send(1, topic="invoice.issued")
    assert OutboxMessage.objects.pending().get().unroutable_since is not None
    with isolated_registry():
        register_declared(declared("new", "invoice.*"))
        emit_post_migrate_signal(0, interactive=False, db="default")
    OutboxMessage.objects.update(available_at=DatabaseNow())
    Relay().drain()
    assert numbers(claim(store, "new")) == [1]


def test_an_older_worker_does_not_narrow_the_stored_patterns():
    store_consumers([declared("mail", "order.placed", "order.paid")])
    [stored] = store_consumers([declared("mail", "order.placed")])
    assert stored.patterns == ["order.paid", "order.placed"]


def test_a_message_with_deliveries_is_kept_even_if_the_retention_is_zero(store, outbox_settings):
    outbox_settings(RETENTION={"published": 0})
    send(1)
    assert numbers(claim(store)) == [1]


def test_a_delivery_whose_message_was_deleted_is_claimed_with_no_message(store):
    send(1)
    OutboxMessage.objects.all().delete()
    assert [each.message for each in claim(store)] == [None]


def test_a_claim_is_limited_by_rows_and_bytes(store):
    send(1, 2, 3, 4)
    assert numbers(claim(store, rows=2)) == [1, 2]
    assert numbers(claim(store, size=1)) == [3]


def test_no_delivery_is_claimed_before_its_destinations_not_before_time(store):
    send(1)
    Destination.objects.update(not_before=DatabaseNow() + HOUR)
    assert claim(store) == []


def test_tasks_have_a_lane_for_each_queue_and_priority(store):
    with transaction.atomic():
        for queue, priority in [("b", 0), ("a", 5), ("a", -5), ("a", 5)]:
            enqueue(f"django-task.{queue}.job", {"queue_name": queue, "priority": priority})
    Relay().drain()
    assert [(each.queue, each.niceness) for each in lanes(store)] == [("a", -5), ("a", 5), ("b", 0)]


def test_only_the_first_delivery_of_an_aggregate_is_claimed(store):
    send(1, 2, aggregate="a")
    send(3, aggregate="b")
    send(4, 5, aggregate="a", topic="order.loose")
    claimed = claim(store)
    assert numbers(claimed) == [1, 3, 4, 5]
    store.retry(claimed[0], timedelta(0), 1, "ValueError")
    again = claim(store)
    assert numbers(again) == [1]
    store.finish(again)
    assert numbers(claim(store)) == [2]


def test_a_successor_that_is_inserted_during_the_settle_is_not_left_blocked(store, database):
    if database.vendor == "sqlite":
        pytest.skip("SQLite has one writer")
    send(1, aggregate="a")
    claimed = claim(store)
    with transaction.atomic():
        store.finish(claimed)
        elsewhere(lambda: send(2, aggregate="a")).result(30)
    assert numbers(claim(store)) == [2]


@pytest.mark.parametrize(("topic", "following"), [("order.placed", [2]), ("order.blocking", [])])
def test_a_dead_delivery_blocks_its_aggregate_only_on_a_blocking_route(store, topic, following):
    send(1, 2, aggregate="a", topic=topic)
    store.end(claim(store)[0], Status.DEAD, 1, "rejected")
    assert numbers(claim(store)) == following


@pytest.mark.parametrize(
    ("change", "following"),
    [("requeue", 1), ("reset", 1), ("discard", 2), ("delete", 2)],
)
def test_requeuing_or_discarding_a_dead_delivery_keeps_the_order(store, change, following):
    send(1, 2, 3, aggregate="a", topic="order.blocking")
    store.end(claim(store)[0], Status.DEAD, 1, "rejected")
    assert getattr(store, change)(Delivery.objects.dead()) == 1
    assert [(each.message.payload["n"], each.failures) for each in claim(store)] == [(following, 0)]


def test_successors_can_be_claimed_with_their_predecessor(store):
    send(1, 2, 3, 4, aggregate="a")
    [lane], lease = lanes(store), Lease.new(HOUR, "test")
    heads = store.claim(lane, 10, LARGE, lease)
    assert heads[0].has_successor
    second, third = store.claim_successors(lane, heads, 2, LARGE, lease)
    assert numbers([second, third]) == [2, 3]
    store.finish(heads)
    assert claim(store) == []
    store.finish([second])
    store.release([third])
    assert numbers(claim(store)) == [3]


def test_a_crash_counts_an_attempt_only_for_the_started_delivery(store):
    send(1, 2, 3)
    first, second, _ = claim(store)
    assert store.start([first])
    assert store.finish([first], then_start=second) == (True, True)
    assert Delivery.objects.running().get().pk == second.id
    expire_leases()
    assert [(each.failures, each.was_interrupted) for each in claim(store)] == [
        (1, True),
        (0, False),
    ]


def test_a_crash_in_a_batch_counts_no_attempt(store):
    send(1, 2)
    assert store.start(claim(store))
    expire_leases()
    assert [(each.failures, each.was_interrupted) for each in claim(store)] == [(0, True)] * 2


def test_a_worker_that_lost_its_lease_changes_nothing(store):
    send(1)
    [lost] = claim(store)
    expire_leases()
    taken = claim(store)
    before = Delivery.objects.values().get()
    assert not store.start([lost])
    assert store.finish([lost]) == (False, False)
    assert not store.retry(lost, HOUR, 1, "late")
    assert not store.end(lost, Status.DEAD, 1, "late")
    store.extend([lost], 5)
    store.release([lost])
    assert Delivery.objects.values().get() == before
    assert (store.still_leased([lost]), store.still_leased(taken)) == (set(), {lost.id})


def test_only_a_delivery_that_never_started_can_be_cancelled(store):
    send(1, 2, 3)
    first, second, third = claim(store)
    store.start([first])
    store.start([third])
    third.may_have_run = False
    store.release([third])
    cancelled = [
        store.cancel(each.message.id, "", Cause.CANCELLED) for each in (first, second, third)
    ]
    assert cancelled == [0, 1, 1]
    assert store.requeue(Delivery.objects.all()) == 0
    assert not store.start([second])
    assert store.finish([first]) == (True, False)


def test_creating_deliveries_wakes_every_listener(store, database):
    if database.vendor != "postgresql":
        assert store.listener() is None
        return
    listeners = [store.listener(), store.listener()]
    try:
        assert all(each.prepare() for each in listeners)
        send(1)
        assert all(each.wait(30) for each in listeners)
    finally:
        for each in listeners:
            each.close()
