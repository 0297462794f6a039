"""System checks for durable tasks, for the projects that would gain from them, and for ``OutboxCelery``.

They run in every project that uses Celery, so they import the rest of this package only if they need
it. Importing this module does not import Celery.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from importlib.util import find_spec
from inspect import iscoroutinefunction
from typing import Any, Final

from django.conf import settings as django_settings
from django.core import checks
from django.core.checks import CheckMessage
from django.db import connections

from django_outbox.brokers.celery.checks import outbox_app
from django_outbox.brokers.celery.events.checks import resembles
from django_outbox.brokers.celery.ignored_options import is_read_by
from django_outbox.conf import celery_app_path, has_durable_setting, outbox_settings
from django_outbox.databases import alias_for, outbox_alias
from django_outbox.databases.features import uses_sql
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import matches
from django_outbox.models import ProcessedMessage
from django_outbox.parts import unloaded_celery_apps

#: The options that an ordinary task has only if it is durable.
_OPTIONS: Final = ("atomic", "max_concurrency", "max_rate", "outage_on")
#: The options that only a consumer task has, each with what Celery offers instead.
_OF_CONSUMERS: Final = {
    "max_attempts": "max_retries",
    "retry_on": "autoretry_for",
    "fail_on": "dont_autoretry_for",
    "retry_schedule": "retry_backoff",
    "on_give_up": "on_failure()",
}
_BUILT_IN: Final = ("celery.", "django_outbox.")
_SETTING: Final = "OUTBOX['CELERY']['DURABLE']"
#: The keys of ``OUTBOX["CELERY"]`` that have an effect only on calls through the outbox.
_FOR_CALLS: Final = frozenset({"OUTSIDE_TRANSACTION", "SEAL"})


def check_tasks(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check the database, the patterns, the queues, and the options of the durable tasks."""
    if not celery_app_path():
        return
    patterns = outbox_settings().celery.durable
    if patterns is not None:
        yield from _check_database()
    if (tasks := _ordinary_tasks()) is None:
        return
    for pattern in patterns or ():
        if not any(matches(pattern, name) for name in tasks):
            meant = _task_meant_by(pattern, tasks)
            yield pattern_misses_task(pattern, meant) if meant else matches_no_task(pattern)
    for pattern in outbox_settings().celery.exclude:
        if not any(matches(pattern, name) for name in tasks):
            durable = (name for name, task in tasks.items() if _is_durable(name, task))
            if meant := next((name for name in durable if resembles(pattern, name)), ""):
                yield exclusion_misses_task(pattern, meant)
    yield from check_globs(tasks)
    if patterns:
        yield from _check_queues()
    for name, task in tasks.items():
        if _is_durable(name, task):
            yield from _check_durable(name, task)


def check_ignored_options(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report the options of durable tasks on other tasks.

    This is a deployment check, which workers run too, because settings for tests may leave ``DURABLE`` out.
    """
    if not celery_app_path():
        return
    for name, task in (_ordinary_tasks() or {}).items():
        if _is_durable(name, task) or task.app.conf.task_always_eager:
            continue
        if given := [each for each in _OPTIONS if _is_option(task, each)]:
            yield options_without_effect(name, given)


def _task_meant_by(pattern: str, tasks: Mapping[str, Any]) -> str:
    """Return a task that is not durable, but would be if ``*`` crossed dots or a typo were corrected.

    Without such a task, the pattern may be for an app that this process does not install.
    """
    exclude = outbox_settings().celery.exclude
    missed = [
        name
        for name, task in tasks.items()
        if not name.startswith(_BUILT_IN)
        and not _is_durable(name, task)
        and not any(matches(each, name) for each in exclude)
    ]
    return next((name for name in missed if resembles(pattern, name)), "")


def _is_durable(name: str, task: Any) -> bool:
    if not outbox_settings().celery.durable:
        return False
    from django_outbox.durable.matching import has_own_strategy, is_selected

    return is_selected(name) and not has_own_strategy(task)


def check_globs(names: Collection[str]) -> Iterator[CheckMessage]:
    """Warn of each pattern that misses one of these tasks, which it would match in ``task_routes``."""
    settings = outbox_settings().celery
    for key, patterns in {"DURABLE": settings.durable or (), "EXCLUDE": settings.exclude}.items():
        missed = [
            name
            for name in names
            if not name.startswith(_BUILT_IN)
            and not any(matches(each, name) for each in (*patterns, *settings.exclude))
        ]
        for pattern in patterns:
            if meant := [name for name in missed if fnmatchcase(name, pattern)]:
                yield not_a_glob(key, pattern, min(meant))


def _check_queues() -> Iterator[CheckMessage]:
    from django_outbox.brokers.celery.project import project_app
    from django_outbox.durable.broker_options import ignored_settings

    app = project_app()
    for name, queue in sorted(app.amqp.queues.items()):
        for setting, advice in ignored_settings(queue):
            if _may_get_durable_calls(app, name):
                yield queue_setting_ignored(name, setting, advice)


def _may_get_durable_calls(app: Any, queue: str) -> bool:
    """Return False if only other tasks are routed to the queue. If none is, any call may name it."""
    from django_outbox.brokers.celery.wakeups.routes import destination_of
    from django_outbox.durable.matching import durable_tasks

    routed = set()
    for name, task in app.tasks.items():
        with suppress(Exception):  # A router may return anything, and the call then reports that.
            if not name.startswith(_BUILT_IN) and destination_of(task, {})[0] == queue:
                routed.add(name)
    return not routed or not routed.isdisjoint(durable_tasks(app))


def _check_durable(name: str, task: Any) -> Iterator[CheckMessage]:
    from django_outbox.brokers.celery.compat import function_of
    from django_outbox.durable.consumer import read_options

    for option, instead in _OF_CONSUMERS.items():
        if getattr(task, option, None) is not None and not is_read_by(task, option):
            yield option_of_consumers(task.name, option, instead)
    # A __call__ of the project's class may await the function.
    if iscoroutinefunction(function_of(task)):
        callers = (each for each in type(task).__mro__ if "__call__" in vars(each))
        if all(each.__module__.startswith(_BUILT_IN) for each in callers):
            yield never_awaited(task.name)
    try:
        read_options(task)
    except ValueError as error:
        yield invalid_option(name, str(error))


def check_relay_queue(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn if ``OutboxCelery`` makes the calls of other queues wait for the tasks of the relay's queue."""
    if not celery_app_path() or (tasks := _ordinary_tasks()) is None:
        return
    from django_outbox.brokers.celery.project import project_app
    from django_outbox.brokers.celery.state import uses_outbox
    from django_outbox.brokers.celery.wakeups.routes import destination_of, queue_names
    from django_outbox.durable.calls.bypass import is_excluded
    from django_outbox.durable.matching import is_selected

    if not uses_outbox(project_app()):
        return
    own = {name: task for name, task in tasks.items() if not name.startswith(_BUILT_IN)}
    queues, of_relay = {name: destination_of(it, {})[0] for name, it in own.items()}, queue_names()
    waiting = [
        name
        for name, queue in queues.items()
        if queue not in of_relay and not (is_selected(name) or is_excluded(name))
    ]
    if waiting and not set(of_relay).isdisjoint(queues.values()):
        yield waits_for_relay(waiting[0], queues[waiting[0]], of_relay[0])


def _ordinary_tasks() -> dict[str, Any] | None:
    """Return the app's tasks except for consumer tasks, or None if another check has a problem with them."""
    if not find_spec("celery"):
        return None
    from django_outbox.brokers.celery.project import project_app
    from django_outbox.brokers.celery.state import is_ordinary
    from django_outbox.brokers.celery.wakeups.discovery import project_tasks

    try:
        if project_tasks().problems:
            return None
    except ImproperlyConfiguredOutbox:
        return None
    return {name: task for name, task in sorted(project_app().tasks.items()) if is_ordinary(task)}


def _is_option(task: Any, name: str) -> bool:
    """Return whether the task has this option, and not a method or an attribute of its own with that name."""
    value = getattr(task, name, None)
    if not value or (callable(value) and not isinstance(value, type)):
        return False
    return not is_read_by(task, name)


def _check_database() -> Iterator[CheckMessage]:
    alias = outbox_alias()
    if alias in connections and not uses_sql(connections[alias]):
        yield unsuitable_database("the outbox is on MongoDB", f"Remove {_SETTING}.")
    elif (inbox := alias_for(ProcessedMessage)) != alias:
        yield unsuitable_database(
            f"the outbox is in the database {alias!r}, and the inbox in {inbox!r}",
            "Make the routers put all models of django_outbox into one database.",
        )


def check_calls(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report that the outbox's Celery app is not loaded, or that shared tasks would use another app.

    Also warn about the ``rpc://`` result backend, with which calling a task needs the broker.
    """
    app = outbox_app()
    if app is None:
        given = getattr(django_settings, "OUTBOX", {}).get("CELERY") or ()
        if unloaded := list(unloaded_celery_apps()):
            yield from map(app_not_loaded, unloaded)
        elif _FOR_CALLS.intersection(given) and not has_durable_setting():
            yield no_celery_app()
    storing = app or _durable_app()
    uses_rpc = storing and str(storing.conf.result_backend or "").startswith("rpc")
    if uses_rpc and not storing.conf.task_ignore_result:
        yield results_need_the_broker()
    if _is_integration_loaded():
        yield from _check_current_app(app)


def _durable_app() -> Any:
    """Return the Celery app if it has durable tasks and can be imported, or else None."""
    if outbox_settings().celery.durable and find_spec("celery"):
        from django_outbox.brokers.celery.project import project_app

        with suppress(ImproperlyConfiguredOutbox):
            return project_app()
    return None


def _check_current_app(app: Any) -> Iterator[CheckMessage]:
    """Check that the current Celery app, which ``shared_task`` uses, sends through the outbox.

    This check does not read ``app.tasks``, because that would finalize the app.
    """
    from celery import current_app
    from kombu.utils.imports import symbol_by_name

    from django_outbox.brokers.celery.state import uses_outbox

    current: Any = current_app
    if uses_outbox(current):
        return
    if app is not None and app.set_as_current:
        yield app_without_outbox(
            f"The current Celery app is {current.main!r}, but only {app.main!r} uses the outbox, so calls"
            " of shared tasks bypass it.",
            "Remove the other app, or create it with set_as_current=False.",
        )
    elif not has_durable_setting() and _is_outbox_task(symbol_by_name(current.task_cls)):
        yield _base_class_alone(f"The Celery app {current.main!r}")


def check_task_classes(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn about Celery task classes that do not work with the outbox.

    These are classes that take a lock or override ``delay`` or ``apply_async``, and ``OutboxTask``
    in an app that does not use the outbox.

    This loads the tasks and finalizes the app. It must remain a deployment check, because a worker
    runs the other checks before it has imported its task modules.
    """
    if not _is_integration_loaded():
        return
    from celery import current_app
    from celery.contrib.django.task import DjangoTask

    from django_outbox.brokers.celery.state import uses_outbox
    from django_outbox.durable.calls.bypass import is_excluded
    from django_outbox.durable.calls.task_classes import OutboxTask, is_for_outbox, takes_a_lock

    app = outbox_app() or _durable_app()
    if app is None and not has_durable_setting():
        names = [name for name, task in current_app.tasks.items() if isinstance(task, OutboxTask)]
        if names and not uses_outbox(current_app):
            yield _base_class_alone(f"The task {max(names)!r}")
    if app is None:
        return
    with suppress(Exception):  # A worker reports a task module that cannot be imported.
        app.loader.import_default_modules()
    if not outbox_settings().celery.app:  # Otherwise, an ordinary check does this.
        yield from check_globs(app.tasks)
    tasks = {
        name: task
        for name, task in sorted(app.tasks.items())
        if is_for_outbox(app, name) and not is_excluded(name)
    }
    locking = [name for name, task in tasks.items() if takes_a_lock(task)]
    if locking:
        yield unsuitable_task_class(
            locking,
            "take a lock that a rollback would not release, so a call in a transaction raises an error.",
            "List these tasks in OUTBOX['CELERY']['EXCLUDE'], or call them only from on_commit callbacks.",
        )
    waiting = [
        name
        for name, task in tasks.items()
        if isinstance(task, DjangoTask) and not isinstance(task, OutboxTask) and name not in locking
    ]
    if waiting:
        yield unsuitable_task_class(
            waiting,
            "override delay() or apply_async(), so their delay_on_commit() runs after the commit and is"
            " not part of the transaction.",
            "If the override does nothing that a rollback would have to undo, such as taking a lock, add"
            " django_outbox.contrib.celery.OutboxTask as the last base class. Otherwise list the tasks in"
            " OUTBOX['CELERY']['EXCLUDE'].",
        )


def _is_integration_loaded() -> bool:
    """Return whether the project has imported the names with which an app can use the outbox."""
    modules = ("django_outbox.contrib.celery", "django_outbox.durable.calls.app")
    return any(name in sys.modules for name in modules)


def _is_outbox_task(task_class: type) -> bool:
    """Return whether the class derives from ``OutboxTask``, without importing that class."""
    task_classes = sys.modules.get("django_outbox.durable.calls.task_classes")
    return task_classes is not None and issubclass(task_class, task_classes.OutboxTask)


def unsuitable_database(problem: str, hint: str) -> checks.Error:
    return checks.Error(
        f"Tasks cannot be durable, because {problem}.", hint=hint, id="django_outbox.E305"
    )


def invalid_option(task: str, problem: str) -> checks.Error:
    return checks.Error(
        f"The durable task {task!r} is invalid: {problem}",
        hint="Until you fix it, the task runs without its limits and without outage_on.",
        id="django_outbox.E306",
    )


def options_without_effect(task: str, options: list[str]) -> checks.Error:
    return checks.Error(
        f"The Celery task {task!r} has {' and '.join(options)}, which has no effect because the task"
        " is not durable.",
        hint=f"Add the task to {_SETTING} and remove it from EXCLUDE, or remove the option. A task"
        " with its own Strategy cannot be durable.",
        id="django_outbox.E307",
    )


def matches_no_task(pattern: str) -> checks.Warning:
    return checks.Warning(
        f"The pattern {pattern!r} in {_SETTING} matches no ordinary task of the Celery app.",
        hint="Use a task's full name. '*' stands for one word of a name, and '#' for any number of words.",
        id="django_outbox.W308",
    )


def pattern_misses_task(pattern: str, task: str) -> checks.Error:
    return checks.Error(
        f"The pattern {pattern!r} in {_SETTING} matches no task. Did you mean it to match {task!r},"
        " which is not durable?",
        hint="Check the spelling. '*' stands for one word of a name, and '#' for any number of words. If"
        " that task must not be durable, add it to EXCLUDE.",
        id="django_outbox.E308",
    )


def exclusion_misses_task(pattern: str, task: str) -> checks.Error:
    return checks.Error(
        f"The pattern {pattern!r} in OUTBOX['CELERY']['EXCLUDE'] matches no task. Did you mean it to"
        f" match {task!r}, whose calls are rolled back with their transaction?",
        hint="Check the spelling. '*' stands for one word of a name, and '#' for any number of words. If"
        " the pattern is for another project's task, silence this check.",
        id="django_outbox.E311",
    )


def waits_for_relay(task: str, queue: str, of_relay: str) -> checks.Warning:
    return checks.Warning(
        f"The task {task!r} has the queue {queue!r}, but its calls wait while the queue {of_relay!r} is"
        " busy, because the relay that sends them runs there.",
        hint=f"Add the task to {_SETTING}. Or give 'django_outbox.tasks.relay' a queue and a worker of"
        " its own in task_routes.",
        id="django_outbox.W309",
    )


def not_a_glob(key: str, pattern: str, task: str) -> checks.Warning:
    return checks.Warning(
        f"The pattern {pattern!r} in OUTBOX['CELERY'][{key!r}] does not match the task {task!r},"
        " although it would in Celery's task_routes.",
        hint=f"Here, '*' stands for exactly one word. Write {pattern.replace('*', '#')!r} for any number"
        " of words, or list the full names.",
        id="django_outbox.W320",
    )


def never_awaited(task: str) -> checks.Error:
    return checks.Error(
        f"The durable task {task!r} is an async function, which Celery does not await. Its calls can"
        " count as done although its code has not run.",
        hint="Make the task an ordinary function that calls async_to_sync().",
        id="django_outbox.E321",
    )


def option_of_consumers(task: str, option: str, instead: str) -> checks.Error:
    return checks.Error(
        f"The durable task {task!r} has {option}, which only a consumer task uses.",
        hint=f"Use Celery's {instead}. If the attribute is your own, rename it or silence this check.",
        id="django_outbox.E322",
    )


def queue_setting_ignored(queue: str, setting: str, advice: str) -> checks.Warning:
    return checks.Warning(
        f"The Celery queue {queue!r} has {setting}, which does not remove the calls of durable tasks."
        " If the broker drops the message of such a call, it is sent again.",
        hint=f"{advice}, or list the queue's tasks in OUTBOX['CELERY']['EXCLUDE'].",
        id="django_outbox.W324",
    )


def no_celery_app() -> checks.Warning:
    return checks.Warning(
        "OUTBOX['CELERY'] is set, but no loaded Celery app uses the outbox, so relays would not"
        " send stored task calls.",
        hint="Create the app with OutboxCelery, and import it in the project's __init__.py, as"
        " Celery's guide for Django describes.",
        id="django_outbox.W040",
    )


def results_need_the_broker() -> checks.Warning:
    return checks.Warning(
        "Celery's result_backend is rpc://, so calling a task connects to the broker immediately"
        " unless its result is ignored. Such calls fail while the broker is down.",
        hint="Use another result backend, or set task_ignore_result = True.",
        id="django_outbox.W041",
    )


def app_not_loaded(module: str) -> checks.Error:
    return checks.Error(
        f"The module {module} makes a Celery app use the outbox, but Django does not import it at"
        " start-up, so relays would never send the stored calls.",
        hint=f"Import the app in the project's __init__.py: from {module} import app as celery_app",
        id="django_outbox.E071",
    )


def app_without_outbox(problem: str, hint: str) -> checks.Error:
    return checks.Error(problem, hint=hint, id="django_outbox.E072")


def _base_class_alone(subject: str) -> checks.Error:
    return app_without_outbox(
        f"{subject} uses OutboxTask, but the app does not send its calls through the outbox.",
        "Create the app with OutboxCelery, or pass it to send_through_outbox().",
    )


def unsuitable_task_class(tasks: Sequence[str], problem: str, hint: str) -> checks.Warning:
    more = f" and {len(tasks) - 5} more" if len(tasks) > 5 else ""
    return checks.Warning(
        f"The classes of the tasks {', '.join(map(repr, tasks[:5]))}{more} {problem}",
        hint=hint,
        id="django_outbox.W073",
    )
