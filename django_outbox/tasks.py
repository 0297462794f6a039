"""The Celery tasks that publish due messages, run consumers and prune old rows.

``add_periodic_tasks()`` makes beat call ``relay`` and ``prune``. It is safe to start a task while the
previous one is still running. Leases keep two relays from claiming the same message, and a second
prune task exits immediately.

Other task queues, such as procrastinate, Huey and Dramatiq, import the ``tasks`` module of every
installed app. This module therefore has to load without Celery, in which case it defines plain
functions. A project's ``celery.py`` may import it before Django is set up.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from time import time
from typing import TYPE_CHECKING, Any

#: The minute in which this process last had the backlogs measured for the charts.
_measured_in = 0
_STRATEGIES = "django_outbox.celery_workers.strategies"


def _plain_function(**options: Any) -> Callable[[Any], Any]:
    """Stand in for ``shared_task`` if Celery is not installed."""
    return lambda function: function


try:
    from celery import current_task, shared_task
except ModuleNotFoundError as error:
    if error.name != "celery":
        raise
    if not TYPE_CHECKING:
        OwnTask = object
        current_task = None
        shared_task = _plain_function
else:
    import django_outbox.brokers.celery.events.queues  # Keeps expired calls out of the dead letters.
    import django_outbox.brokers.celery.state  # noqa: F401 - notices the start of a worker
    from django_outbox.celery_workers.own_task import OwnTask


_PERIODIC: dict[str, Any] = {"base": OwnTask, "Strategy": f"{_STRATEGIES}:periodic_strategy"}


@shared_task(name="django_outbox.tasks.relay", **_PERIODIC)
def relay(max_seconds: float = 50.0) -> dict[str, Any]:
    """Publish the messages that are due, including queued mail.

    With ``OUTBOX["CELERY"]["APP"]``, publish briefly, and wake the workers for all other due work.
    A worker does that in its main process, without calling this function. If the settings name
    neither that app nor a default publisher, this function also runs the consumers.

    :param max_seconds: The longest time to keep claiming messages. After that, the task only waits
        for the messages that it is already publishing. It ends earlier if it has nothing left that
        it can send.
    :returns: The relay's counts for this run, as a dictionary.
    """
    from django_outbox.conf import celery_app_path
    from django_outbox.consumers.history.recorder import recording
    from django_outbox.operations.monitoring.measuring import measure
    from django_outbox.relay.creating import create_relay
    from django_outbox.relay.outcomes import Totals
    from django_outbox.relay.runner import drain_with_consumers
    from django_outbox.runtime.visiting import in_each_listed

    global _measured_in
    minute = int(time() // 60)
    is_new_minute = minute != _measured_in
    _measured_in = minute
    if celery_app_path():
        from django_outbox.celery_workers.passes.running import tick

        return asdict(tick(max_seconds, measures=is_new_minute))

    def drain(seconds: float) -> Totals:
        with recording(measure=measure, at_once=is_new_minute):
            return drain_with_consumers(create_relay(is_task=True), seconds)

    totals = Totals()
    for of_outbox in in_each_listed("relay", drain, max_seconds):
        totals.add(of_outbox)
    return asdict(totals)


_WAKE_UP_OPTIONS: dict[str, Any] = {
    "bind": True,
    "base": OwnTask,
    "Strategy": f"{_STRATEGIES}:wake_up_strategy",
}


@shared_task(name="django_outbox.tasks.wake_up", **_WAKE_UP_OPTIONS)
def wake_up(self: Any, **wake_up: Any) -> None:
    """Work briefly on the job that the wake-up names, such as the deliveries of one consumer."""
    from django_outbox.celery_workers.passes.running import receive

    receive(self, wake_up)


@shared_task(name="django_outbox.tasks.prune", **_PERIODIC)
def prune(max_seconds: float = 300.0) -> dict[str, Any]:
    """Delete the rows that are older than ``OUTBOX["RETENTION"]`` allows.

    In a worker of an app that calls ``add_periodic_tasks()``, delete for about a second, and send
    another call if rows remain.

    :param max_seconds: How long to keep deleting. The next run deletes any remaining rows.
    :returns: A report of what was deleted, as a dictionary. Of several outboxes, it covers the first.
    """
    from django_outbox.conf import celery_app_path
    from django_outbox.operations.prune import prune as prune_now
    from django_outbox.runtime.visiting import in_each_listed

    if _is_periodic_pruning():
        from django_outbox.celery_workers.passes.pruning import prune_and_continue

        return prune_and_continue(current_task, max_seconds)
    if celery_app_path():
        from django_outbox.celery_workers.passes.running import prune_outboxes

        return prune_outboxes(max_seconds)
    reports = in_each_listed("prune", lambda seconds: prune_now(max_seconds=seconds), max_seconds)
    return asdict(reports[0]) if reports else {}


def _is_periodic_pruning() -> bool:
    """Return whether a broker has delivered the prune task to an app with ``add_periodic_tasks()``."""
    task: Any = current_task
    if not task or task.name != "django_outbox.tasks.prune":
        return False
    from django_outbox.brokers.celery.state import is_from_broker, periodic_apps

    return is_from_broker(task.request) and task.app in periodic_apps


@shared_task(name="django_outbox.tasks.check_chord", base=OwnTask, bind=True)
def check_chord(self: Any, group_id: str, body: str, body_id: str | None) -> None:
    """Become a dead letter if the result backend has lost this chord of durable tasks."""
    from django_outbox.durable.chords import fail_if_lost

    fail_if_lost(self.backend, group_id, body, body_id)
