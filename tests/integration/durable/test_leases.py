"""A running call keeps its lease, and only the worker that has the lease changes the call."""

import threading
from datetime import timedelta
from uuid import uuid4

import pytest
from django.db import InterfaceError

from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.connection_cache import share_connections
from django_outbox.deliveries import leases
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.worker import executing
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.models import Delivery, OutboxMessage, Status
from tests.support.databases import on_every_database
from tests.support.durable_shop import outcomes
from tests.support.durable_steps import (
    DONE,
    REVOKED,
    in_seconds,
    lose_lease,
    paying,
    request_stop,
    stored_rows,
    take_over,
)
from tests.support.stored_calls import delivered, in_outbox
from tests.support.threads import elsewhere, wait_for, wait_until

pytestmark = pytest.mark.slow

MINUTE = timedelta(minutes=1)


def claim(message, *, starts=True):
    lease = Lease.new(MINUTE, "test")
    return store_for().claim_call(message.message_id, "mail", 0, lease, starts=starts)[0]


CHANGES = {
    "change_lane": lambda store, call: store.change_lane(call, "other", 1),
    "end": lambda store, call: store.end(call, Status.DEAD, 1, "failed"),
    "release": lambda store, call: store.release([call]),
    "renew": lambda store, call: store.renew(Delivery.objects.all(), [call.token], MINUTE * 2),
    "retry": lambda store, call: store.retry(call, MINUTE, 1, "failed"),
    "take_over": lambda store, call: store.take_over(Delivery.objects.all()),
    "undo_claim": lambda store, call: store.undo_claim(call.message.id, call.token),
}


@on_every_database
def test_nothing_changes_a_call_that_another_worker_has_leased(database):
    call = claim(*in_outbox())
    call.may_have_run = True
    lose_lease()
    before = stored_rows()
    for name, change in CHANGES.items():
        change(store_for(), call)
        assert stored_rows() == before, name


@on_every_database
def test_a_claimed_call_cannot_be_claimed_again_until_the_claim_is_undone(database):
    [message] = in_outbox()
    call = claim(message, starts=False)
    assert claim(message) is None
    store_for().undo_claim(message.message_id, call.token)
    assert claim(message).failures == 0


@on_every_database
@pytest.mark.parametrize("column", ["started_at", "stop_requested_at"])
def test_a_claim_does_not_start_a_call_that_must_be_reviewed(database, column):
    claim(*delivered(**{column: DatabaseNow()}))
    assert Delivery.objects.values_list("is_running", "attempts").get() == (False, 0)


@on_every_database
def test_a_claim_publishes_no_discarded_or_ordered_call(database):
    messages = in_outbox(status="discarded") + in_outbox(aggregate_type="order", aggregate_id="7")
    assert ([claim(each) for each in messages], outcomes()) == ([None, None], [])


@on_every_database
def test_a_claim_leaves_the_message_to_a_relay_that_has_leased_it(database):
    [message] = in_outbox(lease_token=uuid4(), lease_expires_at=in_seconds(60))
    assert claim(message)
    assert OutboxMessage.objects.get().status == "pending"


def test_a_call_that_is_released_after_it_has_run_is_interrupted(database):
    [message] = in_outbox()
    call = claim(message)
    call.must_not_repeat = True
    store_for().release([call])
    take_over()
    assert claim(message).was_interrupted


def is_leased():
    return Delivery.objects.filter(lease_expires_at__gt=DatabaseNow()).exists()


def test_the_keeper_renews_the_lease_of_a_call_in_the_pool(durable, worker, watcher, request):
    worker.keeper.leases = leases.Leases()
    request.addfinalizer(worker.keeper.leases.clear)
    paying(durable, SystemExit).delay()
    worker.take().run()
    outlast_the_lease()
    assert is_leased()


# The pool's process. No keeper runs while these tasks do.


@pytest.fixture
def watcher(durable, monkeypatch):
    """Make the renewals and the checks for a stop quick."""
    monkeypatch.setattr(leases, "_REVIEW_INTERVAL", 0.02)
    monkeypatch.setattr(leases, "_QUERY_INTERVAL", 0.02)
    yield
    agenda.finish(Track("leases", "default", is_urgent=True))


def outlast_the_lease():
    Delivery.objects.filter(is_running=True).update(lease_expires_at=in_seconds(-1))
    wait_until(is_leased, "the lease is renewed")


def test_a_process_without_a_keeper_renews_its_own_lease(durable, watcher):
    pay = paying(durable, outlast_the_lease, outlast_the_lease)
    for _ in range(2):
        pay.delay(), durable.work()
    assert outcomes() == [DONE, DONE]


def test_a_renewal_that_fails_is_repeated(durable, watcher, intercept, store):
    intercept(store, "renew", before=[InterfaceError])
    paying(durable, outlast_the_lease).delay()
    durable.work()
    assert outcomes() == [DONE]


def test_a_stop_for_another_workers_run_disturbs_no_renewal(durable, watcher):
    def run_second_call():
        lose_lease(), request_stop()
        pay.delay(), durable.work()

    pay = paying(durable, run_second_call, outlast_the_lease)
    pay.delay(), durable.work()
    assert outcomes() == [DONE, DONE]


def test_a_stop_that_comes_too_late_does_not_hit_the_threads_next_call(durable, watcher, intercept):
    def end_while_being_stopped():
        request_stop()
        wait_for(is_stopping, "the watcher has seen the request")

    def delay_the_stop():
        is_stopping.set()
        wait_for(has_moved_on, "the next call has begun")

    share_connections(2)  # The watcher holds one while it is delayed.
    is_stopping, has_moved_on = threading.Event(), threading.Event()
    intercept(executing, "running_in", before=[delay_the_stop])
    pay = paying(
        durable, end_while_being_stopped, lambda: has_moved_on.set() or outlast_the_lease()
    )
    pay.delay(), pay.delay(), durable.work()
    assert outcomes() == [DONE, DONE]


@pytest.mark.parametrize(("has_returned", "outcome"), [(False, REVOKED), (True, DONE)])
def test_a_stop_discards_a_call_unless_its_task_has_returned(
    durable, watcher, has_returned, outcome
):
    def get_stopped(*args):
        elsewhere(lambda: is_waiting.wait(60) and request_stop())
        try:
            wait_until(is_waiting.set, "the task is interrupted")
        except BaseException:
            raise ValueError from None

    is_waiting = threading.Event()
    pay = paying(durable, on_success=get_stopped) if has_returned else paying(durable, get_stopped)
    pay.delay(), durable.work()
    assert outcomes() == [outcome]
