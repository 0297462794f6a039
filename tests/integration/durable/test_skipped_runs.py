"""Nothing is lost if Celery's tracer does not call the task, as with ``worker_deduplicate_successful_tasks``."""

import json

import pytest
from celery import chord
from celery.worker import state

from django_outbox.durable import compat
from tests.support.durable_shop import book, booked
from tests.support.durable_steps import paying, requeue, script, statuses

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _deduplicating(durable):
    durable.app.conf.worker_deduplicate_successful_tasks = True


@pytest.fixture
def ship(durable):
    return durable.task("shop.ship")(book)


def charging(durable, **options):
    """Declare a task that books 1 and returns 2. Its process ends once, after the result is stored."""
    options = {"acks_late": True, "on_success": script(SystemExit), **options}
    return durable.task("shop.charge", **options)(lambda: book(1) or 2)


@pytest.mark.parametrize("options", [{}, {"atomic": True}, {"trail": False}])
def test_the_chain_and_the_callbacks_continue_once(durable, ship, options):
    (charging(durable, **options).s().set(link=[ship.si(3)]) | ship.s()).delay()
    durable.work(), durable.later()
    assert (sorted(booked()), statuses()) == ([1, 2, 3], ["done"] * 3)


def test_a_step_that_is_not_durable_is_not_sent_again(durable, ship):
    durable.configure(DURABLE=["shop.charge"])
    (charging(durable).s() | ship.s()).delay()
    assert (durable.work() + durable.later(), statuses()) == (["shop.ship"], ["done"])


@pytest.mark.parametrize("error", [None, SystemExit, ConnectionError])
def test_the_body_of_a_chord_runs_once(durable, ship, intercept, error):
    intercept(durable.app.backend, "on_chord_part_return", before=[error])
    chord([charging(durable).s()], ship.si(3)).delay()
    durable.work(), durable.later(), durable.later()
    assert booked() == [1, 3]


def test_the_call_waits_while_its_result_cannot_be_read(durable, ship, intercept, outbox_settings):
    outbox_settings(CONSUMERS={"BACKOFF_BASE": 300})
    (charging(durable).s() | ship.s()).delay()
    durable.work()
    intercept(durable.app.backend, "get_task_meta", before=[ConnectionError])
    durable.later()
    assert statuses() == ["pending"]
    durable.later()
    assert booked() == [1, 2]


def test_celery_skips_a_call_without_next_steps(durable):
    charging(durable, on_success=script(SystemExit, lambda: book(9))).delay()
    durable.work(), durable.later()
    assert (booked(), statuses()) == ([1], ["done"])


@pytest.mark.canary
def test_a_task_without_a_result_runs_again_and_knows_that(durable, ship):
    seen, crash = [], script(SystemExit)

    @durable.task("shop.charge", acks_late=True, bind=True)
    def charge(self):
        seen.append(self.request.delivery_info["redelivered"])
        state.successful_requests.add(self.request.id)  # An earlier call may have had this id.
        crash()

    (charge.s() | ship.si(2)).delay()
    durable.work(), durable.later()
    assert (seen, booked()) == ([False, True], [2])


def test_an_old_result_does_not_end_a_requeued_call(durable):
    result = paying(durable, ValueError, SystemExit, acks_late=True).delay()
    durable.work()
    durable.app.backend.store_result(result.id, None, "SUCCESS")
    requeue(), durable.later(), durable.later()
    assert (booked(), statuses()) == ([1, 1, 1], ["done"])


def test_an_old_result_does_not_end_an_atomic_task_that_was_rolled_back(durable):
    result = paying(durable, SystemExit, acks_late=True, atomic=True).delay()
    durable.app.backend.store_result(result.id, None, "SUCCESS")
    durable.work(), durable.later()
    assert (booked(), statuses()) == ([1], ["done"])


@pytest.mark.canary
@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_a_call_that_the_tracer_refuses_is_a_dead_letter(durable, monkeypatch):
    trace = compat.trace

    def without_keywords(app, name, task_id, fields, body, *encoding):
        return trace(app, name, task_id, fields, json.dumps([[], None, {}]), *encoding)

    monkeypatch.setattr(compat, "trace", without_keywords)
    paying(durable).delay()
    durable.work()
    assert (booked(), statuses()) == ([], ["dead"])
