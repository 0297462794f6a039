"""The check that a project which uses Sentry hears of its dead letters."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from django.core import checks

from django_outbox.consumers.registry import all_consumers, registry_problems
from django_outbox.observers import registered_observers

_APP = "django_outbox.contrib.sentry"


def check_app(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Warn if Sentry is initialised and the project has consumers, but our integration is off."""
    has_consumers = not registry_problems() and all_consumers()
    if not has_consumers and "django_outbox.brokers.celery.task" not in sys.modules:
        return
    is_initialized = getattr(sys.modules.get("sentry_sdk"), "is_initialized", None)
    ours = getattr(sys.modules.get(_APP), "SentryObserver", ())
    is_on = any(isinstance(each, ours) for each in registered_observers())
    if is_initialized and is_initialized() and not is_on:
        yield sentry_without_app()


def sentry_without_app() -> checks.Warning:
    return checks.Warning(
        "This project uses Sentry, but Sentry does not get the exception when a consumer or a task"
        " fails its last attempt, because the outbox catches it.",
        hint=f"Add {_APP!r} to INSTALLED_APPS.",
        id="django_outbox.W240",
    )
