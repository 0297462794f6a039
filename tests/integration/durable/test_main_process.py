"""A worker's main process stores what its pool cannot: lost processes, time limits and shutdowns."""

from time import time

import pytest
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from celery.worker import state
from django.db.models import F

from django_outbox import Event
from django_outbox.durable.envelopes import ENVELOPE, LARGEST_COPY
from django_outbox.models import (
    Delivery,
    OutboxMessage,
    ScheduleTiming,
)
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.schedules import registry, schedule
from tests.support.databases import on_postgresql_and_mysql
from tests.support.durable_shop import booked, outcomes
from tests.support.durable_steps import (
    DONE,
    FAILED,
    INTERRUPTED,
    ORDERED,
    REVOKED,
    locked_deliveries,
    paying,
    request_stop,
    requeue,
    script,
    stored_rows,
    then_book,
)

pytestmark = pytest.mark.slow

# Lost processes.


@pytest.mark.parametrize(
    ("acks_late", "status", "shown"), [(False, "dead", "FAILURE"), (True, "pending", "PENDING")]
)
def test_a_lost_process_fails_the_result_only_of_a_dead_call(
    durable, worker, acks_late, status, shown
):
    result = paying(durable, SystemExit, acks_late=acks_late).delay()
    worker.take().run().lose()
    assert (outcomes(), result.state) == ([(status, "crashed")], shown)
    durable.later()
    assert worker.comes_to_rest()


def test_a_lost_call_is_settled_although_its_acknowledgement_fails(durable, worker):
    paying(durable, SystemExit, acks_late=True).delay()
    [envelope] = durable.shop.take()
    worker.main.receive(envelope.decode()[1], script(BrokenPipeError), ())
    with pytest.raises(BrokenPipeError):
        worker.calls[0].run().lose()
    worker.run_jobs()
    assert outcomes() == [("pending", "crashed")]


def test_a_duplicate_is_forgotten_although_its_acknowledgement_fails(durable, worker):
    paying(durable, acks_late=True).delay()
    [envelope] = durable.shop.take()
    worker.receive(envelope)
    worker.calls[0].run().report()
    worker.main.receive(envelope.decode()[1], script(BrokenPipeError), ())
    with pytest.raises(BrokenPipeError):
        worker.calls[1].run().report()
    worker.receive(envelope)
    assert len(worker.calls) == 3


def test_a_process_that_is_lost_before_its_claim_has_interrupted_nothing(durable, worker):
    paying(durable).delay()
    worker.take().accept().lose()
    worker.search(), durable.work()
    assert (booked(), outcomes()) == ([1], [DONE])


def test_a_process_that_is_lost_after_its_outcome_does_not_block_the_next_call(durable, worker):
    pay = paying(durable)
    pay.apply_async([1], headers=ORDERED), pay.apply_async([2], headers=ORDERED)
    worker.take().run().lose()
    durable.work()
    assert (booked(), outcomes()) == ([1, 2], [DONE, DONE])


def test_an_atomic_call_that_is_lost_after_its_commit_is_done(durable, worker):
    paying(durable, atomic=True, on_success=script(SystemExit)).delay()
    worker.take().run().lose()
    assert (booked(), outcomes()) == ([1], [DONE])


def test_a_revoke_does_not_cut_the_chain_of_a_lost_call_that_has_committed(durable, worker):
    then_book(durable, paying(durable, atomic=True, on_success=script(SystemExit)))
    call = worker.take().run().lose()
    assert outcomes() == [("pending", "crashed")]
    durable.app.control.revoke(call.request.id)
    durable.later()
    assert booked() == [1, 2]


@on_postgresql_and_mysql
def test_a_lost_call_is_settled_once_its_row_is_unlocked(durable, worker):
    paying(durable, SystemExit).delay()
    call = worker.take().run()
    with locked_deliveries():
        call.lose()
    worker.run_jobs(within=1)
    assert outcomes() == [INTERRUPTED]


@pytest.mark.parametrize("obstacle", ["revoked", "unknown"])
def test_a_worker_that_refuses_a_call_does_not_hide_its_interruption(durable, worker, obstacle):
    result = paying(durable, SystemExit).delay()
    worker.take().run()
    if obstacle == "revoked":
        state.revoked.add(result.id)
    else:
        pay = durable.app.tasks.pop("shop.pay")
        durable.later()
        assert outcomes() == [("pending", "unhandled")]  # Only the task's options can decide.
        durable.app.tasks.register(pay)
    durable.later()
    assert outcomes() == [INTERRUPTED]


# Time limits.


@pytest.mark.parametrize(
    ("acks_late", "acknowledges", "status"),
    [(False, False, "dead"), (True, True, "dead"), (True, False, "pending")],
)
def test_a_call_runs_again_after_its_time_limit_only_if_celery_would_redeliver_it(
    durable, worker, acks_late, acknowledges, status
):
    options = dict.fromkeys(["acks_on_failure_or_timeout", "acks_on_timeout"], acknowledges)
    result = paying(durable, SystemExit, acks_late=acks_late, **options).delay()
    worker.take().run().time_out()
    assert (outcomes(), result.failed()) == ([(status, "timed_out")], status == "dead")


def test_a_time_limit_that_the_pool_reports_as_an_error_is_no_crash(durable, worker):
    paying(durable, SystemExit, acks_late=True).delay()
    worker.take().run().lose(TimeLimitExceeded)
    assert outcomes() == [("dead", "timed_out")]


def test_the_second_report_of_a_time_limit_leaves_a_requeued_call_alone(durable, worker):
    paying(durable, SystemExit).delay()
    call = worker.take().run().time_out()
    requeue(), worker.search()
    before = stored_rows()
    call.lose(TimeLimitExceeded)
    assert stored_rows() == before


def test_a_soft_time_limit_leaves_the_call_running(durable, worker):
    paying(durable, SystemExit).delay()
    worker.take().run().time_out(soft=True)
    assert Delivery.objects.get().is_running


# Terminated calls.


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_terminated_call_is_discarded_although_it_may_be_repeated(durable, worker, has_begun):
    paying(durable, SystemExit, acks_late=True).delay()
    call = worker.take()
    call.run() if has_begun else call.accept()
    call.terminate().lose()
    assert outcomes() == [REVOKED]


def test_a_lost_call_that_was_asked_to_stop_is_no_dead_letter(durable, worker):
    paying(durable, SystemExit).delay()
    call = worker.take().run()
    request_stop()
    call.lose()
    assert outcomes() == [REVOKED]


def test_a_call_that_fails_at_a_soft_signal_is_discarded(durable, worker):
    paying(durable, SoftTimeLimitExceeded).delay()
    worker.take().run().terminate().report()
    assert outcomes() == [REVOKED]


def test_a_terminated_duplicate_does_not_discard_a_dead_letter(durable, worker):
    paying(durable, ValueError).delay()
    duplicate = worker.take()
    durable.later()
    duplicate.run().terminate().report()
    assert outcomes() == [FAILED]


def test_a_thread_is_asked_to_stop_because_it_cannot_get_a_signal(durable, worker):
    worker.keeper.pool = "thread"
    paying(durable, SystemExit).delay()
    worker.take().run().terminate()
    assert Delivery.objects.get().stop_requested_at


def test_a_revoke_finds_the_running_call_while_another_envelope_comes_and_goes(durable, worker):
    result = paying(durable, SystemExit).delay()
    [message] = durable.shop.take()
    worker.receive(message)
    first = worker.calls[0].run()
    message.decode()[1][ENVELOPE]["attempts"] += 1
    worker.receive(message)
    assert state.requests[result.id] is first.request
    worker.calls[1].run().report()
    assert state.requests[result.id] is first.request


# Envelopes and the broker's connection.


@pytest.mark.parametrize("acks_late", [False, True])
def test_each_envelope_is_acknowledged_once(durable, worker, acks_late):
    paying(durable, acks_late=acks_late).delay()
    [message] = durable.shop.take()
    for _ in range(2):
        worker.receive(message), worker.receive(message)
        worker.calls.pop().run().report()
    assert (booked(), len(worker.acknowledged)) == ([1], 4)
    assert worker.comes_to_rest()


def test_a_due_envelope_is_no_duplicate_of_one_with_a_countdown(durable, worker):
    paying(durable).delay()
    [message] = durable.shop.take()
    for eta in (time() + 600, 0):
        message.decode()[1][ENVELOPE]["eta"] = eta
        worker.receive(message)
    assert (len(worker.calls), worker.acknowledged) == (2, [])


def reconnect(worker):
    worker.main.disconnect()
    worker.keeper.consumer = worker.consumer


def test_an_envelope_that_is_redelivered_after_a_reconnect_is_no_duplicate(durable, worker):
    paying(durable).delay()
    [message] = durable.shop.take()
    worker.receive(message), reconnect(worker), worker.receive(message)
    assert (len(worker.calls), worker.acknowledged) == (2, [])


@pytest.mark.parametrize(
    "event", [reconnect, lambda worker: worker.keeper.stop(0)], ids=["reconnect", "stop"]
)
def test_a_call_that_is_read_while_the_connection_ends_is_left_to_the_broker(
    durable, worker, intercept, event
):
    intercept(worker.keeper, "in_main_loop", after=[lambda: event(worker)])
    paying(durable).delay(1, "x" * LARGEST_COPY)
    worker.receive(*durable.shop.take())
    assert (worker.calls, worker.acknowledged, outcomes()) == ([], [], [])


@pytest.mark.parametrize("culprit", ["broker", "pool"])
def test_an_error_of_the_broker_or_the_pool_is_not_the_calls_failure(
    durable, worker, intercept, culprit
):
    if culprit == "broker":
        worker.consumer.connection_errors = (OSError,)
        intercept(worker.consumer, "on_task_request", before=[OSError()])
    else:
        intercept(worker.consumer.pool, "apply_async", after=[OSError()])
    paying(durable).delay()
    with pytest.raises(OSError, match=r"^$"):
        worker.take()
    assert (worker.acknowledged, outcomes()) == ([], [])


# Cold shutdowns.


@pytest.mark.parametrize(("pool", "cause"), [("prefork", "crashed"), ("thread", "")])
def test_a_shutdown_settles_only_the_calls_that_it_has_ended(durable, worker, pool, cause):
    worker.keeper.pool = pool
    pay = paying(durable, SystemExit, acks_late=True)
    pay.delay(), pay.delay()
    worker.take().run()
    worker.main.reception.close(), worker.run_jobs()
    assert (outcomes(), worker.acknowledged) == ([("pending", cause)], [])


@pytest.mark.parametrize("starts_first", [False, True])
def test_a_shutdown_settles_a_call_from_before_a_reconnect(durable, worker, starts_first):
    paying(durable, SystemExit).delay()
    steps = [worker.take().run, lambda: reconnect(worker)]
    for step in steps if starts_first else reversed(steps):
        step()
    worker.main.reception.close(), worker.run_jobs()
    assert outcomes() == [INTERRUPTED]


def test_without_beat_a_schedule_becomes_overdue_for_every_observer(durable, worker, monkeypatch):
    monkeypatch.setattr(registry, "_declared", {})
    schedule("closing", event=Event("order.closed", {}), every=60)
    worker.search()
    assert not OutboxMessage.objects.exists()
    assert ScheduleTiming.objects.update(next_due=F("next_due") - 3600) == 1
    assert "schedule_overdue" in [each.code for each in diagnose(collect_status())]
