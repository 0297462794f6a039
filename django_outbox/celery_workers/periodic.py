"""``add_periodic_tasks``, which connects a Celery app's beat and workers to the outbox.

This module can be imported before Django has its settings.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from importlib import import_module
from time import monotonic
from typing import Any

import click
from celery import Celery, signals
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from django_outbox.brokers.celery import compat, state
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.names import (
    PRUNE_INTERVAL,
    PRUNE_SECONDS,
    PRUNE_TASK,
    PURGE_ADVICE,
    RELAY_TASK,
    WAKE_UP_TASK,
)
from django_outbox.brokers.celery.wakeups.other_apps import name_project
from django_outbox.brokers.celery.wakeups.pacing import Pacing
from django_outbox.conf import (
    OutboxSettings,
    celery_app_path,
    has_durable_setting,
    has_receive_setting,
    outbox_settings,
    settings_problems,
)
from django_outbox.foundation.startup.installation import check_app_is_installed


def add_periodic_tasks(app: Celery, *, ticks: bool = True) -> None:
    """Make Celery beat run the relay at every tick, and delete old rows every ten minutes.

    ``OUTBOX["CELERY"]["TICK"]`` is the time between two ticks, which is five seconds by default.
    When beat starts, it overwrites an interval that you have edited in django-celery-beat's admin.

    This also registers the tasks of this package. With ``OUTBOX["CELERY"]["APP"]``, the app's workers
    then run all consumers. They also tick and prune without beat, which only schedules need.

    :param app: The project's Celery app. Call this function in the module that creates the app.
    :param ticks: Pass False to make beat only prune. With ``APP``, only schedules and scaling from zero
        workers need beat's ticks.
    """
    import_module("django_outbox.tasks")
    state.periodic_apps.add(app)
    if not ticks:
        state.apps_without_ticks.add(app)
        signals.beat_init.connect(_start_without_ticks)
    if apps.models_ready and has_receive_setting():  # The app's module may have set Django up.
        from django_outbox.brokers.celery.events.queues import add_received_queues

        add_received_queues()
    if apps.models_ready and has_durable_setting():
        from django_outbox.durable.installing import follow_setting

        follow_setting()
    add = partial(_add_entries, app)
    add()
    # The project may still assign beat_schedule. Beat sends this signal before it reads the schedule.
    signals.import_modules.connect(add, sender=app, weak=False, dispatch_uid=__name__)
    signals.beat_init.connect(_slow_down_behind_long_queues)
    # The celery command may be importing the app.
    if command := click.get_current_context(silent=True):
        command.call_on_close(partial(_warn_of_purge, command))
    for task in (RELAY_TASK, WAKE_UP_TASK):
        signals.before_task_publish.connect(name_project, sender=task)
    checks.register(_check_app_is_installed, "django_outbox")
    checks.register(_check_app_is_named, "django_outbox")


def _add_entries(app: Any, **kwargs: Any) -> None:
    # celery.py may run before the settings exist. Beat calls this again after it has set Django up.
    has_settings = apps.ready and not settings_problems()
    settings = outbox_settings() if has_settings else OutboxSettings()
    tick = settings.celery.tick.total_seconds()
    entries = [(PRUNE_TASK, PRUNE_INTERVAL, PRUNE_SECONDS)]
    if app not in state.apps_without_ticks:
        entries.insert(0, (RELAY_TASK, tick, min(0.8 * tick, 50.0)))
    for task, interval, max_seconds in entries:
        call = app.signature(task, kwargs={"max_seconds": max_seconds})
        app.add_periodic_task(interval, call, name=task)


def _start_without_ticks(sender: Any, **kwargs: Any) -> None:
    """Remove the entry that django-celery-beat has stored earlier, and log what needs the ticks."""
    if sender.app not in state.apps_without_ticks or RELAY_TASK in sender.app.conf.beat_schedule:
        return
    entry = sender.scheduler.schedule.pop(RELAY_TASK, None)
    if row := getattr(entry, "model", None):
        row.delete()  # A disabled row would stay disabled if the project wanted the ticks back.
    from django_outbox.brokers.celery.wakeups.checks import check_ticks

    for warning in check_ticks(sender.app):
        if not warning.is_silenced():
            logger.warning("%s %s", warning.msg, warning.hint, extra={"event": "ticks_needed"})


def _warn_of_purge(command: click.Context) -> None:
    """Make ``celery purge`` say how to remove stored calls. That command does not set Django up."""
    with suppress(ImproperlyConfigured):
        if command.invoked_subcommand == "purge" and has_durable_setting():
            click.echo(PURGE_ADVICE, err=True)


def _slow_down_behind_long_queues(sender: Any, **kwargs: Any) -> None:
    """Make beat call the relay task less often while its calls pile up, as when the workers are down.

    The calls have no expiry time, because in a queue that is always long, all of them would expire.
    """
    from django_outbox.brokers.celery.wakeups.routes import destination_of

    task = sender.app.tasks[RELAY_TASK]
    send = task.apply_async
    pacing = Pacing()

    def apply_async(*args: Any, producer: Any = None, **options: Any) -> Any:
        def measure() -> int:
            with suppress(Exception):  # Beat reports an outage when it sends the call.
                return compat.messages_ahead(producer.connection, *destination_of(task, options))
            return 0

        if not pacing.allows(monotonic(), measure):
            return None
        return send(*args, producer=producer, **options)

    task.apply_async = apply_async


def _check_app_is_installed(**kwargs: Any) -> list[checks.Error]:
    return check_app_is_installed("The Celery app calls add_periodic_tasks()")


def _check_app_is_named(**kwargs: Any) -> list[checks.CheckMessage]:
    if not apps.is_installed("django_outbox") or celery_app_path() or settings_problems():
        return []
    from django_outbox.brokers.celery.wakeups.checks import check_without_setting

    return [warning for app in state.periodic_apps for warning in check_without_setting(app)]
