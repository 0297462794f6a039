"""Tasks with ``max_concurrency`` or ``max_rate``, and tasks that raise ``PostponeConsumer``."""

import sys

import pytest

from django_outbox.django_tasks import task_options
from django_outbox.exceptions import PostponeConsumer
from django_outbox.models import Delivery, Quota
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, consume
from tests.support.limits import claim, pass_minutes, problems, publish
from tests.support.tasks import task

calls = []


@task
@task_options(max_rate="1/m")
def export(name):
    calls.append(name)


@task
@task_options(max_concurrency=1)
def render(name):
    calls.append(name)


@task
def sync(name):
    calls.append(name)
    if calls == ["refused"]:
        raise PostponeConsumer(120)


@pytest.fixture(autouse=True)
def transport(project, outbox_settings):
    outbox_settings(**SETTINGS)
    calls.clear()


@on_every_database
def test_only_the_limited_task_waits_and_it_keeps_its_order_and_priorities():
    for name in "abc":
        export.enqueue(name), render.enqueue("other"), sync.enqueue("other")
    consume()
    assert sorted(calls) == ["a", *["other"] * 6]
    [problem] = problems()
    assert (problem.code, problem.task) == ("at_limit", export.module_path)
    export.using(priority=-100).enqueue("last"), export.using(priority=100).enqueue("urgent")
    calls.clear()
    for number in range(4):
        pass_minutes(2)
        consume()
        assert len(calls) == number + 1
    assert calls == ["urgent", "b", "c", "last"]


def test_a_limited_task_runs_before_a_task_of_lower_priority():
    sync.enqueue("normal"), render.using(priority=1).enqueue("urgent")
    consume()
    assert calls == ["urgent", "normal"]


def test_a_worker_that_has_not_imported_the_task_obeys_its_limit(monkeypatch):
    render.enqueue("a"), render.enqueue("b"), publish()
    monkeypatch.delitem(sys.modules, __name__)
    assert [len(claim()), len(claim())] == [1, 0]


@on_every_database
def test_a_429_postpones_only_its_own_task():
    sync.enqueue("refused"), sync.enqueue("later"), render.enqueue("other")
    consume()
    assert calls == ["refused", "other"]
    pass_minutes(3)
    consume()
    assert list(Delivery.objects.values_list("status", "attempts")) == [("done", 1)] * 3


def test_waiting_tasks_continue_after_a_rollback_has_dropped_their_quota():
    export.enqueue("a"), export.enqueue("b")
    consume()
    Quota.objects.all().delete()
    consume()
    assert calls == ["a", "b"]


def test_a_backlog_of_limited_tasks_is_never_in_the_way_of_other_tasks():
    export.enqueue("a"), render.enqueue("b"), sync.enqueue("c"), publish()
    assert len(set(Delivery.objects.values_list("niceness"))) == 3


@on_every_database
def test_a_new_limit_in_the_settings_applies_to_waiting_tasks(settings):
    sync.enqueue("a"), sync.enqueue("b"), render.enqueue("other"), publish()
    options = {"TASK_OPTIONS": {sync.module_path: {"max_rate": "1/m"}}}
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}
    consume()
    assert sorted(calls) == ["a", "other"]
