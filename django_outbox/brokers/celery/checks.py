"""System checks for the Celery app. Importing this module does not import Celery."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from django.core import checks
from django.core.checks import CheckMessage

from django_outbox.conf import outbox_settings
from django_outbox.messages.routing import Kind


def outbox_app() -> Any:
    """Return the Celery app whose calls go through the outbox, or None."""
    settings = outbox_settings()
    routes = settings.routes.of_kind(Kind.CELERY_TASK).routes
    return next((settings.publishers[route.publisher].options["APP"] for route in routes), None)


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
