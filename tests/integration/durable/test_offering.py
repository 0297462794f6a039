"""The keeper sends an envelope for each call that needs one, and for no other."""

from datetime import timedelta
from time import monotonic
from types import SimpleNamespace

import pytest
from celery import Celery

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.wakeups import sender
from django_outbox.databases.clock import DatabaseNow, read_clock
from django_outbox.databases.outboxes import outbox_in
from django_outbox.deliveries import grace, lifecycle
from django_outbox.deliveries.grace import GRACE
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.envelopes import ENVELOPE, LARGEST_COPY, MARKER
from django_outbox.durable.worker import claiming, offering, recovery, vouching
from django_outbox.exceptions import PostponeMessage
from django_outbox.models import (
    Delivery,
    OutboxMessage,
)
from tests.support.databases import on_every_database, on_postgresql_and_mysql
from tests.support.durable_steps import (
    in_seconds,
    locked_deliveries,
    paying,
    sent,
)
from tests.support.stored_calls import delivered, run, running
from tests.support.threads import wait_until

pytestmark = pytest.mark.slow

TICK = 5


@pytest.fixture
def waiting(durable):
    """Return a function that stores due calls, the oldest first, and returns a queryset for each delivery."""

    def store_calls(number=1, **columns):
        messages = delivered("shop.mail", number, durable.shop.queue, **columns)
        rows = [Delivery.objects.filter(message_id=each.message_id) for each in messages]
        for place, each in enumerate(rows):
            each.update(available_at=in_seconds(place - 600))
        return rows

    return store_calls


# Calls that have no envelope.


@on_every_database
def test_a_postponed_call_gets_its_next_envelope_without_a_tick(durable, worker):
    paying(durable, PostponeMessage(0.01)).delay()
    durable.worker.search()
    worker.take().run().report()
    wait_until(lambda: worker.run_jobs(within=1) or sent(durable), "the call is offered again")
    assert Delivery.objects.get().offered_at


def test_a_call_that_is_due_before_the_next_tick_is_offered_at_its_time(durable, worker, waiting):
    [later] = waiting()
    later.update(available_at=in_seconds(0.3))
    worker.search()
    wait_until(lambda: worker.run_jobs(within=1) or later.get().offered_at, "the call is offered")
    assert sent(durable) == [ENVELOPE]


@on_every_database
def test_calls_that_are_given_back_together_are_all_offered(durable, worker, waiting):
    for each in waiting(2):
        each.update(available_at=DatabaseNow())
        worker.main.reception.recovery(outbox_in("default")).follow([each.get().message_id])
    worker.run_jobs()
    assert sent(durable) == [ENVELOPE] * 2


@pytest.mark.parametrize("obstacle", ["offered", "running", "paused"])
def test_a_batch_of_other_calls_does_not_block_those_behind_it(
    durable, worker, waiting, monkeypatch, obstacle
):
    monkeypatch.setattr(offering, "_BATCH", 1)
    columns = {"offered": {"offered_at": in_seconds(600)}, "running": running()}.get(obstacle, {})
    _, ahead, *_ = waiting(4)
    ahead.update(topic="durable-task.shop.other", **columns)
    if obstacle == "paused":
        run("outbox_pause", "--topic", "durable-task.shop.other", "--reason", "maintenance")
    worker.search()
    assert sent(durable) == [ENVELOPE] * 3


def test_a_paused_call_that_could_not_be_parked_gets_no_envelope(
    durable, worker, waiting, store, monkeypatch
):
    waiting()
    run("outbox_pause", "--topic", "durable-task.shop.mail", "--reason", "maintenance")
    monkeypatch.setattr(store, "park", lambda *args: 0)  # Its row is locked for that moment.
    worker.search()
    assert sent(durable) == []


def test_a_call_is_not_offered_to_a_sender_that_would_drop_it(
    durable, worker, waiting, monkeypatch
):
    waiting()
    with monkeypatch.context() as patched:
        patched.setattr(sender, "_BUFFER", -1)
        worker.search()
    worker.run_jobs(within=1)
    assert sent(durable) == [ENVELOPE]


@on_postgresql_and_mysql
def test_a_locked_call_is_offered_once_it_is_unlocked(durable, worker, waiting):
    waiting()
    with locked_deliveries():
        worker.search()
    worker.run_jobs(within=TICK)
    assert sent(durable) == [ENVELOPE]


@pytest.mark.parametrize("rival", ["keeper", "pool"])
def test_a_call_that_a_rival_has_just_offered_or_started_gets_no_envelope(
    durable, worker, waiting, intercept, store, rival
):
    [row] = waiting()
    columns = {"offered_at": DatabaseNow()} if rival == "keeper" else running()
    intercept(store, "update_unlocked", before=[lambda: row.update(**columns)])
    worker.search()
    assert sent(durable) == []


def test_a_lane_that_is_only_examined_gets_its_envelopes(durable, worker, waiting):
    row = waiting()[0].get()
    lanes = store_for().lanes_of([row.pk], {row.destination_id: row.destination.name})
    worker.main.reception.recovery(outbox_in("default")).examine(lanes)
    worker.run_jobs()
    assert sent(durable) == [ENVELOPE]


def test_the_keeper_does_not_load_a_call_that_is_too_large_for_its_envelope(
    worker, waiting, monkeypatch
):
    _, large = waiting(2)
    OutboxMessage.objects.filter(message_id=large.get().message_id).update(size=LARGEST_COPY + 1)
    envelopes = []
    monkeypatch.setattr(
        offering, "send_envelope", lambda _, each, size, group: envelopes.append(each)
    )
    worker.search()
    assert [each.payload is None for each in envelopes] == [False, True]


def test_giving_up_an_envelope_does_not_change_a_running_call(waiting):
    [row] = waiting(offered_at=DatabaseNow(), **running())
    claiming.withdraw(SimpleNamespace(deliveries=row, outbox=outbox_in("default")))
    assert row.get().offered_at


# Envelopes that may be lost.


@pytest.mark.parametrize("column", ["offered_at", "available_at", "lease_expires_at"])
def test_a_call_that_was_held_due_or_claimed_since_the_search_is_not_lost(
    durable, worker, waiting, monkeypatch, column
):
    monkeypatch.setattr(recovery, "_BATCH", 1)
    kept, *_ = waiting(3, offered_at=in_seconds(-60))
    worker.search()
    kept.update(**{column: in_seconds(0.002 if column == "available_at" else 600)})
    before = kept.values().get()
    worker.run_jobs(within=TICK)
    assert (sent(durable), kept.values().get()) == ([ENVELOPE] * 2, before)


def test_a_call_that_a_worker_reports_at_the_last_moment_is_not_lost(
    durable, worker, waiting, intercept
):
    [row] = waiting(offered_at=in_seconds(-60))
    worker.search()
    intercept(lifecycle, "locked_ids", before=[lambda: row.update(offered_at=in_seconds(60))])
    worker.run_jobs(within=TICK)
    assert sent(durable) == []


def test_a_queue_that_has_filled_since_the_search_gets_only_a_marker(durable, worker, waiting):
    waiting(offered_at=in_seconds(-60))
    worker.search()
    Celery(broker="memory://", set_as_current=False).send_task("other", queue=durable.shop.queue)
    worker.run_jobs(within=TICK)
    assert sent(durable) == [MARKER]


def test_a_queue_of_unknown_length_gets_only_a_marker(durable, worker, waiting, intercept):
    intercept(compat, "queue_length", before=[ConnectionError] * 2)
    waiting(offered_at=in_seconds(-60))
    worker.search(), worker.run_jobs(within=TICK)
    assert sent(durable) == [MARKER]


def test_many_calls_that_a_long_queue_could_hold_are_lost_only_at_the_second_marker(
    durable, worker, waiting, monkeypatch
):
    monkeypatch.setattr(recovery, "_DOUBTFUL", 1)
    monkeypatch.setattr(compat, "queue_length", lambda *args: 100)
    waiting(3, offered_at=in_seconds(-60))
    worker.search()
    worker.receive(*durable.shop.take()), worker.run_jobs(within=TICK)
    second, *envelopes = durable.shop.take()
    assert len(envelopes) == 1
    worker.receive(second), worker.run_jobs(within=TICK)
    assert sent(durable) == [ENVELOPE] * 2


def test_a_busy_worker_reports_its_envelope_only_once_the_call_counts_as_offered(
    durable, worker, monkeypatch
):
    paying(durable).delay()
    durable.worker.search(), worker.take()
    monkeypatch.setattr(vouching, "monotonic", lambda: monotonic() + 3600)
    Delivery.objects.update(offered_at=None)
    worker.run_jobs(within=TICK)
    assert Delivery.objects.get().offered_at is None
    Delivery.objects.update(offered_at=in_seconds(-600))
    worker.run_jobs(within=TICK)
    assert Delivery.objects.filter(offered_at__gt=in_seconds(-300)).exists()


# Leases that have ended.


def test_workers_get_time_to_renew_their_leases_after_an_outage(durable, worker):
    paying(durable, SystemExit).delay()
    worker.take().run()
    row = Delivery.objects.all()
    row.update(lease_expires_at=in_seconds(-1))
    worker.search()
    worker.keeper.failed_at["default"] = monotonic() - 1
    worker.run_jobs(within=GRACE)
    assert row.get().is_running
    worker.keeper.failed_at["default"] -= 3600
    worker.run_jobs(within=3600)
    assert (row.get().status, sent(durable)) == ("dead", [])


def test_a_lease_that_was_renewed_and_has_ended_again_gets_a_new_grace(
    durable, worker, waiting, monkeypatch
):
    durable.task("shop.mail")(lambda: None)
    [row] = waiting(**running() | {"lease_expires_at": in_seconds(-120)})
    monkeypatch.setattr(grace, "read_clock", lambda alias: read_clock(alias) - timedelta(minutes=1))
    worker.search()
    row.update(lease_expires_at=in_seconds(-1))
    worker.run_jobs(within=GRACE)
    assert row.get().is_running
