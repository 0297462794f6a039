"""Prometheus metrics, in the default registry that ``prometheus_client`` and django-prometheus
serve.

To turn them on, add ``"django_outbox.contrib.prometheus"`` to ``INSTALLED_APPS`` or call
``install()``. The metrics are listed in docs/reference/monitoring.md.

The names in this package are imported on first use (PEP 562), because they need the models and
Django imports an app's package before it loads any models.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_outbox.contrib.prometheus.metrics import (
        OutboxCollector,
        ProcessMetrics,
        install,
        uninstall,
    )

__all__ = ["OutboxCollector", "ProcessMetrics", "install", "uninstall"]


if not TYPE_CHECKING:  # A type checker would otherwise accept any name.

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module("django_outbox.contrib.prometheus.metrics"), name)
