"""The options of this package's tasks, and the warnings about other Celery apps."""

import pytest
from celery import Celery, Task, signals

from django_outbox import observers
from django_outbox.brokers.celery import state
from django_outbox.brokers.celery.names import PRUNE_TASK, RELAY_TASK, WAKE_UP_TASK
from django_outbox.celery_workers import installing, periodic
from django_outbox.contrib.celery import ConsumerTask
from tests.support.deliveries import book
from tests.support.small_project import small_project
from tests.support.woken import woken
from tests.support.workers import workers

__all__ = ["woken", "workers"]

UNWANTED = {
    "rate_limit": "2/m",
    "acks_late": True,
    "reject_on_worker_lost": True,
    "track_started": True,
    "store_errors_even_if_ignored": True,
    "expires": 1,
    "autoretry_for": (Exception,),
}
WANTED = {"time_limit": 60, "priority": 3}


class Annotator:
    def annotate(self, task):
        return UNWANTED | WANTED


def new_app(**options):
    return Celery(broker="memory://other", set_as_current=False, fixups=[], **options)


def unwanted_of(task):
    return [name for name in UNWANTED if getattr(task, name, None)]


@pytest.mark.parametrize(
    "conf",
    [
        {"task_annotations": {"*": UNWANTED | WANTED}},
        {"task_annotations": [Annotator()]},
        {f"task_{name}": value for name, value in (UNWANTED | WANTED).items()}
        | {"task_default_rate_limit": "2/m", "task_default_priority": 3},
    ],
)
def test_of_the_projects_defaults_only_routes_and_time_limits_apply(shop, conf):
    shop.app.conf.update(conf)
    for name in (RELAY_TASK, PRUNE_TASK, WAKE_UP_TASK):
        task = shop.app.tasks[name]
        assert unwanted_of(task) == []
        assert task.priority == 3
        assert (task.time_limit or shop.app.conf.task_time_limit) == 60


@pytest.mark.parametrize("name", [RELAY_TASK, PRUNE_TASK])
def test_of_the_projects_task_class_only_routes_and_time_limits_apply(shop, name):
    base = type("Base", (Task,), UNWANTED | WANTED | {"queue": "main"})
    task = new_app(task_cls=base).tasks[name]
    assert not isinstance(task, base)
    assert unwanted_of(task) == []
    assert (task.queue, task.time_limit) == ("main", 60)


def test_an_annotation_that_names_our_task_applies(shop):
    named = {"expires": 30, "@__call__": lambda call: lambda self: "wrapped"}
    shop.app.conf.task_annotations = {RELAY_TASK: named}
    assert shop.app.tasks[RELAY_TASK].expires == 30
    assert shop.app.tasks[RELAY_TASK]() == "wrapped"


def test_a_tick_is_sent_untraced(shop):
    def note(headers, **kwargs):
        headers["is_untraced"] = observers.is_untraced()

    observer = observers.Observer()
    observers.add_observer(observer)
    signals.before_task_publish.connect(note)
    try:
        shop.app.tasks[RELAY_TASK].delay()
    finally:
        observers.remove_observer(observer)
        signals.before_task_publish.disconnect(note)
    assert [each.headers["is_untraced"] for each in shop.take()] == [True]


def logged(caplog, event):
    return [each.getMessage() for each in caplog.records if getattr(each, "event", "") == event]


@pytest.mark.slow
def test_a_worker_warns_once_about_the_wake_ups_of_another_project(
    woken, outbox_settings, monkeypatch
):
    monkeypatch.setattr(state, "periodic_apps", set())
    periodic.add_periodic_tasks(woken.app)
    woken.outbox["SOURCE"] = "/shop"
    worker = woken.worker("--pool=solo")
    for number, source in enumerate(["/shop", "/crm", "/crm"], start=1):
        outbox_settings(SOURCE=source)
        woken.send("order.placed", {})
        woken.handled(number)
    worker.wait_for_line("wake-up from /crm")
    assert worker.text.count("] This worker of") == 1


@pytest.mark.slow
def test_a_worker_imports_the_passes_before_its_pool_forks(tmp_path, no_forks):
    code = "import sys, django_outbox.celery_workers.main_process; print(*sys.modules)"
    with small_project(tmp_path, "sqlite", "django_outbox") as project:
        assert "django_outbox.celery_workers.passes.running" in project.run(code).split()


def test_the_worker_of_a_second_app_does_not_start_if_its_tasks_get_no_events(shop):
    shop.task(name="in_both")(book)
    second, steps = new_app(), {}
    options = {"base": ConsumerTask, "topics": ["order.*"], "shared": False}
    second.task(name="in_both", **options)(book)
    for app in (shop.app, second):
        steps[app] = str(list(installing._bootsteps(app)))
        installing._exit_if_refused(app)
    second.task(name="tally", **options)(book)
    with pytest.raises(SystemExit, match=r": tally\."):
        installing._exit_if_refused(second)
    assert "KeepsWork" in steps[shop.app]
    assert "KeepsWork" not in steps[second]
