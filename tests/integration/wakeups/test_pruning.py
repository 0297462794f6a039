"""The series of short calls in which Celery's workers prune."""

from datetime import timedelta
from functools import partial
from math import inf

import pytest
from celery.app.task import Context
from django.db import connection, transaction
from django.db.models.functions import Now

from django_outbox import Event, enqueue_many
from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.names import PRUNE_TASK
from django_outbox.celery_workers.passes import pruning
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.models import OutboxMessage, Status
from tests.support.threads import elsewhere, wait_until
from tests.support.woken import woken
from tests.support.workers import workers

pytestmark = pytest.mark.slow

__all__ = ["woken", "workers"]


def expire(count):
    with transaction.atomic():
        enqueue_many(Event("invoice.issued", {}) for _ in range(count))
        OutboxMessage.objects.update(
            status=Status.PUBLISHED, published_at=Now() - timedelta(days=30)
        )


@pytest.fixture
def call(shop, monkeypatch):
    """A function that runs the task as a worker does. A call deletes 5 of the 12 expired messages."""
    monkeypatch.setattr(pruning, "CALL_SECONDS", 0)
    monkeypatch.setattr(pruning, "time", lambda: 1000)
    monkeypatch.setattr(pruning, "_continued_at", -inf)
    monkeypatch.setattr(pruning, "prune", partial(pruning.prune, chunk=1))
    expire(12)
    shop.take()
    task = shop.app.tasks[PRUNE_TASK]

    def call(message=None, max_seconds=20):
        request = Context(called_directly=False, headers=message and message.headers)
        with compat.as_current(task, request):
            task.run(max_seconds=max_seconds)
        return shop.take()

    return call


def test_each_call_sends_the_next_until_nothing_is_left(call):
    [second] = call()
    assert OutboxMessage.objects.count() == 7
    assert second.decode()[1] == {"max_seconds": 20}  # Older workers refuse other arguments.
    [third] = call(second)
    assert call(third) == []
    assert not OutboxMessage.objects.exists()


def test_a_call_that_has_waited_long_does_more(call, monkeypatch):
    [second] = call()
    monkeypatch.setattr(pruning, "time", lambda: 1100)
    assert call(second) == []
    assert not OutboxMessage.objects.exists()


def test_beat_starts_a_second_series_only_if_the_first_seems_lost(call, monkeypatch):
    assert call()
    assert not call()
    assert OutboxMessage.objects.count() == 7
    monkeypatch.setattr(pruning, "_SERIES_TIMEOUT", 0)
    assert call()


def test_a_series_ends_if_another_process_prunes(call, database):
    with database.one_at_a_time("prune"):
        assert elsewhere(call).result(60) == []


def test_a_call_stays_within_the_projects_time_limit(call, shop):
    shop.app.conf.task_soft_time_limit = 1e-9
    call()
    assert OutboxMessage.objects.count() == 12


def test_a_series_that_deletes_nothing_in_its_time_ends(call):
    assert call(max_seconds=0) == []


@pytest.mark.parametrize("is_unavailable", [True, False])
def test_an_outbox_that_fails_does_not_end_the_series(
    call, shop, monkeypatch, is_unavailable, caplog
):
    def fail(**options):
        if is_unavailable:
            connection.cursor().execute("SELECT * FROM django_outbox_not_migrated")
        raise ZeroDivisionError

    monkeypatch.setattr(pruning, "all_outboxes", lambda: [OutboxTable("default")] * 2)
    with monkeypatch.context() as patched:
        patched.setattr(pruning, "prune", fail)
        if is_unavailable:
            [second] = call()
            assert caplog.records[-1].event == "prune_failed"
        else:
            with pytest.raises(ZeroDivisionError):
                call()
            [second] = shop.take()
    call(second)
    assert OutboxMessage.objects.count() == 7


@pytest.mark.parametrize(
    "woken", ["redis", pytest.param("rabbitmq", marks=pytest.mark.thorough)], indirect=True
)
def test_a_worker_deletes_more_rows_than_fit_into_one_call(woken):
    expire(5_001)
    worker = woken.worker("--pool=solo", CHILD_PRUNE_SLICE="0")
    woken.app.send_task(PRUNE_TASK, kwargs={"max_seconds": 20})
    wait_until(lambda: not OutboxMessage.objects.exists(), "all are deleted", every=0.1)
    assert "'is_complete': False" in worker.text
