"""The Django app that turns on Sentry tracing."""

from __future__ import annotations

from django.apps import AppConfig
from django.utils.translation import gettext_lazy as _


class SentryConfig(AppConfig):
    """Turns on tracing if ``"django_outbox.contrib.sentry"`` is in ``INSTALLED_APPS``."""

    name = "django_outbox.contrib.sentry"
    label = "django_outbox_sentry"
    verbose_name = _("Transactional outbox: Sentry")

    def ready(self) -> None:
        """Turn on Sentry tracing for messages. It takes effect once ``sentry_sdk.init()`` is called."""
        from django_outbox.contrib.sentry import install

        install()
