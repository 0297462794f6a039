"""Diagnose tables that several projects share."""

from __future__ import annotations

from collections.abc import Iterator

from django_outbox.consumers.projects import sharing_advice, sharing_problem
from django_outbox.operations.diagnoses.base import Diagnosis, Level, Limits
from django_outbox.operations.monitoring.stats import Stats


def database_shared(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report that a project with another ``SOURCE`` has recently used this outbox."""
    if stats.other_projects:
        summary = sharing_problem(stats.other_projects)
        yield Diagnosis("database_shared", Level.WARNING, "", summary, sharing_advice())
