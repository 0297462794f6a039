"""Read where a piece of work stands: an outbox message, or its delivery to one destination.

``_STAGES`` is the only definition. ``stage_of()`` applies it to loaded rows, and ``in_stage()`` turns
it into a filter. A published message is done, and each of its deliveries then has its own stage.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from enum import StrEnum, auto
from typing import Any, Final, NamedTuple

from django.db.models import BooleanField, Case, Expression, OuterRef, Q, Subquery, When
from django.db.models.lookups import IsNull

from django_outbox.causes import CANCELLING_CAUSES, Cause
from django_outbox.databases.clock import DatabaseNow
from django_outbox.messages.routing import DJANGO_TASKS, DURABLE_TASKS
from django_outbox.models import Delivery, OutboxMessage, Status

type Table = type[OutboxMessage] | type[Delivery]

#: The field of a durable call's payload which says that an operator has requeued it while it was revoked and
#: dead in the outbox. Its envelopes carry the field to workers that still remember the revoke.
REVOKE_LIFTED: Final = "revoke_lifted"


class Stage(StrEnum):
    """Where a piece of work stands. Each message and each delivery is in exactly one stage."""

    UNTRIED = auto()
    """It waits for its first attempt."""
    TRIED = auto()
    """It waits for another attempt."""
    RUNNING = auto()
    DONE = auto()
    DEAD = auto()
    INTERRUPTED = auto()
    """It is a dead call that a crash or a time limit has ended, so it may have had its effect."""
    REVOKED = auto()
    """It is a dead call that the application has revoked."""
    PLACEHOLDER = auto()
    """It only keeps the place of a received event that was not stored, so it can never run."""
    DISCARDED = auto()
    """An operator has discarded it."""
    DISCARDED_INTERRUPTED = auto()
    """An operator has discarded it after it was interrupted."""
    STOPPED = auto()
    EXPIRED = auto()
    WITHDRAWN = auto()
    """The application has cancelled, replaced or revoked it.

    A revoked call keeps its status until a worker has told Celery, but its task is not called.
    """


class Work(NamedTuple):
    """A loaded outbox message, or one of its deliveries."""

    message: OutboxMessage
    delivery: Delivery | None = None
    now: datetime | None = None
    """The database's time. Without it, every lease counts as live."""

    @property
    def row(self) -> Any:
        """The delivery if there is one, and otherwise the message."""
        return self.delivery or self.message

    @property
    def table(self) -> Table:
        """The model of ``row``."""
        return Delivery if self.delivery else OutboxMessage


class Fact(NamedTuple):
    """One condition, as a filter and as a function."""

    where: Q
    holds: Callable[[Work], bool]


def _is_leased(work: Work) -> bool:
    end = work.row.lease_expires_at
    return end is not None and (work.now is None or end > work.now)


def revoke_counts(revoked_at: datetime | None, requeued_at: datetime | None) -> bool:
    """Return whether a call was revoked after its last requeue, which lifts any earlier revoke.

    ``_HasRevoke`` and the claim in deliveries/store.py say the same in SQL. A contract test compares them.
    """
    return revoked_at is not None and (requeued_at is None or requeued_at < revoked_at)


def _is_revoked(work: Work) -> bool:
    requeued_at = work.delivery.requeued_at if work.delivery else None
    return revoke_counts(work.message.revoked_at, requeued_at)


class _HasRevoke(Expression):
    """Whether a delivery's call was revoked after its last requeue. It cannot be built while models load."""

    def resolve_expression(self, *args: Any, **kwargs: Any) -> Any:
        own = OutboxMessage.objects.filter(message_id=OuterRef("message_id"))
        revoked_at = Subquery(own.values("revoked_at")[:1])
        is_revoked = Case(
            When(requeued_at=None, then=IsNull(revoked_at, False)),
            When(requeued_at__lt=revoked_at, then=True),
            default=False,
        )
        return is_revoked.resolve_expression(*args, **kwargs)


def _starts_with(column: str, *starts: str) -> Fact:
    where = Q(*((f"{column}__startswith", start) for start in starts), _connector=Q.OR)
    return Fact(where, lambda work: getattr(work.row, column).startswith(starts))


def _has(column: str, value: object) -> Fact:
    return Fact(Q((column, value)), lambda work: getattr(work.row, column) == value)


def _all(*facts: Fact) -> Fact:
    where = Q(*(fact.where for fact in facts))
    return Fact(where, lambda work: all(fact.holds(work) for fact in facts))


def _any(*facts: Fact) -> Fact:
    where = Q(*(fact.where for fact in facts), _connector=Q.OR)
    return Fact(where, lambda work: any(fact.holds(work) for fact in facts))


IS_CALL: Final = _starts_with("topic", f"{DJANGO_TASKS}.", f"{DURABLE_TASKS}.")
#: For messages: the application has revoked the call, at any time.
HAS_REVOKE: Final = Fact(Q(revoked_at__isnull=False), _is_revoked)
#: For messages: nothing has failed, and nobody has replayed it.
HAS_NO_ERROR: Final = _all(_has("last_error", ""), _has("replayed_at", None))
_CANCELLED: Final = _any(*(_has("last_cause", cause) for cause in CANCELLING_CAUSES))
#: Whether the work has never been attempted, whatever its stage is now.
NEVER_ATTEMPTED: Final[dict[Table, Fact]] = {
    # A release, an outage and a requeue can all reset ``attempts``, but a claim leaves ``leased_by``.
    OutboxMessage: _any(_all(_has("attempts", 0), _has("leased_by", ""), HAS_NO_ERROR), _CANCELLED),
    Delivery: _all(_has("started_at", None), _has("succeeded_at", None)),
}
_LEASED: Final = Fact(Q(lease_expires_at__gt=DatabaseNow()), _is_leased)
_REVOKED: Final = _all(
    _starts_with("topic", f"{DURABLE_TASKS}."),  # This saves the subquery for all other deliveries.
    Fact(Q(_HasRevoke(BooleanField())), _is_revoked),
)
#: For deliveries: the call may have had its effect, even if it has been revoked since.
WAS_INTERRUPTED: Final = _all(
    IS_CALL, _any(_has("last_cause", Cause.CRASHED), _has("last_cause", Cause.TIMED_OUT))
)
_OTHERWISE: Final = _all()

#: The stages that a row with each status can be in. The first one whose fact holds applies.
_STAGES: Final[dict[Table, dict[tuple[str, ...], dict[Stage, Fact]]]] = {
    OutboxMessage: {
        (Status.PENDING,): {
            Stage.RUNNING: _LEASED,
            Stage.WITHDRAWN: HAS_REVOKE,
            Stage.UNTRIED: NEVER_ATTEMPTED[OutboxMessage],
            Stage.TRIED: _OTHERWISE,
        },
        (Status.PUBLISHED,): {Stage.DONE: _OTHERWISE},
        (Status.DEAD,): {Stage.REVOKED: HAS_REVOKE, Stage.DEAD: _OTHERWISE},
        (Status.DISCARDED,): {
            Stage.WITHDRAWN: _any(_CANCELLED, HAS_REVOKE),
            Stage.EXPIRED: _all(_has("last_cause", Cause.EXPIRED), _has("discarded_at", None)),
            Stage.DISCARDED: _OTHERWISE,
        },
    },
    Delivery: {
        (Status.PENDING, Status.BLOCKED): {
            Stage.RUNNING: _all(_has("is_running", True), _LEASED),
            Stage.WITHDRAWN: _REVOKED,
            Stage.UNTRIED: NEVER_ATTEMPTED[Delivery],
            Stage.TRIED: _OTHERWISE,
        },
        (Status.DONE,): {Stage.DONE: _OTHERWISE},
        (Status.DEAD,): {
            Stage.PLACEHOLDER: _has("last_cause", Cause.NOT_STORED),
            Stage.REVOKED: _REVOKED,
            Stage.INTERRUPTED: WAS_INTERRUPTED,
            Stage.DEAD: _OTHERWISE,
        },
        (Status.DISCARDED,): {
            Stage.PLACEHOLDER: _has("last_cause", Cause.NOT_STORED),
            Stage.WITHDRAWN: _any(_CANCELLED, _REVOKED),
            Stage.STOPPED: _has("last_cause", Cause.STOPPED),
            Stage.EXPIRED: _has("last_cause", Cause.EXPIRED),
            Stage.DISCARDED_INTERRUPTED: WAS_INTERRUPTED,
            Stage.DISCARDED: _OTHERWISE,
        },
    },
}


def stage_of(work: Work) -> Stage:
    """Return the stage of a message or a delivery."""
    by_status = _STAGES[work.table]
    [facts] = [facts for statuses, facts in by_status.items() if work.row.status in statuses]
    return next(stage for stage, fact in facts.items() if fact.holds(work))


def in_stage(table: Table, *stages: Stage) -> Q:
    """Return a filter for the rows of ``OutboxMessage`` or ``Delivery`` that are in one of the stages."""
    found = Q()
    for statuses, facts in _STAGES[table].items():
        # From the last stage to the first, leave out the facts that make no difference.
        rest: Q | None = None  # None matches no row, and an empty Q matches all.
        for stage, fact in reversed(facts.items()):
            if stage not in stages:
                if rest is not None:
                    rest = ~fact.where & rest
            elif rest is None:
                rest = fact.where
            elif rest:
                rest = fact.where | rest
        if rest is not None:
            # SQLite uses a partial index only for "=". But with OR and outdated statistics,
            # PostgreSQL would read the index of the whole backlog once for each id of a chunk.
            has_status = Q(status__in=statuses) if len(statuses) > 1 else Q(status=statuses[0])
            found |= has_status & rest
    return found or Q(pk=None)  # In a subquery, an empty IN would make Django skip the whole query.


def is_revoked_call(table: Table) -> Q:
    """Return a filter for the calls that will not run, because the application has revoked them."""
    return in_stage(table, Stage.REVOKED, Stage.WITHDRAWN) & ~_CANCELLED.where


def was_cancelled(message: OutboxMessage) -> bool:
    """Return whether the application has cancelled or replaced the message, and not only revoked it."""
    return message.status == Status.DISCARDED and _CANCELLED.holds(Work(message))
