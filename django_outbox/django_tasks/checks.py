"""System checks of the task backends. They run only if a backend in ``TASKS`` uses the outbox."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from django.conf import settings as django_settings
from django.core import checks

from django_outbox.checks.arguments import how_to_encrypt, plaintext_arguments
from django_outbox.checks.settings import incomplete_task_set_up
from django_outbox.conf import outbox_settings, task_backends
from django_outbox.databases import supports_deliveries
from django_outbox.django_tasks.conf import (
    OPTIONS_BY_TASK,
    encrypting_backends,
    task_backend_options,
)
from django_outbox.django_tasks.options import setting_problems
from django_outbox.messages.routing import DJANGO_TASKS, EVENT_KINDS, covers, fitting_topic, overlap

_NEVER: Final = (".CeleryPublisher", ".QueuePublisher", ".WebhookPublisher")
_BROKERS: Final = (".RabbitMQPublisher", ".KafkaPublisher")


def check_options(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Check the options of each backend in ``TASKS`` that uses the outbox."""
    backends = task_backends()
    for alias, options in backends.items():
        _, problems = task_backend_options(alias, options)
        for problem, hint in problems:
            yield wrong_option(problem, hint)
    if any(
        isinstance(options, Mapping) and OPTIONS_BY_TASK in options for options in backends.values()
    ):
        for problem, hint in setting_problems():
            yield wrong_option(problem, hint)


def check_encryption(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Warn about each backend that stores arguments in plaintext. This runs only with ``--deploy``."""
    encrypting = encrypting_backends()
    for alias in task_backends():
        if alias not in encrypting:
            hint = how_to_encrypt(f"TASKS[{alias!r}]['OPTIONS']['SEAL']")
            yield plaintext_arguments(f"the tasks of the backend {alias!r}", hint)


def check_task_routes(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Check that enqueued tasks are routed to a publisher from which a worker can receive them."""
    routes = outbox_settings().routes.of_kind(*EVENT_KINDS).routes
    backends = task_backends()
    tasks: Any = getattr(django_settings, "TASKS", {})
    # A backend with an empty list accepts every queue, of which only the default one is known.
    queues = {str(name) for alias in backends for name in tasks[alias].get("QUEUES") or ["default"]}
    without_broker = "DatabasePublisher" if supports_deliveries() else "LocalPublisher"
    for queue in sorted(queues):
        pattern = f"{fitting_topic(DJANGO_TASKS, queue)}.#"
        matching = [route for route in routes if overlap(route.pattern, pattern)]
        if not matching:
            yield incomplete_task_set_up(
                f"No route matches the tasks of the queue {queue!r}, so enqueuing them fails.",
                f"Add a route for '{DJANGO_TASKS}.#' to OUTBOX['ROUTES'].",
            )
        for route in matching:
            if not any(map(_can_run_tasks, route.publishers)):
                yield incomplete_task_set_up(
                    f"The tasks of the queue {queue!r} go to the publisher {route.target!r}, and"
                    " nothing in this project receives them from there.",
                    f"Route '{DJANGO_TASKS}.#' to a {without_broker}, or define a RabbitMQ or Kafka queue"
                    " with 'CONSUMERS': ['django-tasks'].",
                )
            if covers([route.pattern], pattern):
                break


def _can_run_tasks(alias: str) -> bool:
    """Return whether Django tasks that are sent to the publisher ``alias`` can reach a worker.

    The result is False for the Celery and webhook publishers, and for RabbitMQ or Kafka if no queue
    is configured. Check E021 inspects the queues themselves.
    """
    settings = outbox_settings()
    publisher = settings.publishers[alias]
    if publisher.backend.endswith(_BROKERS):
        return any(
            isinstance(options, Mapping) and options.get("QUEUES")
            for options in (settings.topology, publisher.options)
        )
    return not publisher.backend.endswith(_NEVER)


def wrong_option(problem: str, hint: str) -> checks.Error:
    return checks.Error(problem, hint=hint or None, id="django_outbox.E043")
