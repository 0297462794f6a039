"""A call keeps its place: later calls do not overtake it while it waits for its row."""

import pytest
from django.db import InterfaceError

from django_outbox.durable.envelopes import ENVELOPE, LARGEST_COPY
from django_outbox.durable.worker import line, opening, reception, waiting
from django_outbox.durable.worker.queues import Route
from tests.support.databases import on_postgresql_and_mysql
from tests.support.durable_shop import book, booked
from tests.support.durable_steps import (
    locked_deliveries,
    paying,
    sent,
)
from tests.support.lined_worker import call, clock, worker

__all__ = ["call", "clock", "worker"]
pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("is_flushed", "order"), [(False, [1, 2, 10, 3]), (True, [1])])
def test_a_lost_broker_affects_calls_as_it_does_other_tasks(worker, call, is_flushed, order):
    call(1, 2), worker.take()
    worker.line.join(line.Place(lambda: book(10), Route("", 0)))
    call(3), worker.take()
    worker.is_flushed = is_flushed
    worker.main.disconnect()
    assert worker.finish() == order


def test_a_call_that_must_be_loaded_is_not_overtaken(durable, worker, call):
    paying(durable).delay(1, "x" * LARGEST_COPY), call(2)
    for each in durable.shop.take():
        worker.main.receive(each.decode()[1], lambda: None, ())
    worker.run_jobs()
    assert worker.finish() == [1, 2]


@on_postgresql_and_mysql
@pytest.mark.parametrize(("tries", "order", "envelopes"), [(1, [1, 2], []), (0, [2], [ENVELOPE])])
def test_a_locked_call_keeps_its_place_for_some_tries(
    durable, worker, call, monkeypatch, tries, order, envelopes
):
    monkeypatch.setattr(reception, "_TRIES", tries)
    call(1, 2), worker.search(), worker.take()
    with locked_deliveries():
        refused = worker.calls.pop().run()
    refused.report(), worker.line.advance()
    assert (worker.finish(), sent(durable)) == (order, envelopes)


@pytest.fixture
def outage(durable, worker, call, store, monkeypatch):
    """Let the first of two calls meet an outage. Return the function that ends it."""

    def refuse(*args, **kwargs):
        raise InterfaceError

    def end():
        patched.undo()
        worker.run_jobs(within=1)

    call(1, 2), worker.search(), worker.take()
    with monkeypatch.context() as patched:
        patched.setattr(store, "claim_call", refuse)
        patched.setattr(worker.keeper, "failed_at", {"default": float("inf")})
        worker.step()
        yield end


def test_calls_keep_their_order_through_an_outage_but_soon_let_other_tasks_pass(
    worker, outage, clock
):
    worker.line.join(line.Place(lambda: book(10), Route("", 0)))
    worker.line.advance()
    assert booked() == []
    clock.now += line.BLOCKS_OTHERS + 1
    worker.run_jobs(within=line.BLOCKS_OTHERS + 1)
    assert (booked(), worker.calls) == ([10], [])
    outage()
    assert (worker.finish(), len(worker.acknowledged)) == ([10, 1, 2], 2)


def test_a_long_outage_frees_the_prefetched_messages(durable, worker, outage, clock):
    clock.now += waiting.PATIENCE + 1
    worker.run_jobs(within=waiting.PATIENCE)
    assert (worker.finish(), len(worker.acknowledged)) == ([], 2)
    outage(), worker.take()
    assert sorted(worker.finish()) == [1, 2]


def test_a_worker_that_stops_during_an_outage_replaces_the_acknowledged_envelope(
    durable, worker, outage
):
    worker.main.disconnect()
    assert sent(durable) == [ENVELOPE]


def test_a_call_that_can_never_be_loaded_does_not_block_the_line(durable, worker, call, intercept):
    intercept(opening.Opener, "_load", before=[RuntimeError])
    paying(durable).delay(1, "x" * LARGEST_COPY)
    with pytest.raises(RuntimeError):
        worker.take()
    call(2), worker.take()
    assert 2 in worker.finish()


def test_a_message_that_has_left_does_not_count_as_waiting(clock):
    route, waiting_line = Route("celery", 0), line.Line(lambda seconds: None)
    revoked = line.Place(lambda: None, route)
    waiting_line.join(revoked)
    waiting_line.note_overtaking()
    waiting_line.leave(revoked)
    clock.now += 3600
    waiting_line.join(line.Place(lambda: None, route))
    assert not waiting_line.must_yield()
