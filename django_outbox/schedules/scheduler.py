"""The part of a relay that enqueues the occurrences of schedules when they are due."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Final

from django.db import Error as DatabaseError
from django.db import connections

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

#: A running relay that is late by up to this many seconds enqueues every occurrence. A longer delay
#: counts as downtime.
CATCH_UP: Final = 60
#: The seconds before an occurrence that could not be built or enqueued is tried again.
RETRY: Final = 30.0
#: The seconds before the next attempt if the database is down, or another relay holds a lock.
_BUSY: Final = 2.0
#: The longest sleep in seconds, because this machine's clock can drift or be suspended.
_LONGEST_SLEEP: Final = 300.0
#: The thread closes its connections before it sleeps for longer than this many seconds.
_KEEP_CONNECTIONS: Final = 10.0
#: For this many seconds, a changed timing takes over an occurrence that the old one has missed.
_HANDOVER: Final = 3600
#: The most by which new time zone data can plausibly move an occurrence, in seconds.
_LARGEST_SHIFT: Final = 2 * 3600


class Scheduler:
    """Enqueues the due occurrences of one outbox. It is a ``RelayJob``.

    Any number of processes may run one.
    """

    thread_name = "outbox schedules"

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._running_since = inf
        """The database's time at the first check."""
        self._wakes_at = -inf
        """The monotonic time of the next check."""
        self._failed: dict[str, int] = {}
        """The latest occurrence of each schedule that could not be built or was refused."""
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
            self._running_since = min(self._running_since, now)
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
        if due > now:
            return due
        following = declared.timing.after(int(now))
        is_wanted = row.paused_at is None and not store.was_removed(declared, due, now)
        seconds = list(self._occurrences(declared, due, now)) if is_wanted else []
        for second in seconds:
            # An occurrence that has failed is tried again only until the next one is due.
            is_last = second == seconds[-1]
            if not is_last and second <= self._failed.get(declared.name, 0):
                continue
            retry = self._enqueue(store, declared, second)
            if retry == RETRY:
                self._failed[declared.name] = second
            if retry is not None and (is_last or retry != RETRY):
                return min(following, now + retry)
        store.timings.filter(pk=timing.pk, next_due__lt=following).update(next_due=following)
        return following

    def _occurrences(self, declared: DeclaredSchedule, due: int, now: float) -> Iterator[int]:
        """Yield the occurrences to enqueue. Of those that downtime has missed, that is the latest."""
        second: int | None = due
        if due < now - CATCH_UP:
            second = declared.timing.latest(due, int(now))
        elif due < self._running_since:
            second = declared.timing.latest(due, int(self._running_since))
        while second is not None and second <= now:
            yield second
            second = declared.timing.after(second)

    def _enqueue(self, store: Store, declared: DeclaredSchedule, second: int) -> float | None:
        """Enqueue one occurrence for every tenant.

        Return None if that is done, or else the seconds after which to try again.
        """
        failures: list[str] = []
        is_busy, outcomes = False, set[str]()
        for tenant in (recipients := store.recipients(declared)):
            if self._stop is not None and self._stop.is_set:
                return 0.0
            try:
                outcome = store.enqueue_due(declared, second, tenant)
            except MessageInProgress:
                is_busy = True
            except (Exception, SystemExit) as error:  # The project's code may raise anything.
                # The error may come from another database, so it is recorded even if it is transient.
                refresh_all()
                failures.append(report_failure(declared, tenant, error))
                is_busy |= is_transient(error)
            else:
                outcomes.add(outcome)
                _log(declared, second, tenant, outcome)
        main = store.main_row(declared.name)
        if "enqueued" in outcomes and recipients != [None]:
            main.update(last_run_at=DatabaseNow())
        if failures:
            more = f" {len(failures) - 1} more tenants failed too." if len(failures) > 1 else ""
            unhandled = main.filter(handled_until__lt=second)
            unhandled.update(failed_at=DatabaseNow(), last_error=failures[0] + more)
        if failures or is_busy:
            return _BUSY if is_busy else RETRY
        if recipients != [None]:
            main.filter(handled_until__lt=second).update(handled_until=second)
        main.exclude(failed_at=None).update(failed_at=None, last_error="")
        return None


def next_due(declared: DeclaredSchedule, row: Schedule, timing: ScheduleTiming) -> int:
    """Return the first occurrence that has not been handled. It may be in the past."""
    rule, due = declared.timing, timing.next_due
    if rule.after(due - 1) != due:  # It was computed with other time zone data.
        due -= _LARGEST_SHIFT
    return rule.after(max(due - 1, row.handled_until))


def _start(store: Store, declared: DeclaredSchedule, row: Schedule, now: float) -> ScheduleTiming:
    """Store that a new or changed schedule starts with its next occurrence.

    If the previous timing is waiting for an occurrence that has just passed, and the new one has
    that occurrence too, it starts there. A deployment at that time would otherwise lose it.
    """
    timings = store.timings.filter(name=declared.name)
    recent = timings.filter(
        next_due__gt=max(row.handled_until, int(now) - _HANDOVER), next_due__lte=int(now)
    )
    waiting = recent.values_list("next_due", flat=True)
    shared = [each for each in waiting if declared.timing.after(each - 1) == each]
    due = min(shared, default=declared.timing.after(int(now)))
    new = ScheduleTiming(name=declared.name, timing=declared.timing_key, next_due=due)
    with in_served_outbox():
        store.database.insert_missing([new])
        return timings.get(timing=declared.timing_key)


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
