"""``delay_on_commit()`` stores its call before the commit, but otherwise behaves as in Celery."""

from contextlib import suppress
from datetime import timedelta

import pytest
from celery.contrib.django.task import DjangoTask
from django.db import OperationalError, transaction
from django.utils import timezone

from django_outbox.conf import outbox_settings, with_durable_route
from django_outbox.databases import lifecycle
from django_outbox.models import OutboxMessage
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database

pytestmark = pytest.mark.slow

ORDERED = {"outbox-order-key": "7"}


@pytest.fixture
def ran():
    return []


@pytest.fixture
def task(durable, ran):
    return durable.task("shop.mail", DjangoTask)(
        lambda *args, **kwargs: ran.append([*args, *kwargs.values()])
    )


def relay():
    """Return how many calls a relay publishes now."""
    return Relay(settings=with_durable_route(outbox_settings())).drain().published


@on_every_database
@pytest.mark.parametrize("is_in_task", [False, True])
def test_a_call_waits_for_the_earlier_callbacks(durable, task, ran, is_in_task):
    published = []

    def export():
        task.delay_on_commit(1)
        transaction.on_commit(lambda: published.append(relay()))
        with transaction.atomic():
            task.delay_on_commit(0)
            transaction.set_rollback(True)
        task.delay_on_commit(2)
        task.apply_async_on_commit((3,))
        transaction.on_commit(lambda: published.append(relay()))

    if is_in_task:
        durable.task("shop.export", atomic=True)(export).delay()
        durable.work()
    else:
        transaction.atomic(export)()
    durable.work()
    assert published == [1, 2]
    assert ran == [[1], [2], [3]]


@on_every_database
def test_a_waiting_call_keeps_its_place_in_the_order(durable, task, ran):
    def call_again():
        task.apply_async((2,), headers=ORDERED)
        assert relay() == 0

    with transaction.atomic():
        transaction.on_commit(call_again)
        task.apply_async_on_commit(args := [0], headers=ORDERED)
        args[0] = 1
    durable.work()
    assert ran == [[1], [2]]


@pytest.mark.parametrize("headers", [{}, ORDERED])
def test_a_call_runs_after_a_lease_if_an_earlier_callback_raises(durable, task, ran, headers):
    with suppress(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: 1 / 0)
        task.apply_async_on_commit((1,), headers=headers)
    assert relay() == 0
    durable.later()
    assert ran == [[1]]


def test_a_call_that_cannot_be_released_runs_after_a_lease(durable, task, ran, monkeypatch):
    def fail(*args):
        raise OperationalError

    monkeypatch.setattr(lifecycle, "release_held", fail)
    with transaction.atomic():
        task.delay_on_commit([1])
    durable.later()
    assert ran == [[[1]]]


@on_every_database
def test_a_waiting_call_keeps_its_countdown(task):
    eta = timezone.now() + timedelta(hours=1)
    with transaction.atomic():
        task.apply_async_on_commit([1], eta=eta)
    assert OutboxMessage.objects.get().available_at == eta


def test_a_waiting_call_can_be_revoked(durable, task, ran):
    with transaction.atomic():
        task.delay_on_commit(names := []).revoke()
        names.append("Ada")
    durable.work()
    durable.later()
    assert ran == []


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize(
    "call",
    [
        lambda task, names: task.delay_on_commit(names),
        lambda task, names: task.delay_on_commit(to=names),
        lambda task, names: task.apply_async_on_commit((names,), compression="zlib"),
        lambda task, names: task.apply_async_on_commit(kwargs={"to": names}),
    ],
)
def test_the_task_gets_the_values_from_after_the_commit(durable, task, ran, call, protocol):
    durable.app.conf.task_protocol = protocol
    with transaction.atomic():
        call(task, names := ["Ada"])
        names.append("Lovelace")
        transaction.on_commit(names.clear)
    durable.work()
    assert ran == [[["Ada", "Lovelace"]]]


@on_every_database
def test_empty_arguments_can_be_filled_later(durable, task, ran):
    with transaction.atomic():
        transaction.on_commit(lambda: names.append("Ada"))
        with transaction.atomic():
            task.delay_on_commit(names := [])
            transaction.set_rollback(True)
        task.apply_async_on_commit(names, options := {})
        options["to"] = "Bob"
    durable.work()
    assert ran == [["Ada", "Bob"]]


def test_a_call_whose_argument_has_become_unserializable_is_dead(durable, task, ran):
    with transaction.atomic():
        task.delay_on_commit(names := [])
        names.append(object())
    durable.work()
    assert ran == []
    assert OutboxMessage.objects.get().status == "dead"


def test_an_ordinary_call_costs_one_query(task, django_assert_num_queries):
    with transaction.atomic():
        task.delay_on_commit(0)
        with django_assert_num_queries(2):
            task.delay_on_commit(1, to=("Ada",))
            task.apply_async_on_commit((2,))
