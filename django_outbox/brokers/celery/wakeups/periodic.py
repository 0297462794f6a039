"""``add_periodic_tasks``, which connects a Celery app's beat and workers to the outbox.

This module can be imported before Django has its settings.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from importlib import import_module
from math import inf
from time import monotonic
from typing import Any, Final
from weakref import WeakSet

from celery import Celery, signals
from django.apps import apps
from django.core import checks

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.names import PRUNE_INTERVAL, PRUNE_TASK, RELAY_TASK, TICK
from django_outbox.conf import celery_app_path, settings_problems
from django_outbox.startup.installation import check_app_is_installed
from django_outbox.startup.lazy import on_use

#: For each task, the seconds between its runs, and for how many seconds a run may work.
_ENTRIES: Final = {RELAY_TASK: (TICK, TICK - 1), PRUNE_TASK: (PRUNE_INTERVAL, 20.0)}
#: If the relay task's queue is long, beat waits between two calls of that task: one second for every
#: ``_MESSAGES_PER_SECOND`` messages in the queue, but at most ``_LONGEST_PAUSE`` seconds.
_MESSAGES_PER_SECOND: Final = 20
_LONGEST_PAUSE: Final = 60.0

_prepared: WeakSet[Celery] = WeakSet()


def add_periodic_tasks(app: Celery) -> None:
    """Make Celery beat run the relay every five seconds, and delete old rows every ten minutes.

    This also registers the tasks of this package. With ``OUTBOX["CELERY"]["APP"]``, the app's workers
    then run all consumers.

    :param app: The project's Celery app. Call this function in the module that creates the app.
    """
    import_module("django_outbox.tasks")
    _prepared.add(app)
    add = partial(_add_entries, app)
    add()
    # The project may still assign beat_schedule. Beat sends this signal before it reads the schedule.
    signals.import_modules.connect(add, sender=app, weak=False, dispatch_uid=__name__)
    signals.beat_init.connect(_slow_down_behind_long_queues)
    signals.worker_init.connect(_add_worker_steps)
    checks.register(_check_app_is_installed, "django_outbox")
    checks.register(_check_app_is_named, "django_outbox")


def has_periodic_tasks(app: Any) -> bool:
    """Return whether ``add_periodic_tasks()`` was called for the app."""
    return app in _prepared


def _add_entries(app: Any, **kwargs: Any) -> None:
    for task, (interval, max_seconds) in _ENTRIES.items():
        call = app.signature(task, kwargs={"max_seconds": max_seconds})
        app.add_periodic_task(interval, call, name=task)


def _add_worker_steps(sender: Any, **kwargs: Any) -> None:
    if apps.ready and apps.is_installed("django_outbox") and celery_app_path():
        sender.app.steps["worker"].add("django_outbox.brokers.celery.wakeups.presence:ReportsJobs")
        sender.app.steps["consumer"].add(
            "django_outbox.brokers.celery.wakeups.presence:ResumesJobs"
        )


def _slow_down_behind_long_queues(sender: Any, **kwargs: Any) -> None:
    """Make beat call the relay task less often while its calls pile up, as when the workers are down.

    The calls have no expiry time, because in a queue that is always long, all of them would expire.
    """
    task = sender.app.tasks[RELAY_TASK]
    send, sent_at = task.apply_async, -inf

    def apply_async(*args: Any, producer: Any = None, **options: Any) -> Any:
        nonlocal sent_at
        length = 0
        with suppress(Exception):  # Beat reports an outage when it sends the call.
            queue = task.app.amqp.router.route(dict(options), RELAY_TASK)["queue"]
            length = compat.queue_length(producer.connection, queue.name)
        pause = min(length / _MESSAGES_PER_SECOND, _LONGEST_PAUSE)
        if pause > TICK and monotonic() < sent_at + pause:
            return None
        sent_at = monotonic()
        return send(*args, producer=producer, **options)

    task.apply_async = apply_async


def _check_app_is_installed(**kwargs: Any) -> list[checks.Warning]:
    return check_app_is_installed("The Celery app calls add_periodic_tasks()")


def _check_app_is_named(**kwargs: Any) -> list[checks.Warning]:
    if not apps.is_installed("django_outbox") or celery_app_path() or settings_problems():
        return []
    check = on_use("brokers.celery.wakeups.checks.check_without_setting")
    return [warning for app in _prepared for warning in check(app)]
