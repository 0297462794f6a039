"""A task is held in a queue only while no live worker of that queue has it."""

import pytest

from django_outbox.celery_workers.heartbeats.job_reports import task_checksums
from django_outbox.models import ConsumerProcess, Delivery, JobTurn
from tests.support.databases import on_every_database
from tests.support.durable_shop import booked
from tests.support.durable_steps import ORDERED, in_seconds, paying, sent
from tests.support.inline_worker import InlineWorker
from tests.support.threads import wait_until

pytestmark = pytest.mark.slow


def heartbeat(durable, report=(), **columns):
    """Store the heartbeat of another worker, which has the tasks that the app has now."""
    own = {"celery_queues": [durable.shop.queue], "celery_tasks": task_checksums(durable.app)}
    columns = {"is_connected": True, "seen_at": in_seconds(600), **columns}
    ConsumerProcess.objects.create(name="other", reports=[own | dict(report)], **columns)


def work_without(durable, task):
    durable.app.tasks.unregister(task.name)
    durable.work()
    durable.worker.run_jobs(within=0.5)
    durable.app.tasks.register(task)


def review(durable):
    JobTurn.objects.update(taken_at=in_seconds(-600))
    durable.worker.run_jobs(within=2)


def held():
    return Delivery.objects.filter(available_at__gt=in_seconds(40)).count()


def works_off(durable, number):
    def is_done():
        review(durable)
        durable.work()
        return len(booked()) >= number

    wait_until(is_done, "the calls have run")
    return booked()


@on_every_database
@pytest.mark.parametrize("kind", ["plain", "limited", "ordered"])
def test_calls_wait_without_envelopes_until_a_worker_has_the_task(durable, caplog, kind):
    pay = paying(durable, max_concurrency=1 if kind == "limited" else None)
    for amount in (1, 2, 3):
        pay.apply_async([amount], headers=ORDERED if kind == "ordered" else {})
        work_without(durable, pay)
    review(durable)
    durable.worker.search()
    assert (held(), sent(durable)) == (1 if kind == "ordered" else 3, [])
    assert caplog.text.count("has the task shop.pay") == 1
    heartbeat(durable)
    amounts = works_off(durable, 3)
    assert (sorted(amounts) if kind == "limited" else amounts) == [1, 2, 3]
    assert set(Delivery.objects.values_list("attempts", flat=True)) == {1}


@pytest.mark.parametrize(
    ("other", "is_held"),
    [
        ({}, False),
        ({"report": {"celery_tasks": []}}, True),
        ({"report": {"celery_queues": ["reports"]}}, True),
        ({"is_connected": False}, True),
        ({"seen_at": in_seconds(-60)}, True),
    ],
    ids=["knows it", "lacks it", "other queue", "disconnected", "dead"],
)
def test_only_a_live_worker_of_the_queue_prevents_a_hold(durable, other, is_held):
    pay = paying(durable)
    heartbeat(durable, **other)
    pay.delay()
    [envelope] = durable.shop.take()
    durable.app.tasks.unregister(pay.name)
    durable.worker.receive(envelope)
    durable.app.tasks.register(pay)
    assert held() == is_held
    if not is_held:
        assert works_off(durable, 1) == [1]


def test_the_next_worker_renews_and_ends_the_hold_of_one_that_has_stopped(durable):
    pay = paying(durable)
    pay.delay()
    work_without(durable, pay)
    Delivery.objects.update(available_at=in_seconds(39))
    durable.worker = InlineWorker(durable.app)
    durable.worker.search()
    assert held() == 1
    heartbeat(durable)
    assert works_off(durable, 1) == [1]


def test_the_end_of_a_hold_does_not_shorten_a_countdown(durable):
    pay = paying(durable)
    pay.delay(1)
    pay.apply_async([2], countdown=600)
    durable.app.tasks.unregister(pay.name)
    for each in durable.shop.take():
        durable.worker.receive(each)
    durable.app.tasks.register(pay)
    heartbeat(durable)
    assert works_off(durable, 1) == [1]
    assert Delivery.objects.get(available_at__gt=in_seconds(300)).offered_at is None
