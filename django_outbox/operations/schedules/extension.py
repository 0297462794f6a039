"""Add the schedules to the outbox's status, without importing them in a project that has none."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from time import monotonic
from typing import TYPE_CHECKING, Final

from django_outbox.foundation.startup.lazy import on_use
from django_outbox.foundation.startup.parts import uses_schedules
from django_outbox.operations.monitoring.extensions import StatusExtension

if TYPE_CHECKING:
    from django_outbox.operations.diagnoses.base import Diagnosis, Limits
    from django_outbox.operations.monitoring.stats import Stats

_KEY: Final = "schedules"
_STARTED: Final = monotonic()
_seen = on_use("operations.schedules.status.schedules_seen")
_problem = on_use("operations.schedules.status.problem_of")
_paused = on_use("operations.schedules.status.pause_of")


class ScheduleStatus(StatusExtension):
    """Adds the schedules and their problems to the outbox's status."""

    def extend(self, stats: Stats, database: str) -> Stats:
        seen = _seen(database) if uses_schedules() else ()
        return replace(stats, extra={**stats.extra, _KEY: seen}) if seen else stats

    def diagnose(self, stats: Stats, limits: Limits) -> Iterable[Diagnosis]:
        # During a deployment, this process can start before the first relay with the same code.
        is_new = monotonic() - _STARTED <= limits.age.total_seconds()
        schedules = stats.extra.get(_KEY, ())
        return filter(None, (_problem(each, stats.taken_at, limits, is_new) for each in schedules))

    def pauses(self, database: str) -> Iterable[Diagnosis]:
        seen = _seen(database) if uses_schedules() else ()
        return [_paused(each) for each in seen if each.paused_at]
