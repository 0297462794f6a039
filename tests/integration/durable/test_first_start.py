"""An ordinary call costs its worker two round trips, and PostgreSQL's shortcut for it changes no result."""

from dataclasses import asdict
from datetime import datetime, timedelta
from threading import get_ident
from uuid import uuid4

import pytest
from django.db import transaction
from django.db.backends.utils import CursorWrapper

from django_outbox.databases.claims import Lease
from django_outbox.deliveries.store import DeliveryStore
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, Destination, OutboxMessage, Pause, Quota
from tests.support.databases import on_every_database, on_postgresql
from tests.support.durable_shop import outcomes
from tests.support.durable_steps import DONE, in_seconds
from tests.support.stored_calls import delivered, in_outbox

pytestmark = pytest.mark.slow

LEASE = Lease.new(timedelta(minutes=1), "test")
EARLIER, LATER = in_seconds(-600), in_seconds(600)
LEASED = {"lease_token": uuid4(), "lease_expires_at": LATER}
MESSAGES = [{}, LEASED, {"available_at": LATER}, {"status": "dead"}, {"aggregate_id": "7"}]
DELIVERIES = [
    {"offered_at": EARLIER},
    LEASED,
    LEASED | {"lease_expires_at": EARLIER},
    {"available_at": LATER},
    {"status": "discarded"},
    {"status": "blocked", "ordering_key": 7},
    {"ordering_key": 8, "blocks_when_dead": True},
    {"started_at": EARLIER},
    {"stop_requested_at": EARLIER},
    {"unroutable_since": EARLIER},
    {"was_interrupted": True},
    {"attempts": 2},
    {"requeues": 1},
    {"niceness": -5},
    {"niceness": 1000},
]


def comparable(fields):
    """Leave out what differs from one claim to the next."""
    return {
        name: "a time" if isinstance(value, datetime | timedelta) else value
        for name, value in fields.items()
        if name != "id"
    }


def effects_of(claim, message):
    """Return what a claim returns and stores, and roll it back."""
    with transaction.atomic():
        call, is_published = claim(store_for(), message.message_id, "mail", -3, LEASE, starts=True)
        rows = [
            comparable(row)
            for model in (OutboxMessage, Delivery)
            for row in model.objects.filter(message_id=message.message_id).values()
        ]
        transaction.set_rollback(True)
    return call and (comparable(asdict(call)), is_published), rows


@on_postgresql
def test_postgresql_claims_a_call_in_any_state_as_the_other_databases_do(database, store):
    def compare(message):
        expected = effects_of(DeliveryStore.claim_call, message)
        assert effects_of(store.claim_call, message) == expected

    for columns in MESSAGES:
        compare(*in_outbox(**columns))
    for columns in DELIVERIES:
        compare(*delivered(**columns))
    [pruned], [published_twice], [ordinary] = delivered(), delivered(), in_outbox()
    Delivery.objects.filter(message_id=pruned.message_id).delete()
    OutboxMessage.objects.filter(pk=published_twice.pk).update(status="pending", published_at=None)
    compare(pruned), compare(published_twice)
    Quota.objects.create(destination=Delivery.objects.first().destination, held_until=LATER)
    compare(ordinary)
    Destination.objects.all().delete()
    compare(ordinary)


@on_every_database
def test_a_claim_does_not_start_a_call_that_may_be_paused(database):
    def starts_despite(**pause):
        Pause.objects.all().delete()
        Pause.objects.create(**pause)
        return {
            store_for().claim_call(each.message_id, "mail", 0, LEASE, starts=True)[0].is_started
            for each in in_outbox() + delivered()
        }

    assert starts_despite(kind="consumer", name="celery-tasks") == {False}
    assert starts_despite(kind="topic", name="#", topics="#", ends_at=LATER) == {False}
    assert starts_despite(kind="topic", name="#", topics="#", ends_at=EARLIER) == {True}
    assert starts_despite(kind="consumer", name="billing") == {True}


@on_postgresql
@pytest.mark.parametrize("is_published", [False, True])
def test_an_ordinary_call_takes_two_round_trips_that_wait_for_the_disk(
    durable, worker, monkeypatch, settings, is_published
):
    settings.OUTBOX = {**settings.OUTBOX, "WAKEUP": "poll"}  # The statements are then sent as text.
    durable.task("shop.nothing")(lambda: None).delay()
    if is_published:
        worker.search()
    statements, execute, thread = [], CursorWrapper.execute, get_ident()

    def note(cursor, sql, params=None):
        if get_ident() == thread:
            statements.append(sql)
        return execute(cursor, sql, params)

    with monkeypatch.context() as patch:
        patch.setattr(CursorWrapper, "execute", note)
        worker.take().run().report()
    assert ["synchronous_commit" in each for each in statements] == [False, False]
    assert outcomes() == [DONE]
