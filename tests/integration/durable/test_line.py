"""A call keeps its place: it queues once, and later calls do not overtake it while it waits for its row."""

from contextlib import contextmanager
from time import monotonic
from types import SimpleNamespace

import pytest
from django.db import InterfaceError, transaction

from django_outbox.background.agenda import agenda
from django_outbox.brokers.celery.durable.envelopes import ENVELOPE, LARGEST_COPY
from django_outbox.brokers.celery.wakeups.sender import flush_wake_ups
from django_outbox.celery_workers.durable import line, offering, reception, taking, waiting
from django_outbox.celery_workers.durable.slots import Slots
from django_outbox.models import Delivery, Quota
from tests.support.databases import on_every_database, on_postgresql_and_mysql
from tests.support.durable_shop import book, booked
from tests.support.durable_steps import (
    ORDERED,
    SteppedWorker,
    in_seconds,
    locked_deliveries,
    paying,
    sent,
)
from tests.support.threads import PATIENCE

pytestmark = pytest.mark.slow


class LinedWorker(SteppedWorker, Slots):
    """A worker with an event loop and one slot."""

    def __init__(self, shop):
        super().__init__(shop)
        self.line, self.readers = self.main.reception.line, 0
        self.line.slots = self
        self.consumer.hub, self.consumer.on_task_message = True, ()
        self.consumer.pool.num_processes = 1
        self.consumer.task_consumer.consuming_from = lambda queue: queue == shop.queue

    def free(self):
        return 1 - len(self.calls)

    def step(self):
        """Let the pool finish its call."""
        self.calls.pop().run().report()
        self.line.advance()
        self.run_jobs()

    def finish(self):
        """Run what the worker holds, without reading the queue."""
        while self.calls:
            self.step()
        return booked()


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=monotonic())
    for module in (line, taking, waiting):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    return clock


@pytest.fixture
def worker(durable, clock, monkeypatch):
    worker = LinedWorker(durable.shop)
    monkeypatch.setattr(offering, "readers_of", lambda *args: [True] * worker.readers)
    return worker


@pytest.fixture
def call(durable):
    """Return a function that calls a task once for each amount, and waits until the messages are sent."""
    ordinary = durable.task("shop.book")(book)

    def call(*amounts, task=ordinary, **options):
        for each in amounts:
            task.apply_async([each], **options)
        flush_wake_ups()

    return call


@contextmanager
def one_wake_up():
    """Hold the sender back, which would send several wake-ups for a commit on a busy machine."""
    assert agenda.pause(PATIENCE)
    try:
        yield
    finally:
        agenda.resume()


@transaction.atomic
def call_together(*amounts, task):
    """Make calls whose first wake-up stands for all of them."""
    for each in amounts:
        task.delay(each)
    transaction.on_commit(flush_wake_ups)


# Limits and order.


@on_every_database
@pytest.mark.parametrize(("limit", "headers"), [(1, {}), (None, ORDERED)])
def test_calls_wait_for_the_backlog_before_them_but_not_for_the_one_behind_them(
    durable, worker, call, limit, headers
):
    call(10, 11)
    call(1, 2, 3, task=paying(durable, max_concurrency=limit), headers=headers)
    call(12, 13)
    worker.take()
    assert (worker.finish(), sent(durable)) == ([10, 11, 1, 2, 3, 12, 13], [])


@pytest.mark.parametrize(("later_calls", "envelopes"), [((), 29), ((50,), 0)])
def test_many_ordered_calls_get_envelopes_only_if_nothing_would_be_ahead_of_them(
    durable, worker, call, later_calls, envelopes
):
    pay = paying(durable)
    call(40)
    with one_wake_up(), transaction.atomic():
        for each in range(30):
            pay.apply_async([each], headers={"outbox-order-key": str(each)})
    call(), worker.take(), call(*later_calls), worker.step()
    offered = Delivery.objects.exclude(ordering_key=None).exclude(offered_at=None)
    assert offered.count() == 1 + envelopes  # The worker has taken the first call.
    worker.take()
    assert worker.finish() == [40, *range(30), *later_calls]


def test_a_later_call_of_a_running_lane_does_not_jump_the_queue(durable, worker, call):
    pay = paying(durable, max_concurrency=1)
    call(1, task=pay), worker.take()
    call(10), call(2, task=pay), worker.search()
    assert worker.finish() == [1]
    worker.take()
    assert worker.finish() == [1, 10, 2]


def test_a_call_whose_wake_up_was_lost_gets_another_from_a_busy_worker(
    durable, worker, call, clock
):
    call(10, 11), worker.take()
    call(1, task=paying(durable), headers=ORDERED), durable.shop.take()
    worker.search()
    clock.now += 3
    worker.run_jobs(within=1)
    [wake_up] = [each for each in durable.shop.take() if each.decode()[1]["lanes"]]
    worker.receive(wake_up)
    assert worker.finish() == [10, 11, 1]


def test_the_retry_of_an_ordered_call_does_not_queue_again(durable, worker, call):
    pay = paying(durable, lambda: pay.retry(countdown=0))
    call(1, 2, task=pay, headers=ORDERED), worker.take()
    assert worker.finish() == [1, 1, 2]


def test_a_call_that_waits_for_its_rate_neither_queues_again_nor_blocks_others(
    durable, worker, call
):
    call(1, 2, task=paying(durable, max_rate="1/h")), call(10), worker.take()
    assert worker.finish() == [1, 10]
    Quota.objects.update(started_at=in_seconds(-7200), not_before=in_seconds(-0.1))
    worker.search()
    assert worker.finish() == [1, 10, 2]


def test_a_long_lane_and_the_other_tasks_take_turns(durable, worker, call, clock):
    call_together(*range(1, 9), task=paying(durable, max_concurrency=1))
    call(*range(10, 18)), worker.take()
    for _ in range(8):
        clock.now += line.SLICE * 0.6
        worker.step()
    assert 3 <= sum(each >= 10 for each in booked()) <= 5


def test_what_a_limit_allows_beyond_the_workers_slots_reaches_an_idle_worker(durable, worker, call):
    call_together(*range(6), task=paying(durable, max_concurrency=3))
    for each in durable.shop.take():
        worker.receive(each)
    LinedWorker(durable.shop).take().run()
    assert (len(worker.calls), booked()) == (1, [1])


@on_every_database
@pytest.mark.parametrize("limit", [3, None])
def test_a_busy_worker_finds_the_calls_for_which_another_has_no_slot(durable, worker, call, limit):
    other, pay = LinedWorker(durable.shop), paying(durable, max_concurrency=limit)
    other.search(), call(10, 11, 12), other.take()
    with transaction.atomic():
        for each in (1, 2, 3):
            call(each, task=pay, headers={} if limit else {"outbox-order-key": str(each)})
    call(), worker.receive(durable.shop.take()[0])
    worker.run_jobs(within=0.5), other.run_jobs(within=0.5)
    assert (other.finish(), sent(durable)) == ([10, 2, 3, 11, 12], [])


def test_a_call_waits_in_its_row_if_only_other_workers_read_its_queue(durable, worker, call):
    other, worker.readers = LinedWorker(durable.shop), 1
    other.consumer.task_consumer.consuming_from = lambda queue: False
    call(10), call(1, task=paying(durable), headers=ORDERED), call(11), worker.take()
    other.search()
    assert worker.finish() == [10, 1, 11]


def test_a_worker_that_cannot_take_calls_sends_envelopes(durable, worker, call):
    worker.consumer.hub, worker.readers = None, 2
    call(1, 2, task=paying(durable), headers=ORDERED), worker.take()
    assert (worker.finish(), sent(durable)) == ([1], [ENVELOPE])


@pytest.mark.parametrize(("backlog", "order"), [((), [10, 1]), ((11,), [10, 1, 2])])
def test_a_worker_without_prefetching_takes_calls_only_to_spare_them_a_backlog(
    durable, worker, call, monkeypatch, backlog, order
):
    call(10), call_together(1, 2, task=paying(durable, max_concurrency=1))
    worker.take(), worker.step(), durable.shop.take(), call(*backlog)
    monkeypatch.setitem(worker.app.conf, "worker_disable_prefetch", True)
    assert worker.finish() == order


def test_a_full_pool_that_can_grow_gets_requests_for_its_autoscaler(durable, worker, call):
    worker.max_concurrency = 3
    call(10), call_together(*range(5), task=paying(durable, max_concurrency=5))
    for each in durable.shop.take():
        worker.receive(each)
    assert Delivery.objects.filter(topic__endswith="pay", offered_at__isnull=False).count() == 2


def test_an_older_lane_does_not_starve_a_newer_one(durable, worker, call):
    with transaction.atomic():
        call(*range(8), task=paying(durable, max_concurrency=3))
        call(20, task=durable.task("shop.other", max_concurrency=1)(book))
    worker.take()
    assert worker.finish().index(20) < 6


def test_the_only_worker_of_a_queue_runs_a_lane_in_order(durable, worker, call):
    call(10), call(*range(6), task=paying(durable, max_concurrency=3)), worker.take()
    assert worker.finish() == [10, *range(6)]


def test_a_successor_in_another_queue_goes_through_that_queue(durable, worker, call):
    pay, other = paying(durable), f"{durable.shop.queue}.other"
    call(1, task=pay, headers=ORDERED), call(2, task=pay, headers=ORDERED, queue=other)
    call(10), worker.take(), worker.search()
    assert worker.finish() == [1, 10]
    assert Delivery.objects.get(queue=other).offered_at


def test_a_worker_that_has_cancelled_its_consumer_takes_no_further_call(durable, worker, call):
    call(10), call(1, 2, task=paying(durable, max_concurrency=1)), worker.take(), worker.step()
    worker.consumer.task_consumer.consuming_from = lambda queue: False
    assert (worker.finish(), sent(durable)) == ([10, 1], [ENVELOPE])


@pytest.mark.parametrize("obstacle", ["shutdown", "long task"])
def test_a_taken_call_that_cannot_start_is_passed_on(durable, worker, call, clock, obstacle):
    call(1, 2, task=paying(durable, max_rate="1/h")), call(10), worker.take(), worker.step()
    Quota.objects.update(started_at=in_seconds(-7200), not_before=in_seconds(-0.1))
    worker.line.room = lambda *args: 1  # The other task has started while the keeper was reading.
    worker.search()
    assert sent(durable) == []
    if obstacle == "shutdown":
        worker.main.disconnect()
    else:
        clock.now += 3
        worker.run_jobs(within=3)
    durable.work()
    assert booked() == [1, 2]


@pytest.mark.parametrize(("is_flushed", "order"), [(False, [1, 2, 10, 3]), (True, [1])])
def test_a_lost_broker_affects_calls_as_it_does_other_tasks(worker, call, is_flushed, order):
    call(1, 2), worker.take()
    worker.line.join(line.Place(lambda: book(10)))
    call(3), worker.take()
    worker.is_flushed = is_flushed
    worker.main.disconnect()
    assert worker.finish() == order


# The row and the database.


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
    worker.line.join(line.Place(lambda: book(10)))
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
    intercept(reception.Reception, "_load", before=[RuntimeError])
    paying(durable).delay(1, "x" * LARGEST_COPY)
    with pytest.raises(RuntimeError):
        worker.take()
    call(2), worker.take()
    assert 2 in worker.finish()


def test_a_message_that_has_left_does_not_count_as_waiting(clock):
    waiting_line, revoked = line.Line(lambda seconds: None), line.Place(lambda: None)
    waiting_line.slots.free = lambda: 1
    waiting_line.reserve("lane"), waiting_line.join(revoked), waiting_line.advance()
    waiting_line.leave(revoked)
    clock.now += 3600
    waiting_line.join(line.Place(lambda: None))
    assert waiting_line.room("lane", size=1, growth=0) == 1
