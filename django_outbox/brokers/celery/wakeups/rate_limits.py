"""Apply a consumer task's ``rate_limit`` to its wake-ups, in a worker's main process."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from celery import Task
from kombu.utils.imports import symbol_by_name

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.durable.worker import WakeUpRequest
from django_outbox.logs.safety import get_logger

logger = get_logger("django_outbox.contrib.celery")


def wake_up_strategy(task: Any, app: Any, consumer: Any, **options: Any) -> Callable[..., Any]:
    """Return the function that receives the messages of the wake-up task.

    A wake-up for a task with a rate limit waits in that task's token bucket. It is acknowledged first,
    so that it does not use up the worker's prefetch limit, and it replaces the one that waits there.
    """
    strategy: Any = symbol_by_name(Task.Strategy)
    WakeUpRequest.consumer = consumer

    @cache
    def receiver(name: str) -> Any:
        stand_in = task if name == task.name else _Renamed(task, name)
        return strategy(stand_in, app, consumer, **options)

    def receive(message: Any, body: Any, ack: Any, reject: Any, *args: Any, **kwargs: Any) -> Any:
        # Under this name, Celery would log that the consumer's task has succeeded, even if it has failed.
        name = str(message.headers.pop("shadow", None))
        if not compat.has_rate_limit(consumer, name):
            return receiver(task.name)(message, body, ack, reject, *args, **kwargs)
        ack(logger, compat.connection_errors(consumer))
        compat.drop_rate_limited(consumer, name, task.name)
        return receiver(name)(message, body, _ignore, _ignore, *args, **kwargs)

    return receive


class _Renamed:
    """A task under another name, by which Celery's strategy chooses the token bucket."""

    def __init__(self, task: Any, name: str) -> None:
        self._task, self.name = task, name

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self._task, attribute)


def _ignore(*args: object) -> None:
    """Do nothing, because the message is already acknowledged."""
