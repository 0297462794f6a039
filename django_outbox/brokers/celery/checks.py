"""System checks for the Celery app. Importing this module does not import Celery."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from typing import Any

from django.core import checks
from django.core.checks import CheckMessage

from django_outbox.brokers.rabbitmq.checks import (
    DEAD_LETTER_ARGUMENT,
    no_dead_letters,
    valid_topology,
)
from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.messages.routing import Kind


def outbox_app() -> Any:
    """Return the Celery app whose calls go through the outbox, or None."""
    settings = outbox_settings()
    routes = settings.routes.of_kind(Kind.CELERY_TASK).routes
    return next((settings.publishers[route.publisher].options["APP"] for route in routes), None)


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
    """Warn about queues that workers do not read.

    Only the configuration is inspected, so the options with which workers are started are unknown.
    """
    if "django_outbox.brokers.celery.events.queues" not in sys.modules:
        return
    from celery import current_app

    from django_outbox.brokers.celery.events import queues

    for app, changes in list(queues.added.items()):
        if app != current_app:
            continue
        known, default = queues.configured_queues(app), app.conf.task_default_queue
        if changes.reads_default and default not in known:
            yield default_queue_unread(default)
        for name in sorted(changes.needed - known.keys()):
            yield overridden_queue(name)


def default_queue_unread(name: str) -> checks.Warning:
    return checks.Warning(
        f"Celery workers that are started without -Q do not read the default queue {name!r}, so"
        " tasks without a route never run.",
        hint="Call add_consumer_queue() at the end of celery.py.",
        id="django_outbox.W180",
    )


def overridden_queue(name: str) -> checks.Warning:
    return checks.Warning(
        f"Celery workers do not read the queue {name!r}, because the setting task_queues was"
        " overridden after the queue had been added.",
        hint=f"Call add_consumer_queue(app, {name!r}) at the end of celery.py.",
        id="django_outbox.W184",
    )
