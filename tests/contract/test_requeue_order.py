"""A requeued delivery goes before the later ones of its aggregate that wait, and never beside one that runs."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from importlib import import_module
from io import StringIO
from types import SimpleNamespace

import pytest
from django.apps import apps
from django.core.management import call_command
from django.db import connection, transaction

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, Destination
from django_outbox.operations.messages.replay_order import count_passed
from django_outbox.operations.pauses import pause, resume
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, book, booked, consume, make_due, send, states

pytestmark = [pytest.mark.slow, on_every_database]
HOUR = timedelta(hours=1)


@pytest.fixture(autouse=True)
def transport(database, outbox_settings):
    outbox_settings(**SETTINGS)
    with isolated_registry():
        yield


@pytest.fixture
def dead():
    """The first of three deliveries of an aggregate. The second one has its turn."""
    consumer("order.#", name="ledger")(book)
    store_consumers()
    [first] = send(1, aggregate="7")
    send(2, 3, topic="order.changed", aggregate="7")
    call_command("outbox_relay", "--once", stdout=StringIO())
    rows = Delivery.objects.filter(message_id=first.message_id)
    store_for().mark_dead(rows, "a bug")
    return rows


def claim():
    """Claim what a worker would, together with its successors."""
    store, lease = store_for(), Lease.new(HOUR, "test")
    store.unblock({Destination.objects.get(name="ledger").pk: 0})
    for lane in store.survey("consumer", ["ledger"]).lanes:
        if heads := store.claim(lane, 10, 10**6, lease):
            return heads + store.claim_successors(lane, heads, 10, 10**6, lease)
    return []


def upgrade():
    migration = import_module("django_outbox.migrations.0042_dead_deliveries_block")
    migration.keep_order(apps, SimpleNamespace(connection=connection))


@pytest.mark.parametrize(("is_paused", "routed"), [(False, "#"), (True, "#"), (False, "other.#")])
def test_the_upgrade_lets_a_dead_delivery_block_by_default(
    dead, outbox_settings, is_paused, routed
):
    if is_paused:
        pause(topic="order.changed", by="ada", reason="upgrade")
        consume()
        # At the time of this migration, a pause has moved the due time.
        parked = Delivery.objects.filter(is_paused=True)
        assert parked.update(is_paused=False, available_at=datetime(9226, 1, 1, tzinfo=UTC))
    outbox_settings(ROUTES=[(routed, {})])
    upgrade()
    outbox_settings(ROUTES=[("#", {})])
    if is_paused:
        resume(topic="order.changed", by="ada")
    consume()
    assert booked() == []
    assert not Delivery.objects.filter(blocks_when_dead=False).exists()
    store_for().requeue(dead)
    consume()
    assert booked() == [1, 2, 3]


def test_the_upgrade_obeys_a_route_that_lets_events_pass(dead):
    upgrade()
    consume()
    assert booked() == [2, 3]


def test_it_goes_before_one_that_waits_for_a_retry(dead):
    second, third = claim()
    store_for().retry(second, HOUR, 1, "a bug")
    store_for().release([third])
    assert not count_passed(dead)
    store_for().requeue(dead)
    consume()
    assert states() == [("done", 1), ("pending", 1), ("blocked", 0)]
    make_due()
    consume()
    assert booked() == [1, 2, 3]


def test_it_goes_before_claimed_ones_from_the_moment_of_its_commit(dead):
    claimed = claim()
    with transaction.atomic():
        store_for().requeue(dead)
    assert store_for().start(claimed) == []
    consume()
    assert booked() == [1, 2, 3]


def test_it_waits_for_a_running_one_and_goes_before_its_retry(dead):
    second, third = claim()
    store_for().start([second])
    assert count_passed(dead)
    store_for().requeue(dead)
    assert claim() == []
    assert store_for().start([third]) == []
    assert store_for().retry(second, timedelta(0), 1, "a bug")
    store_for().unblock({second.destination_id: second.id})  # A worker inspects only its own claim.
    consume()
    assert booked() == [1, 2, 3]


def test_it_does_not_run_beside_a_successor_that_was_claimed_with_its_predecessor(dead):
    second, third = claim()
    store_for().start([second])
    assert store_for().finish([second], third) == (True, True)
    store_for().requeue(dead)
    send(4, aggregate="7")
    consume()
    assert booked() == []
    assert store_for().finish([third]) == (True, False)
    assert count_passed(dead)
    consume()
    assert booked() == [1, 4]


def test_it_goes_before_one_whose_worker_has_died(dead):
    second, _ = claim()
    store_for().start([second])
    store_for().requeue(dead)
    Delivery.objects.filter(pk=second.id).update(lease_expires_at=DatabaseNow() - HOUR)
    consume()
    assert booked() == [1, 2, 3]
    assert states()[1] == ("done", 2)


def test_a_paused_one_that_has_made_way_continues_after_the_pause(dead):
    pause(topic="order.changed", by="ada", reason="a bug")
    consume()
    store_for().requeue(dead)
    resume(topic="order.changed", by="ada")
    consume()
    assert booked() == [1, 2, 3]
