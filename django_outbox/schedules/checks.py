"""The system check of recurring tasks and events."""

from __future__ import annotations

import json
from annotationlib import Format
from collections.abc import Iterator
from inspect import signature
from typing import Any

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router

from django_outbox.conf import TASK_BACKEND, outbox_settings, task_backends
from django_outbox.exceptions import ImproperlyConfiguredOutbox, RefusedMessage
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.foundation.startup.test_runs import is_running_tests
from django_outbox.messages.routing import EVENT_KINDS
from django_outbox.models import Schedule
from django_outbox.parts import undiscovered
from django_outbox.producer.validation import topic_of
from django_outbox.schedules.occurrences import as_event, is_built
from django_outbox.schedules.registry import DeclaredSchedule, all_schedules, mistakes
from django_outbox.schedules.timing import Cron


def check_schedules(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Check that each schedule is valid, and that a relay can enqueue it."""
    if package := undiscovered("outbox_schedules"):
        yield checks.Error(
            f"The schedules in {package}.outbox_schedules never run, because nothing imports it.",
            hint=f"Add {package!r} to INSTALLED_APPS, or move the file into an installed app.",
            id="django_outbox.E175",
        )
    problems = mistakes()
    for each in all_schedules():
        if problem := _of_event(each) if each.task is None else _of_task(each):
            problems.append((each.name, problem))
        elif each.task is not None and each.task.backend not in task_backends():
            yield _task_without_outbox(each.name, each.task.backend)
        if isinstance(each.timing, Cron) and each.timing.has_two_kinds_of_day:
            yield checks.Warning(
                f"The schedule {each.name!r} names days of the month and days of the week. As in"
                " cron, it runs on a day that matches either. In Celery, a day must match both.",
                hint="For the first Tuesday of each month, write '0 9 * * tue#1'. If you mean"
                " either kind of day, silence this check.",
                id="django_outbox.W174",
            )
        if each.is_late:
            yield checks.Warning(
                f"The schedule {each.name!r} is declared in a module that is not imported at"
                " start-up, so relays may not know it.",
                hint="Move it to the module outbox_schedules.py of an installed app.",
                id="django_outbox.W172",
            )
        if not each.per_tenant and _only_tenants_have_outboxes():
            yield checks.Error(
                f"The schedule {each.name!r} never runs, because it has per_tenant=False and there"
                " is no outbox outside the tenants.",
                hint="Add django_outbox to SHARED_APPS too, migrate, and run a relay and its"
                " workers while no tenant is active. Or remove per_tenant=False.",
                id="django_outbox.E173",
            )
    for name, problem in problems:
        yield checks.Error(
            f"The schedule {name!r} is invalid.", hint=problem, id="django_outbox.E170"
        )


def _task_without_outbox(name: str, backend: str) -> checks.CheckMessage:
    """Return an error if production would use Django's default backend, and otherwise a warning."""
    problem = (
        f"The task of the schedule {name!r} does not use the outbox, so it would run inside the relay"
        " without retries, or not at all."
    )
    hint = f"Outside tests, set TASKS[{backend!r}]['BACKEND'] to {TASK_BACKEND!r}."
    is_chosen = settings.is_overridden("TASKS")  # type: ignore[misc]  # The stubs take it for a setting.
    if is_chosen or settings.DEBUG or is_running_tests():
        return checks.Warning(problem, hint=hint, id="django_outbox.W171")
    return checks.Error(problem, hint=hint, id="django_outbox.E171")


def _only_tenants_have_outboxes() -> bool:
    try:
        hook = configured()
    except ImproperlyConfigured:  # Another check reports a wrong OUTBOX_TENANTS.
        return False
    # Switching away from an active tenant and back could query the database.
    if hook is None or hook.current() is not None:
        return False
    return not any(router.allow_migrate_model(alias, Schedule) for alias in connections)


def _of_task(declared: DeclaredSchedule) -> str:
    task = declared.task
    not_a_task = "'task' must be a Django task. Decorate the function with Django's @task."
    if not hasattr(task, "module_path"):
        return not_a_task
    from django_outbox.django_tasks import compat  # Only projects with tasks can import it.

    if not compat.is_task(task):
        return not_a_task
    is_in_process = compat.framework_of(task).is_for_tests(task.get_backend())
    if task.backend not in task_backends() and not is_in_process:
        return (
            f"TASKS[{task.backend!r}] must be django_outbox.django_tasks.OutboxBackend, because"
            " another backend cannot enqueue in the relay's transaction."
        )
    if task.run_after is not None:
        return "The task has a fixed 'run_after'. Remove it, because the schedule sets the time."
    try:
        context = [None] if getattr(task, "takes_context", False) else []
        expected = signature(task.func, annotation_format=Format.FORWARDREF)
        expected.bind(*context, *declared.args, **declared.kwargs)
    except TypeError as error:
        return f"'args' and 'kwargs' do not fit the task {task.module_path}: {error}."
    try:
        json.dumps([declared.args, dict(declared.kwargs)], allow_nan=False)
    except TypeError, ValueError:
        return "'args' and 'kwargs' may contain only values that can be stored as JSON."
    return ""


def _of_event(declared: DeclaredSchedule) -> str:
    if hasattr(declared.event, "module_path"):
        return "Pass a Django task as 'task', not as 'event'."
    if is_built(declared):
        try:
            signature(declared.event, annotation_format=Format.FORWARDREF).bind(None)
        except TypeError:
            return "The function in 'event' must take one argument, the time of the occurrence."
        return ""
    try:
        event = as_event(declared.event)
        route = outbox_settings().routes.route_for(topic_of(event.topic))
    except (ImproperlyConfiguredOutbox, RefusedMessage, TypeError) as error:
        return str(error)
    if route is None or route.kind not in EVENT_KINDS:
        return f"No route matches the topic {event.topic!r}. Add one to OUTBOX['ROUTES']."
    for name in ("message_id", "available_at", "sequence"):
        if getattr(event, name) is not None:
            return (
                f"Every occurrence would have the same {name!r}. Remove it, or pass a function that"
                " builds the event."
            )
    return ""
