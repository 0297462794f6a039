"""The stored progress of bulk actions, which the admin applies in a series of short requests.

A bulk action is an entry of the audit log that has a plan: a JSON object with the selection and the position
that the action has reached. Each request leases the entry, does one step and releases the entry.
See docs/decisions/bulk-actions.md.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from time import monotonic
from typing import Any, Final
from uuid import UUID

from django.db import IntegrityError
from django.db.models import F, Q, QuerySet

from django_outbox.databases import outbox_alias
from django_outbox.exceptions import OutboxError
from django_outbox.models import AuditEntry, AuditOutcome
from django_outbox.operations.audit import entries, now, storable

#: If the process that does a step is killed, the next step can start after this long.
LEASE: Final = timedelta(seconds=20)
#: An action that nobody has continued for this long is cancelled, because its confirmation is out of date.
ABANDONED_AFTER: Final = timedelta(days=1)
#: The key of the plan that holds the filters. They may identify a person, so they are removed at the end.
SELECTION: Final = "selection"


class _LeaseLostError(Exception):
    """The action was cancelled, or another request has taken it over."""


class Step:
    """The work of one request on a bulk action."""

    def __init__(self, entry: AuditEntry, seconds: float) -> None:
        self.plan: dict[str, Any] = entry.plan or {}
        self._row = _row(entry)
        self._leased = _unfinished(entry).filter(steps=entry.steps)
        self._ends = monotonic() + seconds

    @property
    def seconds_left(self) -> float:
        """Return for how long this step may still start new work."""
        return max(self._ends - monotonic(), 0.0)

    def record(self, changed: int = 0, skipped: int = 0, **position: Any) -> None:
        """Add to the counts, and store values in the plan, such as ``after``, the last id that is done.

        If the action was cancelled or taken over, this raises an exception that ends the step. Call it in the
        transaction of the change, if there is one, so that the change commits only together with its record.
        """
        if changed or skipped:
            self._row.update(count=F("count") + changed, skipped=F("skipped") + skipped)
        moment = now()
        plan = self.plan | position
        if not self._leased.update(plan=plan, updated_at=moment, busy_until=moment + LEASE):
            raise _LeaseLostError
        self.plan = plan

    def release(self, details: str) -> None:
        """Let the next step start. ``details`` describes the problem that ended this step, if any."""
        self._leased.update(busy_until=None, details=storable(details))


def start(entry: AuditEntry, plan: dict[str, Any]) -> tuple[AuditEntry, bool]:
    """Save a new bulk action. Return it and True, or the action that already has its key and False."""
    entry.plan = plan
    entry.started_at = entry.updated_at = now()
    try:
        entry.save(using=outbox_alias())
    except IntegrityError:
        return AuditEntry.objects.using(outbox_alias()).get(key=entry.key), False
    return entry, True


def advance(entry: AuditEntry, work: Callable[[Step], bool], seconds: float) -> bool:
    """Do one step, and reload the entry. Return False if the action is over or another request is doing a step.

    ``work`` returns whether the action is complete. It can leave a remark for the audit log in the plan's
    ``note``. If it raises an exception, the action stays unfinished and can be continued.
    """
    moment = now()
    if _unfinished(entry).filter(updated_at__lt=moment - ABANDONED_AFTER).exists():
        end(entry, AuditOutcome.CANCELLED, "Not continued within a day.")
        return False
    free = Q(busy_until=None) | Q(busy_until__lt=moment)
    is_leased = (
        _unfinished(entry)
        .filter(free, steps=entry.steps)
        .update(steps=entry.steps + 1, busy_until=moment + LEASE)
    )
    if is_leased:
        number = entry.steps + 1
        entry.refresh_from_db()
        entry.steps = number
        _work_on(entry, work, Step(entry, seconds))
    entry.refresh_from_db()
    return bool(is_leased)


def _work_on(entry: AuditEntry, work: Callable[[Step], bool], step: Step) -> None:
    try:
        is_complete = entry.outcome == AuditOutcome.UNFINISHED and work(step)
    except _LeaseLostError:
        return
    except Exception as error:
        # Only the package's own errors are known to contain no personal data.
        step.release(str(error) if isinstance(error, OutboxError) else type(error).__name__)
        raise
    if not is_complete:
        step.release("")
        return
    entry.refresh_from_db()
    note = step.plan.get("note", "")
    end(entry, AuditOutcome.PARTIAL if entry.skipped or note else AuditOutcome.DONE, note)


def end(entry: AuditEntry, outcome: AuditOutcome, details: str = "") -> None:
    """End the action unless it has ended already, and reload the entry. Its changes are not undone."""
    plan = {name: value for name, value in (entry.plan or {}).items() if name != SELECTION}
    _unfinished(entry).update(
        outcome=outcome, details=storable(details), plan=plan, busy_until=None, updated_at=now()
    )
    entry.refresh_from_db()


def percent_done(entry: AuditEntry) -> int | None:
    """Estimate the progress from the plan's ``total``, or else from its range of ids. None means unknown."""
    if entry.outcome in (AuditOutcome.DONE, AuditOutcome.PARTIAL):
        return 100
    plan = entry.plan or {}
    if plan.get("total"):
        share = (entry.count + entry.skipped) / plan["total"]
    elif (span := plan.get("last", 0) - plan.get("first", 0)) > 0:
        share = (plan.get("after", 0) - plan.get("first", 0)) / span
    else:
        return None
    return min(max(int(share * 100), 0), 99)


def find(key: UUID) -> AuditEntry | None:
    """Return the bulk action with this key, if the active tenant may see it."""
    entry = entries().filter(key=key).first()
    return entry if entry is not None and entry.plan else None


def _row(entry: AuditEntry) -> QuerySet[AuditEntry]:
    return AuditEntry.objects.using(outbox_alias()).filter(pk=entry.pk)


def _unfinished(entry: AuditEntry) -> QuerySet[AuditEntry]:
    return _row(entry).filter(outcome=AuditOutcome.UNFINISHED)
