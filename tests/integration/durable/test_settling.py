"""The outcome of a run is stored once and whole, and never over that of a later run."""

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from uuid import uuid4

import pytest
from celery.backends.base import DisabledBackend
from celery.exceptions import Ignore, SoftTimeLimitExceeded, TaskPredicate
from django.db import IntegrityError, InterfaceError, ProgrammingError, connection, transaction
from kombu.exceptions import OperationalError

from django_outbox.consumers import guard
from django_outbox.consumers.options import MAX_ATTEMPTS
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.limits import Limiter
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.calls.storing import NewCall
from django_outbox.durable.envelopes import ENVELOPE
from django_outbox.durable.worker import attempt, claiming, executing, failures, settling
from django_outbox.exceptions import MessageInProgress
from django_outbox.models import (
    Delivery,
    OutboxMessage,
    ProcessedMessage,
)
from django_outbox.producer import packed
from django_outbox.testing import Outbox
from tests.support.databases import on_every_database, on_postgresql_and_mysql
from tests.support.durable_shop import book, booked, outcomes
from tests.support.durable_steps import (
    DONE,
    FAILED,
    INTERRUPTED,
    ORDERED,
    REVOKED,
    lose_lease,
    paying,
    script,
    sent,
    statuses,
    stored_rows,
    take_over,
    then_book,
)
from tests.support.threads import elsewhere

pytestmark = pytest.mark.slow


def drain():
    Outbox().drain(allow_failures=True)


# Runs that another worker has taken over.


@on_every_database
@pytest.mark.parametrize("retries", [True, False])
def test_a_superseded_run_that_fails_overwrites_nothing(durable, worker, caplog, retries):
    def fail_late():
        lose_lease()
        before.extend(stored_rows())
        raise pay.retry([2], countdown=0) if retries else ValueError

    pay, before = paying(durable, fail_late), []
    pay.delay(1)
    worker.take().run().report()
    assert (stored_rows(), sent(durable), worker.counted) == (before, [], [])
    assert "dead-lettered" not in caplog.text


@on_postgresql_and_mysql
def test_nobody_can_take_over_or_revoke_a_call_while_its_retry_is_stored(durable, intercept, store):
    def find_unlocked():
        with transaction.atomic():
            unlocked.append(list(OutboxMessage.objects.select_for_update(skip_locked=True)))
            unlocked.append(list(Delivery.objects.select_for_update(skip_locked=True)))

    intercept(store, "still_leased", after=[lambda: elsewhere(find_unlocked).result()])
    pay, unlocked = paying(durable, lambda: pay.retry()), []
    pay.delay(), durable.work()
    assert unlocked == [[], []]


@pytest.mark.parametrize("finder", ["keeper", "pool", "drain"])
def test_whoever_has_lost_the_lease_of_an_interrupted_call_does_not_fail_its_result(
    durable, worker, intercept, store, finder
):
    result = paying(durable, SystemExit).delay()
    call = worker.take().run()
    take_over()
    intercept(store, "still_leased" if finder == "drain" else "begin_report", before=[lose_lease])
    {"keeper": call.lose, "pool": durable.later, "drain": drain}[finder]()
    assert (statuses(), result.state) == (["pending"], "PENDING")


@on_every_database
def test_a_late_success_without_next_steps_is_done(durable):
    paying(durable, durable.later).delay()
    durable.work()
    assert (booked(), outcomes()) == ([1], [DONE])


def test_a_recorded_success_that_is_stored_again_does_not_repeat_its_next_step(
    durable, monkeypatch
):
    def store_twice(lease, message, ended):
        settling.store_outcome(lease, message, ended)
        return settling.store_outcome(lease, message, replace(ended, is_recorded=True))

    monkeypatch.setattr(attempt, "store_outcome", store_twice)
    then_book(durable, paying(durable))
    write, written = NewCall.write, []
    monkeypatch.setattr(NewCall, "write", lambda *args: written.append(args) or write(*args))
    durable.work()
    assert (booked(), len(written)) == ([1, 2], 1)


def test_a_time_limit_during_the_clean_up_leaves_no_transaction_open(durable, worker, intercept):
    def turn_autocommit_off():
        transaction.set_autocommit(False)
        intercept(guard, "_clean_up", before=[SoftTimeLimitExceeded])

    paying(durable, after_return=script(turn_autocommit_off)).delay()
    worker.take().run()
    assert transaction.get_autocommit()


def discard():
    take_over()
    assert store_for().discard(Delivery.objects.all())


@pytest.mark.parametrize("atomic", [False, True])
def test_a_late_success_leaves_a_discard_but_continues_its_chain(durable, atomic):
    then_book(durable, paying(durable, atomic=atomic, on_success=script(discard)))
    durable.work()
    assert (booked(), statuses()) == ([1, 2], ["discarded", "done"])


@pytest.mark.parametrize("status", ["done", "discarded"])
def test_a_late_expected_error_does_not_replace_the_stored_cause(durable, status):
    def fail_late():
        (durable.later(), durable.later()) if status == "done" else discard()
        raise KeyError

    paying(durable, fail_late, acks_late=True, throws=(KeyError,)).delay()
    durable.work()
    assert outcomes() == [(status, "crashed")]


def test_an_atomic_call_that_two_workers_continue_makes_its_next_step_once(durable):
    run_elsewhere = script(lambda: (durable.later(), durable.later()))
    then_book(durable, paying(durable, atomic=True, on_success=run_elsewhere))
    durable.work()
    assert booked() == [1, 2]


def test_a_second_success_makes_no_next_step_even_if_the_inbox_refuses_its_row(
    durable, database, intercept
):
    def run_elsewhere():
        durable.later(), durable.later()
        intercept(type(database), "insert_new", before=[IntegrityError])

    then_book(durable, paying(durable, run_elsewhere, acks_late=True))
    durable.work()
    assert booked() == [1, 1, 2]


# Errors while the outcome is stored.


@pytest.mark.parametrize("error", [InterfaceError, MessageInProgress])
def test_the_keeper_stores_an_outcome_once_the_database_is_back(
    durable, worker, intercept, store, error
):
    class Unpicklable(Exception):
        pass

    intercept(store, "end", before=[error, error])
    pay = paying(durable, Unpicklable)
    pay.apply_async([1], headers=ORDERED), pay.apply_async([2], headers=ORDERED)
    worker.take().run().report()
    assert worker.keeper.unsettled  # A warm shutdown waits for these.
    assert worker.comes_to_rest()
    durable.work()
    assert (booked(), outcomes()) == ([1, 2], [FAILED, DONE])


def test_a_lasting_error_in_the_pool_is_an_interruption_at_once(durable, intercept, store):
    intercept(store, "finish_and_record", before=[ProgrammingError] * 10)
    paying(durable).delay()
    durable.work()
    assert (booked(), outcomes()) == ([1], [INTERRUPTED])


def test_a_lasting_error_in_the_keeper_lets_the_lease_end(durable, worker, intercept, store):
    intercept(store, "finish_and_record", before=[InterfaceError, *[ProgrammingError] * 10])
    paying(durable).delay()
    worker.take().run().report()
    assert worker.comes_to_rest()
    durable.later()
    assert (booked(), outcomes()) == ([1], [INTERRUPTED])


@pytest.fixture
def renewed(worker):
    """The tokens of the leases that the worker's keeper renews."""
    tokens = set()
    worker.keeper.leases.keep = lambda lease: tokens.add(lease.token)
    worker.keeper.leases.drop = tokens.discard
    return tokens


@pytest.mark.parametrize("error", [RuntimeError, ProgrammingError, SystemExit])
@pytest.mark.parametrize("ending", ["unsettled", "lost", "not claimed", "claim failed"])
def test_no_lease_is_renewed_if_the_keeper_fails_before_its_job_begins(
    durable, worker, renewed, intercept, store, monkeypatch, ending, error
):
    monkeypatch.setattr(executing, "BRIEFLY", timedelta(0))
    paying(durable).delay()
    call = worker.take()
    if ending == "unsettled":
        intercept(store, "finish_and_record", before=[InterfaceError])
    elif ending != "lost":
        fault = InterfaceError if ending == "not claimed" else RuntimeError
        intercept(claiming, "claim", before=[fault])
    end = call.accept().lose if ending == "lost" else call.run().report
    [token] = renewed

    intercept(OutboxTable, "served", before=[error])
    with pytest.raises(error):
        end()

    assert token not in renewed
    assert not worker.keeper.unsettled


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_failed_job_does_not_hold_up_the_end_of_other_calls(worker, intercept, has_begun):
    seen = []
    endings = worker.keeper.endings(OutboxTable("default"))
    endings.add(script(RuntimeError), on_failure=lambda: seen.append("first failed"))
    endings.add(lambda: seen.append("second ran"), on_failure=lambda: seen.append("second failed"))
    if not has_begun:
        intercept(OutboxTable, "served", before=[RuntimeError])

    with pytest.raises(RuntimeError):
        worker.run_jobs()
    worker.run_jobs()

    assert seen == ["first failed", "second ran"]
    assert not endings.is_busy


def test_a_success_is_reported_although_its_place_cannot_be_freed(durable, worker, intercept):
    intercept(Limiter, "finish", before=[ProgrammingError])
    paying(durable, max_concurrency=1).delay()
    worker.take().run().report()
    assert (outcomes(), len(worker.counted)) == ([DONE], 1)


@pytest.mark.parametrize(
    ("atomic", "errors"), [(False, [InterfaceError]), (True, [IntegrityError])]
)
def test_a_call_is_never_done_without_its_next_step(durable, intercept, atomic, errors):
    then_book(durable, paying(durable, atomic=atomic))
    intercept(NewCall, "write", before=errors)
    durable.work(), durable.later()
    assert (booked(), statuses()) == ([1, 2], ["done", "done"])


def test_a_success_without_an_inbox_row_is_stored_whole_or_not_at_all(durable, intercept):
    then_book(durable, paying(durable))
    intercept(NewCall, "write", before=[IntegrityError, SystemExit])
    durable.work()
    assert (booked(), outcomes()) == ([1], [INTERRUPTED])


@pytest.mark.parametrize(
    ("owner", "name", "status"),
    [(attempt, "caused_by", "done"), (failures, "fault_of", "dead")],
    ids=["before", "after"],
)
def test_an_error_around_the_task_neither_drops_nor_repeats_it(
    durable, intercept, owner, name, status
):
    intercept(owner, name, before=[RuntimeError])
    paying(durable).delay()
    durable.work(), durable.later()
    assert (booked(), statuses()) == ([1], [status])


# Retries and waits.


@pytest.mark.parametrize(("countdown", "envelopes"), [(0, [ENVELOPE]), (3600, [])])
def test_a_retry_gets_one_envelope_unless_its_countdown_is_long(
    durable, worker, countdown, envelopes
):
    pay = paying(durable, lambda: pay.retry(countdown=countdown))
    pay.delay()
    worker.take().run().report()
    assert sent(durable) == envelopes


def test_the_retry_of_a_revoked_call_is_discarded_at_once(durable):
    pay = paying(durable, lambda: result.revoke() or pay.retry(countdown=600))
    result = pay.delay()
    durable.work(), durable.worker.search(), durable.work()
    assert (booked(), outcomes()) == ([1], [REVOKED])


def test_endless_retries_do_not_overflow_the_attempts(durable):
    pay = paying(durable, lambda: pay.retry())
    pay.delay(), durable.worker.search()
    Delivery.objects.update(attempts=MAX_ATTEMPTS - 1)
    durable.work()
    assert (booked(), Delivery.objects.get().attempts) == ([1], MAX_ATTEMPTS - 1)


def test_a_retry_under_another_id_leaves_no_dead_letter(durable):
    pay = paying(durable, lambda: pay.retry([2], task_id=str(uuid4())))
    pay.delay(), durable.work(), durable.later()
    assert (booked(), outcomes()) == ([1, 2], [DONE, DONE])


def test_a_call_that_waits_for_its_service_stores_none_of_its_retries(durable):
    def retry_twice():
        pay.retry(throw=False)
        pay.retry(exc=ConnectionError())

    pay = paying(durable, retry_twice, outage_on=ConnectionError)
    pay.delay(), durable.work(), durable.later()
    assert (booked(), statuses()) == ([1, 1], ["done"])


def test_ignore_is_no_outage_even_if_outage_on_covers_it(durable):
    paying(durable, Ignore, outage_on=TaskPredicate).delay()
    durable.work()
    assert (booked(), outcomes()) == ([1], [DONE])


def test_a_call_waits_for_its_service_although_the_database_is_down_too(durable, intercept):
    def fail():
        intercept(claiming, "shared_connection", before=[InterfaceError])
        raise ConnectionError

    paying(durable, fail, outage_on=ConnectionError).delay()
    durable.work(), durable.later()
    assert (booked(), statuses()) == ([1, 1], ["done"])


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_lost_connection_costs_an_atomic_call_an_attempt_only_once_it_has_begun(
    durable, worker, database, intercept, has_begun
):
    paying(durable, InterfaceError, atomic=True).delay()
    intercept(type(database), "insert_new", before=[] if has_begun else [InterfaceError])
    worker.take().run().report()
    assert (statuses(), Delivery.objects.get().attempts) == (["pending"], int(has_begun))


# Next steps that go through the broker.


@pytest.fixture
def ship(durable):
    durable.configure(DURABLE=["shop.#"])
    return durable.task("depot.ship")(lambda *args: None)


def test_a_run_whose_rival_has_just_succeeded_keeps_no_value_for_more_steps(
    durable, ship, intercept
):
    def succeed_elsewhere():
        row = OutboxMessage.objects.get()
        ProcessedMessage.objects.create(consumer="celery-tasks", message_id=row.message_id)

    intercept(ship, "apply_async", before=[OperationalError])
    paying(durable, succeed_elsewhere).apply_async(link=ship.s())
    assert (durable.work() + durable.later(), booked(), statuses()) == ([], [1], ["done"])


def test_a_done_call_does_not_keep_its_return_value(durable, ship):
    paying(durable, atomic=True).apply_async(link=ship.s())
    assert durable.work() == [ship.name]
    assert not OutboxMessage.objects.get().payload["has_returned"]


def test_a_started_step_is_remembered_by_a_run_that_fails_before_it(durable, ship, intercept):
    wrap, label = (durable.task(name)(lambda: None) for name in ("depot.wrap", "depot.label"))
    (paying(durable).si().set(link=[wrap.si(), label.si()]) | ship.si()).delay()
    intercept(ship, "apply_async", before=[OperationalError])
    intercept(label, "apply_async", before=[None, OperationalError])
    assert durable.work() + durable.later() + durable.later() == [wrap.name, label.name, ship.name]
    assert (booked(), statuses()) == ([1], ["done"])


def test_a_failed_step_is_noticed_although_the_task_has_replaced_its_backend(
    durable, ship, intercept
):
    intercept(ship, "apply_async", before=[OperationalError])
    pay = paying(durable, lambda: setattr(pay, "backend", DisabledBackend(durable.app)))
    pay.apply_async(link=ship.s())
    assert (durable.work() + durable.later(), booked()) == ([ship.name], [1])


def test_a_crash_while_only_steps_are_left_is_no_dead_letter(durable, ship, intercept):
    intercept(ship, "apply_async", before=[OperationalError, SystemExit])
    paying(durable).apply_async(link=ship.s())
    assert durable.work() + durable.later() + durable.later() == [ship.name]
    assert (booked(), statuses()) == ([1], ["done"])


def test_a_task_whose_return_value_cannot_be_kept_is_not_repeated_for_its_step(
    durable, ship, intercept
):
    intercept(ship, "apply_async", before=[OperationalError])
    durable.task("shop.pay")(lambda: book(1) or object()).apply_async(link=ship.s())
    durable.work(), durable.later()
    assert (booked(), statuses()) == ([1], ["dead"])


def test_a_return_value_that_the_server_would_refuse_fails_an_atomic_call(
    durable, ship, monkeypatch
):
    export = durable.task("shop.export", atomic=True)(lambda: book(1) or "x" * packed.ALWAYS_FITS)
    export.apply_async(link=ship.si())
    limit = packed.ALWAYS_FITS, "max_allowed_packet"
    monkeypatch.setattr(packed, "size_limit", lambda connection, text: (len(text), *limit))
    assert (durable.work(), booked(), statuses()) == ([], [], ["dead"])


# Outside a worker.


def test_drain_settles_a_call_that_exits_or_has_expired(durable):
    pay = paying(durable, SystemExit)
    pay.delay(1), pay.apply_async([2], expires=-1)
    drain()
    assert (booked(), outcomes()) == ([1], [INTERRUPTED, ("discarded", "expired")])


def test_drain_leaves_the_call_of_an_unknown_task_for_newer_code(durable):
    paying(durable).delay()
    durable.app.tasks.unregister("shop.pay")
    drain()
    assert (statuses(), Delivery.objects.get().attempts) == (["pending"], 0)


@on_postgresql_and_mysql
def test_drain_stores_an_outcome_on_a_new_connection(durable, intercept, store, monkeypatch):
    monkeypatch.setattr(attempt, "PATIENCE", 10)
    intercept(store, "finish_and_record", before=[lambda: connection.connection.close()])
    paying(durable).delay()
    drain()
    assert (booked(), outcomes()) == ([1], [DONE])


def test_drain_does_not_wait_for_a_lasting_error_to_pass(durable, intercept, store):
    intercept(store, "finish_and_record", before=[ProgrammingError])
    paying(durable).delay()
    with suppress(ProgrammingError):
        drain()
    durable.later()
    assert (booked(), outcomes()) == ([1], [INTERRUPTED])


def test_drain_does_not_close_the_connection_of_its_callers_transaction(
    durable, intercept, store, monkeypatch
):
    monkeypatch.setattr(attempt, "PATIENCE", 10)
    intercept(store, "finish_and_record", before=[MessageInProgress])
    with transaction.atomic(), suppress(MessageInProgress):
        paying(durable).delay()
        drain()
    assert booked() == [1]
