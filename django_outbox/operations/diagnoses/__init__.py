"""Detect problems in the statistics, for the dashboard, commands, health checks and metrics.

These front ends only filter and render the result of ``diagnose()``. To detect another problem, write one
function and add it to ``CONDITIONS`` in conditions.py. Features and other apps use the hooks in
``operations.monitoring.extensions``.

The names are imported on first use, so that threads can import this package and its modules at once
(docs/decisions/start-up.md).
"""

lazy from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
lazy from django_outbox.operations.diagnoses.conditions import diagnose, headline, overdue

__all__ = ["Button", "Diagnosis", "Level", "Limits", "diagnose", "headline", "overdue"]
