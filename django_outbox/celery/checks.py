"""System checks of the Celery app. Every process imports this module, so importing it loads no Celery."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from django.conf import settings as django_settings
from django.core import checks
from django.core.checks import CheckMessage

from django_outbox.conf import outbox_settings
from django_outbox.rabbitmq.checks import DEAD_LETTER_ARGUMENT, no_dead_letters, valid_topology
from django_outbox.routing import Kind


def check_calls(**kwargs: Any) -> Iterator[CheckMessage]:
    """Relays know the app whose calls are rows, and nothing at the call needs the broker."""
    settings = outbox_settings()
    routes = settings.routes.of_kind(Kind.CELERY_TASK).routes
    if not routes and getattr(django_settings, "OUTBOX", {}).get("CELERY"):
        yield no_celery_app()
    for route in routes:
        conf = settings.publishers[route.publisher].options["APP"].conf
        if str(conf.result_backend or "").startswith("rpc"):
            yield results_need_the_broker()


def check_dead_letters(**kwargs: Any) -> Iterator[CheckMessage]:
    """The queue of each consumer task has a dead-letter exchange, as the app describes it."""
    if "celery" not in sys.modules or not (planned := valid_topology()):
        return
    from django_outbox.celery.worker import queues_of_tasks

    declared = {name for queue in planned.queues for name in queue.names}
    for task, queue, arguments in queues_of_tasks():
        if queue not in declared and not arguments.get(DEAD_LETTER_ARGUMENT):
            yield no_dead_letters(
                f"The consumer task {task!r} reads the queue {queue!r}, which has"
            )


def no_celery_app() -> checks.Warning:
    return checks.Warning(
        "OUTBOX['CELERY'] is set, but no Celery app sends its calls through the outbox here: a relay of"
        " this project would leave them alone.",
        hint="Make the app an OutboxCelery, and import it in the project's __init__.py, as Celery's guide"
        " for Django says.",
        id="django_outbox.W040",
    )


def results_need_the_broker() -> checks.Warning:
    return checks.Warning(
        "Celery's result_backend is rpc://: a call whose result is not ignored needs the broker at once,"
        " and fails while that is away.",
        hint="Keep results elsewhere, or ignore those that nobody reads: task_ignore_result = True.",
        id="django_outbox.W041",
    )
