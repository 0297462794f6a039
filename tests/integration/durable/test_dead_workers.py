"""A keeper settles the calls of a dead worker, although nobody reads their queue."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
from celery import chord
from celery.exceptions import WorkerLostError
from django.db import OperationalError

from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.grace import GRACE
from django_outbox.durable.envelopes import ENVELOPE
from django_outbox.durable.worker import attempt
from django_outbox.models import Delivery, OutboxMessage, Quota
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.diagnoses.deliveries import wait_for_worker
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.monitoring.tallies import count_deliveries
from tests.support.databases import on_every_database
from tests.support.durable_shop import book, booked, outcomes
from tests.support.durable_steps import (
    DONE,
    INTERRUPTED,
    ORDERED,
    REVOKED,
    SteppedWorker,
    in_seconds,
    paying,
    request_stop,
    script,
    sent,
    statuses,
    stored_rows,
    take_over,
    then_book,
)
from tests.support.tenants import OWN_TABLES, active, tenant

pytestmark = pytest.mark.slow


def end_leases():
    assert Delivery.objects.filter(is_running=True).update(lease_expires_at=in_seconds(-1))
    Quota.objects.update(not_before=in_seconds(-1))


def die(durable):
    """Start the queue's call in a worker that is never heard of again."""
    dying = SteppedWorker(durable.shop)
    dying.take()
    dying.calls[0].run()
    end_leases()


def search(*workers):
    for each in workers:
        each.search()
    for each in workers:
        each.run_jobs(within=GRACE)


def reported():
    found = diagnose(collect_status(with_brokers=False))
    return [each.task for each in found if each.code == "call_interrupted"]


def logged(caplog):
    return [it.message for it in caplog.records if getattr(it, "event", "") == "call_interrupted"]


@on_every_database
def test_one_of_two_keepers_reports_the_failure_to_celery(durable, worker):
    seen, events = [], []
    worker.consumer.event_dispatcher = SimpleNamespace(
        enabled=True, send=lambda name, **fields: events.append(name)
    )
    undo = durable.task("shop.undo")(lambda request, error, traceback: seen.append(request.id))
    result = paying(durable, SystemExit).apply_async(link_error=undo.s())
    die(durable)
    assert reported() == ["shop.pay"]
    search(worker, SteppedWorker(durable.shop))
    assert (outcomes(), sent(durable), reported()) == ([INTERRUPTED], [], [])
    assert (type(result.result), seen, events) == (WorkerLostError, [result.id], ["task-failed"])


def test_the_error_callback_runs_in_the_calls_tenant(durable, worker, settings):
    settings.OUTBOX_TENANTS, seen = OWN_TABLES, []
    undo = durable.task("shop.undo")(lambda request, error, traceback: seen.append(active.get()))
    with tenant("acme"):
        paying(durable, SystemExit).apply_async(link_error=undo.s())
    die(durable)
    worker.main._outboxes = lambda: {"default": [OutboxTable("default", "acme")]}
    search(worker)
    assert seen == ["acme"]


def undoing(durable, seen, *steps):
    """Return an error callback. ``KeyboardInterrupt`` among its steps stands for its worker's death."""
    take_step = script(*steps)

    @durable.task("shop.undo")
    def undo(request, error, traceback):
        take_step()
        seen.append(request.id)

    return undo.s()


@on_every_database
@pytest.mark.parametrize("found_by", ["keeper", "envelope", "lost process", "time limit"])
def test_a_crash_in_an_error_callback_repeats_it(durable, worker, found_by):
    undo = undoing(durable, seen := [], KeyboardInterrupt)
    result = paying(durable, SystemExit).apply_async(link_error=undo)
    call, other = worker.take().run(), SteppedWorker(durable.shop)
    notice = {
        "keeper": lambda: (end_leases(), search(other)),
        "envelope": lambda: (take_over(), search(other), other.take().run().report()),
        "lost process": call.lose,
        "time limit": call.time_out,
    }
    with pytest.raises(KeyboardInterrupt):
        notice[found_by]()
    end_leases(), search(SteppedWorker(durable.shop))
    assert (booked(), outcomes(), seen) == ([1], [INTERRUPTED], [result.id])


def test_a_crash_before_the_result_of_an_expired_call_loses_nothing(durable, worker, intercept):
    result = paying(durable).apply_async(expires=-1)
    intercept(type(durable.app.backend), "mark_as_revoked", before=[KeyboardInterrupt])
    with pytest.raises(KeyboardInterrupt):
        worker.take()
    Delivery.objects.update(lease_expires_at=in_seconds(-1))
    durable.later()
    assert (booked(), outcomes(), result.state) == ([], [("discarded", "expired")], "REVOKED")


def test_an_error_callback_that_kills_each_worker_is_given_up_alone(durable, caplog):
    pay, seen = paying(durable, SystemExit, SystemExit), []

    @durable.task("shop.kill")
    def kill(request, error, traceback):
        raise KeyboardInterrupt

    for callback in kill.s(), undoing(durable, seen):
        result = pay.apply_async(link_error=callback)
        die(durable)
    for _ in range(30):
        if "pending" in statuses():
            with suppress(KeyboardInterrupt):
                end_leases(), search(SteppedWorker(durable.shop))
    assert (outcomes(), seen) == ([INTERRUPTED] * 2, [result.id])
    assert Delivery.objects.latest("id").attempts == 1
    assert caplog.text.count("each worker that reported this") == 1


def test_the_chord_fails(durable, worker):
    result = chord([paying(durable, SystemExit).si()], durable.task("shop.book")(book).si(2))()
    die(durable)
    search(worker)
    assert result.state == "FAILURE"


@pytest.mark.parametrize("option", ["acks_late", "atomic"])
def test_a_task_that_allows_it_is_repeated(durable, worker, option):
    result = paying(durable, SystemExit, **{option: True}).delay()
    die(durable)
    search(worker)
    assert (outcomes(), result.state) == ([("pending", "crashed")], "PENDING")
    durable.later()
    assert (statuses(), Delivery.objects.get().attempts) == (["done"], 2)


@pytest.mark.parametrize(("options", "headers"), [({}, ORDERED), ({"max_concurrency": 1}, {})])
def test_the_call_that_waits_for_it_runs(durable, worker, options, headers):
    pay = paying(durable, SystemExit, **options)
    pay.apply_async([1], headers=headers), pay.apply_async([2], headers=headers)
    die(durable)
    search(worker)
    assert outcomes()[0] == INTERRUPTED
    durable.later()
    assert (booked(), outcomes()) == ([1, 2], [INTERRUPTED, DONE])


def test_a_call_that_was_asked_to_stop_is_not_repeated(durable, worker):
    result = paying(durable, SystemExit, acks_late=True).delay()
    SteppedWorker(durable.shop).take().run()
    request_stop(), end_leases(), search(worker)
    assert (outcomes(), result.state) == ([REVOKED], "REVOKED")


def test_a_late_success_clears_the_interruption(durable, worker):
    def freeze():
        end_leases(), search(worker)
        assert outcomes() == [INTERRUPTED]

    then_book(durable, paying(durable, freeze))
    durable.work()
    assert (booked(), outcomes()) == ([1, 2], [DONE, DONE])


def test_a_keeper_without_the_task_only_reports_the_call(durable, worker, monkeypatch, caplog):
    result = paying(durable, SystemExit).delay()
    die(durable)
    before = stored_rows()
    with monkeypatch.context() as patched:
        patched.delitem(durable.app.tasks, "shop.pay")
        search(worker), search(worker)
    [line] = logged(caplog)
    assert f"shop.pay[{result.id}]" in line
    assert (stored_rows(), sent(durable), reported()) == (before, [], ["shop.pay"])

    other = SteppedWorker(durable.shop)
    other.main._tick()  # The first worker has just searched, but that must not take its turn.
    other.run_jobs(), other.run_jobs(within=GRACE)
    assert (outcomes(), result.state) == ([INTERRUPTED], "FAILURE")


def test_a_keeper_without_the_key_leaves_the_call_to_its_queue(durable, worker, settings, caplog):
    result = paying(durable, SystemExit).delay()
    die(durable)
    keys, settings.OUTBOX_ENCRYPTION = settings.OUTBOX_ENCRYPTION, {"KEYRINGS": {"default": ""}}
    search(worker), search(worker)
    settings.OUTBOX_ENCRYPTION = keys
    assert (len(logged(caplog)), reported()) == (1, ["shop.pay"])
    durable.work()
    assert (booked(), outcomes(), result.state) == ([1], [INTERRUPTED], "FAILURE")


def test_a_call_whose_message_was_deleted_is_dead(durable, worker):
    paying(durable, SystemExit).delay()
    die(durable)
    OutboxMessage.objects.all()._raw_delete("default")
    search(worker)
    assert outcomes() == [("dead", "malformed")]


@pytest.mark.parametrize(("errors", "outcome"), [([], DONE), ([OperationalError], INTERRUPTED)])
def test_a_call_that_the_pool_forgets_at_a_reconnect_still_ends(
    durable, worker, intercept, errors, outcome
):
    """Celery's pool forgets a job whose start it has not read, so the main process hears nothing of it."""
    paying(durable).delay()
    call = worker.take()
    call.accept = worker.main.reception.disconnect
    intercept(attempt, "store_outcome", before=errors)
    call.run()
    if errors:
        end_leases()
    search(worker)
    assert (booked(), outcomes()) == ([1], [outcome])
    assert ENVELOPE not in sent(durable)


@on_every_database
def test_a_call_does_not_count_as_waiting_during_its_grace_period(durable):
    def waited():
        return wait_for_worker(count_deliveries()["task", "shop.pay"]).total_seconds()

    paying(durable, SystemExit).delay()
    die(durable)
    Delivery.objects.update(available_at=in_seconds(-3600), lease_expires_at=in_seconds(-1))
    assert waited() == 0
    Delivery.objects.update(lease_expires_at=in_seconds(-600))
    assert waited() >= 3600
