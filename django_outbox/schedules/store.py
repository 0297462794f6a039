"""The stored state of schedules, and the transaction that makes an occurrence happen once.

During a deployment, relays may disagree about a schedule's times, or about whether it exists. So
the code defines a schedule, and one row stores only its progress. The row is never pruned and its
time only grows, so neither retention nor a clock that is set back repeats anything. After a clock
has jumped forward and was corrected, a schedule waits for the time that it has already handled.

Old and new relays can have one schedule under two names. So an occurrence also advances a row that is
named after the schedule's work and timing, and is enqueued only if it is the first to do so.

A message id that is derived from the name and the time would stop protecting when the message is
pruned. Enqueuing the next occurrence in advance would freeze the old arguments, keep a removed
schedule running, and not work with Debezium. An elected leader may run old code, and its failover
would delay occurrences.

Only the relays' heartbeats tell downtime from a time in which the code lacked a schedule. If they
are missing, a schedule that is declared again makes up for that time, up to the limit of missed
occurrences.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from django.db.models import Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.context import fitted
from django_outbox.databases import (
    database_for,
    is_secondary,
    main_alias,
    outbox_alias,
    routed_alias,
    serving,
)
from django_outbox.databases.clock import DatabaseNow, as_moment, as_parameter, read_clock
from django_outbox.exceptions import DuplicateMessageId
from django_outbox.foundation.orm.tenancy import Tenants, UnknownTenant, configured
from django_outbox.models import OutboxMessage, RelayProcess, Schedule, ScheduleTiming
from django_outbox.schedules.occurrences import is_unfinished, occurrence_id, prepare, work_name
from django_outbox.schedules.registry import DeclaredSchedule, all_schedules
from django_outbox.schedules.timing import as_datetime
from django_outbox.tenants import current_tenant, in_served_outbox, sharing_tenant

#: A schedule counts as removed if relays that do not declare it were still running this long after
#: an occurrence that nobody enqueued.
REMOVED_AFTER: Final = timedelta(hours=1)
#: The most gaps that one row of a schedule keeps.
_MOST_GAPS: Final = 100
#: Progress that is this many seconds in the future comes from a wrong clock.
_WRONG_CLOCK: Final = 3600


@contextmanager
def store_for(alias: str) -> Iterator[Store]:
    """Yield the store of the schedules that a relay for this database runs.

    Without tenants, that is the main outbox, so that an occurrence happens once however many outboxes
    a project has.
    """
    hook, routed = configured(), outbox_alias()
    if outbox_settings().databases:
        with serving(alias := alias if hook else main_alias()):
            yield Store(alias)
        return
    if hook is None:
        yield Store(routed)
        return
    # An occurrence must commit on the alias that enqueue() uses, and not on another one of its database.
    if alias != routed and not _has_tenants(hook, alias) and database_for(alias).is_same_as(routed):
        alias = routed
    with serving(alias):
        yield Store(alias)


def has_schedules(alias: str) -> bool:
    """Return whether the relay and the status of this outbox cover any schedules."""
    return bool(all_schedules()) and (configured() is not None or not is_secondary(alias))


def _has_tenants(hook: Tenants, alias: str) -> bool:
    """Return whether any tenant enqueues its messages through this database alias."""
    for name in list(hook.names()):
        with suppress(UnknownTenant), hook.activate(name):
            if outbox_alias() == alias:
                return True
    return False


class Store:
    """The schedules of one outbox.

    Each schedule has a main row, whose ``tenant`` is empty. Tenants that share the outbox have a row
    each too, so that one tenant's failure neither blocks the others nor repeats their occurrences.
    """

    def __init__(self, alias: str) -> None:
        self.database = database_for(alias)
        self._owner = current_tenant()

    @property
    def rows(self) -> QuerySet[Schedule]:
        """The rows of all schedules."""
        return Schedule.objects.using(self.database.alias)

    @property
    def timings(self) -> QuerySet[ScheduleTiming]:
        """The progress of every timing that a schedule has had."""
        return ScheduleTiming.objects.using(self.database.alias)

    def now(self) -> float:
        """Return the database's time in seconds since the Unix epoch."""
        return read_clock(self.database.alias).timestamp()

    def schedules(self) -> list[DeclaredSchedule]:
        """Return the declared schedules that belong to this outbox."""
        if self._owner is not None:
            return [each for each in all_schedules() if each.per_tenant]
        is_main = main_alias() == self.database.alias
        return [each for each in all_schedules() if each.per_tenant or is_main]

    def main_row(self, name: str) -> QuerySet[Schedule]:
        """Return a queryset for the schedule's main row."""
        return self.rows.filter(name=name, tenant="")

    def row(self, name: str, tenant: str | None = None) -> Schedule:
        """Return the schedule's main row or a tenant's row, and create it if it is missing."""
        key = {"name": name, "tenant": fitted(tenant or "")}
        with in_served_outbox():
            if (found := self.rows.filter(**key).first()) is not None:
                return found
            self.database.insert_missing([Schedule(**key)])
            return self.rows.get(**key)

    def progress(self, name: str) -> dict[str, int]:
        """Return ``handled_until`` of the schedule's rows, by their column ``tenant``."""
        with in_served_outbox():
            return dict(self.rows.filter(name=name).values_list("tenant", "handled_until"))

    def recipients(self, declared: DeclaredSchedule) -> list[str | None]:
        """Return the tenants that may need an occurrence. None stands for the outbox itself."""
        hook = configured()
        if hook is None or self._owner is not None or not declared.per_tenant:
            return [None]
        return [str(name) for name in hook.names()]

    def enqueue_due(
        self, declared: DeclaredSchedule, second: int, tenant: str | None, *, since: int
    ) -> str:
        """Enqueue this occurrence, unless it or a later one has been handled.

        That drops the unhandled ones before it. Those from ``since`` on are recorded as a gap.

        Return ``"enqueued"`` or ``"skipped"``, or an empty string if there was nothing to do.
        """
        __traceback_hide__ = True
        with self._serving(tenant) as is_served:
            if not is_served:
                return ""
            # Only one relay's UPDATE matches this filter, and it commits with the message.
            while (row := self.row(declared.name, tenant)).handled_until < second:
                main = row if tenant is None else self.row(declared.name)
                if main.paused_at is not None or main.handled_until >= second:
                    break
                unchanged = self.rows.filter(
                    pk=row.pk, handled_until=row.handled_until, paused_at=None
                )
                progress = self._progress(declared, row, second, max(since, main.handled_until + 1))
                previous = row.last_message_id if declared.skip_if_unfinished else None
                if previous and is_unfinished(declared, previous, self.database.alias):
                    if unchanged.update(skipped_at=DatabaseNow(), **progress):
                        return "skipped"
                    continue
                work = self._unhandled_work(declared, second, tenant)
                if self._write(declared, as_datetime(second), row, unchanged, progress, work=work):
                    return "enqueued"
        return ""

    def _unhandled_work(
        self, declared: DeclaredSchedule, second: int, tenant: str | None
    ) -> QuerySet[Schedule] | None:
        """Return a queryset that has the row of the schedule's work until any name has this occurrence."""
        name = work_name(declared)
        if name is None:
            return None
        is_behind = Q(handled_until__lt=second)
        is_wrong = Q(handled_until__gt=int(self.now()) + _WRONG_CLOCK)
        return self.rows.filter(is_behind | is_wrong, pk=self.row(name, tenant).pk)

    def _progress(
        self, declared: DeclaredSchedule, row: Schedule, second: int, since: int
    ) -> dict[str, Any]:
        """Return the row's changes for handling an occurrence. A gap commits with what causes it."""
        first = declared.timing.after(max(row.handled_until, since - 1))
        dropped = declared.timing.latest(1, first, second - 1)
        if not dropped:
            return {"handled_until": second}
        gaps = [*(row.gaps or ()), [first, dropped[0], int(self.now())]]
        return {"handled_until": second, "gaps": gaps[-_MOST_GAPS:]}

    def enqueue_extra(
        self, declared: DeclaredSchedule, scheduled_for: datetime, tenant: str | None
    ) -> bool:
        """Enqueue an occurrence outside the timing. Return False if the tenant is not served here."""
        __traceback_hide__ = True
        with self._serving(tenant) as is_served:
            if not is_served:
                return False
            row = self.row(declared.name, tenant)
            return self._write(declared, scheduled_for, row, self.rows.filter(pk=row.pk), {})

    def _write(
        self,
        declared: DeclaredSchedule,
        scheduled_for: datetime,
        row: Schedule,
        unchanged: QuerySet[Schedule],
        progress: dict[str, Any],
        *,
        work: QuerySet[Schedule] | None = None,
    ) -> bool:
        __traceback_hide__ = True
        # An extra run has no progress, and is another message each time.
        derived = occurrence_id(declared, scheduled_for, self.database.alias) if progress else None
        write: Callable[[], UUID | None] = prepare(declared, scheduled_for, message_id=derived)
        changes = {"last_run_at": DatabaseNow(), "skipped_at": None, **progress}

        def commit() -> bool:
            with self.database.atomic():
                with in_served_outbox(), self.database.lock_timeout():
                    if not unchanged.update(**changes):
                        return False
                    if work is not None and not work.update(
                        handled_until=progress["handled_until"]
                    ):
                        return False
                with suppress(DuplicateMessageId):  # It was enqueued while the clock was ahead.
                    self.rows.filter(pk=row.pk).update(last_message_id=write())
            return True

        return self.database.retrying(commit)

    @contextmanager
    def _serving(self, tenant: str | None) -> Iterator[bool]:
        """Activate the tenant, and yield whether it still exists and writes to this outbox."""
        hook = configured()
        if hook is None or tenant is None:
            yield True
            return
        is_active = False
        try:
            with hook.activate(tenant):
                is_active = True
                is_shared = sharing_tenant(OutboxMessage) is not None
                yield is_shared and routed_alias() == self.database.alias
        except UnknownTenant:
            if is_active:
                raise
            yield False

    def was_removed(self, version: str, missed: int, now: float) -> bool:
        """Return whether an occurrence was missed because the code did not have this schedule.

        Otherwise, it was missed because no relay was running. If the relays' heartbeats are
        inconclusive, the result is False.
        """
        connection = self.database.connection
        since, until = as_datetime(missed) + REMOVED_AFTER, as_datetime(int(now))
        if since > until:
            return False
        relays = RelayProcess.objects.using(self.database.alias).filter(
            seen_at__gt=as_parameter(since, connection),
            # After downtime, a relay with other code may be the first to come back.
            started_at__lt=as_parameter(until - REMOVED_AFTER, connection),
        )
        known = [each or () for each in relays.values_list("schedules", flat=True)]
        return bool(known) and not any(version in each for each in known)

    def last_declared(self, version: str) -> int | None:
        """Return when a relay that had this schedule was last seen, if its heartbeat still exists."""
        relays = RelayProcess.objects.using(self.database.alias).order_by("-seen_at")
        for seen_at, schedules in relays.values_list("seen_at", "schedules"):
            if version in (schedules or ()):
                return int(as_moment(seen_at, self.database.connection).timestamp())
        return None

    def last_undeclared(self, version: str, seconds: Sequence[int]) -> int | None:
        """Return the last of these occurrences at which relays ran, but none that had this schedule."""
        connection = self.database.connection
        relays = RelayProcess.objects.using(self.database.alias).filter(
            seen_at__gte=as_parameter(as_datetime(seconds[0]), connection)
        )
        lives = [
            (as_moment(started_at, connection), as_moment(seen_at, connection), schedules or ())
            for started_at, seen_at, schedules in relays.values_list(
                "started_at", "seen_at", "schedules"
            )
        ]
        for second in reversed(seconds):
            moment = as_datetime(second)
            running = [schedules for first, last, schedules in lives if first <= moment <= last]
            if running and not any(version in each for each in running):
                return second
        return None
