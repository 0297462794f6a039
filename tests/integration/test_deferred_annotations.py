"""A project's functions may be annotated with names that only a type checker imports.

This module must not import ``annotations`` from ``__future__``, which would turn them into strings.
"""

from typing import TYPE_CHECKING

import celery
import pytest
from django.http import HttpResponse

from django_outbox import Event
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import consumer_named, isolated_registry, registry_problems
from django_outbox.django_tasks import task_options
from django_outbox.idempotency.http import idempotent_request
from django_outbox.models import OutboxMessage
from django_outbox.schedules import schedule
from django_outbox.schedules.checks import check_schedules
from tests.integration.schedules.conftest import no_schedules
from tests.support.celery_shop import shop
from tests.support.deliveries import send
from tests.support.tasks import task

if TYPE_CHECKING:
    from typing import Any as Unknown

__all__ = ["no_schedules", "shop"]


@task
@task_options(lock="account:{account}")
def credit(account: Unknown):
    pass


@pytest.fixture
def backend(settings):
    settings.TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}


def test_a_consumer_and_its_reaction_to_a_dead_letter():
    def handle(message: Unknown):
        pass

    def give_up(message: Unknown, cause: Unknown):
        pass

    with isolated_registry():
        consumer("a.b", name="ledger", on_give_up=give_up)(handle)
        assert list(registry_problems()) == []
        assert consumer_named("ledger").handler is handle


@pytest.mark.slow
@pytest.mark.skipif(celery.VERSION < (5, 6), reason="Celery 5.5 itself fails on any such task")
def test_a_consumer_task(shop):
    seen = []

    def ledger(message: Unknown):
        seen.append(message.payload["n"])

    shop.task()(ledger)
    send(1)
    shop.work()
    assert seen == [1]


@pytest.mark.django_db
def test_the_lock_of_a_django_task(backend):
    for account in (7, 7, 8):
        credit.enqueue(account)
    first, same, other = OutboxMessage.objects.order_by("id").values_list("aggregate_id", flat=True)
    assert first == same != other


def test_the_functions_of_schedules(backend):
    def tick(due: Unknown):
        return Event("clock.ticked", {})

    schedule("tick", event=tick, every=60)
    schedule("credit", task=credit, args=[7], every=60)
    assert [each for each in check_schedules() if each.is_serious()] == []


def test_an_idempotent_view(rf):
    @idempotent_request()
    def view(request: Unknown):
        return HttpResponse("shown")

    assert view(rf.get("/")).content == b"shown"
