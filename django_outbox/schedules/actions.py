"""What operators do with schedules: run one now, pause it and resume it."""

from __future__ import annotations

from dataclasses import dataclass, field
from uuid import UUID

from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.operations.audit import Actor, audited, storable
from django_outbox.schedules.registry import DeclaredSchedule
from django_outbox.schedules.scheduler import report_failure
from django_outbox.schedules.store import store_for
from django_outbox.schedules.timing import as_datetime


@dataclass(slots=True)
class ExtraRun:
    """The result of ``run_now()``."""

    enqueued: int = 0
    failures: list[str] = field(default_factory=list)


def run_now(declared: DeclaredSchedule, key: UUID, *, by: Actor, reason: str) -> ExtraRun | None:
    """Enqueue an additional occurrence, even if the schedule is paused or its last run is unfinished.

    Return None if the previous call had the same ``key``, because a form was then posted twice.
    """
    alias, done = outbox_alias(), ExtraRun()
    with store_for(alias) as store:
        store.row(declared.name)
        if not store.main_row(declared.name).exclude(run_key=key).update(run_key=key):
            return None
    with (
        audited("schedules.run", declared.name, by=by, reason=reason) as entry,
        store_for(alias) as store,
    ):
        now = as_datetime(int(store.now()))
        for tenant in store.recipients(declared):
            try:
                done.enqueued += store.enqueue_extra(declared, now, tenant)
            except Exception as error:  # The project's code may raise anything.
                done.failures.append(report_failure(declared, tenant, error))
        if done.enqueued:
            store.main_row(declared.name).update(last_run_at=DatabaseNow())
        entry.count, entry.skipped = done.enqueued, len(done.failures)
        entry.details = " ".join(done.failures)
    return done


def pause(declared: DeclaredSchedule, *, by: Actor, reason: str) -> None:
    """Stop enqueuing the schedule's occurrences. Messages that are already enqueued still run."""
    with (
        audited("schedules.pause", declared.name, by=by, reason=reason) as entry,
        store_for(outbox_alias()) as store,
    ):
        store.row(declared.name)
        entry.count = (
            store.main_row(declared.name)
            .filter(paused_at=None)
            .update(paused_at=DatabaseNow(), paused_by=storable(by.name), reason=storable(reason))
        )


def resume(declared: DeclaredSchedule, *, by: Actor, reason: str) -> None:
    """End the pause. The schedule continues with its next occurrence, and makes up for none."""
    with (
        audited("schedules.resume", declared.name, by=by, reason=reason) as entry,
        store_for(outbox_alias()) as store,
    ):
        paused, now = store.main_row(declared.name).exclude(paused_at=None), int(store.now())
        paused.filter(handled_until__lt=now).update(handled_until=now)
        entry.count = paused.update(
            paused_at=None, paused_by="", reason="", failed_at=None, last_error=""
        )
