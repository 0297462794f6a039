"""Limited and ordered calls wait for their queue once, and respect Celery's scheduling."""

from functools import partial

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_outbox.brokers.celery.wakeups.sender import flush_wake_ups
from django_outbox.databases.outboxes import outbox_in
from django_outbox.durable.envelopes import ENVELOPE
from django_outbox.durable.worker import held, line
from django_outbox.models import Delivery, Quota
from tests.support.databases import on_every_database
from tests.support.durable_shop import book, booked
from tests.support.durable_steps import (
    ORDERED,
    in_seconds,
    paying,
    script,
    sent,
)
from tests.support.lined_worker import LinedWorker, call, call_together, clock, one_wake_up, worker

__all__ = ["call", "clock", "worker"]
pytestmark = pytest.mark.slow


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


def test_a_call_does_not_pass_a_message_that_has_waited_behind_a_long_task(
    durable, worker, call, clock
):
    call_together(1, 2, task=paying(durable, max_concurrency=1))
    call(10), worker.take()
    clock.now += line.LONGEST_DELAY + 1
    assert worker.finish() == [1, 10, 2]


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
    other.consumer.task_consumer.queues = []
    call(10), call(1, task=paying(durable), headers=ORDERED), call(11), worker.take()
    other.search()
    assert worker.finish() == [10, 1, 11]


def test_a_worker_that_cannot_take_calls_sends_envelopes(durable, worker, call):
    worker.consumer.hub, worker.readers = None, 2
    call(1, 2, task=paying(durable), headers=ORDERED), worker.take()
    assert (worker.finish(), sent(durable)) == ([1], [ENVELOPE])


def test_a_full_pool_that_can_grow_gets_requests_for_its_autoscaler(durable, worker, call):
    worker.growth = lambda: 2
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
    worker.consumer.task_consumer.queues = []
    assert (worker.finish(), sent(durable)) == ([10, 1], [ENVELOPE])


@pytest.mark.parametrize("obstacle", ["shutdown", "long task"])
def test_a_taken_call_that_cannot_start_is_passed_on(durable, worker, call, clock, obstacle):
    call(1, 2, task=paying(durable, max_rate="1/h")), call(10), worker.take(), worker.step()
    Quota.objects.update(started_at=in_seconds(-7200), not_before=in_seconds(-0.1))
    worker.growth = lambda: 1  # The autoscaler then fails to add the slot.
    worker.search()
    assert sent(durable) == []
    if obstacle == "shutdown":
        worker.main.disconnect()
    else:
        clock.now += 3
        worker.run_jobs(within=3)
    durable.work()
    assert booked() == [1, 2]


def test_an_envelope_of_an_ordered_call_is_passed_on_from_behind_a_long_task(
    durable, worker, call, clock
):
    call(10), worker.take()
    call(1, task=paying(durable), headers=ORDERED), durable.shop.take()
    durable.worker.search(), worker.take()  # That worker cannot take calls.
    clock.now += 3
    worker.run_jobs(within=3)
    durable.work()
    assert booked() == [1]


def test_a_wake_up_behind_a_long_task_is_passed_on(durable, worker, call):
    call(10), call(1, task=paying(durable), headers=ORDERED), worker.take()
    worker.run_jobs(within=0.5)
    LinedWorker(durable.shop).take().run()
    assert booked() == [1]


def test_a_busy_worker_reads_no_deliveries_to_look_for_calls(durable, worker, call):
    call(10), worker.take(), worker.search()
    with CaptureQueriesContext(connection) as queries:
        worker.main.reception.recovery(outbox_in("default")).look()
        worker.run_jobs()
    assert len(queries) == 1
    assert Delivery._meta.db_table not in queries[0]["sql"]


# Priorities and other queues.


@pytest.mark.parametrize("limit", [1, 3])
@pytest.mark.parametrize(
    ("priority", "order"), [(6, [1, 20, 2, 3, 10]), (5, [1, 2, 3, 10, 20]), (4, [1, 2, 3, 10, 20])]
)
def test_a_call_passes_no_prefetched_message_of_a_higher_priority(
    durable, worker, call, limit, priority, order
):
    call_together(1, 2, 3, task=paying(durable, max_concurrency=limit, priority=5))
    call(10, priority=5), worker.take()
    call(20, priority=priority), worker.take()
    assert worker.finish() == order


def test_a_call_passes_no_prefetched_message_of_another_queue(durable, worker, call):
    other = worker.read_another_queue()
    call_together(1, 2, 3, task=paying(durable, max_concurrency=1))
    call(10), worker.take()
    call(20, 21, queue=other)
    for each in durable.shop.take(other):
        worker.receive(each)
    assert worker.finish() == [1, 20, 21, 2, 3, 10]


# Workers that do not prefetch.


class CarefulWorker(LinedWorker):
    """Its broker sends a message only when the last one is acknowledged, from one queue after the other."""

    def __init__(self, shop):
        super().__init__(shop)
        self.received = 0
        self.consumer.app, self.consumer.prefetch_multiplier = self.app, 1
        self.main.reception.connect(self.consumer)

    def fetch(self):
        queues = self.consumer.task_consumer.queues
        while self.received == len(self.acknowledged) and (message := self._next_in(queues)):
            self.received += 1
            self.receive(message)
        assert not self.line.is_busy

    def _next_in(self, queues):
        flush_wake_ups()
        with self.app.connection_for_read() as broker:
            for queue in list(queues):
                queues.append(queues.pop(0))
                if message := broker.default_channel.basic_get(queue.name, no_ack=True):
                    return message
        return None

    def step(self):
        super().step()
        self.fetch()


@pytest.fixture
def careful(durable, clock):
    return CarefulWorker(durable.shop)


@pytest.fixture
def late(durable, call):
    """Return a function that calls an ordinary task with ``acks_late``."""
    return partial(call, task=durable.task("shop.late", acks_late=True)(book))


@pytest.mark.parametrize("limit", [1, 3])
def test_a_worker_without_prefetching_passes_a_backlog_without_holding_its_messages(
    durable, careful, late, limit
):
    late(10)
    call_together(1, 2, 3, task=paying(durable, max_concurrency=limit, acks_late=True))
    late(11, 12), careful.fetch()
    assert careful.finish() == [10, 1, 2, 3, 11, 12]
    assert len(careful.acknowledged) == careful.received


def test_a_worker_without_prefetching_leaves_the_choice_to_the_broker_if_nothing_waits(
    durable, careful
):
    call_together(1, 2, task=paying(durable, acks_late=True), headers=ORDERED)
    careful.fetch()
    LinedWorker.step(careful)
    assert careful.calls == []
    assert sent(durable) == [ENVELOPE]


def test_a_worker_without_prefetching_returns_to_a_lane_after_the_turn_of_the_backlog(
    durable, careful, late, clock
):
    call_together(*range(1, 9), task=paying(durable, max_concurrency=1, acks_late=True))
    late(*range(10, 30)), careful.fetch()
    for _ in range(12):
        clock.now += line.SLICE * 0.6
        careful.step()
    assert 4 <= sum(each < 10 for each in booked()) <= 8


def test_a_worker_without_prefetching_lets_its_queues_take_turns(durable, careful, late):
    other = careful.read_another_queue()
    call_together(1, 2, 3, task=paying(durable, max_concurrency=1, acks_late=True))
    late(10, 11, 12, 13), careful.fetch(), late(20, 21, 22, 23, queue=other)
    assert careful.finish()[:6] == [1, 20, 2, 10, 21, 3]


@pytest.mark.parametrize("first_call", [0, 1])
def test_the_lanes_of_two_busy_queues_do_not_miss_each_others_turns(
    durable, careful, late, clock, first_call
):
    other = careful.read_another_queue()
    pay = paying(durable, max_concurrency=1, acks_late=True)
    ship = durable.task("shop.ship", max_concurrency=5, acks_late=True, queue=other)(book)
    late(*[100] * first_call)
    call_together(*[1] * 8, task=pay), call_together(*[2] * 8, task=ship)
    late(*[100] * 30), late(*[100] * 30, queue=other), careful.fetch()
    for _ in range(50):
        clock.now += line.SLICE * 0.6
        careful.step()
    assert booked().count(1) == 8
    assert booked().count(2) == 8


def test_a_call_can_end_after_its_pool_has_stopped(durable, worker, call):
    call(1, 2, task=paying(durable), headers=ORDERED), worker.take()
    ended = worker.calls.pop().run()
    worker.is_open = lambda: False
    worker.free = worker.growth = script(AttributeError)
    ended.report()
    assert (booked(), worker.calls) == ([1], [])


def test_an_old_envelope_is_acknowledged_instead_of_being_handed_on(
    durable, careful, late, clock, monkeypatch
):
    monkeypatch.setattr(held, "LONGEST_DELAY", 0)
    call_together(1, 2, task=paying(durable, max_concurrency=1, acks_late=True))
    late(10, 11), careful.fetch(), careful.step()
    clock.now += 3
    careful.run_jobs(within=1)  # The call that is left gets a wake-up.
    assert careful.finish() == [1, 10, 11, 2]
