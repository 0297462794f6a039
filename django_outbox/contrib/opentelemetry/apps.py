"""The Django app that turns on OpenTelemetry tracing."""

from __future__ import annotations

from django.apps import AppConfig
from django.utils.translation import gettext_lazy as _


class OpenTelemetryConfig(AppConfig):
    """Turns on tracing if ``"django_outbox.contrib.opentelemetry"`` is in ``INSTALLED_APPS``."""

    name = "django_outbox.contrib.opentelemetry"
    label = "django_outbox_opentelemetry"
    verbose_name = _("Transactional outbox: traces")

    def ready(self) -> None:
        """Start tracing with the global tracer provider."""
        from django_outbox.contrib.opentelemetry import install

        install()
