"""Batch consumers on PostgreSQL, where the claim of a batch also marks it as started."""

from datetime import timedelta

import pytest
from django.db import connection

from django_outbox import Cancellation, cancel
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import Consumer, consumer_named
from django_outbox.databases.claims import Lease
from django_outbox.deliveries import dispatch
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.polling import PollingClaimer
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery
from django_outbox.operations.pauses import pause
from django_outbox.relay.loop import Relay
from django_outbox.transports.turns import Turns
from tests.support.databases import on_postgresql
from tests.support.deliveries import book, booked, consume, send, states

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("transport"),
    on_postgresql,
]


def book_all(messages):
    for message in messages:
        book(message)


def deliver(*numbers):
    """Declare a consumer with batches of three, and create its deliveries."""
    consumer("order.placed", name="ledger", batch=3)(book_all)
    store_consumers()
    sent = send(*numbers)
    Relay().drain()
    return sent


def claim(hours=1):
    store = store_for()
    [lane] = store.survey("consumer", ["ledger"]).lanes
    return store.claim_batch(lane, 3, 10**6, Lease.new(timedelta(hours=hours), "test"))


def dispatcher(*names):
    return PollingClaimer(store_for(), [consumer_named(each) for each in names or ["ledger"]])


def untouched():
    return Delivery.objects.filter(started_at=None, is_running=False, attempts=0).count()


def test_a_batch_is_started_by_its_claim_without_counting_an_attempt():
    deliver(1, 2, 3, 4)
    assert [(each.is_started, each.was_attempted) for each in claim()] == [(True, False)] * 3
    assert Delivery.objects.running().filter(attempts=0, started_at__isnull=False).count() == 3
    assert [each.is_started for each in claim()] == [False], "a single one counts its attempt"


def test_a_claim_does_not_start_a_batch_that_contains_deliveries_interrupted_by_a_crash():
    deliver(1, 2)
    claim(hours=0)
    send(3)
    Relay().drain()
    found = [(each.is_started, each.was_interrupted, each.was_attempted) for each in claim()]
    assert found == [(False, True, True), (False, True, True), (False, False, False)]


def test_a_released_batch_can_still_be_cancelled():
    sent = deliver(1, 2, 3)
    source = DatabaseSource(dispatcher())
    assert len(source.fetch(3, 0)) == 3
    source.close()
    assert untouched() == 3
    assert cancel(sent[0].message_id) is Cancellation.CANCELLED


def test_a_batch_that_may_have_to_wait_for_another_thread_is_not_started_by_its_claim():
    deliver(1, 2, 3)
    source = DatabaseSource(dispatcher(), turns=Turns())
    assert len(source.fetch(3, 0)) == untouched() == 3
    source.close()


def test_a_delivery_for_which_no_handler_is_called_does_not_stay_started():
    store_consumers([Consumer(name="ledger", patterns=("order.old",), handler=print)])
    send(1, topic="order.old")
    deliver(2, 3)
    consume()
    assert booked() == [2, 3]
    assert Delivery.objects.get(topic="order.old").started_at is None


def test_each_delivery_of_an_aggregates_batch_counts_one_attempt():
    consumer("order.#", name="ledger", batch=3)(book_all)
    send(1, 3, aggregate="a")
    send(2, aggregate="b")
    consume()
    assert (sorted(booked()), states()) == ([1, 2, 3], [("done", 1)] * 3)


def test_a_backlog_is_claimed_without_checking_other_consumers_until_its_time_slice_ends(
    monkeypatch,
):
    deliver(*range(9))
    consumer("order.urgent", name="mail")(print)
    claims = dispatcher("ledger", "mail")
    monkeypatch.setattr(dispatch, "CLAIM_SECONDS", 3600)
    assert claims.claim(3, 0).consumer.name == "ledger"
    send(1, topic="order.urgent")
    Relay().drain()
    assert claims.claim(3, 0).consumer.name == "ledger"
    monkeypatch.setattr(dispatch, "CLAIM_SECONDS", 0)
    assert claims.claim(3, 0).consumer.name == "mail"


def test_a_worker_alternates_between_two_consumers_that_both_have_a_backlog(monkeypatch):
    consumer("order.placed", name="mail", batch=3)(print)
    deliver(*range(9))
    claims = dispatcher("ledger", "mail")
    monkeypatch.setattr(dispatch, "CLAIM_SECONDS", 3600)
    assert {claims.claim(3, 0).consumer.name for _ in range(2)} == {"ledger", "mail"}


@pytest.mark.parametrize("target", [{"consumer": "ledger"}, {"topic": "order.placed"}])
def test_a_worker_stops_claiming_a_backlog_after_a_pause(monkeypatch, target):
    deliver(*range(9))
    claims = dispatcher()
    monkeypatch.setattr(dispatch, "CLAIM_SECONDS", 3600)
    claims.claim(3, 0)
    pause(**target, by="test", reason="an incident")
    claims.pauses.forget()
    assert claims.claim(3, 0) is None
    assert untouched() == 6


def test_a_claims_database_settings_do_not_leak_into_the_handler():
    names = ("lock_timeout", "enable_seqscan", "plan_cache_mode")
    sql = "SELECT " + ", ".join(f"current_setting('{each}')" for each in names)

    def read():
        with connection.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()

    seen = []
    consumer("order.#", name="ledger", batch=3)(lambda messages: seen.append(read()))
    send(*range(7))
    consume()
    assert seen == [read()] * 3
