"""The Celery app that ``OUTBOX["CELERY"]["APP"]`` names."""

from __future__ import annotations

from functools import cache
from typing import Any

from celery import Celery
from celery.app.utils import find_app

from django_outbox.conf import celery_app_path
from django_outbox.exceptions import ImproperlyConfiguredOutbox


def project_app() -> Any:
    """Return the Celery app whose workers are woken.

    :raises ImproperlyConfiguredOutbox: The setting names no Celery app.
    """
    return _app_at(celery_app_path())


@cache
def _app_at(path: str) -> Any:
    try:
        app: object = find_app(path)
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
