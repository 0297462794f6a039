"""The Django app that turns on the Prometheus metrics."""

from __future__ import annotations

from django.apps import AppConfig
from django.utils.translation import gettext_lazy as _


class PrometheusConfig(AppConfig):
    """Turns on the metrics if ``"django_outbox.contrib.prometheus"`` is in ``INSTALLED_APPS``."""

    name = "django_outbox.contrib.prometheus"
    label = "django_outbox_prometheus"
    verbose_name = _("Transactional outbox: metrics")

    def ready(self) -> None:
        """Register the metrics in the default registry."""
        from django_outbox.contrib.prometheus import install

        install()
