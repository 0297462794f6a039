"""Receive the messages of this package's tasks, in a worker's main process."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any

from celery import Task
from kombu.utils.imports import symbol_by_name

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.names import RELAY_TASK
from django_outbox.brokers.celery.wakeups.jobs import Work
from django_outbox.brokers.celery.wakeups.other_apps import warn_of_other_project
from django_outbox.foundation.libraries.guards import skip


def wake_up_strategy(task: Any, app: Any, consumer: Any, **options: Any) -> Callable[..., Any]:
    """Return the function that receives the messages of the wake-up task.

    A wake-up for a task with a rate limit waits in that task's token bucket. It is acknowledged at once,
    so that it does not use up the worker's prefetch limit, and it replaces the one that waits there.
    """
    strategy: Any = symbol_by_name(Task.Strategy)
    main = getattr(consumer.controller, "outbox_main", None)
    errors = compat.connection_errors(consumer)

    @cache
    def receiver(name: str) -> Any:
        stand_in = task if name == task.name else _Renamed(task, name)
        return strategy(stand_in, app, consumer, **options)

    def receive(message: Any, body: Any, ack: Any, reject: Any, *args: Any, **kwargs: Any) -> Any:
        __traceback_hide__ = True
        arguments = _kwargs_of(message)
        acknowledge = partial(ack, logger, errors)
        warn_of_other_project(message.headers)
        priority = message.properties.get("priority") or 0
        if main and main.receive(arguments, acknowledge, *args, priority=priority):
            return None
        # Under this name, Celery would log that the consumer's task has succeeded, even if it has failed.
        name = str(message.headers.pop("shadow", None))
        is_routine = arguments.get("work") in (Work.TICK, Work.RUNNER)
        if compat.has_rate_limit(consumer, name):
            compat.drop_rate_limited(consumer, name, task.name)
            receiver(name)(message, body, skip, skip, *args, **kwargs)
        elif not is_routine:
            return receiver(task.name)(message, body, ack, reject, *args, **kwargs)
        elif not _is_waiting(task, arguments):
            receiver(task.name)(message, body, skip, skip, *args, **kwargs)
        return acknowledge()  # After an error, it is rejected instead.

    return receive


def periodic_strategy(task: Any, app: Any, consumer: Any, **options: Any) -> Callable[..., Any]:
    """Return the function that receives beat's calls of the relay task or the prune task.

    With ``APP``, they are acknowledged at once, because RabbitMQ ends a busy worker that holds a
    message for too long. The keeper answers a tick, and only one call of the prune task waits for the pool.
    """
    strategy: Any = symbol_by_name(Task.Strategy)
    to_pool: Callable[..., Any] = strategy(task, app, consumer, **options)
    main = getattr(consumer.controller, "outbox_main", None)
    if main is None:
        return to_pool

    def receive(message: Any, body: Any, ack: Any, reject: Any, *args: Any, **kwargs: Any) -> None:
        message.decode()  # Celery rejects a message that this refuses.
        if task.name == RELAY_TASK:
            warn_of_other_project(message.headers)
            main.search_now(is_from_beat=True)
        elif not _is_waiting(task, {}):
            main.note_pruning()
            to_pool(message, body, skip, skip, *args, **kwargs)
        ack(logger, compat.connection_errors(consumer))  # After an error, it is rejected instead.

    return receive


def _kwargs_of(message: Any) -> dict[str, Any]:
    match message.payload:
        case [_, dict() as kwargs, _] | {"kwargs": dict() as kwargs}:
            return kwargs
    return {}


def _is_waiting(task: Any, arguments: dict[str, Any]) -> bool:
    """Return whether a message for the same job is already waiting for the pool."""
    names = ("work", "database", "tenant", "name")
    job = [arguments.get(name) for name in names]
    for request in compat.prefetched():
        if request.type == task.name and [request.kwargs.get(name) for name in names] == job:
            return True
    return False


class _Renamed:
    """A task under another name, by which Celery's strategy chooses the token bucket."""

    def __init__(self, task: Any, name: str) -> None:
        self._task = task
        self.name = name

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self._task, attribute)
