"""The life cycle of an outbox message: its states, and every change between them.

::

    enqueue -> scheduled -> ready -> in flight -> published -> ready (replay)
                         ^ |        |-------> ready (release)
                         | v        |-------> retrying -> in flight
                        paused      |-------> dead -> ready (requeue)
                                    '-------> discarded (expired)

All states except published, dead and discarded have the status ``pending``. They differ in their
due time, attempts, lease and ``is_paused``, and ``OutboxMessageQuerySet`` has a filter for each. These changes are
not in the diagram:

- An operator can discard a message that is dead, or pending and not in flight. If it was being
  replayed, it is published again instead.
- The application can cancel a message that was never attempted. It is then discarded.
- The row of a ``delay_on_commit()`` can be held back until its caller has committed.
- A pause also hides a retrying message when it becomes due.
- The pending messages of a deleted tenant become dead.
- A message that no relay has to send, such as one for Debezium, is published from the start.

Other modules choose which messages to change and open the transaction, but only this module says
how a status, a due time, the attempts or a lease change. The subclasses of ``Database`` run the
claim and the settle in their dialect. These rules hold:

- A relay changes a claimed message only while the row has its lease token. A change by somebody
  else either skips a message in flight or removes the token.
- A pending message with ``attempts`` above 0 blocks the later messages of its aggregate (see
  claims.py). An attempt that a crash or an outage interrupts does not count towards
  ``MAX_ATTEMPTS``, but resetting the column would let those messages overtake. So it stays one too
  high, and ``last_attempt`` tells the relay to subtract one. For example,
  after a crash during the first attempt, the column is 1 and no attempt has counted.

Erasure and key rotation rewrite payloads, and pruning deletes rows. None of them changes a state.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from operator import itemgetter
from typing import Any, NamedTuple, assert_never
from uuid import UUID

from django.db.models import Case, F, Q, QuerySet, Value, When
from django.db.models.functions import Least

from django_outbox.causes import CAUSE_LENGTH, Cause
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import LastAttempt, Status, stored_reason
from django_outbox.databases.parking import IS_DUE_LATER
from django_outbox.foundation.logs.text import storable_text
from django_outbox.messages.batches import Dead, Expired, Published, Released, Retry, Settlement
from django_outbox.messages.routing import Kind

# Texts for ``last_error``, which only people read. Some are written into SQL, so they have no quotes.

_NOT_COUNTED = "No attempt was counted: "
SUSPECT_REASON = f"{_NOT_COUNTED}a relay died or lost its lease, so the message is published alone"
_ALONE_REASON = "A relay died or lost its lease, so the message was published alone"
EXPIRED_REASON = "the message expired before it was sent"

#: The values of ``last_attempt`` with which ``attempts`` is one too high.
UNCOUNTED = (LastAttempt.NOT_COUNTED.value, LastAttempt.SUSPECT.value)


# Enqueuing.

#: The SQL values of ``status`` and ``published_at`` for a new row: for a relay, for Debezium, and
#: for whichever of them the expression ``kind`` says.
FOR_RELAY = "'pending', NULL"
FOR_DEBEZIUM = "'published', {now}"
BY_KIND = """
CASE {kind} WHEN 'debezium' THEN 'published' ELSE 'pending' END, CASE {kind} WHEN 'debezium' THEN {now} END
"""
#: The same for a received event, whose deliveries are created with it.
WITHOUT_RELAY = FOR_DEBEZIUM


def create_published(rows: QuerySet[Any], **columns: Any) -> None:
    """Insert a message that no relay has to send, because the caller creates its delivery."""
    rows.create(**columns, status=Status.PUBLISHED, published_at=DatabaseNow())


# Claiming. This and settling are SQL, because they run for every message.

#: The assignments that a claim makes in addition to the lease. A row that still has a lease token
#: was never settled, so it is marked as suspect. Its ``attempts`` then consist of its counted
#: attempts, one uncounted attempt and the new attempt. These assignments must come in this order
#: and before that of the token, because MySQL lets later assignments see earlier ones.
_COUNT_ATTEMPT = f"""
attempts = attempts + CASE
    WHEN lease_token IS NULL THEN 1
    WHEN last_attempt = '{LastAttempt.ALONE}' THEN 2
    WHEN attempts > 1 AND last_attempt IN {UNCOUNTED} THEN 0
    ELSE 1
END,
last_attempt = CASE WHEN lease_token IS NULL THEN last_attempt ELSE '{LastAttempt.SUSPECT}' END,
last_error = CASE WHEN lease_token IS NULL THEN last_error ELSE '{SUSPECT_REASON}' END
"""


def claiming(lease_end: str) -> str:
    """Return the SQL assignments that lease a message and count an attempt.

    Their parameters are the token, those of the expression ``lease_end``, and the relay's name.
    """
    return f"{_COUNT_ATTEMPT}, lease_token = %s, lease_expires_at = {lease_end}, leased_by = %s"


def extend_lease(rows: QuerySet[Any], token: UUID, duration: timedelta) -> None:
    """Make the lease of the messages that still have this token end ``duration`` from now."""
    rows.filter(lease_token=token).update(lease_expires_at=DatabaseNow() + duration)


def mark_alone(rows: QuerySet[Any], token: UUID, attempts: int) -> int:
    """Record that a suspect message is about to be published alone. Return 0 if its lease is lost."""
    held = rows.filter(lease_token=token)
    return held.update(attempts=attempts, last_attempt=LastAttempt.ALONE, last_error=_ALONE_REASON)


# Settling. These are the assignments for each outcome.

PUBLISHED = "status = 'published', published_at = {now}"
#: For a durable call whose delivery a worker has created. It is stored as a relay would have stored it.
PUBLISHED_WITHOUT_RELAY = f"{PUBLISHED}, attempts = attempts + 1, is_paused = FALSE"
RELEASED = "attempts = CASE WHEN attempts > 0 THEN attempts - 1 ELSE 0 END"
EXPIRED = f"status = 'discarded', last_cause = '{Cause.EXPIRED}', last_error = '{EXPIRED_REASON}'"
#: The assignments for a failed attempt. The fields of ``FailedAttempt`` are available as columns.
#: The attempts of an unroutable message do not count, except for the first, which keeps the row
#: busy so that later rows cannot overtake it. An ``unroutable_at`` from before a requeue, which
#: resets attempts to 0, is overwritten. Keep this order, because MySQL lets later assignments see
#: earlier ones.
FAILED = """
last_error = reason, last_cause = cause, last_attempt = nullif(attempt, ''),
status = CASE WHEN delay IS NULL THEN 'dead' ELSE 'pending' END,
available_at = CASE WHEN delay IS NULL THEN available_at ELSE {due} END,
unroutable_at = CASE
    WHEN is_charged = 1 THEN unroutable_at
    WHEN attempts - refund > 1 THEN coalesce(unroutable_at, {now})
    ELSE {now}
END,
attempts = attempts - refund - CASE WHEN is_charged = 0 AND attempts - refund > 1 THEN 1 ELSE 0 END
"""
#: A message can be parked after its lease has expired, and its relay can still settle it then.
_LEASE_ENDS = "lease_token = NULL, lease_expires_at = NULL, is_paused = FALSE"


def settling(outcome: str, *, now: str, due: str) -> str:
    """Return the SQL assignments that store one of these outcomes and end the lease.

    ``now`` and ``due`` are the expressions of those names in the database's ``Dialect``.
    """
    return f"{outcome.format(now=now, due=due)}, {_LEASE_ENDS}"


# The settle statements for databases that support UPDATE … RETURNING.

SETTLE = """
UPDATE {table} SET {changes}
WHERE {id_in_list} AND lease_token = %s
RETURNING id
"""
SETTLE_BY_DELETE = "DELETE FROM {table} WHERE {id_in_list} AND lease_token = %s RETURNING id"
# The token is compared with a column. If it were a constant, PostgreSQL would expect only one
# matching row, and would scan all failed attempts again for each row that matches.
SETTLE_FAILED = """
WITH failed AS MATERIALIZED ({failed})
UPDATE {table} SET {changes}
FROM failed
WHERE id = row_id AND lease_token = token
RETURNING id
"""


class FailedAttempt(NamedTuple):
    """The values that are written to a message's row after a failed attempt to publish it."""

    row_id: int
    delay: float | None
    """The number of seconds until the next attempt, or None if the message is dead."""
    reason: str
    is_charged: int
    """1 if the attempt counts, or 0 if it does not because the message is unroutable."""
    refund: int = 0
    """The number of earlier attempts that must not count, and are subtracted from ``attempts``."""
    cause: str = ""
    attempt: str = ""
    """The value for ``last_attempt``, or an empty string for NULL."""


@dataclass(slots=True)
class Settled:
    """The messages of a batch, grouped by the outcome of publishing them."""

    published: list[int] = field(default_factory=list)
    released: list[int] = field(default_factory=list)
    expired: list[int] = field(default_factory=list)
    failed: list[FailedAttempt] = field(default_factory=list)

    @classmethod
    def of(cls, settlements: Mapping[int, Settlement]) -> Settled:
        """Group the outcomes of claimed messages, which are given by row id, by type of outcome.

        Each group is sorted by row id, so that all transactions lock rows in the same order, which
        avoids deadlocks.
        """
        settled = cls()
        for row_id, settlement in sorted(settlements.items(), key=itemgetter(0)):
            match settlement:
                case Published():
                    settled.published.append(row_id)
                case Released(stays_suspect=True):
                    suspect = LastAttempt.SUSPECT.value
                    failed = FailedAttempt(row_id, 0.0, SUSPECT_REASON, 1, attempt=suspect)
                    settled.failed.append(failed)
                case Released():
                    settled.released.append(row_id)
                case Expired():
                    settled.expired.append(row_id)
                case Retry(delay, reason, _, is_charged, refund, keeps_position):
                    seconds = max(delay.total_seconds(), 0.0)
                    attempt = ""
                    if keeps_position:
                        attempt = LastAttempt.NOT_COUNTED.value
                        reason = _NOT_COUNTED + reason
                    text = storable_text(reason)
                    cause = settlement.last_cause[:CAUSE_LENGTH]
                    failed = FailedAttempt(
                        row_id, seconds, text, int(is_charged), refund, cause, attempt
                    )
                    settled.failed.append(failed)
                case Dead(reason, _, refund):
                    text = storable_text(reason)
                    cause = settlement.last_cause[:CAUSE_LENGTH]
                    settled.failed.append(FailedAttempt(row_id, None, text, 1, refund, cause))
                case _ as never:
                    assert_never(never)
        return settled

    @property
    def ids(self) -> list[int]:
        """Return the row ids of all messages."""
        failed = [attempt.row_id for attempt in self.failed]
        return [*self.published, *self.released, *self.expired, *failed]

    def without_failure(self) -> list[tuple[str, list[int]]]:
        """Return each outcome other than ``FAILED`` that occurred, with its row ids."""
        groups = [(PUBLISHED, self.published), (RELEASED, self.released), (EXPIRED, self.expired)]
        return [(outcome, ids) for outcome, ids in groups if ids]


# The changes that applications, operators and pauses make. Each returns the number of changed rows.
# ``rows`` is an ``OutboxMessageQuerySet``, which cannot be imported here. A function that applies
# only to some states repeats them in its WHERE clause, because a row may have changed since it was
# selected.

#: A filter for postponed messages that have no aggregate. Like scheduled messages, they have no
#: attempts and are due later, but a relay has claimed them before.
_POSTPONED = Q(~Q(leased_by=""), IS_DUE_LATER, status=Status.PENDING, attempts=0)
_WAS_TRIED = Q(status=Status.PENDING, attempts__gt=0) | _POSTPONED
#: A filter for the messages that ``requeue()`` changes, unless they are in flight.
CAN_REQUEUE = Q(status=Status.DEAD) | Q(_WAS_TRIED, is_paused=False)
#: The statuses of the messages that ``discard()`` changes, unless they are in flight.
UNPUBLISHED = (Status.DEAD, Status.PENDING)
_DUE_NOW = {"available_at": DatabaseNow(), "is_paused": False}
#: These values end a lease, even an expired one, so that its relay cannot settle the message. The
#: due time of a dead or discarded message is the start of its retention period.
_TAKEN_AWAY = {**_DUE_NOW, "lease_token": None, "lease_expires_at": None}
_PENDING_AGAIN = {
    "status": Status.PENDING,
    "is_paused": False,
    "attempts": 0,
    "unroutable_since": None,
    "last_attempt": None,
    "discarded_at": None,
    "discard_reason": None,
}


def make_due(rows: QuerySet[Any]) -> int:
    """Make pending messages due now. They keep their attempts, and so still block later messages."""
    return rows.update(**_DUE_NOW)


def hold(rows: QuerySet[Any], duration: timedelta, *, keeps_place: bool) -> int:
    """Delay new messages until ``release_held()``. With ``keeps_place``, they block their aggregates."""
    blocking = {"attempts": 1, "last_attempt": LastAttempt.NOT_COUNTED} if keeps_place else {}
    return rows.update(available_at=F("available_at") + duration, **blocking)


def release_held(rows: QuerySet[Any], duration: timedelta) -> int:
    """Undo ``hold()`` for the messages that no relay has claimed yet."""
    held = rows.filter(status=Status.PENDING, leased_by="")
    return held.update(available_at=F("available_at") - duration, attempts=0, last_attempt=None)


def park(rows: QuerySet[Any]) -> int:
    """Hide due messages from claims because of a pause. The caller must have locked them."""
    return rows.update(is_paused=True)


def unpark(rows: QuerySet[Any]) -> int:
    """Let claims find paused messages again. The time of the pause does not count as lateness."""
    return rows.update(is_paused=False, requeued_at=DatabaseNow())


def requeue(rows: Any) -> int:
    """Make the retrying and postponed messages due now, and the dead ones pending again."""
    # Keep the attempt count, because it is what blocks the aggregate's later messages. A message
    # that is already due keeps its due time. For an unroutable message, the timeout starts again.
    time_again = Case(When(unroutable_since__isnull=False, then=DatabaseNow()))
    changed: int = rows.retrying().update(
        available_at=Least(F("available_at"), DatabaseNow()), unroutable_since=time_again
    )
    changed += make_due(rows.scheduled().not_leased().filter(_POSTPONED))
    # Relays claim the messages with the earliest due time first. Setting the due time to the
    # creation time puts a message ahead of the later messages of its aggregate.
    due = Case(When(aggregate_id="", then=DatabaseNow()), default=F("created_at"))
    dead: QuerySet[Any] = rows.dead()
    changed += dead.update(**_PENDING_AGAIN, available_at=due, requeued_at=DatabaseNow())
    return changed


def discard(rows: Any, reason: str) -> int:
    """Discard the dead and pending messages that are not in flight, for an operator's reason."""
    stored = stored_reason(reason)
    free: QuerySet[Any] = rows.not_leased().filter(status__in=UNPUBLISHED)
    # Only the replay is discarded, so the message still counts as published.
    replays = free.filter(replayed_at__isnull=False).update(
        **_TAKEN_AWAY, status=Status.PUBLISHED, published_at=F("replayed_at"), discard_reason=stored
    )
    values = {"status": Status.DISCARDED, "discard_reason": stored, "discarded_at": DatabaseNow()}
    # A scheduled message keeps its due time, so that it does not run early if it is restored.
    later = free.filter(IS_DUE_LATER, attempts=0)
    scheduled = later.update(**values, lease_token=None, lease_expires_at=None)
    others = free.update(**_TAKEN_AWAY, **values)
    return replays + scheduled + others


def undo_discard(rows: QuerySet[Any]) -> int:
    """Make discarded messages pending again. The caller must have asked ``deliveries/recovery/rules.py``."""
    discarded = rows.filter(status=Status.DISCARDED)
    is_in_order = Q(~Q(aggregate_id=""), available_at__lte=DatabaseNow())
    due = Case(When(is_in_order, then=F("created_at")), default=F("available_at"))
    return discarded.update(**_PENDING_AGAIN, available_at=due, requeued_at=DatabaseNow())


def cancel(rows: QuerySet[Any], reason: str, cause: Cause) -> int:
    """Discard messages that the caller has locked, and has found to be never attempted."""
    why = {"last_error": reason, "last_cause": cause.value, "discard_reason": None}
    return rows.update(**_DUE_NOW, **why, status=Status.DISCARDED, published_at=None)


def mark_dead(rows: QuerySet[Any], reason: str, cause: Cause) -> int:
    """Mark the pending messages as dead, even if they are in flight."""
    failure = {"last_error": reason, "last_cause": cause.value, "unroutable_since": None}
    return rows.filter(status=Status.PENDING).update(**_TAKEN_AWAY, **failure, status=Status.DEAD)


def replay(rows: QuerySet[Any]) -> int:
    """Make the published messages pending, so that a relay sends them again. No relay sends a received one."""
    return rows.filter(~Q(kind=Kind.RECEIVED), status=Status.PUBLISHED).update(
        **_PENDING_AGAIN,
        kind=Case(When(kind=Kind.DEBEZIUM, then=Value(Kind.EVENT.value)), default=F("kind")),
        available_at=DatabaseNow(),
        published_at=None,
        replayed_at=DatabaseNow(),
    )


def publish_again(rows: QuerySet[Any]) -> int:
    """Make published events pending, ahead of the later ones of their aggregates, for a publisher that lacks them."""
    published = rows.filter(status=Status.PUBLISHED)
    return published.update(
        **_PENDING_AGAIN, available_at=F("created_at"), published_at=None, requeued_at=DatabaseNow()
    )


def note_replay(rows: QuerySet[Any]) -> int:
    """Record the replay of received events, which stay published."""
    return rows.update(replayed_at=DatabaseNow())


#: The statement that replays messages through Debezium instead. ``Database.capture_again()`` runs it.
CAPTURE_AGAIN = """
UPDATE {table} SET kind = 'debezium', status = 'published', published_at = {now} WHERE id IN ({ids})
"""


def leave_to_relays(rows: QuerySet[Any]) -> int:
    """Turn the messages for Debezium into pending events, for tests that run without Debezium."""
    captured = rows.filter(status=Status.PUBLISHED, kind=Kind.DEBEZIUM)
    return captured.update(kind=Kind.EVENT, status=Status.PENDING, published_at=None)
