"""Tasks that wait for a service or for another worker, lose their lease, or react to giving up."""

from datetime import timedelta
from uuid import uuid4

import pytest
from django.core import checks
from django.db import transaction
from django.utils import timezone

from django_outbox.causes import Cause
from django_outbox.consumers import effect, outages
from django_outbox.django_tasks import non_atomic, task_options, with_expiry
from django_outbox.django_tasks import options as options_module
from django_outbox.exceptions import MessageInProgress, RejectMessage
from django_outbox.models import Delivery, TaskRun
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.testing import Outbox
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, consume, make_due
from tests.support.tasks import task

from .conftest import LOCAL
from .tasks import FAILED, SUCCESSFUL

pytestmark = pytest.mark.slow

calls, down = [], set()


@task(takes_context=True)
@task_options(outage_on=ConnectionError, max_attempts=1)
def charge(context):
    calls.append(context.attempt)
    if down:
        raise ConnectionError


@task(takes_context=True)
def count(context):
    return context.attempt


def mark_failed(result, cause):
    calls.append((result.args, result.status, len(result.errors), cause))


@task
@task_options(on_give_up=mark_failed)
def refund(order):
    raise RejectMessage("too late")


@task
@non_atomic
def outlast_the_lease():
    """Stand still while another worker takes the task over and dead-letters it."""
    Delivery.objects.update(lease_token=uuid4(), status="dead")
    TaskRun.objects.update(status=FAILED)
    return "too late"


@pytest.fixture(autouse=True)
def transport(project, outbox_settings, monkeypatch):
    outbox_settings(**SETTINGS)
    monkeypatch.setattr(outages, "SHORTEST_PAUSE", timedelta(minutes=1))
    calls.clear()
    down.clear()


@on_every_database
def test_only_the_task_whose_service_is_down_waits_and_its_attempts_stay_unused():
    down.add("payments")
    with transaction.atomic():
        waiting, other = [charge.enqueue() for _ in range(6)], count.enqueue()
    consume()
    other.refresh()
    assert (calls, other.status) == ([1, 1, 1], SUCCESSFUL)
    [outage] = collect_status(with_brokers=False).outages
    assert (outage.kind, outage.name) == ("task", charge.module_path)
    down.clear()
    Outbox().make_due()
    Outbox().drain()
    for each in waiting:
        each.refresh()
    assert [(each.status, each.attempts) for each in waiting] == [(SUCCESSFUL, 1)] * 6


def test_the_reaction_of_a_task_gets_its_result():
    refund.enqueue(7)
    consume("--tasks")
    assert calls == [([7], FAILED, 1, Cause.HANDLER_REJECTED)]


def test_a_worker_that_has_not_imported_the_task_still_owes_its_reaction(monkeypatch):
    refund.enqueue(7)
    with monkeypatch.context() as patch:
        patch.setattr(options_module, "is_task", lambda found: False)
        patch.setattr("django_outbox.deliveries.workers.with_reactions", list)
        consume()
    assert calls == []
    consume()
    assert len(calls) == 1


def test_tasks_without_a_reaction_get_no_second_delivery(outbox_settings):
    outbox_settings(CONSUMERS={"MAX_ATTEMPTS": 1})
    charge.enqueue(), count.enqueue("one argument too many")
    consume()
    assert sorted(Delivery.objects.values_list("status", flat=True)) == ["dead", "done"]


def test_a_check_warns_of_a_reaction_that_cannot_run(outbox_settings):
    def warnings():
        return [
            it.msg for it in checks.run_checks(tags=["django_outbox"]) if it.id.endswith("E220")
        ]

    assert warnings() == []
    outbox_settings(PUBLISHERS=LOCAL)
    assert any(refund.module_path in each for each in warnings())


def test_waiting_for_another_workers_transaction_is_no_attempt(monkeypatch):
    def wait_in_vain(*arguments):
        raise MessageInProgress

    result = count.enqueue()
    with monkeypatch.context() as patch:
        patch.setattr(effect, "record", wait_in_vain)
        for _ in range(3):
            consume()
            make_due()
    consume()
    result.refresh()
    assert (result.return_value, result.attempts) == (1, 1)


def test_a_worker_that_has_lost_its_lease_stores_no_result():
    outlast_the_lease.enqueue()
    consume()
    assert list(TaskRun.objects.values_list("status", "return_value")) == [(FAILED, None)]


def test_a_deadline_before_run_after_gets_a_warning():
    later = timezone.now() + timedelta(hours=2)
    with pytest.warns(RuntimeWarning, match="run_after") as caught:
        with_expiry(count, later - timedelta(hours=1)).using(run_after=later).enqueue()
    assert caught[0].filename == __file__
