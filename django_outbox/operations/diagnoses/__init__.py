"""Detect problems in the statistics, for the dashboard, commands, health checks and metrics.

These front ends only filter and render the result of ``diagnose()``. To detect another problem, write one
function and add it to ``CONDITIONS`` in conditions.py. Features and other apps use the hooks in
``operations.monitoring.extensions``.

The names are imported on first use, so that threads can import this package and its modules at once
(docs/decisions/start-up.md).
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
    from django_outbox.operations.diagnoses.conditions import diagnose, headline, overdue

_HOMES = {
    "Button": "base",
    "Diagnosis": "base",
    "Level": "base",
    "Limits": "base",
    "diagnose": "conditions",
    "headline": "conditions",
    "overdue": "conditions",
}

__all__ = ["Button", "Diagnosis", "Level", "Limits", "diagnose", "headline", "overdue"]


if not TYPE_CHECKING:  # A type checker would otherwise accept any name.

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_HOMES])
