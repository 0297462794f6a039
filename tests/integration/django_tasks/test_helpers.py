"""The test helpers with Django tasks: each assertion must be able to fail."""

from datetime import timedelta

import pytest
from django.test import override_settings
from django.utils import timezone

from django_outbox import Replace
from django_outbox.consumers.registry import is_registered, isolated_registry
from django_outbox.django_tasks import enqueue_with_key
from django_outbox.testing import Outbox
from tests.support.deliveries import SETTINGS, booked
from tests.support.tasks import IMMEDIATE

from . import tasks
from .conftest import BACKEND, LOCAL

outbox = Outbox()


@pytest.mark.parametrize("seal", [False, True])
def test_a_task_is_found_by_all_of_its_arguments(project, seal):
    project(SEAL=seal)
    result = tasks.book.enqueue(("secret", {"a": 1, "b": 2}), amount=1)
    args = [("secret", {"a": 1, "b": 2})]
    for arguments in ({}, {"args": args}, {"args": args, "kwargs": {"amount": 1}, "count": 1}):
        assert str(outbox.assert_enqueued(tasks.book, **arguments).message_id) == result.id
    for arguments in (
        {"args": []},
        {"args": [["secret", {"a": 1}]]},
        {"kwargs": {}},
        {"kwargs": {"amount": True}},
        {"count": 2},
    ):
        with pytest.raises(AssertionError, match=r"tasks\.book") as failed:
            outbox.assert_enqueued(tasks.book, **arguments)
        assert ("secret" in str(failed.value)) is not seal
    with pytest.raises(AssertionError):
        outbox.assert_enqueued(tasks.book_async)


@pytest.mark.usefixtures("project")
def test_the_options_of_using_must_match():
    later = timezone.now() + timedelta(hours=1)
    delayed = tasks.book.using(run_after=later, queue_name="slow", priority=3)
    delayed.enqueue("ledger")
    outbox.assert_enqueued(tasks.book)
    outbox.assert_enqueued(delayed)
    for change in ({"priority": 4}, {"queue_name": "fast"}, {"run_after": later + timedelta(1)}):
        outbox.assert_nothing_enqueued(delayed.using(**change))


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    "named", [tasks.book, tasks.book.module_path, f"{tasks.__name__}.*", "django-task.#"]
)
def test_nothing_enqueued_fails_for_a_task_however_it_is_named(named):
    outbox.assert_nothing_enqueued(named)
    tasks.book.enqueue("ledger")
    outbox.assert_nothing_enqueued(tasks.book_async)
    with pytest.raises(AssertionError):
        outbox.assert_nothing_enqueued(named)


@pytest.mark.usefixtures("project")
def test_a_replaced_task_does_not_count():
    for amount in (1, 2):
        enqueue_with_key(tasks.book, Replace("booking"), "ledger", amount)
    outbox.assert_enqueued(tasks.book, args=["ledger", 2])
    outbox.assert_enqueued(tasks.book, count=1)


@pytest.mark.usefixtures("project")
def test_arguments_that_cannot_match_are_refused(settings):
    result = tasks.book.enqueue("ledger")
    for named in (tasks.book.func, tasks.book.enqueue, result):
        with pytest.raises(TypeError):
            outbox.assert_nothing_enqueued(named)
    for arguments in ({"payload": ["ledger"]}, {"args": "ledger"}, {"kwargs": ["ledger"]}):
        with pytest.raises(TypeError, match="args"):
            outbox.assert_enqueued(tasks.book, **arguments)
    settings.TASKS = {"default": {"BACKEND": IMMEDIATE}}
    with pytest.raises(TypeError, match="TASKS"):
        outbox.assert_nothing_enqueued(tasks.book)


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("transport", [{"PUBLISHERS": LOCAL}, SETTINGS])
def test_drain_follows_an_override_of_the_tasks_setting(outbox_settings, transport):
    outbox_settings(**transport)
    with isolated_registry():
        with override_settings(TASKS={"default": {"BACKEND": BACKEND}}):
            tasks.book.enqueue("ledger", 1)
            outbox.drain()
            tasks.book.enqueue("ledger", 2)
        assert (booked(), is_registered("django-tasks")) == ([1], False)
        with pytest.raises(AssertionError, match="TASKS"):
            outbox.drain()
