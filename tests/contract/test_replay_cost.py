"""A batch of a replay or requeue reads neither the earlier ones nor the backlog, and leaves all in order."""

from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_outbox import Event, enqueue_many
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases.claims import Lease
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_consumers
from django_outbox.deliveries.store import of_message
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import AuditEntry, Delivery, Destination, OutboxMessage, SpareIds, Status
from django_outbox.operations import bulk
from django_outbox.operations.messages.changes import REPLAY
from django_outbox.operations.messages.forgotten import Skipped
from django_outbox.operations.messages.replay_memory import remembering
from django_outbox.operations.messages.replay_order import deliver_owed
from django_outbox.operations.messages.replay_to_consumer import replay_to_consumer
from django_outbox.operations.prune import prune
from django_outbox.relay.loop import Relay
from tests.support.celery_shop import PATH, shop
from tests.support.costs import analyze, cost_of
from tests.support.databases import on_every_database
from tests.support.receiving import STORING, foreign, receive
from tests.support.threads import elsewhere

__all__ = ["shop"]

pytestmark = [on_every_database, pytest.mark.slow]

HOUR = timedelta(hours=1)
BATCH = 8


def publish(number):
    with transaction.atomic():
        enqueue_many(Event("order.placed", {}, aggregate=("order", n % 2)) for n in range(number))
    Relay().drain()


@pytest.fixture
def project(database, outbox_settings):
    outbox_settings(PUBLISHERS={"default": {"BACKEND": DATABASE_PUBLISHER}})
    with isolated_registry():
        yield


def declare(name):
    consumer("order.placed", name=name)(lambda message: None)
    store_consumers()


def stored_ids():
    return list(OutboxMessage.objects.order_by("id").values_list("id", flat=True))


@pytest.fixture
def history(project):
    """Return the ids of 48 events of two orders. The consumer ``state`` has only 24 later ones."""
    declare("ledger")
    publish(48)
    ids = stored_ids()
    declare("state")
    publish(24)
    return ids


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


def test_two_aggregates_do_not_take_the_same_spare_ids(history):
    replay(history[:16])
    SpareIds.objects.update(ranges=min(SpareIds.objects.values_list("ranges", flat=True)))
    replay(history[16:])
    assert_in_order()


def test_spare_ids_are_pruned_after_a_day_and_end_with_their_consumer(history):
    replay(history[:16])
    first = SpareIds.objects.filter(pk=SpareIds.objects.earliest("id").pk)
    first.update(created_at=timezone.now() - 25 * HOUR)
    assert prune().others["spare_ids"] == 1
    assert SpareIds.objects.count() == 1
    Destination.objects.filter(name="state").delete()
    assert not SpareIds.objects.exists()


def test_simultaneous_replays_keep_the_order(history):
    replay(history[:16])
    other = elsewhere(lambda: replay(history[16::4] + history[17::4]))
    replay(history[18::4] + history[19::4])
    other.result()
    assert own().count() == 72
    assert_in_order()


def test_a_claim_during_a_batch_does_not_take_the_later_events(history):
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has one writer at a time")
    replay(history[:16])
    finish(*history[:14])
    batches = [history[16:24]]

    def replay_after_the_read(execute, sql, params, many, context):
        result = execute(sql, params, many, context)
        if "AS successor" in sql and batches:
            elsewhere(lambda: replay(batches.pop())).result()
        return result

    with connection.execute_wrapper(replay_after_the_read):
        claimed = claim(100)
    assert not batches
    assert {each.message.id for each in claimed} <= message_ids(history)


@pytest.mark.parametrize("batches_before", [0, 2])
def test_the_backlog_stays_in_place_while_a_later_event_runs(history, batches_before):
    store = store_for()
    done = history[: batches_before * BATCH]
    if done:
        replay(done)
        finish(*done)
    running = claim(6)[0]
    store.start([running])
    last = own().filter(ordering_key=running.ordering_key).latest("id").message_id
    places = set()
    rest = history[len(done) :]
    replay(rest, out_of_order=True, progress=lambda seen: places.add(own().get(message_id=last).pk))
    assert len(places) <= (1 if done else 2)
    assert running.ordering_key not in {each.ordering_key for each in claim(2)}
    store.finish([running])
    store.unblock({running.destination_id: 0})
    rows = own().open().filter(ordering_key=running.ordering_key).order_by("id")
    pks = list(rows.values_list(of_message("id"), flat=True))
    assert pks == sorted(pks)
    assert rows.get(status=Status.PENDING) == rows[0]


def test_many_requeued_deliveries_wait_for_a_successor_that_is_running(history):
    store = store_for()
    replay(history)
    earlier = own().filter(message_id__in=message_ids(history))
    store.discard(earlier)
    head, successor, *_ = (each for each in claim(6) if each.message.aggregate_id == "0")
    store.finish([head], then_start=successor)
    with transaction.atomic():
        store.undo_discard(earlier)
    assert {each.message.aggregate_id for each in claim(2)} <= {"1"}
    leased = own().filter(ordering_key=head.ordering_key).exclude(lease_token=None)
    assert [each.pk for each in leased] == [successor.id]


def replay_to_all(ids, **options):
    return REPLAY.apply(OutboxMessage.objects.filter(id__in=ids), **options)


@pytest.fixture
def long_history(project):
    """Return the ids of 600 events of two orders, which the consumer ``state`` has handled."""
    declare("state")
    publish(600)
    own().update(status=Status.DONE, finished_at=timezone.now() - HOUR)
    return stored_ids()


@pytest.mark.parametrize("has_backlog", [False, True])
def test_a_batch_to_all_consumers_does_not_read_the_earlier_ones(long_history, has_backlog):
    if has_backlog:
        publish(4)
    analyze()
    with remembering():
        replay_to_all(long_history[:48], chunk=40, out_of_order=True)
        early = cost_of(lambda: replay_to_all(long_history[48:56], out_of_order=True))
        replay_to_all(long_history[56:-8], out_of_order=True)
        late = cost_of(lambda: replay_to_all(long_history[-8:], out_of_order=True))
    assert late <= 1.5 * early
    Relay().drain()
    assert own().open().count() == 600 + 4 * has_backlog
    assert_in_order()


def test_a_bulk_action_remembers_long_aggregates_between_its_requests(history):
    entry, _ = bulk.start(AuditEntry(action="messages.replay"), {"after": 0})

    def request(ids):
        def work(step):
            replay_to_all(ids)
            return ids[-1] == history[-1]

        with CaptureQueriesContext(connection) as captured:
            bulk.advance(entry, work, 1)
        return sum("MAX(" in each["sql"] and "COUNT(" in each["sql"] for each in captured)

    assert request(history[:40]) > 0
    assert request(history[40:44]) > 0
    assert request(history[44:]) == 0
    assert entry.plan == {"after": 0}
    assert_in_order()


def test_a_batch_that_is_undone_leaves_no_trace_in_the_memory(long_history):
    def fail(done):
        raise InterruptedError

    with remembering():
        replay_to_all(long_history[:40], out_of_order=True)
        with pytest.raises(InterruptedError):
            replay_to_all(long_history[40:48], out_of_order=True, record=fail)
        replay_to_all(long_history[40:48], out_of_order=True)
    assert own().open().count() == 48
    assert_in_order()


def test_an_owed_event_does_not_repeat_a_replayed_one_that_has_run(history):
    replay_to_all(history[:2])
    finish(*history[:2])
    deliver_owed(
        Skipped(owed={Destination.objects.get(name="state").pk: [*message_ids(history[2:4])]}),
        own().db,
    )
    assert own().done().count() == 2


def test_a_requeue_reads_neither_its_earlier_batches_nor_the_backlog(long_history):
    store = store_for()
    own().update(status=Status.DEAD, blocks_when_dead=False)
    analyze()
    pks = list(own().order_by("id").values_list("id", flat=True))

    def requeue(ids):
        return cost_of(lambda: store.requeue(Delivery.objects.filter(pk__in=ids)))

    requeue(pks[:40])
    early = requeue(pks[40:48])
    requeue(pks[48:300] + pks[308:])
    assert requeue(pks[300:308]) <= 2 * early
    assert_in_order()


def test_a_batch_of_received_events_does_not_read_the_whole_outbox(project, shop, outbox_settings):
    if connection.vendor == "postgresql":
        pytest.skip("PostgreSQL scans a table of this size")
    outbox_settings(CELERY={"APP": PATH, **STORING})
    declare("state")

    def cost_with_further(number):
        receive(*(foreign(aggregate=n) for n in range(number)))
        own().update(status=Status.DONE)
        analyze()
        ids = stored_ids()[-2:]
        return cost_of(lambda: replay_to_all(ids))

    small = cost_with_further(50)
    assert cost_with_further(600) <= 1.3 * small
