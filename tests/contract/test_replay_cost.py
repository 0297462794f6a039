"""A replay in many batches moves a consumer's backlog twice at most, and is in order after each batch."""

from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_outbox import Event, enqueue_many
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases.claims import Lease
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_consumers
from django_outbox.deliveries.store import of_message
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, Destination, OutboxMessage, SpareIds, Status
from django_outbox.operations.messages.changes import REPLAY
from django_outbox.operations.messages.replay_to_consumer import replay_to_consumer
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database

pytestmark = [on_every_database, pytest.mark.slow]

HOUR = timedelta(hours=1)
BATCH = 8


def publish(number):
    with transaction.atomic():
        enqueue_many(Event("order.placed", {}, aggregate=("order", n % 2)) for n in range(number))
    Relay().drain()


@pytest.fixture
def history(database, outbox_settings):
    """Return the ids of 48 events of two orders. The consumer ``state`` has only 24 later ones."""
    outbox_settings(PUBLISHERS={"default": {"BACKEND": DATABASE_PUBLISHER}})
    with isolated_registry():
        consumer("order.placed", name="ledger")(lambda message: None)
        store_consumers()
        publish(48)
        ids = list(OutboxMessage.objects.order_by("id").values_list("id", flat=True))
        consumer("order.placed", name="state")(lambda message: None)
        store_consumers()
        publish(24)
        yield ids


def own():
    return Delivery.objects.filter(destination__name="state")


def message_ids(ids):
    return set(OutboxMessage.objects.filter(id__in=ids).values_list("message_id", flat=True))


def replay(ids, **options):
    rows = OutboxMessage.objects.filter(id__in=ids)
    return replay_to_consumer(rows, "state", chunk=BATCH, **options)


def assert_in_order():
    rows = list(own().open().order_by("ordering_key", "id").annotate(pk_of=of_message("id")))
    for key in {each.ordering_key for each in rows}:
        its = [each for each in rows if each.ordering_key == key]
        assert its == sorted(its, key=lambda each: each.pk_of)
        assert [each.status for each in its] == ["pending"] + ["blocked"] * (len(its) - 1)


def claim(rows):
    store, lease = store_for(), Lease.new(HOUR, "test")
    store.unblock({Destination.objects.get(name="state").pk: 0})
    [lane] = store.survey("consumer", ["state"]).lanes
    heads = store.claim(lane, 10, 10**6, lease)
    return sorted(
        heads + store.claim_successors(lane, heads, rows, 10**6, lease), key=lambda it: it.id
    )


def finish(*ids):
    """Let a worker handle these first events of their orders."""
    claimed = claim(100)
    wanted = message_ids(ids)
    store_for().finish([each for each in claimed if each.message.id in wanted])
    store_for().release([each for each in claimed if each.message.id not in wanted])
    store_for().unblock({Destination.objects.get(name="state").pk: 0})


@pytest.mark.parametrize("way", ["to one", "to all", "interrupted", "between others"])
def test_the_backlog_is_moved_twice_at_most(history, way):
    last = own().filter(message_id=OutboxMessage.objects.latest("id").message_id)
    if way == "between others":
        replay(history[2::4] + history[3::4])
    places = {last.get().pk}

    def check(seen):
        assert_in_order()
        places.add(last.get().pk)

    if way == "to all":
        REPLAY.apply(OutboxMessage.objects.filter(id__in=history), chunk=BATCH, progress=check)
    elif way == "interrupted":
        replay(history[:20], progress=check)
        replay(history, progress=check)
    else:
        replay(history, progress=check)
    assert own().count() == 72
    assert 2 <= len(places) <= 3


def test_the_messages_of_a_long_aggregate_are_read_once(history):
    with CaptureQueriesContext(connection) as captured:
        replay(history)
    assert sum("MAX(" in each["sql"] and "COUNT(" in each["sql"] for each in captured) == 1


@pytest.mark.parametrize("is_running", [False, True])
def test_a_later_event_that_runs_between_batches_stops_its_aggregate(history, is_running):
    def run_a_later_event(seen):
        if seen == 3 * BATCH:
            claimed = claim(24)
            replayed = message_ids(history)
            earlier = [each for each in claimed if each.message.id in replayed]
            later = next(each for each in claimed if each not in earlier)
            store_for().finish(earlier)
            store_for().start([later])
            if not is_running:
                store_for().finish([later])

    assert replay(history, progress=run_a_later_event).passed == 12


def test_a_later_event_that_has_got_its_turn_loses_it_again(history):
    replay(history[:16])
    finish(*history[:16])
    replay(history[16:24])
    assert_in_order()


def test_a_claimed_later_event_loses_its_lease(history):
    replay(history[:16])
    claimed = claim(100)
    replay(history[16:24])
    assert len(store_for().start(claimed)) == 16


def test_a_dead_later_event_no_longer_blocks_the_history(history):
    dead = own().filter(
        pk__in=list(own().filter(status=Status.PENDING).values_list("pk", flat=True))
    )
    store_for().mark_dead(dead, "too early")
    replay(history[:16])
    own().filter(message_id__in=message_ids(history)).update(status=Status.DONE)
    replay(history[16:])
    assert {each.message.id for each in claim(2)} == message_ids(history[16:18])


def test_older_history_goes_before_that_which_has_taken_spare_ids(history):
    replay(history[24:])
    replay(history[:24], progress=lambda seen: assert_in_order())


def test_spare_ids_that_the_database_has_drawn_again_are_not_used(history):
    replay(history[:16])
    other = Delivery.objects.filter(destination__name="ledger").values_list("pk", flat=True)[0]
    Delivery.objects.filter(pk=other).update(id=SpareIds.objects.all()[0].ranges[0][0])
    replay(history[16:])
    assert_in_order()
