"""Install this package in a Celery worker. This is the only place that decides what a worker gets.

It runs in the main process, before the pool starts. Whatever the pool's processes need is set up through
``inherit()``, because they may be spawned instead of forked.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import celery
import click
from celery import bootsteps, signals
from django.apps import apps
from django.core import checks

from django_outbox.brokers.celery import compat, state
from django_outbox.brokers.celery.events.queues import (
    choose_queues,
    is_storing,
    note_requested_queues,
)
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.names import WAKE_UP_TASK
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.spawning import copy_app, inherit, inherited, load_app
from django_outbox.brokers.celery.state import uses_outbox
from django_outbox.brokers.celery.task import ConsumerMixin
from django_outbox.brokers.celery.wakeups.other_apps import refuse_second_app
from django_outbox.celery_workers.shutdown import Shutdown, recognise_shutdowns
from django_outbox.celery_workers.tracebacks import send_short_tracebacks
from django_outbox.conf import (
    celery_app_path,
    has_durable_setting,
    outbox_settings,
    settings_problems,
)
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.libraries.missing import log_features, require
from django_outbox.foundation.libraries.names import CELERY, DJANGO, DURABLE_CALLS
from django_outbox.parts import has_events_in_celery


def note_command(instance: Any, options: Mapping[str, Any], **kwargs: Any) -> None:
    """Note that ``celery worker`` is starting. A worker inside a project's tests does not call this."""
    inherit(state.mark_as_worker)
    note_requested_queues(instance.app, options)
    signals.celeryd_after_setup.connect(_log_missing_names)


def install_worker(sender: Any, **kwargs: Any) -> None:
    """Install everything, or log why that has failed. A worker with durable tasks then exits.

    Any worker exits if this package's system checks report an error, or if it must not serve the outbox.
    """
    is_durable = _is_in_project() and has_durable_setting()
    try:
        if is_durable:
            _prepare_for_durable_tasks()
        _install(sender)
    except Exception as error:
        text = f"django_outbox cannot be installed in this worker of Celery {celery.__version__}"
        if is_durable:
            text += ", so it does not start."
        else:
            text += ", so it may handle no events."
        if hasattr(sender, "setup_logging"):  # Celery has not opened its --logfile yet.
            sender.setup_logging()
        logger.exception(text, extra={"event": "worker_not_installed"})
        if is_durable:  # Celery's signal would swallow an Exception.
            raise SystemExit(f"{text} {error}") from error
    if state.is_worker() and _is_in_project():
        _exit_if_checks_fail()
        _exit_if_refused(sender.app)


def _prepare_for_durable_tasks() -> None:
    essential = [feature for feature in DJANGO if feature.is_essential]
    require(*CELERY, *DURABLE_CALLS, *essential)
    from django_outbox.durable.revoking import hear_revokes

    hear_revokes()


def _exit_if_checks_fail() -> None:
    """Exit if this package's checks report an error. Celery runs the checks too, but ignores the result."""
    found = checks.run_checks(tags=["django_outbox"], databases=[])
    found += checks.run_checks(
        tags=["django_outbox_worker"], include_deployment_checks=True, databases=[]
    )
    if not settings_problems():
        from django_outbox.checks.durable_inbox import check_all_tables

        found += check_all_tables()
    errors = [str(each) for each in found if each.is_serious() and not each.is_silenced()]
    if errors:
        heading = "The worker does not start, because the system checks report errors:"
        raise SystemExit("\n".join([heading, *errors]))


def _exit_if_refused(app: Any) -> None:
    """Exit if the outbox is another project's, or if a consumer may have been renamed or would get no events."""
    if not _serves_outbox(app) or settings_problems():
        return
    from django_outbox.databases import main_alias
    from django_outbox.operations.deploying import refuse_to_start

    try:
        refuse_second_app(app)
        refuse_to_start(outbox_settings().databases or [main_alias()], has_consumers=True)
    except ImproperlyConfiguredOutbox as error:
        raise SystemExit(f"The worker does not start. {error}") from error


def _serves_outbox(app: Any) -> bool:
    return bool(celery_app_path()) or app in state.periodic_apps or _has_tasks(app)


def _install(worker: Any) -> None:
    app = worker.app
    shutdown = Shutdown(worker.time_limit)
    signals.worker_ready.connect(shutdown.watch_signals)
    inherit(recognise_shutdowns, shutdown)
    inherit(send_short_tracebacks)
    choose_queues(app)
    for blueprint, step in _bootsteps(app):
        app.steps[blueprint].add(f"{__package__}.{step}")
    if _is_in_project() and _serves_outbox(app):
        compat.when_spawning(app, partial(_reduce, app, _path_of(app)))


def _bootsteps(app: Any) -> Iterator[tuple[str, str]]:
    """Yield the blueprint and the path of each bootstep that the app's worker needs."""
    yield "worker", "forking:ForksSafely"
    # The sender of events may be deployed before the receiver has its first task.
    if _has_consumer_tasks(app) or app in state.receiving_apps:
        yield "consumer", "events.worker:LoseNoMessage"
    if not _is_in_project():
        return
    has_messages = has_messages_in_broker(app)
    if has_messages:
        yield "worker", "events.dead_letters:MovesDeadLetters"
    # A second app with another broker gets no wake-ups, so its worker must not be listed for any job.
    shares_broker = celery_app_path() and app.conf.broker_url == project_app().conf.broker_url
    is_woken = shares_broker and WAKE_UP_TASK in app.tasks
    if is_woken:
        yield "worker", "installing:KeepsWork"
        yield "worker", "pool_reports:ReadsWholeReports"
    if has_messages or is_woken:
        yield "worker", "heartbeats.steps:WritesHeartbeats"
        yield "consumer", "heartbeats.steps:FollowsConnection"
    if is_storing(app):
        yield "worker", "events.durable_inbox:StoresEvents"


class KeepsWork(bootsteps.StartStopStep):
    """A Celery bootstep that gives the worker its keeper."""

    def include(self, worker: Any) -> bool:
        """Go before all other steps, so that the leases are renewed until the pool has stopped."""
        # For events, read MainProcess. The subclass adds only the calls of durable tasks. Every worker
        # needs it, because stored calls still run after DURABLE is removed.
        from django_outbox.durable.worker.main_process import DurableMainProcess

        main = DurableMainProcess(worker)
        worker.outbox_main = main
        main.open()
        worker.steps.insert(0, self)
        _import_for_pool()
        return True

    def start(self, worker: Any) -> None:
        worker.outbox_main.start()

    def stop(self, worker: Any) -> None:
        worker.outbox_main.stop(is_warm=True)

    def terminate(self, worker: Any) -> None:
        worker.outbox_main.stop(is_warm=False)


def _import_for_pool() -> None:
    """Import what ordinary work imports on first use, so that the pool's processes inherit it.

    Each new process would otherwise spend time and memory on it, partly within a task's time limit.
    """
    import django_outbox.brokers.celery.attempt
    import django_outbox.celery_workers.passes.on_commit
    import django_outbox.durable.calls.handlers
    import django_outbox.durable.operations.kind
    import django_outbox.durable.storing
    import django_outbox.operations.bulk
    import django_outbox.operations.dead_letters.table
    import django_outbox.producer.enqueuing  # noqa: F401 - only imported


def _is_in_project() -> bool:
    return apps.ready and apps.is_installed("django_outbox")


def _has_consumer_tasks(app: Any) -> bool:
    return any(isinstance(task, ConsumerMixin) for task in app.tasks.values())


def _has_tasks(app: Any) -> bool:
    """Return whether the app has consumer tasks, or tasks whose calls go through the outbox."""
    return uses_outbox(app) or _has_consumer_tasks(app)


def has_messages_in_broker(app: Any) -> bool:
    """Return whether the app's queues may hold events or task calls, and not only wake-ups."""
    if app in state.receiving_apps:
        return True
    return _has_tasks(app) and (
        not celery_app_path()
        or uses_outbox(app)
        or outbox_settings().consumers.dead_letters_in == "table"
        or has_events_in_celery()
    )


def _path_of(app: Any) -> str:
    """Return the path from which a spawned process can import the app, or an empty string."""
    command = click.get_current_context(silent=True)
    if command and isinstance(path := command.find_root().params.get("app"), str):
        return path
    if celery_app_path() and app is project_app():
        return celery_app_path()
    return ""


def _reduce(app: Any, path: str) -> Any:
    """Return how pickle passes the app to a spawned process."""
    if path:
        return load_app, (path, dict(app.conf.changes), inherited)
    logger.warning(
        "A spawned process cannot import this worker's app, so it gets a copy, and reports nothing to"
        " the dashboard. Start the worker with celery --app.",
        extra={"event": "app_not_importable"},
    )
    return copy_app, app.__reduce__()


def _log_missing_names(**kwargs: Any) -> None:
    """Log the missing names once logging is set up, because Celery does not show the checks' results."""
    log_features((*CELERY, *DJANGO))
