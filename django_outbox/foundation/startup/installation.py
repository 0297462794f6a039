"""A system check that reports if ``django_outbox`` is used but is not in ``INSTALLED_APPS``."""

from __future__ import annotations

from django.apps import apps
from django.core import checks


def check_app_is_installed(use: str) -> list[checks.Error]:
    """Return a list with one error if ``django_outbox`` is not installed, or else an empty list.

    ``use`` is the beginning of the error's text, and says which feature needs the app.
    """
    if apps.is_installed("django_outbox"):
        return []
    return [
        checks.Error(
            f"{use}, but django_outbox is not in INSTALLED_APPS, so every task call fails.",
            hint="Add 'django_outbox' to INSTALLED_APPS and run migrate.",
            id="django_outbox.E070",
        )
    ]
