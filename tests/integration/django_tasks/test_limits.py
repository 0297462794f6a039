"""Tasks with ``max_concurrency`` or ``max_rate``, and tasks that raise ``PostponeConsumer``."""

import sys
from importlib import import_module, invalidate_caches
from uuid import uuid4

import pytest

from django_outbox.django_tasks import options, task_options
from django_outbox.exceptions import PostponeConsumer
from django_outbox.models import Delivery, Quota
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, consume
from tests.support.limits import claim, pass_minutes, problems, publish
from tests.support.tasks import task

pytestmark = pytest.mark.slow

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
    monkeypatch.setattr(options, "import_module", lambda name: 1 / 0)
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
    assert len(set(Delivery.objects.values_list("limited_task"))) == 3


@on_every_database
def test_a_new_limit_in_the_settings_applies_to_waiting_tasks(settings):
    sync.enqueue("a"), sync.enqueue("b"), render.enqueue("other"), publish()
    limited = {"TASK_OPTIONS": {sync.module_path: {"max_rate": "1/m"}}}
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": limited}}
    consume()
    assert sorted(calls) == ["a", "other"]


@pytest.fixture
def deploy(tmp_path, monkeypatch):
    """Return a function that replaces a task's module, which no process has imported afterwards."""
    name = f"tasks_{uuid4().hex}"
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def deploy(rate):
        (tmp_path / f"{name}.py").write_text(
            f"from {__name__} import calls, task, task_options\n"
            f"@task\n@task_options(max_rate={rate!r})\ndef export(): calls.append(1)"
        )
        sys.modules.pop(name, None), invalidate_caches()
        return name

    yield deploy
    sys.modules.pop(name, None)


@pytest.mark.parametrize("rate", ["2/m", None])
def test_waiting_tasks_follow_a_rate_that_was_raised_or_removed(deploy, rate):
    old = import_module(deploy("1/h"))
    old.export.enqueue(), old.export.enqueue(), consume()
    deploy(rate), pass_minutes(1), consume()
    assert calls == [1, 1]


def test_a_new_process_does_not_return_to_a_rate_that_was_lowered(deploy):
    old = import_module(deploy("2/m"))
    old.export.enqueue(), old.export.enqueue(), old.export.enqueue()
    deploy("1/h"), consume(), pass_minutes(1), consume()
    deploy("1/h"), pass_minutes(1), consume()
    assert calls == [1]


def test_the_status_forgets_the_limit_that_a_task_no_longer_has(deploy):
    import_module(deploy("1/h")).export.enqueue(), consume()
    import_module(deploy(None)).export.enqueue(), publish()
    assert "at_limit" not in [each.code for each in problems()]
