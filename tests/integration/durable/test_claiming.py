"""An envelope starts its call only if the row allows that, and a call that has not begun is given back."""

import signal

import pytest
from celery.exceptions import Reject, SoftTimeLimitExceeded
from celery.worker import state
from django.db import InterfaceError, connection

from django_outbox.consumers.outages import IN_A_ROW
from django_outbox.deliveries.limits import Limiter
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.envelopes import LARGEST_COPY
from django_outbox.exceptions import PostponeConsumer
from django_outbox.models import (
    Delivery,
    Destination,
    Outage,
    OutboxMessage,
)
from tests.support.databases import on_every_database, on_postgresql_and_mysql
from tests.support.durable_shop import book, booked, outcomes
from tests.support.durable_steps import (
    DONE,
    REVOKED,
    in_seconds,
    locked_deliveries,
    lose_lease,
    paying,
    request_stop,
    requeue,
    script,
    sent,
    statuses,
)
from tests.support.stored_calls import run

pytestmark = pytest.mark.slow


def test_an_envelope_from_before_a_requeue_cannot_discard_the_call(durable):
    result = paying(durable, ValueError).delay()
    [old] = durable.shop.take()
    durable.shop.answer(old)
    state.revoked.add(result.id)
    requeue()
    durable.shop.answer(old), durable.later()
    assert (booked(), statuses()) == ([1, 1], ["done"])


def test_a_large_call_that_was_read_before_a_retry_does_not_run_the_old_arguments(durable, worker):
    pay = paying(durable, lambda: pay.retry([2], countdown=0))
    pay.delay(1, "x" * LARGEST_COPY)
    [message] = durable.shop.take()
    worker.receive(message), durable.shop.answer(message)
    worker.calls[0].run().report()
    durable.later()
    assert booked() == [1, 2]


def test_an_envelope_stays_valid_when_its_row_is_encrypted_again(durable, settings):
    paying(durable).delay()
    [message] = durable.shop.take()
    old = settings.OUTBOX_ENCRYPTION["KEYRINGS"]["default"].replace("primary", "retired")
    new = "calls:primary:8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA="
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": f"{new},{old}"}}
    run("outbox_reencrypt", "--database", connection.alias)
    durable.shop.answer(message)
    assert booked() == [1]


def test_a_call_whose_envelope_came_too_early_gets_another_when_it_is_due(durable):
    paying(durable).delay()
    durable.worker.search()
    Delivery.objects.update(available_at=in_seconds(3600))
    durable.work()
    assert booked() == []
    Delivery.objects.update(available_at=in_seconds(-1))
    durable.worker.search(), durable.work()
    assert booked() == [1]


def test_a_call_whose_message_was_deleted_is_a_dead_letter(durable, worker):
    paying(durable).delay()
    worker.search()
    OutboxMessage.objects.all().delete()
    worker.take().run().report()
    assert (booked(), outcomes()) == ([], [("dead", "malformed")])


def test_a_call_runs_although_nobody_has_stored_its_consumer(durable, worker):
    paying(durable).delay()
    Destination.objects.all().delete()
    worker.take().run().report()
    assert (booked(), outcomes()) == ([1], [DONE])


def test_a_call_that_was_asked_to_stop_does_not_start(durable):
    paying(durable).delay()
    durable.worker.search()
    request_stop()
    durable.work()
    assert (booked(), outcomes()) == ([], [REVOKED])


def test_a_revoked_call_does_not_wait_for_its_countdown(durable):
    paying(durable).apply_async(countdown=600).revoke()
    durable.worker.search(), durable.work()
    assert (booked(), outcomes()) == ([], [REVOKED])


def test_a_requeue_by_id_cancels_a_revoke_that_came_too_late(durable):
    result = paying(durable, lambda: result.revoke() or 1 / 0).delay()
    durable.work()
    run("outbox_dead_letters", "--requeue", "--id", OutboxMessage.objects.get().message_id)
    durable.later()
    assert (booked(), statuses()) == ([1, 1], ["done"])


def test_the_retries_from_before_a_requeue_do_not_return_after_a_crash(durable):
    steps = [lambda: pay.retry(), ValueError, SystemExit, lambda: book(pay.request.retries)]
    pay = paying(durable, *steps, acks_late=True)
    pay.delay()
    durable.work(), durable.later(), requeue(), durable.later(), durable.later()
    assert booked() == [1, 1, 1, 1, 0]
    assert list(OutboxMessage.objects.get().payload["call"]) == ["$jwe"]


def test_a_call_that_is_in_the_inbox_does_not_run_again(durable):
    paying(durable).delay()
    durable.work()
    Delivery.objects.update(status="pending", finished_at=None)
    durable.later()
    assert (booked(), outcomes()) == ([1], [DONE])


# Pauses, limits and outages.


def test_the_call_of_a_paused_consumer_waits_without_an_envelope_until_the_resume(durable, worker):
    paying(durable).delay()
    run("outbox_pause", "--consumer", "celery-tasks", "--reason", "maintenance")
    worker.take().run().report()
    assert (booked(), sent(durable)) == ([], [])
    run("outbox_resume", "--consumer", "celery-tasks")
    worker.search(), durable.work()
    assert booked() == [1]


def test_a_postponed_task_starts_no_further_call(durable):
    pay = paying(durable, PostponeConsumer(3600))
    pay.delay(1), pay.delay(2)
    durable.work()
    assert (booked(), statuses()) == ([1], ["pending", "pending"])


def test_a_finished_call_gives_its_place_to_the_next_one(durable, worker):
    pay = paying(durable, max_concurrency=1)
    pay.delay(1), pay.delay(2), durable.shop.take()
    durable.worker.search()
    Delivery.objects.update(available_at=in_seconds(-60))
    worker.take().run().report()
    durable.work()
    assert booked() == [1, 2]


def test_a_call_that_is_discarded_after_its_claim_neither_runs_nor_uses_the_rate(
    durable, intercept, store
):
    intercept(store, "start", before=[lambda: store_for().discard(Delivery.objects.all())])
    pay = paying(durable, max_rate="1/h")
    for amount in (1, 2):
        pay.delay(amount), durable.worker.search(), durable.work()
    assert booked() == [2]


@pytest.fixture
def in_outage(durable):
    """A task whose service is down, and whose next probe is due in an hour."""
    pay = paying(durable, *[ConnectionError] * IN_A_ROW, outage_on=ConnectionError)
    for _ in range(IN_A_ROW):
        pay.delay()
    for each in durable.shop.take():
        durable.shop.answer(each)
    Delivery.objects.update(available_at=in_seconds(3600))
    Outage.objects.update(probe_at=in_seconds(3600))
    return pay


def test_an_outage_starts_no_new_call_and_counts_no_attempt(durable, in_outage):
    in_outage.delay(2), durable.work()
    assert 2 not in booked()
    assert {each.attempts for each in Delivery.objects.all()} == {0}


@pytest.mark.parametrize("error", [ValueError, Reject])
def test_a_probe_that_fails_for_another_reason_ends_the_outage(durable, error):
    pay = paying(durable, *[ConnectionError] * IN_A_ROW, error, outage_on=ConnectionError)
    for _ in range(IN_A_ROW):
        pay.delay(), durable.work()
    Outage.objects.update(probe_at=in_seconds(-1))
    pay.delay(2), durable.work()
    assert (2 in booked(), Outage.objects.get().since) == (True, None)


def test_a_probe_that_succeeds_ends_the_outage(durable, in_outage):
    Outage.objects.update(probe_at=in_seconds(-1))
    in_outage.delay(2), durable.work()
    assert (2 in booked(), Outage.objects.get().since) == (True, None)


def test_a_probe_that_cannot_start_makes_way_for_another(durable, in_outage, intercept, store):
    Outage.objects.update(probe_at=in_seconds(-1))
    intercept(store, "start", before=[lose_lease])
    in_outage.delay(2), in_outage.delay(3)
    durable.work(), durable.worker.search(), durable.work()
    assert (2 in booked(), Outage.objects.get().since) == (False, None)


# Errors before the task has begun.


@on_every_database
def test_a_claim_whose_answer_was_lost_is_no_interruption(durable, worker, intercept, store):
    intercept(store, "claim_call", after=[InterfaceError])
    paying(durable).delay()
    worker.take().run().report()
    assert (booked(), outcomes(), Delivery.objects.get().attempts) == ([1], [DONE], 1)


@pytest.mark.parametrize("when", ["before the claim", "after the claim", "before the run"])
def test_a_call_that_never_began_is_offered_again(durable, worker, intercept, store, when):
    owner, name = (Limiter, "wait") if when == "before the run" else (store, "claim_call")
    intercept(owner, name, **{when.split()[0]: [RuntimeError]})
    paying(durable).delay()
    worker.search()
    worker.take().run().report()
    assert booked() == []
    durable.work()
    assert (booked(), outcomes(), Delivery.objects.get().attempts) == ([1], [DONE], 1)
    assert worker.comes_to_rest()


@on_postgresql_and_mysql
def test_a_call_whose_row_stays_locked_is_tried_again(durable, worker):
    paying(durable).delay()
    worker.search()
    with locked_deliveries():
        call = worker.take().run()
    call.report(), worker.take().run().report()
    assert (booked(), outcomes()) == ([1], [DONE])


@pytest.mark.parametrize(("step", "effects"), [("claim_call", []), ("finish_and_record", [1])])
def test_the_soft_time_limit_interrupts_no_bookkeeping_and_no_task_starts_after_it(
    durable, worker, intercept, store, monkeypatch, caplog, step, effects
):
    monkeypatch.setattr("celery.utils.log.current_process_index", lambda *args: 1)
    intercept(store, step, before=[lambda: signal.raise_signal(signal.SIGUSR1)])
    paying(durable).delay()
    handler = signal.signal(signal.SIGUSR1, script(SoftTimeLimitExceeded))
    try:
        worker.take().run().report()
    finally:
        signal.signal(signal.SIGUSR1, handler)
    assert (booked(), "SoftTimeLimitExceeded" in caplog.text) == (effects, False)
    for again in worker.calls[1:]:
        again.run().report()
    assert (booked(), outcomes()) == ([1], [DONE])
