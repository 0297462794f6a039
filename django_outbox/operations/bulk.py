"""The stored progress of bulk actions, which the admin applies in a series of short requests.

A bulk action is an entry of the audit log that has a plan: a JSON object with the selection and the position
that the action has reached. Each request leases the entry, does one step and releases the entry.

A step commits together with its progress. A broker's dead letters cannot join that transaction, so
their count can be too low after a kill.

One request cannot requeue a million messages, and a background worker may be missing or broken.
Django's admin log cannot hold the progress, because it has no outcome, and needs a user, which a
command does not have.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from time import monotonic
from typing import Any, Final
from uuid import UUID

from django.db.models import F, Q, QuerySet

from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import as_utc
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.orm.inserting import unless_stored
from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import AuditEntry, AuditOutcome
from django_outbox.operations.audit import entries, now, require_autocommit, storable
from django_outbox.operations.audit_trail import acting_as
from django_outbox.operations.messages.replay_memory import as_json, remembering

#: How long one request has the exclusive right to work on a bulk action. If its process is killed,
#: the next request can continue after this time.
LEASE: Final = timedelta(seconds=20)
#: An action that nobody has continued for this long is cancelled, because its confirmation is out of date.
ABANDONED_AFTER: Final = timedelta(days=1)
_ABANDONED: Final = "Not continued within a day."
#: The key under which ``AuditEntry.plan`` stores a bulk action's filters. They may identify a
#: person, so they are removed when the action ends.
SELECTION: Final = "selection"
#: The key for what a replay remembers between requests. It has hashes of aggregates, and is removed too.
_MEMORY: Final = "memory"


class _LeaseLostError(Exception):
    """Raised to end a request's work on a bulk action that was cancelled or taken over by another
    request.
    """


class Step:
    """The part of a bulk action that one admin request carries out.

    It has the action's stored state in ``plan``, a time limit, and a method that records progress.
    """

    def __init__(self, entry: AuditEntry, seconds: float) -> None:
        self.plan: dict[str, Any] = entry.plan or {}
        self._row = _row(entry)
        self._leased = _unfinished(entry).filter(steps=entry.steps)
        self._ends = monotonic() + seconds

    @property
    def seconds_left(self) -> float:
        """Return the seconds during which this request may still start another chunk of work."""
        return max(self._ends - monotonic(), 0.0)

    def record(self, changed: int = 0, skipped: int = 0, **position: Any) -> None:
        """Record the bulk action's progress: add to its counts, and store ``position`` in its plan.

        For example, ``after=42`` stores the id of the last row that was processed.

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
        """End this request's lease on the bulk action, so that the next request can continue it.

        ``details`` describes the problem that interrupted the work, if there was one.
        """
        self._leased.update(busy_until=None, details=storable(details))


def start(entry: AuditEntry, plan: dict[str, Any]) -> tuple[AuditEntry, bool]:
    """Save the audit log entry of a new bulk action, with ``plan`` as its initial state.

    Return the entry and True. If an entry with the same ``key`` exists, because the form was posted
    twice, return that entry and False.
    """
    require_autocommit(outbox_alias())
    entry.plan = plan
    entry.started_at = entry.updated_at = now()
    earlier = AuditEntry.objects.using(outbox_alias()).filter(key=entry.key)
    with unless_stored(earlier):
        entry.save(using=outbox_alias())
        return entry, True
    return earlier.get(), False


def advance(entry: AuditEntry, work: Callable[[Step], bool], seconds: float) -> bool:
    """Carry out the next part of a bulk action by calling ``work``, and reload the audit log entry.

    Return True if this request got the lease on the action, whether or not it completed the action.
    Return False without calling ``work`` if the action has ended or another request is working on
    it. An action that nobody has continued for a day is cancelled, and False is returned.

    ``work`` gets a ``Step`` with a time limit of ``seconds``, and returns whether the action is
    complete. It can leave a remark for the audit log in the plan's ``note``. If it raises an
    exception, the action stays unfinished and can be continued.
    """
    moment = now()
    if _unfinished(entry).filter(updated_at__lt=moment - ABANDONED_AFTER).exists():
        end(entry, AuditOutcome.CANCELLED, _ABANDONED)
        return False
    free = Q(busy_until=None) | Q(busy_until__lt=moment)
    is_leased = (
        _unfinished(entry)
        .filter(free, steps=entry.steps)
        .update(steps=entry.steps + 1, busy_until=moment + LEASE)
    )
    if is_leased:
        number = entry.steps + 1
        entry.refresh_from_db(using=outbox_alias())
        entry.steps = number
        try:
            _work_on(entry, work, Step(entry, seconds))
        finally:
            _row(entry).filter(steps=number, outcome=AuditOutcome.CANCELLED).update(busy_until=None)
    entry.refresh_from_db(using=outbox_alias())
    return bool(is_leased)


def _work_on(entry: AuditEntry, work: Callable[[Step], bool], step: Step) -> None:
    try:
        with acting_as(entry), remembering(step.plan.get(_MEMORY)) as memory:
            is_complete = entry.outcome == AuditOutcome.UNFINISHED and work(step)
        if not is_complete and (stored := as_json(memory)):
            step.record(0, 0, **{_MEMORY: stored})
    except _LeaseLostError:
        return
    except Exception as error:
        # Only the package's own errors are known to contain no personal data.
        step.release(str(error) if isinstance(error, OutboxError) else type(error).__name__)
        raise
    if not is_complete:
        step.release("")
        return
    entry.refresh_from_db(using=outbox_alias())
    note = step.plan.get("note", "")
    end(entry, AuditOutcome.PARTIAL if entry.skipped or note else AuditOutcome.DONE, note)


def end(entry: AuditEntry, outcome: AuditOutcome, details: str = "") -> None:
    """Mark a bulk action as finished with this outcome, unless it has already ended.

    The changes that it has made are not undone. The entry is reloaded from the database. A cancelled
    action stays ``is_busy()`` until the step that is running has added what it changed to the count.
    """
    plan = {
        name: value
        for name, value in (entry.plan or {}).items()
        if name not in (SELECTION, _MEMORY)
    }
    busy = F("busy_until") if outcome == AuditOutcome.CANCELLED else None
    _unfinished(entry).update(
        outcome=outcome, details=storable(details), plan=plan, busy_until=busy, updated_at=now()
    )
    entry.refresh_from_db(using=outbox_alias())


def is_busy(entry: AuditEntry) -> bool:
    """Return whether a request is working on the bulk action, so that its counts may still rise."""
    return entry.busy_until is not None and as_utc(entry.busy_until) > as_utc(now())


def cancel_abandoned(alias: str) -> None:
    """Cancel the bulk actions that nobody has continued for a day. Pruning calls this.

    Cancelling deletes an action's stored search filters, which may identify a person.
    """
    if not has_table(AuditEntry, alias):
        return
    unfinished = AuditEntry.objects.using(alias).filter(outcome=AuditOutcome.UNFINISHED)
    for entry in unfinished.filter(updated_at__lt=now() - ABANDONED_AFTER):
        if entry.plan:  # A command has no plan, and may still be running.
            end(entry, AuditOutcome.CANCELLED, _ABANDONED)


def percent_done(entry: AuditEntry) -> int | None:
    """Return a bulk action's estimated progress as a percentage, or None if it is unknown."""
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
    """Return the audit log entry of the bulk action with this UUID.

    Return None if there is none, or if it belongs to another tenant.
    """
    entry = entries().filter(key=key).first()
    return entry if entry is not None and entry.plan else None


def _row(entry: AuditEntry) -> QuerySet[AuditEntry]:
    return AuditEntry.objects.using(outbox_alias()).filter(pk=entry.pk)


def _unfinished(entry: AuditEntry) -> QuerySet[AuditEntry]:
    return _row(entry).filter(outcome=AuditOutcome.UNFINISHED)
