"""Store the outcome of a run, in one transaction with everything that follows from it.

A retry keeps the call's row. With a new row, the call would lose its place in the order, and could have
several dead letters.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Final

from django.db import Error as DatabaseError
from django.db import IntegrityError

from django_outbox.causes import Cause
from django_outbox.consumers.effect import report_unrecorded
from django_outbox.consumers.inbox import InboxTable, inbox_name, inbox_row
from django_outbox.consumers.options import MAX_ATTEMPTS
from django_outbox.consumers.policy import (
    UNKNOWN_CAUSES,
    Ack,
    Disposition,
    Failed,
    GiveUp,
    Postpone,
    Processed,
    Result,
    RetryLater,
)
from django_outbox.databases import Database
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.errors import is_transient
from django_outbox.deliveries.fan_out import OFFERED
from django_outbox.deliveries.source import LeasedDelivery
from django_outbox.durable.consumer import CONSUMER
from django_outbox.durable.rows import CallRow
from django_outbox.durable.run import NextCall
from django_outbox.durable.waking import offer_retry
from django_outbox.durable.worker.outcomes import RunOutcome
from django_outbox.exceptions import MessageInProgress
from django_outbox.foundation.orm.transactions import on_commit
from django_outbox.messages import Message
from django_outbox.messages.routing import niceness_of
from django_outbox.models import Delivery, Status

#: A call that has failed for one of these causes is discarded, and is no dead letter.
DISCARDING: Final = (Cause.STOPPED, Cause.EXPIRED)


@dataclass(frozen=True, slots=True)
class Ended:
    """The one value in which a run ends."""

    outcome: RunOutcome
    result: Result
    delay: timedelta = timedelta(0)
    retry: NextCall | None = None
    """The message that replaces the call's."""
    calls: Sequence[NextCall] = ()
    steps: Sequence[str] = ()
    """The tasks of the next steps that another run must not start again."""
    returned: list[str] | None = field(default=None, repr=False)
    """The encoded return value, if another run must only start the next steps with it."""
    is_recorded: bool = False
    """Whether the call's inbox row is already committed."""
    has_progress: bool = False
    """Whether the call's row has a return value or started steps."""
    expected: str = ""
    """The class of the exception in the task's ``throws`` with which the call has ended."""

    @property
    def cause(self) -> Cause | None:
        """Why the call has not succeeded."""
        return self.result.cause if isinstance(self.result, Failed) else None

    @property
    def disposition(self) -> Disposition:
        """The outcome in the terms of other consumers."""
        result = self.result
        if isinstance(result, Processed):
            return Ack(result)
        if self.outcome is RunOutcome.FAILED:
            return GiveUp(result.reason, result.cause.value)
        if self.outcome is RunOutcome.WAIT:
            return Postpone(self.delay, result.reason, cause=result.cause.value)
        return RetryLater(self.delay, result.reason, result.cause.value)


def record(database: Database, message: Message) -> bool:
    """Insert the call's inbox row in the open transaction, and return whether it is new."""
    return bool(database.insert_new(inbox_name(CONSUMER), [inbox_row(message)]))


def is_recorded(database: Database, message: Message) -> bool:
    """Return whether the call's function has succeeded before."""
    return InboxTable(database.alias).contains(inbox_name(CONSUMER), message)


def may_pass(error: Exception) -> bool:
    """Return whether ``store_outcome()`` can succeed later, after it has raised this."""
    return isinstance(error, MessageInProgress) or (
        isinstance(error, DatabaseError) and is_transient(error)
    )


def store_outcome(lease: LeasedDelivery, message: Message, ended: Ended) -> bool:
    """Store the outcome, and return whether it applies. Repeating this after an error is safe.

    If another worker has taken the call over, only a success applies.
    """
    __traceback_hide__ = True
    store = lease.store
    database = store.database
    if isinstance(ended.result, Failed):
        with database.atomic():
            return _store_failure(lease, message, ended, ended.result)
    try:
        is_simple = not (ended.calls or ended.has_progress or ended.expected)
        if is_simple and store.finish_and_record(
            lease.delivery, inbox_name(CONSUMER), inbox_row(message)
        ):
            return True
        with database.atomic():
            _store_success(lease, message, ended, ended.is_recorded or record(database, message))
    except IntegrityError:  # A sequence is behind. A dead letter would invite a second run.
        if ended.is_recorded:
            raise
        with database.atomic():
            _store_success(lease, message, ended, not is_recorded(database, message))
        report_unrecorded(CONSUMER, message)
    return True


def _store_success(lease: LeasedDelivery, message: Message, ended: Ended, is_first: bool) -> None:
    """Finish the delivery. Only the first run that succeeds stores the calls that follow."""
    __traceback_hide__ = True
    store = lease.store
    if ended.has_progress:
        is_first &= CallRow(store.database, message.id).forget_progress()
    if not store.finish([lease.delivery])[0]:
        is_first &= store.finish_late(lease.delivery) or not ended.is_recorded or ended.has_progress
    if ended.expected and is_first:
        store.note_expected(lease.delivery, ended.expected)
    if is_first:
        for call in ended.calls:
            call.new.write(store.database)


def _store_failure(lease: LeasedDelivery, message: Message, ended: Ended, failed: Failed) -> bool:
    __traceback_hide__ = True
    store = lease.store
    delivery = lease.delivery
    database = store.database
    row = CallRow(database, message.id) if ended.retry or ended.steps or ended.returned else None
    if not store.still_leased([delivery], lock=True):
        return False
    is_counted = ended.outcome is not RunOutcome.WAIT and failed.cause is not Cause.EXPIRED
    attempts = min(message.attempt if is_counted else delivery.failures, MAX_ATTEMPTS - 1)
    if row and ended.retry:
        _replace_message(lease, row, ended.retry, attempts)
    if row and ended.steps:
        row.keep_steps(ended.steps)
    if row and ended.returned and record(database, message):
        row.keep_returned(ended.returned)
    for call in ended.calls:
        call.new.write(database)
    reason = failed.reason
    cause = failed.cause
    if ended.outcome is RunOutcome.FAILED:
        status = Status.DISCARDED if cause in DISCARDING else Status.DEAD
        return store.end(delivery, status, attempts, reason, cause)
    is_unknown = cause in UNKNOWN_CAUSES
    delay = timedelta(0) if row and row.is_revoked() else ended.delay
    return store.retry(delivery, delay, attempts, reason, cause, is_unroutable=is_unknown)


def _replace_message(lease: LeasedDelivery, row: CallRow, retry: NextCall, attempts: int) -> None:
    __traceback_hide__ = True
    store = lease.store
    delivery = lease.delivery
    lane = retry.new.payload
    if any(row.payload[each] != lane[each] for each in ("queue_name", "priority")):
        store.change_lane(delivery, lane["queue_name"], niceness_of(lane))
    row.replace(retry, attempts)
    alias = store.database.alias
    if lane.get(OFFERED) and not row.is_revoked():
        Delivery.objects.using(alias).filter(pk=delivery.id).update(offered_at=DatabaseNow())
        on_commit(partial(offer_retry, alias, delivery, row.payload, retry.call.due_at), alias)
