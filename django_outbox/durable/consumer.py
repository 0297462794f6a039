"""The one consumer that runs all durable tasks, and the options that it takes from each task."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from celery.utils.time import rate

from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.state import is_ordinary
from django_outbox.consumers.options import AttemptOptions
from django_outbox.consumers.registry import Consumer
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.startup.lazy import on_use
from django_outbox.messages import Message
from django_outbox.messages.routing import DURABLE_CONSUMER, DURABLE_TASKS

#: With one attempt, the engine never repeats an interrupted call by itself, and does not mark a call as
#: started while the one before it is running. ``DurableAttempt`` decides on every repetition.
_ONCE: Final = AttemptOptions(max_attempts=1)
_options: Final = WeakKeyDictionary[Any, AttemptOptions]()


def task_named_in(message: Message) -> Any:
    """Return the task that the message calls, or None if this process does not know it."""
    return task_of(project_app(), message.payload)


def task_of(app: Any, payload: object) -> Any:
    """Return the task that a message with this payload calls, or None if the app does not have it."""
    name = payload.get("task") if isinstance(payload, dict) else None
    task = app.tasks.get(name) if isinstance(name, str) else None
    return task if task is not None and is_ordinary(task) else None


def read_options(task: Any) -> AttemptOptions:
    """Return the task's limits and its ``outage_on``. Celery's ``rate_limit`` counts as ``max_rate``.

    :raises ValueError: An option is invalid. The error names it.
    """
    if isinstance(atomic := getattr(task, "atomic", False), int | str) and type(atomic) is not bool:
        raise ValueError(f"atomic must be True or False, but it is {atomic!r}.")
    max_rate = getattr(task, "max_rate", None)
    if max_rate is None and rate(task.rate_limit) and not task.app.conf.worker_disable_rate_limits:
        max_rate = task.rate_limit
    return AttemptOptions.read(
        max_attempts=1,
        outage_on=getattr(task, "outage_on", None),
        max_concurrency=getattr(task, "max_concurrency", None),
        max_rate=max_rate,
    )


def options_of_task(task: Any) -> AttemptOptions:
    """Return the result of ``read_options()``, or the defaults if the task is None or invalid."""
    options = _ONCE if task is None else _options.get(task)
    if options is None:
        with suppress(ValueError, ImproperlyConfiguredOutbox):  # The system checks report it.
            options = _options[task] = read_options(task)
    return options or _ONCE


def _options_of(message: Message) -> AttemptOptions:
    with suppress(ValueError, ImproperlyConfiguredOutbox):
        return options_of_task(task_named_in(message))
    return _ONCE


def _without_delivery(message: Message) -> None:
    raise ImproperlyConfiguredOutbox("A durable task runs only from its delivery.")


CONSUMER: Final = Consumer(
    name=DURABLE_CONSUMER,
    patterns=(f"{DURABLE_TASKS}.#",),
    handler=_without_delivery,
    max_attempts=1,
    open=False,
    options_of=_options_of,
    attempt_class=on_use("durable.worker.attempt.DurableAttempt"),
    is_celery_task=True,
    has_outages_by_topic=True,
    may_run_long=True,
)
