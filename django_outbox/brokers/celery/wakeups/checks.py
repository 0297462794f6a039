"""System checks for a project whose Celery workers are woken, which ``OUTBOX["CELERY"]["APP"]`` turns on."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from typing import Any

from django.core import checks
from django.core.checks import CheckMessage

from django_outbox.brokers.celery.ignored_options import check_task, is_read_by
from django_outbox.brokers.celery.names import RELAY_TASK
from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.parts import (
    has_celery_publisher,
    has_events_in_celery,
    uses_schedules,
)


def check_set_up(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that the app exists, that beat runs the relay, and that events can reach the consumer tasks."""
    if not find_spec("celery"):
        yield no_app(
            "OUTBOX['CELERY']['APP'] is set, but Celery is not installed.", "pip install celery"
        )
        return
    from django_outbox.brokers.celery.project import project_app
    from django_outbox.brokers.celery.state import periodic_apps, receiving_apps
    from django_outbox.brokers.celery.task import ConsumerMixin
    from django_outbox.brokers.celery.wakeups.discovery import project_tasks

    try:
        app = project_app()
        found = project_tasks()
    except ImproperlyConfiguredOutbox as error:
        yield no_app(str(error), "The path is what you pass to celery -A, followed by :app.")
        return
    if app not in periodic_apps:
        yield no_periodic_tasks()
    yield from check_ticks(app)
    celery = outbox_settings().celery
    if app.conf.task_default_queue in (*celery.send_to, *celery.receive_from):
        yield events_in_default_queue(app.conf.task_default_queue)
    if not found.needs_database:  # An error would keep migrate from creating the tables.
        yield from map(tasks_not_loaded, found.problems)
    yield from map(invalid_task, found.invalid)
    tasks = dict(sorted(app.tasks.items()))
    for name, task in tasks.items():
        if isinstance(task, ConsumerMixin):
            yield from check_task(task)
        elif _has_topics(task):
            yield no_events(
                name, "names topics, but is not a consumer task", "Add base=ConsumerTask."
            )
    if has_events_in_celery() or app in receiving_apps:
        return  # The broker may bring events to the other tasks.
    for name, task in tasks.items():
        if isinstance(task, ConsumerMixin) and not task.topics:
            hint = (
                'Add them, as in topics=["invoice.*"]. If another service sends the events, list'
                " their queue in OUTBOX['CELERY']['RECEIVE_FROM'] instead. If your own code calls"
                " the task with events, silence this check."
            )
            yield no_events(name, "names no topics", hint)


def _has_topics(task: Any) -> bool:
    """Return whether the task has the option ``topics``, and not an attribute of its own with that name."""
    from django_outbox.brokers.celery.task import ConsumerMixin

    if not getattr(task, "topics", None):
        return False
    return isinstance(task, ConsumerMixin) or not is_read_by(task, "topics")


def check_without_setting(app: Any) -> Iterator[CheckMessage]:
    """Report tasks with ``topics`` if the app calls ``add_periodic_tasks()``, but ``APP`` is not set."""
    from django_outbox.brokers.celery import compat
    from django_outbox.brokers.celery.state import receiving_apps

    yield from check_ticks(app)
    if has_celery_publisher() or app in receiving_apps:
        return
    with suppress(Exception):  # A worker reports a task module that cannot be imported.
        compat.import_task_modules(app)
    for name, task in sorted(app.tasks.items()):
        if _has_topics(task):
            problem = "has topics, but OUTBOX['CELERY']['APP'] is not set"
            yield no_events(name, problem, 'Add "CELERY": {"APP": "shop.celery:app"} to OUTBOX.')


def check_ticks(app: Any) -> Iterator[CheckMessage]:
    """Warn if the app omits beat's ticks, although the relay or a schedule needs them."""
    from django_outbox.brokers.celery.state import apps_without_ticks

    if app not in apps_without_ticks or any(
        entry.get("task") == RELAY_TASK for entry in app.conf.beat_schedule.values()
    ):
        return
    if not celery_app_path():
        yield no_ticks("publishes no messages, because OUTBOX['CELERY']['APP'] is not set")
    elif uses_schedules():
        from django_outbox.schedules.registry import all_schedules

        if names := ", ".join(schedule.name for schedule in all_schedules()):
            yield no_ticks(f"does not start these schedules: {names}")


def no_app(problem: str, hint: str) -> checks.Error:
    return checks.Error(problem, hint=hint, id="django_outbox.E210")


def events_in_default_queue(queue: str) -> checks.Error:
    return checks.Error(
        f"SEND_TO or RECEIVE_FROM in OUTBOX['CELERY'] names {queue!r}, which is the Celery app's"
        " default queue.",
        hint='Events need a queue of their own. Choose another name, such as "invoices", in the'
        " sending and the receiving service.",
        id="django_outbox.E216",
    )


def no_periodic_tasks() -> checks.Warning:
    return checks.Warning(
        "OUTBOX['CELERY']['APP'] is set, but the app does not call add_periodic_tasks(), so Celery's"
        " workers may not run the consumers, and never prune old rows.",
        hint="Add to the end of celery.py: from django_outbox.contrib.celery import"
        " add_periodic_tasks; add_periodic_tasks(app)",
        id="django_outbox.W211",
    )


def no_ticks(loss: str) -> checks.Warning:
    return checks.Warning(
        f"With add_periodic_tasks(ticks=False), Celery {loss}.",
        hint="Remove ticks=False. If you run manage.py outbox_relay, silence django_outbox.W215.",
        id="django_outbox.W215",
    )


def tasks_not_loaded(problem: str) -> checks.Error:
    return checks.Error(
        f"Some Celery tasks get no events. {problem}",
        hint="Fix the module, or install what it imports. migrate and the relay need the task modules to"
        " find the consumers.",
        id="django_outbox.E212",
    )


def invalid_task(problem: str) -> checks.Error:
    return checks.Error(
        problem,
        hint="The task gets no events until you fix it. If its first argument is self, add bind=True.",
        id="django_outbox.E214",
    )


def no_events(task: str, problem: str, hint: str) -> checks.Error:
    return checks.Error(
        f"The Celery task {task!r} gets no events, because it {problem}.",
        hint=hint,
        id="django_outbox.E213",
    )
