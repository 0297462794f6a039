"""The system check that enqueued Django tasks can reach a process that runs them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from django.conf import settings as django_settings
from django.core import checks

from django_outbox.conf import TASK_BACKEND, outbox_settings, task_backends
from django_outbox.databases import is_on_mongodb
from django_outbox.messages.routing import DJANGO_TASKS, EVENT_KINDS, covers, fitting_topic, overlap

_NEVER: Final = (".CeleryPublisher", ".QueuePublisher", ".WebhookPublisher")
_BROKERS: Final = (".RabbitMQPublisher", ".KafkaPublisher")


def check_task_routes(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Check that enqueued Django tasks are routed to a publisher from which a worker can receive
    them.

    Also warn about a route for tasks if no backend in ``TASKS`` uses the outbox.
    """
    routes = outbox_settings().routes.of_kind(*EVENT_KINDS).routes
    backends = task_backends()
    written = getattr(django_settings, "OUTBOX", {}).get("ROUTES", ())  # SEND_TO may imply more.
    if not backends and any(pattern.startswith(f"{DJANGO_TASKS}.") for pattern, _ in written):
        yield incomplete_set_up(
            "OUTBOX['ROUTES'] has a route for Django's tasks, but no backend in TASKS uses the outbox.",
            f"Set TASKS['default']['BACKEND'] to {TASK_BACKEND!r}, or remove the route.",
        )
    tasks: Any = getattr(django_settings, "TASKS", {})
    # A backend with an empty list accepts every queue, of which only the default one is known.
    queues = {str(name) for alias in backends for name in tasks[alias].get("QUEUES") or ["default"]}
    without_broker = "LocalPublisher" if is_on_mongodb() else "DatabasePublisher"
    for queue in sorted(queues):
        pattern = f"{fitting_topic(DJANGO_TASKS, queue)}.#"
        matching = [route for route in routes if overlap(route.pattern, pattern)]
        if not matching:
            yield incomplete_set_up(
                f"No route matches the tasks of the queue {queue!r}, so enqueuing them fails.",
                f"Add a route for '{DJANGO_TASKS}.#' to OUTBOX['ROUTES'].",
            )
        for route in matching:
            if not any(map(_can_run_tasks, route.publishers)):
                yield incomplete_set_up(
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
    is configured. Check W018 inspects the queues themselves.
    """
    settings = outbox_settings()
    publisher = settings.publishers[alias]
    if publisher.backend.endswith(_BROKERS):
        return any(
            isinstance(options, Mapping) and options.get("QUEUES")
            for options in (settings.topology, publisher.options)
        )
    return not publisher.backend.endswith(_NEVER)


def incomplete_set_up(problem: str, hint: str) -> checks.Warning:
    return checks.Warning(problem, hint=hint, id="django_outbox.W074")
