"""The system checks that apply to webhooks in both directions."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.core import checks

from django_outbox.webhooks.conf import settings_problems


def check_setup(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Check the setting ``OUTBOX_WEBHOOKS``, and that the apps which this app needs are installed."""
    for problem, hint in settings_problems():
        yield checks.Error(problem, hint=hint or None, id="django_outbox_webhooks.E001")
    if not apps.is_installed("django_outbox.encryption"):
        yield checks.Error(
            "django_outbox.webhooks stores URLs, secrets and received events encrypted, but"
            " django_outbox.encryption is not in INSTALLED_APPS.",
            hint="Add 'django_outbox.encryption' to INSTALLED_APPS and configure a keyring.",
            id="django_outbox_webhooks.E002",
        )
