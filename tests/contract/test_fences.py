"""Whoever has lost a lease changes nothing, and claimed rows are sorted: for messages and for deliveries."""

from dataclasses import replace
from datetime import timedelta
from uuid import uuid4

import pytest

from django_outbox.consumers import Consumer
from django_outbox.databases.claims import Lease
from django_outbox.deliveries import store as store_module
from django_outbox.deliveries import vendors
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.messages.batches import Published
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.relay.loop import Relay
from django_outbox.relay.settle import prolong_lease
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, send
from tests.support.rows import LIMITS, new_message, write
from tests.support.threads import elsewhere

pytestmark = on_every_database


def take_over(model):
    """Give the first row to another process, and return it as it is then."""
    first = model.objects.filter(pk=model.objects.earliest("id").pk)
    first.update(lease_token=uuid4())
    return first.values().get()


def test_a_relay_does_not_delete_a_message_whose_lease_it_lost(database):
    write(database, new_message(), new_message())
    batch = database.claim(LIMITS, "test")
    taken = take_over(OutboxMessage)
    published = {each.row_id: Published() for each in batch.claimed}
    assert database.settle(batch.token, published, delete_published=True) == {taken["id"]}
    assert list(OutboxMessage.objects.values()) == [taken]


def test_a_relay_does_not_extend_a_lease_that_it_lost(database):
    write(database, new_message(), new_message())
    batch = database.claim(LIMITS, "test")
    taken = take_over(OutboxMessage)
    longer = replace(batch, lease=timedelta(days=1))
    elsewhere(lambda: prolong_lease(database, longer, set())).result()
    first, second = OutboxMessage.objects.order_by("id").values()
    assert first == taken
    assert second["lease_expires_at"] > taken["lease_expires_at"] + timedelta(hours=23)


def test_claimed_messages_are_sorted_by_id_whatever_order_the_database_returns(
    database, monkeypatch
):
    write(database, *(new_message() for _ in range(3)))
    claim_rows = database._claim_rows
    monkeypatch.setattr(
        database, "_claim_rows", lambda *args: sorted(claim_rows(*args), reverse=True)
    )
    ids = [each.row_id for each in database.claim(LIMITS, "test").claimed]
    assert ids == list(OutboxMessage.objects.order_by("id").values_list("id", flat=True))


@pytest.fixture
def store(database, outbox_settings):
    outbox_settings(**SETTINGS)
    store_consumers([Consumer(name="ledger", patterns=("order.#",), handler=print)])
    send(1, 2)
    Relay().drain()
    return vendors.store_for()


def claim(store):
    [lane] = store.survey("consumer", ["ledger"]).lanes
    return store.claim(lane, 10, 10**6, Lease.new(timedelta(minutes=1), "test"))


def test_a_worker_does_not_start_or_finish_a_delivery_whose_lease_it_lost(store):
    lost, kept = claim(store)
    taken = take_over(Delivery)
    assert store.start([lost, kept]) == [kept]
    assert store.finish([lost]) == (False, False)
    assert store.finish([kept], lost) == (True, False)
    assert Delivery.objects.values().get(pk=lost.id) == taken


def test_a_worker_does_not_extend_a_lease_that_it_lost(store):
    claimed = claim(store)
    taken = take_over(Delivery)
    store.extend(claimed, 86_400)
    first, second = Delivery.objects.order_by("id").values()
    assert first == taken
    assert second["lease_expires_at"] > taken["lease_expires_at"] + timedelta(hours=23)


def test_claimed_deliveries_are_sorted_by_id_whatever_order_the_database_returns(
    store, monkeypatch
):
    def from_reversed(rows, token, convert=store_module.claimed_deliveries):
        return convert(sorted(rows, reverse=True), token)

    for module in (store_module, vendors):
        monkeypatch.setattr(module, "claimed_deliveries", from_reversed)
    assert [each.message.payload["n"] for each in claim(store)] == [1, 2]
