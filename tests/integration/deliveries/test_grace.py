"""Running deliveries whose lease has ended are taken over in a step of their own."""

from datetime import timedelta

from django_outbox.consumers import consumer
from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.grace import EndedLeases
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery
from tests.support.databases import on_every_database
from tests.support.deliveries import send
from tests.support.limits import publish

MINUTE = timedelta(minutes=1)


@on_every_database
def test_a_batch_of_one_aggregate_needs_only_one_grace_period(database):
    consumer("order.*", name="ledger", batch=10)(lambda messages: None)
    send(1, 2, 3, aggregate="7"), publish()
    Delivery.objects.update(is_running=True, lease_expires_at=DatabaseNow() - MINUTE)
    store, lease = store_for(), Lease.new(MINUTE, "test", takes_over=False)
    [lane] = store.survey("consumer", ["ledger"]).lanes
    assert store.claim(lane, 10, 10_000, lease) == []
    assert EndedLeases(store, lane).take_over()
    assert (
        list(Delivery.objects.values_list("is_running", "was_interrupted")) == [(False, True)] * 3
    )
    assert len(store.claim(lane, 10, 10_000, lease)) == 1
