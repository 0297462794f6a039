"""The last and next run of each schedule, and its problems, for the dashboard and the statistics."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from time import monotonic
from typing import TYPE_CHECKING, Final, NamedTuple

from django.db.models import Q
from django.utils.translation import gettext as _

from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import as_moment
from django_outbox.foundation.logs.times import in_words, with_zone
from django_outbox.models import Schedule
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
from django_outbox.operations.monitoring.extensions import STARTED_AT, StatusExtension
from django_outbox.schedules.registry import DeclaredSchedule
from django_outbox.schedules.scheduler import MOST_MISSED, next_due
from django_outbox.schedules.store import Store, has_schedules, store_for
from django_outbox.schedules.timing import Interval, as_datetime

if TYPE_CHECKING:
    from django_outbox.operations.monitoring.stats import Stats

#: The key of the schedules in ``Stats.extra``.
_KEY: Final = "schedules"
#: The most rows of tenants with a skipped or dropped occurrence that one snapshot reads.
_MOST_SKIPPED: Final = 1_000
#: How long the status reports that occurrences were dropped.
_GAP_REPORTED: Final = timedelta(days=1)


class Gap(NamedTuple):
    """Successive occurrences that were dropped. The tenant is empty if there is none."""

    tenant: str
    first: datetime
    last: datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleSeen:
    """A snapshot of one schedule that this process declares. Times are by the database's clock."""

    name: str
    timing: str
    last_run: datetime | None
    next_run: datetime | None
    """None if the schedule is paused, or if no relay has started it."""
    overdue: timedelta | None
    """How long the next run has been due, if it is."""
    paused_at: datetime | None
    pause_note: str
    error: str
    unfinished_since: datetime | None
    """When the occurrence was enqueued because of which the latest one was skipped."""
    gaps: tuple[Gap, ...]
    """The occurrences that were dropped recently."""

    @property
    def is_overdue(self) -> bool:
        """Whether the next run has been due for longer than ``OUTBOX["ALERT_AGE"]``."""
        return self.overdue is not None and self.overdue > outbox_settings().alert_age


class ScheduleStatus(StatusExtension):
    """Adds the schedules and their problems to the outbox's status."""

    def extend(self, stats: Stats, database: str) -> Stats:
        schedules = schedules_seen(database)
        if not schedules:
            return stats
        return replace(stats, extra={**stats.extra, _KEY: schedules})

    def diagnose(self, stats: Stats, limits: Limits) -> Iterable[Diagnosis]:
        # During a deployment, this process can start before the first relay with the same code.
        is_new = monotonic() - STARTED_AT <= limits.age.total_seconds()
        for seen in stats.extra.get(_KEY, ()):
            if problem := problem_of(seen, stats.taken_at, limits, is_new):
                yield problem

    def pauses(self, database: str) -> Iterable[Diagnosis]:
        return [pause_of(seen) for seen in schedules_seen(database) if seen.paused_at]


def schedules_seen(alias: str) -> tuple[ScheduleSeen, ...]:
    """Return a snapshot of the schedules of this outbox. Without schedules, no query runs."""
    if not has_schedules(alias):
        return ()
    with store_for(alias) as store:
        declared = store.schedules()
        names, now = [each.name for each in declared], store.now()
        rows = {each.name: each for each in store.rows.filter(name__in=names, tenant="")}
        timings = {(each.name, each.timing): each for each in store.timings.filter(name__in=names)}
        skipped = store.rows.filter(~Q(skipped_at=None), name__in=names).order_by("last_run_at")
        oldest = dict(list(skipped.values_list("name", "last_run_at")[:_MOST_SKIPPED])[::-1])
        gaps = _recent_gaps(store, names, now)
        seen = []
        for each in declared:
            row = rows.get(each.name) or Schedule(name=each.name)
            timing = timings.get((each.name, each.timing_key))
            due = next_due(each, row, timing) if timing and row.paused_at is None else None
            since = oldest.get(each.name) if each.skip_if_unfinished else None
            seen.append(_seen(store, each, row, due, since, gaps[each.name], now))
    return tuple(seen)


def _recent_gaps(store: Store, names: list[str], now: float) -> dict[str, list[Gap]]:
    found: dict[str, list[Gap]] = {name: [] for name in names}
    rows = store.rows.filter(name__in=names, gaps__isnull=False).order_by("tenant")
    for name, tenant, gaps in rows.values_list("name", "tenant", "gaps")[:_MOST_SKIPPED]:
        found[name] += [
            Gap(tenant, as_datetime(first), as_datetime(last))
            for first, last, dropped_at in gaps or ()
            if now - dropped_at < _GAP_REPORTED.total_seconds()
        ]
    return found


def _seen(
    store: Store,
    declared: DeclaredSchedule,
    row: Schedule,
    due: int | None,
    unfinished_since: datetime | None,
    gaps: list[Gap],
    now: float,
) -> ScheduleSeen:
    def aware(value: datetime | None) -> datetime | None:
        return value and as_moment(value, store.database.connection)

    timing = declared.timing.text
    if isinstance(declared.timing, Interval):
        timing = _("every %s") % in_words(timedelta(seconds=declared.timing.seconds))
    overdue = timedelta(seconds=now - due) if due is not None and due <= now else None
    return ScheduleSeen(
        name=declared.name,
        timing=timing,
        last_run=aware(row.last_run_at),
        next_run=None if due is None else as_datetime(due),
        overdue=overdue,
        paused_at=aware(row.paused_at),
        pause_note=": ".join(filter(None, (row.paused_by, row.reason))),
        error=row.last_error if overdue is not None else "",
        unfinished_since=aware(unfinished_since),
        gaps=tuple(gaps),
    )


def problem_of(seen: ScheduleSeen, now: datetime, limits: Limits, is_new: bool) -> Diagnosis | None:
    """Return the schedule's most urgent problem. ``is_new`` says that this process has just started."""
    if seen.paused_at is not None:
        return pause_of(seen)
    is_overdue = seen.overdue is not None and seen.overdue > limits.age
    if seen.next_run is None:
        code, level = "schedule_not_started", Level.INFO if is_new else Level.WARNING
        summary = _("No relay has started the schedule '%s'.") % seen.name
        advice = _advice_to_start()
    elif seen.error:
        code, level = "schedule_failing", Level.ERROR if is_overdue else Level.WARNING
        summary = _("The schedule '%s' cannot be enqueued.") % seen.name
        advice = _(
            "Fix the error. The relays keep trying, and will enqueue what was missed. To drop the"
            " waiting occurrences instead, pause and resume the schedule."
        )
    elif seen.overdue is not None and is_overdue:
        code, level = "schedule_overdue", Level.ERROR
        words = {"name": seen.name, "time": in_words(seen.overdue)}
        summary = _("The schedule '%(name)s' is overdue by %(time)s.") % words
        advice = _(
            "%s If one is running, read its log, and check that no function that builds a scheduled"
            " event hangs."
        )
        advice %= _advice_to_start()
    elif seen.unfinished_since is not None and now - seen.unfinished_since > limits.age:
        code, level = "schedule_skipping", Level.WARNING
        words = {"name": seen.name, "time": in_words(now - seen.unfinished_since)}
        summary = _("The schedule '%(name)s' was skipped, and last ran %(time)s ago.") % words
        advice = _(
            "Its previous run was unfinished. Check that a worker is running and that the run"
            " does not keep failing. If its message was lost, run the schedule now."
        )
    elif seen.gaps:
        code, level = "schedule_missed", Level.WARNING
        words = {"name": seen.name, "times": _in_words(seen.gaps)}
        summary = _("These occurrences of the schedule '%(name)s' did not run: %(times)s.") % words
        advice = _(
            "Only the latest %d missed occurrences are enqueued. If the work of the others is still"
            " needed, enqueue it yourself."
        )
        advice %= MOST_MISSED
    else:
        return None
    return Diagnosis(code, level, seen.name, summary, advice, _button(), seen.error)


def _in_words(gaps: Iterable[Gap]) -> str:
    """Name each period once, with the tenants that have lost it."""
    tenants: dict[tuple[datetime, datetime], list[str]] = {}
    for tenant, first, last in gaps:
        tenants.setdefault((first, last), []).append(tenant)
    periods = []
    for (first, last), names in sorted(tenants.items()):
        words = {"first": with_zone(first), "last": with_zone(last)}
        period = words["first"] if first == last else _("%(first)s to %(last)s inclusive") % words
        periods.append(f"{period} ({', '.join(names)})" if any(names) else period)
    return "; ".join(periods)


def _advice_to_start() -> str:
    if outbox_settings().celery.app:
        return _(
            "Start celery beat and a worker for the relay's queue, or a relay, with this version of the code."
            " Beat starts no schedules if add_periodic_tasks() has ticks=False."
        )
    return _("Start a relay with this version of the code.")


def pause_of(seen: ScheduleSeen) -> Diagnosis:
    """Return the information that the schedule is paused."""
    return Diagnosis(
        "schedule_paused",
        Level.INFO,
        seen.name,
        _("The schedule '%s' is paused.") % seen.name,
        _("Its occurrences are skipped until somebody resumes it."),
        _button(),
        seen.pause_note,
    )


def _button() -> Button:
    return Button(_("View the schedules"), "django_outbox.schedule")
