"""System checks for the Celery app. Importing this module does not import Celery."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from typing import Any, Final

from django.conf import settings as django_settings
from django.core import checks
from django.core.checks import CheckMessage

from django_outbox.brokers.rabbitmq.checks import (
    DEAD_LETTER_ARGUMENT,
    no_dead_letters,
    valid_topology,
)
from django_outbox.conf import celery_app_path, has_durable_setting, outbox_settings
from django_outbox.durable.checks import check_globs
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.startup.parts import unloaded_celery_apps
from django_outbox.messages.routing import Kind

#: The packages whose task classes take a lock when a task is called.
_LOCKING_PACKAGES: Final = ("celery_once", "celery_singleton")
#: The keys of ``OUTBOX["CELERY"]`` that have an effect only on calls through the outbox.
_FOR_CALLS: Final = frozenset({"OUTSIDE_TRANSACTION", "EXCLUDE", "SEAL"})


def check_calls(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn if the outbox's Celery app is not loaded, or if shared tasks would use another app.

    Also warn about the ``rpc://`` result backend, with which calling a task needs the broker.
    """
    app = outbox_app()
    if app is None:
        given = getattr(django_settings, "OUTBOX", {}).get("CELERY") or ()
        if _FOR_CALLS.intersection(given) and not has_durable_setting():
            yield no_celery_app()
        else:
            yield from map(app_not_loaded, unloaded_celery_apps())
    storing = app or _durable_app()
    if storing and str(storing.conf.result_backend or "").startswith("rpc"):
        yield results_need_the_broker()
    if "django_outbox.brokers.celery.app" in sys.modules:
        yield from _check_current_app(app)


def outbox_app() -> Any:
    """Return the Celery app whose calls go through the outbox, or None."""
    settings = outbox_settings()
    routes = settings.routes.of_kind(Kind.CELERY_TASK).routes
    return next((settings.publishers[route.publisher].options["APP"] for route in routes), None)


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

    from django_outbox.durable.calls.task_classes import OutboxTask, uses_outbox

    current: Any = current_app
    if uses_outbox(current):
        return
    if app is not None and app.set_as_current:
        yield app_without_outbox(
            f"The current Celery app is {current.main!r}, but only {app.main!r} uses the outbox, so calls"
            " of shared tasks bypass it.",
            "Remove the other app, or create it with set_as_current=False.",
        )
    elif issubclass(symbol_by_name(current.task_cls), OutboxTask):
        yield _base_class_alone(f"The Celery app {current.main!r}")


def check_task_classes(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn about Celery task classes that do not work with the outbox.

    These are classes that take a lock or override ``delay`` or ``apply_async``, and ``OutboxTask``
    in an app that does not use the outbox.

    This loads the tasks and finalizes the app. It must remain a deployment check, because a worker
    runs the other checks before it has imported its task modules.
    """
    if "django_outbox.brokers.celery.app" not in sys.modules:
        return
    from celery import current_app
    from celery.contrib.django.task import DjangoTask

    from django_outbox.durable.calls.bypass import is_excluded
    from django_outbox.durable.calls.task_classes import (
        OutboxTask,
        is_for_outbox,
        uses_outbox,
    )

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
    locking = [name for name, task in tasks.items() if _takes_a_lock(task)]
    if locking:
        yield unsuitable_task_class(
            locking,
            "take a lock when they are called. If the transaction is rolled back, the task never runs and"
            " the lock is not released.",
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


def _takes_a_lock(task: Any) -> bool:
    return any(cls.__module__.partition(".")[0] in _LOCKING_PACKAGES for cls in type(task).__mro__)


def check_dead_letters(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn about each ``ConsumerTask`` whose queue is configured without a dead-letter exchange.

    Queues in ``OUTBOX["TOPOLOGY"]`` are skipped, because another check covers them.
    """
    if "celery" not in sys.modules or not (planned := valid_topology()):
        return
    from celery import current_app

    from django_outbox.brokers.celery.project import is_on_rabbitmq

    if not is_on_rabbitmq(current_app):
        return
    declared = {name for queue in planned.queues for name in queue.names}
    for task, queue, arguments in _queues_of_tasks(current_app):
        if queue not in declared and not arguments.get(DEAD_LETTER_ARGUMENT):
            yield no_dead_letters(
                f"The consumer task {task!r} reads the queue {queue!r}, which has"
            )


def _queues_of_tasks(app: Any) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    """Yield ``(task name, queue name, queue arguments)`` for each task that uses ``ConsumerMixin``.

    The values come from the app's configuration, so the actual queue on the broker
    may differ. If a publisher sends events to the task, its ``QUEUE`` takes the place of the task's
    route. A task is skipped if its queue is unknown, or carries only wake-ups for it, or if
    its events may come from a queue in ``RECEIVE_FROM``.
    """
    from celery.exceptions import QueueNotFound

    from django_outbox.brokers.celery.task import ConsumerMixin

    published = {
        name: config.options["QUEUE"]
        for config in outbox_settings().publishers.values()
        if config.options.get("QUEUE") and isinstance(config.options.get("TASKS"), Mapping)
        for name in map(str, config.options["TASKS"].values())
    }
    for name, task in sorted(app.tasks.items()):
        if not isinstance(task, ConsumerMixin):
            continue
        has_other_source = task.topics or outbox_settings().celery.receive_from
        if has_other_source and celery_app_path() and name not in published:
            continue
        given = {each: getattr(task, each, None) for each in ("queue", "exchange", "routing_key")}
        options = {each: value for each, value in given.items() if value}
        if name in published:
            options = {"queue": published[name]}
        try:
            queue = app.amqp.router.route(options, name).get("queue")
        except QueueNotFound:
            continue  # The worker reports this error when it starts.
        if queue is not None:
            yield name, queue.name, queue.queue_arguments or {}


def check_queues(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn about queues that workers do not read, and about queues that affect an app's other tasks.

    Only the configuration is inspected, so the options with which workers are started are unknown.
    """
    if "django_outbox.brokers.celery.events.queues" not in sys.modules:
        return
    from celery import current_app

    from django_outbox.brokers.celery.events import queues
    from django_outbox.brokers.celery.project import is_on_rabbitmq

    for app, changes in list(queues.added.items()):
        if app != current_app:
            continue
        known, default = queues.configured_queues(app), app.conf.task_default_queue
        if changes.reads_default and default not in known:
            yield default_queue_unread(default)
        for name in sorted(changes.needed - known.keys()):
            yield overridden_queue(name)
        seen = queues.quorum_queues(known.values())
        imposed = [name for name in changes.imposed_quorum if name in seen]
        if imposed and is_on_rabbitmq(app):
            yield quorum_for_all_tasks(imposed[0])
        if changes.former_default not in ("", default):
            yield default_queue_replaced(changes.former_default, default)


_MOVE: Final = (
    "Replace use_topology_queues() with add_consumer_queue(). Follow the steps in"
    " docs/howto/celery-publisher.md, under 'Move from use_topology_queues', so that no task is left behind."
)


def default_queue_unread(name: str) -> checks.Warning:
    return checks.Warning(
        f"Celery workers that are started without -Q do not read the default queue {name!r}, so"
        " tasks without a route never run.",
        hint=f"{_MOVE} Call the function at the end of celery.py.",
        id="django_outbox.W180",
    )


def overridden_queue(name: str) -> checks.Warning:
    return checks.Warning(
        f"Celery workers do not read the queue {name!r}, because the setting task_queues was"
        " overridden after the queue had been added.",
        hint=f"Call add_consumer_queue(app, {name!r}) at the end of celery.py.",
        id="django_outbox.W184",
    )


def quorum_for_all_tasks(name: str) -> checks.Warning:
    return checks.Warning(
        f"use_topology_queues() gives every Celery worker the quorum queue {name!r}. A few tasks with"
        " a countdown or an ETA then block the other tasks of their queue until they are due.",
        hint=_MOVE,
        id="django_outbox.W181",
    )


def default_queue_replaced(former: str, name: str) -> checks.Warning:
    return checks.Warning(
        f"use_topology_queues() sends all tasks without a route to {name!r} instead of {former!r}."
        f" Those that expire become dead letters, and those that wait in {former!r} may never run.",
        hint=_MOVE,
        id="django_outbox.W182",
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


def app_not_loaded(module: str) -> checks.Warning:
    return checks.Warning(
        f"The module {module} makes a Celery app use the outbox, but Django does not import it at"
        " start-up, so relays would never send the stored calls.",
        hint=f"Import the app in the project's __init__.py: from {module} import app as celery_app",
        id="django_outbox.W071",
    )


def app_without_outbox(problem: str, hint: str) -> checks.Warning:
    return checks.Warning(problem, hint=hint, id="django_outbox.W072")


def _base_class_alone(subject: str) -> checks.Warning:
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
