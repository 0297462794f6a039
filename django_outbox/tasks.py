"""Tasks for Celery beat: publish what is due, and prune.

Both may overlap themselves: leases keep two relays apart, and a second pruner leaves at once.
Schedules: docs/howto/celery.md.

Other task queues, such as procrastinate, Huey and Dramatiq, import the ``tasks`` module of every installed
app. This module therefore has to load without Celery, in which case it defines plain functions.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from django_outbox.operations.prune import prune as prune_now
from django_outbox.relay.loop import Relay


def _plain_function(**options: Any) -> Callable[[Any], Any]:
    """Stand in for ``shared_task`` if Celery is not installed."""
    return lambda function: function


try:
    from celery import shared_task
except ModuleNotFoundError as error:
    if error.name != "celery":
        raise
    if not TYPE_CHECKING:
        shared_task = _plain_function


@shared_task(name="django_outbox.tasks.relay", ignore_result=True)
def relay(max_seconds: float = 50.0) -> dict[str, Any]:
    """Publish what is due: claim for at most that many seconds, then wait for what is in flight.

    A process of its own (``manage.py outbox_relay``) publishes sooner and is the better choice where
    one can be run.
    """
    return asdict(Relay().drain(max_seconds))


@shared_task(name="django_outbox.tasks.prune", ignore_result=True)
def prune(max_seconds: float = 300.0) -> dict[str, Any]:
    """Delete what is older than ``OUTBOX["RETENTION"]``; the next run deletes the rest."""
    return asdict(prune_now(max_seconds=max_seconds))
