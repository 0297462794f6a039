"""``delay_on_commit()`` warns if storing its call before the commit can have made a difference."""

import gc
from contextlib import suppress

import pytest
from celery.contrib.django.task import DjangoTask
from django.db import transaction

from django_outbox.durable.calls import commit_order

pytestmark = pytest.mark.slow


@pytest.fixture
def task(durable):
    return durable.task("shop.mail", DjangoTask)(lambda *args, **kwargs: None)


@pytest.fixture(autouse=True)
def spend(monkeypatch):
    """Let this many seconds pass."""
    spent = []
    monkeypatch.setattr(commit_order, "monotonic", lambda: sum(spent))
    return spent.append


def warned(caplog):
    ours = (each for each in caplog.records if each.name.startswith("django_outbox"))
    return [(each.event, each.task) for each in ours if each.levelname == "WARNING"]


@pytest.mark.parametrize(
    "call",
    [
        lambda task, names: task.delay_on_commit(1, ({"to": names},)),
        lambda task, names: task.delay_on_commit(to=names),
        lambda task, names: task.apply_async_on_commit(names),
        lambda task, names: task.apply_async_on_commit(kwargs={"to": names}, serializer="pickle"),
    ],
)
def test_a_changed_argument_is_reported_once(task, caplog, call):
    for _ in range(2):
        with transaction.atomic():
            call(task, names := ["Ada"])
            names.append("Lovelace")
    assert warned(caplog) == [("task_arguments_changed", "shop.mail")]
    assert "Lovelace" not in caplog.text


def test_an_earlier_callback_may_make_an_argument_unserializable(task, caplog):
    with transaction.atomic():
        transaction.on_commit(lambda: names.append(object()))
        task.delay_on_commit(names := [])
    assert warned(caplog) == [("task_arguments_changed", "shop.mail")]


@pytest.mark.parametrize("is_in_task", [False, True])
def test_each_task_behind_slow_callbacks_is_reported_once(durable, task, spend, caplog, is_in_task):
    first, last = (
        durable.task(name, DjangoTask)(lambda: None) for name in ("shop.first", "shop.last")
    )

    def export():
        transaction.on_commit(lambda: spend(0.3))
        first.delay_on_commit()
        transaction.on_commit(lambda: spend(0.3))
        with transaction.atomic():
            first.delay_on_commit()
            transaction.set_rollback(True)
        task.delay_on_commit()
        task.delay_on_commit()
        last.delay_on_commit()

    if is_in_task:
        durable.task("shop.export", atomic=True)(export).delay()
        durable.work()
    else:
        transaction.atomic(export)()
    assert warned(caplog) == [("task_may_overtake", it) for it in ("shop.mail", "shop.last")]


@pytest.mark.parametrize("robust", [False, True])
def test_a_call_that_celery_would_have_dropped_is_reported(durable, task, caplog, robust):
    first = durable.task("shop.first", DjangoTask)(lambda: None)
    with suppress(ZeroDivisionError), transaction.atomic():
        first.delay_on_commit()
        transaction.on_commit(lambda: 1 / 0, robust=robust)
        task.delay_on_commit()
    gc.collect()
    assert warned(caplog) == ([] if robust else [("task_sent_despite_error", "shop.mail")])


def test_ordinary_calls_are_quiet(task, spend, caplog, monkeypatch):
    monkeypatch.setattr("django_outbox.durable.envelopes.send_parcel", lambda parcel: spend(5))
    task.delay_on_commit(names := ["Ada"])
    with transaction.atomic():
        with transaction.atomic():
            task.delay_on_commit(names)
            transaction.set_rollback(True)
        names.append("Lovelace")
        for number in range(3):
            transaction.on_commit(lambda: spend(0.1))
            task.delay_on_commit(number, names)
        spend(5)
        transaction.on_commit(names.clear)
        transaction.on_commit(lambda: spend(5))
        task.apply_async_on_commit(countdown=600)
    assert warned(caplog) == []
