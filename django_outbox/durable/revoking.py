"""Make Celery's ``revoke()`` reach the calls that wait in the database.

A revoked call is marked and becomes due at once. The worker that gets it stores the result ``REVOKED``,
sends Celery's signal and tells its chord, as it would for a message.

The caller stores a revoke, and so does each worker that hears of it, because the caller may be Flower or
may roll back. A busy worker does that late, so it skips a call that has been requeued since the revoke.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import partial
from time import monotonic
from typing import Any, Final
from uuid import UUID

from celery.worker import control
from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import Q
from django.db.transaction import TransactionManagementError

from django_outbox.brokers.celery.log import logger
from django_outbox.databases import Database, database_for, outbox_alias, set_to
from django_outbox.databases.clock import as_moment, read_clock
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.recovery.rules import Verb, may
from django_outbox.deliveries.recovery.stages import REVOKE_LIFTED, revoke_counts
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.calls.side_connection import cannot_connect, on_side_connection
from django_outbox.durable.calls.writing import (
    LOCK_TIMEOUT,
    can_write_beside,
    has_transaction,
)
from django_outbox.durable.rows import CallRow
from django_outbox.durable.steps import calls_before, stored_calls
from django_outbox.exceptions import MessageInProgress
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.orm.tenancy import UnknownTenant
from django_outbox.models import Delivery, OutboxMessage, Status
from django_outbox.producer import withdrawing

#: The argument of Celery's command ``revoke`` that has the database's time, as a Unix time.
_REVOKED_AT: Final = "outbox_revoked_at"
#: Whether the worker is handling a revoke that names no signal. A stored call then gets an exception.
is_without_signal: ContextVar[bool] = ContextVar("django_outbox_without_signal", default=False)


def revoke_stored(task_ids: Any, *, terminate: bool) -> dict[str, float]:
    """Revoke the calls with this id or these ids. With ``terminate``, stop running ones.

    Return the arguments to add to Celery's command for the workers.
    """
    database = database_for(outbox_alias())
    arguments: dict[str, float] = {}

    def revoke(**options: Any) -> None:
        arguments[_REVOKED_AT] = read_clock(database.alias).timestamp()
        _revoke(_as_list(task_ids), terminate=terminate, **options)

    is_beside = has_transaction(database)
    if is_beside and not database.must_roll_back and database.try_writing(revoke):
        return arguments
    try:
        if is_beside and not can_write_beside(database):
            _report(TransactionManagementError())
        elif is_beside or cannot_connect():
            on_side_connection(partial(revoke, block=_unless_locked))
        else:
            revoke()
    except (DatabaseError, UnknownTenant) as error:
        _report(error)
    return arguments


def _report(error: Exception) -> None:
    logger.warning(
        "Stored calls could not be revoked (%s), so only the running workers will skip them. They"
        " can still run after a restart, so revoke them again.",
        class_name(error),
        extra={"event": "revoke_failed", "error": class_name(error)},
    )


def _as_list(task_ids: Any) -> list[str]:
    is_many = isinstance(task_ids, Collection) and not isinstance(task_ids, str)
    return [str(each) for each in (task_ids if is_many else [task_ids]) if each != ""]


def _in_transaction(database: Database) -> AbstractContextManager[object]:
    return nullcontext() if database.is_in_transaction else database.atomic()


@contextmanager
def _unless_locked(database: Database) -> Iterator[None]:
    """Skip a call whose row stays locked. The waiting caller may hold the lock itself."""
    try:
        with database.atomic(), database.waiting_at_most(LOCK_TIMEOUT):
            yield
    except MessageInProgress as error:
        _report(error)


def _revoke(
    task_ids: list[str],
    *,
    terminate: bool,
    revoked_at: datetime | None = None,
    block: Callable[[Database], AbstractContextManager[object]] = _in_transaction,
) -> None:
    database = database_for(outbox_alias())
    messages = OutboxMessage.objects.using(database.alias)
    deliveries = Delivery.objects.using(database.alias)
    with database.reading_by_index():
        calls = stored_calls(database.alias).filter(correlation_id__in=task_ids)
        similar = calls.values_list("message_id", "correlation_id", "revoked_at")
        wanted = set(task_ids)
        rows = [row for row in similar if row[1] in wanted]  # MySQL ignores case and accents.
        named = Q(message_id__in={each[0] for each in rows})
        # The outbox comes first, so that a call which gets its delivery meanwhile is not missed.
        found = {
            *messages.filter(may(Verb.REVOKE, OutboxMessage), named).values_list("message_id"),
            *deliveries.filter(may(Verb.REVOKE, Delivery), named).values_list("message_id"),
        }
        # The other ids may be those of steps that have no row yet, or that a replay will start again.
        steps = wanted - {task_id for key, task_id, mark in rows if mark or (key,) in found}
        earlier, is_complete = calls_before(steps, database.alias) if steps else ({}, True)
    if not is_complete and steps.difference((each[1] for each in rows), *earlier.values()):
        _report_step("too many calls are stored to search them all")
    for message_id in sorted({*earlier, *(each for (each,) in found)}):
        running = deliveries.filter(message_id=message_id).running()
        with block(database):
            if message_id in earlier and _lock(database, message_id, revoked_at):
                CallRow(database, message_id).revoke_steps(earlier[message_id])
                if running.exists():
                    _report_step("an earlier step is running")
            if (
                (message_id,) in found
                and revoke_call(database, message_id, revoked_at)
                and terminate
            ):
                store_for(database.alias).request_stop(running)


def _report_step(reason: str) -> None:
    logger.warning(
        "The revoke of a step that is not stored yet may not survive a restart of the workers, because"
        " %s. Revoke it again when the step before it has ended.",
        reason,
        extra={"event": "revoke_failed", "error": reason},
    )


def revoke_call(database: Database, message_id: UUID, revoked_at: datetime | None = None) -> bool:
    """Withdraw one call in the open transaction, and return whether the revoke applies to it."""
    __traceback_hide__ = True
    if message := _lock(database, message_id, revoked_at):
        withdrawing.revoke(database, message)
    return message is not None


def _lock(
    database: Database, message_id: UUID, revoked_at: datetime | None
) -> OutboxMessage | None:
    """Lock and return a call, unless it is gone or has been requeued since the revoke."""
    __traceback_hide__ = True
    messages = OutboxMessage.objects.using(database.alias).filter(message_id=message_id)
    message = next(iter(messages.select_for_update()), None)
    own = Delivery.objects.using(database.alias).filter(message_id=message_id)
    delivery = next(iter(own), None)
    # A requeue must not miss this revoke. But a lock on a running call would hold up its worker.
    if delivery and delivery.status in (Status.DEAD, Status.DISCARDED):
        delivery = next(iter(own.select_for_update()), None)
    requeued_at = delivery.requeued_at if delivery else None
    if message and message.payload.get(REVOKE_LIFTED):
        requeued_at = requeued_at or message.requeued_at
    requeued_at = requeued_at and as_moment(requeued_at, connections[own.db])
    if revoked_at and not revoke_counts(revoked_at, requeued_at):
        return None
    return message


def _revoke_heard(
    task_ids: list[str], sent_at: object, heard_at: float, *, terminate: bool
) -> None:
    """Store a revoke in a worker. If its sender has given no time, use that of its arrival."""
    if isinstance(sent_at, float):
        revoked_at = datetime.fromtimestamp(sent_at, UTC)
    else:
        revoked_at = read_clock(outbox_alias()) - timedelta(seconds=monotonic() - heard_at)
    _revoke(task_ids, terminate=terminate, revoked_at=revoked_at)


def hear_revokes() -> None:
    """Make this worker revoke stored calls too, when Flower or ``celery control`` asks it to revoke."""
    untyped: Any = control
    known = untyped.Panel.meta["revoke"]

    def revoke(
        state: Any, task_id: Any, terminate: bool = False, signal: Any = None, **kwargs: Any
    ) -> Any:
        sent_at = kwargs.pop(_REVOKED_AT, None)
        if main := getattr(state.consumer.controller, "outbox_main", None):
            job = partial(
                _revoke_heard,
                _as_list(task_id),
                sent_at,
                monotonic(),
                terminate=terminate and not signal,
            )
            main.keeper.run_in_outbox(OutboxTable(outbox_alias()), job)
        with set_to(is_without_signal, not signal):
            return untyped.revoke(state, task_id, terminate=terminate, signal=signal, **kwargs)

    untyped.control_command(variadic=known.variadic, signature=known.signature, help=known.help)(
        revoke
    )
