"""Prometheus metrics, in the default registry that ``prometheus_client`` and django-prometheus
serve.

To turn them on, add ``"django_outbox.contrib.prometheus"`` to ``INSTALLED_APPS`` or call
``install()``. The metrics are listed in docs/reference/monitoring.md.

The names in this package are imported on first use (PEP 810), because they need the models and
Django imports an app's package before it loads any models.
"""

lazy from django_outbox.contrib.prometheus.metrics import (
    OutboxCollector,
    ProcessMetrics,
    install,
    uninstall,
)

__all__ = ["OutboxCollector", "ProcessMetrics", "install", "uninstall"]
