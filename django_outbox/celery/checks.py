"""System checks for the Celery app. Importing this module does not import Celery."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from django.conf import settings as django_settings
from django.core import checks
from django.core.checks import CheckMessage

from django_outbox.conf import outbox_settings
from django_outbox.parts import unloaded_celery_apps
from django_outbox.rabbitmq.checks import DEAD_LETTER_ARGUMENT, no_dead_letters, valid_topology
from django_outbox.routing import Kind

#: The packages whose task classes take a lock when a task is called.
_LOCKING_PACKAGES: Final = ("celery_once", "celery_singleton")


def check_calls(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn if the outbox's Celery app is not loaded, or if shared tasks would use another app.

    Also warn about the ``rpc://`` result backend, with which calling a task needs the broker.
    """
    app = _outbox_app()
    if app is None:
        if getattr(django_settings, "OUTBOX", {}).get("CELERY"):
            yield no_celery_app()
        else:
            yield from map(app_not_loaded, unloaded_celery_apps())
    elif str(app.conf.result_backend or "").startswith("rpc"):
        yield results_need_the_broker()
    if "django_outbox.celery.app" in sys.modules:
        yield from _check_current_app(app)


def _outbox_app() -> Any:
    """Return the Celery app whose calls go through the outbox, or None."""
    settings = outbox_settings()
    routes = settings.routes.of_kind(Kind.CELERY_TASK).routes
    return next((settings.publishers[route.publisher].options["APP"] for route in routes), None)


def _check_current_app(app: Any) -> Iterator[CheckMessage]:
    """Check that the current Celery app, which ``shared_task`` uses, sends through the outbox.

    This check does not read ``app.tasks``, because that would finalize the app.
    """
    from celery import current_app
    from kombu.utils.imports import symbol_by_name

    from django_outbox.celery.task_classes import OutboxTask, uses_outbox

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
    if "django_outbox.celery.app" not in sys.modules:
        return
    from celery import current_app
    from celery.contrib.django.task import DjangoTask

    from django_outbox.celery.bypass import is_excluded
    from django_outbox.celery.task_classes import OutboxTask, uses_outbox

    app = _outbox_app()
    if app is None:
        names = [name for name, task in current_app.tasks.items() if isinstance(task, OutboxTask)]
        if names and not uses_outbox(current_app):
            yield _base_class_alone(f"The task {max(names)!r}")
        return
    with suppress(Exception):  # A worker reports a task module that cannot be imported.
        app.loader.import_default_modules()
    tasks = {name: task for name, task in sorted(app.tasks.items()) if not is_excluded(name)}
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
    from django_outbox.celery.worker import queues_of_tasks

    declared = {name for queue in planned.queues for name in queue.names}
    for task, queue, arguments in queues_of_tasks():
        if queue not in declared and not arguments.get(DEAD_LETTER_ARGUMENT):
            yield no_dead_letters(
                f"The consumer task {task!r} reads the queue {queue!r}, which has"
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
