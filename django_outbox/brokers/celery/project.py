"""The Celery app that ``OUTBOX["CELERY"]["APP"]`` names."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any

from celery import Celery
from celery.app.utils import find_app

from django_outbox.brokers.celery import compat
from django_outbox.conf import celery_app_path, note_celery_app
from django_outbox.exceptions import ImproperlyConfiguredOutbox


def project_app() -> Any:
    """Return the Celery app whose workers are woken.

    :raises ImproperlyConfiguredOutbox: The setting names no Celery app.
    """
    path = celery_app_path()
    module, _, name = path.partition(":")
    try:
        # find_app() is too slow for every commit.
        app: object = getattr(sys.modules.get(module), name, None) or find_app(path)
    except (ImportError, AttributeError, ValueError) as error:
        problem = f"cannot be imported ({error})"
    else:
        if isinstance(app, Celery):
            return app
        problem = "is not a Celery app"
    raise ImproperlyConfiguredOutbox(
        f"OUTBOX['CELERY']['APP'] is {path!r}, which {problem}. Write the module and the name of"
        ' your Celery app, as in "shop.celery:app".'
    )


def note_only_app() -> None:
    """Take the loaded Celery app for the project's, unless several of them have ``set_as_current``."""
    apps = [app for app in compat.loaded_apps() if app.set_as_current]
    if len(apps) == 1:
        note_celery_app(apps[0])


def is_eager() -> bool:
    """Return whether the app runs its tasks without workers. Return False if it cannot be imported."""
    with suppress(ImproperlyConfiguredOutbox):
        return bool(project_app().conf.task_always_eager)
    return False


def is_on_rabbitmq(app: Any) -> bool:
    """Return whether the app's broker is RabbitMQ."""
    return bool(app.connection_for_read().transport.driver_type == "amqp")
