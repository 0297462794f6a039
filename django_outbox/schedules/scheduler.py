"""The part of a relay that enqueues the occurrences of schedules when they are due."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Final

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.context import fitted
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.connecting import refresh_all
from django_outbox.databases.errors import is_transient
from django_outbox.exceptions import ImproperlyConfiguredOutbox, MessageInProgress, RefusedMessage
from django_outbox.foundation.logs import class_name, raised_at
from django_outbox.foundation.logs.error_details import error_summary
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.logs.text import printable, shortened
from django_outbox.models import Schedule, ScheduleTiming
from django_outbox.runtime.liveness import forget_queries
from django_outbox.schedules.registry import DeclaredSchedule, all_schedules
from django_outbox.schedules.store import Store, has_schedules, store_for
from django_outbox.schedules.timing import as_datetime
from django_outbox.tenants import in_served_outbox

if TYPE_CHECKING:
    from django_outbox.runtime.stop import StopFlag

logger = get_logger(__name__)

#: The most occurrences of one schedule that are enqueued late. Earlier ones are dropped and reported.
MOST_MISSED: Final = 100
#: The seconds before an occurrence that could not be built or enqueued is tried again.
RETRY: Final = 30.0
#: The seconds before the next attempt if the database is down, or another relay holds a lock.
_BUSY: Final = 2.0
#: The longest sleep in seconds, because this machine's clock can drift or be suspended.
_LONGEST_SLEEP: Final = 300.0
#: The thread closes its connections before it sleeps for longer than this many seconds.
_KEEP_CONNECTIONS: Final = 10.0
#: The most by which new time zone data can plausibly move an occurrence, in seconds.
_LARGEST_SHIFT: Final = 2 * 3600


@dataclass(slots=True)
class _Round:
    """One attempt to enqueue the due occurrences of a schedule for all its tenants."""

    store: Store
    declared: DeclaredSchedule
    since: int
    """The first occurrence that is to be reported if it does not run."""
    is_retry: bool
    """Whether the previous attempt has failed."""
    has_enqueued: bool = False
    is_busy: bool = False
    failures: dict[str | None, str] = field(default_factory=dict)
    """The error of each tenant that still has a failed occurrence."""


class Scheduler:
    """Enqueues the due occurrences of one outbox. It is a ``RelayJob``.

    Any number of processes may run one.
    """

    thread_name = "outbox schedules"

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._wakes_at = -inf
        """The monotonic time of the next check."""
        self._stop: StopFlag | None = None

    def is_needed(self) -> bool:
        """Return whether this outbox has any schedules."""
        return has_schedules(self._alias)

    def declarations(self) -> list[str]:
        """Return the name and the timing of each schedule, for ``Store.was_removed()``."""
        return [declared.version for declared in all_schedules()]

    def is_due(self) -> bool:
        """Return whether ``run_due()`` has anything to do. This calls no code of the project."""
        if not self.is_needed():
            return False
        with store_for(self._alias) as store, in_served_outbox():
            now = store.now()
            rows = {row.name: row for row in store.rows.filter(tenant="")}
            timings = {(timing.name, timing.timing): timing for timing in store.timings}
            for declared in store.schedules():
                row = rows.get(declared.name)
                timing = timings.get((declared.name, declared.timing_key))
                if row is None or timing is None or next_due(declared, row, timing) <= now:
                    return True
        return False

    def announce(self) -> None:
        """Store the first occurrence of each new schedule, so that it becomes overdue if nobody runs it."""
        if not self.is_needed():
            return
        with store_for(self._alias) as store:
            now = store.now()
            with in_served_outbox():
                started = set(store.timings.values_list("name", "timing"))
            for declared in store.schedules():
                if (declared.name, declared.timing_key) not in started:
                    _start(store, declared, store.row(declared.name), now)

    def run(self, stop: StopFlag) -> None:
        """Enqueue occurrences until ``stop`` is set. Failures are logged and retried."""
        while not stop.is_set:
            try:
                refresh_all()
                forget_queries()
                self.run_due(stop)
                if self._wakes_at - monotonic() > _KEEP_CONNECTIONS:
                    connections.close_all()
            except Exception as error:  # No failure here may stop the relay.
                self._wakes_at = monotonic() + (_BUSY if is_transient(error) else RETRY)
                logger.warning(
                    "The schedules could not be checked (%s), and will be checked again. Make sure"
                    " that the database is reachable and migrated.",
                    class_name(error),
                    extra={"event": "schedules_unchecked", "error": class_name(error)},
                )
                with suppress(DatabaseError):
                    connections.close_all()
            stop.wait(self._wakes_at - monotonic())

    def run_due(self, stop: StopFlag | None = None) -> None:
        """Enqueue what is due. This runs no query before the next occurrence or retry."""
        if monotonic() < self._wakes_at:
            return
        self._stop = stop
        with store_for(self._alias) as store:
            now, began = store.now(), monotonic()
            with in_served_outbox():
                rows = {each.name: each for each in store.rows.filter(tenant="")}
                timings = {(each.name, each.timing): each for each in store.timings}
            wakes = now + _LONGEST_SLEEP
            for declared in store.schedules():
                row = rows.get(declared.name) or store.row(declared.name)
                timing = timings.get((declared.name, declared.timing_key))
                timing = timing or _start(store, declared, row, now)
                wakes = min(wakes, self._advance(store, declared, row, timing, now))
        self._wakes_at = began + wakes - now

    def _advance(
        self,
        store: Store,
        declared: DeclaredSchedule,
        row: Schedule,
        timing: ScheduleTiming,
        now: float,
    ) -> float:
        """Handle the schedule's due occurrences, and return when it needs to be checked again."""
        due = next_due(declared, row, timing)
        if due <= now and store.was_removed(declared.version, due, now):
            due = _first_due(store, declared, row, now)
            store.timings.filter(pk=timing.pk, next_due__lt=due).update(next_due=due)
        if due > now:
            return due
        following = declared.timing.after(int(now))
        since, seconds = _occurrences(store, declared, row, due, int(now))
        if seconds:
            attempt = _Round(store, declared, since, is_retry=row.failed_at is not None)
            retry = self._enqueue(attempt, seconds)
            if retry is not None:
                return min(following, now + retry)
        store.timings.filter(pk=timing.pk, next_due__lt=following).update(next_due=following)
        return following

    @property
    def _is_stopping(self) -> bool:
        return self._stop is not None and self._stop.is_set

    def _enqueue(self, attempt: _Round, seconds: list[int]) -> float | None:
        """Enqueue these occurrences for every tenant.

        Return None if that is done, or else the seconds after which to try again.
        """
        store = attempt.store
        name = attempt.declared.name
        recipients = store.recipients(attempt.declared)
        progress = store.progress(name)
        for tenant in recipients:
            handled_until = progress.get(fitted(tenant or ""))
            since = attempt.since
            if handled_until is None and attempt.is_retry:
                since = seconds[-1]  # The tenant did not exist when the others were due.
            since = max(since, (handled_until or 0) + 1)
            self._enqueue_for(attempt, tenant, [each for each in seconds if each >= since], since)
        main = store.main_row(name)
        unhandled = main.filter(handled_until__lt=seconds[-1])
        if attempt.has_enqueued and recipients != [None]:
            main.update(last_run_at=DatabaseNow())
        if self._is_stopping:
            return 0.0
        if attempt.failures:
            first, *others = attempt.failures.values()
            more = f" {len(others)} more tenants failed too." if others else ""
            unhandled.update(failed_at=DatabaseNow(), last_error=first + more)
        if attempt.failures or attempt.is_busy:
            return _BUSY if attempt.is_busy else RETRY
        if recipients != [None]:
            unhandled.update(handled_until=seconds[-1])
        main.exclude(failed_at=None).update(failed_at=None, last_error="")
        return None

    def _enqueue_for(
        self, attempt: _Round, tenant: str | None, seconds: list[int], since: int
    ) -> None:
        """Enqueue one tenant's occurrences in their order.

        If one fails, the later ones wait for it, and all of them run once the error is fixed.
        """
        declared = attempt.declared
        for second in seconds:
            if self._is_stopping:
                return
            try:
                outcome = attempt.store.enqueue_due(declared, second, tenant, since=since)
            except MessageInProgress:
                attempt.is_busy = True
                return
            except (Exception, SystemExit) as error:  # The project's code may raise anything.
                # The error may come from another database, so it is recorded even if it is transient.
                refresh_all()
                attempt.failures[tenant] = report_failure(declared, tenant, error)
                attempt.is_busy |= is_transient(error)
                return
            _log(declared, second, tenant, outcome)
            attempt.has_enqueued |= outcome == "enqueued"


def _occurrences(
    store: Store, declared: DeclaredSchedule, row: Schedule, due: int, now: int
) -> tuple[int, list[int]]:
    """Return since when occurrences are owed, and those from ``due`` until now that are to be enqueued."""
    if row.paused_at is not None:
        return due, []
    if declared.skip_if_unfinished:
        seconds = declared.timing.latest(1, due, now)
        return max(seconds, default=due), seconds
    seconds = declared.timing.latest(MOST_MISSED, due, now)
    # The latest one runs in any case, because old and new relays overlap in a deployment.
    undeclared = store.last_undeclared(declared.version, seconds[:-1]) if seconds[:-1] else None
    if undeclared is None:
        return due, seconds
    # If the previous timing was failing, its relays have not done the work of that time either.
    since = undeclared + 1 if row.failed_at is None else due
    return since, [second for second in seconds if second > undeclared]


def next_due(declared: DeclaredSchedule, row: Schedule, timing: ScheduleTiming) -> int:
    """Return the first occurrence that has not been handled. It may be in the past."""
    rule, due = declared.timing, timing.next_due
    if rule.after(due - 1) != due:  # It was computed with other time zone data.
        due -= _LARGEST_SHIFT
    return rule.after(max(due - 1, row.handled_until))


def _first_due(store: Store, declared: DeclaredSchedule, row: Schedule, now: float) -> int:
    """Return the occurrence with which a new, changed or restored schedule starts.

    That is the next one, unless the previous timing has missed an occurrence. The change then counts
    from when that timing's relays stopped, so that it does not lose the time without relays.
    """
    start = int(now)
    others = store.timings.filter(name=declared.name).exclude(timing=declared.timing_key)
    for other in others.filter(next_due__gt=row.handled_until, next_due__lte=start):
        version, missed = other.version, other.next_due
        if not (
            store.was_removed(version, missed, now) or store.last_undeclared(version, [missed])
        ):
            start = min(start, missed - 1, store.last_declared(version) or start)
    return declared.timing.after(max(start, row.handled_until))


def _start(store: Store, declared: DeclaredSchedule, row: Schedule, now: float) -> ScheduleTiming:
    """Store the first occurrence of a new or changed schedule."""
    due = _first_due(store, declared, row, now)
    new = ScheduleTiming(name=declared.name, timing=declared.timing_key, next_due=due)
    with in_served_outbox():
        store.database.insert_missing([new])
        return store.timings.get(name=declared.name, timing=declared.timing_key)


def report_failure(declared: DeclaredSchedule, tenant: str | None, error: BaseException) -> str:
    """Log a failure, and return a description without personal data that can be stored."""
    is_ours = isinstance(error, RefusedMessage | ImproperlyConfiguredOutbox)
    stored = f"{class_name(error)}: {error}" if is_ours else class_name(error)
    place = "" if is_ours else f" at {raised_at(error)}."
    whose = "" if tenant is None else f"Tenant {tenant!r}: "
    logger.error(
        "The schedule %r could not be enqueued. %s",
        declared.name,
        whose + (stored if is_ours else error_summary(error)) + place,
        extra={"event": "schedule_failed", "schedule": declared.name, "error": class_name(error)},
    )
    return shortened(printable(whose + stored + place), 1000)


def _log(declared: DeclaredSchedule, second: int, tenant: str | None, outcome: str) -> None:
    which = as_datetime(second).isoformat() + ("" if tenant is None else f" in {tenant!r}")
    if outcome == "enqueued":
        logger.info(
            "The schedule %r was enqueued for %s.",
            declared.name,
            which,
            extra={"event": "schedule_enqueued", "schedule": declared.name},
        )
    elif outcome == "skipped":
        logger.warning(
            "The schedule %r was skipped for %s, because its previous occurrence is unfinished.",
            declared.name,
            which,
            extra={"event": "schedule_skipped", "schedule": declared.name},
        )
